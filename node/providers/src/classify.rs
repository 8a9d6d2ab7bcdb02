//! Classifies failures by their message. This is the last resort, because the wording changes between releases: it is
//! for errors without a status, such as a Pod's, and for those whose status has several causes, such as 500.

use crate::FailureKind;

/// Classifies the messages that mean the same on every engine.
pub(crate) fn classify_common(message: &str) -> Option<FailureKind> {
    const PATTERNS: [(&str, FailureKind); 13] = [
        ("no space left on device", FailureKind::DiskFull),
        ("disk quota exceeded", FailureKind::DiskFull),
        ("toomanyrequests", FailureKind::Quota),
        ("too many requests", FailureKind::Quota),
        ("address pools", FailureKind::Quota),
        ("could not select device driver", FailureKind::NoGpu),
        ("nvidia-container-cli", FailureKind::NoGpu),
        ("range of cpus is from", FailureKind::Unschedulable),
        ("exec format error", FailureKind::WrongArchitecture),
        ("no matching manifest for", FailureKind::WrongArchitecture),
        ("no match for platform", FailureKind::WrongArchitecture),
        ("does not match the specified platform", FailureKind::WrongArchitecture),
        ("cannot be used on this platform", FailureKind::WrongArchitecture),
    ];

    let message = without_names(message);
    PATTERNS.iter().find(|(pattern, _)| message.contains(pattern)).map(|(_, kind)| *kind)
}

/// Classifies a failed pull if the registry has refused it: the image does not exist, access is denied, or the rate
/// limit is reached. Returns `None` for failures of networks, proxies and registries, which are transient.
pub(crate) fn classify_pull_error(message: &str) -> Option<FailureKind> {
    const DENIED: [&str; 4] = ["unauthorized", "authorization failed", "denied", "no basic auth credentials"];
    const MISSING: [&str; 4] =
        ["manifest unknown", "name unknown", "repository name not known", "invalid reference format"];

    // A file permission error on the engine's machine must not match "denied".
    let message = without_names(message).replace("permission denied", "");
    let contains_any = |patterns: &[&str]| patterns.iter().any(|pattern| message.contains(pattern));
    let is_unknown = message.contains("failed to resolve") && message.ends_with("not found");

    // Engines quote the registry's status, followed by a phrase that the registry chooses.
    let quotes_status = |status: &str| message.split(' ').any(|word| word == status);
    if quotes_status("429") {
        return Some(FailureKind::Quota);
    }
    if quotes_status("401") || quotes_status("403") || contains_any(&DENIED) {
        return Some(FailureKind::ImageDenied);
    }
    (contains_any(&MISSING) || is_unknown).then_some(FailureKind::ImageMissing)
}

/// A message in lower case, without its image names, URLs and paths. Users choose those, so they say nothing about the cause.
fn without_names(message: &str) -> String {
    let is_name = |word: &str| word.contains('/') || word.trim_matches(['"', ':']).contains(':');
    let words: Vec<_> = message.split_whitespace().filter(|word| !is_name(word)).collect();
    words.join(" ").to_lowercase()
}

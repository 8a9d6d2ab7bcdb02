//! Validates image references as container engines do.
//!
//! ```text
//! registry.example:5000/team/tool:1.2@sha256:…
//! └─────── host ──────┘└── path ─┘└tag┘└digest┘
//! ```
//!
//! Only the path is required.

/// Checks an image reference. The error says what was expected instead.
pub fn check_image(image: &str) -> Result<(), String> {
    const SCHEMES: [&str; 4] = ["http://", "https://", "docker://", "oci://"];
    let lower = image.to_lowercase();
    if let Some(rest) = SCHEMES.iter().find_map(|scheme| lower.strip_prefix(scheme)) {
        return Err(format!(
            "a name without the scheme, such as {}",
            if is_valid_reference(rest) { rest } else { "debian:12" }
        ));
    }
    if image.contains(char::is_whitespace) {
        return Err("a name without whitespace, such as debian:12".to_owned());
    }
    if is_valid_reference(image) {
        return Ok(());
    }

    // Suggest the lower-case name if that is valid. A tag may have capitals, so it stays as it is.
    let (path, rest) = image.split_at(image.len() - tag_and_digest(image).len());
    let lower = format!("{}{rest}", path.to_lowercase());
    if path != path.to_lowercase() && is_valid_reference(&lower) {
        return Err(format!("a name in lower-case letters, such as {lower}"));
    }
    Err("an image's name, such as debian:12 or registry.example:5000/team/tool:1.2".to_owned())
}

fn is_valid_reference(image: &str) -> bool {
    // A bare image id.
    if image.len() == 64 && is_hex(image) {
        return true;
    }

    let tag_and_digest = tag_and_digest(image);
    let name = &image[..image.len() - tag_and_digest.len()];
    let (tag, digest) =
        tag_and_digest.split_once('@').map_or((tag_and_digest, None), |(tag, digest)| (tag, Some(digest)));
    let (host, path) = match name.split_once('/') {
        Some((host, path)) if is_host_like(host) => (Some(host), path),
        _ => (None, name),
    };

    name.len() <= 255
        && host.is_none_or(is_host)
        && path.split('/').all(is_component)
        && (tag.is_empty() || tag.strip_prefix(':').is_some_and(is_tag))
        && digest.is_none_or(is_digest)
}

/// The tag and the digest, including their leading `:` and `@`.
fn tag_and_digest(image: &str) -> &str {
    let name = image.split('@').next().unwrap_or_default();
    let last = name.rfind('/').map_or(0, |at| at + 1);
    let end = name[last..].find(':').map_or(name.len(), |at| last + at);
    &image[end..]
}

/// Whether the first component of a name is a registry host rather than a part of the path.
fn is_host_like(part: &str) -> bool {
    part.contains(['.', ':']) || part == "localhost"
}

fn is_host(host: &str) -> bool {
    let (name, port) = match host.rsplit_once(':') {
        Some((name, port)) if !port.ends_with(']') => (name, Some(port)),
        _ => (host, None),
    };

    let is_label = |label: &str| {
        let has_valid_chars = label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
        has_valid_chars && !label.is_empty() && !label.starts_with('-') && !label.ends_with('-')
    };

    let is_valid_name = match name.strip_prefix('[').and_then(|name| name.strip_suffix(']')) {
        Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
        None => name.split('.').all(is_label),
    };
    is_valid_name && port.is_none_or(|port| !port.is_empty() && port.bytes().all(|byte| byte.is_ascii_digit()))
}

/// A path component has lower-case letters and digits, separated by a period, one or two underscores, or hyphens.
fn is_component(part: &str) -> bool {
    let is_word = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    // Splitting at each letter and digit leaves the separators. An empty first and last piece mean that the component
    // starts and ends with a letter or digit.
    let separators: Vec<&str> = part.split(|c: char| u8::try_from(c).is_ok_and(is_word)).collect();
    let (Some(first), Some(last)) = (separators.first(), separators.last()) else { return false };
    let is_separator = |part: &&str| matches!(*part, "" | "." | "_" | "__") || part.bytes().all(|byte| byte == b'-');
    separators.len() > 1 && first.is_empty() && last.is_empty() && separators.iter().all(is_separator)
}

fn is_tag(tag: &str) -> bool {
    let has_valid_chars = tag.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte));
    has_valid_chars && (1..=128).contains(&tag.len()) && !tag.starts_with(['.', '-'])
}

fn is_digest(digest: &str) -> bool {
    let Some((algorithm, hash)) = digest.split_once(':') else { return false };
    let has_valid_chars = algorithm.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_+.".contains(&byte));
    let has_valid_len = match algorithm {
        "sha256" => hash.len() == 64,
        "sha512" => hash.len() == 128,
        _ => hash.len() >= 32,
    };
    has_valid_chars && algorithm.starts_with(|first: char| first.is_ascii_alphabetic()) && has_valid_len && is_hex(hash)
}

fn is_hex(text: &str) -> bool {
    text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_that_engines_take_are_taken() {
        let hash = "0123456789abcdef".repeat(4);
        for image in [
            "debian",
            "debian:12-slim",
            "a--b/c__d.e_f:V1_x",
            "localhost/tool",
            "LOCALHOST:5000/tool",
            "registry.example:5000/team/tool:1.2",
            "Registry.Example/tool",
            "[::1]:5000/tool",
            "127.0.0.1:5000/busybox:test",
            &hash,
            &format!("sha256:{hash}"),
            &format!("debian@sha256:{hash}"),
            &format!("host.example/debian:12@sha256:{hash}"),
        ] {
            assert_eq!(check_image(image), Ok(()), "{image}");
        }
    }

    #[test]
    fn other_names_are_refused_with_a_hint() {
        for (image, hint) in [
            ("Busybox:Test", "a name in lower-case letters, such as busybox:Test"),
            ("MyTeam/tool", "a name in lower-case letters, such as myteam/tool"),
            ("registry.example/Team/tool:1", "a name in lower-case letters, such as registry.example/team/tool:1"),
            ("https://registry.example/tool:1", "a name without the scheme, such as registry.example/tool:1"),
            ("docker://debian", "a name without the scheme, such as debian"),
            ("debian 12", "a name without whitespace, such as debian:12"),
            ("debian:12\n", "a name without whitespace, such as debian:12"),
        ] {
            assert_eq!(check_image(image), Err(hint.to_owned()), "{image}");
        }
        let long = "a".repeat(256);
        for image in [
            "",
            "debian:",
            ":12",
            "debian:12:13",
            "debian:.1",
            "debian/",
            "/debian",
            "a//b",
            "a___b",
            "a..b",
            "-a",
            "a-",
            "débian",
            "host:port/tool",
            "host:/tool",
            "-host.example/tool",
            "debian@sha256:12",
            "debian@",
            "${IMAGE}",
            &long,
        ] {
            assert!(check_image(image).is_err_and(|hint| hint.starts_with("an image's name")), "{image}");
        }
    }
}

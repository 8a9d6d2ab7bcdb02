//! Tells whether an engine has pulled an image, or has built, imported or tagged it.
//!
//! The classic image store gives an image a repository digest only when it is pulled or pushed. containerd's store gives
//! one to every image, and uses it as the image's id. There, the image's `Identity` tells from Docker 29.2 on. Without
//! that, the registry is asked whether it has the digest.

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
};

use bollard::{
    auth::DockerCredentials,
    models::{Identity, ImageInspect},
};

use super::client::{CALL_TIMEOUT, Client};
use crate::Failure;

/// The digest that this process has last pulled from each repository. The registry need not be asked about it, which
/// would count against its rate limit, and would fail once it has deleted the untagged image.
fn last_pulls() -> MutexGuard<'static, BTreeMap<String, String>> {
    static LAST_PULLS: Mutex<BTreeMap<String, String>> = Mutex::new(BTreeMap::new());
    LAST_PULLS.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn record_pull(image: &ImageInspect, repository: &str) {
    if let Some(digest) = repository_digest(image, repository) {
        last_pulls().insert(short_name(repository).to_owned(), digest.to_owned());
    }
}

/// The image's digest in `repository`, if it has one.
pub(super) fn repository_digest<'a>(image: &'a ImageInspect, repository: &str) -> Option<&'a str> {
    let mut digests = image.repo_digests.iter().flatten().filter_map(|reference| reference.split_once('@'));
    digests.find(|(name, _)| short_name(name) == short_name(repository)).map(|(_, digest)| digest)
}

/// Whether the image is a copy from `repository`, so that a pull destroys nobody's work. Fails if only the registry can
/// tell, and does not answer.
pub(super) async fn is_from_registry(
    client: &Client,
    image: &ImageInspect,
    repository: &str,
    credentials: Option<DockerCredentials>,
) -> Result<bool, Failure> {
    let Some(digest) = repository_digest(image, repository) else { return Ok(false) };
    let is_last_pull = last_pulls().get(short_name(repository)).is_some_and(|last| last == digest);
    if is_last_pull || engine_reports_pull(image, repository) {
        return Ok(true);
    }

    let reference = format!("{repository}@{digest}");
    match client.call(CALL_TIMEOUT, client.docker.inspect_registry_image(&reference, credentials)).await {
        // The engine repeats the digest of the request, so only the size shows which manifest it has received.
        Ok(found) => Ok(image.descriptor.as_ref().is_none_or(|own| own.size == found.descriptor.size)),
        // Registries also deny access to repositories that do not exist.
        Err(error) if matches!(error.status, Some(401 | 403 | 404)) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

/// Whether the engine can tell that the image has come from no registry, under any name.
pub(super) fn was_never_pulled(image: &ImageInspect) -> bool {
    let is_only_built = |identity: &Identity| {
        identity.pull.as_ref().is_none_or(Vec::is_empty)
            && identity.build.as_ref().is_some_and(|builds| !builds.is_empty())
    };
    image.repo_digests.as_ref().is_none_or(Vec::is_empty) || image.identity.as_ref().is_some_and(is_only_built)
}

fn engine_reports_pull(image: &ImageInspect, repository: &str) -> bool {
    let Some(digest) = repository_digest(image, repository) else { return false };
    let is_in_classic_store = image.id.as_deref() != Some(digest);

    let pulls = image.identity.iter().flat_map(|identity| identity.pull.iter().flatten());
    let mut sources = pulls.filter_map(|pull| pull.repository.as_deref());
    is_in_classic_store || sources.any(|source| short_name(source) == short_name(repository))
}

/// A repository's name without the parts that Docker Hub implies.
fn short_name(repository: &str) -> &str {
    let hosts = ["docker.io/", "index.docker.io/"];
    let path = hosts.into_iter().find_map(|host| repository.strip_prefix(host)).unwrap_or(repository);
    path.strip_prefix("library/").unwrap_or(path)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn an_image_of_unknown_origin_counts_as_pulled() {
        let digests = ["other@sha256:2"];
        for (image, expected) in [
            (json!({"RepoDigests": []}), true),
            (json!({"RepoDigests": digests}), false),
            (json!({"RepoDigests": digests, "Identity": {}}), false),
            (json!({"RepoDigests": digests, "Identity": {"Build": [{}]}}), true),
            (json!({"RepoDigests": digests, "Identity": {"Build": [{}], "Pull": [{}]}}), false),
        ] {
            assert_eq!(was_never_pulled(&serde_json::from_value(image.clone()).unwrap()), expected, "{image}");
        }
    }

    #[test]
    fn only_a_copy_from_the_same_repository_may_be_replaced() {
        let pulled = json!({"Pull": [{"Repository": "docker.io/library/app"}]});
        for (image, expected) in [
            (json!({"Id": "sha256:1", "RepoDigests": ["app@sha256:2"]}), true),
            (json!({"Id": "sha256:1", "RepoDigests": []}), false),
            (json!({"Id": "sha256:1", "RepoDigests": ["debian@sha256:2"]}), false),
            (json!({"Id": "sha256:2", "RepoDigests": ["app@sha256:2"]}), false),
            (json!({"Id": "sha256:2", "RepoDigests": ["app@sha256:2"], "Identity": pulled}), true),
        ] {
            let inspected: ImageInspect = serde_json::from_value(image.clone()).unwrap();
            for repository in ["app", "docker.io/library/app"] {
                assert_eq!(engine_reports_pull(&inspected, repository), expected, "{repository} {image}");
            }
        }
    }
}

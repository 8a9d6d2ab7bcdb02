//! Pulls an image, checks its architecture, and reports its digest.

use std::{collections::HashMap, time::Duration};

use bollard::{
    auth::DockerCredentials,
    models::{ContainerInspectResponse, CreateImageInfo, ImageInspect},
    query_parameters::CreateImageOptionsBuilder,
};
use futures::StreamExt as _;
use tokio::time::{Instant, timeout_at};

use super::{api_error::ApiError, client::Client, origin};
use crate::{
    CreateStep, Credential, Failure, FailureKind, OnCreateStep, PullPolicy, WorkerSpec, check_image,
    classify::classify_pull_error,
};

/// How long a download may make no progress.
const DOWNLOAD_STALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long unpacking may make no progress. This is long because engines rarely report on unpacking.
const UNPACK_STALL_TIMEOUT: Duration = Duration::from_secs(1_800);

/// The image of a worker or a service, and how to pull it.
#[derive(Clone, Copy)]
pub(super) struct ImageSource<'a> {
    pub(super) name: &'a str,
    pub(super) pull: PullPolicy,
    pub(super) credential: Option<&'a Credential>,
}

impl ImageSource<'_> {
    fn credentials(&self) -> Option<DockerCredentials> {
        self.credential.map(|credential| DockerCredentials {
            username: Some(credential.user.clone()),
            password: Some(credential.password.reveal().to_owned()),
            ..DockerCredentials::default()
        })
    }
}

/// Pulls the image as the pull policy requires, and checks that it runs on the engine's architecture. Returns
/// the error of a failed pull if the engine's copy runs instead.
pub(super) async fn ensure(
    client: &Client,
    source: ImageSource<'_>,
    steps: OnCreateStep<'_>,
) -> Result<Option<String>, Failure> {
    let missing = |reason: &str| Failure::new(FailureKind::ImageMissing, format!("{}: {reason}", source.name));
    check_image(source.name).map_err(|expected| missing(&format!("expected {expected}")))?;

    let cached = if source.pull == PullPolicy::Always { None } else { client.image(source.name).await? };
    let cached = cached.filter(|copy| source.pull != PullPolicy::Anonymous || origin::was_never_pulled(copy));
    let mut pull_error = None;
    let image = match cached {
        Some(copy) if source.pull == PullPolicy::Auto && split(source.name).1 == "latest" => {
            refresh(client, source, &copy, steps).await.unwrap_or_else(|failure| {
                tracing::warn!(image = source.name, %failure, "cannot pull an image; using the engine's copy");
                pull_error = Some(failure.message);
                copy
            })
        }
        Some(image) => image,
        None if source.pull == PullPolicy::Never => {
            return Err(missing("the engine does not have it, and the pull policy is `never`"));
        }
        None => fetch(client, source, steps).await?,
    };

    let engine_arch = client.architecture.as_deref().unwrap_or_default();
    let image_arch = image.architecture.unwrap_or_default();
    if runs_on(&image_arch, engine_arch) {
        return Ok(pull_error);
    }
    let message = format!("{} is for {image_arch}, but the engine's architecture is {engine_arch}", source.name);
    Err(Failure::new(FailureKind::WrongArchitecture, message))
}

/// Reports the digest of a container's image. Asks the container, because another pull may have moved the tag.
pub(super) async fn report(
    client: &Client,
    container: &ContainerInspectResponse,
    spec: &WorkerSpec,
    pull_error: Option<String>,
    steps: OnCreateStep<'_>,
) -> Result<(), Failure> {
    let Some(id) = &container.image else { return Ok(()) };
    let image = client.image(id).await?.unwrap_or_default();

    let pinned = spec.image.split_once('@').map(|(_, digest)| digest);
    let digest = pinned.or_else(|| origin::repository_digest(&image, split(&spec.image).0)).unwrap_or(id);
    steps(CreateStep::Image { digest: digest.to_owned(), pull_error });
    Ok(())
}

/// Pulls the image again, unless that would replace a copy that the registry has never had.
async fn refresh(
    client: &Client,
    source: ImageSource<'_>,
    copy: &ImageInspect,
    steps: OnCreateStep<'_>,
) -> Result<ImageInspect, Failure> {
    if origin::is_from_registry(client, copy, split(source.name).0, source.credentials()).await? {
        fetch(client, source, steps).await
    } else {
        Ok(copy.clone())
    }
}

/// Pulls the image, and inspects the result.
async fn fetch(client: &Client, source: ImageSource<'_>, steps: OnCreateStep<'_>) -> Result<ImageInspect, Failure> {
    steps(CreateStep::Pulling);
    pull(client, source).await?;

    let removed =
        || Failure::new(FailureKind::StartTimeout, format!("the image {} was removed after the pull", source.name));
    let image = client.image(source.name).await?.ok_or_else(removed)?;
    origin::record_pull(&image, split(source.name).0);
    Ok(image)
}

/// Pulls the image. There is no overall deadline: the pull times out only if it stops making progress.
async fn pull(client: &Client, source: ImageSource<'_>) -> Result<(), Failure> {
    let (repository, tag) = split(source.name);
    let options = CreateImageOptionsBuilder::default().from_image(repository).tag(tag).build();

    let mut updates = client.docker.create_image(Some(options), None, source.credentials());
    let mut layers = Layers::default();
    let mut deadline = Instant::now() + DOWNLOAD_STALL_TIMEOUT;
    loop {
        match timeout_at(deadline, updates.next()).await {
            Ok(None) => return Ok(()),
            Ok(Some(Ok(update))) => {
                if layers.record(update) {
                    deadline = Instant::now() + layers.stall_timeout();
                }
            }
            Ok(Some(Err(error))) => return Err(classify(source.name, error.into())),
            Err(_) => {
                let message = format!("the pull of {} made no progress for {:?}", source.name, layers.stall_timeout());
                return Err(Failure::new(FailureKind::StartTimeout, message));
            }
        }
    }
}

/// The last reported status of each layer. Some engines repeat a status, so only a change counts as progress.
#[derive(Default)]
struct Layers(HashMap<String, (String, Option<i64>)>);

impl Layers {
    /// Records an update, and returns whether it shows progress.
    fn record(&mut self, update: CreateImageInfo) -> bool {
        let Some(layer) = update.id else { return true };
        let progress =
            (update.status.unwrap_or_default(), update.progress_detail.and_then(|progress| progress.current));
        self.0.insert(layer, progress.clone()) != Some(progress)
    }

    fn stall_timeout(&self) -> Duration {
        let any_layer_in = |prefixes: &[&str]| {
            self.0.values().any(|(status, _)| prefixes.iter().any(|prefix| status.starts_with(prefix)))
        };
        let is_downloading = any_layer_in(&["Pulling fs layer", "Waiting", "Downloading", "Retrying"]);
        let is_unpacking = any_layer_in(&["Verifying", "Download complete", "Extracting"]);
        if is_unpacking && !is_downloading { UNPACK_STALL_TIMEOUT } else { DOWNLOAD_STALL_TIMEOUT }
    }
}

/// Classifies a failed pull: the image's fault, or transient.
///
/// The status of a pull is the registry's verdict on one image, and never says that this node may not use the engine.
/// The message decides if the status is 500, or if the pull fails after its response has begun.
fn classify(image: &str, error: ApiError) -> Failure {
    let status = error.status;
    let failure = error.or_kind(FailureKind::StartTimeout);
    let kind = match (status, failure.kind) {
        (Some(401 | 403), _) => FailureKind::ImageDenied,
        // Docker Hub's denials are also 404.
        (Some(404), FailureKind::StartTimeout) => {
            classify_pull_error(&failure.message).unwrap_or(FailureKind::ImageMissing)
        }
        (_, FailureKind::StartTimeout) => classify_pull_error(&failure.message).unwrap_or(FailureKind::StartTimeout),
        (_, kind) => kind,
    };

    if kind == FailureKind::StartTimeout {
        return Failure { kind, message: format!("{image} cannot be pulled now: {}", failure.message) };
    }
    Failure { kind, ..failure }
}

/// Splits a reference into its repository and its tag or digest. The tag defaults to `latest`, because an engine would
/// otherwise pull every tag.
fn split(image: &str) -> (&str, &str) {
    if let Some(parts) = image.split_once('@') {
        return parts;
    }
    match image.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => (repository, tag),
        _ => (image, "latest"),
    }
}

/// Whether an image's architecture runs on the engine's. A 64-bit engine also runs the 32-bit images of its family. An
/// empty name is unknown, and matches any architecture.
fn runs_on(image: &str, engine: &str) -> bool {
    image.is_empty()
        || engine.is_empty()
        || image == engine
        || [("386", "amd64"), ("arm", "arm64")].contains(&(image, engine))
}

#[cfg(test)]
mod tests {
    use bollard::{errors::Error, models::ProgressDetail};

    use super::*;

    #[test]
    fn an_image_without_a_tag_is_the_latest() {
        for (image, parts) in [
            ("debian", ("debian", "latest")),
            ("debian:12", ("debian", "12")),
            ("host:5000/a/b", ("host:5000/a/b", "latest")),
            ("host:5000/a/b:1", ("host:5000/a/b", "1")),
            ("a:1@sha256:00", ("a:1", "sha256:00")),
        ] {
            assert_eq!(split(image), parts);
        }
    }

    #[test]
    fn old_programs_run_on_new_processors() {
        assert!(runs_on("amd64", "amd64") && runs_on("386", "amd64") && runs_on("", "arm64"));
        assert!(!runs_on("arm64", "amd64") && !runs_on("amd64", "386"));
    }

    /// What engines say that keep images in containerd. The tests with a real engine show how the classic store words
    /// it.
    #[test]
    fn only_a_registry_that_knows_or_gives_no_image_blames_it() {
        for (message, kind) in [
            (
                r#"failed to resolve reference "docker.io/library/nothing:here": docker.io/library/nothing:here: not found"#,
                FailureKind::ImageMissing,
            ),
            (
                "pull access denied for nothing, repository does not exist or may require 'docker login'",
                FailureKind::ImageDenied,
            ),
            (
                r#"failed to resolve reference "r.example/a:1": unexpected status from HEAD request to https://r.example/v2/a/manifests/1: 403 Forbidden"#,
                FailureKind::ImageDenied,
            ),
            (
                r#"failed to resolve reference "r.example/a:1": unexpected status from HEAD request to https://r.example/v2/a/manifests/1: 502 Bad Gateway"#,
                FailureKind::StartTimeout,
            ),
            (
                r#"failed to resolve reference "r.example/a:1": failed to do request: Head "https://r.example/v2/a/manifests/1": dial tcp: lookup r.example: no such host"#,
                FailureKind::StartTimeout,
            ),
            (
                "failed to authorize: failed to fetch anonymous token: 503 Service Unavailable",
                FailureKind::StartTimeout,
            ),
            ("unexpected status from HEAD request to http://r.example/v2/a: 401 No", FailureKind::ImageDenied),
            ("unexpected status from HEAD request to http://r.example/v2/a: 429 Wait", FailureKind::Quota),
            ("failed to copy: httpReadSeeker: failed open: 429 Too Many Requests", FailureKind::Quota),
            ("failed to extract layer: write /a: no space left on device", FailureKind::DiskFull),
            ("open /var/lib/docker/tmp: permission denied: x", FailureKind::StartTimeout),
            ("content digest sha256:00: not found", FailureKind::StartTimeout),
        ] {
            let response = Error::DockerResponseServerError { status_code: 500, message: message.to_owned() };
            for error in [response, Error::DockerStreamError { error: message.to_owned() }] {
                let failure = classify("r.example/a:1", error.into());
                assert_eq!(failure.kind, kind, "{failure}");
            }
        }
    }

    #[test]
    fn the_status_of_a_pull_needs_no_known_words() {
        for (status_code, message, kind) in [
            (401, "new words", FailureKind::ImageDenied),
            (403, "new words", FailureKind::ImageDenied),
            (404, "new words", FailureKind::ImageMissing),
            (404, "pull access denied for a", FailureKind::ImageDenied),
            (404, "no match for platform in manifest", FailureKind::WrongArchitecture),
            (429, "new words", FailureKind::Quota),
            (500, "new words", FailureKind::StartTimeout),
        ] {
            let error = Error::DockerResponseServerError { status_code, message: message.to_owned() };
            assert_eq!(classify("a", error.into()).kind, kind, "{status_code} {message}");
        }
    }

    #[test]
    fn only_a_change_is_progress() {
        let said = |layer: &str, status: &str, current| CreateImageInfo {
            id: Some(layer.to_owned()),
            status: Some(status.to_owned()),
            progress_detail: Some(ProgressDetail { current, total: None }),
            ..CreateImageInfo::default()
        };
        let mut layers = Layers::default();
        assert!(layers.record(said("12", "Pulling from debian", None)));
        assert_eq!(layers.stall_timeout(), DOWNLOAD_STALL_TIMEOUT);
        assert!(
            layers.record(said("a", "Downloading", Some(1))) && layers.record(said("b", "Download complete", None))
        );
        assert!(!layers.record(said("a", "Downloading", Some(1))));
        assert!(layers.record(said("a", "Downloading", Some(2))));
        assert_eq!(layers.stall_timeout(), DOWNLOAD_STALL_TIMEOUT);
        assert!(layers.record(said("a", "Extracting", Some(1))));
        assert_eq!(layers.stall_timeout(), UNPACK_STALL_TIMEOUT);
    }
}

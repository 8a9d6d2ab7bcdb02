//! The connection to an engine. Each call has a deadline.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use bollard::{
    API_DEFAULT_VERSION,
    errors::Error,
    models::{ContainerInspectResponse, ImageInspect, SystemVersion},
    query_parameters::{InspectImageOptions, LogsOptionsBuilder, UploadToContainerOptionsBuilder},
};
use bytes::Bytes;
use futures::TryStreamExt as _;
use tokio::time::timeout;

use super::{api_error::ApiError, endpoint::Endpoint};
use crate::{Failure, FailureKind};

/// The timeout of calls that an engine answers immediately.
pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for sending and unpacking an archive.
pub(super) const UPLOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// How often to poll while another call is working on the same object.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout for response headers that bollard requires. It is long, so that each call's own timeout expires first.
const HEADER_TIMEOUT_SECS: u64 = 600;
/// The API of Docker 20.10.
const MIN_API_VERSION: (usize, usize) = (1, 41);

/// A client that has negotiated an API version with its engine.
#[derive(Clone, Debug)]
pub(super) struct Client {
    pub(super) docker: bollard::Docker,
    engine: Endpoint,
    /// The engine's release, such as `28.2.2`.
    pub(super) version: String,
    /// The OCI name of the engine's architecture, such as `amd64`.
    pub(super) architecture: Option<String>,
    is_stale: Arc<AtomicBool>,
}

impl Client {
    /// Connects and negotiates the API version.
    pub(super) async fn connect(engine: &Endpoint) -> Result<Self, Failure> {
        let docker = match engine {
            Endpoint::Socket(path) => {
                bollard::Docker::connect_with_unix(&path.to_string_lossy(), HEADER_TIMEOUT_SECS, API_DEFAULT_VERSION)
                    .map_err(|error| engine.explain(error.into()))?
            }
            Endpoint::Remote(remote) => remote.client(HEADER_TIMEOUT_SECS)?,
        };

        let docker =
            with_timeout(CALL_TIMEOUT, docker.negotiate_version()).await.map_err(|error| engine.explain(error))?;
        let version = docker.client_version();
        if (version.major_version, version.minor_version) < MIN_API_VERSION {
            return Err(Failure::new(FailureKind::Refused, "the engine is older than Docker 20.10"));
        }

        let SystemVersion { version, arch, .. } =
            with_timeout(CALL_TIMEOUT, docker.version()).await.map_err(|error| engine.explain(error))?;
        let version = version.unwrap_or_default();
        Ok(Self { docker, engine: engine.clone(), version, architecture: arch, is_stale: Arc::default() })
    }

    /// Whether a call has failed in a way that suggests another engine, whose version may differ.
    pub(super) fn is_stale(&self) -> bool {
        self.is_stale.load(Ordering::Relaxed)
    }

    pub(super) async fn call<T>(
        &self,
        time_limit: Duration,
        response: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, ApiError> {
        with_timeout(time_limit, response).await.map_err(|error| {
            if !error.is_not_found() && !error.is_conflict() {
                self.is_stale.store(true, Ordering::Relaxed);
            }
            error.naming(&self.engine)
        })
    }

    /// A container by name or id.
    pub(super) async fn inspect(&self, id: &str) -> Result<Option<ContainerInspectResponse>, Failure> {
        optional(self.call(CALL_TIMEOUT, self.docker.inspect_container(id, None)).await)
    }

    /// An image that the engine has.
    pub(super) async fn image(&self, name: &str) -> Result<Option<ImageInspect>, Failure> {
        optional(self.call(CALL_TIMEOUT, self.docker.inspect_image(name, None::<InspectImageOptions>)).await)
    }

    /// Unpacks an archive in a container's directory. The container need not run.
    pub(super) async fn upload(&self, id: &str, directory: &str, archive: Bytes) -> Result<(), ApiError> {
        let options = UploadToContainerOptionsBuilder::default().path(directory).build();
        self.call(UPLOAD_TIMEOUT, self.docker.upload_to_container(id, Some(options), bollard::body_full(archive))).await
    }

    /// The last lines that a container has printed.
    pub(super) async fn tail(&self, id: &str, lines: u32) -> Result<Vec<String>, Failure> {
        let options = LogsOptionsBuilder::default().stdout(true).stderr(true).tail(&lines.to_string()).build();
        let output = self.docker.logs(id, Some(options)).try_fold(Vec::new(), |mut output, chunk| async move {
            output.extend_from_slice(chunk.as_ref());
            Ok(output)
        });
        let output = optional(self.call(CALL_TIMEOUT, output).await)?.unwrap_or_default();
        Ok(String::from_utf8_lossy(&output).lines().map(str::to_owned).collect())
    }
}

/// Turns "not found" into `None`.
fn optional<T>(response: Result<T, ApiError>) -> Result<Option<T>, Failure> {
    match response {
        Ok(value) => Ok(Some(value)),
        Err(error) if error.is_not_found() => Ok(None),
        Err(error) => Err(error.into()),
    }
}

async fn with_timeout<T>(
    time_limit: Duration,
    response: impl Future<Output = Result<T, Error>>,
) -> Result<T, ApiError> {
    match timeout(time_limit, response).await {
        Ok(response) => response.map_err(ApiError::from),
        Err(_) => Err(ApiError::timed_out(time_limit)),
    }
}

//! The request handlers: a struct for each service, with a method for each request.
//!
//! A handler gets a [`Call`] and a message. It reads the state or proposes a command, and returns a message or a stream
//! of messages. Handlers know nothing of HTTP or gRPC: [`crate::grpc`] and `hodei-http` call them, after
//! [`crate::ports`] has authorized the request.
//!
//! A service uses another one only to submit or start jobs. Shared code is in [`request`], [`submit`],
//! [`scheduling::explain`] and [`storage::log_census`].
//!
//! A handler that the HTTP API calls is `#[boxed]`. Otherwise that crate would compile its body a second time.

pub mod cluster;
pub mod fleet;
pub mod jobs;
pub mod metrics;
pub mod peer;
pub mod request;
pub mod scheduling;
pub mod security;
pub mod storage;
pub mod submit;
pub mod terminals;
pub mod workflows;

use std::sync::Arc;

use tokio::sync::mpsc;
use tonic::Status;

pub use self::request::call::{AccessCheck, Call};

/// A stream of responses. An error ends it.
pub type ResponseStream<T> = mpsc::Receiver<Result<T, Status>>;

pub struct Services {
    pub audit: security::audit::Audit,
    pub cas: security::cas::Cas,
    pub cluster: Arc<cluster::Cluster>,
    pub files: storage::files::Files,
    pub jobs: jobs::Jobs,
    pub keys: security::keys::Keys,
    pub limits: scheduling::limits::Limits,
    pub logs: storage::logs::Logs,
    pub pipelines: workflows::pipelines::Pipelines,
    pub metrics: metrics::Metrics,
    pub peer: peer::Peer,
    pub providers: fleet::providers::Providers,
    pub schedules: workflows::schedules::Schedules,
    pub scheduler: scheduling::scheduler::Scheduler,
    pub secrets: security::secrets::Secrets,
    pub secrets_keys: security::secrets_key::SecretsKeys,
    pub terminals: terminals::Terminals,
    pub templates: workflows::templates::Templates,
    pub workers: fleet::workers::Workers,
}

//! The request handlers: a struct for each service, with a method for each request.
//!
//! A handler gets a [`Call`] and a message. It reads the state or proposes a command, and returns a message or a stream
//! of messages. Handlers know nothing of HTTP or gRPC: [`crate::grpc`] and `hodei-http` call them, after
//! [`crate::ports`] has authorized the request.
//!
//! A service uses another one only to submit or start jobs. Shared code is in [`call`], [`find`], [`paging`], [`privacy`], [`submit`],
//! [`explain`] and [`log_census`].
//!
//! A handler that the HTTP API calls is `#[boxed]`. Otherwise that crate would compile its body a second time.

mod answers;
pub mod audit;
pub mod call;
pub mod cas;
pub mod cluster;
pub mod deadline;
pub mod explain;
pub mod files;
pub mod find;
pub mod jobs;
pub mod keys;
pub mod limits;
pub mod log_census;
pub mod logs;
pub mod metrics;
pub mod notes;
mod paging;
pub mod peer;
pub mod pipelines;
mod privacy;
pub mod providers;
mod retention;
pub mod scheduler;
pub mod schedules;
pub mod secrets;
pub mod secrets_key;
pub mod submit;
pub mod templates;
pub mod terminals;
pub mod workers;

use std::sync::Arc;

use tokio::sync::mpsc;
use tonic::Status;

pub use self::call::{AccessCheck, Call};

/// A stream of responses. An error ends it.
pub type ResponseStream<T> = mpsc::Receiver<Result<T, Status>>;

pub struct Services {
    pub audit: audit::Audit,
    pub cas: cas::Cas,
    pub cluster: Arc<cluster::Cluster>,
    pub files: files::Files,
    pub jobs: jobs::Jobs,
    pub keys: keys::Keys,
    pub limits: limits::Limits,
    pub logs: logs::Logs,
    pub pipelines: pipelines::Pipelines,
    pub metrics: metrics::Metrics,
    pub peer: peer::Peer,
    pub providers: providers::Providers,
    pub schedules: schedules::Schedules,
    pub scheduler: scheduler::Scheduler,
    pub secrets: secrets::Secrets,
    pub secrets_keys: secrets_key::SecretsKeys,
    pub terminals: terminals::Terminals,
    pub templates: templates::Templates,
    pub workers: workers::Workers,
}

//! The specification of a worker to create.

use std::{collections::BTreeMap, net::SocketAddr, path::PathBuf};

use crate::Secret;

/// Memory that a worker gets on top of its [`Size`], for the agent.
pub const AGENT_MEMORY: u64 = 32 << 20;

/// A worker to make.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerSpec {
    /// The worker's id, which nobody else ever gets.
    pub worker: String,
    /// The image, such as `debian:12`. The agent runs in place of its entrypoint, as the image's user.
    pub image: String,
    pub pull: PullPolicy,
    /// For the image's registry.
    pub credential: Option<Credential>,
    /// What the worker's jobs may use in total.
    pub size: Size,
    /// What a machine must have free for the worker. It is less than the size if nobody has said what the jobs need.
    pub least: Size,
    /// Whether the worker may wait until the engine has capacity. Otherwise another engine is asked instead.
    pub may_wait: bool,
    /// How many jobs may run in the worker at a time.
    pub capacity: u32,
    /// Labels by which jobs select the worker.
    pub labels: BTreeMap<String, String>,
    /// More variables for the agent. The agent's own variables take precedence.
    pub environment: BTreeMap<String, String>,
    /// The nodes, as the worker can reach them. Names are resolved already, because an image may be without DNS.
    pub addresses: Vec<SocketAddr>,
    /// The token with which the agent enrols.
    pub token: Secret,
    /// Only custom providers are told this.
    pub machine: Machine,
}

/// The machine that a custom provider should create, and how the agent gets there.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// As agents report it, such as `aarch64`.
    pub architecture: String,
    /// Bytes of disk space; 0: the provider decides.
    pub storage: u64,
    /// The node's file with the agent for this architecture. It may be missing.
    pub agent: PathBuf,
    /// The script that downloads and starts the agent; `None` if that file is missing.
    pub bootstrap: Option<Secret>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PullPolicy {
    /// If the engine does not have it.
    #[default]
    Missing,
    /// Each time.
    Always,
    /// Never: the engine must have it.
    Never,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Credential {
    pub user: String,
    /// The password or access token.
    pub password: Secret,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Size {
    /// Cores, in thousandths.
    pub cpu_millis: u64,
    /// Bytes of memory, without the agent's.
    pub memory: u64,
    pub gpus: u32,
}

/// What engines call a worker.
#[must_use]
pub fn worker_name(worker: &str) -> String {
    format!("hodei-worker-{worker}")
}

impl WorkerSpec {
    /// The agent's environment, except for its data directory, which depends on the engine.
    #[must_use]
    pub fn variables(&self) -> BTreeMap<String, String> {
        let mut variables = self.environment.clone();
        let servers: Vec<String> = self.addresses.iter().map(ToString::to_string).collect();
        // Images made for earlier workers know these two.
        variables.insert("WORKER_ID".to_owned(), self.worker.clone());
        if let Some(first) = servers.first() {
            variables.insert("HODEI_SERVER_GRPC_URL".to_owned(), format!("https://{first}"));
        }
        variables.insert("HODEI_SERVER".to_owned(), servers.join(","));
        variables.insert("HODEI_TOKEN".to_owned(), self.token.reveal().to_owned());
        variables.insert("HODEI_WORKER_ID".to_owned(), self.worker.clone());
        variables.insert("HODEI_CAPACITY".to_owned(), self.capacity.to_string());
        variables
    }

    #[must_use]
    pub fn arguments(&self) -> Vec<String> {
        self.labels.iter().flat_map(|(key, value)| ["--label".to_owned(), format!("{key}={value}")]).collect()
    }
}

//! The specification of a worker to create.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    path::{Path, PathBuf},
};

use hodei_common::service::WAIT_FLAG;

use crate::Secret;

/// Memory that a worker gets on top of its [`Size`], for the agent.
pub const AGENT_MEMORY: u64 = 32 << 20;
/// The parent of the agent's data directory in a container, and so of all job directories. Its name has no leading dot,
/// because linters and web servers skip every file below a hidden directory.
pub(crate) const DATA_DIRECTORY: &str = "/hodei-data";
/// Another path to the [`DATA_DIRECTORY`], which scripts and checkpoints from earlier releases may contain.
pub(crate) const HIDDEN_DATA_DIRECTORY: &str = "/.hodei-data";

/// A worker to create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WorkerSpec {
    /// The worker's id, which is never reused.
    pub worker: String,
    /// The image, such as `debian:12`. The agent runs in place of its entrypoint, as the image's user.
    pub image: String,
    pub pull: PullPolicy,
    /// The credential for the image's registry.
    pub credential: Option<Credential>,
    /// The containers that run beside the worker. They have its CPU limit.
    pub services: Vec<ServiceSpec>,
    /// What the worker's jobs may use in total.
    pub size: Size,
    /// The capacity that a machine must have free for this worker. It can be less than `size` if `size` is a default
    /// that the user did not request.
    pub min_size: Size,
    /// The GPUs that the cluster has claimed on the provider's [`GpuHost`](crate::GpuHost). If there are none, the
    /// provider chooses.
    pub gpu_indexes: Vec<u32>,
    /// Whether the worker may wait until the engine has capacity. If not, another provider is tried.
    pub may_wait: bool,
    /// How many jobs may run in the worker at a time.
    pub capacity: u32,
    /// Labels by which jobs select the worker.
    pub labels: BTreeMap<String, String>,
    /// Extra environment variables for the agent. Those that Hodei sets take precedence.
    pub environment: BTreeMap<String, String>,
    /// The addresses at which the worker reaches the nodes. They are already resolved, because an image may lack DNS.
    pub addresses: Vec<SocketAddr>,
    /// The token with which the agent enrolls.
    pub token: Secret,
    /// Whether a container has only `/.hodei-data`, like the containers of earlier releases. The jobs of a pipeline
    /// need the same path, whichever node creates their workers.
    pub hides_data_directory: bool,
    /// Used only by custom providers.
    pub machine: Machine,
}

/// A service to create.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceSpec {
    /// A host name, which resolves to 127.0.0.1 in the worker.
    pub name: String,
    pub image: String,
    pub pull: PullPolicy,
    /// The credential for the image's registry.
    pub credential: Option<Credential>,
    /// The worker's agent enrolls when this port accepts connections.
    pub port: u16,
    pub environment: BTreeMap<String, String>,
    /// The arguments of the image's entrypoint. If empty, the image's own apply.
    pub command: Vec<String>,
    /// The memory limit in bytes.
    pub memory: u64,
}

/// The machine that a custom provider should create, and how the agent is installed on it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Machine {
    /// The CPU architecture as agents report it, such as `aarch64`.
    pub architecture: String,
    /// Bytes of disk space; 0: the provider decides.
    pub storage: u64,
    /// The path on the node of the agent binary for this architecture. The file may not exist.
    pub agent: PathBuf,
    /// The script that downloads and starts the agent. `None` if the node has no such binary.
    pub bootstrap: Option<Secret>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PullPolicy {
    /// Pull only if the engine does not have the image.
    #[default]
    Missing,
    /// Also pull `:latest` again, unless it was built on the engine, and use the engine's copy if that fails. Only
    /// Docker can tell; other providers treat this as [`Self::Missing`].
    Auto,
    /// Pull for every worker.
    Always,
    /// Pull for every worker, because the engine's copy may have needed a credential that this worker lacks. Docker
    /// still uses an image that was built on the engine; other providers treat this as [`Self::Always`].
    Anonymous,
    /// The engine must already have the image.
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
    /// CPU in millicores.
    pub cpu_millis: u64,
    /// Memory in bytes, excluding [`AGENT_MEMORY`].
    pub memory: u64,
    pub gpus: u32,
}

/// The name of a worker's container, Pod or machine.
pub fn worker_name(worker: &str) -> String {
    format!("hodei-worker-{worker}")
}

impl WorkerSpec {
    /// The agent's environment, except for its data directory, which depends on the engine.
    pub fn variables(&self) -> BTreeMap<String, String> {
        let mut variables = self.environment.clone();
        let servers: Vec<String> = self.addresses.iter().map(ToString::to_string).collect();

        // Images that were built for legacy workers read these two variables.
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

    /// The parent of the agent's data directory in a container with the user's mounts at `mount_targets`.
    pub(crate) fn data_directory<'a>(&self, mut mount_targets: impl Iterator<Item = &'a str>) -> &'static str {
        let is_taken = mount_targets.any(|target| Path::new(target).starts_with(DATA_DIRECTORY));
        if is_taken || self.hides_data_directory { HIDDEN_DATA_DIRECTORY } else { DATA_DIRECTORY }
    }

    pub fn arguments(&self) -> Vec<String> {
        let labels = self.labels.iter().map(|(key, value)| ("--label", format!("{key}={value}")));
        // An earlier agent rejects this flag. It would ignore a variable, and start the job too early.
        let services = self.services.iter().map(|service| (WAIT_FLAG, format!("{}:{}", service.name, service.port)));
        labels.chain(services).flat_map(|(flag, value)| [flag.to_owned(), value]).collect()
    }
}

//! A provider's owner, kind and capabilities.

use std::collections::BTreeSet;

use crate::Answer;

/// Whose workers a provider makes. Engines can be shared: what belongs to another owner is never touched.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    pub cluster: String,
    /// The provider's name, which is unique in the cluster.
    pub provider: String,
}

/// What an engine can offer to one worker. `None`: the engine does not say.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Capabilities {
    /// The most cores, in thousandths.
    pub cpu_millis: Option<u64>,
    /// The most memory, in bytes.
    pub memory: Option<u64>,
    pub gpus: Option<u32>,
    /// How containers can be run, such as `runc` or `nvidia`.
    pub runtimes: BTreeSet<String>,
    /// As images name them: `amd64`, `arm64`.
    pub architectures: BTreeSet<String>,
    /// How many workers can run at a time.
    pub workers: Option<u32>,
}

/// Tells a provider from others.
pub trait WorkerProviderIdentity: Send + Sync {
    /// The kind of engine, such as `docker`.
    fn kind(&self) -> &'static str;

    fn name(&self) -> &str;

    /// Asks the engine what it can offer.
    fn capabilities(&self) -> Answer<'_, Capabilities>;
}

//! The [`Provider`] trait, and how a provider is built from its settings.
//!
//! Each kind of provider has a module that defines its [`Kind`], and an entry in [`crate::KINDS`].

use std::{
    collections::BTreeMap,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use crate::{
    Failure, FailureKind, ObservedService, Owner, ProviderFuture, Secret, WorkerLifecycle, WorkerProviderIdentity,
};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    pub version: String,
    pub latency: Duration,
}

/// Whether a provider can be used now.
pub trait WorkerHealth: Send + Sync {
    /// Probes the engine. Fails with [`Unreachable`](crate::FailureKind::Unreachable) if the engine is down.
    fn check(&self) -> ProviderFuture<'_, Health>;
}

/// The output of agents and services, for diagnosing their failures. It does not include the output of jobs.
pub trait WorkerLogs: Send + Sync {
    /// The last lines of the worker with the engine id `id`. Empty if the worker is gone.
    fn tail<'a>(&'a self, id: &'a str, lines: u32) -> ProviderFuture<'a, Vec<String>>;

    /// The state of a worker's service, with its last `lines` lines. `None` if the engine has no such service.
    fn service<'a>(
        &'a self,
        _worker: &'a str,
        _service: &'a str,
        _lines: u32,
    ) -> ProviderFuture<'a, Option<ObservedService>> {
        Box::pin(async { Ok(None) })
    }
}

/// Where workers reach the node that provisions them.
pub trait WorkerNetwork: Send + Sync {
    /// This machine's address on the workers' network. `None` if workers use the nodes' usual addresses.
    fn machine_address(&self) -> ProviderFuture<'_, Option<IpAddr>>;
}

/// Everything that a node needs from a provider.
pub trait Provider:
    WorkerProviderIdentity + WorkerLifecycle + WorkerHealth + WorkerLogs + WorkerNetwork + std::fmt::Debug
{
}

/// What a provider gets from its node.
#[derive(Clone, Debug)]
pub struct ProviderContext {
    pub owner: Owner,
    /// The agent binary for workers, unless the setting `agent` overrides it.
    pub agent: PathBuf,
    /// A directory for the provider's files. It may not exist yet.
    pub directory: PathBuf,
}

/// A provider, or why its settings are invalid.
pub type BuildResult = Result<Arc<dyn Provider>, Failure>;

pub struct Kind {
    /// The name that users give, such as `docker`.
    pub name: &'static str,
    /// Whether these settings refer to an engine on a node's own machine, so that only that node can use the provider.
    pub is_local: fn(&Settings) -> bool,
    /// The settings that this kind accepts.
    pub settings: &'static [Setting],
    /// Builds the provider. This may read files, but does not contact the engine. Blocking.
    pub build: fn(&Settings, ProviderContext) -> BuildResult,
}

/// A setting that users can give a provider.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    pub name: &'static str,
    /// The help text.
    pub about: &'static str,
    /// Whether its value is the name of a secret of the cluster. The provider gets the secret's content.
    pub is_secret: bool,
    /// The feature level of the cluster from which all nodes understand a value; 0 if it needs none.
    pub level: fn(&str) -> u32,
    /// Validates a value before it is stored. An error says what was expected.
    pub check: fn(&str) -> Result<(), String>,
}

impl Setting {
    pub(crate) const fn plain(name: &'static str, about: &'static str) -> Self {
        Self { name, about, is_secret: false, level: |_| 0, check: |_| Ok(()) }
    }

    pub(crate) const fn secret(name: &'static str, about: &'static str) -> Self {
        Self { is_secret: true, ..Self::plain(name, about) }
    }
}

/// The values of a provider's settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// The values as users gave them. The value of a secret setting is the secret's name.
    pub plain: BTreeMap<String, String>,
    /// The contents of secrets, by the name of the setting.
    pub secret: BTreeMap<String, Secret>,
}

impl Kind {
    /// The first of `names` that is not a setting of this kind.
    pub fn unknown_setting<'a>(&self, mut names: impl Iterator<Item = &'a String>) -> Option<&'a str> {
        names.find(|name| self.settings.iter().all(|setting| setting.name != *name)).map(String::as_str)
    }
}

impl Settings {
    /// A setting's value, unless it is missing or empty.
    pub fn get(&self, name: &str) -> Option<&str> {
        self.plain.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// The content of a secret.
    pub fn secret(&self, name: &str) -> Result<&Secret, Failure> {
        self.secret.get(name).ok_or_else(|| refused(format!("{name}: expected the name of a secret")))
    }

    /// The path of the agent binary: the setting `agent`, or the node's default.
    pub fn agent(&self, context: &ProviderContext) -> PathBuf {
        self.get("agent").map_or_else(|| context.agent.clone(), |path| Path::new(path).to_owned())
    }
}

/// A failure that has no more specific kind, such as an invalid setting.
pub(crate) fn refused(message: impl AsRef<str>) -> Failure {
    Failure::new(FailureKind::Refused, message)
}

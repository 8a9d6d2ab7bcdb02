//! What a [`Provider`] offers, and how it is made from its settings.
//!
//! Each kind has its own module with a function `new(&Settings, Kit)`. A new kind is a row in [`crate::KINDS`].

use std::{
    collections::BTreeMap,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use crate::{Answer, Failure, FailureKind, Owner, Secret, WorkerLifecycle, WorkerProviderIdentity};

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    pub version: String,
    pub took: Duration,
}

/// Whether a provider can be used now.
pub trait WorkerHealth: Send + Sync {
    /// Asks the engine. A dead one gives [`Unreachable`](crate::FailureKind::Unreachable).
    fn check(&self) -> Answer<'_, Health>;
}

/// Output of agents, for a look at why one has failed. Output of jobs does not come this way.
pub trait WorkerLogs: Send + Sync {
    /// The last lines of a worker; none if it is gone. `id` is the engine's own.
    fn tail<'a>(&'a self, id: &'a str, lines: u32) -> Answer<'a, Vec<String>>;
}

/// Where workers reach the node that makes them.
pub trait WorkerNetwork: Send + Sync {
    /// The address that this machine has on the workers' network. `None`: workers reach nodes as all other agents do.
    fn machine_address(&self) -> Answer<'_, Option<IpAddr>>;
}

/// All that a node needs of a provider.
pub trait Provider:
    WorkerProviderIdentity + WorkerLifecycle + WorkerHealth + WorkerLogs + WorkerNetwork + std::fmt::Debug
{
}

/// What a provider gets from its node.
#[derive(Clone, Debug)]
pub struct Kit {
    pub owner: Owner,
    /// The agent for workers, unless the setting `agent` names another.
    pub agent: PathBuf,
    /// A directory that the provider may use for files of its own. It may be missing.
    pub directory: PathBuf,
}

/// A provider, or why its settings are invalid.
pub type Made = Result<Arc<dyn Provider>, Failure>;

pub struct Kind {
    /// The name that users give, such as `docker`.
    pub name: &'static str,
    /// Whether an engine of this kind with these settings runs on the machine of one node.
    pub is_local: fn(&Settings) -> bool,
    /// The settings that it knows.
    pub settings: &'static [Setting],
    /// Makes the provider. Files may be read; the engine is not asked.
    pub make: fn(&Settings, Kit) -> Made,
}

/// A setting that users can give a provider.
#[derive(Clone, Copy, Debug)]
pub struct Setting {
    pub name: &'static str,
    /// What it means, for people.
    pub about: &'static str,
    /// Whether its value is the name of a secret of the cluster. The provider gets the secret's content.
    pub is_secret: bool,
}

/// The values of a provider's settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// What users see.
    pub plain: BTreeMap<String, String>,
    /// The contents of secrets, by the name of the setting.
    pub secret: BTreeMap<String, Secret>,
}

impl Kind {
    /// The name of a setting that this kind does not know.
    #[must_use]
    pub fn unknown<'a>(&self, mut names: impl Iterator<Item = &'a String>) -> Option<&'a str> {
        names.find(|name| self.settings.iter().all(|setting| setting.name != *name)).map(String::as_str)
    }
}

impl Settings {
    /// A setting's value, unless it is missing or empty.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&str> {
        self.plain.get(name).map(String::as_str).filter(|value| !value.is_empty())
    }

    /// The content of a secret.
    ///
    /// # Errors
    /// If the setting is missing.
    pub fn secret(&self, name: &str) -> Result<&Secret, Failure> {
        self.secret.get(name).ok_or_else(|| refused(format!("{name}: name a secret of the cluster")))
    }

    /// The file of the setting `agent`, or the node's own.
    #[must_use]
    pub fn agent(&self, kit: &Kit) -> PathBuf {
        self.get("agent").map_or_else(|| kit.agent.clone(), |path| Path::new(path).to_owned())
    }
}

/// A failure for an invalid setting.
pub(crate) fn refused(words: impl AsRef<str>) -> Failure {
    Failure::new(FailureKind::Refused, words)
}

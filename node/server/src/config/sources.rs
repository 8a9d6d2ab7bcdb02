//! A node's settings by source: flags and `HODEI_*` variables, the configuration file, and the settings that were saved
//! in the data directory when the node was created. Each source overrides those after it.

use std::{
    fs,
    path::{Path, PathBuf},
};

use hodei_api_types::toml_error::describe;
use hodei_client::{bounded, failure::Failure, files::Files};
use serde::{Deserialize, Serialize};

use super::{Hook, archive::ArchiveSettings, backup::BackupSettings};

/// The file in the data directory with the settings that the node was created with.
pub const SAVED_SETTINGS_FILE: &str = "settings.toml";

/// Settings, as the configuration file has them. Every key is optional, and an unknown key is an error.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_dir: Option<PathBuf>,
    /// Address and port for peers, agents and clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub listen: Option<String>,
    /// Where others reach the node.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    /// Address and port for HTTP, or `off`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<String>,
    /// Additional host names for the node's HTTP certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_names: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_cert: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_key: Option<PathBuf>,
    /// Origins whose pages may use the HTTP API.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_allow_origins: Option<Vec<String>>,
    /// Seed addresses of members to contact first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub peers: Option<Vec<String>>,
    /// Time until this node agrees to finalize an upgrade, or `never`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub finalize_after: Option<String>,
    /// The disk space that logs may use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub log_space: Option<String>,
    #[serde(default)]
    pub raft: RaftSettings,
    #[serde(default, skip_serializing_if = "AuditSettings::is_default")]
    pub audit: AuditSettings,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSettings>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveSettings>,
    /// The command that delivers alerts.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alerts: Option<Hook>,
    /// The command that delivers notifications.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub notify: Option<Hook>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AuditSettings {
    /// How long the files of the audit log are kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep: Option<String>,
}

impl AuditSettings {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RaftSettings {
    /// Interval between a leader's heartbeats.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub heartbeat_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub election_min_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub election_max_ms: Option<u64>,
}

/// The settings given at one start of a node, by source. Those of the first start are saved in `settings.toml`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Sources {
    /// Command-line flags and environment variables.
    #[serde(default)]
    pub flags: Settings,
    #[serde(default)]
    pub file: Settings,
}

impl Sources {
    /// Reads the configuration file, if there is one.
    pub fn read(flags: Settings, file: Option<&Path>) -> Result<Self, Failure> {
        Ok(Self { flags, file: file.map(read).transpose()?.unwrap_or_default() })
    }

    /// The data directory, if it is set explicitly.
    pub fn data_dir(&self) -> Option<PathBuf> {
        self.flags.data_dir.clone().or_else(|| self.file.data_dir.clone())
    }

    /// Merges these settings over the settings saved in `dir`. Saved settings that came from a configuration file apply
    /// only if no file is given now, so that removing a key from the file unsets it.
    pub fn with_saved(&self, dir: &Path, has_file: bool) -> Result<Settings, Failure> {
        let files = Files::new("data directory", dir);
        let given = self.flags.clone().or(self.file.clone());

        // Ignore saved settings if the node's creation never finished, or if the current OS user may not read them.
        if !files.join("identity.toml").exists() || fs::File::open(files.join(SAVED_SETTINGS_FILE)).is_err() {
            return Ok(given);
        }

        let Self { flags, file } = files.read_toml(SAVED_SETTINGS_FILE)?.unwrap_or_default();
        let mut saved = if has_file { flags } else { flags.or(file) };
        if given.listen.is_some() && given.listen != saved.listen {
            // A node that moves to another address must not keep advertising the old one.
            saved.advertise = None;
        }
        Ok(given.or(saved))
    }

    /// Saves these settings in the data directory of a new node.
    pub fn save(&self, dir: &Files) -> Result<(), Failure> {
        dir.write_toml(SAVED_SETTINGS_FILE, &Self { flags: self.flags.persistent(), file: self.file.persistent() })
    }
}

impl Settings {
    /// Fills each unset setting from `fallback`.
    fn or(self, fallback: Self) -> Self {
        let raft = RaftSettings {
            heartbeat_ms: self.raft.heartbeat_ms.or(fallback.raft.heartbeat_ms),
            election_min_ms: self.raft.election_min_ms.or(fallback.raft.election_min_ms),
            election_max_ms: self.raft.election_max_ms.or(fallback.raft.election_max_ms),
        };
        Self {
            data_dir: self.data_dir.or(fallback.data_dir),
            listen: self.listen.or(fallback.listen),
            advertise: self.advertise.or(fallback.advertise),
            http: self.http.or(fallback.http),
            http_names: self.http_names.or(fallback.http_names),
            http_cert: self.http_cert.or(fallback.http_cert),
            http_key: self.http_key.or(fallback.http_key),
            http_allow_origins: self.http_allow_origins.or(fallback.http_allow_origins),
            peers: self.peers.or(fallback.peers),
            finalize_after: self.finalize_after.or(fallback.finalize_after),
            log_space: self.log_space.or(fallback.log_space),
            raft,
            audit: AuditSettings { keep: self.audit.keep.or(fallback.audit.keep) },
            backup: self.backup.or(fallback.backup),
            archive: self.archive.or(fallback.archive),
            alerts: self.alerts.or(fallback.alerts),
            notify: self.notify.or(fallback.notify),
        }
    }

    /// The settings to save for later starts. Omits the peers, which are saved in `peers.toml`, and the keys that
    /// earlier releases do not know.
    fn persistent(&self) -> Self {
        let absolute = |path: &Option<PathBuf>| {
            path.as_ref().map(|path| std::path::absolute(path).unwrap_or_else(|_| path.clone()))
        };
        let http_cert = absolute(&self.http_cert);
        let http_key = absolute(&self.http_key);
        let audit = AuditSettings::default();

        Self {
            data_dir: None,
            peers: None,
            log_space: None,
            http_cert,
            http_key,
            audit,
            backup: None,
            archive: None,
            alerts: None,
            notify: None,
            ..self.clone()
        }
    }
}

fn read(path: &Path) -> Result<Settings, Failure> {
    let at = path.display();
    let text =
        bounded::read_settings(path).map_err(|error| Failure::bad_input(format!("cannot read {at}: {error}")))?;

    let deserializer = toml::Deserializer::parse(&text)
        .map_err(|error| Failure::bad_input(format!("{at}: {}", describe(&text, &error))))?;
    serde_path_to_error::deserialize(deserializer).map_err(|error| {
        let place = error.path().to_string();
        let reason = describe(&text, error.inner());
        Failure::bad_input(if place == "." { format!("{at}: {reason}") } else { format!("{at}: {place}: {reason}") })
    })
}

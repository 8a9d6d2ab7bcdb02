//! Where backups go, and how often.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use hodei_object_store::{Credentials, Setting, StoreConfig, sealed::Recipients};
use serde::{Deserialize, Serialize};

use super::{fingerprint, periods::parse_at_least};

const DEFAULT_INTERVAL: Duration = Duration::from_secs(3_600);
const DEFAULT_RETENTION: Duration = Duration::from_secs(30 * 86_400);

/// `[backup]` in the configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupSettings {
    /// `s3://BUCKET/PREFIX` or `file:///DIRECTORY`.
    pub to: String,
    /// The public keys for which backups are encrypted.
    pub recipients: Vec<String>,
    /// Time between two backups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub every: Option<String>,
    /// How long backups are kept.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep: Option<String>,
    #[serde(default)]
    pub credentials: Credentials,
    /// Settings of the bucket.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, Setting>,
}

/// Validated [`BackupSettings`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(into = "BackupSettings")]
pub struct BackupConfig {
    pub place: StoreConfig,
    /// The public keys for which backups are encrypted.
    pub recipients: Vec<String>,
    /// Time between two backups.
    pub every: Duration,
    /// How long backups are kept. The newest five are kept for ever.
    pub keep: Duration,
}

impl BackupConfig {
    /// Validates the settings. Does not check that the store is reachable.
    pub fn read(settings: BackupSettings) -> Result<Self, String> {
        let BackupSettings { to, recipients, every, keep, credentials, settings } = settings;
        let duration = |field: &str, text: Option<String>, default: Duration, minimum: Duration| {
            text.map_or(Ok(default), |text| {
                parse_at_least(&text, minimum).map_err(|reason| format!("backup.{field}: {reason}"))
            })
        };

        let place = StoreConfig { to, settings, credentials };
        place.check().map_err(|reason| format!("backup.{reason}"))?;
        Recipients::parse(&recipients).map_err(|reason| format!("backup.recipients: {reason}"))?;

        let every = duration("every", every, DEFAULT_INTERVAL, Duration::from_secs(60))?;
        let keep = duration("keep", keep, DEFAULT_RETENTION, every)?;
        Ok(Self { place, recipients, every, keep })
    }

    /// A hash of the settings that must be equal on all nodes: the location and the recipients. Never 0.
    pub fn fingerprint(&self) -> u64 {
        let recipients: BTreeSet<_> = self.recipients.iter().map(|recipient| recipient.trim()).collect();
        fingerprint(&self.place, recipients)
    }
}

impl From<BackupConfig> for BackupSettings {
    fn from(BackupConfig { place, recipients, every, keep }: BackupConfig) -> Self {
        let StoreConfig { to, settings, credentials } = place;
        let duration = |duration: Duration| Some(format!("{}s", duration.as_secs()));
        Self { to, recipients, every: duration(every), keep: duration(keep), credentials, settings }
    }
}

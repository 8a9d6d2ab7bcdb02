//! Where the logs and files of ended jobs go, and how long they stay there.

use std::{collections::BTreeMap, time::Duration};

use hodei_object_store::{Credentials, Setting, StoreConfig};
use serde::{Deserialize, Serialize};

use super::{
    fingerprint,
    periods::{ONE_DAY, parse_at_least},
};

/// `[archive]` in the configuration file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ArchiveSettings {
    /// `s3://BUCKET/PREFIX` or `file:///DIRECTORY`.
    pub to: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keep: Option<String>,
    #[serde(default)]
    pub credentials: Credentials,
    /// Settings of the bucket.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub settings: BTreeMap<String, Setting>,
}

/// Validated [`ArchiveSettings`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(into = "ArchiveSettings")]
pub struct ArchiveConfig {
    pub place: StoreConfig,
    /// How long a job stays in the archive; `None`: for ever.
    pub keep: Option<Duration>,
}

impl ArchiveConfig {
    /// Validates the settings without any I/O.
    pub fn read(ArchiveSettings { to, keep, credentials, settings }: ArchiveSettings) -> Result<Self, String> {
        let place = StoreConfig { to, settings, credentials };
        place.check().map_err(|reason| format!("archive.{reason}"))?;
        let keep = keep.map(|text| parse_at_least(&text, ONE_DAY).map_err(|reason| format!("archive.keep: {reason}")));
        Ok(Self { place, keep: keep.transpose()? })
    }

    /// Rejects an archive inside the backup location, because listing the backups would then list the whole archive.
    pub(super) fn check_outside(&self, backups: &StoreConfig) -> Result<(), String> {
        let [inner, outer] = [&self.place, backups].map(|place| format!("{}/", place.to.trim_end_matches('/')));
        if inner.starts_with(&outer) && self.place.settings.get("endpoint") == backups.settings.get("endpoint") {
            return Err(format!("archive.to: {:?}: expected a location outside of backup.to", self.place.to));
        }
        Ok(())
    }

    /// A hash of the location. Never 0.
    pub fn place_id(&self) -> u64 {
        fingerprint(&self.place, [])
    }

    /// A hash of the settings that must be equal on all nodes: the location and `keep`. Never 0.
    pub fn fingerprint(&self) -> u64 {
        fingerprint(&self.place, self.keep.map(|keep| keep.as_secs().to_string()).as_deref())
    }
}

impl From<ArchiveConfig> for ArchiveSettings {
    fn from(ArchiveConfig { place: StoreConfig { to, settings, credentials }, keep }: ArchiveConfig) -> Self {
        Self { to, keep: keep.map(|keep| format!("{}s", keep.as_secs())), credentials, settings }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_archive_lies_outside_of_the_backups() {
        let place = |to: &str| StoreConfig { to: to.to_owned(), ..StoreConfig::default() };
        let is_ok =
            |to: &str| ArchiveConfig { place: place(to), keep: None }.check_outside(&place("s3://b/h/")).is_ok();
        assert_eq!(["s3://b/h", "s3://b/h/logs", "s3://b/hodei", "s3://b"].map(is_ok), [false, false, true, true]);
    }
}

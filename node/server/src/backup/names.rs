//! The names of backups: `CLUSTER/RECOVERED_AT/TIME.tar.zst.age`. The names alone determine which backup is newest.

use std::fmt;

use hodei_object_store::Object;
use hodei_state::ids::Millis;
use time::{OffsetDateTime, PrimitiveDateTime, format_description::FormatItem, macros::format_description};

/// The name of the heartbeat object.
pub const HEARTBEAT_OBJECT: &str = "alive";
pub const BACKUP_SUFFIX: &str = ".tar.zst.age";

const TIME_FORMAT: &[FormatItem<'_>] = format_description!("[year]-[month]-[day]T[hour]-[minute]-[second]Z");

/// The name of a backup. Names sort from oldest to newest.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackupName {
    /// When the cluster was last recovered or restored; 0 if never.
    pub recovered_at: Millis,
    /// When the backup was taken, in whole seconds.
    pub taken_at: Millis,
    /// The leading part of the name: the cluster id, possibly after a path prefix.
    pub cluster: String,
}

impl BackupName {
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.strip_suffix(BACKUP_SUFFIX)?.rsplitn(3, '/');
        let taken_at = PrimitiveDateTime::parse(parts.next()?, TIME_FORMAT).ok()?.assume_utc().unix_timestamp();
        let recovered_at = Millis(parts.next()?.parse().ok()?);
        let cluster = parts.next().unwrap_or_default().to_owned();
        Some(Self { recovered_at, taken_at: Millis(u64::try_from(taken_at).ok()?.saturating_mul(1_000)), cluster })
    }

    /// The name of the heartbeat object of this backup's cluster.
    pub fn heartbeat_name(&self) -> String {
        with_prefix(&self.cluster, HEARTBEAT_OBJECT)
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seconds = i64::try_from(self.taken_at.0 / 1_000).map_err(|_| fmt::Error)?;
        let at = OffsetDateTime::from_unix_timestamp(seconds).map_err(|_| fmt::Error)?;
        let name =
            format!("{}/{}{BACKUP_SUFFIX}", self.recovered_at.0, at.format(TIME_FORMAT).map_err(|_| fmt::Error)?);
        f.write_str(&with_prefix(&self.cluster, &name))
    }
}

fn with_prefix(cluster: &str, name: &str) -> String {
    if cluster.is_empty() { name.to_owned() } else { format!("{cluster}/{name}") }
}

/// The backups among some objects, with their sizes.
pub fn of(objects: &[Object]) -> Vec<(BackupName, u64)> {
    objects.iter().filter_map(|object| Some((BackupName::parse(&object.name)?, object.bytes))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restored_cluster_has_later_names() {
        let text = "0199/1766309400000/2026-12-21T09-30-00Z.tar.zst.age";
        let name = BackupName::parse(text).unwrap();
        assert_eq!((name.to_string().as_str(), name.heartbeat_name().as_str()), (text, "0199/alive"));
        assert_eq!(name.taken_at.0 % 86_400_000, (9 * 60 + 30) * 60_000);
        let before = BackupName::parse("0199/0/2026-12-24T00-00-00Z.tar.zst.age").unwrap();
        assert!(before < name);
        assert_eq!(BackupName::parse("0/2026-12-24T00-00-00Z.tar.zst.age").unwrap().heartbeat_name(), "alive");
        for other in ["0199/alive", "0199/0/x.tar.zst.age", "0199/x/2026-12-24T00-00-00Z.tar.zst.age", BACKUP_SUFFIX] {
            assert_eq!(BackupName::parse(other), None, "{other}");
        }
    }
}

//! Local checks: this node's disk and clock, and the backups.

use std::{
    fs,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use hodei_api_types::clock;
use hodei_common::blocking::spawn_blocking;
use hodei_logs::{hub::Hub, space::Disk};
use hodei_proto::v1::Finding;
use hodei_raft::Handle;
use hodei_state::ids::{Millis, WallTime};

use super::{
    Severity::{Critical, Notice, Warning},
    finding, space,
};
use crate::backup::{BackupStatus, Backups};

/// How far a node's clock may differ from the members' median.
const MAX_CLOCK_SKEW_MS: u64 = 5_000;
const DISK_SCAN_INTERVAL: Duration = Duration::from_secs(300);
/// How long the first backup may take, and how long a store may fail without a finding.
const BACKUP_GRACE_PERIOD: Duration = Duration::from_secs(150);
/// The maximum number of files scanned to find the largest directory.
const MAX_SCANNED_FILES: usize = 200_000;

/// Caches the expensive directory scan between checks.
#[derive(Default)]
pub struct LocalChecks {
    last_scan: Option<Instant>,
    largest_dirs: String,
    /// What the previous check found about the clock.
    clock: Option<Finding>,
}

impl LocalChecks {
    /// Returns the current finding about a wrong clock, or else that of the previous check. A check cannot tell which
    /// clock is wrong if a peer misses its probe. Without this fallback the finding would flap, and never last long
    /// enough for an alert.
    fn hold_clock_finding(&mut self, current: Option<Finding>) -> Option<Finding> {
        let previous = std::mem::replace(&mut self.clock, current.clone());
        current.or(previous)
    }

    pub async fn check(
        &mut self,
        handle: &Handle,
        dir: &Path,
        backups: &Backups,
        logs: &Hub,
        is_leader: bool,
    ) -> Vec<Finding> {
        let about = format!("node/{}", handle.node_id());
        let is_scan_due = self.last_scan.is_none_or(|last_scan| last_scan.elapsed() >= DISK_SCAN_INTERVAL);
        if is_scan_due {
            self.last_scan = Some(Instant::now());
        }

        let median = handle.certain_majority_clock().await;
        let clock = median.and_then(|median| clock_is_wrong(&about, WallTime(now().0), median));
        let mut findings: Vec<_> = self.hold_clock_finding(clock).into_iter().collect();
        findings.extend(self.check_disk(&about, dir, logs, is_scan_due).await);

        let every = backups.config().map(|config| config.every);
        let status = backups.status();
        if is_leader && !backups.is_copy() {
            findings.extend(backup(&about, every, &status, median.map_or_else(now, |at| Millis(at.0))));
        }
        findings.extend(store(&about, &status));
        findings
    }

    /// Reports a disk that has less than 10 % free, or so little that the node stops accepting some jobs' output.
    async fn check_disk(&mut self, about: &str, dir: &Path, logs: &Hub, is_scan_due: bool) -> Option<Finding> {
        let path = dir.to_owned();
        let Disk { free, size } = spawn_blocking(move || Disk::of(&path)).await.ok()?.ok()?;
        if free >= size / 10 && logs.held_logs().is_empty() {
            return None;
        }

        if is_scan_due || self.largest_dirs.is_empty() {
            let path = dir.to_owned();
            self.largest_dirs = spawn_blocking(move || largest_dirs(&path)).await.unwrap_or_default();
        }

        let held = if logs.held_logs().is_empty() { "" } else { ", and holds back the largest logs" };
        let message = format!(
            "{} has {} % of its disk left{held}; the most is in {}{}. Free some space, or lower log_space",
            about.replace('/', " "),
            (free * 100).checked_div(size).unwrap_or_default(),
            self.largest_dirs,
            space::largest_job(logs)
        );
        let severity = if free < size / 20 { Critical } else { Warning };
        let command = format!("df -h {}", dir.display());
        Some(finding("disk", severity, about.to_owned(), message, &command))
    }
}

fn clock_is_wrong(about: &str, own: WallTime, median: WallTime) -> Option<Finding> {
    let skew_ms = own.0.abs_diff(median.0);
    let direction = if own > median { "ahead of" } else { "behind" };
    let message =
        format!("the clock of {} is {} s {direction} that of the others", about.replace('/', " "), skew_ms / 1_000);
    (skew_ms > MAX_CLOCK_SKEW_MS)
        .then(|| finding("clock", Warning, about.to_owned(), message, "timedatectl set-ntp true"))
}

/// Reports that the cluster was restored elsewhere, or that backups are missing or overdue. `every` is the backup
/// interval, if one is configured.
fn backup(about: &str, every: Option<Duration>, status: &BackupStatus, now: Millis) -> Option<Finding> {
    if status.replaced {
        let message = "this cluster was restored elsewhere, and now runs there: stop the nodes of this one".to_owned();
        return Some(finding("replaced", Critical, String::new(), message, "systemctl stop hodei-node"));
    }

    let Some(every) = every else {
        let message = format!(
            "backups are not configured: {} leads, and its configuration has no [backup]",
            about.replace('/', " ")
        );
        return Some(finding("no_backup", Notice, String::new(), message, "hodei-node backup keygen operator.key"));
    };

    let age = status.newest.map(|newest| Duration::from_millis(now.0.saturating_sub(newest.0)));
    // A backup is overdue after two intervals. A node that has just started gets time for its first backup.
    let is_late = age.is_none_or(|age| age > every * 2);
    let is_first_try =
        status.failure.is_none() && status.since.is_none_or(|since| since.elapsed() < BACKUP_GRACE_PERIOD);
    if !is_late || is_first_try {
        return None;
    }

    let reason = status.failure.as_ref().map_or_default(|(reason, _)| format!(": {reason}"));
    let message = match age {
        Some(age) if age.as_secs() < 7_200 => {
            format!("the newest backup is {} minutes old{reason}", age.as_secs() / 60)
        }
        Some(age) => format!("the newest backup is {} hours old{reason}", age.as_secs() / 3_600),
        None if status.failure.is_some() => format!("no backup is known{reason}"),
        None => "there is no backup".to_owned(),
    };
    Some(finding("no_backup", Warning, String::new(), message, "hodei-node backup now"))
}

/// Reports that this node cannot use the backup store, even if the last backup is recent.
fn store(about: &str, status: &BackupStatus) -> Option<Finding> {
    let node = about.replace('/', " ");
    let (message, command) = match (&status.failure, &status.delete_error) {
        (Some((reason, since)), _) if since.elapsed() >= BACKUP_GRACE_PERIOD => {
            (format!("{node} cannot use the backup store: {reason}"), "hodei-node backup now")
        }
        (_, Some(reason)) => (format!("{node} cannot delete old backups: {reason}"), "hodei-node backup list"),
        _ => return None,
    };
    Some(finding("backup_store", Warning, about.to_owned(), message, command))
}

fn now() -> Millis {
    Millis(u64::try_from(clock::unix_seconds()).unwrap_or_default().saturating_mul(1_000))
}

/// The largest directories of the data directory, with their sizes.
fn largest_dirs(dir: &Path) -> String {
    let mut budget = MAX_SCANNED_FILES;
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut sizes: Vec<(u64, PathBuf)> =
        entries.map(|entry| (size(&entry.path(), &mut budget), entry.path())).collect();
    sizes.sort_unstable_by(|one, other| other.cmp(one));
    let named = sizes.iter().take(2).map(|(size, path)| format!("{} ({} MiB)", path.display(), size >> 20));
    named.collect::<Vec<_>>().join(" and ")
}

fn size(path: &Path, budget: &mut usize) -> u64 {
    let Ok(metadata) = path.symlink_metadata() else { return 0 };
    if !metadata.is_dir() || *budget == 0 {
        return metadata.len();
    }

    let entries = fs::read_dir(path).into_iter().flatten().flatten();
    entries.fold(0, |sum, entry| {
        *budget = budget.saturating_sub(1);
        if *budget == 0 { sum } else { sum + size(&entry.path(), budget) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wrong_clock_outlasts_one_check_that_misses_it() {
        let mut checks = LocalChecks::default();
        let wrong = clock_is_wrong("node/1", WallTime(0), WallTime(60_000));
        let found = [wrong.clone(), None, wrong, None, None].map(|found| checks.hold_clock_finding(found).is_some());
        assert_eq!(found, [true, true, true, true, false]);
    }

    #[test]
    fn a_clock_may_differ_a_little() {
        let wrong = |own: u64, median: u64| {
            clock_is_wrong("node/2", WallTime(own), WallTime(median)).map(|found| found.message)
        };
        assert_eq!(wrong(105_000, 100_000), None);
        assert_eq!(wrong(100_000, 107_000).as_deref(), Some("the clock of node 2 is 7 s behind that of the others"));
    }

    #[test]
    fn backups_are_missed_after_twice_their_time() {
        let hour = Duration::from_secs(3_600);
        let long_ago = Instant::now().checked_sub(BACKUP_GRACE_PERIOD);
        let now = Millis(10 * 3_600_000);
        let code = |every, status: &BackupStatus| {
            backup("node/1", every, status, now).map(|found| (found.code, found.severity))
        };
        let told = |code: &str, severity: &str| Some((code.to_owned(), severity.to_owned()));
        let status = BackupStatus { newest: Some(Millis(8 * 3_600_000)), since: long_ago, ..BackupStatus::default() };
        assert_eq!(code(Some(hour), &status), None);
        assert_eq!(code(Some(hour / 2), &status), told("no_backup", "warning"));
        assert_eq!(code(Some(hour), &BackupStatus { newest: None, ..status.clone() }), told("no_backup", "warning"));
        assert_eq!(
            code(Some(hour), &BackupStatus { since: Some(Instant::now()), newest: None, ..status.clone() }),
            None,
            "it still looks"
        );
        let failure = Some(("access denied".to_owned(), Instant::now()));
        let restarted = BackupStatus { since: Some(Instant::now()), failure, ..BackupStatus::default() };
        assert_eq!(code(Some(hour), &restarted), told("no_backup", "warning"));
        assert_eq!(store("node/1", &restarted), None, "one failure is no finding");
        let lasting =
            BackupStatus { failure: long_ago.map(|since| ("access denied".to_owned(), since)), ..status.clone() };
        assert_eq!(store("node/1", &lasting).unwrap().message, "node 1 cannot use the backup store: access denied");
        let locked = BackupStatus { delete_error: Some("it is locked".to_owned()), ..status.clone() };
        assert_eq!(store("node/1", &locked).unwrap().message, "node 1 cannot delete old backups: it is locked");
        assert_eq!(code(None, &status), told("no_backup", "notice"));
        assert_eq!(code(Some(hour), &BackupStatus { replaced: true, ..status }), told("replaced", "critical"));
    }

    #[test]
    fn the_largest_directories_are_named() {
        let dir = tempfile::tempdir().unwrap();
        for (name, size) in [("logs/a", 5 << 20), ("logs/b", 1 << 20), ("wal", 2 << 20), ("db", 1)] {
            let path = dir.path().join(name);
            fs::create_dir_all(&path).unwrap();
            fs::write(path.join("file"), vec![0; size]).unwrap();
        }
        let named = largest_dirs(dir.path());
        assert!(named.contains("logs (6 MiB) and ") && named.ends_with("wal (2 MiB)"), "{named}");
    }
}

//! Decides whether a finding that has disappeared is resolved. An alert ends only if that is known, because a finding
//! also disappears when a worse one replaces it, or when the node that reported it dies.

use std::time::Duration;

use hodei_proto::v1::Finding;
use hodei_state::State;

use crate::doctor::{
    Severity,
    lost_capacity::WORKERS_UNAVAILABLE,
    nodes::{NO_LEADER, NO_QUORUM, NODE_DOWN},
};

/// Cluster-wide findings that depend on the reports of all nodes.
const REPORT_BASED_CODES: &[&str] = &[
    "alerts_settings",
    "archive_settings",
    "backup_settings",
    "cluster_full",
    "files_lost",
    "files_few_copies",
    "files_one_copy",
    "logs_one_copy",
    "logs_space",
    "not_renewed",
    "notify_settings",
    "secret_source",
    "secret_source_down",
];
/// Findings that a node reports only some time after its start or its election.
const DELAYED_CODES: &[&str] = &["archive_store", "archive_waits", "backup_store", "no_backup", "worker_declines"];
/// How long a finding in [`DELAYED_CODES`] may take to reappear. Longer than the grace periods of the checks.
const REDISCOVERY_PERIOD: Duration = Duration::from_secs(160);
/// The same for [`WORKERS_UNAVAILABLE`]: agents must reconnect and report, and then its grace period must pass.
const WORKER_REDISCOVERY_PERIOD: Duration = Duration::from_secs(75);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Absence {
    Resolved,
    /// The problem may still exist, so the alert stays open.
    Unknown,
    /// What the finding warned of has happened: for example, the API key has expired. The alert is dropped without an
    /// `ended` event.
    Obsolete,
}

pub struct Evidence<'a> {
    pub state: &'a State,
    /// The current findings.
    pub findings: &'a [Finding],
    /// The time since a node last started or was elected.
    pub since_start: Duration,
}

impl Evidence<'_> {
    /// Decides what the disappearance of the finding `gone` means for its alert.
    pub fn explain(&self, gone: &Finding) -> Absence {
        let is_slow = match gone.code.as_str() {
            WORKERS_UNAVAILABLE => self.since_start < WORKER_REDISCOVERY_PERIOD,
            code => DELAYED_CODES.contains(&code) && self.since_start < REDISCOVERY_PERIOD,
        };
        if is_slow || self.findings.iter().any(|present| hides(present, gone)) {
            return Absence::Unknown;
        }

        let state = self.state;
        // Pausing a schedule, losing a worker or letting a key expire removes a finding without solving the problem.
        match gone.about.split_once('/') {
            Some(("schedule", name)) if gone.code != "schedule_invalid" => {
                let is_paused = state.schedule(name).is_some_and(|schedule| schedule.paused.is_some());
                if is_paused { Absence::Unknown } else { Absence::Resolved }
            }
            Some(("worker", id)) => {
                let worker = id.parse().ok().and_then(|id| state.worker(id));
                let is_away = worker.is_some_and(|worker| worker.gateway.is_none() && worker.removed_at.is_none());
                if is_away { Absence::Unknown } else { Absence::Resolved }
            }
            Some(("key", id)) => {
                let key = id.parse().ok().and_then(|id| state.api_key(id));
                let is_revoked = key.is_some_and(|key| key.revoked_at.is_some() || state.is_revoked(key.owner));
                if is_revoked { Absence::Resolved } else { Absence::Obsolete }
            }
            _ => Absence::Resolved,
        }
    }
}

/// Whether a present finding may be the reason why another one is gone.
fn hides(present: &Finding, gone: &Finding) -> bool {
    let is_about_same = present.about == gone.about;
    match present.code.as_str() {
        NO_QUORUM | NO_LEADER => true,
        NODE_DOWN => is_about_same || REPORT_BASED_CODES.contains(&gone.code.as_str()),
        "disk_hangs" | "secret_source_down" => is_about_same,
        "files_lost" => matches!(gone.code.as_str(), "files_one_copy" | "files_few_copies"),
        "files_one_copy" => gone.code == "files_few_copies",
        // A schedule has one health status at a time, so a new problem hides the previous one.
        _ => is_about_same && gone.about.starts_with("schedule/") && Severity::of(present) > Severity::Notice,
    }
}

#[cfg(test)]
mod tests {
    use hodei_state::ids::KeyId;

    use super::{Absence::*, *};
    use crate::doctor::finding;
    use hodei_test_support::fixture::Replica;

    /// From `CODE` or `CODE ABOUT`.
    fn warning(text: &str) -> Finding {
        let (code, about) = text.split_once(' ').unwrap_or((text, ""));
        finding(code, Severity::Warning, about.to_owned(), String::new(), "")
    }

    #[test]
    fn a_finding_is_not_resolved_by_a_worse_one_or_by_silence() {
        let state = Replica::new().state();
        let expired = format!("api_key_ends key/{}", KeyId(1));
        for (gone, present, expected) in [
            ("no_spare", "no_quorum", Unknown),
            ("held_since_restore", "no_leader node/1", Unknown),
            ("no_quorum", "no_spare", Resolved),
            ("no_quorum", "node_down node/3", Resolved),
            ("disk node/3", "node_down node/3", Unknown),
            ("disk node/3", "node_down node/2", Resolved),
            ("node_off node/3", "node_down node/3", Unknown),
            ("node_cut_off node/3", "disk_hangs node/3", Unknown),
            ("backup_settings", "node_down node/2", Unknown),
            ("files_one_copy", "files_lost", Unknown),
            ("files_lost", "files_one_copy", Resolved),
            ("secret_source source/a", "secret_source_down source/a", Unknown),
            ("secret_source_down source/a", "secret_source source/a", Resolved),
            ("schedule_failed schedule/a", "schedule_refused schedule/a", Unknown),
            ("schedule_failed schedule/a", "schedule_refused schedule/b", Resolved),
            (expired.as_str(), "clock node/1", Obsolete),
        ] {
            let evidence = Evidence { state: &state, findings: &[warning(present)], since_start: REDISCOVERY_PERIOD };
            assert_eq!(evidence.explain(&warning(gone)), expected, "{gone} beside {present}");
        }
    }

    #[test]
    fn a_new_leader_needs_time_to_find_failing_backups_and_workers() {
        let state = Replica::new().state();
        for (code, period) in [("no_backup", REDISCOVERY_PERIOD), (WORKERS_UNAVAILABLE, WORKER_REDISCOVERY_PERIOD)] {
            let after = |since_start| Evidence { state: &state, findings: &[], since_start }.explain(&warning(code));
            assert_eq!([after(period / 2), after(period)], [Unknown, Resolved], "{code}");
        }
    }
}

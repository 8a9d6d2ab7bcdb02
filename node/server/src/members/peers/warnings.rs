//! Warnings about certificates that are not renewed, and about workers that lack something, such as disk space.
//!
//! Nodes and agents renew their certificates every day. In its heartbeats, an agent tells its gateway the age of its
//! certificate and what it lacks. In every Hello, a node tells the others the age of its own certificate and the
//! warnings about its agents. So any node can show the warnings of the whole cluster.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use hodei_api_types::{clock, convert::names};
use hodei_common::certificate::Validity;
use hodei_logs::{
    copies::{
        repair::{MissingLogs, SharedMissingLogs},
        send::SharedBacklog,
    },
    measure::Pressure,
};
use hodei_proto::v1::{self, Finding};
use hodei_raft::Unhealthy;
use hodei_state::{
    State,
    ids::{JobId, Millis, NodeId, UserId, WorkerId},
};
use parking_lot::Mutex;

/// The code of the finding that a node reaches a majority but no leader.
pub const CUT_OFF: &str = "node_cut_off";

const DAY_SECS: u64 = 24 * 3600;
/// Age in seconds from which a certificate causes a warning.
const OVERDUE_AGE_SECS: u64 = 3 * DAY_SECS;
/// Reports are forgotten after this time, because the agent may have moved to another node, or be gone.
const REPORT_TTL: Duration = Duration::from_secs(30);
/// How long a node's report about its disk space counts. This is shorter than [`REPORT_TTL`], because a silent node
/// accepts no uploads, even if it has space.
const PRESSURE_TTL: Duration = Duration::from_secs(10);
/// The maximum number of agents that one node lists for each kind of warning.
const MAX_AGENTS: usize = 100;

/// An agent's description of what it lacks is truncated to this length.
const MAX_REPORT_CHARS: usize = 400;

/// Whether this node can deliver notifications.
#[derive(Clone, Default)]
pub struct NotifierStatus {
    pub has_command: bool,
    /// Why the command cannot be started.
    pub command_error: Option<String>,
    /// Describes the failed deliveries. Only the leader sets it.
    pub delivery_error: Option<String>,
}

/// Collects the reports of agents and nodes.
#[derive(Default)]
pub struct Warnings {
    certificate_dates: Mutex<Option<Validity>>,
    /// This node's agents that are overdue for renewal, each with the age of its certificate in seconds.
    overdue_agents: Mutex<AgentReports<u64>>,
    /// What each agent of this node says it lacks to run jobs, such as disk space.
    lacking: Mutex<AgentReports<String>>,
    /// The workers that fail to start jobs that other workers can start, each with one such job. Only the leader sets
    /// this.
    defects: Mutex<AgentReports<JobId>>,
    peer_reports: Mutex<HashMap<NodeId, (v1::Warnings, Instant)>>,
    /// The logs whose second copy belongs on this node but is missing.
    pub missing_logs: SharedMissingLogs,
    /// The logs that this node has yet to copy to a second node.
    backlog: OnceLock<SharedBacklog>,
    /// Whether this node has an alert command.
    has_alerts: OnceLock<bool>,
    /// Set while the alert command fails.
    pub alert_failure: Mutex<Option<Finding>>,
    pub notifier: Mutex<NotifierStatus>,
    /// How far logs and files exceed this node's space.
    pub pressure: Arc<Mutex<Pressure>>,
    /// Whether this node is short of disk space, and the jobs whose output it has no space for.
    held_logs: Mutex<(bool, Vec<JobId>)>,
    /// When this node's archiver began to fail.
    pub archive_fails_since: Mutex<Option<Instant>>,
    /// Why this node is not healthy.
    pub own_health: Mutex<Option<Unhealthy>>,
    /// The findings of this node's local checks.
    findings: Mutex<Vec<Finding>>,
    /// The local findings that keep this node from accepting more jobs. They are refreshed more often than `findings`.
    shortages: Mutex<Vec<Finding>>,
    /// The fingerprint of this node's backup settings.
    backup_settings: OnceLock<u64>,
    /// The fingerprint of this node's archive settings.
    archive_settings: OnceLock<u64>,
    /// The error of each secret source on this node, or an empty string if the source works.
    secret_sources: Mutex<BTreeMap<String, String>>,
}

/// Reports about agents, by worker id, with their time of arrival.
#[derive(Default)]
struct AgentReports<T>(BTreeMap<String, (T, Instant)>);

impl<T: Clone> AgentReports<T> {
    /// Records a report about an agent. `None` clears the agent's warning.
    fn record(&mut self, worker: WorkerId, warning: Option<T>) {
        let worker = worker.to_string();
        match warning {
            None => drop(self.0.remove(&worker)),
            Some(warning) if self.0.len() < MAX_AGENTS || self.0.contains_key(&worker) => {
                self.0.insert(worker, (warning, Instant::now()));
            }
            Some(_) => {}
        }
    }

    fn fresh(&mut self) -> BTreeMap<String, T> {
        self.0.retain(|_, (_, heard)| heard.elapsed() < REPORT_TTL);
        self.0.iter().map(|(worker, (warning, _))| (worker.clone(), warning.clone())).collect()
    }
}

impl Warnings {
    /// Records the dates of this node's current certificate.
    pub fn set_certificate_dates(&self, dates: Validity) {
        *self.certificate_dates.lock() = Some(dates);
    }

    /// Whether the end date of this node's certificate has passed at this Unix time.
    pub fn has_certificate_expired(&self, now: i64) -> bool {
        self.certificate_dates.lock().is_some_and(|dates| dates.not_after <= now)
    }

    /// When this node's certificate expires, in Unix time. `None` until the certificate is loaded.
    pub fn certificate_expiry(&self) -> Option<i64> {
        self.certificate_dates.lock().map(|dates| dates.not_after)
    }

    /// Records an agent's report: its certificate's age in seconds (0 if unknown), and what it lacks (empty if
    /// nothing).
    pub fn record_agent_report(&self, worker: WorkerId, age: u64, lacks: &str) {
        self.overdue_agents.lock().record(worker, (age > OVERDUE_AGE_SECS).then_some(age));
        let lacks = lacks.chars().take(MAX_REPORT_CHARS).collect::<String>();
        self.lacking.lock().record(worker, (!lacks.is_empty()).then_some(lacks));
    }

    pub fn set_defects(&self, found: BTreeMap<WorkerId, JobId>) {
        let mut defects = self.defects.lock();
        defects.0.clear();
        for (worker, job) in found {
            defects.record(worker, Some(job));
        }
    }

    pub fn defects(&self) -> BTreeMap<String, JobId> {
        self.defects.lock().fresh()
    }

    /// What this node reports to the others.
    pub fn local_report(&self) -> v1::Warnings {
        let age =
            self.certificate_dates.lock().map_or(0, |dates| clock::unix_seconds().saturating_sub(dates.not_before));
        let certificate_age_s = u64::try_from(age).unwrap_or(0);
        let late_agents = self.overdue_agents.lock().fresh();
        let lacking_agents = self.lacking.lock().fresh();

        let MissingLogs { scanned_at_ms: looked_at_ms, by_holder: logs_to_copy, keys, complete_before } =
            self.missing_logs.lock().clone();
        let backlog = self.backlog.get().map_or_default(|backlog| *backlog.lock());
        // If no logs were waiting to be sent at the last count, all output up to that time has been sent.
        let sent_before = if backlog.logs == 0 { backlog.counted_at.plus(1) } else { Millis(0) };

        let mut findings = self.findings.lock().clone();
        findings.extend(self.shortages.lock().clone());
        findings.extend(self.alert_failure.lock().clone());

        let Pressure { excess, swept_at, refuses_files, over_share } = self.pressure.lock().clone();
        let backup_settings = self.backup_settings.get().copied();
        let unhealthy = *self.own_health.lock();
        let (disk_is_short, held_logs) = self.held_logs.lock().clone();
        let notifier = self.notifier.lock().clone();

        v1::Warnings {
            disk_is_short,
            held_logs: held_logs.iter().map(ToString::to_string).collect(),
            lacks_leader: unhealthy == Some(Unhealthy::NoLeader),
            disk_hangs: unhealthy == Some(Unhealthy::DiskHangs),
            certificate_age_s,
            late_agents,
            lacking_agents,
            logs_to_copy,
            missing_logs: keys.into_iter().map(Into::into).collect(),
            looked_at_ms,
            copied_before_ms: Some(complete_before.min(sent_before).0),
            logs_to_send: backlog.logs,
            gave_up_at_ms: backlog.gave_up_at.0,
            has_alerts: self.has_alerts.get().copied(),
            has_notify: Some(notifier.has_command),
            notify_error: notifier.command_error.or(notifier.delivery_error).unwrap_or_default(),
            findings,
            full_logs: excess > 0,
            excess_bytes: excess,
            swept_at_ms: swept_at.0,
            refuses_files,
            over_share: over_share.iter().map(ToString::to_string).collect(),
            backup_settings,
            archive_settings: self.archive_settings.get().copied(),
            secret_sources: self.secret_sources.lock().clone(),
        }
    }

    pub fn record_node_report(&self, node: NodeId, warnings: Option<v1::Warnings>) {
        self.peer_reports.lock().insert(node, (warnings.unwrap_or_default(), Instant::now()));
    }

    pub fn forget(&self, node: NodeId) {
        self.peer_reports.lock().remove(&node);
    }

    /// Why a node is unhealthy, according to its own report.
    pub fn unhealthy(&self, me: NodeId, node: NodeId) -> Option<Unhealthy> {
        if node == me {
            return *self.own_health.lock();
        }

        let others = self.peer_reports.lock();
        let (report, _) = others.get(&node).filter(|(_, heard)| heard.elapsed() < REPORT_TTL)?;
        // Releases before 0.5.0 send only the finding, not `lacks_leader`.
        let lacks_leader = report.lacks_leader || report.findings.iter().any(|finding| finding.code == CUT_OFF);
        report.disk_hangs.then_some(Unhealthy::DiskHangs).or(lacks_leader.then_some(Unhealthy::NoLeader))
    }

    /// Whether logs take too much of a node's disk.
    pub fn has_full_logs(&self, me: NodeId, node: NodeId) -> bool {
        self.reports(me).get(&node).is_some_and(|report| report.full_logs)
    }

    pub fn set_held_logs(&self, disk_is_short: bool, jobs: Vec<JobId>) {
        *self.held_logs.lock() = (disk_is_short, jobs);
    }

    /// Whether another node has reported that it has no disk space for the largest logs.
    pub fn is_disk_short(&self, node: NodeId) -> bool {
        self.peer_reports.lock().get(&node).is_some_and(|(report, _)| report.disk_is_short)
    }

    /// The jobs whose output some node has no disk space for.
    pub fn held_logs(&self) -> Vec<JobId> {
        let mut jobs = self.held_logs.lock().1.clone();
        for (report, _) in self.peer_reports.lock().values().filter(|(_, heard)| heard.elapsed() < PRESSURE_TTL) {
            jobs.extend(report.held_logs.iter().filter_map(|job| job.parse::<JobId>().ok()));
        }
        jobs
    }

    /// The disk pressure of each node that has reported recently; `None` for a node with enough space.
    pub fn pressures(&self, me: NodeId) -> BTreeMap<NodeId, Option<Pressure>> {
        let pressure = |report: &v1::Warnings| Pressure {
            excess: report.excess_bytes,
            swept_at: Millis(report.swept_at_ms),
            refuses_files: report.refuses_files,
            over_share: Vec::new(),
        };

        let others = self.peer_reports.lock();
        let fresh = others.iter().filter(|(_, (_, heard))| heard.elapsed() < PRESSURE_TTL);
        let own = Some(self.pressure.lock().clone()).filter(|own| own.excess > 0);
        fresh
            .map(|(node, (report, _))| (*node, report.full_logs.then(|| pressure(report))))
            .chain([(me, own)])
            .collect()
    }

    /// The users whose files too few nodes accept: fewer than two, or not the only one.
    pub fn over_share(&self, me: NodeId) -> BTreeSet<UserId> {
        let reports = self.peer_reports.lock();
        let fresh = reports.iter().filter(|(node, (_, heard))| **node != me && heard.elapsed() < PRESSURE_TTL);
        let parse = |users: &[String]| users.iter().filter_map(|user| user.parse().ok()).collect();
        let mut nodes: Vec<Vec<UserId>> = fresh.map(|(_, (report, _))| parse(&report.over_share)).collect();
        nodes.push(self.pressure.lock().over_share.clone());

        let lacks_nodes = |user: &UserId| nodes.iter().filter(|refused| !refused.contains(user)).count() < 2;
        nodes.iter().flatten().copied().filter(lacks_nodes).collect()
    }

    /// The number of logs whose second copy belongs on this node but is missing.
    pub fn own_logs_to_copy(&self) -> u64 {
        self.missing_logs.lock().by_holder.values().sum()
    }

    /// A warning about nodes whose logs take too much of the disk.
    pub fn disk_space_warning(&self, me: NodeId) -> Option<String> {
        let full = self.reports(me).into_iter().filter(|(_, report)| report.full_logs);
        let full: Vec<_> = full.map(|(node, _)| node.to_string()).collect();
        let (nodes, have) = if full.len() == 1 { ("node", "has") } else { ("nodes", "have") };
        let warning = format!(
            "{nodes} {} {have} no more room for logs; if too few have, the oldest jobs are removed",
            full.join(", ")
        );
        (!full.is_empty()).then_some(warning)
    }

    pub fn set_backlog(&self, backlog: SharedBacklog) {
        let _ = self.backlog.set(backlog);
    }

    pub fn set_has_alerts(&self, has_command: bool) {
        let _ = self.has_alerts.set(has_command);
    }

    /// Whether this node or another one has a notify command.
    pub fn has_any_notify_command(&self) -> bool {
        let has_own = self.notifier.lock().has_command;
        has_own || self.peer_reports.lock().values().any(|(report, _)| report.has_notify == Some(true))
    }

    /// The nodes and workers that do not renew their certificates, each as `kind/id` with a warning.
    pub fn overdue_certificates(&self, me: NodeId) -> Vec<(String, String)> {
        let overdue =
            |kind: &str, id: String, age: u64| (format!("{kind}/{id}"), not_renewed(&format!("{kind} {id}"), age));
        let warnings_of_node = |(node, report): (NodeId, v1::Warnings)| {
            let own = (report.certificate_age_s > OVERDUE_AGE_SECS)
                .then(|| overdue("node", node.to_string(), report.certificate_age_s));
            own.into_iter()
                .chain(report.late_agents.into_iter().map(move |(worker, age)| overdue("worker", worker, age)))
        };
        self.reports(me).into_iter().flat_map(warnings_of_node).collect()
    }

    /// Records the findings of this node's local checks.
    pub fn set_findings(&self, findings: Vec<Finding>) {
        *self.findings.lock() = findings;
    }

    /// Records whether this node is short of memory or disk space.
    pub fn set_shortages(&self, findings: Vec<Finding>) {
        *self.shortages.lock() = findings;
    }

    /// Each node's finding with this code, such as `memory` or `disk_full`. Nodes without one are left out.
    pub fn shortages_with_code(&self, me: NodeId, code: &str) -> BTreeMap<NodeId, Finding> {
        let shortage = |report: v1::Warnings| report.findings.into_iter().find(|found| found.code == code);
        self.reports(me).into_iter().filter_map(|(node, report)| Some((node, shortage(report)?))).collect()
    }

    /// Records the fingerprint of this node's backup settings, or 0 if it has none.
    pub fn set_backup_settings(&self, fingerprint: u64) {
        let _ = self.backup_settings.set(fingerprint);
    }

    /// The fingerprint of the backup settings of each node that reports one.
    pub fn backup_settings(&self, me: NodeId) -> Vec<(NodeId, u64)> {
        self.reports(me).into_iter().filter_map(|(node, report)| Some((node, report.backup_settings?))).collect()
    }

    /// Records the fingerprint of this node's archive settings, or 0 if it has none.
    pub fn set_archive_settings(&self, fingerprint: u64) {
        let _ = self.archive_settings.set(fingerprint);
    }

    /// The fingerprint of the archive settings of each node that reports one.
    pub fn archive_settings(&self, me: NodeId) -> Vec<(NodeId, u64)> {
        self.reports(me).into_iter().filter_map(|(node, report)| Some((node, report.archive_settings?))).collect()
    }

    /// Records the error of each secret source on this node, or an empty string if the source works.
    pub fn set_secret_source_errors(&self, errors: BTreeMap<String, String>) {
        *self.secret_sources.lock() = errors;
    }

    /// The error of each secret source on each node, or an empty string if the source works there.
    pub fn secret_sources(&self, me: NodeId) -> BTreeMap<String, BTreeMap<NodeId, String>> {
        let mut sources: BTreeMap<String, BTreeMap<NodeId, String>> = BTreeMap::new();
        for (node, report) in self.reports(me) {
            for (source, error) in report.secret_sources {
                sources.entry(source).or_default().insert(node, error);
            }
        }
        sources
    }

    /// The findings of all nodes' local checks.
    pub fn findings(&self, me: NodeId) -> Vec<Finding> {
        self.reports(me).into_values().flat_map(|report| report.findings).collect()
    }

    pub fn agent_warnings(&self, me: NodeId, state: &State) -> Vec<String> {
        let mut late = BTreeMap::new();
        let mut lacking = BTreeMap::new();
        for v1::Warnings { late_agents, lacking_agents, .. } in self.reports(me).into_values() {
            late.extend(late_agents);
            lacking.extend(lacking_agents);
        }

        let subject = |id: &str| match names::hostname(state, id).as_str() {
            "" => format!("worker {id}"),
            host => format!("worker {host} ({id})"),
        };
        let late = late.into_iter().map(|(worker, age)| not_renewed(&subject(&worker), age));
        let lacking = lacking
            .into_iter()
            .map(|(worker, warning)| format!("{} gets no jobs; it lacks {warning}", subject(&worker)));
        late.chain(lacking).collect()
    }

    /// What connected workers lack, by worker id. Only the report of a worker's current gateway counts.
    pub fn worker_shortages(&self, me: NodeId, state: &State) -> BTreeMap<String, String> {
        let gateway_of = |id: &str| state.worker(id.parse().ok()?)?.gateway;
        let mut shortages = BTreeMap::new();
        for (node, report) in self.reports(me) {
            shortages.extend(report.lacking_agents.into_iter().filter(|(id, _)| gateway_of(id) == Some(node)));
        }
        shortages
    }

    /// The newest report of each node that was heard lately.
    pub fn reports(&self, me: NodeId) -> BTreeMap<NodeId, v1::Warnings> {
        let others = self.peer_reports.lock();
        let fresh = others.iter().filter(|(_, (_, heard))| heard.elapsed() < REPORT_TTL);
        fresh.map(|(node, (report, _))| (*node, report.clone())).chain([(me, self.local_report())]).collect()
    }
}

fn not_renewed(holder: &str, age: u64) -> String {
    format!("{holder} has not renewed its certificate for {} days; its log says why", age / DAY_SECS)
}

#[cfg(test)]
mod tests {
    use hodei_common::role::Role;

    use super::*;

    fn since(not_before: i64) -> Validity {
        Validity { role: Role::Node, not_before, not_after: not_before + 90 * DAY_SECS.cast_signed() }
    }

    #[test]
    fn a_node_knows_when_its_certificate_has_expired() {
        let own = Warnings::default();
        assert!(!own.has_certificate_expired(i64::MAX), "it has not read its certificate yet");
        own.set_certificate_dates(since(0));
        assert!(
            !own.has_certificate_expired(90 * DAY_SECS.cast_signed() - 1)
                && own.has_certificate_expired(90 * DAY_SECS.cast_signed())
        );
    }

    #[test]
    fn any_node_warns_of_all_that_are_late() {
        let one = Warnings::default();
        let two = Warnings::default();
        let now = clock::unix_seconds();
        one.set_certificate_dates(since(now - 60));
        two.set_certificate_dates(since(now - 5 * DAY_SECS.cast_signed()));
        two.record_agent_report(WorkerId(1), 4 * DAY_SECS + 7, "");
        two.record_agent_report(WorkerId(2), 4 * DAY_SECS, "");
        two.record_agent_report(WorkerId(2), DAY_SECS, "");
        assert!(one.overdue_certificates(1).is_empty() && one.agent_warnings(1, &State::new()).is_empty());
        one.record_node_report(2, Some(two.local_report()));
        one.record_node_report(3, None);
        let said = one.overdue_certificates(1);
        assert_eq!(said[0].1, "node 2 has not renewed its certificate for 5 days; its log says why");
        assert_eq!((said.len(), &said), (2, &two.overdue_certificates(2)), "the node and its agent");
        let late = one.agent_warnings(1, &State::new());
        assert!(late.len() == 1 && late[0].starts_with(&format!("worker {} ", WorkerId(1))), "{late:?}");
        assert_eq!(late, two.agent_warnings(2, &State::new()));
    }

    #[test]
    fn a_removed_node_is_no_longer_short_of_memory() {
        let one = Warnings::default();
        let two = Warnings::default();
        two.set_shortages(vec![Finding { code: "memory".to_owned(), ..Finding::default() }]);
        one.record_node_report(2, Some(two.local_report()));
        assert!(one.shortages_with_code(1, "memory").contains_key(&2));
        one.forget(2);
        assert!(one.shortages_with_code(1, "memory").is_empty());
    }

    #[test]
    fn any_node_says_what_a_worker_lacks_until_it_lacks_nothing() {
        let one = Warnings::default();
        let two = Warnings::default();
        two.record_agent_report(WorkerId(1), 0, "inodes: 0 free in /data");
        one.record_node_report(2, Some(two.local_report()));
        let expected = format!("worker {} gets no jobs; it lacks inodes: 0 free in /data", WorkerId(1));
        assert_eq!(one.agent_warnings(1, &State::new()), [expected]);
        two.record_agent_report(WorkerId(1), 0, "");
        one.record_node_report(2, Some(two.local_report()));
        assert!(one.agent_warnings(1, &State::new()).is_empty());
    }
}

//! Health checks. A finding names a problem of the cluster and the command that addresses it.
//!
//! Some checks are [`local`]: a node checks its own disk, memory and clock, and the leader checks the backups. Nodes
//! send these findings with each Hello. All other findings follow from the state and from the peers' liveness, so any
//! node can compute them ([`rules`]). Each node thus has the whole list. It feeds `doctor`, `cluster status`, the
//! metric and the dashboard, which have no warnings of their own. The leader, if there is one, sends [`alerts`].
//!
//! With three or more voters and only notices, any one node may be wiped: [`nodes`] reports a member that is down or
//! does not vote, [`copies`] reports logs with only one copy, and [`rules`] reports bundles with only one copy.

pub mod alerts;
mod archive;
mod checkpoints;
mod copies;
mod gpus;
mod local;
mod lost_capacity;
pub mod memory;
mod nodes;
mod notifications;
mod providers;
mod releases;
mod rights;
mod rules;
mod schedules;
mod secret_sources;
mod slowness;
mod space;
mod unfit_workers;

use std::{
    cmp::Reverse,
    sync::Arc,
    time::{Duration, Instant},
};

use hodei_api_types::clock;
use hodei_client::pki::host::Host;
use hodei_logs::hub::Hub;
use hodei_proto::v1::{AlertDelivery, Finding};
use hodei_raft::{Handle, Leadership};
use hodei_state::ids::Millis;
use parking_lot::Mutex;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::{
    alerts::AlertSender, local::LocalChecks, lost_capacity::LostCapacity, rules::Facts, schedules::Definitions,
};
pub use self::{
    nodes::even_count_warning,
    providers::{mount_warning, orphaned_providers},
};
use crate::{
    archive::Archive,
    backup::Backups,
    config::{Hook, backup::BackupConfig},
    members::{membership::blocked_removal, peers::warnings::CUT_OFF, upgrade::Finalizer},
    pki::ca_tracker::CaTracker,
};

/// How often a node runs its local checks and sends due alerts.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How long a request for the findings waits for the validation of schedules and templates.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// No action is needed.
    Notice,
    /// An operator must act soon.
    Warning,
    /// An operator must act now.
    Critical,
}

impl Severity {
    /// The name used in the API.
    pub fn name(self) -> &'static str {
        match self {
            Self::Notice => "notice",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }

    /// Parses a finding's severity. The finding may come from another node, so an unknown name counts as a notice.
    pub fn of(finding: &Finding) -> Self {
        match finding.severity.as_str() {
            "critical" => Self::Critical,
            "warning" => Self::Warning,
            _ => Self::Notice,
        }
    }
}

/// Creates a finding. `about` names the affected node, worker or key, and is empty for the whole cluster.
fn finding(code: &str, severity: Severity, about: String, message: String, command: &str) -> Finding {
    Finding { code: code.to_owned(), severity: severity.name().to_owned(), about, message, command: command.to_owned() }
}

pub struct Doctor {
    handle: Handle,
    finalizer: Finalizer,
    backups: Arc<Backups>,
    cas: CaTracker,
    /// When this node lost its leader; `None` while it has one.
    leaderless_since: Mutex<Option<Instant>>,
    alert_sender: Option<AlertSender>,
    /// Reads the output of failed runs for alerts.
    logs: Hub,
    archive: Option<Archive>,
    definitions: Definitions,
    lost_capacity: Mutex<LostCapacity>,
}

impl Doctor {
    pub fn new(
        finalizer: Finalizer,
        backups: Arc<Backups>,
        cas: CaTracker,
        alerts: Option<Hook>,
        logs: Hub,
        archive: Option<Archive>,
    ) -> Self {
        let handle = finalizer.handle.clone();
        finalizer.peers.warnings.set_backup_settings(backups.config().map_or(0, BackupConfig::fingerprint));
        let alerts = alerts.filter(|_| !backups.is_copy());
        let warnings = &finalizer.peers.warnings;
        warnings.set_has_alerts(alerts.is_some());
        let alert_sender = alerts.map(|alerts| AlertSender::new(alerts.command, handle.node_id(), warnings.clone()));

        Self {
            handle,
            finalizer,
            backups,
            cas,
            leaderless_since: Mutex::new(Some(Instant::now())),
            alert_sender,
            logs,
            archive,
            definitions: Definitions::default(),
            lost_capacity: Mutex::default(),
        }
    }

    /// Validates stored schedules and templates if they have changed. On a timeout, the previous findings remain.
    pub async fn inspect_definitions(&self) {
        let _ = timeout(INSPECT_TIMEOUT, self.definitions.refresh(&self.handle)).await;
    }

    /// All findings, the most important first.
    pub fn findings(&self) -> Vec<Finding> {
        let view = self.handle.view();
        let raft = self.handle.status();
        let peers = &self.finalizer.peers;
        let me = self.finalizer.myself.node;
        let reported = peers.warnings.findings(me);
        let node_with_leader = raft.voters.iter().copied().find(|node| peers.reaches_leader(*node));

        // Findings that follow from the state and the peers' liveness.
        let facts = Facts {
            state: &view.state,
            now: Millis(u64::try_from(clock::unix_seconds()).unwrap_or_default().saturating_mul(1_000)),
            voters: &raft.voters,
            me,
            has_leader: peers.leader(&raft).is_some(),
            leaderless: self.leaderless_since.lock().map(|since| since.elapsed()),
            is_led_elsewhere: raft.voters.iter().any(|node| *node != me && peers.reaches_leader(*node)),
            ca_expires_at: self.cas.current().not_after(),
            upgrade: self.finalizer.pending().and(self.finalizer.myself.announcer.upgraded_at()),
            overdue_renewals: peers.warnings.overdue_certificates(me),
            backup_settings: peers.warnings.backup_settings(me),
            archive_settings: peers.warnings.archive_settings(me),
            healthy: &|node| peers.is_healthy(node),
            answers: &|node| peers.is_alive(node),
            unreachable: &|node| peers.unreachable(node),
            blocked_removal: blocked_removal(&view.state, &raft, |node| peers.is_alive(node)),
            silent: &|node| if node == me { Duration::ZERO } else { peers.silent_since(node).elapsed() },
        };
        let mut findings = rules::examine(&facts);

        // Findings that compare the reports of all members.
        let mut reports = peers.warnings.reports(me);
        reports.retain(|node, _| view.state.is_member(*node));
        findings.extend(copies::examine(&view.state, &reports));
        findings.extend(alerts::examine_settings(&reports));
        findings.extend(notifications::examine(&reports, view.state.dropped_notifications(facts.now)));
        findings.extend(checkpoints::examine(view.state.jobs_with_failing_saves()));
        findings.extend(releases::examine(&self.finalizer, &view.state));
        findings.extend(peers.warnings.disk_space_warning(me).map(|message| {
            finding("logs_space", Severity::Warning, String::new(), message, "hodei-node cluster retention")
        }));

        findings.extend(reported);
        findings.extend(memory::examine_cluster(&self.handle));

        for member in view.state.members() {
            if let Some(reason) = peers.warnings.unhealthy(me, member.id) {
                let outage = if member.id == me { peers.outages.own_reason() } else { peers.unreachable(member.id) };
                let suspect = match outage {
                    Some(error) => slowness::Suspect::Address(error),
                    None if view.state.cas().count() > 1 => slowness::Suspect::CaRotation,
                    None => slowness::Suspect::Unknown,
                };
                findings.extend(slowness::unhealthy(member.id, reason, node_with_leader, suspect));
            }
        }
        findings.extend(orphaned_providers(&view.state));
        findings.extend(providers::open_mounts(&view.state));
        findings.extend(gpus::examine(&view.state));
        findings.extend(self.examine_workers());
        findings.extend(secret_sources::examine(&peers.warnings, me));
        findings.extend(self.definitions.findings());

        findings.sort_by_key(|finding| (Reverse(Severity::of(finding)), finding.code.clone(), finding.about.clone()));
        // A node of release 0.4.0 also reports itself as cut off, which duplicates the finding computed above.
        findings.dedup_by(|one, other| one.code == CUT_OFF && other.code == CUT_OFF && one.about == other.about);
        findings
    }

    /// Runs this node's alert command for a test alert.
    pub async fn test_alert(&self) -> AlertDelivery {
        let result = match &self.alert_sender {
            Some(alert_sender) => alert_sender.test().await,
            None => Err("the node's configuration has no [alerts]".to_owned()),
        };
        AlertDelivery {
            node_id: self.handle.node_id(),
            delivered: result.is_ok(),
            error: result.err().unwrap_or_default(),
        }
    }

    /// Runs the local checks and sends alerts, until `stop`.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let inspect = async {
            loop {
                self.definitions.refresh(&self.handle).await;
                sleep(CHECK_INTERVAL).await;
            }
        };
        let memory = memory::watch(&self.handle, &self.finalizer.peers, &self.logs);
        stop.run_until_cancelled(async { tokio::join!(self.check(), alerts::run(&self), inspect, memory) }).await;
    }

    /// Checks this node's host against the name constraints of an external CA. `ca use` checks all members, but a node
    /// may join or move later.
    fn examine_host(&self) -> Option<Finding> {
        let myself = &self.finalizer.myself;
        let node = myself.node;
        let address = myself.address();
        let is_external = self.handle.inspect(|state| state.ca_in_use().is_some_and(|ca| ca.external));
        let is_refused =
            || self.cas.current().verify_trial_certificate(myself.cluster, Host::of(&address).as_ref()).is_err();
        (is_external && is_refused()).then(|| {
            let message = format!(
                "the name constraints of the CA in use do not permit the host of node {node} ({address}), so clients may refuse it: \
                 change its --advertise, or have a new CA signed"
            );
            finding("authority_constraints", Severity::Warning, format!("node/{node}"), message, "hodei-node ca add --request")
        })
    }

    fn examine_workers(&self) -> Option<Finding> {
        let state = self.handle.view().state;
        let shortages = self.finalizer.peers.warnings.worker_shortages(self.handle.node_id(), &state);
        self.lost_capacity.lock().examine(&state, &shortages, Instant::now())
    }

    fn update_leaderless(&self) {
        let mut leaderless = self.leaderless_since.lock();
        if self.handle.status().quorum {
            *leaderless = None;
        } else {
            leaderless.get_or_insert_with(Instant::now);
        }
    }

    /// Runs the local checks periodically, and publishes their findings to the peers.
    async fn check(&self) {
        let node = self.handle.node_id();
        let peers = &self.finalizer.peers;
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut own = LocalChecks::default();
        loop {
            ticks.tick().await;
            self.update_leaderless();
            // Start the grace period of unavailable workers, even if nobody asks for the findings.
            self.examine_workers();

            let is_leader = matches!(*self.handle.leadership().borrow(), Leadership::Leading { .. });
            let mut found =
                own.check(&self.handle, self.finalizer.dir.path(), &self.backups, &self.logs, is_leader).await;
            found.extend(archive::examine(self.archive.as_ref(), &self.handle, is_leader, self.logs.is_full()));
            found.extend(self.examine_host());
            found.extend(slowness::examine(node, peers.slowest_member(), self.handle.sustained_write_latency()));
            if is_leader {
                found.extend(unfit_workers::examine(&self.handle.view().state, peers.warnings.defects()));
            }
            found.extend(space::examine(&self.logs));

            peers.warnings.set_findings(found);
        }
    }
}

//! Health checks. A finding names a problem of the cluster and the command that addresses it.
//!
//! Some checks are local: a node checks its own disk, memory and clock, and the leader checks the backups. It sends those findings
//! with each Hello ([`local`]). All others follow from the state and from who was heard, so any node can make them ([`rules`]). So each
//! node has the whole list: for `doctor`, `cluster status`, the metric and the dashboard, which have no warnings of their own. One
//! node, the leader if there is one, runs the command for [`alerts`].
//!
//! With three or more voters and only notices, any one node may be wiped: [`nodes`] finds a member that is down or does not vote,
//! [`copies`] finds output with one copy, and [`rules`] finds such files.

pub mod alerts;
mod archive;
mod copies;
mod job_users;
mod local;
pub mod memory;
mod nodes;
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

use self::{alerts::Courier, job_users::THIS_MACHINE, local::LocalChecks, rules::Facts, schedules::Definitions};
pub use self::{nodes::even, providers::orphaned_providers};
use crate::{
    archive::Archive,
    backup::Backups,
    config::{Alerts, backup::Backup},
    members::{membership::blocked_removal, peers::warnings::CUT_OFF, upgrade::Finalizer},
    pki::authorities::Authorities,
};

/// How often a node looks at itself, and whether there is something to tell.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// How long a request for the findings waits for the validation of schedules and templates.
const INSPECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Severity {
    /// Good to know; nobody has to act.
    Notice,
    /// Somebody has to act some day soon.
    Warning,
    /// Somebody has to act now.
    Critical,
}

impl Severity {
    /// As the API says it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Notice => "notice",
            Self::Warning => "warning",
            Self::Critical => "critical",
        }
    }

    /// How much a finding matters that another node may have made.
    #[must_use]
    pub fn of(finding: &Finding) -> Self {
        match finding.severity.as_str() {
            "critical" => Self::Critical,
            "warning" => Self::Warning,
            _ => Self::Notice,
        }
    }
}

/// Makes a finding. `about`: the node, worker or key that it is about; empty: the cluster.
fn finding(code: &str, severity: Severity, about: String, message: String, command: &str) -> Finding {
    Finding { code: code.to_owned(), severity: severity.name().to_owned(), about, message, command: command.to_owned() }
}

pub struct Doctor {
    handle: Handle,
    finalizer: Finalizer,
    backups: Arc<Backups>,
    authorities: Authorities,
    /// Since when this node knows of no leader.
    leaderless: Mutex<Option<Instant>>,
    courier: Option<Courier>,
    /// Reads the output of failed runs for alerts.
    logs: Hub,
    archive: Option<Archive>,
    definitions: Definitions,
}

impl Doctor {
    #[must_use]
    pub fn new(
        finalizer: Finalizer,
        backups: Arc<Backups>,
        authorities: Authorities,
        alerts: Option<Alerts>,
        logs: Hub,
        archive: Option<Archive>,
    ) -> Self {
        let handle = finalizer.handle.clone();
        finalizer.peers.warnings.backs_up_to(backups.config().map_or(0, Backup::fingerprint));
        let alerts = alerts.filter(|_| !backups.is_copy());
        let warnings = &finalizer.peers.warnings;
        warnings.sends_alerts(alerts.is_some());
        let courier = alerts.map(|alerts| Courier::new(alerts.command, handle.node_id(), warnings.clone()));
        Self {
            handle,
            finalizer,
            backups,
            authorities,
            leaderless: Mutex::new(Some(Instant::now())),
            courier,
            logs,
            archive,
            definitions: Definitions::default(),
        }
    }

    /// Validates stored schedules and templates if they have changed. Until that is done, the earlier findings stand.
    pub async fn inspect_definitions(&self) {
        let _ = timeout(INSPECT_TIMEOUT, self.definitions.refresh(&self.handle)).await;
    }

    /// All findings, the most important first.
    #[must_use]
    pub fn findings(&self) -> Vec<Finding> {
        let view = self.handle.view();
        let raft = self.handle.status();
        let peers = &self.finalizer.peers;
        let me = self.finalizer.myself.node;
        let reported = peers.warnings.findings(me);
        let led = raft.voters.iter().copied().find(|node| peers.reaches_leader(*node));
        let facts = Facts {
            state: &view.state,
            now: Millis(u64::try_from(clock::unix_seconds()).unwrap_or_default().saturating_mul(1_000)),
            voters: &raft.voters,
            me,
            has_leader: peers.leader(&raft).is_some(),
            leaderless: self.leaderless.lock().map(|since| since.elapsed()),
            is_led_elsewhere: raft.voters.iter().any(|node| *node != me && peers.reaches_leader(*node)),
            authority_ends: self.authorities.current().not_after(),
            upgrade: self.finalizer.pending().and(self.finalizer.myself.own.upgraded_at()),
            late: peers.warnings.late(me),
            backup_settings: peers.warnings.backup_settings(me),
            archive_settings: peers.warnings.archive_settings(me),
            healthy: &|node| peers.is_healthy(node),
            answers: &|node| peers.answers(node),
            unreachable: &|node| peers.unreachable(node),
            blocked_removal: blocked_removal(&view.state, &raft, |node| peers.answers(node)),
            silent: &|node| if node == me { Duration::ZERO } else { peers.silent_since(node).elapsed() },
        };
        let mut findings = rules::examine(&facts);
        let mut reports = peers.warnings.all(me);
        reports.retain(|node, _| view.state.is_member(*node));
        findings.extend(copies::examine(&view.state, &reports));
        findings.extend(alerts::examine_settings(&reports));
        findings.extend(releases::examine(&self.finalizer, &view.state));
        findings.extend(peers.warnings.of_space(me).map(|message| {
            finding("logs_space", Severity::Warning, String::new(), message, "hodei-node cluster retention")
        }));
        findings.extend(job_users::examine_root(&view.state));
        // What this node has reported of itself may be some seconds old.
        let own = format!("node/{me}");
        findings.extend(reported.into_iter().filter(|found| found.code != job_users::KEYS || found.about != own));
        findings.extend(job_users::examine_keys(&view.state, me, &THIS_MACHINE));
        findings.extend(memory::examine_cluster(&self.handle));
        findings.extend(
            view.state.members().filter_map(|it| slowness::unhealthy(it.id, peers.warnings.unhealthy(me, it.id)?, led)),
        );
        findings.extend(orphaned_providers(&view.state));
        findings.extend(secret_sources::examine(&peers.warnings, me));
        findings.extend(self.definitions.findings());
        findings.sort_by(|one, other| {
            let by = |finding: &Finding| {
                (std::cmp::Reverse(Severity::of(finding)), finding.code.clone(), finding.about.clone())
            };
            by(one).cmp(&by(other))
        });
        // A node of 0.4.0 reports this itself.
        findings.dedup_by(|one, other| one.code == CUT_OFF && other.code == CUT_OFF && one.about == other.about);
        findings
    }

    /// Runs this node's alert command for a test alert.
    pub async fn test_alert(&self) -> AlertDelivery {
        let result = match &self.courier {
            Some(courier) => courier.test().await,
            None => Err("the node's configuration has no [alerts]".to_owned()),
        };
        AlertDelivery {
            node_id: self.handle.node_id(),
            delivered: result.is_ok(),
            error: result.err().unwrap_or_default(),
        }
    }

    /// Looks at this node, and runs the command for alerts, until `stop`.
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

    /// `ca use` checks only the members of its time. A node may join or move later.
    fn examine_host(&self) -> Option<Finding> {
        let myself = &self.finalizer.myself;
        let node = myself.node;
        let address = myself.address();
        let is_external = self.handle.inspect(|state| state.ca_in_use().is_some_and(|ca| ca.external));
        let is_refused = || self.authorities.current().try_out(myself.cluster, Host::of(&address).as_ref()).is_err();
        (is_external && is_refused()).then(|| {
            let message = format!(
                "the name constraints of the CA in use do not permit the host of node {node} ({address}), so clients may refuse it: \
                 change its --advertise, or have a new CA signed"
            );
            finding("authority_constraints", Severity::Warning, format!("node/{node}"), message, "hodei-node ca add --request")
        })
    }

    async fn check(&self) {
        let mut ticks = interval(CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut own = LocalChecks::default();
        loop {
            ticks.tick().await;
            {
                let mut leaderless = self.leaderless.lock();
                *leaderless =
                    if self.handle.status().quorum { None } else { leaderless.or_else(|| Some(Instant::now())) };
            }
            let leads = matches!(*self.handle.leadership().borrow(), Leadership::Leading { .. });
            let mut found = own.check(&self.handle, self.finalizer.dir.path(), &self.backups, &self.logs, leads).await;
            found.extend(archive::examine(self.archive.as_ref(), &self.handle, leads, self.logs.is_full()));
            found.extend(self.examine_host());
            found.extend(slowness::examine(
                self.handle.node_id(),
                self.finalizer.peers.farthest(),
                self.handle.write_time(),
            ));
            found.extend(job_users::examine_keys(&self.handle.view().state, self.handle.node_id(), &THIS_MACHINE));
            if leads {
                found
                    .extend(unfit_workers::examine(&self.handle.view().state, self.finalizer.peers.warnings.defects()));
            }
            found.extend(space::examine(&self.logs));
            self.finalizer.peers.warnings.found(found);
        }
    }
}

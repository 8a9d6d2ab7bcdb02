//! Finalizes upgrades: carries out what [`hodei_scheduler::upgrade`] decides.
//!
//! Every node runs [`Finalizer::run`]. It derives the next step from the state and the members' Hellos ([`Peers`]):
//! either it announces a higher feature level ([`Announcer`]) or, as the leader, it raises the level of the cluster.
//! `cluster upgrade finalize` takes the same steps on the node that gets the request, without waiting for
//! `finalize_after`.

mod announcer;
mod record;

use std::{sync::Arc, time::Duration};

use hodei_api_types::{convert::to_proto, upgrade::describe_blocking_nodes};
use hodei_common::blocking::spawn_blocking;
use hodei_proto::v1::PendingUpgrade;
use hodei_raft::{Handle, Leadership, Topic};
use hodei_scheduler::upgrade::{self, ReachableMembers, UpgradeStep};
use hodei_state::command::Command;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::Status;

pub use self::announcer::{Announcement, Announcer};
use crate::{
    data_dir::DataDir,
    error,
    members::peers::{Peers, hello::LocalNode},
};

/// How often the next step is checked while no member changes.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How often the next step is checked while an administrator waits for finalization.
const FINALIZE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

/// What has caused a step of the finalizer.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    /// The background loop, which waits for `finalize_after`.
    Automatic,
    Administrator,
}

#[derive(Clone)]
pub struct Finalizer {
    pub myself: Arc<LocalNode>,
    pub handle: Handle,
    /// Knows the feature levels that the members have announced.
    pub peers: Arc<Peers>,
    /// Where this node's level is written.
    pub dir: Arc<DataDir>,
}

impl Finalizer {
    /// Takes every step that is due, until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        stop.run_until_cancelled(self.poll()).await;
    }

    async fn poll(&self) {
        let mut members = self.handle.subscribe(Topic::Members);
        let mut last_error = None;
        loop {
            // Log each reason once.
            let error = self.step(Trigger::Automatic).await.err();
            if error != last_error
                && let Some(error) = &error
            {
                tracing::warn!(why = error, "cannot finalize the upgrade yet");
            }
            last_error = error;

            if let Ok(Err(_)) = timeout(IDLE_POLL_INTERVAL, members.changed()).await {
                return;
            }
        }
    }

    /// Finalizes the upgrade now, and returns the feature level of the cluster.
    ///
    /// # Errors
    /// A member is down or runs an older release, or finalization has begun but is not complete at the deadline.
    pub async fn finalize(&self, deadline: Instant) -> Result<u32, Status> {
        self.handle.read(deadline).await.map_err(error::read)?;

        loop {
            let step = self.step(Trigger::Administrator).await;
            let blocker = match step {
                Err(reason) => Some(reason),
                Ok(UpgradeStep::Idle) => return Ok(self.handle.inspect(hodei_state::State::feature_level)),
                Ok(UpgradeStep::Wait(pending)) if pending.begun => {
                    describe_blocking_nodes(&pending.unreachable, &pending.outdated)
                }
                // The finalization has not begun, so unreachable or outdated nodes fail the request at once.
                Ok(UpgradeStep::Wait(pending)) => {
                    let why = describe_blocking_nodes(&pending.unreachable, &pending.outdated).unwrap_or_default();
                    return Err(error::failed_precondition(format!(
                        "the upgrade cannot be finalized yet, because {why}: all nodes have to run the new release"
                    )));
                }
                Ok(UpgradeStep::Advertise(_) | UpgradeStep::Raise(_)) => None,
            };

            let is_past_deadline = timeout_at(deadline, tokio::time::sleep(FINALIZE_POLL_INTERVAL)).await.is_err();
            if is_past_deadline {
                let why = blocker.unwrap_or_else(|| "not every node has answered".to_owned());
                return Err(error::outcome_unknown(format!(
                    "finalization has started and continues in the background: {why}"
                )));
            }
        }
    }

    /// The upgrade that is not finalized, if there is one.
    pub fn pending(&self) -> Option<PendingUpgrade> {
        let state = self.handle.view().state;
        let pending = upgrade::pending(&state, self.myself.announcer.announcement().level, &self.member_statuses())?;
        Some(to_proto::pending_upgrade(&state, pending))
    }

    /// Takes the next step, and returns it.
    async fn step(&self, trigger: Trigger) -> Result<UpgradeStep, String> {
        let me = self.myself.node;
        let announced_level = self.myself.announcer.announcement().level;
        let is_requested = trigger == Trigger::Administrator;
        let step = upgrade::next(&self.handle.view().state, me, announced_level, &self.member_statuses(), is_requested);

        match step {
            UpgradeStep::Advertise(level) => {
                let myself = self.myself.clone();
                let dir = self.dir.clone();
                let written = spawn_blocking(move || myself.announcer.announce_level(&dir, level)).await;
                written.map_err(|error| error.to_string())?.map_err(|failure| failure.to_string())?;
                tracing::info!(level, "finalizing the upgrade: the previous release can no longer start on this node");
            }
            UpgradeStep::Raise(level) => {
                let leadership = *self.handle.leadership().borrow();
                if let Leadership::Leading { term } = leadership {
                    let commands = vec![Command::SetFeatureLevel { level }];
                    let raised =
                        self.handle.propose_in_term(term, commands, self.handle.deadline(COMMIT_TIMEOUT)).await;
                    raised.map_err(|error| error.to_string())?;
                    tracing::info!(level, "raised the feature level of the cluster");
                }
            }
            UpgradeStep::Idle | UpgradeStep::Wait(_) => {}
        }
        Ok(step)
    }

    fn member_statuses(&self) -> ReachableMembers {
        let mut heard = self.peers.upgrade_statuses_within(self.peers.liveness_window);
        heard.insert(self.myself.node, self.myself.announcer.upgrade_status());
        heard
    }
}

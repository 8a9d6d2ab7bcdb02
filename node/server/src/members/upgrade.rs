//! Finalizes upgrades: carries out what [`hodei_scheduler::upgrade`] decides.
//!
//! Every node runs [`Finalizer::run`]. It looks at the state and at what the members have said ([`Peers`]), and takes
//! the next step: it tells the others a higher feature level ([`Announcer`]), or, if it leads, raises the level of the
//! cluster. The command `cluster upgrade finalize` takes the same steps on the node that was asked, without waiting for
//! `finalize_after`.

mod own;
mod since;

use std::{sync::Arc, time::Duration};

use hodei_common::blocking::spawn_blocking;
use hodei_raft::{Handle, Leadership, Topic};
use hodei_scheduler::upgrade::{self, Heard, Pending, Step};
use hodei_state::command::Command;
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::Status;

pub use self::own::{Announcement, Announcer};
use crate::{
    data_dir::DataDir,
    error,
    members::peers::{Peers, hello::LocalNode},
};

/// How often to look if no member changes.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The same while an administrator waits.
const FINALIZE_POLL_INTERVAL: Duration = Duration::from_millis(50);
const COMMIT_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct Finalizer {
    pub myself: Arc<LocalNode>,
    pub handle: Handle,
    /// What the members have said.
    pub peers: Arc<Peers>,
    /// Where this node's level is written.
    pub dir: Arc<DataDir>,
}

impl Finalizer {
    /// Takes every step that is due, until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        stop.run_until_cancelled(self.follow()).await;
    }

    async fn follow(&self) {
        let mut members = self.handle.subscribe(Topic::Members);
        let mut told = None;
        loop {
            // Log each reason once.
            let trouble = self.step(false).await.err();
            if let Some(why) = trouble.as_ref().filter(|_| trouble != told) {
                tracing::warn!(why, "cannot finalize the upgrade yet");
            }
            told = trouble;
            if let Ok(Err(_)) = timeout(IDLE_POLL_INTERVAL, members.changed()).await {
                return;
            }
        }
    }

    /// Finalizes the upgrade now, and returns the feature level of the cluster.
    ///
    /// # Errors
    /// A member is off or runs an older release; or finalization has begun and is not complete at the deadline.
    pub async fn finalize(&self, by: Instant) -> Result<u32, Status> {
        self.handle.read(by).await.map_err(error::read)?;
        loop {
            let last = match self.step(true).await {
                Err(why) => Some(why),
                Ok(Step::Rest) => return Ok(self.handle.inspect(hodei_state::State::feature_level)),
                Ok(Step::Wait(pending)) if !pending.begun => {
                    let why = hodei_api_types::upgrade::waits_for(&pending.off, &pending.old).unwrap_or_default();
                    return Err(error::failed_precondition(format!(
                        "the upgrade cannot be finalized yet, because {why}: all nodes have to run the new release"
                    )));
                }
                Ok(Step::Wait(pending)) => hodei_api_types::upgrade::waits_for(&pending.off, &pending.old),
                Ok(Step::Say(_) | Step::Raise(_)) => None,
            };
            if timeout_at(by, tokio::time::sleep(FINALIZE_POLL_INTERVAL)).await.is_err() {
                let why = last.unwrap_or_else(|| "not every node has answered".to_owned());
                return Err(error::outcome_unknown(format!(
                    "finalization has started and continues in the background: {why}"
                )));
            }
        }
    }

    /// The upgrade that is not finalized, if there is one.
    #[must_use]
    pub fn pending(&self) -> Option<Pending> {
        upgrade::pending(&self.handle.view().state, self.myself.own.said().level, &self.heard())
    }

    /// Takes the next step, and returns it. `asked`: an administrator has asked for it.
    async fn step(&self, asked: bool) -> Result<Step, String> {
        let me = self.myself.node;
        let says = self.myself.own.said().level;
        let step = upgrade::next(&self.handle.view().state, me, says, &self.heard(), asked);
        match step {
            Step::Say(level) => {
                let myself = self.myself.clone();
                let dir = self.dir.clone();
                let written = spawn_blocking(move || myself.own.say(&dir, level)).await;
                written.map_err(|error| error.to_string())?.map_err(|failure| failure.to_string())?;
                tracing::info!(level, "finalizing the upgrade: the previous release can no longer start on this node");
            }
            Step::Raise(level) => {
                let leadership = *self.handle.leadership().borrow();
                if let Leadership::Leading { term } = leadership {
                    let commands = vec![Command::SetFeatureLevel { level }];
                    let raised =
                        self.handle.propose_in_term(term, commands, self.handle.deadline(COMMIT_TIMEOUT)).await;
                    raised.map_err(|error| error.to_string())?;
                    tracing::info!(level, "raised the feature level of the cluster");
                }
            }
            Step::Rest | Step::Wait(_) => {}
        }
        Ok(step)
    }

    fn heard(&self) -> Heard {
        let mut heard = self.peers.upgraded_within(self.peers.just_now);
        heard.insert(self.myself.node, self.myself.own.upgraded());
        heard
    }
}

//! The end of the process: the first request drains the agent, the second one ends it at once.

use std::{future::Future, time::Duration};

use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use crate::{attempt::Stop, roster::Roster};

/// The longest grace period of jobs that are handed back. Whoever stops the agent has to wait for it.
pub const MAX_GRACE_PERIOD: Duration = Duration::from_secs(30);
/// How long the nodes may take to acknowledge the results of jobs that were killed.
const HAND_BACK_TIMEOUT: Duration = Duration::from_secs(5);

/// How the process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The drain is complete: all jobs have ended or were handed back.
    Drained,
    /// A second request came before the drain was complete.
    AtOnce,
}

/// Counts requests to end. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Shutdown {
    requests: watch::Receiver<u32>,
}

impl Shutdown {
    /// A shutdown, and the sender with which to request it.
    #[must_use]
    pub fn new() -> (watch::Sender<u32>, Self) {
        let (sender, requests) = watch::channel(0);
        (sender, Self { requests })
    }

    pub async fn requested(&self) {
        self.at_least(1).await;
    }

    /// Waits until the process is asked to end, and then until its jobs have ended and their results are acknowledged.
    ///
    /// Jobs that take longer than `patience` get SIGTERM, their grace period and SIGKILL, and are handed back to the
    /// cluster. `announced` tells the cluster of the drain and ends within a time of its own, which counts towards
    /// `patience`. New jobs are declined only after that: until then jobs may be on their way here, and none should be
    /// declined without need.
    pub async fn drain(&self, roster: &Roster, patience: Duration, announced: impl Future<Output = ()>) -> Ending {
        self.at_least(1).await;
        tracing::info!("draining: no new jobs, running ones may finish");
        let drained = async {
            let begun = Instant::now();
            announced.await;
            roster.drain();
            hand_back(roster, patience.saturating_sub(begun.elapsed())).await;
        };
        tokio::select! {
            () = drained => Ending::Drained,
            () = self.at_least(2) => {
                tracing::warn!("asked to stop again: exiting immediately");
                Ending::AtOnce
            }
        }
    }

    async fn at_least(&self, count: u32) {
        if self.requests.clone().wait_for(|requests| *requests >= count).await.is_err() {
            // Nobody can request anything any more.
            std::future::pending::<()>().await;
        }
    }
}

async fn hand_back(roster: &Roster, patience: Duration) {
    if timeout(patience, roster.empty()).await.is_ok() {
        return;
    }
    tracing::warn!("jobs still run: they get SIGTERM, their grace period and SIGKILL, and are handed back");
    roster.all().iter().for_each(|attempt| attempt.stop(Stop::HandBack { within: MAX_GRACE_PERIOD }));
    if timeout(MAX_GRACE_PERIOD + HAND_BACK_TIMEOUT, roster.empty()).await.is_err() {
        tracing::warn!("the nodes have not acknowledged everything; the rest stays on disk for the next start");
    }
}

//! Ends an agent that a provider has made and that has lost its cluster, so that its machine does not cost money for
//! ever.

use std::{future::pending, time::Duration};

use tokio::time::{Instant, sleep};

use super::{STREAM_CHECK_INTERVAL, Session, link::Dial};
use crate::{attempt::Phase, error::Exit};

impl<D: Dial> Session<D> {
    /// Waits until the agent has had neither a job nor a connection to a node for `patience`; `None`: for ever.
    ///
    /// A result that no node has acknowledged is of use until the leader gives up the attempt. The agent waits for
    /// that, too.
    pub async fn abandoned(&self, patience: Option<Duration>) -> Exit {
        let Some(patience) = patience else { return pending().await };
        let mut had_job = Instant::now();
        loop {
            sleep(STREAM_CHECK_INTERVAL).await;
            if self.runs_jobs() {
                had_job = Instant::now();
            }
            let without_node = self.without_node();
            let alone = had_job.elapsed().min(without_node);
            if alone >= patience && without_node >= self.shared.leases.longest().unwrap_or_default() {
                let minutes = alone.as_secs() / 60;
                return Exit::unreachable(format!("no job and no node for {minutes} minutes: the cluster is lost"));
            }
        }
    }

    pub(super) fn runs_jobs(&self) -> bool {
        self.shared.roster.all().iter().any(|attempt| attempt.phase() != Phase::Ended)
    }

    /// How long the agent has had no connection to any node.
    fn without_node(&self) -> Duration {
        if self.connected.lock().is_some() { Duration::ZERO } else { self.left.lock().elapsed() }
    }
}

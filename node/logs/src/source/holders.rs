//! The location of a log according to the state, and the watches that wake a source when it changes.

use hodei_api_types::convert::to_proto;
use hodei_proto::v1;
use hodei_state::{
    LogLocation, State,
    ids::{NodeId, WorkerId},
};
use tokio::sync::watch;

use crate::{file::LogFile, frame::LogKey, hub::Hub};

/// A log's holders and status in the state. If they change, the log may have to be read from another node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LogHolders {
    /// The nodes that hold entries, in the order in which to ask them.
    pub(crate) holders: Vec<NodeId>,
    /// The last holder: the node to which the agent delivered last.
    pub(crate) last: Option<NodeId>,
    pub(crate) worker: Option<WorkerId>,
    pub(crate) ended: bool,
    /// The final totals of the log. A lost attempt has none.
    pub(crate) totals: Option<v1::LogEnd>,
}

impl LogHolders {
    pub(crate) fn of(state: &State, key: LogKey) -> Self {
        let attempt = state.attempt(key.job, key.attempt);
        let worker = attempt.map(|attempt| attempt.worker);
        let end = attempt.and_then(|attempt| attempt.end.as_ref());
        let totals = end.and_then(|end| end.log.as_ref()).map(to_proto::log_end);
        let LogLocation { holders, last, .. } = state.log_location(key.job, key.attempt);
        Self { holders, last, worker, ended: end.is_some(), totals }
    }

    /// Whether the attempt was lost, so that the length of its log is unknown.
    pub(super) fn is_lost(&self) -> bool {
        self.ended && self.totals.is_none()
    }

    /// Whether the copy on `holder` is the one expected to grow while the attempt runs. That is the copy on the
    /// worker's gateway or, until the state records that copy, the one on the previous holder.
    pub(super) fn grows_at(&self, holder: NodeId) -> bool {
        self.holders.first() == Some(&holder)
    }

    /// Whether a file holds everything up to the log's last entry.
    pub(super) fn is_complete_in(&self, file: &LogFile) -> bool {
        let progress = file.progress();
        !progress.failed && self.totals.as_ref().is_some_and(|end| progress.tally.last_sequence >= end.last_sequence)
    }
}

/// The gateway of a running attempt's worker, by the state.
pub(crate) fn live_gateway(state: &State, key: LogKey) -> Option<NodeId> {
    state.attempt(key.job, key.attempt).filter(|attempt| attempt.end.is_none())?;
    state.log_location(key.job, key.attempt).gateway
}

/// Wakes a source on changes of the job and, once the attempt exists, of its worker.
pub(super) struct SourceWatches {
    job: watch::Receiver<u64>,
    worker: Option<watch::Receiver<u64>>,
}

impl SourceWatches {
    pub(super) fn new(hub: &Hub, key: LogKey) -> Self {
        Self { job: hub.ledger().watch_job(key.job), worker: None }
    }

    /// Reads the current holders. Only later changes resolve [`SourceWatches::changed`].
    pub(super) fn read_holders(&mut self, hub: &Hub, key: LogKey) -> LogHolders {
        self.job.borrow_and_update();
        if let Some(worker) = &mut self.worker {
            worker.borrow_and_update();
        }

        let log = LogHolders::of(&hub.ledger().state(), key);
        match (log.worker, &self.worker) {
            (Some(worker), None) => {
                self.worker = Some(hub.ledger().watch_worker(worker));
                // Read again, in case the worker changed before the watch existed.
                LogHolders::of(&hub.ledger().state(), key)
            }
            _ => log,
        }
    }

    pub(super) async fn changed(&mut self) {
        let worker = async {
            match &mut self.worker {
                Some(worker) => worker.changed().await.is_ok(),
                None => std::future::pending().await,
            }
        };
        let open = tokio::select! {
            changed = self.job.changed() => changed.is_ok(),
            open = worker => open,
        };
        if !open {
            // The replica is gone. The node stops, and this task with it.
            std::future::pending::<()>().await;
        }
    }
}

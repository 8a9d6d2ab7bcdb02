//! What a source tells its readers.

use std::sync::Arc;

use hodei_state::ids::NodeId;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::DropGuard;

use crate::file::LogFile;

/// What a source offers to its readers.
#[derive(Clone, Default)]
pub struct Feed {
    /// The file to read. Another file that holds more may replace it, so readers have to look again on each change.
    pub file: Option<Arc<LogFile>>,
    /// This node opens its own copy and takes long for it: the log is long and has no index. Until it is open, nobody can
    /// tell what is there.
    pub opening: bool,
    /// The file has everything that the holders had when they were last asked.
    pub settled: bool,
    /// Whether the attempt was known to have ended when they were asked. Before its end, not all holders are asked.
    pub ended: bool,
    /// Holders that do not answer and may have missing entries, or this node if its copy cannot be opened. A holder
    /// stays here until it answers, also while it is asked again.
    pub missing: Vec<NodeId>,
    /// Whether all holders were asked, and each of them does not answer or lacks entries.
    pub asked_all: bool,
    /// The highest sequence that has come from other holders. It may be in a file that is not offered yet, because the
    /// offered file is longer. While it grows, readers go on waiting, although they see nothing new.
    pub pulled: u64,
    /// Why this node cannot keep what holders send, if it cannot. Such a holder does not count as missing, because
    /// another node may be able to read the log from it.
    pub broken: Option<String>,
    pub silent: Option<Silent>,
}

impl Feed {
    /// Offers the complete log of an attempt that has ended.
    pub(crate) fn of_whole(file: Option<Arc<LogFile>>) -> Self {
        Self { file, settled: true, ended: true, ..Self::default() }
    }
}

/// The gateway of a running attempt, if it does not answer this node. Other nodes may still reach it, and so the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Silent {
    pub gateway: NodeId,
    /// When it first did not answer. Nothing has come from it since.
    pub since: Instant,
    /// When it last did not answer.
    pub asked: Instant,
}

/// Keeps the task of a [`source`](crate::source) running.
pub struct Source {
    pub(crate) feed: watch::Receiver<Feed>,
    pub(crate) _stop: DropGuard,
}

impl Source {
    /// What it offers, to read and to wait for.
    #[must_use]
    pub fn feed(&self) -> watch::Receiver<Feed> {
        self.feed.clone()
    }
}

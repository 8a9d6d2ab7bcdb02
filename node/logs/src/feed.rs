//! The status that a source publishes to its readers.

use std::sync::Arc;

use hodei_state::ids::NodeId;
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::DropGuard;

use crate::file::LogFile;

/// The file in which to read a log, and what is known about its completeness.
#[derive(Clone, Default)]
pub struct Feed {
    /// The file to read. A longer file may replace it, so readers must check this field on each change.
    pub file: Option<Arc<LogFile>>,
    /// This node is still opening its own copy, which is slow for a long log without an index. Until then, the log's
    /// content is unknown.
    pub opening: bool,
    /// Whether `file` has caught up: it has all entries that the holders had when they were last asked.
    pub settled: bool,
    /// Whether the attempt had ended when the holders were asked. While it runs, only some holders are asked.
    pub ended: bool,
    /// Holders that do not answer and may have missing entries, or this node if its copy cannot be opened. A holder
    /// stays here until it answers, also while it is asked again.
    pub missing: Vec<NodeId>,
    /// Whether all holders were asked, and none of them delivered the complete log.
    pub asked_all: bool,
    /// The highest sequence pulled from other holders. Readers keep waiting while it grows, even if they see nothing
    /// new: the entries may go to a cache that is still shorter than `file`.
    pub pulled: u64,
    /// The error if this node cannot cache a holder's entries. That holder does not count as missing, because
    /// another node may be able to read the log from it.
    pub cache_error: Option<String>,
    pub silent: Option<SilentGateway>,
}

impl Feed {
    /// Offers the complete log of an attempt that has ended.
    pub(crate) fn complete(file: Option<Arc<LogFile>>) -> Self {
        Self { file, settled: true, ended: true, ..Self::default() }
    }
}

/// The gateway of a running attempt that does not answer this node. Other nodes may still be able to read from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SilentGateway {
    pub gateway: NodeId,
    /// When the first of the consecutive failed requests failed.
    pub since: Instant,
    /// When the latest request failed.
    pub last_failed_at: Instant,
}

/// Keeps the task of a [`source`](crate::source) running.
pub struct Source {
    pub(crate) feed: watch::Receiver<Feed>,
    pub(crate) _stop: DropGuard,
}

impl Source {
    /// Subscribes to the source's feed.
    pub fn feed(&self) -> watch::Receiver<Feed> {
        self.feed.clone()
    }
}

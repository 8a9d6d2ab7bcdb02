//! What the log plane measures, for the node's metrics.

use std::sync::LazyLock;

use prometheus_client::metrics::{counter::Counter, gauge::Gauge};

#[derive(Default)]
pub struct Instruments {
    /// Lines of output that were written.
    pub log_lines: Counter,
    /// Lines of output that are lost.
    pub log_lost_lines: Counter,
    /// Connected readers of output.
    pub log_followers: Gauge,
    /// Bytes of output whose second copy the partner node has not confirmed yet.
    pub log_copy_lag: Gauge,
    /// Bytes of the bundles that this node holds.
    pub bundle_bytes: Gauge,
}

pub fn instruments() -> &'static Instruments {
    static INSTRUMENTS: LazyLock<Instruments> = LazyLock::new(Instruments::default);
    &INSTRUMENTS
}

/// Counts a reader of output until it is dropped.
pub struct FollowerGuard(());

impl FollowerGuard {
    pub fn begin() -> Self {
        instruments().log_followers.inc();
        Self(())
    }
}

impl Drop for FollowerGuard {
    fn drop(&mut self) {
        instruments().log_followers.dec();
    }
}

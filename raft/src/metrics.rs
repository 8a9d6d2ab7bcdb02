//! Latency histograms of commits and WAL syncs. They are global, because a process runs one node. The metrics exporter
//! registers clones of them.

use std::sync::LazyLock;

use prometheus_client::metrics::histogram::Histogram;

/// Upper bounds of the buckets, in seconds.
const BUCKETS: [f64; 12] = [0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 5.0];

/// Seconds from the proposal of an entry by this node to its result.
pub fn commit_latency() -> &'static Histogram {
    static COMMITS: LazyLock<Histogram> = LazyLock::new(|| Histogram::new(BUCKETS));
    &COMMITS
}

/// Seconds that an fdatasync of the write-ahead log takes.
pub fn fsync_latency() -> &'static Histogram {
    static FSYNCS: LazyLock<Histogram> = LazyLock::new(|| Histogram::new(BUCKETS));
    &FSYNCS
}

//! The table of all metrics: names, types and labels.

pub const PREFIX: &str = "hodei";

/// The Prometheus metric type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// A value that goes up and down.
    Gauge,
    /// A number that only grows while the process lives.
    Counter,
    /// Counts of observations in cumulative buckets.
    Histogram,
}

#[derive(Clone, Copy, Debug)]
pub struct Metric {
    /// The name without [`PREFIX`], and without the `_total` of counters.
    pub name: &'static str,
    pub kind: Kind,
    pub labels: &'static [&'static str],
    /// The description in the `# HELP` line.
    pub help: &'static str,
}

const fn gauge(name: &'static str, labels: &'static [&'static str], help: &'static str) -> Metric {
    Metric { name, kind: Kind::Gauge, labels, help }
}

const fn counter(name: &'static str, labels: &'static [&'static str], help: &'static str) -> Metric {
    Metric { name, kind: Kind::Counter, labels, help }
}

const fn histogram(name: &'static str, labels: &'static [&'static str], help: &'static str) -> Metric {
    Metric { name, kind: Kind::Histogram, labels, help }
}

/// The leader's metrics. Followers neither export these gauges nor increment these counters, so sums over all nodes
/// are correct.
pub const LEADER_METRICS: &[Metric] = &[
    gauge("jobs", &["state"], "Jobs that have not ended"),
    gauge("workers", &["state"], "Workers by whether they take jobs"),
    counter("jobs_ended", &["state", "reason"], "Jobs that ended while this node led"),
    histogram("job_wait_seconds", &[], "Time from a job's submission, or its release, to its first process"),
    histogram("job_run_seconds", &[], "Time from a job's first process to the job's end"),
    gauge("queue_blocked", &["blocker"], "Pending jobs by what keeps them waiting"),
    gauge("queue_oldest_seconds", &[], "Age of the oldest pending job that is not held"),
    gauge("schedules", &["health"], "Schedules by whether they need attention"),
    gauge("capacity", &["resource"], "Total resources of the workers that accept jobs"),
    gauge("capacity_used", &["resource"], "The part of the capacity that jobs hold"),
];

/// The metrics that each node has.
pub const NODE_METRICS: &[Metric] = &[
    gauge("raft_leader", &[], "Whether this node leads"),
    gauge("raft_applied_index", &[], "The last log entry that this node has applied"),
    gauge("disk_free_bytes", &[], "Free space of the file system with the data directory"),
    gauge("disk_size_bytes", &[], "Size of the file system with the data directory"),
    gauge("log_followers", &[], "Readers of job output that are connected to this node"),
    gauge("logs_to_copy", &[], "Logs of which this node should have a second copy and has none yet"),
    gauge("log_copy_lag_bytes", &[], "Output on this node that its partner has not confirmed yet"),
    gauge("bundle_bytes", &[], "Size of the bundles of files that this node holds"),
    histogram("commit_seconds", &[], "Time from the proposal of a log entry by this node to its result"),
    histogram("fsync_seconds", &[], "Time of an fdatasync of the Raft log"),
    histogram("request_seconds", &["route", "code"], "Time from a request to its response headers"),
    counter("requests", &["code"], "Requests that were answered"),
    counter("log_lines", &[], "Lines of job output that this node has written"),
    counter("log_lost_lines", &[], "Lines of job output that were lost before they reached this node"),
    counter("dropped_messages", &[], "Messages between agents and leader that this node dropped; they are repeated"),
    counter("late_heartbeats", &[], "Heartbeats that this node, as leader, answered after more than a second or never"),
    gauge("channel_capacity", &[], "Free slots in the fullest queue of messages to an agent"),
    gauge("buffer_fill_ratio", &[], "Used fraction of the fullest queue of messages to an agent"),
    gauge("findings", &["code", "severity"], "Findings that `hodei-node doctor` reports"),
    gauge("certificate_expiry_seconds", &["kind"], "Time until a certificate expires"),
];

impl Metric {
    /// The name as users see it.
    pub fn full_name(&self) -> String {
        let end = if self.kind == Kind::Counter { "_total" } else { "" };
        format!("{PREFIX}_{}{end}", self.name)
    }
}

pub fn find(full_name: &str) -> Option<&'static Metric> {
    LEADER_METRICS.iter().chain(NODE_METRICS).find(|metric| metric.full_name() == full_name)
}

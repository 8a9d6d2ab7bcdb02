//! The metrics that each node exports.

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Arc, atomic::AtomicU64},
};

use hodei_api_types::clock;
use hodei_common::blocking::spawn_blocking;
use hodei_proto::v1::Finding;
use hodei_raft::Handle;
use nix::sys::statvfs::statvfs;
use parking_lot::Mutex;
use prometheus_client::{
    metrics::{family::Family, gauge::Gauge},
    registry::Registry,
};

use super::{Registration, of_leader::is_leader, table};
use crate::{doctor::Doctor, instruments::instruments, members::peers::warnings::Warnings, pki::ca_tracker::CaTracker};

pub struct Sources {
    pub handle: Handle,
    /// Provides the expiry date of the node's certificate.
    pub warnings: Arc<Warnings>,
    pub dir: PathBuf,
    pub cas: CaTracker,
    pub doctor: Arc<Doctor>,
}

/// The gauges that are refreshed whenever the metrics are read.
pub struct NodeGauges {
    leader: Gauge,
    applied: Gauge<u64, AtomicU64>,
    disk_free: Gauge<u64, AtomicU64>,
    disk_size: Gauge<u64, AtomicU64>,
    logs_to_copy: Gauge<u64, AtomicU64>,
    channel_capacity: Gauge,
    fill_ratio: Gauge<f64, AtomicU64>,
    expiry: Family<[(&'static str, &'static str); 1], Gauge>,
    findings: Family<[(&'static str, String); 2], Gauge>,
    /// The count for each kind of finding seen so far. A resolved finding is exported as 0, because a missing series
    /// would look like a failed scrape.
    finding_counts: Mutex<BTreeMap<[(&'static str, String); 2], i64>>,
}

impl NodeGauges {
    /// Registers the metrics, including those that other modules update.
    pub fn new(registry: &mut Registry) -> Self {
        let this = Self {
            leader: Gauge::default(),
            applied: Gauge::default(),
            disk_free: Gauge::default(),
            disk_size: Gauge::default(),
            logs_to_copy: Gauge::default(),
            channel_capacity: Gauge::default(),
            fill_ratio: Gauge::default(),
            expiry: Family::default(),
            findings: Family::default(),
            finding_counts: Mutex::new(
                [("no_quorum", "critical"), ("no_backup", "warning")].map(|of| (labels(of), 0)).into(),
            ),
        };

        let shared = instruments();
        let logs = hodei_logs::instruments::instruments();
        let mut registration = Registration { registry, table: table::NODE_METRICS };
        registration.add("raft_leader", this.leader.clone());
        registration.add("raft_applied_index", this.applied.clone());
        registration.add("disk_free_bytes", this.disk_free.clone());
        registration.add("disk_size_bytes", this.disk_size.clone());
        registration.add("log_followers", logs.log_followers.clone());
        registration.add("logs_to_copy", this.logs_to_copy.clone());
        registration.add("log_copy_lag_bytes", logs.log_copy_lag.clone());
        registration.add("bundle_bytes", logs.bundle_bytes.clone());
        registration.add("commit_seconds", hodei_raft::metrics::commit_latency().clone());
        registration.add("fsync_seconds", hodei_raft::metrics::fsync_latency().clone());
        registration.add("request_seconds", shared.requests.family.clone());
        registration.add("requests", shared.requests.answered.clone());
        registration.add("log_lines", logs.log_lines.clone());
        registration.add("log_lost_lines", logs.log_lost_lines.clone());
        registration.add("dropped_messages", shared.dropped_messages.clone());
        registration.add("late_heartbeats", shared.late_heartbeats.clone());
        registration.add("channel_capacity", this.channel_capacity.clone());
        registration.add("buffer_fill_ratio", this.fill_ratio.clone());
        registration.add("findings", this.findings.clone());
        registration.add("certificate_expiry_seconds", this.expiry.clone());
        this
    }

    fn count(&self, findings: &[Finding]) {
        let mut finding_counts = self.finding_counts.lock();
        for count in finding_counts.values_mut() {
            *count = 0;
        }
        for finding in findings {
            *finding_counts.entry(labels((&finding.code, &finding.severity))).or_default() += 1;
        }

        for (labels, count) in &*finding_counts {
            self.findings.get_or_create(labels).set(*count);
        }
    }

    pub async fn refresh(&self, sources: &Sources) {
        self.leader.set(is_leader(&sources.handle).into());
        self.applied.set(sources.handle.view().position.index);

        let dir = sources.dir.clone();
        if let Ok(Some((free, size))) = spawn_blocking(move || disk(&dir)).await {
            self.disk_free.set(free);
            self.disk_size.set(size);
        }

        let (free, capacity) = instruments().agents.fullest().unwrap_or((AGENT_QUEUE_CAPACITY, AGENT_QUEUE_CAPACITY));
        self.channel_capacity.set(i64::try_from(free).unwrap_or(i64::MAX));
        self.fill_ratio.set((capacity - free) as f64 / capacity as f64);

        self.logs_to_copy.set(sources.warnings.own_logs_to_copy());
        self.count(&sources.doctor.findings());

        let now = clock::unix_seconds();
        let own = sources.warnings.certificate_expiry();
        for (kind, expires_at) in [("node", own), ("authority", Some(sources.cas.current().not_after()))] {
            if let Some(expires_at) = expires_at {
                self.expiry.get_or_create(&[("kind", kind)]).set(expires_at.saturating_sub(now));
            }
        }
    }
}

fn labels((code, severity): (&str, &str)) -> [(&'static str, String); 2] {
    [("code", code.to_owned()), ("severity", severity.to_owned())]
}

/// The capacity of an agent's outgoing queue. A node without agents reports an empty queue of this size.
const AGENT_QUEUE_CAPACITY: usize = crate::gateway::session::OUTBOUND_QUEUE_CAPACITY;

/// The free space for unprivileged processes, and the size of the file system, in bytes.
fn disk(dir: &Path) -> Option<(u64, u64)> {
    let stat = statvfs(dir).ok()?;
    let unit = stat.fragment_size();
    Some((stat.blocks_available().saturating_mul(unit), stat.blocks().saturating_mul(unit)))
}

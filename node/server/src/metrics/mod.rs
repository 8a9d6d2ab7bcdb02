//! A node's Prometheus metrics and their in-memory history.
//!
//! ```text
//! other modules ─ instruments ─┐
//! state, Raft ─ of_leader ─────┼─ Metrics::text ─┬─ GET /metrics
//! disk, certificates ─ of_node ┘                 └─ History (each 10 s) ─ query ─ api::metrics
//! ```
//!
//! [`table`] lists all metrics. No label names a job, a user or a worker, so a node has at most 1,500 series.

pub mod history;
pub mod of_leader;
pub mod of_node;
pub mod query;
pub mod series;
pub mod table;

use std::{
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use hodei_proto::v1::{MetricPart, MetricValue};
use hodei_state::ids::NodeId;
use parking_lot::Mutex;
use prometheus_client::{
    encoding::prometheus_text::encode,
    registry::{self, Registry},
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use self::{
    history::{History, SAMPLE_INTERVAL, ms},
    of_leader::LeaderMetrics,
    of_node::{NodeGauges, Sources},
    query::Query,
    series::{Series, samples},
    table::{Kind, Metric, PREFIX},
};
use crate::leader::client::LeaderClient;

/// How long the encoded metrics are cached.
const TEXT_CACHE_TTL: Duration = Duration::from_millis(900);

pub struct Metrics {
    sources: Sources,
    leader: LeaderClient,
    of_node: NodeGauges,
    of_leader: LeaderMetrics,
    node_registry: Registry,
    leader_registry: Registry,
    cached_text: tokio::sync::Mutex<Option<(Instant, Arc<str>)>>,
    history: Mutex<History>,
}

impl Metrics {
    /// Registers all metrics. While this node leads, `leader` supplies the scheduler's data for the queue gauges.
    pub fn new(sources: Sources, leader: LeaderClient) -> Self {
        let mut node_registry = Registry::with_prefix(PREFIX);
        let mut leader_registry = Registry::with_prefix(PREFIX);
        Self {
            sources,
            leader,
            of_node: NodeGauges::new(&mut node_registry),
            of_leader: LeaderMetrics::new(&mut leader_registry, &mut node_registry),
            node_registry,
            leader_registry,
            cached_text: tokio::sync::Mutex::default(),
            history: Mutex::default(),
        }
    }

    pub fn node(&self) -> NodeId {
        self.sources.handle.node_id()
    }

    /// All metrics in Prometheus' text format. The leader's gauges are included only if this node leads.
    pub async fn text(&self) -> Arc<str> {
        let mut cached_text = self.cached_text.lock().await;
        if let Some((_, text)) = cached_text.as_ref().filter(|(at, _)| at.elapsed() < TEXT_CACHE_TTL) {
            return text.clone();
        }

        self.of_node.refresh(&self.sources).await;
        let leads = self.of_leader.refresh(&self.sources.handle, &self.leader).await;
        let mut text = String::new();
        encode(&mut text, &self.node_registry).expect("writing to a string cannot fail");
        if leads {
            encode(&mut text, &self.leader_registry).expect("writing to a string cannot fail");
        }

        let text = Arc::<str>::from(text);
        *cached_text = Some((Instant::now(), text.clone()));
        text
    }

    /// The newest values of the `wanted` metrics, or of all if it is empty. Histograms have only their sums and counts.
    pub async fn values(&self, wanted: &[&Metric]) -> Vec<MetricValue> {
        let text = self.text().await;
        let node = self.node();
        let is_wanted = |name: &str| {
            let is_of = |metric: &&Metric| match name.strip_prefix(&metric.full_name()) {
                Some("_sum" | "_count") => metric.kind == Kind::Histogram,
                end => end == Some(""),
            };
            !name.ends_with("_bucket") && (wanted.is_empty() || wanted.iter().any(is_of))
        };

        let values = samples(&text).map(|(series, value)| (Series::parse(series), value));
        let wanted = values.filter(|(series, _)| is_wanted(&series.name));
        wanted.map(|(Series { name: metric, labels }, value)| MetricValue { metric, labels, node, value }).collect()
    }

    /// This node's partial result for a query.
    pub fn parts(&self, query: &Query) -> Vec<MetricPart> {
        query::parts(&self.history.lock(), self.node(), query)
    }

    /// Counts events and records samples, until `stop`.
    pub async fn run(self: Arc<Self>, stop: CancellationToken) {
        let counting = self.of_leader.clone().follow(self.sources.handle.clone(), stop.clone());
        tokio::join!(counting, stop.run_until_cancelled(self.sample()));
    }

    /// Records a sample at each multiple of ten seconds, so that the samples of all nodes have the same timestamps.
    async fn sample(&self) {
        loop {
            let now = unix_ms();
            let due = (now / ms(SAMPLE_INTERVAL) + 1) * ms(SAMPLE_INTERVAL);
            sleep(Duration::from_millis((due - now).unsigned_abs())).await;
            self.record_sample(due).await;
        }
    }

    pub async fn record_sample(&self, at_ms: i64) {
        let text = self.text().await;
        self.history.lock().add(at_ms, &text);
    }
}

/// The wall clock in milliseconds.
pub fn unix_ms() -> i64 {
    ms(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default())
}

/// Registers metrics with their help strings from [`table`].
struct Registration<'a> {
    registry: &'a mut Registry,
    table: &'static [Metric],
}

impl Registration<'_> {
    fn add(&mut self, name: &str, metric: impl registry::Metric) {
        let row = self.table.iter().find(|row| row.name == name).expect("each metric is in the table");
        self.registry.register(row.name, row.help, metric);
    }
}

#[cfg(test)]
mod tests;

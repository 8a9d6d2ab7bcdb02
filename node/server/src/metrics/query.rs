//! Metric queries, and how the samples of one node and then of all nodes become an answer.
//!
//! ```text
//! MetricQuery ─ Query ─┬─ node 1: History ─ parts ─┐
//!                      ├─ node 2: History ─ parts ─┼─ combine ─ a value for each step, by labels
//!                      └─ node 3: does not answer ─┘
//! ```

mod combine;
mod parts;

use std::collections::BTreeMap;

use hodei_proto::v1::{GetTimeSeriesMetricsRequest, MetricAggregation as Aggregation, MetricQuery};
use tonic::Status;

pub use self::{combine::combine, parts::parts};
use super::{
    history::{SAMPLE_INTERVAL, ms},
    table::{self, Kind, LEADER_METRICS, Metric, NODE_METRICS},
};
use crate::error;

/// The maximum number of time steps (data points) in a result.
const MAX_STEPS: i64 = 1_500;
/// The number of steps if the query has no step length.
const DEFAULT_STEPS: i64 = 60;
/// The length of the time range if the query has no start time.
const DEFAULT_SPAN_MS: i64 = 3_600_000;
/// The label with the node's id, which queries treat as present on every series.
const NODE_LABEL: &str = "node";
/// The value of `by` that aggregates all series into one group.
const NO_GROUPING: &str = "none";

/// A validated query.
#[derive(Clone, Debug)]
pub struct Query {
    pub metric: &'static Metric,
    filters: BTreeMap<String, String>,
    by: Vec<String>,
    /// The start of the first step.
    pub since_ms: i64,
    until_ms: i64,
    pub step_ms: i64,
    steps: usize,
    aggregation: Aggregation,
    percentile: f64,
}

impl Query {
    /// Validates a query that returns one value for each step of its time range.
    pub fn with_steps(query: Option<MetricQuery>, step_ms: u64, now_ms: i64) -> Result<Self, Status> {
        let query = Self::single_step(query, now_ms)?;
        let span = query.until_ms - query.since_ms;
        let step_ms = match i64::try_from(step_ms).unwrap_or(i64::MAX) {
            0 => div_ceil(span, DEFAULT_STEPS).max(ms(SAMPLE_INTERVAL)),
            step if step < ms(SAMPLE_INTERVAL) => return Err(error::invalid("step", "at least 10 seconds")),
            step => step,
        };

        // The last step may be cut short, but not to less than the time between two samples.
        let steps = div_ceil(span - ms(SAMPLE_INTERVAL) + 1, step_ms);
        if steps > MAX_STEPS {
            let min_seconds = div_ceil(div_ceil(span, MAX_STEPS), 1_000);
            return Err(error::invalid("step", format!("at least {min_seconds} seconds for this span")));
        }
        Ok(Self { step_ms, steps: usize::try_from(steps).unwrap_or(usize::MAX), ..query })
    }

    /// Validates a query that aggregates its whole time range as a single step.
    pub fn single_step(query: Option<MetricQuery>, now_ms: i64) -> Result<Self, Status> {
        let query = query.unwrap_or_default();
        let aggregation = query.aggregation();
        let MetricQuery { metric, r#where: filters, by, since_ms, until_ms, percentile, .. } = query;
        let metric = find(&metric, "metric")?;

        let until_ms = if until_ms == 0 { now_ms } else { until_ms };
        let since_ms = if since_ms == 0 { until_ms.saturating_sub(DEFAULT_SPAN_MS) } else { since_ms };
        if since_ms < 0 || until_ms.saturating_sub(since_ms) < ms(SAMPLE_INTERVAL) {
            return Err(error::invalid("since", "a time at least 10 seconds before `until`"));
        }

        // By default, group by the metric's first label.
        let by = match by.as_slice() {
            [] => metric.labels.iter().take(1).map(|label| (*label).to_owned()).collect(),
            [none] if none == NO_GROUPING => Vec::new(),
            _ => by,
        };
        // Each label to filter or group by must belong to the metric.
        for (field, label) in filters.keys().map(|label| ("where", label)).chain(by.iter().map(|label| ("by", label))) {
            if label != NODE_LABEL && !metric.labels.contains(&label.as_str()) {
                let labels: Vec<_> = metric.labels.iter().copied().chain([NODE_LABEL]).collect();
                return Err(error::invalid(field, format!("a label of {}: {}", metric.full_name(), labels.join(", "))));
            }
        }

        let aggregation = resolve_aggregation(metric.kind, aggregation)?;
        let is_percentile_valid = match aggregation {
            Aggregation::Percentile => percentile > 0.0 && percentile <= 100.0,
            _ => percentile == 0.0,
        };
        if !is_percentile_valid {
            return Err(error::invalid("percentile", "a number above 0, at most 100, with aggregation `percentile`"));
        }

        let step_ms = until_ms - since_ms;
        Ok(Self { metric, filters, by, since_ms, until_ms, step_ms, steps: 1, aggregation, percentile })
    }

    /// This query as a request to another node, with all defaults resolved.
    pub fn to_proto(&self) -> GetTimeSeriesMetricsRequest {
        let query = MetricQuery {
            metric: self.metric.full_name(),
            r#where: self.filters.clone(),
            by: if self.by.is_empty() { vec![NO_GROUPING.to_owned()] } else { self.by.clone() },
            since_ms: self.since_ms,
            until_ms: self.until_ms,
            aggregation: self.aggregation.into(),
            percentile: self.percentile,
        };
        GetTimeSeriesMetricsRequest { query: Some(query), step_ms: self.step_ms.unsigned_abs() }
    }
}

fn div_ceil(number: i64, by: i64) -> i64 {
    number / by + i64::from(number % by > 0)
}

/// The metric with this name.
///
/// # Errors
/// There is no such metric. The error names `field` as the invalid request field.
pub fn find(name: &str, field: &str) -> Result<&'static Metric, Status> {
    let names = || LEADER_METRICS.iter().chain(NODE_METRICS).map(Metric::full_name).collect::<Vec<_>>().join(", ");
    table::find(name).ok_or_else(|| error::invalid(field, format!("one of {}", names())))
}

/// Validates the aggregation for this kind of metric, or picks the default if it is unspecified.
fn resolve_aggregation(kind: Kind, aggregation: Aggregation) -> Result<Aggregation, Status> {
    use Aggregation::{Average, Percentile, Sum, Unspecified};
    match (kind, aggregation) {
        (Kind::Counter, Unspecified) => Ok(Sum),
        (_, Unspecified) => Ok(Average),
        (Kind::Gauge, _) | (_, Sum | Average) | (Kind::Histogram, Percentile) => Ok(aggregation),
        (Kind::Counter, _) => Err(error::invalid("aggregation", "sum or average, because the metric is a counter")),
        (Kind::Histogram, _) => {
            Err(error::invalid("aggregation", "sum, average or percentile, because the metric is a histogram"))
        }
    }
}

#[cfg(test)]
mod tests;

//! Combines the partial results of all nodes.

use std::collections::BTreeMap;

use hodei_proto::v1::{MetricAggregation as Aggregation, MetricPart};

use super::Query;
use crate::metrics::table::Kind;

/// A query's result: for each set of labels, one value for each time step.
pub type Values = BTreeMap<BTreeMap<String, String>, Vec<Option<f64>>>;

/// Merges the partial results and computes each step's value. A step without samples is `None`.
pub fn combine(query: &Query, parts: impl IntoIterator<Item = MetricPart>) -> Values {
    // Merge the parts by labels and time step. `is_covered` marks the steps in which any series has samples.
    let mut merged: BTreeMap<BTreeMap<String, String>, BTreeMap<usize, MetricPart>> = BTreeMap::new();
    let mut is_covered = vec![false; query.steps];
    for mut part in parts {
        let step = part.step as usize;
        let Some(covered) = is_covered.get_mut(step) else { continue };
        *covered = true;
        let steps = merged.entry(std::mem::take(&mut part.labels)).or_default();
        match steps.get_mut(&step) {
            Some(total) => merge(total, part),
            None => {
                steps.insert(step, part);
            }
        }
    }

    merged.into_iter().map(|(labels, parts)| (labels, step_values(query, &parts, &is_covered))).collect()
}

/// The value of each time step for one set of labels.
fn step_values(query: &Query, parts_by_step: &BTreeMap<usize, MetricPart>, is_covered: &[bool]) -> Vec<Option<f64>> {
    let sums_increases = query.aggregation == Aggregation::Sum && query.metric.kind != Kind::Gauge;
    let value = |step: usize| match parts_by_step.get(&step) {
        Some(part) => query.value(part),
        // If other series have samples in this step, this series' increase is zero rather than unknown.
        None => (is_covered[step] && sums_increases).then_some(0.0),
    };
    (0..is_covered.len()).map(value).collect()
}

fn merge(total: &mut MetricPart, part: MetricPart) {
    let has_none = total.weight_ms == 0;
    if part.weight_ms > 0 {
        total.minimum = if has_none { part.minimum } else { total.minimum.min(part.minimum) };
        total.maximum = if has_none { part.maximum } else { total.maximum.max(part.maximum) };
    }

    total.covered_ms = total.covered_ms.max(part.covered_ms);
    total.weight_ms += part.weight_ms;
    total.sum += part.sum;
    total.count += part.count;
    total.values.extend(part.values);

    for bucket in part.buckets {
        match total.buckets.iter_mut().find(|total| total.up_to == bucket.up_to) {
            Some(total) => total.count += bucket.count,
            None => total.buckets.push(bucket),
        }
    }
}

impl Query {
    fn value(&self, part: &MetricPart) -> Option<f64> {
        let ratio = |sum: f64, of: f64| (of > 0.0).then(|| sum / of);
        let covered = part.covered_ms as f64;
        match (self.metric.kind, self.aggregation) {
            (Kind::Gauge, Aggregation::Sum) => ratio(part.sum, covered),
            (Kind::Gauge, Aggregation::Minimum) => Some(part.minimum),
            (Kind::Gauge, Aggregation::Maximum) => Some(part.maximum),
            (Kind::Gauge, Aggregation::Percentile) => nearest_rank(&part.values, self.percentile),
            (Kind::Gauge, _) => ratio(part.sum, part.weight_ms as f64),
            (Kind::Counter, Aggregation::Average) => ratio(part.sum, covered / 1_000.0),
            (Kind::Histogram, Aggregation::Average) => ratio(part.sum, part.count),
            (Kind::Histogram, Aggregation::Percentile) => histogram_percentile(part, self.percentile),
            (Kind::Counter | Kind::Histogram, _) => Some(part.sum),
        }
    }
}

/// The value that `percentile` percent of the values do not exceed.
fn nearest_rank(values: &[f64], percentile: f64) -> Option<f64> {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let rank = (percentile / 100.0 * sorted.len() as f64).ceil() as usize;
    sorted.get(rank.saturating_sub(1)).copied()
}

/// Estimates a percentile of a histogram by linear interpolation within its bucket. If the percentile is above the
/// highest finite bound, returns that bound.
fn histogram_percentile(part: &MetricPart, percentile: f64) -> Option<f64> {
    let mut buckets: Vec<_> = part.buckets.iter().map(|bucket| (bucket.up_to, bucket.count)).collect();
    buckets.sort_by(|one, other| one.0.total_cmp(&other.0));

    let rank = percentile / 100.0 * part.count;
    let mut from = 0.0;
    let mut below = 0.0;
    for (up_to, count) in buckets {
        if count >= rank && count > below {
            let ratio = (rank - below) / (count - below);
            return Some(if up_to.is_finite() { from + (up_to - from) * ratio } else { from });
        }
        from = up_to;
        below = count;
    }
    None
}

//! Computes one node's partial result of a query.

use std::collections::BTreeMap;

use hodei_proto::v1::{MetricAggregation as Aggregation, MetricBucket, MetricPart};
use hodei_state::ids::NodeId;

use super::{NODE, Query};
use crate::metrics::{
    history::{History, SAMPLE_INTERVAL, ms},
    series::Series,
    table::Kind,
};

/// Samples that are further apart have a gap between them.
const MAX_SAMPLE_GAP_MS: i64 = 120_000;

/// What a series says of its metric.
#[derive(Clone, Copy)]
enum Role {
    Gauge,
    /// A counter, or the sum of a histogram.
    Sum,
    /// How often something was measured.
    Count,
    /// How often it was at most this much.
    Bucket(f64),
}

/// Labels that stay apart, with their values.
type Labels = BTreeMap<String, String>;

/// A series that the question is about.
struct SelectedSeries {
    /// Its position among the values.
    at: usize,
    role: Role,
    /// The position of its labels among those that stay apart.
    group: usize,
    /// The number before the sample that is looked at.
    before: f64,
}

/// The parts of one step.
struct Step {
    number: u32,
    covered_ms: u64,
    /// By group. `None`: no sample.
    parts: Vec<Option<MetricPart>>,
}

impl Step {
    fn finish(mut self, groups: &BTreeMap<Labels, usize>) -> Vec<MetricPart> {
        let step = self.number;
        let covered_ms = self.covered_ms;
        let found = groups.iter().filter_map(|(labels, group)| Some((labels.clone(), self.parts[*group].take()?)));
        found.map(|(labels, part)| MetricPart { labels, step, covered_ms, ..part }).collect()
    }
}

/// The parts of the answer that `node` has samples for.
#[must_use]
pub fn parts(history: &History, node: NodeId, query: &Query) -> Vec<MetricPart> {
    let node = node.to_string();
    let mut groups = BTreeMap::new();
    let series = history.series().iter().enumerate();
    let mut wanted: Vec<_> = series.filter_map(|(at, series)| wanted(query, &node, at, series, &mut groups)).collect();
    let keep = query.aggregation == Aggregation::Percentile;
    let mut steps: Vec<Step> = Vec::new();
    let mut last = None;
    history.replay(|at, values| {
        let number = at.and_then(|at| query.step(at));
        // A sample stands for the time since the one before.
        let since = at.zip(last).map(|(at, last)| at - last).filter(|since| *since <= MAX_SAMPLE_GAP_MS);
        let span = since.unwrap_or(ms(SAMPLE_INTERVAL)).unsigned_abs();
        last = at.or(last);
        // Times only grow, so the sample belongs to the last step or begins a new one.
        if let Some(number) = number.filter(|number| steps.last().is_none_or(|step| step.number != *number)) {
            steps.push(Step { number, covered_ms: 0, parts: vec![None; groups.len()] });
        }
        let mut step = steps.last_mut().filter(|_| number.is_some());
        if let Some(step) = &mut step {
            step.covered_ms += span;
        }
        for wanted in &mut wanted {
            let value = values.get(wanted.at).copied().unwrap_or_default();
            if let Some(step) = step.as_mut().filter(|_| value.is_there) {
                wanted.add(step.parts[wanted.group].get_or_insert_default(), value.number, span, keep);
            }
            wanted.before = value.number;
        }
    });
    steps.into_iter().flat_map(|step| step.finish(&groups)).collect()
}

/// Whether the question is about a series, and what the series says. New labels are added to `groups`.
fn wanted(
    query: &Query,
    node: &str,
    at: usize,
    series: &Series,
    groups: &mut BTreeMap<Labels, usize>,
) -> Option<SelectedSeries> {
    let end = series.name.strip_prefix(&query.metric.full_name())?;
    let role = match (query.metric.kind, end) {
        (Kind::Gauge, "") => Role::Gauge,
        (Kind::Counter, "") | (Kind::Histogram, "_sum") => Role::Sum,
        (Kind::Histogram, "_count") => Role::Count,
        (Kind::Histogram, "_bucket") => Role::Bucket(series.labels.get("le")?.parse().ok()?),
        _ => return None,
    };
    let label = |name: &str| if name == NODE { Some(node) } else { series.labels.get(name).map(String::as_str) };
    if !query.only.iter().all(|(name, value)| label(name) == Some(value.as_str())) {
        return None;
    }
    let labels = query.by.iter().map(|name| (name.clone(), label(name).unwrap_or_default().to_owned())).collect();
    let next = groups.len();
    Some(SelectedSeries { at, role, group: *groups.entry(labels).or_insert(next), before: 0.0 })
}

impl SelectedSeries {
    fn add(&self, part: &mut MetricPart, number: f64, span: u64, keep: bool) {
        // A counter never falls while its process lives, and its samples live no longer.
        let increase = (number - self.before).max(0.0);
        match self.role {
            Role::Sum => part.sum += increase,
            Role::Count => part.count += increase,
            Role::Bucket(up_to) => match part.buckets.iter_mut().find(|bucket| bucket.up_to == up_to) {
                Some(bucket) => bucket.count += increase,
                None => part.buckets.push(MetricBucket { up_to, count: increase }),
            },
            Role::Gauge => {
                let is_first = part.weight_ms == 0;
                part.minimum = if is_first { number } else { part.minimum.min(number) };
                part.maximum = if is_first { number } else { part.maximum.max(number) };
                part.weight_ms += span;
                part.sum += number * span as f64;
                if keep {
                    part.values.push(number);
                }
            }
        }
    }
}

impl Query {
    /// The step that a sample belongs to. The sample stands for the time before it.
    fn step(&self, at_ms: i64) -> Option<u32> {
        let is_asked = at_ms > self.since_ms && at_ms <= self.until_ms;
        is_asked.then(|| u32::try_from((at_ms - self.since_ms - 1) / self.step_ms).ok())?
    }
}

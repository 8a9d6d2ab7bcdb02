//! Computes one node's partial result of a query.

use std::collections::BTreeMap;

use hodei_proto::v1::{MetricAggregation as Aggregation, MetricBucket, MetricPart};
use hodei_state::ids::NodeId;

use super::{NODE_LABEL, Query};
use crate::metrics::{
    history::{History, SAMPLE_INTERVAL, ms},
    series::Series,
    table::Kind,
};

/// A longer time between two samples counts as a gap in the history.
const MAX_SAMPLE_GAP_MS: i64 = 120_000;

/// What a series holds. A gauge or a counter is one series, and a histogram consists of several.
#[derive(Clone, Copy)]
enum Role {
    Gauge,
    /// A counter, or the sum of a histogram.
    Sum,
    /// The number of observations of a histogram.
    Count,
    /// The number of observations up to this bound.
    Bucket(f64),
}

/// The labels that a query groups by, with their values.
type Labels = BTreeMap<String, String>;

/// A series that matches the query.
struct SelectedSeries {
    /// The index of the series among the history's values.
    at: usize,
    role: Role,
    /// The index of the series' group.
    group: usize,
    /// The series' value in the previous sample.
    previous: f64,
}

/// The partial results for one time step.
struct StepParts {
    number: u32,
    covered_ms: u64,
    /// Indexed by group. `None` if the group has no sample in this step.
    parts: Vec<Option<MetricPart>>,
}

impl StepParts {
    fn finish(mut self, groups: &BTreeMap<Labels, usize>) -> Vec<MetricPart> {
        let step = self.number;
        let covered_ms = self.covered_ms;
        let sampled = groups.iter().filter_map(|(labels, group)| Some((labels.clone(), self.parts[*group].take()?)));
        sampled.map(|(labels, part)| MetricPart { labels, step, covered_ms, ..part }).collect()
    }
}

/// Computes the partial results of `node`: one for each step and group that has samples.
pub fn parts(history: &History, node: NodeId, query: &Query) -> Vec<MetricPart> {
    // Select the matching series. `groups` numbers the distinct label sets that the query groups them by.
    let node = node.to_string();
    let mut groups = BTreeMap::new();
    let series = history.series().iter().enumerate();
    let mut selected: Vec<_> =
        series.filter_map(|(at, series)| select(query, &node, at, series, &mut groups)).collect();
    let keeps_values = query.aggregation == Aggregation::Percentile;

    let mut steps: Vec<StepParts> = Vec::new();
    let mut previous_ms = None;
    history.replay(|at_ms, values| {
        let span_ms = sample_span_ms(at_ms, previous_ms);
        previous_ms = at_ms.or(previous_ms);

        if let Some(number) = at_ms.and_then(|at_ms| query.step(at_ms)) {
            // Times only grow, so the sample belongs to the last step or begins a new step.
            if steps.last().is_none_or(|step| step.number != number) {
                steps.push(StepParts { number, covered_ms: 0, parts: vec![None; groups.len()] });
            }
            let step = steps.last_mut().expect("the sample's step was added above");

            step.covered_ms += span_ms;
            for series in &selected {
                if let Some(value) = values.get(series.at).filter(|value| value.is_present) {
                    series.add(step.parts[series.group].get_or_insert_default(), value.number, span_ms, keeps_values);
                }
            }
        }

        // Even a sample outside of the query's time range is the baseline for the next increase.
        for series in &mut selected {
            series.previous = values.get(series.at).map_or(0.0, |value| value.number);
        }
    });

    steps.into_iter().flat_map(|step| step.finish(&groups)).collect()
}

/// The time that a sample covers: the time since the previous sample or, after a gap, one sample interval.
fn sample_span_ms(at_ms: Option<i64>, previous_ms: Option<i64>) -> u64 {
    let elapsed_ms = at_ms.zip(previous_ms).map(|(at_ms, previous_ms)| at_ms - previous_ms);
    elapsed_ms.filter(|elapsed_ms| *elapsed_ms <= MAX_SAMPLE_GAP_MS).unwrap_or(ms(SAMPLE_INTERVAL)).unsigned_abs()
}

/// Selects a series if it matches the query, and adds its group to `groups` if that is new.
fn select(
    query: &Query,
    node: &str,
    at: usize,
    series: &Series,
    groups: &mut BTreeMap<Labels, usize>,
) -> Option<SelectedSeries> {
    let suffix = series.name.strip_prefix(&query.metric.full_name())?;
    let role = match (query.metric.kind, suffix) {
        (Kind::Gauge, "") => Role::Gauge,
        (Kind::Counter, "") | (Kind::Histogram, "_sum") => Role::Sum,
        (Kind::Histogram, "_count") => Role::Count,
        (Kind::Histogram, "_bucket") => Role::Bucket(series.labels.get("le")?.parse().ok()?),
        _ => return None,
    };

    let label = |name: &str| if name == NODE_LABEL { Some(node) } else { series.labels.get(name).map(String::as_str) };
    if !query.filters.iter().all(|(name, value)| label(name) == Some(value.as_str())) {
        return None;
    }

    let labels = query.by.iter().map(|name| (name.clone(), label(name).unwrap_or_default().to_owned())).collect();
    let next = groups.len();
    Some(SelectedSeries { at, role, group: *groups.entry(labels).or_insert(next), previous: 0.0 })
}

impl SelectedSeries {
    fn add(&self, part: &mut MetricPart, number: f64, span_ms: u64, keeps_values: bool) {
        // Counter resets need no handling, because a restart also clears the history.
        let increase = (number - self.previous).max(0.0);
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
                part.weight_ms += span_ms;
                part.sum += number * span_ms as f64;
                if keeps_values {
                    part.values.push(number);
                }
            }
        }
    }
}

impl Query {
    /// The step that a sample belongs to. A sample covers the time before it, so steps include their end, not their
    /// start.
    fn step(&self, at_ms: i64) -> Option<u32> {
        let is_asked = at_ms > self.since_ms && at_ms <= self.until_ms;
        is_asked.then(|| u32::try_from((at_ms - self.since_ms - 1) / self.step_ms).ok())?
    }
}

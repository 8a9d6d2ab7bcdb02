use super::*;
use crate::metrics::history::History;

const MINUTE: i64 = 60_000;

fn query(metric: &str, aggregation: Aggregation, by: &[&str]) -> MetricQuery {
    MetricQuery {
        metric: metric.to_owned(),
        by: by.iter().map(|label| (*label).to_owned()).collect(),
        since_ms: 10 * MINUTE,
        until_ms: 13 * MINUTE,
        aggregation: aggregation.into(),
        percentile: if aggregation == Aggregation::Percentile { 50.0 } else { 0.0 },
        ..MetricQuery::default()
    }
}

/// A node that exports what `text` says of each time from the tenth minute on, for as long as that is something.
fn node(text: impl Fn(i64) -> Option<String>) -> History {
    let mut history = History::default();
    for at in (1..=18).map(|step| 10 * MINUTE + step * 10_000) {
        if let Some(text) = text(at - 10 * MINUTE) {
            history.add(at, &text);
        }
    }
    history
}

/// The answer with steps of a minute, as `labels: values`.
fn ask(query: MetricQuery, nodes: &[&History]) -> Vec<String> {
    let query = Query::with_steps(Some(query), 60_000, 0).unwrap();
    let parts = nodes.iter().zip(1..).flat_map(|(history, node)| parts(history, node, &query));
    let values = combine(&query, parts.collect::<Vec<_>>());
    let shown = values.into_iter().map(|(labels, values)| {
        let labels: Vec<_> = labels.into_values().collect();
        let values: Vec<_> = values.iter().map(|value| value.map_or("-".to_owned(), |v| v.to_string())).collect();
        format!("{}: {}", labels.join(","), values.join(" "))
    });
    shown.collect()
}

#[test]
fn a_gauge_is_averaged_over_time_and_gaps_stay() {
    let node = node(|at| {
        (at <= MINUTE || at > 2 * MINUTE).then(|| format!("hodei_jobs{{state=\"running\"}} {}\n", at / MINUTE))
    });
    // The last sample of the first minute is already a 1.
    assert_eq!(ask(query("hodei_jobs", Aggregation::Maximum, &[]), &[&node]), ["running: 1 - 3"]);
    assert_eq!(ask(query("hodei_jobs", Aggregation::Minimum, &[]), &[&node]), ["running: 0 - 2"]);
    assert_eq!(ask(query("hodei_jobs", Aggregation::Percentile, &[]), &[&node]), ["running: 0 - 2"]);
}

#[test]
fn a_new_leader_takes_over_without_counting_twice() {
    let text = |at: i64| format!("hodei_jobs_ended_total{{state=\"failed\",reason=\"exited\"}} {}\n", at / 10_000);
    let jobs = |at| text(at) + "hodei_jobs{state=\"running\"} 4\n";
    // The first node leads for a minute and a half, then the second one, which begins to count there.
    let first = node(|at| Some(if at <= 90_000 { jobs(at) } else { String::new() }));
    let second = node(|at| Some(if at > 90_000 { jobs(at - 90_000) } else { String::new() }));
    let nodes = [&first, &second];
    let ended = "hodei_jobs_ended_total";
    assert_eq!(ask(query(ended, Aggregation::Unspecified, &[]), &nodes), ["failed: 6 6 6"]);
    assert_eq!(ask(query(ended, Aggregation::Average, &["none"]), &nodes), [": 0.1 0.1 0.1"]);
    assert_eq!(ask(query(ended, Aggregation::Sum, &["node"]), &nodes), ["1: 6 3 0", "2: 0 3 6"]);
    assert_eq!(ask(query("hodei_jobs", Aggregation::Unspecified, &[]), &nodes), ["running: 4 4 4"]);
    assert_eq!(ask(query("hodei_jobs", Aggregation::Sum, &[]), &nodes), ["running: 4 4 4"]);
}

#[test]
fn gauges_of_all_nodes_can_be_added_or_compared() {
    let free = |bytes| node(move |_| Some(format!("hodei_disk_free_bytes {bytes}\n")));
    let one = free(100);
    let other = free(300);
    let ask = |aggregation| ask(query("hodei_disk_free_bytes", aggregation, &[]), &[&one, &other]);
    assert_eq!(ask(Aggregation::Sum), [": 400 400 400"]);
    assert_eq!(ask(Aggregation::Average), [": 200 200 200"]);
    assert_eq!(ask(Aggregation::Minimum), [": 100 100 100"]);
}

#[test]
fn a_histogram_has_an_average_and_percentiles() {
    let name = "hodei_fsync_seconds";
    // In each ten seconds, one sync takes up to 4 ms, and another one up to 8 ms.
    let node = node(|at| {
        let n = at / 10_000;
        let bucket = |le, count| format!("{name}_bucket{{le=\"{le}\"}} {count}\n");
        let buckets = bucket("0.004", n) + &bucket("0.008", 2 * n) + &bucket("+Inf", 2 * n);
        Some(format!("{buckets}{name}_sum {}\n{name}_count {}\n", n as f64 / 64.0, 2 * n))
    });
    assert_eq!(ask(query(name, Aggregation::Average, &[]), &[&node]), [": 0.0078125 0.0078125 0.0078125"]);
    assert_eq!(ask(query(name, Aggregation::Percentile, &[]), &[&node, &node]), [": 0.004 0.004 0.004"]);
}

#[test]
fn bad_questions_name_the_field() {
    let bad = |change: &dyn Fn(&mut MetricQuery), step| {
        let mut query = query("hodei_jobs_ended_total", Aggregation::Sum, &[]);
        change(&mut query);
        let status = Query::with_steps(Some(query), step, 0).unwrap_err();
        status.message().to_owned()
    };
    assert!(bad(&|query| query.metric = "jobs".into(), 0).contains("metric"));
    assert!(bad(&|query| query.since_ms = query.until_ms, 0).contains("since"));
    assert!(bad(&|query| query.by = vec!["worker".into()], 0).contains("by"));
    assert!(bad(&|query| drop(query.r#where.insert("job".into(), "1".into())), 0).contains("where"));
    assert!(bad(&|query| query.set_aggregation(Aggregation::Maximum), 0).contains("aggregation"));
    assert!(bad(&|query| query.percentile = 5.0, 0).contains("percentile"));
    assert!(bad(&|_| {}, 9_999).contains("step"));
}

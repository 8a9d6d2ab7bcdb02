//! Reports on a soak, which is a series of runs: a page of figures (`report.md`) with a picture, and the counts for
//! `cluster-tests/system/reliability/counts.sh`.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Write as _,
    fs, io,
    path::Path,
};

use super::{summary::Summary, timeline::picture};
use crate::nemesis::{self, Class};

pub fn kinds(summaries: &[Summary]) -> BTreeSet<&str> {
    summaries.iter().flat_map(|run| &run.faults).map(|span| span.kind.as_str()).collect()
}

/// The counts of these runs, as lines for `cluster-tests/system/reliability/counts.sh`.
pub fn count_lines(summaries: &[Summary]) -> Vec<String> {
    let mut lines = Vec::new();

    // Faults and promises are listed by name, so that the script can count the distinct ones of several soaks.
    for name in kinds(summaries) {
        let class = nemesis::kinds().find(|kind| kind.name == name).map(|kind| kind.class);
        let label = if class == Some(Class::Points) { "failpoints" } else { "kinds of fault" };
        lines.push(format!("count: {label}: {name}"));
    }
    let mut promises: BTreeSet<&str> = summaries.iter().flat_map(|run| run.promises.iter().copied()).collect();
    // The checker `coverage` has the placeholder `run`, which is not a promise of the product.
    promises.remove("run");
    lines.extend(promises.iter().map(|name| format!("count: promises judged: {name}")));

    let sum = |field: fn(&Summary) -> usize| summaries.iter().map(field).sum::<usize>();
    let power_cuts = summaries.iter().flat_map(|run| &run.faults).filter(|span| span.kind.starts_with("power_"));

    let counts = [
        ("runs under faults", summaries.len()),
        ("valid runs in a row", streak(summaries)),
        ("runs that were not valid", sum(|run| usize::from(!run.valid))),
        ("jobs under faults", sum(|run| run.jobs)),
        ("further attempts witnessed", sum(|run| run.retried_attempts)),
        ("attempts in reused processes", sum(|run| run.reused_processes)),
        ("tokens raced across a cut", sum(|run| run.raced_tokens)),
        ("power cuts", power_cuts.map(|span| span.nodes).sum()),
        ("violations of S1-S20", sum(|run| run.violations)),
        ("acknowledged writes lost", sum(|run| run.lost)),
    ];
    lines.extend(counts.map(|(label, count)| format!("count: {label}: {count}")));
    lines
}

/// The largest number of consecutive runs that were all valid.
fn streak(summaries: &[Summary]) -> usize {
    summaries.split(|run| !run.valid).map(<[Summary]>::len).max().unwrap_or(0)
}

/// Writes `report.md` and `timeline.svg`.
pub fn write(to: &Path, summaries: &[Summary]) -> io::Result<()> {
    fs::create_dir_all(to)?;
    fs::write(to.join("report.md"), page(summaries))?;
    fs::write(to.join("timeline.svg"), picture(summaries))
}

fn page(summaries: &[Summary]) -> String {
    let sum = |field: fn(&Summary) -> usize| summaries.iter().map(field).sum::<usize>();
    let mut page = format!(
        "# Soak\n\n{} runs, {} not valid; {} violations. {} operations ended well, {} certainly failed, {} are of unknown outcome; {} jobs \
         accepted; {} changes of leader.\n\n",
        summaries.len(),
        sum(|run| usize::from(!run.valid)),
        sum(|run| run.violations),
        sum(|run| run.outcomes[0]),
        sum(|run| run.outcomes[1]),
        sum(|run| run.outcomes[2]),
        sum(|run| run.jobs),
        sum(|run| run.leader_changes),
    );
    for run in summaries.iter().filter(|run| !run.valid) {
        let _ = writeln!(page, "- seed {}: {}", run.seed, run.failed_checkers.join(", "));
    }

    write_fault_table(&mut page, summaries);
    page.push_str("\n![accepted writes and faults over time](timeline.svg)\n");
    page
}

/// Appends a row for each kind of fault: how long it stopped writes, and how soon they resumed.
fn write_fault_table(page: &mut String, summaries: &[Summary]) {
    let mut kinds: BTreeMap<&str, [Vec<u64>; 2]> = BTreeMap::new();
    for span in summaries.iter().flat_map(|run| &run.faults) {
        let [pauses, recoveries] = kinds.entry(&span.kind).or_default();
        pauses.push(span.pause_ms);
        recoveries.extend(span.recovery_ms);
    }

    let count: usize = kinds.values().map(|[pauses, _]| pauses.len()).sum();
    let _ = write!(
        page,
        "\n{count} faults of {} kinds. Beside each, the longest time without an accepted write from its beginning to five \
         seconds after its end, and the time from its end to the next accepted write; other faults at the same time may have \
         caused either.\n\n| fault | times | without, median ms | longest ms | back, median ms | longest ms |\n\
         | --- | ---: | ---: | ---: | ---: | ---: |\n",
        kinds.len(),
    );

    // Formats the median and the maximum as two cells of the table.
    let median_and_longest = |mut times: Vec<u64>| {
        times.sort_unstable();
        let [median, longest] =
            [times.get(times.len() / 2), times.last()].map(|ms| ms.map_or("-".to_owned(), u64::to_string));
        format!("{median} | {longest}")
    };
    for (kind, [pauses, recoveries]) in kinds {
        let _ = writeln!(
            page,
            "| {kind} | {} | {} | {} |",
            pauses.len(),
            median_and_longest(pauses),
            median_and_longest(recoveries)
        );
    }
}

#[cfg(test)]
mod tests {
    use super::{super::summary::FaultSpan, *};

    #[test]
    fn a_page_and_a_picture_name_every_kind_and_every_bad_seed() {
        let span = |kind: &str| FaultSpan {
            kind: kind.to_owned(),
            from: 1.0,
            to: 2.5,
            pause_ms: 700,
            recovery_ms: Some(90),
            nodes: 2,
        };

        let run = |seed, valid| Summary {
            seed,
            valid,
            failed_checkers: if valid { Vec::new() } else { vec!["set"] },
            violations: usize::from(!valid),
            lost: 0,
            promises: BTreeSet::from(["S1", "L8"]),
            outcomes: [10, 2, 1],
            jobs: 7,
            retried_attempts: 1,
            reused_processes: 1,
            leader_changes: 1,
            raced_tokens: 1,
            faults: vec![span("kill_leader"), span("halves"), span("power_all"), span("vote::after-save")],
            writes: vec![3, 0, 4],
        };

        let runs = [run(1, true), run(2, false)];
        let page = page(&runs);
        let picture = picture(&runs);
        assert!(page.contains("2 runs, 1 not valid; 1 violations. 20 operations ended well"), "{page}");
        assert!(page.contains("- seed 2: set") && page.contains("| kill_leader | 2 | 700 | 700 | 90 | 90 |"), "{page}");
        assert!(picture.contains("seed 2: set") && picture.matches("halves").count() == 2, "{picture}");

        // A run without a history interrupts a streak of valid runs.
        let without_history = || Summary::without_evidence(3, "run");
        assert_eq!(
            [
                streak(&[]),
                streak(&[without_history()]),
                streak(&[run(1, true), run(2, true), without_history(), run(4, true)])
            ],
            [0, 0, 2]
        );

        let lines = count_lines(&runs);
        let expected = [
            "valid runs in a row: 1",
            "kinds of fault: halves",
            "failpoints: vote::after-save",
            "promises judged: L8",
            "power cuts: 4",
            "violations of S1-S20: 1",
        ];
        assert!(expected.iter().all(|count| lines.contains(&format!("count: {count}"))), "{lines:?}");
    }
}

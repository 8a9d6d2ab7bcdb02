//! Tests the report of one run, on small histories.

use std::{fs, path::Path};

use serde_json::{Value, json};

use super::{Page, REPORT_FILE, Setup};
use crate::{
    check::{
        CHECKERS, Finding, Reports, Verdict, check_all,
        wgl::{self, Role},
    },
    history::Evidence,
    report::{
        anomaly, latency,
        leader::{self, State, Stretch},
        rules,
        time_axis::TimeAxis,
    },
};

const MILLISECOND: u64 = 1_000_000;

fn known_history(name: &str) -> Evidence {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/faults/known_bad/wgl");
    Evidence::read(&dir.join(name).with_extension("jsonl")).unwrap()
}

fn history(records: impl IntoIterator<Item = Value>) -> Evidence {
    Evidence::of(records.into_iter().map(|record| serde_json::from_value(record).unwrap()).collect()).unwrap()
}

/// The page, and whether it calls the run valid.
fn render(evidence: &Evidence, reports: &Reports, setup: &Setup) -> (String, bool) {
    let dir = tempfile::tempdir().unwrap();
    let page = Page::new(evidence, reports, setup);
    page.write(dir.path()).unwrap();
    (fs::read_to_string(dir.path().join(REPORT_FILE)).unwrap(), page.is_valid())
}

/// The reports of the checkers `wgl` and `damage`, of which only the first has something to judge.
fn two_reports(evidence: &Evidence) -> Reports {
    let mut reports = check_all(evidence);
    reports.0.retain(|report| ["wgl", "damage"].contains(&report.name));
    reports
}

fn row<'a>(html: &'a str, checker: &str) -> &'a str {
    html.lines().find(|line| line.starts_with(&format!("<tr><td><code>{checker}<"))).unwrap()
}

#[test]
fn every_checker_has_a_rule() {
    for checker in CHECKERS {
        assert!(!rules::of(checker.name).text.is_empty(), "report/rules.rs lacks {}", checker.name);
    }
}

#[test]
fn a_checker_that_judged_nothing_does_not_pass() {
    let evidence = known_history("good_slow_write_comes_last");
    let mut reports = two_reports(&evidence);

    let (html, is_valid) = render(&evidence, &reports, &Setup::default());
    assert!(is_valid && !html.contains("Not linearizable"), "{html}");
    assert!(row(&html, "wgl").contains("<b>valid</b>"), "{html}");
    assert!(row(&html, "damage").contains("<b>not judged</b>"), "{html}");

    reports.0.retain(|report| report.judged == 0);
    assert!(!render(&evidence, &reports, &Setup::default()).1);
}

#[test]
fn only_a_small_delay_of_real_nodes_is_excused() {
    let evidence = known_history("good_slow_write_comes_last");
    let simulated = Setup { simulated_because: Some("of a test".to_owned()), ..Setup::default() };
    let judge = |verdict, is_delay, setup: &Setup| {
        let mut reports = two_reports(&evidence);
        reports.0[0].findings.push(Finding { verdict, text: "<late>".to_owned(), is_delay });
        let (html, is_valid) = render(&evidence, &reports, setup);
        assert!(row(&html, "wgl").contains("<li>&lt;late&gt;</li>"), "{html}");
        is_valid
    };

    assert_eq!(judge(Verdict::Invalid, true, &Setup::default()), !crate::timing::is_enforced());
    assert!(!judge(Verdict::Invalid, true, &simulated));
    assert!(!judge(Verdict::Invalid, false, &Setup::default()));
    assert!(!judge(Verdict::Unknown, false, &Setup::default()));
}

#[test]
fn the_page_says_what_ran_and_how_to_repeat_it() {
    let evidence = history([json!({"t_ns": 0, "type": "note", "f": "run", "val": {"seed": 7}})]);
    let reports = check_all(&evidence);

    let (html, _) = render(&evidence, &reports, &Setup::default());
    assert!(html.contains("real nodes") && html.contains("<code>scripts/jepsen.sh --seed 7</code>"), "{html}");

    let setup = Setup { bug: Some("a-bug".to_owned()), simulated_because: Some("ip is missing".to_owned()) };
    let (html, _) = render(&evidence, &reports, &setup);
    assert!(!html.contains("real nodes") && html.contains("because ip is missing"), "{html}");
    assert!(html.contains("<code>scripts/jepsen.sh --seed 7 --bug a-bug --simulate</code>"), "{html}");
}

#[test]
fn a_write_that_is_applied_twice_is_drawn_and_explained() {
    let evidence = known_history("write_applied_twice");
    let [example] = &wgl::counterexamples(&evidence)[..] else { panic!("one register is not linearizable") };

    let roles: Vec<_> = example.operations.iter().map(|op| op.role).collect();
    assert_eq!(roles, [Role::Cited, Role::Cited, Role::Cited, Role::Culprit]);
    assert_eq!(
        example.reason,
        "No order that agrees with real time and the other answers allows client 1's “read as 1”. The answer had to be 2. \
         Only client 1's “set to 1” wrote the value that was read, and it had taken effect when client 2's “read as 1” returned. \
         After that, client 2's “set to 2” began and returned before the read began. So the write took effect twice, or the read \
         was stale."
    );

    let (html, is_valid) = render(&evidence, &two_reports(&evidence), &Setup::default());
    assert!(!is_valid && html.contains(&example.reason), "{html}");
    assert!([">client 1<", ">client 2<", ">set to 2<"].iter().all(|label| html.contains(label)), "{html}");
}

#[test]
fn exactly_the_histories_that_wgl_rejects_have_a_counterexample() {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/faults/known_bad/wgl");
    for file in fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()) {
        let evidence = Evidence::read(&file).unwrap();
        let findings = two_reports(&evidence).0.remove(0).findings;
        let rejected = findings.iter().filter(|finding| finding.verdict == Verdict::Invalid).count();
        assert_eq!(wgl::counterexamples(&evidence).len(), rejected, "{}", file.display());
    }
}

#[test]
fn bars_overlap_if_their_operations_did() {
    let examples = wgl::counterexamples(&known_history("write_applied_twice"));
    let ops: Vec<_> = examples[0].operations.iter().collect();
    let bars = anomaly::bars(&ops);

    for (one, [_, right]) in ops.iter().zip(&bars) {
        for (other, [left, _]) in ops.iter().zip(&bars) {
            assert_eq!(one.to_ns.unwrap() < other.from_ns, right < left, "{one}, {other}");
        }
    }
}

#[test]
fn latency_has_a_logarithmic_axis_and_a_series_for_each_outcome() {
    let operation = |proc: u32, outcome: &str, milliseconds: u64| {
        let record = |t_ns, kind| json!({"t_ns": t_ns, "proc": proc, "type": kind, "f": "revoke"});
        [record(0, "invoke"), record(milliseconds * MILLISECOND, outcome)]
    };
    let fault = |t_ns: u64, phase: &str| json!({"t_ns": t_ns, "type": "note", "f": "fault", "key": "1", "val": {"kind": "halves", "phase": phase}});
    let operations = [operation(1, "ok", 10), operation(2, "fail", 100), operation(3, "info", 1_000)];
    let evidence =
        history(operations.into_iter().flatten().chain([fault(0, "begin"), fault(500 * MILLISECOND, "end")]));
    let svg = latency::plot(&evidence, &TimeAxis::of(&evidence));

    // The axis runs from 1 ms at 365 to 1 s at 85, and the band covers half of the 900 pixels.
    let dots = ["M70 272h0\" stroke=\"#4d94d6", "M70 178h0\" stroke=\"#d6246e", "M70 86h0\" stroke=\"#e08600"];
    let labels = [">1 ms<", ">1 s<", ">ok (1)<", ">halves<", ">partition<"];
    for expected in dots.into_iter().chain(labels).chain(["M70.0 85.0h450.0"]) {
        assert!(svg.contains(expected), "{expected}: {svg}");
    }
}

#[test]
fn a_lane_has_a_gap_while_its_node_is_silent() {
    let poll = |(milliseconds, leader): (u64, Option<u64>)| {
        let status = json!({"term": 2, "leader": leader});
        json!({"t_ns": milliseconds * MILLISECOND, "type": "note", "f": "poll", "node": 1, "val": status})
    };
    let evidence = history([(0, Some(1)), (100, Some(1)), (200, None), (5_000, Some(2)), (5_100, Some(2))].map(poll));

    let stretch = |state, from: u64, to: u64| Stretch { state, from_ns: from * MILLISECOND, to_ns: to * MILLISECOND };
    let expected = [
        stretch(State::Leader { term: 2 }, 0, 200),
        stretch(State::Leaderless, 200, 200),
        stretch(State::Follower, 5_000, 5_100),
    ];
    assert_eq!(leader::lanes(&evidence)[&1], expected);
}

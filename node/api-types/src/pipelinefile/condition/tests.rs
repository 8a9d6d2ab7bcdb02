use std::collections::BTreeMap;

use hodei_state::template::Edition;
use proptest::prelude::*;
use serde_json::json;

use crate::pipelinefile::{Plan, RunWhen, parse, parse_stored};

fn file(condition: &str) -> String {
    let params = json!({
        "stage": { "default": "dev" }, "odd": { "default": "a' || b == b" }, "dry": { "type": "bool", "default": true },
        "n": { "type": "int", "default": "09" }, "wait": { "type": "duration", "default": "1h" },
    });
    let jobs = json!({ "a": { "run": "x" }, "b": { "run": "x", "depends_on": "a", "if": condition } });
    json!({ "name": "p", "params": params, "jobs": jobs }).to_string()
}

/// Whether the last job runs if the job `a` wrote `v=10`.
fn runs(plan: &Plan) -> Result<bool, String> {
    let job = plan.jobs.last().unwrap();
    let written = |_, key: &str| (key == "v").then_some("10");
    let compared = job.comparisons.iter().all(|one| one.evaluate(written(one.job, &one.key)).unwrap());
    Ok(job.when != RunWhen::Never && compared && job.condition.as_ref().map_or(Ok(true), |it| it.evaluate(&written))?)
}

fn plan(condition: &str) -> Result<Plan, String> {
    parse(&file(condition), &BTreeMap::new()).map_err(|bad| bad.to_string())
}

#[test]
fn a_condition_means_what_it_says() {
    for (condition, expected) in [
        ("${params.stage} != dev && ${params.dry} != true", false),
        ("${params.stage}==dev||${params.stage}==test&&${params.n}<0", true),
        ("always && (${params.stage} != dev)", false),
        ("${params.n} == 9 && ${params.wait} == 60m && ${params.wait} < 2h", true),
        ("${params.dry} && !(${params.n} >= 10)", true),
        ("!${params.dry}", false),
        ("${params.odd} == \"a' || b == b\"", true),
        ("'${params.odd}' == a", false),
        ("'${params.stage} x' == 'dev x'", true),
        ("${a.v} == 010", false),
        ("${a.v} > ${params.n} && 11 > ${a.v}", true),
        ("${a.v} == 10 || ${a.missing} == 1", true),
        ("${a.missing:-(1)} == '(1)'", true),
    ] {
        assert_eq!(plan(condition).and_then(|plan| runs(&plan)), Ok(expected), "{condition}");
    }
    assert_eq!(plan("failure && ${a.v} > 1").unwrap().jobs[1].when, RunWhen::Failure);
    assert_eq!(plan("${a.v} == 1 && !(${a.w} == 2)").unwrap().jobs[1].condition, None, "level 3 can decide it");
}

#[test]
fn what_is_not_understood_is_refused() {
    for (condition, expected) in [
        ("${{ params.stage != 'dev' }}", "a reference such as"),
        ("${stage} != dev", "a reference such as"),
        ("${params.dry} != True", "true or false, but it is \"True\""),
        ("${params.stage} == dev or test", "&&, || and ! instead"),
        ("${params.stage} == dev || test", "success, failure, always or a comparison"),
        ("${params.stage} = dev", "&&, || or the end at `= dev`"),
        ("${params.stage} === dev", "a value at `= dev`"),
        ("${params.stage} ==", "a value at the end"),
        ("${params.stage} == 'dev", "a closing '"),
        ("(${params.stage} == dev", "&&, || or ) at the end"),
        ("!${params.stage} == dev", "parentheses after !"),
        ("${params.stage} < 1", "an integer"),
        ("${a.v} >= 1.5", "an integer"),
        ("${params.n} == ${params.wait}", "parameters of the same type"),
        ("failure || ${params.dry}", "failure outside of || and !"),
        (&"(".repeat(1_000), "at most 16 levels"),
    ] {
        let said = plan(condition).unwrap_err();
        assert!(said.starts_with(&format!("jobs.b.if: expected {expected}")), "{condition}: {said}");
    }
}

#[test]
fn a_stored_file_keeps_running_but_a_wrong_value_is_refused() {
    let stored = |condition| {
        runs(&parse_stored(&file(condition), &BTreeMap::new(), Edition::Release3).map_err(|bad| bad.to_string())?)
    };
    assert_eq!(stored("${params.dry} != True"), Ok(true));
    assert_eq!(stored("${a.v} != it's"), Ok(true));
    assert!(stored("${params.stage} > 1 && ${params.n} != 1").is_err());
}

/// A random expression, and its value.
fn expression() -> impl Strategy<Value = (String, bool)> {
    let leaf =
        (any::<bool>(), 0..6_usize, 8..12_i64, any::<bool>()).prop_map(|(is_param, operator, other, is_swapped)| {
            let (name, value) = if is_param { ("${params.n}", 9) } else { ("${a.v}", 10) };
            let mut sides = [(name.to_owned(), value), (other.to_string(), other)];
            sides.rotate_left(usize::from(is_swapped));
            let [(left, a), (right, b)] = sides;
            let (symbol, holds) =
                [("==", a == b), ("!=", a != b), ("<", a < b), ("<=", a <= b), (">", a > b), (">=", a >= b)][operator];
            (format!("{left} {symbol} {right}"), holds)
        });
    leaf.prop_recursive(3, 12, 2, |inner| {
        prop_oneof![
            inner.clone().prop_map(|(text, holds)| (format!("!({text})"), !holds)),
            (inner.clone(), inner.clone()).prop_map(|(a, b)| (format!("{} && {}", a.0, b.0), a.1 && b.1)),
            (inner.clone(), inner).prop_map(|(a, b)| (format!("({} || {})", a.0, b.0), a.1 || b.1)),
        ]
    })
}

proptest! {
    #[test]
    fn a_run_and_its_retry_agree_with_the_expression((text, holds) in expression()) {
        let plan = plan(&text).unwrap();
        prop_assert_eq!(runs(&plan), Ok(holds));
        let done = [("a".to_owned(), [("v".to_owned(), "10".to_owned())].into())].into();
        let job = plan.without_done(&done).jobs.remove(0);
        let rest = job.condition.as_ref().map_or(Ok(true), |condition| condition.evaluate(&|_, _| None));
        prop_assert_eq!(rest.map(|rest| rest && job.when != RunWhen::Never), Ok(holds));
    }
}

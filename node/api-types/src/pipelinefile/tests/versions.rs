//! What a new file may not have, what stored files keep, and the keys for a CI. The model has the rules for failures and
//! retries.

use super::*;

fn file(jobs: &str) -> String {
    let params = "params.branch = {type = 'string', default = 'release/1'}
        params.site = {type = 'string', one_of = ['eu', 'us'], default = 'eu'}";
    format!("name = 'p'\n{params}\n{jobs}")
}

/// The plan of a file that release 0.8.0 has stored.
fn stored(jobs: &str) -> Plan {
    parse_stored(&file(jobs), &BTreeMap::new(), Edition::Release8).unwrap()
}

#[test]
fn only_a_stored_file_may_have_version_1() {
    let version = |key: &str| read(&file(&format!("{key}\njobs.a.run = 'x'"))).map(|plan| plan.version).ok();
    assert_eq!(["", "version = 2"].map(version), [Some(Version::Second); 2]);
    assert_eq!(["version = 1", "version = 3"].map(version), [None; 2]);

    let version = |key: &str| stored(&format!("{key}\njobs.a.run = 'x'")).version;
    assert_eq!(["", "version = 1", "version = 2"].map(version), [Version::First, Version::First, Version::Second]);
}

#[test]
fn what_a_new_file_may_not_have_is_a_difference_in_a_stored_one() {
    for (keys, field) in [
        ("run = 'x', if = '${params.branch} != release/*'", "jobs.a.if"),
        ("run = 'x', if = '${params.site} == EU'", "jobs.a.if"),
        ("run = 'x', if = '${params.branch} != [main, master]'", "jobs.a.if"),
        ("run = 'x', if = '${params.branch} != $MAIN'", "jobs.a.if"),
        ("run = 'x', if = '${params.branch} != main dev'", "jobs.a.if"),
        ("run = 'x', if = 'failure'", "jobs.a.if"),
        ("run = 'deploy ${params.site}'", "jobs.a.run"),
    ] {
        let jobs = format!("jobs.a = {{{keys}}}");
        assert!(read(&file(&jobs)).unwrap_err().to_string().contains(field), "{keys}");

        let Plan { difference, warnings, .. } = stored(&jobs);
        assert!(difference.unwrap().starts_with(field) && warnings.is_empty(), "{keys}");
    }
    assert_eq!(
        script(&stored("jobs.a.run = '${params.site}'").jobs[0]),
        "${params.site}",
        "a value never becomes code"
    );

    let mistyped = read(&file("jobs.a = {run = 'x', matrix.os = ['linux'], if = '${matrix.os} != linx'}"));
    assert_eq!(mistyped.unwrap().warnings, ["jobs.a.if: matrix.os is never linx"]);
}

#[test]
fn a_stored_file_has_a_difference_only_if_it_would_run_differently() {
    let difference = |second: &str, third: &str| {
        let jobs = format!("jobs.a.run = 'x'\njobs.b = {{run = 'x', depends_on = 'a', {second}}}");
        stored(&format!("{jobs}\njobs.c = {{run = 'x', depends_on = {third}}}")).difference.unwrap_or_default()
    };
    assert_eq!(difference("if = 'always'", "'b'"), "c runs if a fails and b succeeds");
    assert_eq!(difference("if = 'failure'", "'b'"), "c also runs if the failure handler b is skipped");
    assert!(difference("allow_failure = true", "'b'").contains("keeps the old result of c"));
    assert_eq!(difference("if = 'always'", "['a', 'b']") + &difference("if = 'success'", "'b'"), "");
}

#[test]
fn matches_takes_a_pattern() {
    let runs = |condition: &str| {
        let plan = read(&file(&format!("jobs.a = {{run = 'x', if = {condition:?}}}"))).unwrap();
        plan.jobs[0].when != RunWhen::Never
    };
    assert!(runs("${params.branch} matches 'release/*'") && runs("!(${params.branch} matches 'release')"));
    assert!(!runs("${params.branch} matches '*/2'") && !runs("${params.branch} == 'release/*'"));
    for (pattern, is_ok) in [("main|next", false), ("release/.*", false), ("v.+", false), ("v1.*", true)] {
        let job = format!(r#"jobs.a = {{run = 'x', if = "${{params.branch}} matches '{pattern}'"}}"#);
        assert_eq!(read(&file(&job)).is_ok(), is_ok, "{pattern}");
    }
}

#[test]
fn anchors_may_stand_under_keys_of_their_own_and_names_take_parameters() {
    let file = "name: ci-${params.branch}
params: {branch: {type: string, default: feature/x}}
labels: {branch: '${params.branch}'}
x-common: &common {run: make, timeout: 1h}
jobs: {a: *common}";
    let plan = read(file).unwrap();
    assert_eq!((plan.name.as_str(), &plan.labels), ("ci-feature/x", &map(&[("branch", "feature/x")])));
    assert_eq!((plan.jobs[0].spec.timeout_ms, plan.feature_level()), (3_600_000, 5));
    assert!(read(&file.replace("x-common", "common")).is_err());
}

#[test]
fn undoes_names_jobs_of_the_file() {
    let plan = |undoes: &str| {
        read(&file(&format!("jobs.a = {{run = 'x', matrix.n = [1, 2]}}\njobs.b = {{run = 'x', undoes = {undoes}}}")))
    };
    assert_eq!(plan("['a', 'a/2']").unwrap().jobs[2].undoes, Some(vec![0..2, 1..2]));
    assert_eq!(plan("[]").unwrap().jobs[2].undoes, Some(Vec::new()));
    assert_eq!(plan("[]").unwrap().feature_level(), SECOND_VERSION_LEVEL);
    assert!(plan("['c']").unwrap_err().to_string().contains("jobs.b.undoes[0]"));
}

//! What version 2 refuses, the warnings without it, and the keys for a CI. The model has the rules for failures and
//! retries.

use super::*;

fn in_version(version: &str, jobs: &str) -> Result<Plan, JobFileError> {
    let params = "params.branch = {type = 'string', default = 'release/1'}
        params.site = {type = 'string', one_of = ['eu', 'us'], default = 'eu'}";
    read(&format!("{version}\nname = 'p'\n{params}\n{jobs}"))
}

#[test]
fn what_version_2_refuses_is_a_warning_without_it() {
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
        assert!(in_version("version = 2", &jobs).unwrap_err().to_string().contains(field), "{keys}");
        let warnings = in_version("", &jobs).unwrap().warnings;
        assert!(matches!(&warnings[..], [one] if one.starts_with(field) && one.contains("version")), "{warnings:?}");
    }
    let mistyped =
        in_version("version = 2", "jobs.a = {run = 'x', matrix.os = ['linux'], if = '${matrix.os} != linx'}");
    assert_eq!(mistyped.unwrap().warnings, ["jobs.a.if: matrix.os is never linx"]);
    assert!(in_version("version = 3", "jobs.a.run = 'x'").unwrap_err().to_string().contains("version"));
}

#[test]
fn a_warning_comes_only_where_the_versions_would_differ() {
    let warnings = |second: &str, third: &str| {
        let jobs = format!("jobs.a.run = 'x'\njobs.b = {{run = 'x', depends_on = 'a', {second}}}");
        in_version("", &format!("{jobs}\njobs.c = {{run = 'x', depends_on = {third}}}")).unwrap().warnings.concat()
    };
    assert!(warnings("if = 'always'", "'b'").contains("c runs if a fails and b succeeds"));
    assert!(warnings("if = 'failure'", "'b'").contains("c also runs if the failure handler b is skipped"));
    assert!(warnings("allow_failure = true", "'b'").contains("keeps the old result of c"));
    assert_eq!(warnings("if = 'always'", "['a', 'b']") + &warnings("if = 'success'", "'b'"), "");
}

#[test]
fn matches_takes_a_pattern() {
    let runs = |condition: &str| {
        let plan = in_version("version = 2", &format!("jobs.a = {{run = 'x', if = {condition:?}}}")).unwrap();
        plan.jobs[0].when != RunWhen::Never
    };
    assert!(runs("${params.branch} matches 'release/*'") && runs("!(${params.branch} matches 'release')"));
    assert!(!runs("${params.branch} matches '*/2'") && !runs("${params.branch} == 'release/*'"));
    for (pattern, is_ok) in [("main|next", false), ("release/.*", false), ("v.+", false), ("v1.*", true)] {
        let job = format!(r#"jobs.a = {{run = 'x', if = "${{params.branch}} matches '{pattern}'"}}"#);
        assert_eq!(in_version("", &job).is_ok(), is_ok, "{pattern}");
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
fn undoes_names_jobs_of_a_file_of_version_2() {
    let jobs =
        |undoes: &str| format!("jobs.a = {{run = 'x', matrix.n = [1, 2]}}\njobs.b = {{run = 'x', undoes = {undoes}}}");
    let undoes = |version, undoes| in_version(version, &jobs(undoes)).map(|plan| plan.jobs[2].undoes.clone());
    assert_eq!(undoes("version = 2", "['a', 'a/2']").unwrap(), Some(vec![0..2, 1..2]));
    assert_eq!(undoes("version = 2", "[]").unwrap(), Some(Vec::new()));
    assert!(undoes("version = 2", "['c']").unwrap_err().to_string().contains("jobs.b.undoes[0]"));
    assert!(undoes("", "[]").unwrap_err().to_string().contains("version = 2"));
}

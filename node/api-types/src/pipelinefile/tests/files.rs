//! Inputs and outputs.

use super::*;

/// Each input of a job as `JOB PATH > TO`.
fn inputs(plan: &Plan, name: &str) -> Vec<String> {
    let job = plan.jobs.iter().find(|job| job.name == name).unwrap();
    let shown = |input: &v1::Input| format!("{} {} > {}", input.job_id, input.path, input.to);
    job.spec.files.iter().flat_map(|files| &files.inputs).map(shown).collect()
}

#[test]
fn shell_syntax_in_a_pattern_is_refused_unless_it_is_escaped_or_already_stored() {
    let file = |pattern: &str| json!({ "name": "p", "jobs": { "a": { "run": "x", "outputs": pattern } } }).to_string();
    let params = BTreeMap::new();

    for pattern in ["*.{a,b}", "part{1..3}", "$OUT/a", "~/a", "!a"] {
        let error = parse(&file(pattern), &params).unwrap_err().to_string();
        assert!(error.starts_with("jobs.a.outputs: expected a pattern without shell syntax"), "{error}");
        assert!(parse_stored(&file(pattern), &params, Edition::Release8).is_ok(), "{pattern}");
    }
    for pattern in [r"\{a,b}", r"A\$B.class", r"\~a", "a~", "[!a]", "{a}"] {
        assert!(parse(&file(pattern), &params).is_ok(), "{pattern}");
    }
}

#[test]
fn an_input_from_a_matrix_has_a_folder_for_each_combination() {
    let file = r#"
        name = "p"
        params.lax = {type = "bool", default = true}
        defaults = {run = "x", outputs = "log"}
        jobs.build = {matrix = {arch = ["arm", ".."], os = ["a/b"]}, outputs = [{path = "${matrix.os}/*", optional = "${params.lax}"}]}
        jobs.collect.inputs = ["build", {job = "build", path = "*.deb", to = "debs"}]
        jobs.publish.inputs = "collect"
        jobs.test = {matrix.arch = ["arm"], inputs = {job = "build/${matrix.arch}/a/b", to = "${matrix.arch}"}}
    "#;
    let plan = parse(file, &BTreeMap::new()).unwrap();
    assert_eq!(
        plan.jobs[0].spec.files.as_ref().unwrap().outputs,
        [v1::Output { path: "a/b/*".into(), optional: true }]
    );
    assert_eq!(
        inputs(&plan, "collect"),
        [
            "build/arm/a/b  > arm,a,b",
            "build/../a/b  > %..,a,b",
            "build/arm/a/b *.deb > debs/arm,a,b",
            "build/../a/b *.deb > debs/%..,a,b"
        ]
    );
    assert_eq!(inputs(&plan, "test/arm"), ["build/arm/a/b  > arm"]);
    let needs: Vec<_> = plan.jobs[2..].iter().map(|job| &job.dependencies[..]).collect();
    assert_eq!(needs, [&[0, 1][..], &[2], &[0]]);
}

#[test]
fn mistakes_in_files_name_their_place() {
    let cells: Vec<_> = (0..501).collect();
    for (mut job, expected) in [
        (json!({ "inputs": "biuld" }), "jobs.test.inputs[0].job: expected a job of this file"),
        (
            json!({ "inputs": ["build", "lint"] }),
            "jobs.test.inputs[1].job: expected a job with outputs, but lint declares none",
        ),
        (json!({ "inputs": "test", "outputs": "a" }), "jobs: expected no cycle: test → test"),
        (json!({ "inputs": ["build", { "job": "build", "to": ".." }] }), "jobs.test.inputs[1].to: expected a relative"),
        (json!({ "inputs": ["build", "build"] }), "jobs.test.inputs: expected at most 1,000 inputs"),
        (
            json!({ "outputs": "${lint.name}", "depends_on": "lint" }),
            "jobs.test.outputs: expected no value of another job",
        ),
        (json!({ "checkpoint": "a", "working_directory": "/srv" }), "jobs.test.working_directory: expected none"),
        (json!({ "bundles": [] }), "jobs.test.bundles: expected no such key here"),
    ] {
        job["run"] = "x".into();
        let is_large = expected.contains("1,000");
        let build = json!({ "run": "x", "outputs": "a", "matrix": { "n": cells[..if is_large { 501 } else { 2 }] } });
        let file =
            json!({ "name": "p", "jobs": { "build": build, "lint": { "run": "x", "outputs": [] }, "test": job } });
        let error = parse(&file.to_string(), &BTreeMap::new()).unwrap_err().to_string();
        assert!(error.starts_with(expected), "{error}");
    }
}

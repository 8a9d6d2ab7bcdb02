//! The jobs that a matrix stands for, and their names.

use super::*;

#[test]
fn a_matrix_has_all_combinations() {
    let job =
        json!({ "matrix": { "os": ["a", "b"], "n": [1, 2] }, "run": "x", "env": { "X": "${matrix.os}${matrix.n}" } });
    let plan = with_jobs(&json!({ "t": job, "u": { "run": "x", "depends_on": ["t/1/b", "t"] } })).unwrap();
    let shown: Vec<_> = plan.jobs[..4].iter().map(|job| (job.name.as_str(), job.spec.env["X"].as_str())).collect();
    assert_eq!(shown, [("t/1/a", "a1"), ("t/1/b", "b1"), ("t/2/a", "a2"), ("t/2/b", "b2")]);
    assert_eq!(plan.jobs[4].dependencies, [0, 1, 2, 3]);

    let user = json!({
        "run": "x", "matrix": { "n": [1, 2] }, "depends_on": "t/${matrix.n}/a", "env": { "X": "${t/${matrix.n}/a.v:-${matrix.n}}" },
    });
    let plan = with_jobs(&json!({ "t": job, "u": user })).unwrap();
    assert_eq!((&plan.jobs[5].dependencies[..], plan.jobs[5].spec.env["X"].as_str()), (&[2][..], "${t/2/a.v:-2}"));

    let many: Vec<_> = (0..32).collect();
    for (matrix, expected) in [
        (json!({ "a": [] }), "jobs.test.matrix.a: expected at least one value"),
        (json!({ "a": ["x", "x"] }), "jobs.test.matrix: expected distinct names, but two jobs would be named test/x"),
        (json!({ "a": [3.1] }), "jobs.test.matrix.a[0]: expected a string or a whole number; quote 3.1"),
        (json!({ "a": many, "b": many }), "jobs.test.matrix: expected at most 1,000 combinations"),
        (json!({ "a b": [1] }), "jobs.test.matrix.a b: expected a name of letters"),
        (json!({ "a": ["x\ny"] }), "jobs.test: expected 1 to 128 bytes without control characters"),
    ] {
        let said = with_job(&json!({ "run": "x", "matrix": matrix })).unwrap_err().to_string();
        assert!(said.starts_with(expected), "{said}");
    }
}

#[test]
fn exclude_removes_combinations_and_include_adds_values_or_combinations() {
    let jobs = |matrix: Value| {
        let job = json!({ "run": "x", "matrix": matrix, "env": { "X": "${matrix.flag:-none}" } });
        let plan = with_jobs(&json!({ "t": job })).map_err(|bad| bad.to_string())?;
        Ok(plan.jobs.iter().map(|job| format!("{}={}", job.name, job.spec.env["X"])).collect::<Vec<_>>().join(" "))
    };
    let with = |key: &str, entries: Value| jobs(json!({ "n": [1, 2], "os": ["a", "b"], key: entries }));
    assert_eq!(with("exclude", json!([{ "n": 1, "os": "b" }])), Ok("t/1/a=none t/2/a=none t/2/b=none".into()));
    assert_eq!(with("exclude", json!([{ "os": "a" }])), Ok("t/1/b=none t/2/b=none".into()));
    let include = json!([{ "flag": "x" }, { "os": "b", "flag": "y" }, { "n": 3, "os": "a" }]);
    assert_eq!(with("include", include), Ok("t/1/a=x t/1/b=y t/2/a=x t/2/b=y t/3/a=none".into()));
    assert_eq!(jobs(json!({ "include": [{ "flag": "x", "os": "a" }, { "os": "b" }] })), Ok("t/x/a=x t/b=none".into()));
    assert_eq!(jobs(json!({ "include": ["a", "b"] })), Ok("t/a=none t/b=none".into()), "a list like any other");
    for (entries, expected) in [
        (json!([{ "oss": "a" }]), ".exclude[0].oss: expected a list of this matrix; did you mean os?"),
        (json!([{ "os": "c" }]), ".exclude[0].os: expected a value of the list os"),
        (json!([{ "n": 1 }, { "n": 2 }]), ": expected at least one combination"),
    ] {
        assert_eq!(with("exclude", entries), Err::<String, _>(format!("jobs.t.matrix{expected}")));
    }
}

#[test]
fn a_started_pipeline_keeps_the_names_of_its_jobs() {
    let file = "name: a\njobs: {a: {run: x, matrix: {month: [01]}}}";
    assert_eq!(read(file).unwrap().jobs[0].name, "a/01");
    for (is_current_dialect, name) in [(true, "a/01"), (false, "a/1")] {
        let source = v1::PipelineSource { file: file.to_owned(), is_current_dialect, ..Default::default() };
        assert_eq!(parse_source(&source).unwrap().jobs[0].name, name);
    }
}

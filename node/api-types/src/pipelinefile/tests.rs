mod files;
mod flag_keys;
mod matrices;
mod versions;

use hodei_proto::v1::command::Kind;
use serde_json::json;

use super::*;

const TOML: &str = r#"
name = "release"
params.channel = {type = "string", one_of = ["beta", "stable"], default = "beta"}
defaults = {timeout = "1h", retry = {failure = 1}}   # for all jobs

[jobs.build]
run = 'make dist; echo "version=$(cat VERSION)" >> "$HODEI_VALUES"'

[jobs.test]
depends_on = ["build"]
array = {count = 500, max_parallel = 50}
run = './check "$HODEI_TASK_ID"'

[jobs.image]
depends_on = ["build"]
matrix.arch = ["x86_64", "aarch64"]         # jobs image/x86_64 and image/aarch64
resources.architecture = "${matrix.arch}"
run = "make-image"

[jobs.publish]
depends_on = ["test", "image"]
if = "${params.channel} == stable"
env.VERSION = "${build.version}"
run = 'publish "$VERSION"'

[jobs.cleanup]
depends_on = ["*"]                          # all jobs without *
if = "always"                               # or success (default), failure
run = "cleanup"
"#;

const YAML: &str = r#"
name: release
params:
  channel: {type: string, one_of: [beta, stable], default: beta}
defaults:
  timeout: 1h
  retry: {failure: 1}
jobs:
  build:
    run: make dist; echo "version=$(cat VERSION)" >> "$HODEI_VALUES"
  test:
    depends_on: build
    array: {count: 500, max_parallel: 50}
    run: ./check "$HODEI_TASK_ID"
  image:
    depends_on: build
    matrix:
      arch: [x86_64, aarch64]
    resources:
      architecture: ${matrix.arch}
    run: make-image
  publish:
    depends_on: [test, image]
    if: ${params.channel} == stable
    env:
      VERSION: ${build.version}
    run: publish "$VERSION"
  cleanup:
    depends_on: "*"
    if: always
    run: cleanup
"#;

fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
    pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
}

fn read(text: &str) -> Result<Plan, JobFileError> {
    parse(text, &BTreeMap::new())
}

/// A pipeline with these jobs, in JSON.
fn with_jobs(jobs: &Value) -> Result<Plan, JobFileError> {
    read(&json!({ "name": "a", "jobs": jobs }).to_string())
}

/// A job that runs after one that is called `build`.
fn with_job(job: &Value) -> Result<PlannedJob, JobFileError> {
    with_jobs(&json!({ "build": { "run": "make" }, "test": job })).map(|mut plan| plan.jobs.remove(1))
}

fn script(job: &PlannedJob) -> &str {
    match job.spec.command.as_ref().unwrap().kind.as_ref().unwrap() {
        Kind::Script(script) => &script.content,
        Kind::Shell(shell) => panic!("{shell:?}"),
    }
}

#[test]
fn a_pipeline_is_the_same_in_all_formats() {
    let plan = read(TOML).unwrap();
    let json: Value = toml::from_str(TOML).unwrap();
    assert_eq!(read(&json.to_string()).unwrap(), plan);
    assert_eq!(read(YAML).unwrap(), plan);

    let shown = plan.jobs.iter().map(|job| (job.name.as_str(), &job.dependencies[..], job.when));
    assert_eq!(
        shown.collect::<Vec<_>>(),
        [
            ("build", &[][..], RunWhen::Success),
            ("cleanup", &[], RunWhen::Always),
            ("image/x86_64", &[0], RunWhen::Success),
            ("image/aarch64", &[0], RunWhen::Success),
            ("publish", &[2, 3, 5], RunWhen::Never),
            ("test", &[0], RunWhen::Success),
        ]
    );
    assert!(plan.jobs.iter().all(|job| job.spec.name == job.name));
    assert!(plan.jobs.iter().all(|job| (job.spec.timeout_ms == 3_600_000) == (job.when != RunWhen::Never)));
    assert!(plan.jobs.iter().all(|job| job.after_rest == (job.name == "cleanup")));
    assert!(plan.jobs.iter().all(|job| job.uses_values == (job.name == "publish")));
    assert_eq!(plan.jobs[3].spec.resources.as_ref().unwrap().architecture, "aarch64");
    assert_eq!(plan.jobs[5].spec.array.as_ref().unwrap().count, 500);
    assert_eq!(script(&plan.jobs[5]), "./check \"$HODEI_TASK_ID\"");

    let stable = parse(TOML, &map(&[("channel", "stable")])).unwrap();
    assert_eq!(stable.jobs[4].when, RunWhen::Success);
}

#[test]
fn what_is_wrong_is_named_by_its_place() {
    let replaced = |from: &str, to: &str| {
        assert!(TOML.contains(from), "{from}");
        read(&TOML.replace(from, to)).unwrap_err().to_string()
    };
    for (from, to, expected) in [
        (
            "depends_on = [\"build\"]\narray",
            "depends_on = [\"biuld\"]\narray",
            "jobs.test.depends_on[0]: expected a job of this file; did you mean build?",
        ),
        ("\"always\"", "\"allways\"", "jobs.cleanup.if: expected success, failure, always or a comparison"),
        ("run = \"cleanup\"", "", "jobs.cleanup.run: expected a script"),
        ("timeout = \"1h\"", "timeout = 5", "defaults.timeout: invalid type: integer `5`, expected a duration"),
        ("failure = 1", "failures = 1", "defaults.retry.failures: unknown field"),
        ("run = \"cleanup\"", "run = 'a'\nname = 'b'", "jobs.cleanup.name: expected no name"),
        ("run = \"cleanup\"", "run = 'a'\ncommand = {}", "jobs.cleanup.run: expected either run or command"),
        ("run = \"cleanup\"", "run = 'a'\nidempotency_key = 'b'", "jobs.cleanup.idempotency_key: expected no such key"),
        (
            "if = \"always\"",
            "iff = 'always'",
            "jobs.cleanup.iff: unknown field `iff`, expected one of `matrix`, `allow",
        ),
        ("{count = 500,", "{ids = '5-1',", "jobs.test.array.ids: expected ranges such as 1-100 or 0-90:10"),
        ("[jobs.publish]", "[jobs.'a.b']", "jobs.a.b: expected a name without spaces and / . $ { } *"),
        ("[jobs.publish]", "[jobs.last]", "jobs.last: expected a name that is neither `last`"),
        ("name = \"release\"", "name = ''", "name: expected 1 to 128 bytes"),
        ("name = \"release\"", "title = 'a'", "title: unknown field"),
        (
            "${params.channel}",
            "${params.chanel}",
            "jobs.publish.if: expected a parameter of this file in ${params.chanel}",
        ),
        (
            "\"${matrix.arch}\"",
            "'${matrix.a}'",
            "jobs.image.resources.architecture: expected a list of this job's matrix",
        ),
        ("\"${matrix.arch}\"", "'${build.a}'", "jobs.image.resources.architecture: expected no value of another job"),
        (
            "\"${build.version}\"",
            "'${biuld.a}'",
            "jobs.publish.env.VERSION: expected a job of this file in ${biuld.a}; did",
        ),
        ("\"${build.version}\"", "'${image.a}'", "jobs.publish.env.VERSION: expected one combination, such as image/"),
        ("\"${build.version}\"", "'${test.a}'", "jobs.publish.env.VERSION: expected a job without tasks in ${test.a}"),
        (
            "\"${build.version}\"",
            "'${cleanup.a}'",
            "jobs.publish.env.VERSION: expected a value of a job that ends before",
        ),
    ] {
        let said = replaced(from, to);
        assert!(said.starts_with(expected), "{said}");
    }
}

#[test]
fn parameters_are_checked() {
    let params = |param: Value, given: &[(&str, &str)]| {
        let file = json!({ "name": "a", "params": { "x": param }, "jobs": { "a": { "run": "x", "env": { "X": "${params.x}" } } } });
        parse(&file.to_string(), &map(given)).map(|plan| plan.jobs[0].spec.env["X"].clone())
    };
    for (param, given, result) in [
        (json!({}), "text", "text"),
        (json!({ "type": "int", "one_of": [8, 16] }), "8", "8"),
        (json!({ "type": "duration", "one_of": ["1h"] }), "60m", "60m"),
        (json!({ "type": "size" }), "2GiB", "2GiB"),
        (json!({ "type": "int" }), "a", "params.x: expected a whole number"),
        (json!({ "type": "bool" }), "yes", "params.x: expected true or false"),
        (json!({ "type": "duration" }), "5", "params.x: expected a duration such as 500ms, 4s, 1h30m or 7d"),
        (json!({ "type": "size" }), "5", "params.x: expected a size such as 512M or 2GiB"),
        (json!({ "one_of": ["beta", "stable"] }), "x", "params.x: expected beta or stable"),
        (json!({ "one_of": ["a", "b", "c"] }), "x", "params.x: expected a, b or c"),
        (json!({ "type": "int", "default": "a" }), "5", "params.x.default: expected a whole number"),
        (json!({ "default": 3.1 }), "5", "params.x.default: expected a string or a whole number; quote 3.1"),
    ] {
        let said = params(param, &[("x", given)]).unwrap_or_else(|bad| bad.to_string());
        assert!(said.starts_with(result), "{said}");
    }
    assert_eq!(params(json!({ "type": "int", "default": 5 }), &[]).unwrap(), "5");
    let missing = params(json!({}), &[]).unwrap_err().to_string();
    assert_eq!(missing, "params.x: expected a value, because it has no default");
    let unknown = params(json!({}), &[("channel", "a")]).unwrap_err().to_string();
    assert_eq!(unknown, "params.channel: expected a parameter of this file");
}

#[test]
fn numbers_and_flags_may_come_from_parameters() {
    let file = json!({
        "name": "a",
        "params": { "n": { "default": 3 }, "size": { "default": "2GiB" }, "yes": { "default": true } },
        "jobs": { "a": {
            "run": "x", "priority": "${params.n}", "preemptible": "${params.yes}",
            "allow_failure": "${params.yes}", "array": { "count": "${params.n}" },
            "resources": { "memory_mb": "${params.size}", "cpu_cores": "0.${params.n}" }, "labels": { "n": "n${params.n}" },
        } },
    });
    let job = read(&file.to_string()).unwrap().jobs.remove(0);
    let resources = job.spec.resources.clone().unwrap();
    let array = job.spec.array.clone().unwrap();
    assert_eq!((job.spec.priority, resources.memory_mb, resources.cpu_millis, array.count), (3, 2_048, 300, 3));
    assert!(job.spec.preemptible && job.allow_failure && job.spec.labels["n"] == "n3");
}

#[test]
fn defaults_fill_only_what_a_job_leaves_out() {
    let defaults = json!({
        "command": { "script": { "interpreter": "/bin/sh" } }, "env": { "A": "1", "B": "1" }, "retry": { "exit_codes": [1, 2] },
        "array": { "count": 5, "max_parallel": 2 }, "allow_failure": true,
    });
    let jobs = json!({
        "a": { "run": "x", "env": { "B": "2" }, "retry": { "exit_codes": [3] }, "array": { "ids": "7-9" } },
        "b": { "command": { "shell": { "cmd": "x" } }, "allow_failure": false },
    });
    let plan = read(&json!({ "name": "a", "defaults": defaults, "jobs": jobs }).to_string()).unwrap();
    let [a, b] = &plan.jobs[..] else { panic!("{plan:?}") };
    assert_eq!(
        (&a.spec.env, &a.spec.retry.as_ref().unwrap().exit_codes[..]),
        (&map(&[("A", "1"), ("B", "2")]), &[3][..])
    );
    let array = a.spec.array.as_ref().unwrap();
    assert_eq!((array.count, array.ids[0].first, array.max_parallel), (0, 7, 2));
    let Some(Kind::Script(script)) = &a.spec.command.as_ref().unwrap().kind else { panic!("{a:?}") };
    assert_eq!(script.interpreter, "/bin/sh");
    assert!(matches!(b.spec.command.as_ref().unwrap().kind, Some(Kind::Shell(_))));
    assert!(a.allow_failure && !b.allow_failure);
}

#[test]
fn conditions_compare_texts() {
    let when = |condition: Value| {
        let job = json!({ "run": "x", "depends_on": "build", "if": condition });
        with_job(&job).map(|job| (job.when, job.comparisons)).map_err(|bad| bad.to_string())
    };
    let compared = |default: Option<&str>, is_equal, operand: &str| {
        let key = "v".to_owned();
        let default = default.map(str::to_owned);
        let operand = operand.to_owned();
        vec![Comparison { job: 0, key, default, is_equal, operand }]
    };
    assert_eq!(when(json!("failure")), Ok((RunWhen::Failure, vec![])));
    assert_eq!(when(json!("${build.v} == '1 2'")), Ok((RunWhen::Success, compared(None, true, "1 2"))));
    assert_eq!(when(json!(["always", "\"\" != ${build.v:-x}"])), Ok((RunWhen::Always, compared(Some("x"), false, ""))));
    for (condition, expected) in [
        (json!(["always", "failure"]), "if[1]: expected only one of success, failure and always"),
        (json!("channel == stable"), "if: expected success, failure, always or a comparison such as ${params"),
        (json!("v${build.v} == v1"), "if: expected ${build.v} alone on its side"),
        (json!("${build.v} == ${build.w}"), "if: expected the value of an earlier job on one side only"),
        (json!(true), "if: invalid type: boolean `true`, expected a string or a list of strings"),
    ] {
        let said = when(condition).unwrap_err();
        assert!(said.strip_prefix("jobs.test.").unwrap().starts_with(expected), "{said}");
    }
    let job = json!({ "run": "x", "if": "${build.v} == 1" });
    let said = with_job(&job).unwrap_err().to_string();
    assert_eq!(said, "jobs.test.if: expected a value of a job that ends before this one: add build to depends_on");
}

#[test]
fn values_of_earlier_jobs_are_filled_in_later() {
    let file = json!({
        "name": "a",
        "params": { "x": { "default": "$" }, "y": { "default": "${build.secret}" } },
        "jobs": {
            "build": { "run": "x", "env": { "Y": "${params.y}" } },
            "test": {
                "depends_on": "build", "working_directory": "/${build.v}",
                "command": { "shell": { "cmd": "sh", "args": ["-c", "echo ${HOME} $${build.v}"] } },
                "env": { "A": "${params.x}${build.v}", "B": "${build.w:-none}", "C": "${params.y}" },
            },
        },
    });
    let plan = read(&file.to_string()).unwrap();
    assert_eq!((plan.jobs[0].uses_values, plan.jobs[0].spec.env["Y"].as_str()), (false, "${build.secret}"));
    let check = |mut spec: v1::JobSpec| {
        fill_values(&mut spec, &|job, key| (job == "build" && key == "v").then(|| "1.4".to_owned())).unwrap();
        assert_eq!(spec.env, map(&[("A", "$1.4"), ("B", "none"), ("C", "${build.secret}")]));
        assert_eq!(spec.working_directory, "/1.4");
        let Some(Kind::Shell(shell)) = spec.command.unwrap().kind else { panic!("a script") };
        assert_eq!(shell.args[1], "echo ${HOME} ${build.v}");
    };
    check(plan.jobs[1].spec.clone());
    let missing = fill_values(&mut plan.jobs[1].spec.clone(), &|_, _| None).unwrap_err();
    assert_eq!(missing, "job build did not write the value v");

    let done = |values: &[(&str, &str)]| [("build".to_owned(), map(values))].into();
    let rest = plan.clone().without_done(&done(&[("v", "1.4")]));
    assert_eq!((rest.jobs.len(), rest.jobs[0].uses_values, &rest.jobs[0].dependencies[..]), (1, false, &[][..]));
    assert_eq!(rest.jobs[0].spec.env["C"], "${build.secret}");
    let mut rest = plan.without_done(&done(&[]));
    let missing = fill_values(&mut rest.jobs[0].spec, &|_, _| None).unwrap_err();
    assert_eq!(missing, "job build did not write the value v", "as in the first run");
}

#[test]
fn a_value_that_is_missing_in_a_retry_fails_only_the_job_that_compares_it() {
    let jobs = json!({ "a": { "run": "x" }, "b": { "run": "x", "depends_on": "a", "if": "${a.v} == 1" } });
    let rest = with_jobs(&jobs).unwrap().without_done(&[("a".to_owned(), map(&[]))].into());
    let holds = rest.jobs[0].condition.as_ref().unwrap().evaluate(&|_, _| None);
    assert_eq!(holds, Err("an earlier job wrote no value v".to_owned()));
}

#[test]
fn nothing_is_dropped_or_reordered_in_silence() {
    for (job, expected) in [
        ("{run: x, if: ! (a == b)}", "quotes around a value that begins with !"),
        ("{run: x, array: {ids: '30,10', entries: [thirty, ten]}}", "ascending numbers"),
    ] {
        let said = read(&format!("name: p\njobs:\n  a: {job}")).unwrap_err().to_string();
        assert!(said.contains(expected), "{said}");
    }
}

#[test]
fn the_rest_keeps_its_order() {
    let jobs = json!({
        "a": { "run": "x" },
        "b": { "run": "x", "depends_on": "a" },
        "c": { "run": "x", "depends_on": ["a", "b"], "env": { "A": "${a.v}$${", "B": "${b.v}" }, "if": ["${a.v} == 1", "${b.v} == 1"] },
        "d": { "run": "x", "depends_on": "a", "if": "${a.v} != 1" },
    });
    let done = [("a".to_owned(), map(&[("v", "1")]))].into();
    let rest = with_jobs(&jobs).unwrap().without_done(&done);
    let [b, c, d] = &rest.jobs[..] else { panic!("{rest:?}") };
    assert_eq!((&b.dependencies[..], &c.dependencies[..], &d.dependencies[..]), (&[][..], &[0][..], &[][..]));
    assert_eq!((c.when, c.comparisons.len(), c.comparisons[0].job, d.when), (RunWhen::Success, 1, 0, RunWhen::Never));
    let mut spec = c.spec.clone();
    fill_values(&mut spec, &|job, _| Some(job.to_owned())).unwrap();
    assert_eq!(spec.env, map(&[("A", "1${"), ("B", "b")]));
}

#[test]
fn a_cycle_is_shown() {
    let cycle = |jobs: Value| with_jobs(&jobs).unwrap_err().to_string();
    let jobs = json!({ "a": { "run": "x", "depends_on": "b" }, "b": { "run": "x", "depends_on": "a" } });
    assert_eq!(cycle(jobs), "jobs: expected no cycle: a → b → a");
    assert_eq!(cycle(json!({ "a": { "run": "x", "depends_on": "a" } })), "jobs: expected no cycle: a → a");
    let jobs = json!({ "a": { "run": "x", "depends_on": "z" }, "z": { "run": "x", "depends_on": "*" } });
    assert_eq!(cycle(jobs), "jobs: expected no cycle: a → z → a");
}

/// Each job uses a value of the first one and of the one before the last.
#[test]
fn a_long_chain_is_read() {
    let mut jobs = json!({ "j00000": { "run": "x" }, "j00001": { "run": "x", "depends_on": "j00000" } });
    for at in 2..10_000 {
        let env = json!({ "A": format!("${{j00000.v}} ${{j{:05}.v}}", at - 2) });
        jobs[format!("j{at:05}")] = json!({ "run": "x", "depends_on": format!("j{:05}", at - 1), "env": env });
    }
    let last = with_jobs(&jobs).unwrap().jobs.remove(9_999);
    assert_eq!((&last.dependencies[..], last.spec.env["A"].as_str()), (&[9_998][..], "${j00000.v} ${j09997.v}"));
    jobs["j00000"] = json!({ "run": "x", "depends_on": "j09999" });
    let said = with_jobs(&jobs).unwrap_err().to_string();
    assert!(said.ends_with(" → … → j00000"), "{said}");
}

#[test]
fn there_are_limits() {
    let ten: Vec<_> = (0..10).collect();
    let many = json!({ "matrix": { "a": ten, "b": ten, "c": ten }, "run": "x" });
    let mut jobs = json!({ "a": many, "b": { "run": "x" }, "c": { "run": "x", "depends_on": ["a", "b"] } });
    let limits = |jobs: &Value| with_jobs(jobs).unwrap_err().to_string();
    assert_eq!(limits(&jobs), "jobs.c.depends_on: expected at most 1,000 jobs");
    let mut after = many.clone();
    after["depends_on"] = "a".into();
    (jobs["b"], jobs["c"]) = (after, json!({ "run": "x", "depends_on": "b" }));
    assert_eq!(limits(&jobs), "jobs: expected at most 1,000,000 dependencies in total");
    assert_eq!(limits(&json!({})), "jobs: expected at least one job");

    let long = "a".repeat(900_000);
    let script = json!({ "matrix": { "a": ten, "b": ten, "c": ten }, "run": long });
    assert_eq!(limits(&json!({ "a": script })), "jobs: expected at most 256 MiB for all jobs together");
    let job = json!({ "run": "x", "user": "${params.x}".repeat(300) });
    let file = json!({ "name": "a", "params": { "x": { "default": long } }, "jobs": { "a": job } });
    let said = read(&file.to_string()).unwrap_err().to_string();
    assert_eq!(said, "jobs.a.user: expected at most 16 MiB of values in one job");
    let jobs = (0..101).map(|at| (format!("j{at}"), many.clone()));
    assert_eq!(limits(&jobs.collect()), "jobs: expected at most 100,000 jobs");
}

#[test]
fn nothing_is_lost_without_an_error() {
    for (text, expected) in [
        ("{\"name\": \"a\", \"jobs\": {\"b\": {\"run\": \"\"}, \"b\": {}}}", "jobs.b: duplicate key"),
        ("{\"name\": \"a\", \"jobs\": {\"b\": {\"run\": \"\", \"run\": \"x\"}}}", "jobs.b.run: duplicate key"),
        ("name: a\njobs:\n  b:\n    run:\u{a0}x\n", "a no-break space (U+00A0) at line 4 column 9"),
        ("[]", "expected one pipeline: an object"),
        ("make test", "expected a pipeline file in TOML, YAML or JSON, but line 1 begins with \"make test\""),
        ("- a", "expected one pipeline: an object"),
        ("name: a", "jobs: missing field `jobs`"),
    ] {
        let said = read(text).unwrap_err().to_string();
        assert!(said.starts_with(expected), "{text}: {said}");
    }
}

#[test]
fn a_small_file_cannot_stand_for_unbounded_work() {
    let ten: Vec<_> = (0..10).collect();
    let refused = |job: Value| with_job(&job).unwrap_err().to_string();
    let mut lists: serde_json::Map<_, _> = (0..3_000).map(|at| (format!("z{at}"), json!([1]))).collect();
    lists.extend(["a", "b", "c"].map(|list| (list.to_owned(), json!(ten))));
    let long = json!({ "a": ["x".repeat(900_000)], "b": ten, "c": ten, "d": ten });
    for matrix in [lists.into(), long] {
        assert!(refused(json!({ "run": "x", "matrix": matrix })).starts_with("jobs.test: expected 1 to 128 bytes"));
    }
    let env: serde_json::Map<_, _> = (0..20_000).map(|at| (format!("A{at}"), json!(""))).collect();
    let said = refused(json!({ "run": "x", "matrix": { "a": ten, "b": ten, "c": ten }, "env": env }));
    assert_eq!(said, "jobs: expected at most 1,500,000 values and references for all jobs together");
}

#[test]
fn a_check_finds_what_a_submission_would_refuse() {
    for (job, field) in [
        (json!({ "run": "" }), "command"),
        (json!({ "run": "x", "working_directory": "src" }), "working_directory"),
        (json!({ "run": "x", "working_directory": "$${build.v}" }), "working_directory"),
        (json!({ "run": "x", "constraints": [{ "attribute": "kernel", "operator": "=~" }] }), "constraints"),
        (json!({ "run": "x", "limits": "db prod" }), "limits"),
        (json!({ "run": "x", "depends_on": "build", "if": format!("${{build.v}} == {}", "a".repeat(1_000)) }), "if"),
        (json!({ "run": "x", "depends_on": "build", "if": (["${build.v} > 1"; 60].join("||")) }), "if"),
        (json!({ "run": "x".repeat(1 << 20) }), "file"),
    ] {
        let said = with_job(&job).unwrap_err().to_string();
        assert!(said.trim_start_matches("jobs.test.").starts_with(field), "{said}");
    }
}

#[test]
fn a_directory_from_a_value_must_be_absolute_when_the_job_starts() {
    let job = with_job(&json!({ "run": "x", "depends_on": "build", "working_directory": "${build.v}" })).unwrap();
    let submission = job.submission(hodei_state::ids::JobId(1), &|_| unreachable!(), &|_| unreachable!()).unwrap();
    let hodei_state::spec::Body::Inline(body) = &submission.job.spec.body else { panic!("{submission:?}") };
    assert_eq!(hodei_state::codec::decode_execution(body).unwrap().working_directory.unwrap(), "${build.v}");
    let is_accepted = |value: &str| fill_values(&mut job.spec.clone(), &|_, _| Some(value.to_owned())).is_ok();
    assert_eq!(["/srv", "srv", ""].map(is_accepted), [true, false, false]);
}

#[test]
fn keys_that_earlier_releases_refuse_need_their_feature_level() {
    let level =
        |keys| parse(&format!("name = 'p'\njobs.a.run = 'x'\n{keys}"), &BTreeMap::new()).unwrap().feature_level();
    assert_eq!(["", "defaults.pool = 'gpu'", "jobs.a.keep_on_failure = '1m'"].map(level), [1, 5, 5]);
}

#[test]
fn notify_is_for_the_whole_pipeline_and_a_request_overrides_it() {
    let file = "name = 'p'\nnotify = '${params.tell}'\nparams.tell.default = 'failure'\njobs.a.run = 'true'";
    let plan = parse(file, &BTreeMap::new()).unwrap();
    assert_eq!((plan.notify, plan.feature_level()), (Some(NotifyOn::Failure), NOTIFICATIONS_LEVEL));
    assert_eq!(plan.jobs[0].spec.notify, "");

    let source = v1::PipelineSource { notify: "always".to_owned(), ..v1::PipelineSource::default() };
    assert_eq!(Run::new(plan, source).unwrap().plan.notify, Some(NotifyOn::Always));

    let error = parse(file, &[("tell".to_owned(), "ana".to_owned())].into()).unwrap_err();
    assert!(error.to_string().starts_with("notify: "), "{error}");
}

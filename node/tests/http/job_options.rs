//! Every option of `job run` has a key in job files, and survives `job get` and a new submission.

use std::{collections::BTreeSet, fs, process::Command};

use clap::CommandFactory as _;
use hodei_api_types::jobfile;
use hodei_test_support::sample;

use super::*;

/// Flags that steer the client. `--interactive` and `--tty` connect the job to the client's stdin and terminal.
const CLIENT_FLAGS: [&str; 5] = ["--file", "--fetch", "--here", "--interactive", "--tty"];

/// Flags, and the TOML that means the same. `EARLIER` is the id of a job, and `DIGEST` that of the flag's upload.
const OPTIONS: &[(&str, &str)] = &[
    ("--name nightly", "name = 'nightly'"),
    ("--env A=1", "env.A = '1'"),
    ("--env-file variables", "env.B = '2'"),
    ("--cpu 0.5", "resources.cpu_cores = 0.5"),
    ("--memory 2GiB", "resources.memory_mb = 2048"),
    ("--storage 3GiB", "resources.storage_mb = 3072"),
    ("--gpu 0.25", "resources.gpu = 0.25"),
    ("", "resources = {gpu = 1, gpu_fraction = 0.5}"),
    ("--gpu 2", "resources.gpu = 2"),
    ("--architecture aarch64", "resources.architecture = 'aarch64'"),
    ("--image debian:13", "image = 'debian:13'"),
    (
        "--service db=postgres:17,port=5432,env=A=1,command=-F,memory=2GiB",
        "services.db = {image = 'postgres:17', port = 5432, env.A = '1', command = ['-F'], memory = '2GiB'}",
    ),
    ("--pool gpu", "pool = 'gpu'"),
    ("--constraint label.a=b", "constraints = [{attribute = 'label.a', operator = '=', value = 'b'}]"),
    ("--prefer label.a=b:5", "preferences = [{attribute = 'label.a', operator = '=', value = 'b', weight = 5}]"),
    ("--timeout 1h", "timeout = '1h'"),
    ("--priority 7", "priority = 7"),
    ("--label a=b", "labels.a = 'b'"),
    ("--lost-after 1m", "lost_after = '1m'"),
    ("--idempotency-key once", "idempotency_key = 'once'"),
    ("--max-attempts 4", "retry.max_attempts = 4"),
    ("--retry-failure 2", "retry.failure = 2"),
    ("--retry-failure 2 --retry-exit-codes 1,75", "retry = {failure = 2, exit_codes = [1, 75]}"),
    ("--retry-timeout 2", "retry.timeout = 2"),
    ("--retry-infrastructure 0", "retry.infrastructure = 0"),
    ("--retry-backoff 5s", "retry.backoff_initial = '5s'"),
    ("--retry-backoff-max 5m", "retry.backoff_max = '5m'"),
    ("--preemptible", "preemptible = true"),
    ("--preemptible --retry-preemption 9", "preemptible = true\nretry.preemption = 9"),
    ("--grace-period 1m", "grace_period = '1m'"),
    ("--secret token=TOKEN", "secrets = [{name = 'token', env = 'TOKEN'}]"),
    ("--working-directory /srv", "working_directory = '/srv'"),
    ("--send sources", "bundles = 'DIGEST'"),
    ("--input-file lines", "bundles = 'DIGEST'"),
    ("--output-file dist", "outputs = 'dist'"),
    ("--output-file dist --exclude-output dist/a", "outputs = 'dist'\nexclude_outputs = 'dist/a'"),
    ("--optional-output-file dist", "outputs = {path = 'dist', optional = true}"),
    ("--checkpoint ckpt", "checkpoint = 'ckpt'"),
    ("--checkpoint ckpt --checkpoint-every 1m", "checkpoint = 'ckpt'\ncheckpoint_every = '1m'"),
    ("--user builder", "user = 'builder'"),
    ("--array 0-8:2", "array.ids = '0-8:2'"),
    ("--array 0-8:2 --max-parallel 2", "array = {ids = '0-8:2', max_parallel = 2}"),
    ("--array 0-8:2 --max-fails 2", "array = {ids = '0-8:2', max_fails = 2}"),
    ("--entries lines", "array.entries = ['a', 'b']"),
    ("--machines 2", "machines = 2"),
    ("--exclusive", "exclusive = true"),
    ("--depends-on EARLIER", "depends_on = 'EARLIER'"),
    ("--depends-on EARLIER --if always", "depends_on = 'EARLIER'\nif = 'always'"),
    ("--team web", "team = 'web'"),
    ("", "charged_team = 'web'"),
    ("--queue ci", "queue = 'ci'"),
    ("--notify", "notify = true"),
    ("--notify=failure", "notify = 'failure'"),
    ("--limit deploy", "limits = 'deploy'"),
    ("--start-at 2099-01-01T00:00:00Z", "start_at = '2099-01-01T00:00:00Z'"),
    ("--start-within 1h", "start_within = '1h'"),
    ("--keep-on-failure 30m", "keep_on_failure = '30m'"),
    ("--warm model", "warm = 'model'"),
    ("--setup-timeout 30m", "setup_timeout = '30m'"),
    ("", "run = 'make'"),
    ("", "env.A = '1'\ncaptured_env = ['A']"),
    ("", "command.script = {interpreter = 'python3', content = 'pass'}"),
    ("", "output_policy = 'drop'"),
    ("", "array.count = 3"),
    ("", "inputs = {job = 'EARLIER', path = 'report', to = 'in', optional = true}"),
];

#[test]
fn every_flag_has_a_key() {
    let program = hodei_cli::Cli::<hodei_cli::Command>::command();
    let run = program.find_subcommand("job").unwrap().find_subcommand("run").unwrap();
    let flags: BTreeSet<_> = run.get_arguments().filter_map(|flag| Some(format!("--{}", flag.get_long()?))).collect();
    let listed = OPTIONS.iter().filter_map(|(flags, _)| flags.split(' ').rfind(|word| word.starts_with("--")));
    let listed = listed.filter_map(|flag| flag.split('=').next()).chain(CLIENT_FLAGS).map(str::to_owned).collect();
    let odd: Vec<_> = flags.symmetric_difference(&listed).collect();
    assert!(odd.is_empty(), "each flag needs a key in job files and a row in OPTIONS: {odd:?}");
}

#[test]
fn every_key_has_a_row() {
    let schema: Value = serde_json::from_str(&jobfile::schema::text()).unwrap();
    // The command line's own tests compare each flag with the key of its name.
    let flags = OPTIONS.iter().flat_map(|(flags, _)| flags.split([' ', '='])).chain([
        "--here",
        "--hold",
        "--pipeline",
        "--retries",
    ]);
    let flag_keys: BTreeSet<_> = flags.filter_map(|flag| Some(flag.strip_prefix("--")?.replace('-', "_"))).collect();

    let tables = [("resources", "Resources"), ("retry", "Retry"), ("array", "Array")];
    for (table, schema) in
        tables.map(|(table, name)| (table, &schema["$defs"][name])).into_iter().chain([("", &schema)])
    {
        let lines = OPTIONS.iter().flat_map(|(_, keys)| keys.lines()).filter_map(|line| line.strip_prefix(table));
        let depth = if table.is_empty() { 1 } else { usize::MAX };
        let listed: BTreeSet<_> = lines.flat_map(|line| line.split([' ', '.', '{']).take(depth)).collect();
        for key in schema["properties"].as_object().unwrap().keys() {
            let is_flag = table.is_empty() && flag_keys.contains(key);
            assert!(is_flag || listed.contains(key.as_str()), "OPTIONS has no row for {table} {key}");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_option_survives_get_and_a_new_submission() {
    let Started { secure, node, root, .. } = start();
    let home = tempfile::tempdir().unwrap();
    let write = |name: &str, text: &str| fs::write(home.path().join(name), text).unwrap();
    let with_team = |team: &str, line: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_hodei-node"));
        command.current_dir(&home).env("HOME", home.path()).env("HODEI_IDENTITY", root.path().join("admin"));
        command.env("HODEI_TEAM", team);
        command.args(["--server", &secure.to_string(), "--request-timeout", "60s", "--output", "json"]);
        let output = command.args(line.split_whitespace()).output().unwrap();
        assert!(output.status.success(), "{line}: {output:?}");
        serde_json::from_slice::<Value>(&output.stdout).unwrap()
    };
    let cli = |line: &str| with_team("", line);
    let submit = |file: &str, flags: &str| {
        write("job", file);
        cli(&format!("job submit -f job {flags}"))["id"].as_str().unwrap().to_owned()
    };
    let spec = |id: &str| cli(&format!("job get {id}"))["spec"].take();
    fs::create_dir(home.path().join("sources")).unwrap();
    write("sources/Makefile", "all:");
    write("variables", "B=2\n");
    write("lines", "a\nb\n");
    cli("secret put token -f sources/Makefile");
    let admin = cli("user list")[0]["id"].take();
    for team in ["web", "ops"] {
        cli(&format!("team put {team} --member {}", admin.as_str().unwrap()));
    }
    let earlier = submit("outputs = 'report'", "-- true");

    let mut seen = vec![spec(&submit("", "-- true"))];
    for (flags, keys) in OPTIONS.iter().step_by(sample::stride()) {
        let [flags, keys] = [flags, keys].map(|text| text.replace("EARLIER", &earlier));
        let command = if jobfile::parse(&keys).unwrap().command.is_some() { "" } else { "-- true" };
        let first = submit(if flags.is_empty() { &keys } else { "" }, &format!("{flags} {command}"));
        let shown = spec(&first);
        let second = submit(&keys.replace("DIGEST", shown["bundles"][0].as_str().unwrap_or_default()), command);
        assert_eq!(spec(&second), shown, "{flags} differs from {keys}");
        // A spec with the idempotency key could not be submitted as a new job.
        assert_eq!(first == second, keys.starts_with("idempotency_key"), "{keys}");
        assert!(first == second || !seen.contains(&shown), "`job get` does not show {keys}");
        assert_eq!(spec(&submit(&shown.to_string(), "")), shown, "{keys}");
        seen.push(shown);
    }

    let [small, large] = ["small", "large"].map(|pool| spec(&submit("run = 'x'", &format!("--pool {pool}"))));
    for file in ["run = 'x'\npool = 'small'", &small.to_string()] {
        assert_eq!(spec(&submit(file, "--pool large")), large, "the flag overrides {file}");
    }

    let pipeline = cli("pipeline create p --team web")["id"].take();
    for (keys, flags, expected) in [
        ("", "", Some("ops")),
        ("team = 'web'", "", Some("web")),
        ("team = 'ops'", "--team web", Some("web")),
        ("team = 'ops'", "--team=", None),
        ("", &format!("--pipeline {}", pipeline.as_str().unwrap()), Some("web")),
    ] {
        write("job", keys);
        with_team("ops", &format!("job submit -f job {flags} -- true"));
        assert_eq!(cli("job get last")["team"].as_str(), expected, "HODEI_TEAM=ops with {keys} {flags}");
    }
    write("job", "name = 'p'\njobs.a.run = 'true'");
    cli("template put t -f job --team web");
    for (source, expected) in [("-f job", "ops"), ("--template t", "web")] {
        with_team("ops", &format!("pipeline submit {source}"));
        assert_eq!(cli("job get last")["team"], expected, "{source}");
        let schedule = with_team("ops", &format!("schedule put {expected} {source} --cron @yearly"));
        assert_eq!(schedule["team"], expected, "{source}");
    }
    node.abort();
}

use super::*;

const TOML: &str = r#"
name = "nightly"
timeout = "1h30m"
priority = 5
lost_after = "30s"

[command.shell]
cmd = "bash"
args = ["-c", "echo hi"]

[env]
A = "1"

[resources]
cpu_cores = 0.5
memory_mb = "2GiB"
storage_mb = 10

[retry]
failure = 2
exit_codes = [75]
"#;

const JSON: &str = r#"{
  "name": "nightly", "timeout": "1h30m", "priority": 5, "lost_after": "30s",
  "command": {"shell": {"cmd": "bash", "args": ["-c", "echo hi"]}},
  "env": {"A": "1"},
  "resources": {"cpu_cores": 0.5, "memory_mb": "2GiB", "storage_mb": 10},
  "retry": {"failure": 2, "exit_codes": [75]}
}"#;

const YAML: &str = r#"
# A comment.
name: nightly
timeout: 1h30m
priority: 5
lost_after: "30s"
command:
  shell: {cmd: bash, args: [-c, echo hi]}
env:
  A: '1'
resources:
  cpu_cores: 0.5
  memory_mb: 2GiB
  storage_mb: 10
retry:
  failure: 2
  exit_codes:
    - 75
"#;

#[test]
fn all_formats_say_the_same() {
    let toml = parse(TOML).unwrap();
    assert_eq!(toml, parse(JSON).unwrap());
    assert_eq!(toml, parse(YAML).unwrap());
    assert_eq!(toml, parse(&format!("---\n{YAML}...\n")).unwrap());
    let spec = toml.into_spec();
    assert_eq!(spec.timeout_ms, 5_400_000);
    assert_eq!(spec.lost_after_ms, 30_000);
    let resources = spec.resources.unwrap();
    assert_eq!((resources.cpu_millis, resources.memory_mb, resources.storage_mb), (500, 2048, 10));
    assert_eq!(spec.retry.unwrap().failure, Some(2));
}

/// Whatever is wrong, the message begins with the path of the field.
#[test]
fn what_is_wrong_is_named_by_its_path() {
    let cases = [
        (r#"{"nam": "x"}"#, "nam", "unknown field"),
        (r#"{"resources": {"cpus": 1}}"#, "resources.cpus", "unknown field"),
        ("[resources]\ncpus = 1", "resources.cpus", "unknown field"),
        (r#"{"resources": {"cpu_cores": "two"}}"#, "resources.cpu_cores", "expected a number of cores"),
        ("[resources]\ncpu_cores = -1", "resources.cpu_cores", "expected a number of cores"),
        (r#"{"resources": {"memory_mb": -5}}"#, "resources.memory_mb", "expected a whole number of MiB"),
        (r#"{"timeout": 5}"#, "timeout", "expected a duration"),
        (r#"{"timeout": "5"}"#, "timeout", "expected a duration"),
        ("priority = \"high\"", "priority", "expected a whole number from -2,147,483,648 to"),
        ("priority = 3000000000", "priority", "expected a whole number from -2,147,483,648 to"),
        (r#"{"resources": {"gpu": "one"}}"#, "resources.gpu", "expected a whole number, or a fraction"),
        (r#"{"resources": 2}"#, "resources", "expected a table such as {cpu_cores = 2}"),
        (r#"{"secrets": ["a"]}"#, "secrets[0]", "expected a table with name and env"),
        (r#"{"secrets": "a"}"#, "secrets", "expected a list"),
        (r#"{"array": 7}"#, "array", "expected a table with count"),
        (r#"{"constraints": ["a=b"]}"#, "constraints[0]", "expected a table with attribute, operator and value"),
        (r#"{"preemptible": "yes"}"#, "preemptible", "expected true or false"),
        (r#"{"retry": {"max_attempts": 0}}"#, "retry.max_attempts", "expected more than zero"),
        (r#"{"secrets": [{"name": "a", "env": ""}]}"#, "secrets[0].env", "without one, the secret is passed on stdin"),
        (r#"{"command": {"shell": {}}}"#, "command.shell.cmd", "missing field"),
        (r#"{"command": {"shel": {"cmd": "x"}}}"#, "command.shel", "expected `shell` or `script`"),
        (r#"{"command": {}}"#, "command", "expected shell or script"),
        ("[command]", "command", "expected shell or script"),
        (r#"{"command": "x"}"#, "command", "expected shell or script; for a command line, use the key `run`"),
        (
            r#"{"command": {"shell": {"cmd": "x"}, "script": {"content": "x"}}}"#,
            "command",
            "expected one of shell and script, not both",
        ),
        (r#"{"env": {"A": "1", "B": "", "A": "1"}}"#, "env.A", "duplicate key"),
        (r#"{"labels": {"a": "1", "a": "2"}}"#, "labels.a", "duplicate key"),
        (r#"{"name": "a", "name": "b"}"#, "name", "duplicate key"),
        (r#"{"resources": {"gpu": 0, "gpu": 1}}"#, "resources.gpu", "duplicate key"),
        (r#"{"command": {"shell": {"cmd": "x", "args": ["a", []]}}}"#, "command.shell.args[1]", "expected a string"),
        ("[resources]\ncpu_cores = 0", "resources.cpu_cores", "expected more than zero"),
        (r#"{"timeout": "0s"}"#, "timeout", "expected more than zero"),
        (r#"{"name": ""}"#, "name", "expected 1 to 128 bytes"),
        ("idempotency_key = ''", "idempotency_key", "expected 1 to 128 bytes"),
        ("user = ''", "user", "expected a user's name"),
        ("working_directory = ''", "working_directory", "expected a directory"),
        ("[env]\nA = []", "env.A", "expected a string"),
        (r#"{"output_policy": "keep"}"#, "output_policy", "expected `block` or `drop`"),
        (r#"{"retry": {"exit_codes": ["x"]}}"#, "retry.exit_codes[0]", "expected a whole number"),
    ];
    for (text, path, expected) in cases {
        for text in in_all_formats(text) {
            match parse(&text) {
                Err(JobFileError::Field { field, problem }) => {
                    assert_eq!(field, path, "{text}: {problem}");
                    assert!(problem.contains(expected), "{text}: {problem}");
                }
                other => panic!("{text}: {other:?}"),
            }
        }
    }
}

/// The same document in the other formats, but for duplicate keys, which only its own can express.
fn in_all_formats(text: &str) -> Vec<String> {
    let mut texts = vec![text.to_owned()];
    if text.starts_with('{') {
        // Flow style is what JSON looks like in YAML, duplicate keys included.
        texts.push(format!("---\n{text}"));
    }
    let value: serde_json::Value = match serde_json::from_str(text).or_else(|_| toml::from_str(text)) {
        Ok(value) => value,
        Err(error) => panic!("{text}: {error}"),
    };
    if !has_duplicates(text, &value) {
        texts.extend([value.to_string(), format!("---\n{value}"), toml::to_string(&value).unwrap()]);
    }
    texts
}

fn has_duplicates(text: &str, value: &serde_json::Value) -> bool {
    text.starts_with('{') && text.matches('"').count() > value.to_string().matches('"').count()
}

#[test]
fn text_in_neither_format_is_a_syntax_error() {
    for text in ["{", "name = ", "{} {}", "just words", "name: [", "a: b: c", "a: *b", "--- {}\n--- {}"] {
        assert!(matches!(parse(text), Err(JobFileError::Syntax(_))), "{text}: {:?}", parse(text));
    }
}

#[test]
fn a_syntax_error_is_one_line_with_its_place() {
    for (text, expected) in [
        ("[env]\nA = \"1\"\nA = \"2\"", "duplicate key at line 3 column 1"),
        ("name = \"a\"\nnäme", "at line 2 column"),
        ("{\"name\": }", "at line 1 column 10"),
        ("name: x\n  env: y", "at line 2 column"),
        ("\n```yaml\nname: x\n```", "but line 2 begins with \"```yaml\""),
        ("// a job\n{\"name\": \"x\"}", "but line 1 begins with \"// a job\""),
    ] {
        let message = parse(text).unwrap_err().to_string();
        assert!(message.contains(expected) && !message.contains('\n'), "{text}: {message}");
    }
}

#[test]
fn json_that_is_no_object_is_no_job() {
    for text in ["- a\n- b", "--- x", "---", " [{\"name\": \"x\"}]", "[ {", "[]", "[1, 2]", "\"x\"", "null", "7"] {
        assert_eq!(parse(text).unwrap_err().to_string(), "expected one job: an object", "{text}");
    }
    parse("[[constraints]]\nattribute = \"a\"\noperator = \"=\"\nvalue = \"b\"").unwrap();
}

#[test]
fn yaml_is_told_by_its_first_line() {
    for text in [
        "name: x",
        "# c\n\nname: 'a = b'",
        "\"name\": x",
        "--- {name: x}",
        "name:\tx",
        "? name\n: x",
        "!!map\nname: x",
        "%YAML 1.2\n---\nname: x",
    ] {
        let file = parse(text).unwrap_or_else(|bad| panic!("{text}: {bad}"));
        assert!(file.name.is_some(), "{text}");
    }
    for text in ["name = \"a: b\"", "\"name\" = 'x'", "# c: d\nname = 'x'", "[env]\nA = 'b: c'"] {
        parse(text).unwrap_or_else(|bad| panic!("{text}: {bad}"));
    }
    let script = "command:\n  script:\n    content: |\n      make\n      make test\n";
    let Some(Command::Script(script)) = parse(script).unwrap().command else { panic!("no script") };
    assert_eq!(script.content, "make\nmake test\n");
}

#[test]
fn whole_numbers_may_be_in_quotes_or_have_a_point() {
    let plain = r#"{"priority": 5, "resources": {"gpu": 1}, "retry": {"failure": 2, "exit_codes": [75]}}"#;
    let typed = r#"{"priority": "5", "resources": {"gpu": 1.0}, "retry": {"failure": " 2 ", "exit_codes": ["75"]}}"#;
    assert_eq!(parse(typed), parse(plain));
    assert_eq!(parse("priority: '-5'\nretry: {failure: null}").unwrap().priority, -5);
    for wrong in ["\"\"", "\"5x\"", "5.5", "true", "\"1e3\"", "null"] {
        let bad = parse(&format!("{{\"priority\": {wrong}}}")).unwrap_err().to_string();
        assert!(bad.starts_with("priority: ") && bad.contains("expected a whole number"), "{bad}");
    }
}

#[test]
fn a_number_of_mebibytes_may_be_a_text_or_have_a_point() {
    for memory in ["4096", "4096.0", "\"4096\"", "\"4GiB\""] {
        let text = format!("{{\"resources\": {{\"memory_mb\": {memory}}}}}");
        assert_eq!(parse(&text).unwrap().resources.memory_mb, Some(Size(4096)), "{memory}");
    }
    for memory in ["0.5", "-1", "\"4 096\"", "1e30"] {
        assert!(parse(&format!("{{\"resources\": {{\"memory_mb\": {memory}}}}}")).is_err(), "{memory}");
    }
}

#[test]
fn a_toml_date_keeps_its_spelling() {
    let file = parse("start_at = 2027-03-28T02:30:00Z\nenv.SINCE = 2024-01-31\nenv.AT = 2024-01-31 07:00:00").unwrap();
    assert_eq!((file.env["SINCE"].as_str(), file.env["AT"].as_str()), ("2024-01-31", "2024-01-31 07:00:00"));
    assert_eq!(file.start_at, "2027-03-28T02:30:00Z".parse().ok());
}

#[test]
fn a_file_with_too_many_tables_is_refused_before_it_is_read() {
    let toml: String = (0..5_000).map(|at| format!("a{at}{} = 1\n", ".a".repeat(50))).collect();
    let tables = "{},".repeat(100_000);
    for text in [toml, format!("{{\"env\": [{tables}1]}}"), format!("env: [{tables}]")] {
        assert!(parse(&text).unwrap_err().to_string().starts_with("expected at most 100,000 "));
    }
    parse(&format!("{{\"run\": \"\\\"{tables}\"}}")).unwrap();
}

#[test]
fn too_many_toml_values_are_rejected_before_they_are_loaded() {
    let text = format!("limits = [{}]", "1,".repeat(1_500_000));
    assert_eq!(parse(&text).unwrap_err().to_string(), "expected at most 1,500,000 values");
}

#[test]
fn a_similar_key_replaces_the_list_of_all_keys() {
    let message = |text: &str| parse(text).unwrap_err().with_suggestion().to_string();
    assert_eq!(message("needs: a"), "needs: unknown field `needs`; did you mean depends_on?");
    assert_eq!(message("env-file: a"), "env-file: unknown field `env-file`; did you mean env_file?");
    assert_eq!(message("retry: {failures: 1}"), "retry.failures: unknown field `failures`; did you mean failure?");
    assert!(message("zzz: 1").starts_with("zzz: unknown field `zzz`, expected one of `name`"));
}

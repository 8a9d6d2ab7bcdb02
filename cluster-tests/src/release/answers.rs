//! The answers of the command line, and the comparison of the answers of two builds.

use std::time::Instant;

use futures::{StreamExt as _, stream};
use serde_json::{Map, Value, json};

use super::fill::WAIT_TIMEOUT;
use crate::Cluster;

/// Fields whose value changes with each start or with an upgrade. They must exist, with any value.
const VOLATILE: [&str; 12] = [
    "address",
    "applied_index",
    "as_of",
    "elections",
    "gateway",
    "healthy",
    "heard_ms_ago",
    "leader",
    "since",
    "term",
    "upgrade",
    "version",
];

/// Numbers that a provider measures on the machine that runs the test. They are not stored.
const OF_THIS_MACHINE: [&str; 2] = [".capabilities .cpu_millis", ".capabilities .memory_mb"];

/// Sentences for users that were reworded after a release: the released text, and the current one.
const REWORDED: &[(&str, &str)] = &[
    ("as many jobs run as a limit allows", "limit reached"),
    ("it is held until somebody starts it", "it is held until a user starts it"),
    ("it is not to start before its time", "waiting for its start time"),
    ("jobs that it depends on have not ended", "waiting for its dependencies"),
];

/// Runs the commands that list or show something, for each job, worker, pipeline and provider. `events` is left out,
/// because each start of a node adds events.
///
/// # Panics
/// If a command fails.
pub async fn ask(cluster: &Cluster) -> Vec<(String, Value)> {
    let lists = [
        "job list",
        "worker list --all",
        "pipeline list",
        "provider list",
        "pool list",
        "token list",
        "user list",
        "key list",
        "secret list",
        "secret uses",
        "scheduler get",
        "queue",
        "cluster status",
        "cluster members",
        "limit list",
        "template list",
        "schedule list",
        "ca list",
        "job files copy",
        "team list",
        "job get counter",
        "job files parts",
        "job tasks tasks",
        "job get measured",
        "job get crashed",
        "job get resumed",
    ];
    let mut answers = answer_all(cluster, lists.map(str::to_owned).to_vec()).await;

    // Run the detail commands for each row of the lists.
    let column = |command: &str, key: &str| -> Vec<String> {
        let (_, rows) = answers.iter().find(|(listed, _)| listed == command).expect("it is one of the lists");
        rows.as_array().into_iter().flatten().filter_map(|row| Some(row[key].as_str()?.to_owned())).collect()
    };
    let mut commands = Vec::new();
    for id in column("job list", "id") {
        commands.extend([format!("job explain {id}"), format!("job logs {id}")]);
    }
    commands.extend(column("worker list --all", "id").iter().map(|id| format!("worker get {id}")));
    commands.extend(column("pipeline list", "id").iter().map(|id| format!("pipeline get {id}")));
    commands.extend(column("provider list", "name").iter().map(|name| format!("provider get {name}")));

    answers.extend(answer_all(cluster, commands).await);
    answers
}

/// Runs the commands of `released` again, and returns how the answers differ.
///
/// # Panics
/// If a command fails.
pub async fn changed(cluster: &Cluster, released: &[(String, Value)]) -> Vec<String> {
    let mut released = released.to_vec();
    let commands = released.iter().map(|(command, _)| command.clone()).collect();
    let mut now = answer_all(cluster, commands).await;
    for ((command, released), (_, now)) in released.iter_mut().zip(&mut now) {
        if command == "cluster status" && released.get("findings").is_some() {
            drop_passing_findings(&mut released["findings"]);
            restore_notifying_leader(cluster, released).await;
            await_findings(cluster, &released["findings"], &mut now["findings"]).await;
        }
    }

    let both = released.iter().zip(&now);
    both.flat_map(|((command, released), (_, now))| differences(command, released, now)).collect()
}

/// Removes the findings that a later run cannot reproduce. That about missing copies of logs ends as soon as the restarted
/// nodes have made them. `upgrade_restricts_users` has replaced the others.
fn drop_passing_findings(findings: &mut Value) {
    let codes = ["logs_one_copy", "jobs_as_root", "jobs_read_keys", "shared_rights"];
    if let Some(all) = findings.as_array_mut() {
        all.retain(|finding| codes.iter().all(|code| finding["code"] != *code));
    }
}

/// Only the leader delivers notifications, so a finding about them names the winner of the election. Lets the node lead
/// that the released finding names.
async fn restore_notifying_leader(cluster: &Cluster, released_status: &Value) {
    let mut findings = released_status["findings"].as_array().into_iter().flatten();
    let leader = &released_status["leader"];
    if findings.any(|finding| finding["code"] == "notify_fails")
        && answer(cluster, "cluster status").await["leader"] != *leader
    {
        cluster.cli().ok(&["cluster", "transfer-leader", &leader.to_string()]).await;
    }
}

/// Polls `cluster status` until `findings` includes the released findings, because nodes report findings only some time
/// after they start.
async fn await_findings(cluster: &Cluster, released: &Value, findings: &mut Value) {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        drop_passing_findings(findings);
        // Findings have no id and are compared by position. So drop those with codes that the release did not have.
        let is_released =
            |finding: &Value| released.as_array().into_iter().flatten().any(|it| it["code"] == finding["code"]);
        if let Some(all) = findings.as_array_mut() {
            all.retain(is_released);
        }

        if differences("", released, findings).is_empty() || Instant::now() >= deadline {
            return;
        }
        *findings = answer(cluster, "cluster status").await["findings"].take();
    }
}

/// Runs several commands at the same time.
async fn answer_all(cluster: &Cluster, commands: Vec<String>) -> Vec<(String, Value)> {
    let answer = |command: String| async move {
        let answer = answer(cluster, &command).await;
        (command, answer)
    };
    stream::iter(commands).map(answer).buffered(4).collect().await
}

/// The answer to one command. Job output is text, and events are one JSON object a line.
pub async fn answer(cluster: &Cluster, command: &str) -> Value {
    let words: Vec<_> = command.split(' ').collect();
    if command.starts_with("job logs") {
        let output = cluster.cli().run(&words).await.expect(0);
        return json!({ "stdout": output.text(), "stderr": output.stderr });
    }
    let text = cluster.cli().ok(&[&words[..], &["--output", "json"]].concat()).await;
    let lines = || text.lines().map(serde_json::from_str::<Value>).collect::<Result<Value, _>>();
    serde_json::from_str(&text).or_else(|_| lines()).unwrap_or_else(|error| panic!("{command}: {error}\n{text}"))
}

/// The fields and rows of `released` that are missing in `now` or have another value there. Additional fields and rows
/// are allowed, and so is new text on a stderr that was empty.
fn differences(path: &str, released: &Value, now: &Value) -> Vec<String> {
    match (released, now) {
        (Value::Object(fields), Value::Object(others)) => field_differences(path, fields, others),
        (Value::Array(rows), Value::Array(others)) => row_differences(path, rows, others),
        (Value::String(old), Value::String(new)) if REWORDED.contains(&(old.as_str(), new.as_str())) => Vec::new(),
        (Value::Number(_), Value::Number(_)) if OF_THIS_MACHINE.iter().any(|field| path.ends_with(field)) => Vec::new(),
        _ if released == now => Vec::new(),
        // A command may print an explanation where it printed nothing before.
        _ if released == "" && path.ends_with(".stderr") => Vec::new(),
        _ => vec![format!("{path} was {released} and is {now}")],
    }
}

fn field_differences(path: &str, released: &Map<String, Value>, now: &Map<String, Value>) -> Vec<String> {
    let mut found = Vec::new();
    for (name, field) in released {
        let path = format!("{path} .{name}");
        match now.get(name) {
            None => found.push(format!("{path} is missing")),
            Some(_) if VOLATILE.contains(&name.as_str()) => {}
            Some(other) if name == "drain" && has_become_overdue(field, other) => {}
            Some(other) => found.extend(differences(&path, field, other)),
        }
    }
    found
}

/// Rows are matched by their [`key`], or by their position if they have none.
fn row_differences(path: &str, released: &[Value], now: &[Value]) -> Vec<String> {
    let mut found = Vec::new();
    for (at, row) in released.iter().enumerate() {
        let other = match key(row) {
            None => now.get(at),
            Some(id) => now.iter().find(|other| key(other) == Some(id)),
        };

        let path = format!("{path} [{}]", key(row).unwrap_or(&json!(at)));
        match other {
            None => found.push(format!("{path} is missing")),
            Some(other) => found.extend(differences(&path, row, other)),
        }
    }
    found
}

/// Whether a drain differs only by its deadline having passed. The clock of the unpacked nodes runs on, so that may
/// happen during a test.
fn has_become_overdue(released: &Value, now: &Value) -> bool {
    if !released["deadline"].is_string() {
        return false;
    }

    let mut overdue = released.clone();
    overdue["requeue"] = json!(true);
    differences("", &overdue, now).is_empty()
}

/// The field that identifies a row of a list.
fn key(row: &Value) -> Option<&Value> {
    ["id", "position"].iter().find_map(|name| row.get(name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_lost_or_changed_is_a_difference() {
        let released = json!([{ "id": 1, "a": { "b": [1, 2] }, "term": 4 }, { "id": 2, "a": null }]);
        let more = json!([{ "id": 3 }, { "id": 2, "a": null }, { "id": 1, "a": { "b": [1, 2], "c": 0 }, "term": 5 }]);
        assert_eq!(differences("x", &released, &more), [""; 0]);
        for (now, told) in [
            (json!([{ "id": 1, "a": { "b": [1, 2] }, "term": 4 }]), "x [2] is missing"),
            (json!([{ "id": 1, "a": { "b": [1, 2] } }, { "id": 2, "a": null }]), "x [1] .term is missing"),
            (json!([{ "id": 1, "a": { "b": [1] }, "term": 4 }, { "id": 2, "a": null }]), "x [1] .a .b [1] is missing"),
            (json!([{ "id": 1, "a": { "b": [1, 2] }, "term": 4 }, { "id": 2, "a": 0 }]), "x [2] .a was null and is 0"),
        ] {
            assert_eq!(differences("x", &released, &now), [told]);
        }
    }

    #[test]
    fn only_a_drain_with_a_deadline_may_become_overdue() {
        let worker = |deadline: Option<&str>, requeue| json!({ "drain": { "deadline": deadline, "requeue": requeue } });
        let differs = |released, now| !differences("x", &released, &now).is_empty();

        assert!(!differs(worker(Some("noon"), false), worker(Some("noon"), true)));
        assert!(differs(worker(Some("noon"), true), worker(Some("noon"), false)));
        assert!(differs(worker(Some("noon"), false), worker(Some("night"), true)));
        assert!(differs(worker(None, false), worker(None, true)));
    }
}

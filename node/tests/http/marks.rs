//! `job mark` and `job update --progress`, on the command line and over HTTP.

use std::process::{Command, Output};

use serde_json::json;

use super::*;

/// A node without workers, and its administrator.
pub struct Admin {
    pub started: Started,
}

impl Admin {
    pub fn run(&self, line: &str) -> Output {
        let root = self.started.root.path();
        let mut command = Command::new(env!("CARGO_BIN_EXE_hodei-node"));
        command.env("HOME", root.join("home")).env("HODEI_IDENTITY", root.join("admin"));
        command.args(["--server", &self.started.secure.to_string(), "--request-timeout", "60s"]);
        command.args(shlex::split(line).unwrap()).output().unwrap()
    }

    pub fn ok(&self, line: &str) -> String {
        let output = self.run(line);
        assert!(output.status.success(), "{line}: {output:?}");
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    }

    pub fn json(&self, line: &str) -> Value {
        serde_json::from_str(&self.ok(&format!("-o json {line}"))).unwrap()
    }

    /// The header that authorizes HTTP requests with a new API key.
    fn key_header(&self, scope: &str) -> String {
        let key = self.ok(&format!("-o quiet key create --name {scope} --scope {scope}"));
        format!("Authorization: Bearer {key}\r\n")
    }

    async fn ask(&self, line: &str, headers: &str, body: Value) -> (u16, Value) {
        ask(TcpStream::connect(self.started.plain).await.unwrap(), line, headers, &body.to_string()).await
    }
}

impl Drop for Admin {
    fn drop(&mut self) {
        self.started.node.abort();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_marked_job_shows_who_marked_it() {
    let admin = Admin { started: start() };
    let approval = admin.ok("-o quiet job submit --name approval --hold -- false");
    admin.ok("job submit --name deploy --depends-on approval -- true");

    assert_eq!(
        admin.ok("job mark approval --succeeded --reason approved"),
        format!("job {approval} is marked as succeeded")
    );
    admin.ok("job wait approval");
    assert_eq!(admin.json("job get approval")["reason"]["text"], "marked by first-admin: approved");
    assert_eq!(admin.json("events --job approval --kind job_ended")["reason"]["by_name"], "first-admin");

    assert_eq!(admin.json("job mark deploy --failed")["state"], "Failed");
    assert_eq!(admin.run("job wait deploy").status.code(), Some(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_mark_or_progress_says_why() {
    let admin = Admin { started: start() };
    admin.ok("job submit --name build --output-file app -- true");
    admin.ok("job submit --name deploy --depends-on build -- true");
    admin.ok("job submit --name sweep --array 1-3 -- true");

    for (line, expected) in [
        ("job mark build", "<--succeeded|--failed>"),
        ("job mark build --succeeded --failed", "cannot be used with"),
        ("job mark build --succeeded", "it has required outputs"),
        ("job mark deploy --failed", "it still waits for its dependencies"),
        ("job mark sweep[2] --failed", "job: expected a single job"),
        (&format!("job mark build --failed --reason {}", "x".repeat(257)), "reason: expected at most 256 bytes"),
        ("job update build --progress 'two\nlines'", "progress: expected one line"),
    ] {
        let output = admin.run(line);
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && message.contains(expected), "{line}: {message}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_is_set_alone_or_with_other_changes() {
    let admin = Admin { started: start() };
    let job = admin.ok("-o quiet job submit --name approval --constraint label.absent=1 -- false");

    let output = admin.run("job update approval --progress 'waiting for Ana'");
    assert_eq!(String::from_utf8_lossy(&output.stderr), "");
    assert!(admin.ok("job explain approval").contains("progress   waiting for Ana"));

    admin.ok("job update approval --progress urgent --priority 5");
    assert_eq!(admin.json("job explain approval")["progress"], "urgent");

    let (status, updated) =
        admin.ask(&format!("PATCH /api/v1/jobs/{job}"), &admin.key_header("admin"), json!({"progress": ""})).await;
    assert_eq!((status, &updated["priority"]), (200, &json!(5)));
    assert_eq!(admin.json("job explain approval")["progress"], Value::Null);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mark_over_http_can_be_repeated_with_its_request_id() {
    let admin = Admin { started: start() };
    let reader = admin.key_header("read");
    let writer = admin.key_header("admin");

    for (route, result, id) in [("complete", "COMPLETED", "1"), ("fail", "FAILED", "2")] {
        let job = admin.ok("-o quiet job submit --hold -- false");
        let line = format!("POST /api/v1/jobs/{job}/{route}");
        assert_eq!(admin.ask(&line, &reader, json!({})).await.0, 403);
        assert_eq!(admin.ask(&line, &writer, json!({"why": "x"})).await.1["details"]["field"], "why");

        let with_id = format!("{writer}Hodei-Request-Id: {}\r\n", id.repeat(32));
        for _ in 0..2 {
            let (status, marked) = admin.ask(&line, &with_id, json!({"reason": "reviewed"})).await;
            assert_eq!((status, &marked["status"]), (200, &json!(result)), "{marked}");
            assert_eq!(marked["reason"]["text"], "marked by first-admin: reviewed");
        }
        assert_eq!(admin.ask(&line, &writer, json!({})).await.0, 409);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_id_covers_the_tries_of_one_change() {
    let admin = Admin { started: start() };
    let with_id = format!("{}Hodei-Request-Id: {}\r\n", admin.key_header("admin"), "3".repeat(32));

    let submit = async || admin.ask("POST /api/v1/jobs", &with_id, json!({"command": "true", "hold": true})).await;
    let (status, first) = submit().await;
    assert_eq!(status, 201, "{first}");
    assert_eq!(submit().await.1["id"], first["id"]);

    let with_id = with_id.replace(&"3".repeat(32), &"4".repeat(32));
    let create_key = async || admin.ask("POST /api/v1/keys", &with_id, json!({"name": "ci", "scope": "read"})).await;
    assert_eq!(create_key().await.0, 201);
    assert_eq!(create_key().await.1["details"]["field"], "Hodei-Request-Id");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wait_prints_the_reason_of_a_mark_on_one_line() {
    let admin = Admin { started: start() };
    let file = admin.started.root.path().join("release.yaml");
    std::fs::write(&file, "name: release\njobs: {approval: {run: make, hold: true}}").unwrap();
    admin.ok(&format!("pipeline submit -f {}", file.display()));
    admin.ok("job mark approval --failed --reason 'no\nhodei: forged'");

    for line in ["pipeline wait release", "job logs approval"] {
        let stderr = String::from_utf8(admin.run(line).stderr).unwrap();
        assert!(stderr.contains(r"no\nhodei: forged"), "{line}: {stderr}");
    }
}

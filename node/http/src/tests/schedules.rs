//! Schedules and templates: validation, dependents, and what a run knows.

use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use hodei_common::blocking::Budget;
use hodei_state::{
    command::{Envelope, PutTemplate},
    extensions::Extensions,
    spec::Body as StoredBody,
};
use sha2::{Digest as _, Sha256};

use super::*;

impl Node {
    async fn put(&self, path: &str, body: &Value) -> (StatusCode, Value) {
        let request = Request::put(format!("/api/v1/{path}")).header(header::CONTENT_TYPE, "application/json");
        self.send(request.body(Body::from(body.to_string())).unwrap()).await
    }

    /// Starts and cancels runs of a new schedule that are due a minute apart. Returns their ids, oldest first.
    async fn cancelled_runs(&self, count: u64) -> Vec<String> {
        self.put("schedules/poll", &json!({"cron": "@yearly", "file": REPORT})).await;
        let mut runs = Vec::new();
        for minute in 1..=count {
            let (_, run) =
                self.post(&format!("/api/v1/schedules/poll/run?at_ms={}", minute * 60_000), "", &json!({})).await;
            let id = run["id"].as_str().unwrap().to_owned();
            self.post(&format!("/api/v1/pipelines/{id}/cancel"), "", &json!({})).await;
            runs.push(id);
        }
        runs
    }

    /// The codes of the findings about a schedule.
    async fn findings(&self, schedule: &str) -> Vec<String> {
        let call = api::Call::new(Caller::Admin(ADMIN), Instant::now() + Duration::from_secs(20));
        let answer = self.api.cluster.list_findings(call, hodei_proto::v1::ListFindingsRequest {}).await.unwrap();
        let own = answer.findings.into_iter().filter(|finding| finding.about == format!("schedule/{schedule}"));
        own.map(|finding| finding.code).collect()
    }
}

const REPORT: &str = "name = 'report'\njobs.a.run = 'true'\n";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_schedule_that_could_not_run_is_refused() {
    let node = Node::start().await;
    for (file, field) in [
        ("run = 'true'\nsecrets = [{name = 'none', env = 'P'}]", "secrets"),
        ("run = 'true'\nimage = 'Debian:12'", "image"),
        ("run = 'true'\nidempotency_key = 'k'", "idempotency_key"),
        ("name = 'p'\njobs.a = {run = 'true', limits = ['db prod']}", "jobs.a."),
    ] {
        let (status, error) = node.put("schedules/s", &json!({"cron": "@yearly", "file": file})).await;
        assert_eq!(status, 400, "{file}: {error}");
        assert!(error["details"]["field"].as_str().unwrap().starts_with(field), "{file}: {error}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_a_template_names_the_schedules_that_it_affects() {
    let node = Node::start().await;
    assert_eq!(node.put("templates/report", &json!({"file": REPORT})).await.1["warnings"], Value::Null);
    for (name, template) in [("follows", "report"), ("pinned", "report@1")] {
        let schedule = json!({"cron": "@yearly", "template": template});
        assert_eq!(node.put(&format!("schedules/{name}"), &schedule).await.0, 200);
    }
    let file = format!("params.limit = {{}}\n{REPORT}jobs.a.timeout = '${{params.limit}}'");
    let warnings = node.put("templates/report", &json!({"file": file})).await.1["warnings"].to_string();
    assert!(warnings.contains("schedule follows would be refused"), "{warnings}");
    assert!(!warnings.contains("pinned") && !warnings.contains("template report"), "{warnings}");
    assert_eq!(node.findings("follows").await, ["schedule_invalid"]);
    assert_eq!(node.findings("pinned").await, [""; 0]);

    let (_, removed) = node.send(Request::delete("/api/v1/templates/report").body(Body::empty()).unwrap()).await;
    assert!(removed["warnings"].to_string().contains("schedule pinned would be refused"), "{removed}");
    assert_eq!(node.put("templates/report", &json!({"file": REPORT})).await.1["version"], 3);
    assert_eq!(node.findings("follows").await, [""; 0]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stored_template_keeps_its_rules_until_it_is_put_again() {
    let node = Node::start().await;
    let file = "name = 'ci'
        defaults.run = 'x'
        jobs.test = {}
        jobs.cleanup = {depends_on = 'test', if = 'always'}
        jobs.deploy.depends_on = 'cleanup'";

    // Put the template as release 0.8.0 does.
    let put = PutTemplate {
        name: "ci".to_owned(),
        digest: Sha256::digest(file).into(),
        file: StoredBody::Inline(file.into()),
        extensions: Extensions::default().with(PutTemplate::CURRENT_DIALECT, &()),
    };
    let envelope = Envelope { caller: Caller::Admin(ADMIN), command: Command::PutTemplate(Box::new(put)) };
    node.handle.propose(envelope, Instant::now() + Duration::from_secs(20)).await.unwrap();
    node.put("schedules/follows", &json!({"cron": "@yearly", "template": "ci"})).await;
    node.put("schedules/own", &json!({"cron": "@yearly", "file": file})).await;

    // Today's rules make `deploy` wait for `test` itself, so that `cleanup` cannot hide its failure.
    let awaited_by_deploy = async |schedule: &str, at_ms: u64| {
        let (_, run) = node.post(&format!("/api/v1/schedules/{schedule}/run?at_ms={at_ms}"), "", &json!({})).await;
        let id = run["id"].as_str().unwrap();
        let pipeline = id.rsplit('_').next().unwrap();
        let deploy = hodei_state::dependencies::planned_job_id(pipeline.parse().unwrap(), "deploy");
        let awaited = node.handle.inspect(|state| state.open_dependencies(deploy));
        node.post(&format!("/api/v1/pipelines/{id}/cancel?all=true"), "", &json!({})).await;
        awaited
    };
    assert_eq!(node.findings("follows").await, ["old_pipeline_rules"]);
    assert_eq!(node.findings("own").await, [""; 0]);
    assert_eq!(awaited_by_deploy("follows", 60_000).await, 1);
    assert_eq!(awaited_by_deploy("own", 60_000).await, 2);

    assert_eq!(node.put("templates/ci", &json!({ "file": file })).await.1["version"], 1);
    assert_eq!(node.findings("follows").await, [""; 0]);
    assert_eq!(awaited_by_deploy("follows", 120_000).await, 2);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_finding_outlasts_the_change_of_another_template() {
    let node = Node::start().await;
    node.put("templates/report", &json!({"file": REPORT})).await;
    node.put("schedules/follows", &json!({"cron": "@yearly", "template": "report"})).await;
    assert_eq!(node.findings("follows").await, [""; 0]);

    node.put("templates/report", &json!({"file": format!("params.limit = {{}}\n{REPORT}")})).await;
    assert_eq!(node.findings("follows").await, ["schedule_invalid"]);
    node.put("templates/other", &json!({"file": REPORT})).await;
    assert_eq!(node.findings("follows").await, ["schedule_invalid"]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pipeline_files_wait_for_their_budget_while_jobs_are_submitted() {
    let node = Node::start().await;
    for name in ["kept", "removed"] {
        node.put(&format!("templates/{name}"), &json!({"file": REPORT})).await;
    }

    let (release, released) = watch::channel(());
    for _ in 0..2 {
        let (start, started) = tokio::sync::oneshot::channel();
        let (mut released, runtime) = (released.clone(), tokio::runtime::Handle::current());
        tokio::spawn(Budget::Expansion.run(move || (start.send(()), runtime.block_on(released.changed()))));
        started.await.unwrap();
    }

    let file = json!({"file": REPORT});
    let requests = [
        node.post("/api/v1/pipelines/check", "", &file).boxed(),
        node.post("/api/v1/pipelines/run", "", &file).boxed(),
        node.put("templates/report", &file).boxed(),
    ];
    let mut requests: FuturesUnordered<_> = requests.into_iter().collect();
    let job = json!({"file": "run = 'true'"});
    tokio::select! {
        answer = requests.next() => panic!("a file was expanded outside of the budget: {answer:?}"),
        (status, _) = node.post("/api/v1/jobs", "", &job) => assert_eq!(status, 201),
    }

    // The change of a template expands no other template.
    let (_, removed) = node.send(Request::delete("/api/v1/templates/removed").body(Body::empty()).unwrap()).await;
    assert!(!removed.to_string().contains("not checked"), "{removed}");

    drop(release);
    for (status, answer) in requests.collect::<Vec<_>>().await {
        assert!(status.is_success(), "{answer}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_job_of_a_run_knows_its_schedule_and_due_time() {
    let node = Node::start().await;
    for (name, file) in [("job", "run = 'true'"), ("pipeline", REPORT)] {
        node.put(&format!("schedules/{name}"), &json!({"cron": "@yearly", "file": file})).await;
        let (_, run) = node.post(&format!("/api/v1/schedules/{name}/run"), "", &json!({})).await;
        let id = node.jobs("").await[0]["id"].as_str().unwrap().to_owned();
        let (_, job) = node.get(&format!("/api/v1/jobs/{id}")).await;
        assert_eq!(job["spec"]["env"], json!({"HODEI_SCHEDULE": name, "HODEI_DUE_TIME": run["at"]}), "{job}");
        assert_eq!(node.get(&format!("/api/v1/schedules/{name}")).await.1["live_runs"], json!([run]));
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_that_a_later_one_has_replaced_is_retried_only_with_force() {
    let node = Node::start().await;
    let post = async |path: String, body: Value| node.post(&format!("/api/v1/{path}"), "", &body).await;
    for (overlap, is_refused) in [("replace", true), ("skip", false)] {
        node.put(&format!("schedules/{overlap}"), &json!({"cron": "@yearly", "file": REPORT, "overlap": overlap}))
            .await;
        let mut runs = Vec::new();
        for _ in 0..2 {
            let id = post(format!("schedules/{overlap}/run"), json!({})).await.1["id"].as_str().unwrap().to_owned();
            assert!(post(format!("pipelines/{id}/cancel"), json!({})).await.0.is_success());
            runs.push(id);
        }
        let (status, answer) = post(format!("pipelines/{}/retry", runs[0]), json!({})).await;
        assert_eq!(answer.to_string().contains("a later run of its schedule"), is_refused, "{status} {answer}");
        assert!(post(format!("pipelines/{}/retry?force=true", runs[0]), json!({})).await.0.is_success());
        assert!(post(format!("pipelines/{}/retry", runs[1]), json!({})).await.0.is_success());
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lists_hide_repeats_only_on_request() {
    let node = Node::start().await;
    let runs = node.cancelled_runs(3).await;

    for list in ["jobs", "pipelines"] {
        for (query, count) in [("", 3), ("hide_repeats=true", 1)] {
            let (_, page) = node.get(&format!("/api/v1/{list}?{query}")).await;
            assert_eq!(page["items"].as_array().unwrap().len(), count, "{page}");
            assert!(page["items"][0].to_string().contains(&runs[2]), "{page}");
        }
    }
    assert_eq!(node.jobs(&format!("hide_repeats=true&pipeline={}", runs[0])).await.len(), 1);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_can_have_a_past_due_time() {
    let node = Node::start().await;
    node.put("schedules/report", &json!({"cron": "@yearly", "file": REPORT})).await;
    let run = async |due: &str| node.post(&format!("/api/v1/schedules/report/run?due={due}"), "", &json!({})).await;

    for due in ["2999-01-01T00:00:00Z", "1960-01-01T00:00:00Z", "yesterday"] {
        let (status, answer) = run(due).await;
        assert!(status == 400 && answer.to_string().contains("due: expected"), "{answer}");
    }

    let due = "2020-12-24T02:30:00Z";
    let (_, first) = run(due).await;
    let id = node.jobs("").await[0]["id"].as_str().unwrap().to_owned();
    assert_eq!(node.get(&format!("/api/v1/jobs/{id}")).await.1["spec"]["env"]["HODEI_DUE_TIME"], due);
    assert_eq!(node.get("/api/v1/schedules/report").await.1["runs"][0]["due"], due);
    assert_ne!(run(due).await.1["id"], first["id"]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repeats_do_not_push_older_work_out_of_retention() {
    let node = Node::start().await;
    let (_, job) = node.post("/api/v1/jobs", "", &json!({"command": "true", "name": "older"})).await;
    node.post(&format!("/api/v1/jobs/{}/cancel", job["id"].as_str().unwrap()), "", &json!({})).await;
    let runs = node.cancelled_runs(53).await;

    let request = Request::patch("/api/v1/cluster/retention").header(header::CONTENT_TYPE, "application/json");
    assert_eq!(node.send(request.body(Body::from(json!({"count": 52}).to_string())).unwrap()).await.0, 200);
    let deadline = Instant::now() + Duration::from_secs(20);
    while node.jobs("").await.len() > 52 {
        assert!(Instant::now() < deadline, "nothing is removed");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }

    assert_eq!(node.jobs("name=older").await.len(), 1);
    assert_eq!(node.get(&format!("/api/v1/pipelines/{}", runs[2])).await.0, 200);
    node.stop().await;
}

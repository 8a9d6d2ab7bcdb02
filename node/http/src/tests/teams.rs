//! Teams, accounts and private rights over HTTP.

use hodei_server::api::request::deadline;
use hodei_state::{
    command::{AccessCommand, CreateToken, Envelope, UseToken},
    extensions::Extensions,
    ids::{Role, TokenId, UserId},
};

use super::*;

impl Node {
    /// Enrolls a user, and returns the routes as that user calls them.
    async fn enroll(&self, name: &str, number: u8) -> Router {
        let secret = [number; 32];
        let role = Role::User;
        let id = u128::from(number);
        let token = CreateToken { token: TokenId(id), role, secret, ttl_ms: 3_600_000, uses: 1 };
        let (address, version) = Default::default();
        let used = UseToken { secret, role, nonce: [number; 16], key: secret, id, address, version, feature_level: 1 };
        let invite =
            AccessCommand::CreateNamedToken { token, name: name.to_owned(), extensions: Extensions::default() }.into();
        for (caller, command) in [(Caller::Admin(ADMIN), invite), (Caller::Node(1), Command::UseToken(used))] {
            self.handle.propose(Envelope { caller, command }, deadline::after(None)).await.unwrap();
        }
        let peer = Peer { caller: Caller::User(UserId(id)), key: secret };
        router(self.api.clone()).layer(Extension(Scope::Admin)).layer(Extension(peer))
    }
}

/// The answer to `METHOD PATH`, which must have this status.
async fn ask(router: &Router, line: &str, body: Value, expected: u16) -> Value {
    let (method, path) = line.split_once(' ').unwrap();
    let request = Request::builder().method(method).uri(format!("{BASE}{path}"));
    let request = request.header(header::CONTENT_TYPE, "application/json").body(Body::from(body.to_string()));
    let response = router.clone().oneshot(request.unwrap()).await.unwrap();
    let status = response.status();
    let answer = serde_json::from_slice(&axum::body::to_bytes(response.into_body(), usize::MAX).await.unwrap());
    let answer: Value = answer.unwrap_or_default();
    assert_eq!(status, expected, "{line}: {answer}");
    answer
}

async fn get(router: &Router, path: &str) -> Value {
    ask(router, &format!("GET {path}"), json!({}), 200).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_read_what_is_redacted_for_others() {
    let node = Node::start().await;
    let admin = &node.router;
    let ana = node.enroll("ana", 11).await;
    let ci = node.enroll("ci", 12).await;
    let bob = node.enroll("bob", 13).await;
    ask(admin, "PATCH /cluster", json!({ "rights": "private" }), 200).await;
    ask(admin, "PUT /teams/web", json!({ "members": ["ana", "ci"] }), 200).await;
    assert_eq!(get(&bob, "/teams").await["items"][0]["members"][1]["name"], "ci");

    let file = "name = 'release'\njobs.a.run = 'marker'";
    ask(&bob, "POST /jobs", json!({ "command": "true", "team": "web" }), 403).await;
    let job = ask(&ana, "POST /jobs", json!({ "command": "marker", "team": "web" }), 201).await;
    let empty = ask(&ana, "POST /pipelines", json!({ "name": "p", "description": "marker", "team": "web" }), 201).await;
    let run = ask(&ana, "POST /pipelines/run", json!({ "file": file, "team": "web" }), 201).await;
    ask(&ana, "PUT /schedules/s", json!({ "cron": "0 3 29 2 *", "file": file, "team": "web" }), 200).await;
    let [job, empty, run] = [job, empty, run].map(|it| it["id"].as_str().unwrap().to_owned());
    for path in [&format!("/jobs/{job}"), &format!("/pipelines/{empty}"), &format!("/pipelines/{run}"), "/schedules/s"]
    {
        for (caller, is_redacted) in [(&ci, false), (&bob, true)] {
            let shown = get(caller, path).await;
            assert_eq!((&shown["team"], &shown["redacted"]), (&json!("web"), &json!(is_redacted)), "{shown}");
            assert!(!is_redacted || !shown.to_string().contains("marker"), "{shown}");
        }
    }
    let execution = format!("/executions/{}", job.replace("job_", "exec_"));
    for path in ["/jobs", "/schedules", &execution, &format!("/jobs/{job}/explain"), &format!("/pipelines/{run}/jobs")]
    {
        assert!(!get(&bob, path).await.to_string().contains("marker"), "{path}");
    }
    let spec = get(&bob, &format!("/jobs/{job}")).await["spec"].take();
    assert_eq!(spec["omitted"], json!(["content"]));

    ask(admin, "DELETE /teams/web", json!({}), 200).await;
    ask(admin, "DELETE /teams/web", json!({}), 404).await;
    assert_eq!(get(&ci, &format!("/jobs/{job}")).await["redacted"], true);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_name_means_the_callers_own() {
    let node = Node::start().await;
    ask(&node.router, "PATCH /cluster", json!({ "rights": "owners" }), 200).await;
    let ana = node.enroll("ana", 11).await;
    let bob = node.enroll("bob", 12).await;
    for (noun, body) in
        [("job", json!({ "name": "build", "command": "true" })), ("pipeline", json!({ "name": "build" }))]
    {
        let own = ask(&ana, &format!("POST /{noun}s"), body.clone(), 201).await;
        let newer = ask(&bob, &format!("POST /{noun}s"), body, 201).await;
        let path = format!("/{noun}s?{noun}=build");
        assert_eq!(get(&ana, &path).await["items"][0]["id"], own["id"]);
        assert_eq!(get(&node.router, &path).await["items"][0]["id"], newer["id"]);
        ask(&ana, &format!("GET {path}s"), json!({}), 404).await;
    }
    ask(&ana, "GET /jobs?job=build&status=RUNNING", json!({}), 400).await;
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn accounts_are_bound_and_work_is_transferred() {
    let node = Node::start().await;
    let admin = &node.router;
    let _ = node.enroll("ana", 11).await;
    let bob = node.enroll("bob", 12).await;
    for account in [json!("anna"), Value::Null] {
        ask(admin, "PUT /users/ana/account", json!({ "account": account }), 200).await;
        let users = get(admin, "/users").await;
        let ana = users["items"].as_array().unwrap().iter().find(|user| user["name"] == "ana").unwrap();
        assert_eq!((&ana["account"], &ana["keys"]), (&account, &json!(1)));
    }
    assert_eq!(ask(admin, "PUT /users/ana/account", json!({}), 400).await["details"]["field"], "account");
    ask(&bob, "PUT /schedules/s", json!({ "cron": "0 3 29 2 *", "file": "run = 'true'" }), 200).await;
    assert_eq!(ask(admin, "POST /users/bob/transfer", json!({ "to": "ana" }), 200).await["schedules"], json!(["s"]));
    assert_eq!(get(admin, "/schedules/s").await["owner_name"], "ana");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_default_team_pays_for_all_kinds_of_work_and_reads_none() {
    let node = Node::start().await;
    let admin = &node.router;
    let ana = node.enroll("ana", 11).await;
    let bob = node.enroll("bob", 12).await;
    ask(admin, "PATCH /cluster", json!({ "rights": "private" }), 200).await;
    ask(admin, "PUT /teams/web", json!({ "members": ["ana", "bob"] }), 200).await;
    assert_eq!(ask(admin, "PUT /users/ana/team", json!({ "team": "wbe" }), 400).await["details"]["field"], "team");
    ask(&ana, "PUT /users/ana/team", json!({ "team": "web" }), 403).await;
    assert_eq!(ask(admin, "PUT /users/ana/team", json!({ "team": "web" }), 200).await["default_team"], "web");

    let spec = json!({ "run": "true" });
    let file = json!({ "name": "p", "jobs": { "a": spec } }).to_string();
    ask(&ana, "POST /jobs", json!({ "spec": spec }), 201).await;
    ask(&ana, "POST /pipelines/run", json!({ "file": file }), 201).await;
    ask(&ana, "PUT /templates/t", json!({ "file": file }), 200).await;
    ask(&ana, "POST /pipelines/run", json!({ "template": "t" }), 201).await;
    let stray = ask(&ana, "POST /jobs", json!({ "spec": { "run": "true", "charged_team": "ops" } }), 201).await;
    assert_eq!(stray["charged_team"], "web", "ops is not her team");
    let jobs = get(&bob, "/jobs").await["items"].take();
    assert_eq!(jobs.as_array().unwrap().len(), 4);
    for job in jobs.as_array().unwrap() {
        assert_eq!(json!([job["charged_team"], job["team"], job["redacted"]]), json!(["web", null, true]));
    }

    ask(admin, "PUT /users/ana/team", json!({ "team": null }), 200).await;
    assert_eq!(ask(&ana, "POST /jobs", json!({ "spec": spec }), 201).await["charged_team"], Value::Null);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_owner_reads_captured_values() {
    let node = Node::start().await;
    let admin = &node.router;
    let ana = node.enroll("ana", 11).await;
    let bob = node.enroll("bob", 12).await;
    ask(admin, "PUT /teams/web", json!({ "members": ["ana", "bob"] }), 200).await;
    let spec = json!({ "run": "true", "env": { "TOKEN": "marker", "RATE": "1" }, "captured_env": ["TOKEN"] });
    let job = ask(&ana, "POST /jobs", json!({ "spec": spec, "team": "web" }), 201).await;
    let path = format!("/jobs/{}", job["id"].as_str().unwrap());
    // The owner's copy is as private as the original.
    ask(&ana, "POST /jobs", json!({ "spec": job["spec"] }), 201).await;
    for rights in ["owners", "private"] {
        ask(admin, "PATCH /cluster", json!({ "rights": rights }), 200).await;
        assert_eq!(get(&ana, &path).await["spec"]["env"], spec["env"]);
        for other in [&bob, admin] {
            let shown = get(other, &path).await["spec"].take();
            assert_eq!(shown["env"], json!({ "RATE": "1" }));
            assert_eq!(shown["captured_env"], json!(["TOKEN"]));
            assert_eq!(shown["omitted"], json!(["env"]));
            assert!(!get(other, "/jobs").await.to_string().contains("marker"));
        }
    }
    let pipeline = json!({ "name": "p", "jobs": { "a": spec } }).to_string();
    for (line, body) in [
        ("PUT /schedules/s", json!({ "cron": "@yearly", "file": spec.to_string() })),
        ("PUT /templates/t", json!({ "file": pipeline })),
        ("POST /pipelines/run", json!({ "file": pipeline })),
    ] {
        assert!(ask(&ana, line, body, 400).await.to_string().contains("use secrets"), "{line}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_read_key_gets_no_captured_values_of_its_owner() {
    let node = Node::start().await;
    let spec = json!({ "run": "true", "env": { "TOKEN": "marker" }, "captured_env": ["TOKEN"] });
    let job = ask(&node.router, "POST /jobs", json!({ "spec": spec }), 201).await;
    let path = format!("/jobs/{}", job["id"].as_str().unwrap());

    for (scope, has_values) in [(Scope::Read, false), (Scope::User, true), (Scope::Admin, true)] {
        for path in ["/jobs", &path] {
            let answer = get(&as_admin(&node.api, scope), path).await.to_string();
            assert!(answer.contains("TOKEN"), "{answer}");
            assert_eq!(answer.contains("marker"), has_values, "{scope:?} {path}");
        }
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replacing_keys_names_the_schedules_and_templates_of_the_user() {
    let node = Node::start().await;
    let admin = &node.router;
    let ana = node.enroll("ana", 11).await;
    let schedule = json!({ "cron": "@yearly", "file": "run = 'true'" });
    let template = |run: &str| json!({ "file": format!("name = 'p'\njobs.a.run = '{run}'") });
    ask(admin, "PUT /schedules/other", schedule.clone(), 200).await;
    ask(&ana, "PUT /schedules/nightly", schedule, 200).await;
    ask(admin, "PUT /templates/other", template("true"), 200).await;
    ask(&ana, "PUT /templates/ci", template("false"), 200).await;
    ask(admin, "PUT /templates/ci", template("true"), 200).await;

    assert_eq!(ask(admin, "POST /users/ana/tokens", json!({}), 201).await["warnings"], json!([]));
    let expected = json!([
        "schedule nightly of ana is paused until `schedule resume`; if a key was stolen, review or remove it",
        "template ci keeps what ana has put (ci@1); if a key was stolen, review or remove it",
    ]);
    assert_eq!(ask(admin, "POST /users/ana/tokens", json!({ "replace": true }), 201).await["warnings"], expected);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shares_form_a_tree_that_keeps_the_queues_of_others_private() {
    let node = Node::start().await;
    let admin = &node.router;
    let ana = node.enroll("ana", 11).await;
    let bob = node.enroll("bob", 12).await;
    ask(admin, "PATCH /cluster", json!({ "rights": "private" }), 200).await;
    ask(admin, "PUT /teams/web", json!({ "members": ["ana"] }), 200).await;
    ask(&ana, "POST /jobs", json!({ "spec": { "run": "true" }, "team": "web" }), 201).await;
    ask(&bob, "POST /jobs", json!({ "spec": { "run": "true", "queue": "ci" } }), 201).await;
    assert_eq!(get(&ana, "/scheduler/shares").await["items"], json!([]));

    let rows = |page: Value| -> Vec<Value> {
        let rows = page["items"].as_array().unwrap().iter();
        rows.map(|row| json!([row["name"], row["parent"], row["target"], row["waiting"]])).collect()
    };
    ask(admin, "PUT /limits/team:web", json!({ "weight": 3 }), 200).await;
    let expected = [
        json!(["queue:default", null, 1.0, 2]),
        json!(["user:bob", "queue:default", 0.25, 1]),
        json!(["team:web", "queue:default", 0.75, 1]),
        json!(["user:ana", "team:web", 1.0, 1]),
    ];
    assert_eq!(rows(get(&ana, "/scheduler/shares").await), expected);

    ask(admin, "PUT /limits/queue:ci", json!({ "weight": 1 }), 200).await;
    for (reader, expected) in [
        (admin, json!(["queue:ci", "user:bob", "queue:default", "team:web", "user:ana"])),
        (&ana, json!(["queue:ci", "queue:default", "team:web", "user:ana"])),
        (&bob, json!(["queue:ci", "user:bob", "queue:default"])),
    ] {
        let names: Value = rows(get(reader, "/scheduler/shares").await).iter().map(|row| row[0].clone()).collect();
        assert_eq!(names, expected);
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_that_leaves_a_user_charged_to_no_team_says_so() {
    let node = Node::start().await;
    let admin = &node.router;
    let _ava = node.enroll("ava", 11).await;
    let warns = async |request: &str, body: Value| {
        let warnings = ask(admin, request, body, 200).await["warnings"].to_string();
        warnings.contains("jobs of ava are charged to no team") && warnings.contains("user set USER --team")
    };

    assert!(!warns("PUT /teams/web", json!({ "members": ["ava"] })).await, "the team has no limit");
    ask(admin, "PUT /users/ava/team", json!({ "team": "web" }), 200).await;
    ask(admin, "PUT /limits/team:web", json!({ "gpus": 1 }), 200).await;
    assert!(warns("PUT /teams/web", json!({ "members": [] })).await);
    assert!(warns("PUT /teams/web", json!({ "members": ["ava"] })).await);

    ask(admin, "PUT /users/ava/team", json!({ "team": "web" }), 200).await;
    assert!(!warns("PUT /teams/web", json!({ "members": ["ava"] })).await);
    assert!(warns("DELETE /teams/web", json!({})).await);
    node.stop().await;
}

/// Cancels a pipeline, and returns the request line that retries it.
async fn cancel_for_retry(owner: &Router, pipeline: &Value) -> String {
    let id = pipeline["id"].as_str().unwrap();
    ask(owner, &format!("POST /pipelines/{id}/cancel"), json!({}), 200).await;
    format!("POST /pipelines/{id}/retry")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_the_owner_changes_the_file_of_a_retry() {
    let node = Node::start().await;
    let ana = node.enroll("ana", 11).await;
    let bob = node.enroll("bob", 12).await;
    ask(&node.router, "PATCH /cluster", json!({ "rights": "private" }), 200).await;
    ask(&node.router, "PUT /teams/web", json!({ "members": ["ana", "bob"] }), 200).await;
    let first = json!({ "file": "name = 'p'\njobs.a.run = 'old'", "team": "web" });
    let retry = cancel_for_retry(&ana, &ask(&ana, "POST /pipelines/run", first, 201).await).await;

    let mended = json!({ "file": "name = 'p'\njobs.a.run = 'new'" });
    for other in [&bob, &node.router] {
        ask(other, &retry, mended.clone(), 403).await;
        ask(other, &retry, json!({ "bundles": ["0".repeat(64)] }), 403).await;
    }
    assert_eq!(ask(&ana, &format!("{retry}?dry_run=true"), mended.clone(), 200).await["jobs"], json!(["a"]));
    let second = ask(&ana, &retry, mended.clone(), 201).await;
    // A running retry is no answer to a request with a file.
    ask(&ana, &retry, mended, 409).await;

    cancel_for_retry(&ana, &second).await;
    ask(&bob, &retry, json!({ "from": ["b"] }), 400).await;
    ask(&bob, &retry, json!({ "from": ["a"] }), 201).await;
    let listed = get(&bob, "/pipelines").await;
    let changed: Vec<_> = listed["items"].as_array().unwrap().iter().map(|run| run["changed"].clone()).collect();
    assert_eq!(changed, [true, true, false]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_does_not_silently_run_the_file_of_another_user() {
    let node = Node::with_shared_rights().await;
    let ana = node.enroll("ana", 11).await;
    let bob = node.enroll("bob", 12).await;
    let first = ask(&ana, "POST /pipelines/run", json!({ "file": "name = 'p'\njobs.a.run = 'old'" }), 201).await;
    let retry_first = cancel_for_retry(&ana, &first).await;
    let retry_second = cancel_for_retry(&bob, &ask(&bob, &retry_first, json!({}), 201).await).await;
    let third = ask(&bob, &retry_second, json!({ "file": "name = 'p'\njobs.a.run = 'new'" }), 201).await;
    let retry_third = cancel_for_retry(&bob, &third).await;

    ask(&ana, &retry_first, json!({}), 409).await;
    ask(&ana, &retry_third, json!({}), 201).await;
    node.stop().await;
}

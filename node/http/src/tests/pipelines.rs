//! Pipelines, held jobs and reserved workers.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_s_jobs_are_held_until_they_are_executed() {
    let node = Node::start().await;
    let (status, pipeline) = node.post("/pipelines", "k", &json!({"name": "nightly", "description": "all"})).await;
    assert_eq!((status.as_u16(), &pipeline["status"], &pipeline["job_count"]), (201, &json!("CREATED"), &json!(0)));
    assert_eq!(
        node.post("/api/v1/pipelines", "k", &json!({"name": "nightly", "description": "all"})).await.1,
        pipeline
    );
    let (status, other) = node.post("/pipelines", "k", &json!({"name": "weekly"})).await;
    assert_eq!((status.as_u16(), &other["error"]), (409, &json!("CONFLICT")), "{other}");

    let id = pipeline["id"].as_str().unwrap();
    let (status, job) = node.post("/jobs", "", &json!({"pipeline_id": id, "description": "first"})).await;
    assert_eq!((status.as_u16(), &job["status"], &job["pipeline_id"]), (201, &json!("HELD"), &json!(id)), "{job}");
    assert_eq!((&job["description"], &job["spec"]["command"]["script"]["content"]), (&json!("first"), &json!(":")));
    let queued = json!({"pipeline_id": id, "command": "make", "hold": false});
    assert_eq!(node.post("/jobs", "", &queued).await.1["status"], "PENDING");
    assert_eq!(node.post("/jobs", "", &json!({"command": "make", "hold": true})).await.1["status"], "HELD");
    for (query, count) in [
        (&*format!("pipeline={id}"), 2),
        ("pipeline=nightly", 2),
        (&format!("pipeline={}", &id[id.len() - 8..]), 2),
        ("status=HELD", 2),
        ("status=PENDING", 1),
    ] {
        assert_eq!(node.jobs(query).await.len(), count, "{query}");
    }

    let path = format!("/jobs/{}/execute", job["id"].as_str().unwrap());
    let (status, started) = node.post(&path, "once", &json!({})).await;
    assert_eq!((status.as_u16(), &started["status"], &started["job_id"]), (200, &json!("PENDING"), &job["id"]));
    assert_eq!((&started["command"], &started["worker_id"]), (&json!(":"), &Value::Null), "{started}");
    assert_eq!(node.post(&path, "once", &json!({})).await.1["job_id"], job["id"]);
    let (_, pipeline) = node.get(&format!("/pipelines/{id}")).await;
    assert_eq!((&pipeline["status"], &pipeline["job_count"]), (&json!("ACTIVE"), &json!(2)), "{pipeline}");
    assert_eq!(pipeline["last_execution"]["id"], started["execution_id"]);
    assert_eq!(node.get("/pipelines").await.1["items"], json!([pipeline]));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_that_was_cancelled_on_hold_is_retried_on_hold_unless_the_request_starts_it() {
    let node = Node::start().await;
    let (_, job) = node.post("/jobs", "", &json!({"command": "make", "hold": true})).await;
    let post = async |verb: &str| {
        node.post(&format!("/api/v1/jobs/{}/{verb}", job["id"].as_str().unwrap()), "", &json!({})).await.1
    };
    post("cancel").await;

    assert_eq!(post("retry").await["status"], "HELD");
    post("execute").await;
    assert_eq!(node.jobs("status=PENDING").await.len(), 1);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_held_job_is_assigned_with_further_requirements() {
    let node = Node::start().await;
    let (_, job) = node.post("/jobs", "", &json!({"command": "make", "hold": true})).await;
    let execution = job["id"].as_str().unwrap().replace("job_", "exec_");
    let with = |requirements| json!({"execution_id": execution, "worker_requirements": requirements});
    let bad = with(json!({"constraints": [{"attribute": "colour", "operator": "=", "value": "red"}]}));
    let (status, error) = node.post("/assign-job", "", &bad).await;
    assert_eq!(status, 400, "{error}");
    let (status, assigned) = node.post("/assign-job", "", &with(json!({"type": "gpu"}))).await;
    assert_eq!((status.as_u16(), assigned), (200, json!({"worker_id": null, "status": "PENDING"})));
    let (_, job) = node.get(&format!("/jobs/{}", job["id"].as_str().unwrap())).await;
    assert_eq!(job["spec"]["constraints"][0]["attribute"], "label.type", "{job}");
    assert_eq!(node.post("/assign-job", "", &json!({"execution_id": "x"})).await.1["details"]["field"], "execution_id");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reserved_worker_is_being_created() {
    let node = Node::start().await;
    let (status, reserved) = node.post("/workers/register", "", &json!({"type": "gpu", "capacity": 2})).await;
    assert_eq!((status.as_u16(), &reserved["status"]), (201, &json!("CREATING")), "{reserved}");
    let command = reserved["command"].as_str().unwrap();
    assert!(
        command.contains(reserved["token"].as_str().unwrap()) && command.ends_with("--label type=gpu --capacity 2")
    );
    let (_, worker) = node.get(&format!("/api/v1/workers/{}", reserved["id"].as_str().unwrap())).await;
    assert_eq!((&worker["id"], &worker["status"]), (&reserved["id"], &json!("CREATING")), "{worker}");
    assert_eq!(node.post("/workers/register", "", &json!({"type": "a b"})).await.0, 400);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cancel_as_replaced_stops_a_pipeline_unless_it_deploys() {
    let node = Node::with_worker_labels([("hodei.agent".to_owned(), "6".to_owned())].into()).await;
    let mut agent = output::Agent::attach(&node).await;
    for (undoes, is_cancelled) in [("[]", true), ("['deploy']", false)] {
        let file = format!(
            "name = 'p'
            jobs.deploy.run = 'x'
            jobs.back = {{run = 'x', depends_on = 'deploy', if = 'failure', undoes = {undoes}}}"
        );
        let (_, run) = node.post("/api/v1/pipelines/run", "", &json!({ "file": file })).await;
        agent.hear(small_files::order).await;

        let cancel = format!("/api/v1/pipelines/{}/cancel?as_replaced=true", run["id"].as_str().unwrap());
        let (status, run) = node.post(&cancel, "", &json!({})).await;
        assert_eq!((status, run["status"] == "CANCELLED"), (StatusCode::OK, is_cancelled), "{run}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_gives_its_variables_to_jobs_that_do_not_set_them() {
    let node = Node::start().await;
    let file = "name = 'p'\njobs.a = {run = 'x', env = {OWN = 'job'}}";

    let body = json!({"file": file, "env": {"CI": "true", "OWN": "run"}});
    let (status, run) = node.post("/api/v1/pipelines/run", "", &body).await;
    assert_eq!(status, 201, "{run}");
    let jobs = node.jobs("pipeline=p").await;
    let (_, job) = node.get(&format!("/api/v1/jobs/{}", jobs[0]["id"].as_str().unwrap())).await;
    assert_eq!(job["spec"]["env"], json!({"CI": "true", "OWN": "job"}), "{job}");

    let body = json!({"file": file, "env": {"HODEI_SCHEDULE": "nightly"}});
    let (_, error) = node.post("/api/v1/pipelines/run", "", &body).await;
    assert_eq!(error["details"]["field"], "env.HODEI_SCHEDULE", "{error}");
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_run_keeps_jobs_that_name_no_pool_out_of_other_pools() {
    let node = Node::start().await;
    let file = "name = 'p'\ndefaults.run = 'x'\n\
                jobs = {image = {image = 'debian'}, own = {image = 'debian', pool = 'big'}, plain = {}}";
    let (status, run) = node.post("/api/v1/pipelines/run", "", &json!({"file": file, "pool": "builders"})).await;
    assert_eq!(status, 201, "{run}");

    for (name, operator, value) in [("image", "=", "builders"), ("own", "=", "big"), ("plain", "not_exists", "")] {
        let jobs = node.jobs("pipeline=p").await;
        let id = jobs.iter().find(|job| job["name"] == name).unwrap()["id"].as_str().unwrap();
        let (_, job) = node.get(&format!("/api/v1/jobs/{id}")).await;
        let expected = json!([{"attribute": "label.hodei.pool", "operator": operator, "value": value}]);
        assert_eq!(job["spec"]["constraints"], expected, "{name}");
    }
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dry_run_checks_the_cluster_and_starts_nothing() {
    let node = Node::start().await;
    let file = "name = 'p'\njobs.a.run = 'x'";

    let (status, checked) = node.post("/api/v1/pipelines/run", "", &json!({"file": file, "dry_run": true})).await;
    assert_eq!((status.as_u16(), checked), (200, json!({"jobs": 1})));

    let body = json!({"file": file, "team": "missing", "dry_run": true});
    let (status, error) = node.post("/api/v1/pipelines/run", "", &body).await;
    assert!(status.is_client_error(), "{error}");
    assert_eq!(node.get("/api/v1/pipelines").await.1["items"], json!([]));
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_parameters_of_a_file_are_listed_without_values() {
    let node = Node::start().await;
    let file = "name = 'p'\nparams.event.one_of = ['push', 'tag']\njobs.a.run = 'x'";

    let (_, declared) = node.post("/api/v1/pipelines/params", "", &json!({ "file": file })).await;
    let event =
        json!({"name": "event", "type": "string", "description": null, "default": null, "one_of": ["push", "tag"]});
    assert_eq!(declared, json!({ "params": [event] }));

    assert_eq!(node.post("/api/v1/pipelines/params", "", &json!({"file": "make"})).await.0, 400);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pipeline_keeps_the_warnings_about_its_file() {
    let node = Node::start().await;
    let test = json!({"run": "true", "matrix": {"os": ["linux"]}, "if": "${matrix.os} != linx"});
    let file = json!({"name": "p", "jobs": {"test": test}});
    let body = json!({"file": file.to_string()});
    let (_, checked) = node.post("/api/v1/pipelines/check", "", &body).await;
    assert!(checked["warnings"].is_array(), "{checked}");

    let (_, run) = node.post("/api/v1/pipelines/run", "", &body).await;
    let (_, shown) = node.get(&format!("/api/v1/pipelines/{}", run["id"].as_str().unwrap())).await;
    assert_eq!(shown["warnings"], checked["warnings"], "{shown}");
    node.stop().await;
}

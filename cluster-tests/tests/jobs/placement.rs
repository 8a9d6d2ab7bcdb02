//! The RPCs that wait for a worker, and the progress that a running job shows.

use cluster_tests::{Cluster, client::shell, cluster::SETTLE_TIMEOUT, wait};
use hodei_proto::v1::{
    AssignJobRequest, Constraint, JobSelector, QueueJobRequest, ScheduleJobRequest,
    scheduler_service_client::SchedulerServiceClient,
};
use uuid::Uuid;

#[tokio::test]
async fn schedule_job_and_assign_job_name_the_worker() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let cli = cluster.cli();
    cli.ok(&["job", "run", "--", "true"]).await;
    let worker = cli.json(&["worker", "list"]).await[0].take();
    let client = cluster.client(0);

    // A slow machine may take more than two seconds. Both requests can then be repeated with the same id.
    let job = QueueJobRequest { id: Uuid::now_v7().to_string(), spec: Some(shell("true", &[])), ..Default::default() };
    let request = ScheduleJobRequest { job: Some(job.clone()), features: Vec::new() };
    let schedule = async || SchedulerServiceClient::new(client.channel()).schedule_job(request.clone()).await;
    let mut scheduled = schedule().await.unwrap().into_inner();
    if scheduled.worker_id.is_empty() {
        cluster.wait_state(&job.id, "Succeeded").await;
        scheduled = schedule().await.unwrap().into_inner();
    }
    assert_eq!(worker["id"], scheduled.worker_id);
    assert_ne!(scheduled.decision.unwrap().standing, "pending");

    let held = cli.ok(&["job", "submit", "--hold", "--output", "quiet", "--", "true"]).await;
    let hostname = worker["hostname"].as_str().unwrap().to_owned();
    let request = AssignJobRequest {
        id: Uuid::now_v7().to_string(),
        job: Some(JobSelector { text: held.clone() }),
        constraints: vec![Constraint { attribute: "hostname".into(), operator: "=".into(), value: hostname }],
    };
    let assign = async || client.jobs().assign_job(request.clone()).await;
    let mut assigned = assign().await.unwrap().into_inner();
    if assigned.worker_id.is_empty() {
        cluster.wait_state(&held, "Succeeded").await;
        assigned = assign().await.unwrap().into_inner();
    }
    assert_eq!(worker["id"], assigned.worker_id);
}

#[tokio::test]
async fn the_progress_that_a_job_writes_hides_that_of_a_user() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let cli = cluster.cli();
    let gate = cluster.dir().join("gate");
    let script =
        format!("until [ -e '{}' ]; do sleep 0.1; done; echo own > $HODEI_PROGRESS; sleep 600", gate.display());
    let job = cli.ok(&["job", "submit", "--output", "quiet", "--", "sh", "-c", &script]).await;
    let progress = async || cli.json(&["job", "explain", &job]).await["progress"].take();

    cluster.wait_state(&job, "Running").await;
    cli.ok(&["job", "update", &job, "--progress", "reported"]).await;
    assert_eq!(progress().await, "reported");

    std::fs::write(gate, "").unwrap();
    wait::until_true("the job's own progress is shown", SETTLE_TIMEOUT, || async { progress().await == "own" }).await;
}

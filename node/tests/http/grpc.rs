//! The RPCs that only other programs call, and the manual's list of RPCs.

use std::collections::{BTreeMap, BTreeSet};

use hodei_client::net::REQUEST_ID_KEY;
use hodei_proto::v1::{
    self, AssignJobRequest, Command, Constraint, GetJobRequest, JobSelector, JobSpec, JobSubmission, QueueJobRequest,
    ScheduleJobRequest, Shell, StartJobRequest, command::Kind, job_execution_service_client::JobExecutionServiceClient,
    pipeline_service_client::PipelineServiceClient,
};
use hodei_server::operations::{self, Access};
use hodei_state::ids::Role;

use super::*;

/// For each service: the RPCs that users may call, and those that only administrators may.
type Services<'a> = BTreeMap<&'a str, [BTreeSet<&'a str>; 2]>;

#[test]
fn the_manual_lists_every_service_and_public_rpc() {
    let mut served = Services::new();
    for (path, operation) in operations::rpcs() {
        let (service, rpc) = path[1..].split_once('/').unwrap();
        let [for_users, for_admins] = served.entry(service.trim_start_matches("hodei.v1.")).or_default();
        match operation.access {
            Access::Anyone => for_users.insert(rpc),
            Access::Roles(roles) if roles.contains(&Role::User) => for_users.insert(rpc),
            Access::Roles(roles) if roles.contains(&Role::Admin) => for_admins.insert(rpc),
            _ => continue,
        };
    }

    let page = include_str!("../../../docs/automate/grpc.md");
    let rows = page.split_once("\n## Services\n").unwrap().1.lines().filter(|line| line.starts_with("| `"));
    let mut listed = Services::new();
    for row in rows {
        let cells: Vec<BTreeSet<_>> = row.split('|').map(|cell| cell.split('`').skip(1).step_by(2).collect()).collect();
        listed.extend(cells[1].iter().map(|service| (*service, [cells[2].clone(), cells[3].clone()])));
    }

    assert_eq!(listed, served, "left: docs/automate/grpc.md; right: the table of operations");
}

fn id(number: u8) -> String {
    format!("0199a1b2-0000-7000-8000-0000000000{number:02x}")
}

fn job(number: u8) -> Option<QueueJobRequest> {
    let shell = Shell { cmd: "true".to_owned(), args: Vec::new() };
    let spec = JobSpec { command: Some(Command { kind: Some(Kind::Shell(shell)) }), ..JobSpec::default() };
    Some(QueueJobRequest { id: id(number), spec: Some(spec), ..QueueJobRequest::default() })
}

fn selector(number: u8) -> Option<JobSelector> {
    Some(JobSelector { text: id(number) })
}

fn client(started: &Started) -> Client {
    Client::new(vec![started.secure.to_string()], started.tls.clone(), RESPONSE_TIMEOUT)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn schedule_job_waits_for_a_worker_and_then_explains_the_job() {
    let started = start();
    let client = client(&started);
    let request = ScheduleJobRequest { job: job(1), features: Vec::new() };

    assert!(!client.write(&request).await.unwrap().job.unwrap().existing);
    let asked_at = Instant::now();
    let repeated = client.write(&request).await.unwrap();
    assert!(asked_at.elapsed() >= Duration::from_secs(2));

    let decision = repeated.decision.unwrap();
    assert!(repeated.job.unwrap().existing);
    assert_eq!((decision.job_id, decision.blocker.as_str(), repeated.worker_id.as_str()), (id(1), "no_worker", ""));

    let unknown = ScheduleJobRequest { job: job(2), features: vec!["teleport".to_owned()] };
    assert!(client.write(&unknown).await.unwrap_err().message.contains("feature teleport"));
    started.node.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_job_and_assign_job_release_a_held_job() {
    let started = start();
    let client = client(&started);
    let get = async |number| {
        let request = GetJobRequest { job: selector(number), ..GetJobRequest::default() };
        client.read(&request).await.unwrap().job.unwrap()
    };
    for number in [1, 2] {
        client.write(&JobSubmission { job: job(number), hold: true, ..JobSubmission::default() }).await.unwrap();
    }

    let start = StartJobRequest { id: id(11), job: selector(1), ..StartJobRequest::default() };
    let through_alias = client.write_with(|connection| {
        let request = connection.request(start.clone());
        async move { JobExecutionServiceClient::new(connection.channel).start_job(request).await }
    });
    assert_eq!(through_alias.await.unwrap().id, id(1));
    assert_eq!(get(1).await.hold, None);

    let constraints = vec![Constraint { attribute: "hostname".into(), operator: "=".into(), value: "gpu1".into() }];
    let assign =
        |number| AssignJobRequest { id: id(20 + number), job: selector(number), constraints: constraints.clone() };
    assert_eq!(client.write(&assign(2)).await.unwrap().worker_id, "");
    let assigned = get(2).await;
    assert_eq!((assigned.hold, &assigned.spec.unwrap().constraints), (None, &constraints));

    let refused = client.write(&assign(1)).await.unwrap_err();
    assert!(refused.message.contains("was in the queue before"), "{refused:?}");
    started.node.abort();
}

async fn submit_named(client: &Client, number: u8, name: &str) {
    let mut job = job(number).unwrap();
    job.spec.as_mut().unwrap().name = name.to_owned();
    client.write(&job).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_pages_of_jobs_hold_the_whole_list() {
    let started = start();
    let client = client(&started);
    for number in 1..=101 {
        submit_named(&client, number, "listed").await;
    }

    for (limit, expected) in [(0, &[100, 1][..]), (50, &[50, 50, 1]), (101, &[101]), (5_000, &[101])] {
        let mut request = v1::ListJobsRequest { limit, ..Default::default() };
        let mut ids = BTreeSet::new();
        let mut sizes = Vec::new();
        while sizes.is_empty() || !request.page_token.is_empty() {
            let page = client.read(&request).await.unwrap();
            sizes.push(page.jobs.len());
            ids.extend(page.jobs.into_iter().map(|job| job.id));
            request.page_token = page.next_page_token;
        }
        assert_eq!((&sizes[..], ids.len()), (expected, 101), "limit {limit}");
    }
    started.node.abort();
}

/// Sends one try of the request with this number, and returns the response.
macro_rules! send_try {
    ($client:expr, $number:expr, $service:ident::$rpc:ident($message:expr)) => {
        $client
            .write_with(|connection| {
                let mut request = connection.request($message);
                request.metadata_mut().insert(REQUEST_ID_KEY, id($number).parse().unwrap());
                async move { $service::new(connection.channel).$rpc(request).await }
            })
            .await
            .unwrap()
    };
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_request_acts_on_the_job_that_it_first_meant() {
    let started = start();
    let client = client(&started);

    for (first, name) in [(10, "nightly"), (20, "last")] {
        let named = || Some(JobSelector { text: name.to_owned() });
        let hold = || v1::HoldJobRequest { job: named() };
        let cancel = || v1::CancelJobRequest { job: named(), reason: String::new() };
        let retry = || v1::RetryJobRequest { id: id(first + 5), job: named(), ..Default::default() };

        // Before the second try, the name selects a newer job.
        for newest in [first, first + 1] {
            submit_named(&client, newest, "nightly").await;
            assert_eq!(send_try!(client, first, PipelineServiceClient::hold_job(hold())).id, id(first));
            assert_eq!(send_try!(client, first + 1, JobExecutionServiceClient::cancel_job(cancel())).id, id(first));
            let retried = send_try!(client, first + 2, JobExecutionServiceClient::retry_job(retry()));
            assert_eq!((retried.id, retried.retry_of), (id(first + 5), id(first)));
        }

        // The newer job is untouched, and a new request reaches it.
        let newer = client.read(&GetJobRequest { job: named(), ..Default::default() }).await.unwrap().job.unwrap();
        assert_eq!((newer.state(), newer.hold), (v1::JobState::Pending, None));
        assert_eq!(client.write(&cancel()).await.unwrap().id, id(first + 1));
    }
    started.node.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_id_that_returns_for_another_job_is_a_conflict() {
    let started = start();
    let client = client(&started);
    let hold = |number| v1::HoldJobRequest { job: selector(number) };
    for number in [1, 2] {
        submit_named(&client, number, "nightly").await;
    }
    send_try!(client, 7, PipelineServiceClient::hold_job(hold(1)));

    let reused = client.write_with(|connection| {
        let mut request = connection.request(hold(2));
        request.metadata_mut().insert(REQUEST_ID_KEY, id(7).parse().unwrap());
        async move { PipelineServiceClient::new(connection.channel).hold_job(request).await }
    });
    assert!(reused.await.unwrap_err().message.contains("the request id was used for another request"));
    started.node.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_request_acts_on_the_pipeline_that_it_first_meant() {
    let started = start();
    let client = client(&started);
    let name = || "release".to_owned();
    let submit = || v1::SubmitJobRequest { job: job(9), pipeline: name(), ..Default::default() };
    let cancel = || v1::CancelPipelineRequest { pipeline: name(), ..Default::default() };

    // Before the second try, the name selects a newer pipeline.
    for newest in [1, 2] {
        client.write(&v1::CreatePipelineRequest { id: id(newest), name: name(), ..Default::default() }).await.unwrap();
        assert_eq!(send_try!(client, 1, PipelineServiceClient::submit_job(submit())).id, id(9));
        assert_eq!(send_try!(client, 2, PipelineServiceClient::cancel_pipeline(cancel())).id, id(1));
    }

    let newer = client.read(&v1::GetPipelineRequest { pipeline: name(), ..Default::default() }).await.unwrap();
    assert_eq!((newer.pipeline.unwrap().state(), newer.jobs.len()), (v1::PipelineState::Created, 0));
    started.node.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_repeated_run_uses_the_template_version_that_it_first_meant() {
    let started = start();
    let client = client(&started);
    let run = || v1::RunPipelineRequest { id: id(1), template: "ci".to_owned(), ..Default::default() };

    for (command, is_repeat) in [("make", false), ("make all", true)] {
        let file = format!("name: ci\njobs: {{build: {{run: {command}}}}}");
        client.write(&v1::PutTemplateRequest { name: "ci".to_owned(), file, team: String::new() }).await.unwrap();
        assert_eq!(send_try!(client, 1, PipelineServiceClient::run_pipeline(run())).existing, is_repeat);
    }
    started.node.abort();
}

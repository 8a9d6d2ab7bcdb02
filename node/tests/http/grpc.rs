//! The RPCs that only other programs call, and the manual's list of RPCs.

use std::collections::{BTreeMap, BTreeSet};

use hodei_proto::v1::{
    AssignJobRequest, Command, Constraint, GetJobRequest, JobSelector, JobSpec, JobSubmission, QueueJobRequest,
    ScheduleJobRequest, Shell, StartJobRequest, command::Kind, job_execution_service_client::JobExecutionServiceClient,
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

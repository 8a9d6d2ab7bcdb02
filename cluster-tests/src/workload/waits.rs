//! A client that submits jobs and waits for their ends, as `job wait` does. If its stream breaks or is silent, it
//! continues on another node.

use std::time::Duration;

use hodei_proto::v1::{JobSelector, WatchJobsRequest};
use tonic::Status;
use uuid::Uuid;

use super::jobs;
use crate::{
    client::shell,
    context::{NodeEndpoint, RunContext},
    history::{Body, JobState, Note, Record},
};

/// The pause between two jobs, and before a stream is opened again.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How long a stream may be silent. It may be dead, or its job may be waiting; the client asks another node in both
/// cases.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a job runs, in milliseconds. It must be long enough for the stream to show more than the end.
const JOB_DURATION_MS: u64 = 300;

/// Submits one job after the other, until the run is quiet, and waits for the end of each.
pub async fn for_ends(context: RunContext) {
    let (proc, mut rng) = context.process();
    while !context.is_quiet() {
        let id = Uuid::now_v7().to_string();
        let spec = jobs::patient(shell("sleep", &["0.3"]));
        let mut endpoint = context.any_node(&mut rng);
        if jobs::queue(&context, proc, endpoint, &id, None, spec, ("wait", Some(JOB_DURATION_MS))).await.is_ok() {
            while !context.is_over() {
                let has_ended = watch(&context, proc, endpoint, &id).await.unwrap_or(false);
                if has_ended {
                    break;
                }
                RunContext::pause(&mut rng, RETRY_DELAY).await;
                endpoint = context.another_node(endpoint.id, &mut rng);
            }
        }
        RunContext::pause(&mut rng, RETRY_DELAY).await;
    }
}

/// Watches a job. Returns whether the stream has shown the job's end.
async fn watch(context: &RunContext, proc: u32, endpoint: NodeEndpoint, id: &str) -> Result<bool, Status> {
    let request = WatchJobsRequest { jobs: vec![JobSelector { text: id.to_owned() }] };
    let mut client = context.client(endpoint, proc).jobs();
    let silent = |_| Status::deadline_exceeded("the stream is silent");
    let mut stream =
        tokio::time::timeout(IDLE_TIMEOUT, client.watch_jobs(request)).await.map_err(silent)??.into_inner();

    while let Some(message) = tokio::time::timeout(IDLE_TIMEOUT, stream.message()).await.map_err(silent)?? {
        let Some(job) = &message.job else { continue };
        let view = jobs::view(job);
        let position = message.position;
        let is_over = view.state.is_some_and(JobState::is_terminal);
        context.history().push(|t_ns| Record {
            node: endpoint.id,
            term: position.as_ref().map(|at| at.term),
            index: position.as_ref().map(|at| at.index),
            ..Record::new(t_ns, proc, id, Body::Note(Note::Watched(view)))
        });
        if is_over {
            return Ok(true);
        }
    }
    Ok(false)
}

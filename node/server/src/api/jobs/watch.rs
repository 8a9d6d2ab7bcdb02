//! `WatchJobs`: sends each job immediately and after every change, until all of them have ended.

use futures::{StreamExt as _, stream::FuturesUnordered};
use hodei_common::background::Background;
use hodei_proto::v1::WatchJobsResponse;
use hodei_raft::{Handle, Topic, View};
use hodei_state::{ids::JobId, job::Job};
use tokio::sync::mpsc;
use tonic::Status;

use crate::{
    api::{Call, ResponseStream},
    describe, error,
};

pub const MAX_JOBS: usize = 1_000;
const RESPONSE_BUFFER: usize = 16;

#[must_use]
pub fn serve(
    handle: &Handle,
    background: &Background,
    call: Call,
    jobs: Vec<JobId>,
) -> ResponseStream<WatchJobsResponse> {
    let (answers, receiver) = mpsc::channel(RESPONSE_BUFFER);
    let handle = handle.clone();
    let stop = background.stop_token().clone();

    background.spawn(async move {
        let mut watches: FuturesUnordered<_> =
            jobs.into_iter().map(|job| watch(&handle, call, job, &answers)).collect();
        loop {
            tokio::select! {
                () = stop.cancelled() => {
                    let _ = answers.try_send(Err(error::unavailable("the node is stopping")));
                    return;
                }
                () = answers.closed() => return,
                ended = watches.next() => if !matches!(ended, Some(Ok(()))) { return },
            }
        }
    });
    receiver
}

/// The client has disconnected, or was sent an error.
struct StreamClosed;

/// Sends one job now and after each change. Returns `Ok` once the job has ended.
async fn watch(
    handle: &Handle,
    call: Call,
    job: JobId,
    answers: &mpsc::Sender<Result<WatchJobsResponse, Status>>,
) -> Result<(), StreamClosed> {
    let mut changes = handle.subscribe(Topic::Job(job));
    let mut sent: Option<Job> = None;
    loop {
        changes.borrow_and_update();
        let View { state, position } = handle.view();
        let Some(row) = state.job(job) else {
            let _ = answers.send(Err(error::not_found(error::code::UNKNOWN_JOB, format!("no job {job}")))).await;
            return Err(StreamClosed);
        };

        if sent.as_ref() != Some(row) {
            let job = call.redact(&state, describe::job(handle, &state, job, call.env_reader()).await);
            let position = Some(describe::position(position));
            answers.send(Ok(WatchJobsResponse { job, position })).await.map_err(|_| StreamClosed)?;
            sent = Some(row.clone());
        }

        if row.state.is_terminal() {
            return Ok(());
        }
        changes.changed().await.map_err(|_| StreamClosed)?;
    }
}

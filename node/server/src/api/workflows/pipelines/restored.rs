//! Starts the jobs that are held because the cluster was restored from a backup.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use hodei_proto::v1::{StartRestoredRequest, StartRestoredResponse};
use hodei_state::{
    State,
    command::{Command, StartJob},
    extensions::Extensions,
    ids::JobId,
    outcome::Outcome,
};
use tokio::time::Instant;
use tonic::Status;
use uuid::Uuid;

use super::Pipelines;
use crate::{
    api::{Call, request::notes},
    backup, error,
};

const MAX_CONCURRENT_STARTS: usize = 512;
/// Maximum number of jobs that [`note_delay`] examines.
const MAX_SCANNED_JOBS: usize = 1_000;
/// No more jobs are started this close to the request's deadline.
const DEADLINE_MARGIN: Duration = Duration::from_secs(2);

/// Tells the caller how long these jobs must still wait after a restore, because earlier attempts may still be running.
pub(super) fn note_delay(state: &State, jobs: &[JobId]) {
    let now = state.stamp().max(backup::now());
    let until = jobs.iter().take(MAX_SCANNED_JOBS).filter_map(|job| state.recovery_delay_end(state.job(*job)?)).max();
    if let Some(until) = until.filter(|until| *until > now) {
        let seconds = (until.0 - now.0).div_ceil(1_000);
        notes::add(&format!(
            "jobs wait another {seconds} s, because one that started before the restore may still run"
        ));
    }
}

/// The command that releases a held job.
pub(super) fn release(job: JobId) -> Command {
    Command::StartJob(Box::new(StartJob {
        job,
        request: JobId(Uuid::now_v7().as_u128()),
        rerun_if_ended: false,
        spec: None,
        constraints: Vec::new(),
        extensions: Extensions::default(),
    }))
}

impl Pipelines {
    /// Starts as many jobs as the deadline allows, oldest first. Administrators start all jobs, users their own.
    pub async fn start_restored(&self, call: Call, _: StartRestoredRequest) -> Result<StartRestoredResponse, Status> {
        let state = call.view(&self.handle, false).await?.state;
        let may_start = |owner| call.is_admin() || owner == call.caller;
        let held: Vec<JobId> =
            state.held_since_restore().filter(|job| may_start(job.owner)).map(|job| job.id).collect();
        note_delay(&state, &held);
        drop(state);

        let total = held.len();
        let until = call.deadline.checked_sub(DEADLINE_MARGIN).unwrap_or(call.deadline);
        let starts = stream::iter(held)
            .take_while(|_| std::future::ready(Instant::now() < until))
            .map(|job| call.for_batch().propose(&self.handle, release(job)));

        let mut starts = std::pin::pin!(starts.buffer_unordered(MAX_CONCURRENT_STARTS));
        let mut started = 0;
        let mut done = 0;
        while let Some(answer) = starts.next().await {
            done += 1;
            match answer? {
                (Outcome::Submitted { .. }, _) => started += 1,
                // The job or its pipeline was cancelled or removed in the meantime.
                (Outcome::Refused(_), _) => {}
                (other, _) => return Err(error::internal(format!("unexpected outcome of starting a job: {other:?}"))),
            }
        }

        let count = |number: usize| u32::try_from(number).unwrap_or(u32::MAX);
        Ok(StartRestoredResponse { started: count(started), left: count(total - done) })
    }
}

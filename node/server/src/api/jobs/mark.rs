//! `CompleteJob` and `FailJob`, which end a job without running it ([`hodei_state::mark`]).

use async_recursion::async_recursion as boxed;
use hodei_proto::v1::{CompleteJobRequest, FailJobRequest, JobSelector, MarkJobResponse};
use hodei_state::{
    command::{Command, MarkJob},
    extensions::Extensions,
    mark::Mark,
    outcome::Outcome,
};
use tonic::Status;

use super::Jobs;
use crate::{
    api::{
        Call,
        request::{find, pin},
    },
    error,
};

impl Jobs {
    /// Marks a held or waiting job as succeeded.
    #[boxed]
    pub async fn complete_job(&self, call: Call, request: CompleteJobRequest) -> Result<MarkJobResponse, Status> {
        self.mark(call, request.job, Mark::Succeeded, request.reason).await
    }

    /// Marks a held or waiting job as failed.
    #[boxed]
    pub async fn fail_job(&self, call: Call, request: FailJobRequest) -> Result<MarkJobResponse, Status> {
        self.mark(call, request.job, Mark::Failed, request.reason).await
    }

    async fn mark(
        &self,
        call: Call,
        mut selector: Option<JobSelector>,
        mark: Mark,
        reason: String,
    ) -> Result<MarkJobResponse, Status> {
        let state = pin::job(&self.handle, call, &mut selector).await?.state;
        let job = match find::open_task(&state, selector.as_ref(), call.caller) {
            // An unstarted task has no job. The core refuses its array in the same words as any task.
            Some((array, _)) => array,
            None => find::job(&state, selector.as_ref(), call.caller)?,
        };

        let command = MarkJob { job, mark, reason, extensions: Extensions::default() };
        match call.commit(&self.handle, Command::MarkJob(Box::new(command))).await? {
            (Outcome::Marked { job }, position) => {
                Ok(MarkJobResponse { id: job.to_string(), position: Some(position) })
            }
            (other, _) => Err(error::internal(format!("unexpected outcome of marking a job: {other:?}"))),
        }
    }
}

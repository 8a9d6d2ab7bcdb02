//! `WorkerAgentService`: the sessions and streams of agents, and the draining and removal of workers.

use async_recursion::async_recursion as boxed;
use futures::{Stream, StreamExt as _, future::join_all};
use hodei_api_types::convert::from_proto;
use hodei_proto::v1::{
    DrainWorker, NodeMessage, RegisterRequest, RegisterResponse, TerminalInput, TerminalOutput,
    UnregisterWorkerRequest, UnregisterWorkerResponse, UpdateWorkerStatusRequest, UpdateWorkerStatusResponse,
    WorkerMessage, update_worker_status_request::Wish,
};
use hodei_state::{
    State,
    command::Command,
    ids::{Caller, SessionId, WorkerId},
    maintenance::REPAIR_LEVEL,
    registry::SessionRef,
};
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::{
    api::{
        Call, ResponseStream,
        storage::log_census::{self, LogCensus, SETTLE_POLL_INTERVAL, SETTLE_TIMEOUT},
    },
    error,
    gateway::session::Gateway,
    metrics::unix_ms,
};

/// Serves agents, and drains and removes workers.
#[derive(Clone)]
pub struct Workers {
    pub gateway: Gateway,
    census: LogCensus,
}

impl Workers {
    pub fn new(gateway: Gateway, census: LogCensus) -> Self {
        Self { gateway, census }
    }

    /// Opens a session of the calling agent.
    ///
    /// # Errors
    /// The caller is not an agent; bad input, a refused command, no quorum.
    pub async fn register(&self, call: Call, request: RegisterRequest) -> Result<RegisterResponse, Status> {
        let worker = worker(call.caller)?;
        let open = self.gateway.handle.inspect(|state| from_proto::session(state, request, worker))?;
        let never_started = if open.previous.is_none() || self.gateway.handle.inspect(State::open_session_declines) {
            Vec::new()
        } else {
            call.view(&self.gateway.handle, false).await?.state.decline_never_started(&open)
        };

        hodei_state::failpoint!("session::before-open");
        let command = Command::OpenSession(Box::new(open));
        let (_, position) = call.commit(&self.gateway.handle, command).await?;
        hodei_state::failpoint!("session::after-open");

        // Requeue the jobs that the agent's previous process never started, without waiting for their leases to expire.
        let declines = never_started.into_iter().map(|decline| call.propose(&self.gateway.handle, decline));
        if let Some(error) = join_all(declines).await.into_iter().find_map(Result::err) {
            tracing::info!(%worker, %error, "cannot requeue jobs that a killed agent never started; their leases must expire");
        }
        Ok(RegisterResponse { worker_id: worker.to_string(), position: Some(position) })
    }

    /// Exchanges messages with the calling agent until either side ends the stream.
    ///
    /// # Errors
    /// The caller is not an agent.
    pub async fn worker_stream(
        &self,
        call: Call,
        messages: impl Stream<Item = Result<WorkerMessage, Status>> + Send + 'static,
    ) -> Result<ResponseStream<NodeMessage>, Status> {
        Ok(self.gateway.serve(worker(call.caller)?, messages.boxed()))
    }

    /// Serves a command that a client runs inside a job of the calling agent.
    ///
    /// # Errors
    /// The caller is not an agent.
    pub async fn terminal(
        &self,
        call: Call,
        outputs: impl Stream<Item = Result<TerminalOutput, Status>> + Send + 'static,
    ) -> Result<ResponseStream<TerminalInput>, Status> {
        let Gateway { terminals, background, .. } = &self.gateway;
        Ok(terminals.serve(background, worker(call.caller)?, outputs.boxed()))
    }

    /// Starts or cancels the drain of a worker, or of some of its GPUs.
    #[boxed]
    pub async fn update_worker_status(
        &self,
        call: Call,
        mut request: UpdateWorkerStatusRequest,
    ) -> Result<UpdateWorkerStatusResponse, Status> {
        if let Some(Wish::Drain(drain)) = &mut request.wish
            && drain.at_ms.is_none()
            && !matches!(call.caller, Caller::Agent(_))
        {
            let worker = from_proto::id(&request.worker_id, "worker_id")?;
            keep_earlier_drains(&call.view(&self.gateway.handle, false).await?.state, worker, drain);
        }

        let (worker, command) = from_proto::worker_status(request, call.caller)?;
        let (_, position) = call.commit(&self.gateway.handle, command).await?;
        Ok(UpdateWorkerStatusResponse { worker_id: worker.to_string(), position: Some(position) })
    }

    /// Closes the session of the calling agent, or removes the worker that a user names.
    pub async fn unregister_worker(
        &self,
        call: Call,
        request: UnregisterWorkerRequest,
    ) -> Result<UnregisterWorkerResponse, Status> {
        let command = match call.caller {
            Caller::Agent(worker) => {
                let session = from_proto::id(&request.session_id, "session_id")?;
                Command::CloseSession { worker: SessionRef { worker, session } }
            }
            _ => {
                let worker = from_proto::id(&request.worker_id, "worker_id")?;
                if !request.force {
                    self.await_logs(call, worker).await?;
                }
                Command::RemoveWorker { worker, force: request.force }
            }
        };

        let (_, position) = call.commit(&self.gateway.handle, command).await?;
        Ok(UnregisterWorkerResponse { position: Some(position) })
    }

    /// Waits briefly for the worker to deliver its remaining output, and fails if it does not.
    async fn await_logs(&self, call: Call, worker: WorkerId) -> Result<(), Status> {
        let deadline = Instant::now() + SETTLE_TIMEOUT;
        loop {
            let state = call.view(&self.gateway.handle, false).await?.state;
            let logs = self.census.undelivered(&state, worker, call.deadline).await?;
            if logs.is_empty() {
                return Ok(());
            }

            if Instant::now() >= deadline {
                return Err(error::failed_precondition(format!(
                    "worker {worker} has not delivered all output of {}; while its agent runs, `worker drain` waits for that; \
                     --force removes the worker and loses the rest",
                    log_census::describe(&logs)
                )));
            }
            sleep(SETTLE_POLL_INTERVAL).await;
        }
    }
}

/// Adds the plan and the deadline that the worker has to a request that does not name them. The core would replace both.
fn keep_earlier_drains(state: &State, worker: WorkerId, request: &mut DrainWorker) {
    request.keep_plan |= !request.no_plan && state.feature_level() >= REPAIR_LEVEL;

    let names_deadline = request.deadline_ms > 0 || request.requeue || request.let_finish;
    let worker = state.worker(worker).filter(|worker| !names_deadline && !worker.is_shutting_down());
    let Some(earlier) = worker.and_then(|worker| worker.drain) else { return };

    request.requeue = earlier.requeue;
    if let Some(deadline) = earlier.deadline.filter(|_| !earlier.requeue) {
        let due_ms = state.usage_clock().map_or(deadline.0, |clock| clock.wall_time(deadline).0);
        request.deadline_ms = due_ms.saturating_sub(unix_ms().unsigned_abs()).max(1);
    }
    // A request that names nothing new is a repeat of the earlier one.
    if request.reason.is_empty() && !request.no_plan {
        request.request_id = SessionId(earlier.nonce).to_string();
    }
}

/// The worker of the calling agent. Its id comes from the certificate, so an agent can speak only for its own worker.
fn worker(caller: Caller) -> Result<WorkerId, Status> {
    match caller {
        Caller::Agent(worker) => Ok(worker),
        caller => Err(error::not_allowed(format!("{caller} is not an agent"))),
    }
}

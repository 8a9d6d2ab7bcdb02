//! Explains why a job waits or why it runs where it does, and what the whole queue waits for.
//!
//! Any node can be asked. It forwards the question to the leader, because only the leader knows which workers it has
//! heard from. If the leader does not answer, the node answers from the state alone.

mod estimates;
mod follow;
mod reservations;
mod shares;
mod waits;

use std::{sync::Arc, time::Duration};

use hodei_api_types::convert::{self, explanation, files, from_proto, submissions};
use hodei_common::blocking::Budget;
use hodei_proto::v1::{
    ExplainForUserRequest, GetQueueStatusRequest, GetQueueStatusResponse, GetSchedulingDecisionRequest,
    GetSchedulingDecisionResponse, JobSelector, peer_service_client::PeerServiceClient,
};
use hodei_raft::{Dialer, Handle, Leadership, View};
use hodei_scheduler::{
    LeaderMemory,
    backlog::backlog,
    explain::{Subject, explain},
};
use hodei_state::{
    Now, State, agent,
    command::{Submission, SubmitJob},
    gang, gpu_fraction,
    ids::{Caller, JobId, Mono, NodeId, UserId},
    limit::{BlockingLimit, NewJob},
    service::Service,
    spec::JobSpec,
    validate,
};
use tokio::time::{Instant, timeout};
use tonic::Status;

use crate::{
    api::{Call, request::find},
    describe, error,
    leader::client::LeaderClient,
    provisioning::ProgressMessages,
};

/// How long the leader may take to answer. After that, this node answers from the state alone.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves `job explain` and the status of the queue. Cheap to clone.
#[derive(Clone)]
pub struct Explainer {
    handle: Handle,
    leader: LeaderClient,
    dialer: Arc<dyn Dialer>,
    /// Progress notes about the workers that this node is provisioning.
    pub notes: ProgressMessages,
}

/// What a validated request wants explained: an existing job, or the spec of a job that is not submitted.
enum CheckedRequest {
    Job(JobId),
    Spec(CheckedSpec),
}

/// A job that has not been submitted.
struct CheckedSpec {
    spec: Box<JobSpec>,
    services: Vec<Service>,
    /// Set only for a plain user, who may use fewer workers than an administrator.
    owner: Option<Caller>,
    teams: Teams,
    machines: u32,
    is_exclusive: bool,
}

impl CheckedSpec {
    fn parse(request: &GetSchedulingDecisionRequest, owner: Option<Caller>) -> Result<Self, Status> {
        Ok(Self {
            spec: Box::new(parse_spec(request)?),
            services: request.spec.as_ref().map(convert::services::from_wire).transpose()?.unwrap_or_default(),
            owner,
            teams: teams(request),
            machines: machines(request),
            is_exclusive: is_exclusive(request),
        })
    }

    fn subject(&self) -> Subject<'_> {
        Subject::Spec {
            spec: &self.spec,
            services: &self.services,
            owner: self.owner,
            team: self.teams.shared.as_deref(),
            charged_team: self.teams.charged.as_deref(),
            machines: self.machines,
            is_exclusive: self.is_exclusive,
        }
    }
}

struct Teams {
    shared: Option<String>,
    charged: Option<String>,
}

/// Runs `answer` within the budget, because it scans all workers.
async fn compute<T: Send + 'static>(answer: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
    Budget::Report.run(answer).await.map_err(error::unavailable)
}

impl Explainer {
    /// `leader` provides the workers' heartbeats while this node leads. `dialer` reaches a remote leader.
    pub fn new(handle: Handle, leader: LeaderClient, dialer: Arc<dyn Dialer>) -> Self {
        Self { notes: ProgressMessages::default(), handle, leader, dialer }
    }

    /// Explains a job or a spec to a user.
    pub async fn answer(
        &self,
        request: GetSchedulingDecisionRequest,
        call: Call,
    ) -> Result<GetSchedulingDecisionResponse, Status> {
        // The core's `JobSpec` has no start time, so a future start is handled here.
        let now_ms = hodei_api_types::clock::unix_seconds().saturating_mul(1_000);
        let start_at_ms = request.spec.as_ref().map(|spec| spec.start_at_ms).filter(|at| *at > now_ms);

        let answer = self.explain_current_state(request.clone(), call).await?;
        let answer = self.with_estimates(answer, &request, call.caller).await?;
        let state = self.handle.view().state;

        // For a spec, the scheduler's explanation ignores concurrency limits and quotas, so check them here. If the job
        // starts in the future, other jobs may have ended by then, so report only a limit that the job alone exceeds.
        let limit =
            blocking_limit(&state, call.caller, &request)?.filter(|full| start_at_ms.is_none() || full.never_fits());
        let answer = match (limit, start_at_ms) {
            (Some(full), _) => explanation::blocked_by_limit(&state, &full, answer),
            (None, Some(start_at_ms)) => GetSchedulingDecisionResponse {
                blocker: "start_at".to_owned(),
                start_at_ms,
                backfill_timeout_ms: 0,
                ..answer
            },
            (None, None) => answer,
        };
        Ok(call.redact(&state, answer))
    }

    /// Explains a job or a spec as if it could start now. Asks the leader, and falls back to this node's state.
    async fn explain_current_state(
        &self,
        mut request: GetSchedulingDecisionRequest,
        call: Call,
    ) -> Result<GetSchedulingDecisionResponse, Status> {
        let Call { caller, deadline: by, .. } = call;
        let view = call.view(&self.handle, false).await?;
        let charged_team = view.state.team_to_charge(caller, teams(&request).charged, None);
        if let Some(spec) = &mut request.spec {
            spec.charged_team = charged_team.unwrap_or_default();
        }

        let target = match (&request.job, &request.spec) {
            (Some(job), None) => CheckedRequest::Job(match find::open_task(&view.state, Some(job), caller) {
                // A task waits for whatever its array waits for.
                Some((array, _)) => array,
                None => view.state.job_that_waits(find::job(&view.state, Some(job), caller)?),
            }),
            (None, Some(_)) => CheckedRequest::Spec(self.check_submission(&view.state, call, &request)?),
            _ => return Err(error::invalid("job", "either a job or a spec")),
        };

        // Prefer the leader's answer, which takes heartbeats into account.
        let leadership = *self.handle.leadership().borrow();
        if let Leadership::Following { leader: Some(leader) } = leadership {
            let (job, owner) = match &target {
                CheckedRequest::Job(id) => (Some(JobSelector { text: id.to_string() }), None),
                CheckedRequest::Spec(spec) => (None, spec.owner.and_then(Caller::user)),
            };
            let request = GetSchedulingDecisionRequest { job, ..request };
            let leader_answer = timeout(self.leader_timeout(by), self.ask_leader(leader, request, owner)).await;
            if let Ok(Some(answer)) = leader_answer {
                return Ok(answer);
            }
        }

        self.explain(view, target).await
    }

    /// Parses the request's spec, and rejects it if a real submission would be rejected.
    fn check_submission(
        &self,
        state: &State,
        call: Call,
        request: &GetSchedulingDecisionRequest,
    ) -> Result<CheckedSpec, Status> {
        let is_confined = state.separates_owners() && matches!(call.caller, Caller::User(_));
        let job = CheckedSpec::parse(request, is_confined.then_some(call.caller))?;

        let refused = |refusal| error::refusal(&refusal);
        if let Some(team) = &job.teams.shared {
            state.check_team_exists(team).map_err(refused)?;
            state.check_member(call.viewer(), team).map_err(refused)?;
        }
        state.check_secrets(&job.spec, &job.services, call.caller).map_err(refused)?;

        let submission = Submission {
            job: SubmitJob { spec: (*job.spec).clone(), ..SubmitJob::default() },
            queuing: request.spec.as_ref().map(submissions::queue_options).transpose()?.unwrap_or_default(),
            services: job.services.clone(),
            team: job.teams.shared.clone(),
            charged_team: job.teams.charged.clone(),
            ..Submission::default()
        };
        state.check_submitted_maxima(call.caller, &submission).map_err(from_proto::FieldError::from)?;
        convert::limits::check_names(state, &submission.queuing.limits)?;

        if let Some(full) = self.handle.full() {
            return Err(error::full(&full));
        }
        Ok(job)
    }

    fn leader_timeout(&self, by: Instant) -> Duration {
        (LEADER_TIMEOUT + self.handle.slack()).min(by.saturating_duration_since(Instant::now()))
    }

    /// Answers a request that a follower has forwarded. `owner` is set if the request's spec may run only on the
    /// workers that this user may use.
    ///
    /// # Errors
    /// This node does not lead; an unknown job.
    pub async fn answer_peer(
        &self,
        request: GetSchedulingDecisionRequest,
        owner: Option<Caller>,
        by: Instant,
    ) -> Result<GetSchedulingDecisionResponse, Status> {
        self.check_leading()?;

        let target = match &request.job {
            Some(job) => CheckedRequest::Job(from_proto::id(&job.text, "job")?),
            None => CheckedRequest::Spec(CheckedSpec::parse(&request, owner)?),
        };

        let view = self.handle.read(by).await.map_err(error::read)?;
        self.explain(view, target).await
    }

    /// What the whole queue waits for.
    ///
    /// # Errors
    /// No quorum, unless `stale`.
    pub async fn queue(&self, request: GetQueueStatusRequest, by: Instant) -> Result<GetQueueStatusResponse, Status> {
        if request.stale {
            return self.backlog(self.handle.view()).await;
        }

        let view = self.handle.read(by).await.map_err(error::read)?;
        let leadership = *self.handle.leadership().borrow();
        if let Leadership::Following { leader: Some(leader) } = leadership
            && let Some(channel) = self.dialer.channel(leader)
        {
            match timeout(self.leader_timeout(by), PeerServiceClient::new(channel).queue_status(request)).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) => tracing::debug!(leader, %status, "the leader returned no queue status"),
                Err(_) => tracing::debug!(leader, "the leader does not answer"),
            }
        }

        self.backlog(view).await
    }

    /// Returns the queue status to a follower.
    ///
    /// # Errors
    /// This node does not lead.
    pub async fn queue_for_peer(&self, by: Instant) -> Result<GetQueueStatusResponse, Status> {
        self.check_leading()?;
        let view = self.handle.read(by).await.map_err(error::read)?;
        self.backlog(view).await
    }

    async fn backlog(&self, view: View) -> Result<GetQueueStatusResponse, Status> {
        let (memory, now) = self.leader_memory(&view).await;
        compute(move || {
            let found = backlog(&view.state, memory.as_ref(), now);
            convert::backlog::response(&view.state, describe::position(view.position), &found, now)
        })
        .await
    }

    /// The leader's in-memory view of the workers (`None` on a follower), and the current time.
    async fn leader_memory(&self, view: &View) -> (Option<LeaderMemory>, Now) {
        match self.leader.memory().await {
            Some((memory, now)) => (Some(memory), now),
            // Without the leader's clocks, use the time of the newest log entry, which is only slightly in the past.
            None => (None, Now { mono: Mono(0), stamp: view.state.stamp() }),
        }
    }

    fn check_leading(&self) -> Result<(), Status> {
        match *self.handle.leadership().borrow() {
            Leadership::Leading { .. } => Ok(()),
            _ => Err(error::unavailable("this node is not the leader")),
        }
    }

    async fn ask_leader(
        &self,
        leader: NodeId,
        request: GetSchedulingDecisionRequest,
        owner: Option<UserId>,
    ) -> Option<GetSchedulingDecisionResponse> {
        let channel = self.dialer.channel(leader)?;
        let mut peer = PeerServiceClient::new(channel).max_decoding_message_size(hodei_proto::MAX_MESSAGE_BYTES);
        let answer = match owner {
            Some(owner) => {
                let request = ExplainForUserRequest { request: Some(request), user_id: owner.to_string() };
                peer.explain_for_user(request).await
            }
            None => peer.explain(request).await,
        };

        answer
            .inspect_err(|status| tracing::debug!(leader, %status, "the leader returned no explanation"))
            .ok()
            .map(tonic::Response::into_inner)
    }

    async fn explain(&self, view: View, target: CheckedRequest) -> Result<GetSchedulingDecisionResponse, Status> {
        let (memory, now) = self.leader_memory(&view).await;
        let notes = self.notes.clone();
        let answer = compute(move || {
            let (subject, id) = match &target {
                CheckedRequest::Job(id) => (Subject::Job(*id), Some(*id)),
                CheckedRequest::Spec(spec) => (spec.subject(), None),
            };
            let found = explain(&view.state, memory.as_ref(), now, subject)?;

            let mut response = explanation::response(&view.state, describe::position(view.position), id, &found);
            if let Some(provisioned) = &mut response.making
                && let Some(note) = found.starting_worker.and_then(|worker| notes.of(worker))
            {
                provisioned.message = note;
            }
            Some(response)
        });
        answer.await?.ok_or_else(|| error::not_found(error::code::UNKNOWN_JOB, "the job was removed"))
    }
}

/// The limit that the request's spec would wait for as a job of this owner.
fn blocking_limit(
    state: &State,
    owner: Caller,
    request: &GetSchedulingDecisionRequest,
) -> Result<Option<BlockingLimit>, Status> {
    let Some(spec) = &request.spec else { return Ok(None) };
    let queuing = &submissions::queue_options(spec)?;
    let Teams { shared, charged } = teams(request);
    let team = shared.or_else(|| state.team_to_charge(owner, charged, None));
    Ok(state.blocking_limit_for_new(NewJob {
        owner,
        queuing,
        team: team.as_ref(),
        machines: Some(machines(request)),
        spec: &parse_spec(request)?,
        services: &convert::services::from_wire(spec)?,
    }))
}

fn teams(request: &GetSchedulingDecisionRequest) -> Teams {
    let spec = request.spec.as_ref();
    Teams {
        shared: spec.map(|spec| spec.team.clone()).filter(|team| !team.is_empty()),
        charged: spec.map(|spec| spec.charged_team.clone()).filter(|team| !team.is_empty()),
    }
}

fn machines(request: &GetSchedulingDecisionRequest) -> u32 {
    request.spec.as_ref().map_or(1, |spec| spec.machines.max(1))
}

fn is_exclusive(request: &GetSchedulingDecisionRequest) -> bool {
    request.spec.as_ref().is_some_and(|spec| spec.exclusive)
}

fn parse_spec(request: &GetSchedulingDecisionRequest) -> Result<JobSpec, Status> {
    let mut spec = request.spec.clone().unwrap_or_default();
    convert::interactive::prepare(&mut spec)?;
    spec.files.iter().try_for_each(files::check_paths)?;
    files::check_directory(&spec)?;

    let has_files = files::of_spec(&spec).is_some();
    let checkpoint = spec.files.as_ref().map(convert::checkpoints::options).transpose()?.flatten();
    let machines = spec.machines;
    let fraction = convert::gpu_fractions::from_wire(convert::gpu_fractions::hundredths(&spec))?;
    let mut spec = from_proto::spec(spec)?;
    validate::supported(&spec).map_err(from_proto::FieldError::from)?;

    // Add the constraints that the core would add on submission.
    if has_files {
        let version = checkpoint.map_or(agent::FILES, |options| options.agent_version(hodei_state::FEATURE_LEVEL));
        agent::require(&mut spec.extras.get_or_insert_default().constraints, version);
    }
    if machines > 0 {
        gang::check_spec(machines, &spec).map_err(from_proto::FieldError::from)?;
        gang::exclude_pools(&mut spec);
    }
    if fraction.is_some() {
        gpu_fraction::check_spec(&spec, machines, is_exclusive(request)).map_err(from_proto::FieldError::from)?;
        gpu_fraction::require_agent(&mut spec);
    }
    Ok(spec)
}

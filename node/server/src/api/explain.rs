//! Explains why a job waits or why it runs where it does, and what the whole queue waits for.
//!
//! Any node can be asked. It forwards the question to the leader, because only the leader knows which workers it has
//! heard from. If the leader does not answer, the node answers from the state alone.

mod follow;
mod waits;

use std::{sync::Arc, time::Duration};

use hodei_api_types::convert::{self, explanation, files, from_proto, submissions};
use hodei_common::blocking::spawn_blocking;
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
    Now, State,
    access::Rights,
    agent, gang,
    ids::{Caller, JobId, Mono, NodeId, UserId},
    limit::{FullLimit, NewJob},
    spec::JobSpec,
    validate,
};
use tokio::{
    sync::Semaphore,
    time::{Instant, timeout},
};
use tonic::Status;

use super::{Call, find};
use crate::{describe, error, leader::client::LeaderClient, provisioning::Notes};

/// How long the leader may take to answer. After that, this node answers from the state alone.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// The most answers that are computed at once. Each looks at all workers.
const AT_ONCE: usize = 2;

/// Answers questions about scheduling. Cheap to clone.
#[derive(Clone)]
pub struct Explainer {
    handle: Handle,
    leader: LeaderClient,
    dialer: Arc<dyn Dialer>,
    computing: Arc<Semaphore>,
    /// What the workers wait for that this node creates.
    pub notes: Notes,
}

/// What a question is about, after the checks.
enum CheckedRequest {
    Job(JobId),
    /// With its owner, if that matters, its teams, its machines, and whether it is exclusive.
    Spec(Box<JobSpec>, Option<Caller>, Teams, u32, bool),
}

struct Teams {
    shared: Option<String>,
    charged: Option<String>,
}

impl Explainer {
    /// `leader` knows what this node has heard from workers if it leads. `dialer` reaches another leader.
    #[must_use]
    pub fn new(handle: Handle, leader: LeaderClient, dialer: Arc<dyn Dialer>) -> Self {
        Self { notes: Notes::default(), handle, leader, dialer, computing: Arc::new(Semaphore::new(AT_ONCE)) }
    }

    /// Answers a user's question.
    ///
    /// # Errors
    /// Bad input, an unknown job, no quorum.
    pub async fn answer(
        &self,
        request: GetSchedulingDecisionRequest,
        call: Call,
    ) -> Result<GetSchedulingDecisionResponse, Status> {
        // The state's form of a spec has no start time.
        let now_ms = hodei_api_types::clock::unix_seconds().saturating_mul(1_000);
        let start_at_ms = request.spec.as_ref().map(|spec| spec.start_at_ms).filter(|at| *at > now_ms);
        let answer = self.answer_for_now(request.clone(), call).await?;
        let state = self.handle.view().state;
        // The explanation of a spec leaves out its owner's limits. Other jobs may have ended by a start time.
        let limit =
            awaited_limit(&state, call.caller, &request)?.filter(|full| start_at_ms.is_none() || full.never_fits());
        let answer = match (limit, start_at_ms) {
            (Some(full), _) => explanation::behind_limit(&state, &full, answer),
            (None, Some(start_at_ms)) => GetSchedulingDecisionResponse {
                blocker: "start_at".to_owned(),
                start_at_ms,
                backfill_timeout_ms: 0,
                ..answer
            },
            (None, None) => answer,
        };
        Ok(call.filter(&state, answer))
    }

    async fn answer_for_now(
        &self,
        mut request: GetSchedulingDecisionRequest,
        call: Call,
    ) -> Result<GetSchedulingDecisionResponse, Status> {
        let Call { caller, by, .. } = call;
        let view = call.view(&self.handle, false).await?;
        let charged_team = view.state.team_to_charge(caller, teams(&request).charged, None);
        if let Some(spec) = &mut request.spec {
            spec.charged_team = charged_team.unwrap_or_default();
        }
        let asked = match (&request.job, &request.spec) {
            (Some(job), None) => CheckedRequest::Job(match find::open_task(&view.state, Some(job), caller) {
                // A task waits for whatever its array waits for.
                Some((array, _)) => array,
                None => find::job(&view.state, Some(job), caller)?,
            }),
            (None, Some(_)) => {
                let spec = checked(&request)?;
                // `apply` would refuse such a job.
                let check_team = |team: String| {
                    view.state.check_team_exists(&team).and(view.state.check_member(call.viewer(), &team))
                };
                let accepted =
                    teams(&request).shared.map_or(Ok(()), check_team).and(view.state.check_secrets(&spec, caller));
                accepted.map_err(|refusal| error::refusal(&refusal))?;
                self.handle.full().map_or(Ok(()), |full| Err(error::full(&full)))?;
                let is_confined = view.state.rights() == Rights::Private && matches!(caller, Caller::User(_));
                CheckedRequest::Spec(
                    Box::new(spec),
                    is_confined.then_some(caller),
                    teams(&request),
                    machines(&request),
                    is_exclusive(&request),
                )
            }
            _ => return Err(error::invalid("job", "either a job or a spec")),
        };
        let leadership = *self.handle.leadership().borrow();
        if let Leadership::Following { leader: Some(leader) } = leadership {
            let (job, owner) = match &asked {
                CheckedRequest::Job(id) => (Some(JobSelector { text: id.to_string() }), None),
                CheckedRequest::Spec(_, owner, ..) => (None, owner.and_then(Caller::user)),
            };
            let request = GetSchedulingDecisionRequest { job, ..request };
            if let Ok(Some(answer)) = timeout(
                (LEADER_TIMEOUT + self.handle.slack()).min(by.saturating_duration_since(Instant::now())),
                self.ask(leader, request, owner),
            )
            .await
            {
                return Ok(answer);
            }
        }
        self.explain(view, asked).await
    }

    /// Answers another node, if this one leads. `owner` is that of a spec, if private rights restrict its workers.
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
        let asked = match &request.job {
            Some(job) => CheckedRequest::Job(from_proto::id(&job.text, "job")?),
            None => CheckedRequest::Spec(
                Box::new(checked(&request)?),
                owner,
                teams(&request),
                machines(&request),
                is_exclusive(&request),
            ),
        };
        let view = self.handle.read(by).await.map_err(error::read)?;
        self.explain(view, asked).await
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
            let within = (LEADER_TIMEOUT + self.handle.slack()).min(by.saturating_duration_since(Instant::now()));
            match timeout(within, PeerServiceClient::new(channel).queue_status(request)).await {
                Ok(Ok(answer)) => return Ok(answer.into_inner()),
                Ok(Err(status)) => tracing::debug!(leader, %status, "the leader returned no queue status"),
                Err(_) => tracing::debug!(leader, "the leader does not answer"),
            }
        }
        self.backlog(view).await
    }

    /// Answers another node what the whole queue waits for, if this node leads.
    ///
    /// # Errors
    /// This node does not lead.
    pub async fn queue_for_peer(&self, by: Instant) -> Result<GetQueueStatusResponse, Status> {
        self.check_leading()?;
        let view = self.handle.read(by).await.map_err(error::read)?;
        self.backlog(view).await
    }

    async fn backlog(&self, view: View) -> Result<GetQueueStatusResponse, Status> {
        let (memory, now) = self.heard(&view).await;
        self.compute(move || {
            let found = backlog(&view.state, memory.as_ref(), now);
            convert::backlog::response(&view.state, describe::position(view.position), &found, now)
        })
        .await
    }

    /// Computes an answer apart from the runtime.
    async fn compute<T: Send + 'static>(&self, answer: impl FnOnce() -> T + Send + 'static) -> Result<T, Status> {
        let turn = self.computing.clone().acquire_owned().await.map_err(error::internal)?;
        spawn_blocking(move || {
            let _turn = turn;
            answer()
        })
        .await
        .map_err(error::internal)
    }

    /// If this node leads: what it has heard from workers, and its clocks.
    async fn heard(&self, view: &View) -> (Option<LeaderMemory>, Now) {
        match self.leader.heard().await {
            Some((memory, now)) => (Some(memory), now),
            // The leader's clocks are not known here. The newest time stamp in the state is now or a little earlier.
            None => (None, Now { mono: Mono(0), stamp: view.state.stamp() }),
        }
    }

    fn check_leading(&self) -> Result<(), Status> {
        match *self.handle.leadership().borrow() {
            Leadership::Leading { .. } => Ok(()),
            _ => Err(error::unavailable("this node is not the leader")),
        }
    }

    async fn ask(
        &self,
        leader: NodeId,
        request: GetSchedulingDecisionRequest,
        owner: Option<UserId>,
    ) -> Option<GetSchedulingDecisionResponse> {
        let channel = self.dialer.channel(leader)?;
        let mut peer = PeerServiceClient::new(channel).max_decoding_message_size(hodei_proto::MAX_MESSAGE);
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

    async fn explain(&self, view: View, asked: CheckedRequest) -> Result<GetSchedulingDecisionResponse, Status> {
        let (memory, now) = self.heard(&view).await;
        let notes = self.notes.clone();
        let answer = self.compute(move || {
            let (subject, id) = match &asked {
                CheckedRequest::Job(id) => (Subject::Job(*id), Some(*id)),
                CheckedRequest::Spec(spec, owner, teams, machines, is_exclusive) => {
                    let team = teams.shared.as_deref();
                    let charged_team = teams.charged.as_deref();
                    (
                        Subject::Spec {
                            spec,
                            owner: *owner,
                            team,
                            charged_team,
                            machines: *machines,
                            is_exclusive: *is_exclusive,
                        },
                        None,
                    )
                }
            };
            let found = explain(&view.state, memory.as_ref(), now, subject)?;
            let mut response = explanation::response(&view.state, describe::position(view.position), id, &found);
            if let (Some(made), Some(words)) = (&mut response.making, found.making.and_then(|worker| notes.of(worker)))
            {
                made.message = words;
            }
            Some(response)
        });
        answer.await?.ok_or_else(|| error::not_found(error::code::UNKNOWN_JOB, "the job was removed"))
    }
}

/// The limit that the request's spec would wait for as a job of this owner.
fn awaited_limit(
    state: &State,
    owner: Caller,
    request: &GetSchedulingDecisionRequest,
) -> Result<Option<FullLimit>, Status> {
    let Some(spec) = &request.spec else { return Ok(None) };
    let queuing = &submissions::queuing(spec)?;
    let resources = &checked(request)?.resources;
    let Teams { shared, charged } = teams(request);
    let team = shared.or_else(|| state.team_to_charge(owner, charged, None));
    Ok(state.limit_for(NewJob { owner, queuing, team: team.as_ref(), machines: Some(machines(request)), resources }))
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

fn checked(request: &GetSchedulingDecisionRequest) -> Result<JobSpec, Status> {
    let mut spec = request.spec.clone().unwrap_or_default();
    convert::attended::prepare(&mut spec)?;
    spec.files.iter().try_for_each(files::check_paths)?;
    files::check_directory(&spec)?;
    let has_files = files::of_spec(&spec).is_some();
    let machines = spec.machines;
    let mut spec = from_proto::spec(spec)?;
    validate::supported(&spec).map_err(from_proto::Bad::from)?;
    if has_files {
        // As the core would at the submission.
        agent::require(&mut spec.extras.get_or_insert_default().constraints, agent::FILES);
    }
    if machines > 0 {
        gang::check_spec(machines, &spec).map_err(from_proto::Bad::from)?;
        gang::keep_off_pools(&mut spec);
    }
    Ok(spec)
}

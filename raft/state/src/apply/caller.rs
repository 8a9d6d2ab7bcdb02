//! Authorization: which caller may propose which command.
//!
//! [`required_right`] gives the roles for each command, and the object that a user's command changes. Administrators
//! may change every object. For users, [`State::check_owner`] decides by the cluster's [`Rights`].
//! [`State::check_user`] adds the rules of teams and of private rights.

use std::{fmt::Display, iter};

use crate::{
    apply::Context,
    command::{
        Command, CreatePipeline, GpuCommand, PutSchedule, PutTemplate, RetentionCommand, StartJob, SubmitWithOptions,
    },
    model::{
        access::{OwnedObject, Rights},
        ids::{Caller, PipelineId, WorkerId},
        job::{Job, JobState},
        limit::Group,
        outcome::Refusal,
        pipeline::Pipeline,
        schedule::Schedule,
        team::{HANDOVER_LEVEL, Ownership, Viewer},
    },
    state::{State, security::sharing::ADMIN_SCOPE_REQUIRED},
};

/// From this feature level on, nodes may cancel jobs and pipelines whose submission was abandoned.
const NODES_CANCEL_LEVEL: u32 = 3;
/// From this feature level on, a retry with another timeout needs the same rights as one with other memory.
const RETRY_TIMEOUT_LEVEL: u32 = 7;
/// From this feature level on, members of a team may release its jobs that were submitted on hold.
const TEAM_APPROVAL_LEVEL: u32 = 8;
/// How many retries are traced back to the original pipeline. Clients choose ids, so the chain can become a cycle if
/// the id of a removed pipeline is reused.
const MAX_RETRY_CHAIN: usize = 100;

/// The callers that may propose a command.
enum Right<'a> {
    /// Any member. These commands come from the leader's loops and from gateways.
    Node,
    /// Only this member.
    ThisNode(u64),
    Admin,
    NodeOrAdmin,
    /// A user or an administrator. The command changes nothing that belongs to another user.
    User,
    /// An administrator, or a user who may change this object.
    Owner(OwnedObject<'a>),
    /// As `Owner`, or any member.
    NodeOrOwner(OwnedObject<'a>),
    /// An administrator, or the worker's own agent.
    AdminOrAgent(WorkerId),
    /// The worker's own agent.
    Agent(WorkerId),
    /// The worker's own agent, or any member, because the worker's gateway relays for it.
    AgentOrGateway(WorkerId),
}

fn required_right(command: &Command) -> Right<'_> {
    match command {
        Command::Once(once) => required_right(&once.command),
        Command::NodeHello(hello) => Right::ThisNode(hello.node),
        Command::ReplaceNode(replace) => Right::ThisNode(replace.node),
        Command::Recover { survivor } => Right::ThisNode(*survivor),
        Command::CancelTasks { array, extensions } if extensions.has(Command::ONE_TASK) => {
            Right::Owner(OwnedObject::TeamJob(*array))
        }
        Command::Init(_)
        | Command::UseToken(_)
        | Command::Assign { .. }
        | Command::AssignAhead { .. }
        | Command::AttemptLost { .. }
        | Command::AttemptOverdue { .. }
        | Command::PlaceLog { .. }
        | Command::DrainOverdue { .. }
        | Command::SetAsideOver { .. }
        | Command::Preempt { .. }
        | Command::ProviderHealth { .. }
        | Command::OrderWorker(_)
        | Command::WorkerProgress { .. }
        | Command::WorkerExited { .. }
        | Command::ReleaseWorker { .. }
        | Command::WorkerGone { .. }
        | Command::SaveServiceOutput(_)
        | Command::SaveShares(_)
        | Command::FailJobs { .. }
        | Command::ReachTime { .. }
        | Command::StartTask { .. }
        | Command::StartRound { .. }
        | Command::CancelTasks { .. }
        | Command::SettleDependencies { .. }
        | Command::FireSchedule(_)
        | Command::ScheduleFired(_)
        | Command::SettleRuns(_)
        | Command::AddBundle { .. }
        | Command::Parts(_)
        | Command::PlaceBundles { .. }
        | Command::MarkArchived { .. }
        | Command::RemoveNotification { .. }
        | Command::Reseal(_)
        | Command::RetireNode(_) => Right::Node,
        Command::RemoveNode { .. }
        | Command::ChangeCa(_)
        | Command::CreateToken(_)
        | Command::RevokeToken { .. }
        | Command::DrainWithOptions(_)
        | Command::UndrainWorker { .. }
        | Command::RemoveWorker { .. }
        | Command::ConfigureScheduler { .. }
        | Command::ChangeScheduler(_)
        | Command::RemoveSecret { .. }
        | Command::AddSecretsKey(_)
        | Command::RevokeUser { .. }
        | Command::Access(_)
        | Command::SetProviderState { .. }
        | Command::LinkSecret(_)
        | Command::RemoveProvider { .. }
        | Command::RemovePool { .. } => Right::Admin,
        Command::Retention(command) => match **command {
            RetentionCommand::Configure { .. } | RetentionCommand::SetWhenFull { .. } => Right::Admin,
            RetentionCommand::NoteShortage { .. }
            | RetentionCommand::ReleaseUploads { .. }
            | RetentionCommand::RemoveUploads { .. } => Right::Node,
            RetentionCommand::RemoveJob { job, .. } => Right::Owner(OwnedObject::JobRemoval(job)),
            RetentionCommand::RemovePipeline { pipeline, .. } => Right::Owner(OwnedObject::PipelineRemoval(pipeline)),
        },
        Command::DrainWorker(drain) => Right::AdminOrAgent(drain.worker),
        Command::Gpus(command) => match **command {
            GpuCommand::Report { on, .. } => Right::Agent(on.worker),
            GpuCommand::Drain { .. } | GpuCommand::Undrain { .. } => Right::Admin,
            GpuCommand::Claim { .. } => Right::Node,
        },
        // A node creates its first provider itself, together with the provider's secret.
        Command::SetFeatureLevel { .. }
        | Command::RemoveJobs { .. }
        | Command::RemoveFiles { .. }
        | Command::PutSecret(_)
        | Command::RemovePipelines { .. }
        | Command::PutProvider(_)
        | Command::PutPool(_) => Right::NodeOrAdmin,
        // The leader cancels abandoned submissions.
        Command::CancelJob { job, .. } => Right::NodeOrOwner(OwnedObject::TeamJob(*job)),
        Command::CancelPipeline { pipeline, .. } => Right::NodeOrOwner(OwnedObject::TeamPipeline(*pipeline)),
        // `AddEntries` and `RevokeKey` need no ownership check here, because their handlers do it.
        Command::SubmitJob(_) | Command::AddEntries(_) | Command::CreateKey(_) | Command::RevokeKey { .. } => {
            Right::User
        }
        Command::PinSelector { .. } => Right::User,
        Command::RetryJob { of, .. } => Right::Owner(OwnedObject::TeamJob(*of)),
        Command::PrepareTask { array, .. } => Right::Owner(OwnedObject::TeamJob(*array)),
        Command::MarkJob(mark) => Right::Owner(OwnedObject::TeamJob(mark.job)),
        Command::HoldJob { job, .. } => Right::Owner(OwnedObject::Job(*job)),
        Command::StartJob(start) => Right::Owner(OwnedObject::Job(start.job)),
        Command::SetPriority(set) => Right::Owner(OwnedObject::Job(set.job)),
        Command::UpdateJob(update) => Right::Owner(OwnedObject::Job(update.job)),
        Command::SubmitWithOptions(submission) => owner_or_any_user(submission.pipeline.map(OwnedObject::Pipeline)),
        // Retrying a pipeline needs access to the original. If the field that names the original is malformed, the
        // handler retries nothing, so no access is needed.
        Command::CreatePipeline(create) => {
            let retry_of = create.extensions.get(CreatePipeline::PLANNED).ok().flatten().flatten();
            owner_or_any_user(retry_of.map(OwnedObject::PipelineRetry))
        }
        Command::StartPipeline(start) => Right::Owner(OwnedObject::Pipeline(start.pipeline)),
        Command::PutSchedule(put) => Right::Owner(OwnedObject::Schedule(&put.name)),
        Command::PauseSchedule(pause) => Right::Owner(OwnedObject::Schedule(&pause.name)),
        Command::RemoveSchedule(schedule) => Right::Owner(OwnedObject::Schedule(&schedule.name)),
        Command::PutTemplate(put) => Right::Owner(OwnedObject::Template(&put.name)),
        Command::RemoveTemplate(template) => Right::Owner(OwnedObject::Template(&template.name)),
        Command::PutLimit(put) => Right::Owner(OwnedObject::Limit(&put.name)),
        Command::RemoveLimit(limit) => Right::Owner(OwnedObject::Limit(&limit.name)),
        Command::SaveCheckpoint(save) => Right::Agent(save.worker),
        Command::SaveHistory(save) => Right::Agent(save.worker),
        Command::OpenSession(open) => Right::Agent(open.on.worker),
        Command::AttachWorker { worker, .. }
        | Command::DetachWorker { worker, .. }
        | Command::CloseSession { worker } => Right::AgentOrGateway(worker.worker),
        Command::JobStarted { by, .. }
        | Command::JobDeclined { by, .. }
        | Command::JobRejected { by, .. }
        | Command::JobReturned { by, .. }
        | Command::ProcessEnded { by, .. }
        | Command::JobResult { by, .. } => Right::AgentOrGateway(by.worker),
        Command::JobFinished(finished) => Right::AgentOrGateway(finished.by.worker),
    }
}

/// Whether a command lets its caller choose the code that jobs run, or the workers on which they run.
fn supplies_code(command: &Command) -> bool {
    match command {
        Command::StartJob(start) => start.spec.is_some() || !start.constraints.is_empty(),
        Command::SubmitJob(_)
        | Command::SubmitWithOptions(_)
        | Command::AddEntries(_)
        | Command::CreatePipeline(_)
        | Command::PutSchedule(_)
        | Command::PutTemplate(_) => true,
        _ => false,
    }
}

fn forbid(reason: String) -> Result<(), Refusal> {
    Err(Refusal::Forbidden { reason })
}

fn owner_or_any_user(object: Option<OwnedObject<'_>>) -> Right<'_> {
    object.map_or(Right::User, Right::Owner)
}

impl<'a> Right<'a> {
    fn object(&self) -> Option<OwnedObject<'a>> {
        if let Self::Owner(object) | Self::NodeOrOwner(object) = self { Some(*object) } else { None }
    }

    fn covers(&self, caller: Caller) -> bool {
        match (self, caller) {
            (Self::Node | Self::NodeOrAdmin | Self::NodeOrOwner(_) | Self::AgentOrGateway(_), Caller::Node(_))
            | (Self::Admin | Self::AdminOrAgent(_) | Self::NodeOrAdmin, Caller::Admin(_))
            | (Self::User | Self::Owner(_) | Self::NodeOrOwner(_), Caller::User(_) | Caller::Admin(_)) => true,
            (Self::ThisNode(node), Caller::Node(caller)) => *node == caller,
            (
                Self::Agent(worker) | Self::AdminOrAgent(worker) | Self::AgentOrGateway(worker),
                Caller::Agent(caller),
            ) => *worker == caller,
            _ => false,
        }
    }
}

impl State {
    /// Whether a member that was already replaced repeats its `ReplaceNode` request. Its old identity is revoked, but
    /// the request must pass: the answer with its new id may have been lost, and it has no other identity to ask with.
    fn is_repeated_replacement(&self, command: &Command) -> bool {
        let Command::ReplaceNode(replace) = command else { return false };
        self.member(replace.node).is_some_and(|member| member.replaced_by.is_some())
    }

    /// Whether a pipeline belongs to the caller, or is a direct or later retry of one that does.
    fn owns_pipeline_or_original(&self, caller: Caller, id: PipelineId) -> bool {
        let chain = iter::successors(self.pipeline(id), |retry| self.pipeline(retry.progress()?.retry_of?));
        chain.take(MAX_RETRY_CHAIN).any(|pipeline| pipeline.owner == caller)
    }

    /// Checks that the cluster exists, that the caller is not revoked, and that the caller may propose this command.
    pub(super) fn check_caller(&self, context: Context, command: &Command) -> Result<(), Refusal> {
        if self.cluster().is_none() {
            return Err(Refusal::WrongClusterState);
        }
        let caller = context.caller;
        if self.is_revoked(caller) && !self.is_repeated_replacement(command) && !crate::armed!("bug::revoked-obeyed") {
            return Err(Refusal::CallerRevoked { caller });
        }

        let right = match required_right(command) {
            Right::NodeOrOwner(object) if self.feature_level() < NODES_CANCEL_LEVEL => Right::Owner(object),
            right => right,
        };
        if !right.covers(caller) {
            return Err(Refusal::NotAllowed { caller });
        }

        if caller.user().is_some() { self.check_user(caller.into(), command) } else { Ok(()) }
    }

    /// Checks a user's access to the objects and the team that a command names. The user's role is not checked here.
    ///
    /// # Errors
    /// If the user may not propose the command.
    pub fn check_user(&self, user: Viewer, command: &Command) -> Result<(), Refusal> {
        let caller = user.caller;
        let mut object = required_right(command).object();
        if let Command::StartJob(start) = command
            && let Some(job) = self.job(start.job)
        {
            if supplies_code(command) {
                self.check_spec_change(caller, job, start)?;
            } else if self.team_may_start(job, start) {
                object = Some(OwnedObject::TeamJob(job.id));
            }
        }
        if user.is_admin {
            return Ok(());
        }

        if let Some(object) = object {
            self.check_owner(caller, object)?;
        }
        self.check_release(command)?;
        if let Some(team) = self.team_for(command) {
            self.check_member(user, &team)?;
        }
        if self.is_private() { self.check_private(user, command) } else { Ok(()) }
    }

    /// Whether members of a job's team may start it unchanged: to retry it, or to approve a job that was submitted on
    /// hold. A hold that was placed later stops a job on purpose, so only the owner lifts it.
    fn team_may_start(&self, job: &Job, start: &StartJob) -> bool {
        let is_retry = job.state.is_terminal() && job.state != JobState::Succeeded;
        let is_approval = self.hold(job).is_some_and(|hold| hold.never_queued);
        let is_repeated = self.job_options(job.id).is_some_and(|options| options.start_request == Some(start.request));
        is_retry || (self.feature_level() >= TEAM_APPROVAL_LEVEL && (is_approval || is_repeated))
    }

    /// Checks that the caller may start a job with a changed spec. This also applies to administrators.
    fn check_spec_change(&self, caller: Caller, job: &Job, start: &StartJob) -> Result<(), Refusal> {
        if self.is_private() && job.owner != caller {
            let owner = self.display_name(job.owner);
            return forbid(format!("only {owner} may change job {}, because it runs as its owner", job.id));
        }
        if !self.changes_only_bounds(start) {
            self.check_env(caller, job.id)?;
        }
        Ok(())
    }

    /// Refuses to start a held job whose owner is revoked. Only administrators may do that, and they skip this check.
    fn check_release(&self, command: &Command) -> Result<(), Refusal> {
        let Command::StartJob(start) = command else { return Ok(()) };
        if let Some(job) = self.job(start.job)
            && self.hold(job).is_some()
            && self.feature_level() >= HANDOVER_LEVEL
            && self.is_revoked(job.owner)
        {
            let owner = self.display_name(job.owner);
            return forbid(format!("{owner} is revoked, so only administrators may release job {}", job.id));
        }
        Ok(())
    }

    /// Whether the command changes only the job's memory or timeout, as `job retry` can.
    fn changes_only_bounds(&self, start: &StartJob) -> bool {
        let Some((new, mut old)) = start.spec.as_ref().zip(self.spec(start.job)) else { return false };
        old.resources.memory_mb = new.resources.memory_mb;
        if self.feature_level() >= RETRY_TIMEOUT_LEVEL {
            old.timeout_ms = new.timeout_ms;
        }
        start.constraints.is_empty() && *new == old
    }

    /// The team for which a command adds or changes work: the team that it names, or else the one that it inherits.
    /// `None` for a malformed field, which is refused later.
    fn team_for(&self, command: &Command) -> Option<String> {
        match command {
            Command::SubmitWithOptions(submit) => {
                submit.extensions.get(SubmitWithOptions::TEAM).ok()?.or_else(|| self.pipeline(submit.pipeline?)?.team())
            }
            Command::CreatePipeline(create) => create.extensions.get(CreatePipeline::TEAM).ok()?.or_else(|| {
                let retry_of = create.extensions.get(CreatePipeline::PLANNED).ok()?.flatten()?;
                self.pipeline(retry_of)?.team()
            }),
            Command::PutSchedule(put) => {
                put.extensions.get(PutSchedule::TEAM).ok()?.or_else(|| self.schedule(&put.name)?.team())
            }
            Command::PutTemplate(put) => {
                put.extensions.get(PutTemplate::TEAM).ok()?.or_else(|| self.template(&put.name)?.team())
            }
            Command::PauseSchedule(pause) => self.schedule(&pause.name)?.team(),
            Command::RemoveSchedule(remove) => self.schedule(&remove.name)?.team(),
            Command::RemoveTemplate(remove) => self.template(&remove.name)?.team(),
            Command::RetryJob { of, .. } => self.team_of(*of),
            Command::StartJob(start) => self.team_of(start.job),
            _ => None,
        }
    }

    /// The additional checks if the cluster keeps each user's work private ([`Rights::Private`]). They apply to every
    /// caller who does not act as an administrator.
    fn check_private(&self, user: Viewer, command: &Command) -> Result<(), Refusal> {
        // An administrator gets here only with an API key of a lesser scope, which must not run code as that
        // administrator.
        if matches!(user.caller, Caller::Admin(_)) && supplies_code(command) {
            return forbid(ADMIN_SCOPE_REQUIRED.to_owned());
        }

        // If the command runs existing work, check that the user may run it.
        let started = match command {
            Command::RetryJob { of, .. } => self.job_ownership(*of),
            Command::StartJob(start) => self.job_ownership(start.job),
            Command::StartPipeline(start) => self.pipeline(start.pipeline).map(Pipeline::ownership),
            Command::PauseSchedule(pause) if !pause.paused => self.schedule(&pause.name).map(Schedule::ownership),
            _ => None,
        };
        if let Some(ownership) = started {
            self.check_rerun(user, &ownership)?;
        }

        // A job may take inputs only from jobs that the user may read.
        let Command::SubmitWithOptions(submission) = command else { return Ok(()) };
        let files = submission.extensions.get(SubmitWithOptions::FILES).ok().flatten().unwrap_or_default();
        let mut sources = files.inputs.iter().filter_map(|input| self.job(input.job));
        match sources.find(|job| !self.may_read_job(user, job.id)) {
            Some(job) => {
                forbid(format!("the outputs of job {} are private to {}", job.id, self.display_name(job.owner)))
            }
            None => Ok(()),
        }
    }

    /// Checks that a caller may change an object without the rights of an administrator. An object that does not exist
    /// passes: the command creates it, or fails.
    ///
    /// # Errors
    /// The object belongs to another user, or to the administrators.
    pub fn check_owner(&self, caller: Caller, object: OwnedObject<'_>) -> Result<(), Refusal> {
        let check = |noun: &str, name: &dyn Display, owner: Option<Caller>| match owner {
            Some(owner) if owner != caller => forbid(format!("{noun} {name} belongs to {}", self.display_name(owner))),
            _ => Ok(()),
        };
        let job_owner = |job| self.job(job).map(|job| job.owner);
        let shares = |ownership: Option<Ownership>| ownership.is_some_and(|ownership| self.shares(caller, &ownership));

        match object {
            // The first four arms apply even if the cluster lets users change each other's work (`Rights::Shared`).
            OwnedObject::JobRemoval(job) => check("job", &job, job_owner(job)),
            OwnedObject::PipelineRemoval(id) => {
                check("pipeline", &id, self.pipelines.get(&id).map(|pipeline| pipeline.owner))
            }
            OwnedObject::Terminal(job) => {
                check("job", &job, job_owner(job))?;
                match self.team_of(job).filter(|team| !self.is_in_team(caller.into(), team)) {
                    Some(team) => forbid(format!("{} is not a member of team {team}", self.display_name(caller))),
                    None => Ok(()),
                }
            }
            // Users never change the limits of queues, users or teams. An administrator's API key with user scope does
            // not match here. The last arm refuses it, unless rights are shared.
            OwnedObject::Limit(name)
                if matches!(
                    (caller, Group::of_limit(name)),
                    (Caller::User(_), Ok(Group::Queue(_) | Group::User(_) | Group::EachUser | Group::Team(_)))
                ) =>
            {
                Err(Refusal::NotAllowed { caller })
            }
            _ if self.rights() == Rights::Shared => Ok(()),

            // Some objects are open to users other than their owner, such as members of their team.
            OwnedObject::TeamJob(job) if shares(self.job_ownership(job)) => Ok(()),
            OwnedObject::TeamPipeline(id) | OwnedObject::PipelineRetry(id)
                if shares(self.pipeline(id).map(Pipeline::ownership)) =>
            {
                Ok(())
            }
            OwnedObject::TeamSchedule(name) if shares(self.schedule(name).map(Schedule::ownership)) => Ok(()),
            OwnedObject::Schedule(name) if self.may_take_over(caller, self.schedule(name).map(Schedule::ownership)) => {
                Ok(())
            }
            OwnedObject::Template(name) if self.may_take_over(caller, self.template_ownership(name)) => Ok(()),

            // Everything else requires ownership.
            OwnedObject::Job(job) | OwnedObject::TeamJob(job) => check("job", &job, job_owner(job)),
            OwnedObject::PipelineRetry(id) if self.owns_pipeline_or_original(caller, id) => Ok(()),
            OwnedObject::Pipeline(id) | OwnedObject::TeamPipeline(id) | OwnedObject::PipelineRetry(id) => {
                check("pipeline", &id, self.pipeline(id).map(|pipeline| pipeline.owner))
            }
            OwnedObject::Schedule(name) | OwnedObject::TeamSchedule(name) => {
                check("schedule", &name, self.schedule(name).map(|schedule| schedule.owner))
            }
            OwnedObject::Template(name) => check("template", &name, self.template_owner(name)),
            OwnedObject::Limit(_) => forbid("only administrators may change limits".to_owned()),
        }
    }
}

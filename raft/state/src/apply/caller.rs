//! Authorization: which caller may propose which command.
//!
//! [`right`] names the roles for each command, and the object that a user's command changes. Administrators may change every
//! object. For users, [`State::check_owner`] decides by the cluster's [`Rights`].

use std::{fmt::Display, iter};

use super::Context;
use crate::command::{Command, CreatePipeline};
use crate::model::{
    access::{Owned, Rights},
    ids::{Caller, PipelineId, WorkerId},
    limit::Group,
    outcome::Refusal,
};
use crate::state::State;

/// The feature level from which on nodes cancel what nobody finishes.
const NODES_CANCEL_LEVEL: u32 = 3;
/// How many retries are followed back. Clients choose ids, so a chain may be a cycle once a pipeline was removed.
const MAX_RETRY_CHAIN: usize = 100;

/// The callers that may give a command.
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
    Owner(Owned<'a>),
    /// As `Owner`, or any member.
    NodeOrOwner(Owned<'a>),
    /// An administrator, or the worker's own agent.
    AdminOrAgent(WorkerId),
    /// The worker's own agent.
    Agent(WorkerId),
    /// The worker's own agent, or any member, because the worker's gateway relays for it.
    AgentOrGateway(WorkerId),
}

fn right(command: &Command) -> Right<'_> {
    match command {
        Command::NodeHello(hello) => Right::ThisNode(hello.node),
        Command::ReplaceNode(replace) => Right::ThisNode(replace.node),
        Command::Recover { survivor } => Right::ThisNode(*survivor),
        Command::CancelTasks { array, more } if more.has(Command::ONE_TASK) => Right::Owner(Owned::Job(*array)),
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
        | Command::WantWorker(_)
        | Command::WorkerStep { .. }
        | Command::WorkerExited { .. }
        | Command::ReleaseWorker { .. }
        | Command::WorkerGone { .. }
        | Command::FailJobs { .. }
        | Command::ReachTime { .. }
        | Command::StartTask { .. }
        | Command::CancelTasks { .. }
        | Command::SettleNeeds { .. }
        | Command::Fire(_)
        | Command::Fired(_)
        | Command::SettleRuns(_)
        | Command::AddBundle { .. }
        | Command::PlaceBundles { .. }
        | Command::MarkArchived { .. }
        | Command::Reseal(_)
        | Command::RetireNode(_) => Right::Node,
        Command::RemoveNode { .. }
        | Command::ChangeCa(_)
        | Command::CreateToken(_)
        | Command::RevokeToken { .. }
        | Command::UndrainWorker { .. }
        | Command::RemoveWorker { .. }
        | Command::ConfigureScheduler { .. }
        | Command::RemoveSecret { .. }
        | Command::AddSecretsKey(_)
        | Command::RevokePerson { .. }
        | Command::Access(_)
        | Command::SetProviderState { .. }
        | Command::LinkSecret(_)
        | Command::RemoveProvider { .. }
        | Command::RemovePool { .. } => Right::Admin,
        Command::DrainWorker(drain) => Right::AdminOrAgent(drain.worker),
        // A node makes its first provider by itself, with the secret that it needs.
        Command::SetFeatureLevel { .. }
        | Command::RemoveJobs { .. }
        | Command::RemoveFiles { .. }
        | Command::PutSecret(_)
        | Command::RemovePipelines { .. }
        | Command::PutProvider(_)
        | Command::PutPool(_) => Right::NodeOrAdmin,
        // The leader cancels what nobody finishes.
        Command::CancelJob { job, .. } => Right::NodeOrOwner(Owned::Job(*job)),
        Command::CancelPipeline { pipeline, .. } => Right::NodeOrOwner(Owned::Pipeline(*pipeline)),
        // The handlers of `AddEntries` and `RevokeKey` find only the caller's own arrays and keys.
        Command::SubmitJob(_) | Command::AddEntries(_) | Command::CreateKey(_) | Command::RevokeKey { .. } => {
            Right::User
        }
        Command::RetryJob { of: job, .. } | Command::HoldJob { job, .. } => Right::Owner(Owned::Job(*job)),
        Command::StartJob(start) => Right::Owner(Owned::Job(start.job)),
        Command::SetPriority(set) => Right::Owner(Owned::Job(set.job)),
        Command::SubmitOnTerms(submission) => of_owner(submission.pipeline.map(Owned::Pipeline)),
        // A malformed field names no pipeline to retry, here or in the handler.
        Command::CreatePipeline(create) => {
            of_owner(create.more.get(CreatePipeline::PLANNED).ok().flatten().flatten().map(Owned::Retried))
        }
        Command::StartPipeline(start) => Right::Owner(Owned::Pipeline(start.pipeline)),
        Command::PutSchedule(put) => Right::Owner(Owned::Schedule(&put.name)),
        Command::PauseSchedule(pause) => Right::Owner(Owned::Schedule(&pause.name)),
        Command::RemoveSchedule(schedule) => Right::Owner(Owned::Schedule(&schedule.name)),
        Command::PutTemplate(put) => Right::Owner(Owned::Template(&put.name)),
        Command::RemoveTemplate(template) => Right::Owner(Owned::Template(&template.name)),
        Command::PutLimit(put) => Right::Owner(Owned::Limit(&put.name)),
        Command::RemoveLimit(limit) => Right::Owner(Owned::Limit(&limit.name)),
        Command::OpenSession(open) => Right::Agent(open.on.worker),
        Command::AttachWorker { worker, .. }
        | Command::DetachWorker { worker, .. }
        | Command::CloseSession { worker } => Right::AgentOrGateway(worker.worker),
        Command::JobStarted { by, .. }
        | Command::JobDeclined { by, .. }
        | Command::JobTurnedAway { by, .. }
        | Command::JobGivenBack { by, .. }
        | Command::ProcessEnded { by, .. }
        | Command::JobResult { by, .. } => Right::AgentOrGateway(by.worker),
        Command::JobFinished(finished) => Right::AgentOrGateway(finished.by.worker),
    }
}

fn of_owner(object: Option<Owned<'_>>) -> Right<'_> {
    object.map_or(Right::User, Right::Owner)
}

impl<'a> Right<'a> {
    fn object(&self) -> Option<Owned<'a>> {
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

impl Command {
    /// The object for which a user needs an owner's rights, if there is one.
    #[must_use]
    pub fn object(&self) -> Option<Owned<'_>> {
        right(self).object()
    }
}

impl State {
    /// Whether a replaced member repeats its request to be replaced. Its old identity is revoked, but the answer may
    /// have been lost, and only this member can ask again.
    fn asks_again(&self, command: &Command) -> bool {
        let Command::ReplaceNode(replace) = command else { return false };
        self.member(replace.node).is_some_and(|member| member.replaced_by.is_some())
    }

    /// Whether a pipeline belongs to the caller, or is a direct or later retry of one that does.
    fn has_retried_own(&self, caller: Caller, id: PipelineId) -> bool {
        let chain = iter::successors(self.pipeline(id), |retry| self.pipeline(retry.planned()?.retry_of?));
        chain.take(MAX_RETRY_CHAIN).any(|pipeline| pipeline.owner == caller)
    }

    /// Checks that the cluster exists, that the caller is not revoked, and that the caller may give this command.
    pub(super) fn check_caller(&self, context: Context, command: &Command) -> Result<(), Refusal> {
        if self.cluster().is_none() {
            return Err(Refusal::WrongClusterState);
        }
        let caller = context.caller;
        if self.is_revoked(caller) && !self.asks_again(command) && !crate::armed!("bug::revoked-obeyed") {
            return Err(Refusal::CallerRevoked { caller });
        }
        let right = match right(command) {
            Right::NodeOrOwner(object) if self.feature_level() < NODES_CANCEL_LEVEL => Right::Owner(object),
            right => right,
        };
        if !right.covers(caller) {
            return Err(Refusal::NotAllowed { caller });
        }
        match (caller, right.object()) {
            (Caller::User(_), Some(object)) => self.check_owner(caller, object),
            _ => Ok(()),
        }
    }

    /// Checks that a caller may change an object without the rights of an administrator. An object that does not exist
    /// passes: the command creates it, or fails.
    ///
    /// # Errors
    /// The object belongs to another user, or to the administrators.
    pub fn check_owner(&self, caller: Caller, object: Owned<'_>) -> Result<(), Refusal> {
        let check = |noun: &str, name: &dyn Display, owner: Option<Caller>| match owner {
            Some(owner) if owner != caller => {
                Err(Refusal::Forbidden { why: format!("{noun} {name} belongs to {}", self.shown(owner)) })
            }
            _ => Ok(()),
        };
        let of_job = |job| self.job(job).map(|job| job.owner);
        match object {
            // These two hold with shared rights, too. Only the owners' rights keep an administrator's API key from a limit.
            Owned::Terminal(job) => check("job", &job, of_job(job)),
            Owned::Limit(name)
                if matches!(
                    (caller, Group::of_limit(name)),
                    (Caller::User(_), Ok(Group::Queue(_) | Group::User(_)))
                ) =>
            {
                Err(Refusal::NotAllowed { caller })
            }
            _ if self.rights() == Rights::Shared => Ok(()),
            Owned::Job(job) => check("job", &job, of_job(job)),
            Owned::Retried(id) if self.has_retried_own(caller, id) => Ok(()),
            Owned::Pipeline(id) | Owned::Retried(id) => {
                check("pipeline", &id, self.pipeline(id).map(|pipeline| pipeline.owner))
            }
            Owned::Schedule(name) => check("schedule", &name, self.schedule(name).map(|schedule| schedule.owner)),
            Owned::Template(name) => check("template", &name, self.template_owner(name)),
            Owned::Limit(_) => Err(Refusal::Forbidden { why: "only administrators may change limits".to_owned() }),
        }
    }
}

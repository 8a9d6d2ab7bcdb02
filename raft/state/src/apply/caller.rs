//! Authorization: which caller may propose which command.

use super::Context;
use crate::{
    command::Command,
    ids::{Caller, WorkerId},
    outcome::Refusal,
    state::State,
};

/// The feature level from which on nodes cancel what nobody finishes.
const NODES_CANCEL_LEVEL: u32 = 3;

/// The callers that may give a command.
enum Right {
    /// Any member. These commands come from the leader's loops and from gateways.
    Node,
    /// Only this member.
    ThisNode(u64),
    Admin,
    NodeOrAdmin,
    /// A user or an administrator.
    User,
    /// Any member, a user or an administrator.
    NodeOrUser,
    /// An administrator, or the worker's own agent.
    AdminOrAgent(WorkerId),
    /// The worker's own agent.
    Agent(WorkerId),
    /// The worker's own agent, or any member, because the worker's gateway relays for it.
    AgentOrGateway(WorkerId),
}

fn right(command: &Command) -> Right {
    match command {
        Command::NodeHello(hello) => Right::ThisNode(hello.node),
        Command::ReplaceNode(replace) => Right::ThisNode(replace.node),
        Command::Recover { survivor } => Right::ThisNode(*survivor),
        Command::CancelTasks { more, .. } if more.has(Command::ONE_TASK) => Right::User,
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
        | Command::SetProviderState { .. }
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
        Command::CancelJob { .. } | Command::CancelPipeline { .. } => Right::NodeOrUser,
        Command::SubmitJob(_)
        | Command::RetryJob { .. }
        | Command::CreatePipeline(_)
        | Command::SubmitOnTerms(_)
        | Command::HoldJob { .. }
        | Command::StartJob(_)
        | Command::AddEntries(_)
        | Command::StartPipeline(_)
        | Command::CreateKey(_)
        | Command::RevokeKey { .. }
        | Command::PutLimit(_)
        | Command::RemoveLimit(_)
        | Command::SetPriority(_)
        | Command::PutSchedule(_)
        | Command::RemoveSchedule(_)
        | Command::PauseSchedule(_)
        | Command::PutTemplate(_)
        | Command::RemoveTemplate(_) => Right::User,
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

impl Right {
    fn covers(&self, caller: Caller) -> bool {
        match (self, caller) {
            (Self::Node | Self::NodeOrAdmin | Self::NodeOrUser | Self::AgentOrGateway(_), Caller::Node(_))
            | (
                Self::Admin | Self::AdminOrAgent(_) | Self::NodeOrAdmin | Self::NodeOrUser | Self::User,
                Caller::Admin(_),
            )
            | (Self::User | Self::NodeOrUser, Caller::User(_)) => true,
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
    /// Whether a replaced member repeats its request to be replaced. Its old identity is revoked, but the answer may
    /// have been lost, and only this member can ask again.
    fn asks_again(&self, command: &Command) -> bool {
        let Command::ReplaceNode(replace) = command else { return false };
        self.member(replace.node).is_some_and(|member| member.replaced_by.is_some())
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
            Right::NodeOrUser if self.feature_level() < NODES_CANCEL_LEVEL => Right::User,
            right => right,
        };
        if right.covers(caller) { Ok(()) } else { Err(Refusal::NotAllowed { caller }) }
    }
}

//! Which commands are unsafe to repeat, and the wrapper that applies them at most once ([`crate::request`]).

use serde::{Deserialize, Serialize};

use super::{Command, GpuCommand, RetentionCommand};
use crate::format::extensions::Extensions;
use crate::model::{ids::RequestId, request::PIN_STEP};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Once {
    /// Identifies the change among those of its caller.
    pub id: RequestId,
    /// An unsafe command.
    pub command: Command,
    pub extensions: Extensions,
}

impl Command {
    /// Wraps an unsafe command, so that all tries of `request` together apply it at most once. A repeatable command is
    /// returned unchanged.
    ///
    /// The id does not depend on the command's content, because tries may differ: each node encrypts a secret anew, and
    /// a name may select a newer job.
    #[must_use]
    pub fn at_most_once(self, request: RequestId) -> Self {
        let Some(kind) = self.unsafe_kind() else { return self };
        let once = Once { id: request.for_step(kind), command: self, extensions: Extensions::default() };
        Self::Once(Box::new(once))
    }

    /// Whether applying this command again can undo no later change.
    pub fn is_repeatable(&self) -> bool {
        self.unsafe_kind().is_none()
    }

    /// The kind of change that an unsafe command makes, or `None` for a repeatable command. Nodes of different releases
    /// must agree on these names. `apply` refuses a wrapped repeatable command, so a released one can become unsafe
    /// only at a new feature level.
    fn unsafe_kind(&self) -> Option<&'static str> {
        match self {
            Self::UpdateJob(_) | Self::SetPriority(_) => Some("update job"),
            Self::HoldJob { .. } => Some("hold job"),
            Self::StartJob(_) => Some("start job"),
            Self::MarkJob(_) => Some("mark job"),
            Self::PinSelector { .. } => Some(PIN_STEP),

            // An agent's own drain belongs to its session, and ends with it.
            Self::DrainWorker(drain) if drain.session.is_some() => None,
            Self::DrainWorker(_) | Self::DrainWithOptions(_) => Some("drain"),
            Self::UndrainWorker { .. } => Some("undrain"),
            Self::Gpus(command) => match **command {
                GpuCommand::Drain { .. } => Some("drain GPUs"),
                GpuCommand::Undrain { .. } => Some("undrain GPUs"),
                GpuCommand::Claim { .. } => Some("claim GPUs"),
                // The next heartbeat corrects a late report.
                GpuCommand::Report { .. } => None,
            },

            Self::PutSecret(_) | Self::LinkSecret(_) => Some("put secret"),
            Self::RemoveSecret { .. } => Some("remove secret"),
            Self::PutLimit(_) => Some("put limit"),
            Self::RemoveLimit(_) => Some("remove limit"),
            Self::PutSchedule(_) => Some("put schedule"),
            Self::PauseSchedule(_) => Some("pause schedule"),
            Self::RemoveSchedule(_) => Some("remove schedule"),
            Self::PutTemplate(_) => Some("put template"),
            Self::RemoveTemplate(_) => Some("remove template"),
            Self::PutProvider(_) => Some("put provider"),
            Self::SetProviderState { .. } => Some("set provider state"),
            Self::ProviderHealth { .. } => Some("provider health"),
            Self::RemoveProvider { .. } => Some("remove provider"),
            Self::PutPool(_) => Some("put pool"),
            Self::RemovePool { .. } => Some("remove pool"),
            Self::Access(_) => Some("access"),
            Self::ChangeCa(_) => Some("change CA"),
            Self::ConfigureScheduler { .. } | Self::ChangeScheduler(_) => Some("configure scheduler"),
            Self::Retention(command) => match **command {
                RetentionCommand::Configure { .. } | RetentionCommand::SetWhenFull { .. } => Some("configure retention"),
                RetentionCommand::NoteShortage { .. }
                | RetentionCommand::ReleaseUploads { .. }
                | RetentionCommand::RemoveUploads { .. }
                | RetentionCommand::RemoveJob { .. }
                | RetentionCommand::RemovePipeline { .. } => None,
            },

            // These name what they create by an id or a nonce.
            Self::Once(_)
            | Self::Init(_)
            | Self::CreateToken(_)
            | Self::UseToken(_)
            | Self::CreateKey(_)
            | Self::AddSecretsKey(_)
            | Self::SubmitJob(_)
            | Self::SubmitWithOptions(_)
            | Self::RetryJob { .. }
            | Self::AddEntries(_)
            | Self::PrepareTask { .. }
            | Self::CreatePipeline(_)
            | Self::StartPipeline(_)
            | Self::AddBundle { .. }
            | Self::Parts(_)
            // No later command can reverse these.
            | Self::SetFeatureLevel { .. }
            | Self::RemoveNode { .. }
            | Self::ReplaceNode(_)
            | Self::RetireNode(_)
            | Self::RevokeToken { .. }
            | Self::RevokeUser { .. }
            | Self::RevokeKey { .. }
            | Self::RemoveWorker { .. }
            | Self::CancelJob { .. }
            | Self::CancelTasks { .. }
            | Self::CancelPipeline { .. }
            | Self::RemoveJobs { .. }
            | Self::RemovePipelines { .. }
            // Reports of nodes and agents name the start, session, attempt, run or worker that they are about.
            | Self::NodeHello(_)
            | Self::OpenSession(_)
            | Self::AttachWorker { .. }
            | Self::DetachWorker { .. }
            | Self::CloseSession { .. }
            | Self::JobStarted { .. }
            | Self::JobDeclined { .. }
            | Self::JobRejected { .. }
            | Self::JobReturned { .. }
            | Self::JobResult { .. }
            | Self::JobFinished(_)
            | Self::ProcessEnded { .. }
            | Self::SaveCheckpoint(_)
            | Self::SaveHistory(_)
            | Self::SaveServiceOutput(_)
            | Self::PlaceLog { .. }
            | Self::PlaceBundles { .. }
            | Self::ScheduleFired(_)
            | Self::WorkerProgress { .. }
            | Self::WorkerExited { .. }
            | Self::ReleaseWorker { .. }
            | Self::WorkerGone { .. }
            // The leader proposes these within its term, and never repeats a proposal.
            | Self::Assign { .. }
            | Self::AssignAhead { .. }
            | Self::StartTask { .. }
            | Self::StartRound { .. }
            | Self::Preempt { .. }
            | Self::AttemptLost { .. }
            | Self::AttemptOverdue { .. }
            | Self::DrainOverdue { .. }
            | Self::SetAsideOver { .. }
            | Self::OrderWorker(_)
            | Self::SaveShares(_)
            | Self::FailJobs { .. }
            | Self::SettleDependencies { .. }
            | Self::FireSchedule(_)
            | Self::SettleRuns(_)
            | Self::ReachTime { .. }
            | Self::RemoveFiles { .. }
            | Self::MarkArchived { .. }
            | Self::Reseal(_)
            | Self::RemoveNotification { .. }
            // This is applied only to a stopped node.
            | Self::Recover { .. } => None,
        }
    }
}

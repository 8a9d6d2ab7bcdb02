//! How commands change the state: [`State::apply`] dispatches each command to a function in the file of its family.
//!
//! Each function does all its checks before its first write, so a refused command changes only the stamp. No function
//! panics on any input: commands come from the log, and a refusal is an outcome that must be the same on every replica.

mod attempts;
mod caller;
mod cluster;
pub mod invariants;
mod once;
mod queue;
mod security;
mod workflows;

use serde::de::DeserializeOwned;

use self::{attempts::ending::RunDetails, attempts::scheduling::CapacityCheck, cluster::providers::IfBusy};
use crate::command::{Command, Envelope, JobFinished, SchedulerChange, SubmitWithOptions};
use crate::format::{
    extensions::{Extensions, Field, Fields},
    invalid::InvalidField,
};
use crate::model::{
    gang::Assignment,
    ids::{Caller, Millis},
    outcome::{Outcome, Refusal},
};
use crate::state::State;

pub use attempts::scheduling::MAX_AHEAD;
pub use cluster::restoring::{RestoreOptions, RestoredRows};
pub use queue::arrays::MAX_ALL_ENTRIES;
pub use queue::jobs::MAX_REMOVALS;

/// From this feature level on, every command with a malformed field is rejected.
const STRICT_FIELDS_LEVEL: u32 = 4;

type Result<T = Outcome> = std::result::Result<T, Refusal>;

/// The position of a command in the log, and its caller.
#[derive(Clone, Copy, Debug)]
struct Context {
    /// Log index of the command's entry. It becomes the fencing token of a new attempt, and orders new jobs by age.
    index: u64,
    /// Position of the command within the entry.
    offset: u32,
    caller: Caller,
}

impl State {
    /// Applies one command. `index` is the log index of its entry and `offset` its position within the entry. `at` is
    /// the stamp of the entry; it is ignored unless it is later than all stamps before it.
    pub fn apply(&mut self, index: u64, offset: u32, at: Millis, envelope: &Envelope) -> Outcome {
        self.events.begin(index);
        self.advance(at);

        let context = Context { index, offset, caller: envelope.caller };
        match self.dispatch(context, &envelope.command) {
            Ok(outcome) => {
                self.admit_pipelines();
                // Every accepted command resolves a few dependencies on jobs that have ended. `SettleDependencies` has
                // just done so, and a second batch would give its jobs the same queue positions as the first.
                if !matches!(envelope.command, Command::SettleDependencies { .. }) {
                    self.settle_after_command(context);
                }
                self.resume_replacements(context);
                self.emit_pipeline_ends();
                outcome
            }
            Err(refusal) => Outcome::Refused(refusal),
        }
    }

    /// Reads an extension field that was introduced at feature level 3. Nodes of that level treat a malformed value as
    /// absent, and all replicas must agree, so it is an error only from [`STRICT_FIELDS_LEVEL`] on.
    fn level_3_field<F: Fields, T: DeserializeOwned>(
        &self,
        extensions: &Extensions<F>,
        field: Field<F, T>,
    ) -> std::result::Result<Option<T>, InvalidField> {
        match extensions.get(field) {
            Err(_) if self.feature_level() < STRICT_FIELDS_LEVEL => Ok(None),
            read => read,
        }
    }

    /// Authorizes a command and calls its handler.
    fn dispatch(&mut self, context: Context, command: &Command) -> Result {
        // No identity exists before `Init`, and `Once` dispatches the command that it wraps.
        if !matches!(command, Command::Init(_) | Command::Once(_)) {
            self.check_caller(context, command)?;
        }

        match command {
            Command::Init(init) => self.initialise(context, init),
            Command::Once(once) => self.apply_once(context, once),
            Command::PinSelector { selector, extensions } => self.pin_selector(context, selector, extensions),
            Command::NodeHello(hello) => self.node_hello(hello),
            Command::RemoveNode { node } => self.remove_node(context, *node),
            Command::ReplaceNode(replace) => self.replace_node(replace),
            Command::RetireNode(retire) => self.retire_node(retire),
            Command::SetFeatureLevel { level } => self.set_feature_level(context, *level),
            Command::Recover { survivor } => self.recover(context, *survivor),

            Command::CreateToken(create) => self.create_token(context, create),
            Command::RevokeToken { token } => self.revoke_token(context, *token),
            Command::UseToken(used) => self.use_token(context, used),
            Command::RevokeUser { user, extensions: _ } => self.revoke_user(context, *user),
            Command::Access(change) => self.change_access(context, change),
            Command::ChangeCa(change) => self.change_ca(change),

            Command::SubmitJob(submission) => self.submit_job(context, submission),
            Command::CancelJob { job, reason } => self.cancel_job(context, *job, reason),
            Command::MarkJob(mark) => self.mark_job(context, mark),
            Command::RemoveJobs { jobs } => self.remove_jobs(context, jobs),
            Command::RemoveNotification { number, result, extensions: _ } => {
                Ok(self.remove_notification(*number, *result))
            }

            &Command::Assign { job, attempt, on, heartbeat, choice } => {
                self.assign(context, job, attempt, Assignment { session: on, heartbeat, choice }, CapacityCheck::Free)
            }
            &Command::AssignAhead { job, attempt, on, heartbeat, choice, extensions: _ } => {
                self.assign(context, job, attempt, Assignment { session: on, heartbeat, choice }, CapacityCheck::Total)
            }
            Command::AttemptLost { attempt } => self.attempt_lost(*attempt),
            Command::AttemptOverdue { attempt } => self.attempt_overdue(*attempt),

            Command::OpenSession(open) => self.open_session(open),
            Command::AttachWorker { worker, stream, gateway } => self.attach_worker(*worker, *stream, *gateway),
            Command::DetachWorker { worker, stream } => self.detach_worker(*worker, *stream),
            Command::CloseSession { worker } => self.close_session(*worker),

            Command::JobStarted { attempt, by, part } => self.job_started(*attempt, *by, *part),
            Command::JobDeclined { attempt, by, reason } => self.job_declined(*attempt, *by, reason),
            Command::JobRejected { attempt, by, extensions: _ } => self.job_rejected(*attempt, *by),
            Command::JobReturned { attempt, by, extensions } => {
                self.job_returned(*attempt, *by, extensions.get(Command::SOURCE_ERROR)?.as_deref())
            }
            Command::JobResult { attempt, by, reason, log, part } => {
                let (reason, _) = self.verify_outputs(attempt.job, reason, None);
                self.job_result(*attempt, *by, &reason, *log, *part, RunDetails::default())
            }
            Command::JobFinished(finished) => {
                self.with_bundle(finished.extensions.get(JobFinished::BUNDLE)?, None, |state| {
                    state.job_finished(finished)
                })
            }
            Command::PlaceLog { attempt, part } => self.place_log(*attempt, *part),

            Command::DrainWorker(drain) => self.drain_worker(context, drain),
            Command::DrainWithOptions(request) => self.drain_with_options(context, request),
            Command::Gpus(command) => self.change_gpus(command),
            Command::SaveShares(save) => self.save_shares(save),
            Command::DrainOverdue { worker, nonce } => self.drain_overdue(*worker, *nonce),
            Command::SetAsideOver { worker } => self.set_aside_over(*worker),
            Command::UndrainWorker { worker } => self.undrain_worker(context, *worker),
            Command::RemoveWorker { worker, force } => self.remove_worker(context, *worker, *force),
            Command::ConfigureScheduler { weights, set_aside } => self.configure_scheduler(&SchedulerChange {
                weights: *weights,
                set_aside: *set_aside,
                ..SchedulerChange::default()
            }),
            Command::ChangeScheduler(change) => self.configure_scheduler(change),
            Command::RetryJob { job, of } => self.retry_job(context, *job, *of),
            Command::Preempt { attempt, for_job } => self.preempt(*attempt, *for_job),

            Command::PutSecret(put) => self.put_secret(context, put),
            Command::LinkSecret(link) => self.link_secret(context, link),
            Command::RemoveSecret { secret } => self.remove_secret(*secret),
            Command::AddSecretsKey(add) => self.add_secrets_key(context, add),
            Command::Reseal(reseal) => self.reseal(reseal),

            Command::PutProvider(put) => self.put_provider(context, put),
            Command::SetProviderState { provider, state, extensions: _ } => {
                self.set_provider_state(context, provider, *state)
            }
            Command::ProviderHealth { provider, failed, extensions } => match extensions.get(Command::DESCRIPTION)? {
                Some((has_images, can_list)) => self.describe_provider(provider, has_images, can_list),
                None => self.provider_health(provider, failed.as_ref(), extensions.get(Command::ORDERED_AT)?),
            },
            Command::RemoveProvider { provider, extensions: _ } => self.remove_provider(context, provider),
            Command::PutPool(put) => self.put_pool(context, put),
            Command::RemovePool { pool, extensions: _ } => self.remove_pool(context, pool),
            Command::OrderWorker(order) => self.order_worker(context, order),
            Command::WorkerProgress { worker, phase, engine_id, extensions } => {
                self.record_worker_progress(*worker, phase, engine_id.as_ref(), extensions)
            }
            Command::WorkerExited { worker, message, extensions } => {
                self.worker_exited(*worker, message, extensions.has(Command::TAKEN_AWAY))
            }
            Command::ReleaseWorker { worker, extensions } => self
                .release_worker(*worker, if extensions.has(Command::DRAIN) { IfBusy::Drain } else { IfBusy::Refuse }),
            Command::WorkerGone { worker, extensions: _ } => self.worker_gone(*worker),
            Command::FailJobs { jobs, extensions, .. } if extensions.has(Command::ALL_UNFIT) => {
                self.fail_declined(jobs)
            }
            Command::FailJobs { jobs, message, extensions } => {
                self.fail_jobs(jobs, message, extensions.has(Command::TOO_LATE))
            }

            Command::CreatePipeline(create) => self.create_pipeline(context, create),
            Command::CancelPipeline { pipeline, reason, extensions } if extensions.has(Command::AS_REPLACED) => {
                self.cancel_replaced(context, *pipeline, reason)
            }
            Command::CancelPipeline { pipeline, reason, extensions } => {
                let all = self.level_3_field(extensions, Command::CANCEL_ALL)?.unwrap_or(false);
                self.cancel_pipeline(context, *pipeline, reason, all)
            }
            Command::StartPipeline(start) => self.start_pipeline(context, start),
            Command::SettleDependencies { extensions } => {
                Ok(self.admit_and_settle(context, extensions.get(Command::ADMIT)?.as_deref()))
            }
            Command::RemovePipelines { pipelines, extensions: _ } => self.remove_pipelines(context, pipelines),
            Command::SubmitWithOptions(submit) => {
                let bundle = submit.extensions.get(SubmitWithOptions::BUNDLE)?;
                self.with_bundle(bundle, context.caller.user(), |state| state.submit_with_options(context, submit))
            }
            Command::HoldJob { job, extensions: _ } => self.hold_job(context, *job),
            Command::StartJob(start) => self.start_job(context, start),

            Command::AddEntries(add) => self.add_entries(context, add),
            &Command::StartTask { array, on, heartbeat, choice, ahead, extensions: _ } => {
                let check = if ahead { CapacityCheck::Total } else { CapacityCheck::Free };
                self.start_task(context, array, Assignment { session: on, heartbeat, choice }, check)
            }
            Command::PrepareTask { array, number, extensions: _ } => self.prepare_task(context, *array, *number),
            Command::StartRound { gang, round, members, extensions: _ } => {
                self.start_round(context, *gang, *round, members)
            }
            Command::CancelTasks { array, extensions } => match extensions.get(Command::ONE_TASK)? {
                Some((number, reason)) => self.cancel_task(context, *array, number, &reason),
                None => self.cancel_tasks(*array),
            },

            Command::CreateKey(create) => self.create_key(context, create),
            Command::RevokeKey { key, extensions } => {
                self.revoke_key(context, *key, extensions.has(Command::DESCENDANTS))
            }

            Command::ReachTime { now, extensions } => {
                let target = extensions.get(Command::STEP_TO)?;
                let outcome = self.reach_time(*now);
                let has_stepped = target.is_some_and(|target| self.step_clock(target));
                let has_drained = self.advance_planned_drains(*now);
                Ok(if has_stepped || has_drained { Outcome::Done } else { outcome })
            }
            Command::PutLimit(put) => self.put_limit(context, put),
            Command::RemoveLimit(limit) => self.remove_limit(context, limit),
            Command::SetPriority(set) => self.set_priority(context, set),
            Command::UpdateJob(update) => self.apply_update(context, update),
            Command::PutSchedule(put) => self.put_schedule(context, put),
            Command::RemoveSchedule(schedule) => self.remove_schedule(context, schedule),
            Command::PauseSchedule(pause) => self.pause_schedule(context, pause),
            Command::FireSchedule(fire) => self.fire(fire),
            Command::ScheduleFired(fired) => self.fired(fired),
            Command::SettleRuns(settle) => self.settle_runs(settle),
            Command::PutTemplate(put) => self.put_template(context, put),
            Command::RemoveTemplate(template) => self.remove_template(context, template),

            Command::AddBundle { info, holders, extensions } => {
                self.add_bundle(info, holders, extensions.get(Command::UPLOADER)?)
            }
            Command::Parts(command) => self.change_parts(command),
            Command::PlaceBundles { node, added, lost, extensions: _ } => self.place_bundles(*node, added, lost),
            Command::Retention(command) => self.change_retention(context, command),
            Command::RemoveFiles { extensions: _ } => Ok(self.remove_files()),
            Command::SaveCheckpoint(save) => self.save_checkpoint(save),
            Command::SaveHistory(save) => self.save_history(save),
            Command::SaveServiceOutput(save) => self.save_service_output(save),
            Command::ProcessEnded { attempt, by, extensions: _ } => self.process_ended(*attempt, *by),
            Command::MarkArchived { place, through, extensions: _ } => Ok(self.mark_archived(*place, *through)),
        }
    }
}

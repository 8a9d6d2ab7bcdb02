//! Brings an attempt from its admission to the order to start its process.
//!
//! An attempt either gets a free lane or is queued behind a short job ([`crate::attempts::roster`]). In both cases it
//! needs a slot, the intent on disk, and an order to the watchdog. Preparing a queued attempt can fail merely because
//! it is early, for example if the job ahead of it creates its program. So the agent retries such an attempt in a free
//! lane.

use std::{ffi::CString, io, sync::Arc};

use tokio::time::{Instant, timeout_at};

use super::{
    Executor, SupervisedJob, Supervisor,
    plan::{Allocation, Job, Plan, PreparedAttempt, ProcessSpec, Readiness},
    slots::Workspace,
    warm,
};
use crate::{
    attempts::{
        attempt::{Attempt, Phase},
        files::inline::TaskFileSource,
        gpus::GpuAllocator,
        roster::Decline,
    },
    host::{blocking_queue::blocking, gpu::GpuId},
    log::mask::Mask,
    process::{
        account::Account,
        start_error::{StartError, StartErrorKind},
    },
    store::{intent::Intent, journal::UnsyncedRecord, key::AttemptKey},
};

/// The attempt was not started. It goes back to waiting for capacity, and its start is then tried again.
pub(super) struct StartAborted;

/// What happens to a slot after its watchdog has not started an attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SlotAction {
    Reuse,
    /// The watchdog accepts no more jobs.
    Close,
}

impl Executor {
    /// Runs an admitted attempt to its end, once there is free capacity for it. Declines it if the wait is too long.
    pub async fn run(&self, attempt: Arc<Attempt>, job: Job) {
        let deadline = Instant::now() + self.capacity_wait;
        let job = Arc::new(job);

        loop {
            let Ok(lane) = timeout_at(deadline, attempt.await_lane()).await else {
                // The next iteration sees either the decline, or a lane that was assigned just in time.
                self.roster.decline_waiting(attempt.key, Decline::no_capacity());
                continue;
            };
            let Some(lane) = lane else {
                // The roster has declined the attempt.
                self.dir.journal().forget(attempt.key);
                return self.leases.forget(attempt.key);
            };

            // The result of the check becomes part of the shortage.
            if let Some(health_check) = self.health_check.as_ref().filter(|_| job.was_excused) {
                let _ = health_check.next_result().await;
            }
            let shortage = self.shortage.current();
            if !shortage.is_empty() {
                return self.decline(&attempt, Decline::shortage(&shortage)).await;
            }

            match self.start(&attempt, &job, lane).await {
                Ok(()) => return,
                Err(StartAborted) if Instant::now() >= deadline => {
                    return self.decline(&attempt, Decline::no_capacity()).await;
                }
                Err(StartAborted) => {
                    self.dir.journal().write_waiting(attempt.key);
                    self.roster.return_to_waiting(&attempt);
                }
            }
        }
    }

    /// Whether this machine has the job's account, directories and program. Blocking.
    pub fn can_start(&self, job: Job) -> bool {
        let key = AttemptKey { job: uuid::Uuid::nil(), attempt: 0, fence: 0 };
        self.plan(key, Arc::new(job), None).check_machine().is_ok()
    }

    fn plan(&self, key: AttemptKey, job: Arc<Job>, gpus: Option<Vec<GpuId>>) -> Plan {
        Plan { key, job, dirs: self.dir.attempt_dirs(key), gpus, settings: self.settings.clone(), warm_slot: None }
    }

    /// Prepares the attempt, orders its start, and supervises it to its end. Returns `Ok` when the attempt is over,
    /// even if it failed or was declined, and [`StartAborted`] if the caller should try again.
    async fn start(&self, attempt: &Arc<Attempt>, job: &Arc<Job>, lane: usize) -> Result<(), StartAborted> {
        let gpus = self.roster.inspect_gpus(GpuAllocator::restricts_jobs).then(|| attempt.gpus().to_owned());
        let plan = self.plan(attempt.key, Arc::clone(job), gpus);

        // Take a slot and write the intent.
        let is_queued = attempt.phase() == Phase::Queued;
        let prepared =
            if is_queued { self.prepare_queued(plan, lane).await } else { self.prepare(attempt, plan, lane).await };
        let (plan, PreparedAttempt { mut allocation, mut intent, ready }, unsynced) = match prepared {
            Ok(Some(prepared)) => prepared,
            Ok(None) => return Err(StartAborted),
            Err(error) => {
                tracing::error!(%error, "cannot write the record of an attempt to disk; the attempt is declined");
                let message = format!("the agent cannot write its record to disk: {error}");
                self.decline(attempt, self.report_shortage(&message)).await;
                return Ok(());
            }
        };

        // Download the inputs, if there are any.
        let process_spec = match ready {
            Ok(Readiness::Ready(spec)) => Ok(spec),
            Ok(Readiness::AwaitsInputs(user)) => {
                Box::pin(self.prepare_inputs(attempt, &plan, &mut allocation.workspace, &mut intent, user, unsynced))
                    .await
            }
            Err(error) => Err(error),
        };

        // Set the mask of the job's secrets, which is needed to check the values that the job writes. The task that
        // reads the job's output also sets the mask, but a job without output may never get that task.
        let has_secrets = !job.spec.secrets.is_empty();
        if has_secrets
            && let Ok(spec) = &process_spec
            && let Ok(mask) = Mask::of(spec.masked.iter().map(CString::as_bytes))
        {
            attempt.set_mask(mask);
        }

        // Order the watchdog to start the process.
        let launched = process_spec.and_then(|spec| plan.order(&allocation, spec, &self.leases));
        let (orders, mut reports) = match launched {
            Ok(launched) => launched,
            Err(error) => return self.handle_failed_start(attempt, plan, allocation, error, is_queued).await,
        };

        let holds_lane = attempt.mark_ordered();
        if holds_lane {
            // Other attempts can now be queued behind this one.
            self.roster.assign_lanes();
            tracing::info!(name = job.spec.name, "starting");
        } else {
            tracing::debug!(name = job.spec.name, "queued behind another job");
        }
        if has_secrets {
            // A watchdog that has seen secrets gets no other job. The slot shuts down when this job releases it.
            let _ = allocation.slot.close();
        }

        let cgroup_is_dirty = plan.is_limited() || plan.warm_slot.is_some();
        let supervisor = Supervisor::Own(allocation.slot, Box::new(allocation.workspace));
        let job = SupervisedJob {
            dirs: plan.dirs,
            intent,
            supervisor,
            orders,
            cgroup_is_dirty,
            is_cleared: false,
            is_frozen: false,
            saver: None,
        };
        self.supervise(attempt, job, &mut reports, None).await
    }

    /// Releases the resources of an attempt that could not be sent to its watchdog. The attempt is retried if it was
    /// queued or the watchdog was at fault. Otherwise the error is reported.
    async fn handle_failed_start(
        &self,
        attempt: &Arc<Attempt>,
        plan: Plan,
        allocation: Allocation,
        error: StartError,
        is_queued: bool,
    ) -> Result<(), StartAborted> {
        let watchdog_failed = error.kind == StartErrorKind::NoWatchdog;
        let may_be_unfit = !is_queued && error.kind.may_be_machine_specific();
        let is_unfit = blocking(move || {
            if watchdog_failed {
                let _ = allocation.slot.close();
            }
            plan.release(allocation);

            // "Unfit" means that this machine lacks something that the job needs. The cluster then has other workers
            // run `check_machine` to find a better one, which only helps if that check detects the problem.
            may_be_unfit && plan.check_machine().is_err()
        })
        .await;

        if is_queued || watchdog_failed {
            return Err(StartAborted);
        }
        self.report_not_started(attempt, error, is_unfit, None).await;
        Ok(())
    }

    /// Fetches the missing inputs, and then resolves the program, which may be one of them. The intent is synced during
    /// the fetch.
    async fn prepare_inputs(
        &self,
        attempt: &Attempt,
        plan: &Plan,
        workspace: &mut Workspace,
        intent: &mut Intent,
        user: Option<Account>,
        unsynced: Option<UnsyncedRecord>,
    ) -> Result<ProcessSpec, StartError> {
        // A warm process keeps two things between attempts: its first uploads, and files of its own.
        let retained_count = workspace.warm_state.as_ref().map_or(0, |_| warm::retained_uploads(&plan.job.spec).len());
        let kept = workspace.warm_state.as_ref().map_or_default(|warm_state| warm_state.kept.clone());

        // Unpack the retained uploads only once. Then take a snapshot, to which the directory is reset after each
        // attempt.
        if let Some(warm_state) = &mut workspace.warm_state
            && warm_state.unpacked.is_none()
            && retained_count > 0
        {
            self.fetch_inputs(attempt, plan, 0..retained_count, user.as_ref(), &kept).await?;
            let plan = plan.clone();
            let kept = kept.clone();
            warm_state.unpacked = blocking(move || warm::snapshot(&plan.dirs.private, &plan.job.spec, &kept)).await;
        }

        let remaining_bundles = retained_count..usize::MAX;
        self.fetch_inputs(attempt, plan, remaining_bundles, user.as_ref(), &kept).await?;
        self.restore_checkpoint(attempt, plan, intent).await?;

        let plan = plan.clone();
        let dir = Arc::clone(&self.dir);
        blocking(move || {
            let ready = plan.process_spec(user.as_ref())?;
            if let Some(written) = unsynced {
                let synced = dir.journal().sync(written);
                synced.map_err(|error| StartError::shortage("the agent cannot write its record to disk", &error))?;
            }
            Ok(ready)
        })
        .await
    }

    /// Takes a slot, writes the intent and syncs it. For a job with inputs, returns the unsynced record instead, so
    /// that the sync overlaps with the fetch. Never returns `Ok(None)`; the type matches [`Self::prepare_queued`].
    async fn prepare(
        &self,
        attempt: &Arc<Attempt>,
        mut plan: Plan,
        lane: usize,
    ) -> io::Result<Option<(Plan, PreparedAttempt, Option<UnsyncedRecord>)>> {
        let dir = Arc::clone(&self.dir);
        let slots = Arc::clone(&self.slots);
        let attempt = Arc::clone(attempt);
        let warm = Arc::clone(&self.warm);
        let roster = Arc::clone(&self.roster);
        let task_file =
            warm::may_stay_warm(&plan.job.spec).then(|| self.files.task_file_source(&plan.job.spec)).flatten();

        blocking(move || {
            let warm_slot = warm.admit(&attempt, plan.identity(), &roster, &slots)?;
            let (mut prepared, written) = match warm_slot {
                Some(allocation) => plan.prepare_warm(allocation, dir.journal())?,
                None => plan.prepare(lane, dir.journal(), &slots)?,
            };
            if let Some(task_file) = task_file {
                inline_task_file(&plan, &task_file, &mut prepared);
            }

            if matches!(prepared.ready, Ok(Readiness::AwaitsInputs(_))) {
                dir.journal().sync_soon();
                return Ok(Some((plan, prepared, Some(written))));
            }
            match dir.journal().sync(written) {
                Ok(()) => Ok(Some((plan, prepared, None))),
                Err(error) => {
                    plan.release(prepared.allocation);
                    Err(error)
                }
            }
        })
        .await
    }

    /// Like [`Self::prepare`], for an attempt that is queued behind another job. Its intent is synced in a batch with
    /// other journal records. Returns `None` if the watchdog accepts no more jobs.
    async fn prepare_queued(
        &self,
        mut plan: Plan,
        lane: usize,
    ) -> io::Result<Option<(Plan, PreparedAttempt, Option<UnsyncedRecord>)>> {
        let dir = Arc::clone(&self.dir);
        let slots = Arc::clone(&self.slots);
        let prepare = move || io::Result::Ok((plan.prepare_queued(lane, dir.journal(), &slots)?, plan));
        let (Some((prepared, written)), plan) = self.disk_queue.run(prepare).await? else { return Ok(None) };

        if let Err(error) = self.dir.journal().synced(written).await {
            blocking(move || plan.release(prepared.allocation)).await;
            return Err(error);
        }
        Ok(Some((plan, prepared, None)))
    }

    /// Cleans up after a watchdog has not started the attempt. Returns [`StartAborted`] if the start should be tried
    /// again. If the attempt may no longer start, declines it and returns `Ok`.
    pub(super) async fn abort_start(
        &self,
        attempt: &Attempt,
        job: SupervisedJob,
        slot_action: SlotAction,
    ) -> Result<(), StartAborted> {
        self.leases.unwatch(attempt.key);
        blocking(move || {
            if slot_action == SlotAction::Close
                && let Supervisor::Own(slot, _) = &job.supervisor
            {
                let _ = slot.close();
            }
            job.release();
        })
        .await;

        match self.decline_reason(attempt) {
            Some(reason) => {
                self.decline(attempt, reason.into()).await;
                Ok(())
            }
            None => Err(StartAborted),
        }
    }
}

/// Makes an attempt ready without unpacking anything, if its warm process takes the task file through its socket, and
/// has all other inputs. Blocking.
fn inline_task_file(plan: &Plan, task_file: &TaskFileSource, prepared: &mut PreparedAttempt) {
    if let Some(warm_state) = &prepared.allocation.workspace.warm_state
        && warm_state.takes_task_file
        && warm_state.unpacked.is_some()
        && let Ok(Readiness::AwaitsInputs(user)) = &prepared.ready
        && let Some(content) = task_file.read()
    {
        prepared.ready = plan.process_spec(user.as_ref()).map(|mut spec| {
            spec.task_file_base64 = Some(content);
            Readiness::Ready(spec)
        });
    }
}

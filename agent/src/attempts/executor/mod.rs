//! Runs one attempt from its admission to its result on disk.
//!
//! [`Executor::run`] takes these steps: it waits for the attempt's [start], takes a [slot](slots), writes the intent,
//! lets the slot's watchdog start the process ([`plan`]), captures the output if there is any
//! ([`crate::log::capture`]), waits until the watchdog reports the end, reads the rest of the output, and writes the
//! result. [`Executor::adopt`] continues an attempt that an earlier agent process has started.
//!
//! If a watchdog dies, [`orphans`] kills what is left of its job. [`outcome`] translates the end of an attempt for the
//! cluster. [`transfers`] adds the steps of a job with files.
//!
//! A job has the exit status of its main process. The end is reported only when no process of the job is left, or when
//! its [warm] process is frozen.

pub mod limits;
pub mod orphans;
pub mod outcome;
pub mod plan;
mod reader;
mod script;
pub mod secrets;
pub mod slots;
pub mod start;
pub mod transfers;
pub mod warm;

use std::{io, os::unix::process::ExitStatusExt as _, sync::Arc, time::Duration};

use hodei_proto::v1::{JobResult, LogBatch, LogEnd, Reason};
use nix::libc::SIGTERM;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, sleep_until},
};

use self::{
    orphans::{kill_orphans, never_started},
    plan::JobSettings,
    reader::{Reader, Spool},
    slots::{Slot, Slots, Workspace, scratch_name},
    start::{SlotAction, StartAborted},
    transfers::PreliminaryResult,
    warm::WarmProcesses,
};
use super::{
    attempt::{Attempt, StopRequest},
    files::{Files, outputs::PackedOutputs},
    lease_keeper::{Leases, TreeHandle},
    roster::{Decline, Roster},
    round,
    shutdown::Shutdown,
};
use crate::{
    host::{
        blocking_queue::{BlockingQueue, blocking},
        disk::create_dir,
        job_dir,
        shortage::ShortageMonitor,
    },
    log::{capture::CapturedLog, mask::Mask, output::Output},
    process::{
        notes::Values,
        start_error::{StartError, StartErrorKind},
        terminal::interactive,
    },
    slurm::Role,
    store::{
        data_dir::{AttemptDirs, DataDir, discard},
        intent::{Intent, ProcessIdentity},
        journal::UnsyncedRecord,
        key::AttemptKey,
    },
    watchdog::{
        final_report::AttemptOutcome,
        handle::{LiveJob, OrderSender, WATCHDOG_START_TIMEOUT, WatchdogHandle},
        recovery_timeout::RecoveryTimeout,
        reports::Reports,
        termination::SIGTERM_WINDOW,
        wire::{Cause, JobEnd, Order, Report},
    },
};

/// The delay before a failed write of a result is retried.
const DISK_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long writing a result is retried. After that, the agent reports the result without having it on disk.
const DISK_RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long an attempt may wait in a watchdog's queue behind another job. After that, the agent takes the attempt out
/// of that queue, and it waits for free capacity instead.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(50);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A job that ends at once reports its resource usage only if it has used at least this much CPU time.
const MIN_REPORTED_CPU_MS: u64 = 20;

/// Runs the attempts of one session.
pub struct Executor {
    pub dir: Arc<DataDir>,
    pub settings: Arc<JobSettings>,
    pub slots: Arc<Slots>,
    pub warm: Arc<WarmProcesses>,
    pub leases: Leases,
    pub roster: Arc<Roster>,
    pub shutdown: Shutdown,
    pub capacity_wait: Duration,
    /// Tracks the machine's resource shortages.
    pub shortage: ShortageMonitor,
    /// Runs the small disk writes of short jobs.
    pub disk_queue: BlockingQueue,
    pub files: Files,
}

/// A job that was sent to a watchdog, with the state needed to supervise it.
struct SupervisedJob {
    dirs: AttemptDirs,
    intent: Intent,
    supervisor: Supervisor,
    orders: OrderSender,
    /// Whether the job's cgroup must not be reused, because the cgroup may have limits or was killed.
    cgroup_is_dirty: bool,
    /// Whether the job's files have been removed from its private directory.
    is_cleared: bool,
    /// Whether the job's warm process is frozen, and can be reused.
    is_frozen: bool,
}

enum Supervisor {
    /// This process started the job in one of its slots.
    Own(Arc<Slot>, Box<Workspace>),
    /// An earlier agent process started the job.
    Inherited(WatchdogHandle),
}

impl Executor {
    /// Continues an attempt that an earlier process started and whose watchdog is still running.
    pub async fn adopt(&self, attempt: Arc<Attempt>, live_job: LiveJob, intent: Intent) {
        let LiveJob { watchdog, attempt: name, output, .. } = live_job;
        let orders = watchdog.orders(name.as_deref());
        let mut reports = watchdog.reports(name.as_deref());
        self.leases.watch(attempt.key, TreeHandle::new(orders.clone(), intent.cgroup()).into(), None);

        let mut dirs = self.dir.attempt_dirs(attempt.key);
        dirs.private = self.dir.work().join(intent.private_dir());
        attempt.set_private_dir(&dirs.private);
        let job = SupervisedJob {
            dirs,
            intent,
            supervisor: Supervisor::Inherited(watchdog),
            orders,
            cgroup_is_dirty: true,
            is_cleared: false,
            is_frozen: false,
        };

        // An adopted job is already running, so its start cannot be aborted.
        let _ = self.supervise(&attempt, job, &mut reports, Some(output)).await;
    }

    /// Supervises an attempt that was sent to its watchdog, until the attempt's result is reported. `output` is set if
    /// an earlier agent process started the job.
    ///
    /// Returns `Ok` when the attempt is over, whatever its result. [`StartAborted`] means that the watchdog did not
    /// start the job, and the caller should try again.
    async fn supervise(
        &self,
        attempt: &Arc<Attempt>,
        mut job: SupervisedJob,
        reports: &mut Reports,
        output: Option<Output>,
    ) -> Result<(), StartAborted> {
        let mut reader = output.map(|output| self.start_reader(attempt, &job, output, Spool::Recovered));
        attempt.set_orders(Some(job.orders.clone()));

        // Wait for the job to end. Two side tasks run meanwhile, and never return:
        // - `upload_if_kept` uploads the outputs if the job fails and is kept for inspection.
        // - `round::attach` connects this rank of a Slurm batch job to rank 0.
        let mut packed = None;
        let must_link = job.intent.options.batch == Some(Role::Holder);
        let mut outcome = tokio::select! {
            biased;
            outcome = self.await_outcome(attempt, &job, reports, &mut reader) => outcome,
            never = self.upload_if_kept(attempt, &job, &mut packed) => match never {},
            never = async { Box::pin(round::attach(&self.files.nodes, attempt)).await }, if must_link => match never {},
        };
        attempt.set_orders(None);

        // A job that was kept for inspection had already failed. Stopping it does not change that result.
        if let Some(AttemptOutcome::Ended(end)) = &mut outcome
            && matches!(end.cause, Cause::Cancelled(_) | Cause::HandedBack)
            && interactive::was_kept(&job.dirs.private)
        {
            end.cause = Cause::Exited;
        }

        // These start failures are not the job's fault, so the start is tried again.
        if let Some(AttemptOutcome::NotStarted(error)) = &outcome
            && matches!(error.kind, StartErrorKind::Withdrawn | StartErrorKind::NoWatchdog)
        {
            let slot_action =
                if error.kind == StartErrorKind::NoWatchdog { SlotAction::Close } else { SlotAction::Reuse };
            return self.abort_start(attempt, job, slot_action).await;
        }

        job.update_warm_state(outcome.as_ref());
        if let Some(reader) = &reader {
            reader.job_ended(job.is_frozen);
        }

        // No outcome means that the watchdog has died, possibly before it started the job.
        let watchdog_died = outcome.is_none();
        let all_exited = if watchdog_died { self.clean_up_orphans(&job).await } else { true };
        if watchdog_died && reader.is_none() && self.never_started(&job).await {
            return self.abort_start(attempt, job, SlotAction::Close).await;
        }

        let lease_lost = self.leases.mark_ended(attempt.key);
        if lease_lost && let Some(AttemptOutcome::Ended(end)) = &mut outcome {
            end.cause = Cause::LeaseLost;
        }

        if all_exited {
            self.complete(attempt, job, outcome, reader, packed).await;
        } else {
            self.give_up(attempt, job, reader).await;
        }
        Ok(())
    }

    /// Builds and reports the result of an attempt that has no running processes left. `outcome` is `None` if the
    /// watchdog has died. `reader` is `None` if the watchdog never reported the start, as for a very short job without
    /// output. `packed` holds the output files if they were packed earlier.
    async fn complete(
        &self,
        attempt: &Arc<Attempt>,
        mut job: SupervisedJob,
        outcome: Option<AttemptOutcome>,
        reader: Option<Reader>,
        packed: Option<PackedOutputs>,
    ) {
        let was_start_reported = reader.is_some();

        // Clear the private directory before the rest of the log is written, because the job's files may fill the disk.
        let mut values = Values::default();
        if was_start_reported && job.intent.outputs.is_none() {
            let mask = attempt.mask().cloned();
            (values, job) = blocking(move || (job.take_values_and_clear(mask.as_ref()), job)).await;
        }
        attempt.mark_processes_gone();
        self.roster.assign_lanes();

        // Omit the usage of very short jobs: it is meaningless, and storing it would slow them down by 5%.
        let usage = outcome
            .as_ref()
            .and_then(|outcome| outcome::usage(outcome, attempt.peak_memory_kib()))
            .filter(|usage| was_start_reported || usage.cpu_ms >= MIN_REPORTED_CPU_MS);
        let CapturedLog { end: log, short } = match reader {
            Some(reader) => reader.drain().await,
            None => CapturedLog::default(),
        };

        let (reason, end) = match outcome {
            Some(AttemptOutcome::Ended(end)) => {
                job.cgroup_is_dirty |= end.group_killed;
                let is_adopted = matches!(job.supervisor, Supervisor::Inherited(_));
                (self.final_reason(end.clone(), is_adopted).await, Some(end))
            }
            Some(AttemptOutcome::NotStarted(error)) => {
                let unfit = false;
                return self.report_not_started(attempt, error, unfit, Some(job)).await;
            }
            None => (outcome::lost("its watchdog died, and its remaining processes were killed"), None),
        };

        let wire = Some(attempt.wire.clone());
        let reason = Some(reason);
        let mut result = JobResult { attempt: wire, reason, log: Some(log), usage, ..JobResult::default() };
        if let Some(end) = end {
            outcome::add_end(&end, &job.intent.options, &mut result);
        }
        outcome::add_values(values, &mut result);

        if job.intent.outputs.is_some() {
            Box::pin(self.keep_outputs(attempt, PreliminaryResult { result, short }, job, packed)).await;
        } else {
            self.conclude(attempt, result, short, Some(job)).await;
        }
    }

    /// Waits for the end of the job, and passes requests to stop it to the watchdog. `None` if the watchdog has died.
    async fn await_outcome(
        &self,
        attempt: &Arc<Attempt>,
        job: &SupervisedJob,
        reports: &mut Reports,
        reader: &mut Option<Reader>,
    ) -> Option<AttemptOutcome> {
        let mut stops = attempt.stop_requests();
        // The deadline for the watchdog's first report. A job that already has a reader is running, and needs none.
        let mut reply_deadline = reader.is_none().then(|| Instant::now() + QUEUE_TIMEOUT);
        let mut is_withdrawn = false;

        loop {
            tokio::select! {
                biased;
                report = reports.next() => match report? {
                    (Report::Launched { pid }, descriptors) => {
                        reply_deadline = None;
                        self.record_start(attempt, job, pid).await;
                        match Output::from_descriptors(descriptors) {
                            Some(output) => *reader = Some(self.start_reader(attempt, job, output, Spool::New)),
                            None => tracing::error!("the watchdog sent no file descriptors for the job's output"),
                        }
                    }
                    (Report::Ended(end), _) => return Some(AttemptOutcome::Ended(end)),
                    (Report::NotStarted(error), _) => return Some(AttemptOutcome::NotStarted(error)),
                    (Report::Ready { .. } | Report::Adopted { .. }, _) => {}
                },

                Ok(()) = stops.changed() => job.request_stop(stops.borrow_and_update().clone()),

                // The job has not started in time. On the first timeout, ask the watchdog to drop the job from its
                // queue. On the second timeout, or if the watchdog is suspended, kill the watchdog.
                () = sleep_until(reply_deadline.unwrap_or_else(Instant::now)), if reply_deadline.is_some() => {
                    if !is_withdrawn && !job.awaits_stopped_watchdog() {
                        // The watchdog ignores this order if the process has started.
                        job.orders.send(&Order::Withdraw);
                        is_withdrawn = true;
                        reply_deadline = Some(Instant::now() + WATCHDOG_START_TIMEOUT);
                        continue;
                    }

                    tracing::error!("the watchdog does not answer; killing it");
                    reply_deadline = None;
                    job.watchdog().kill();
                }
            }
        }
    }

    async fn record_start(&self, attempt: &Attempt, job: &SupervisedJob, pid: u32) {
        if job.intent.cgroup().is_none() {
            self.write_pid(job, pid).await;
        }

        attempt.set_private_dir(&job.dirs.private);
        attempt.mark_started(pid);
        self.roster.mark_changed(attempt);
    }

    /// Writes the job's pid to disk, so that its processes can be found without a cgroup.
    async fn write_pid(&self, job: &SupervisedJob, pid: u32) {
        let record = job.dirs.record.clone();
        let written = blocking(move || {
            create_dir(&record, 0o700)?;
            ProcessIdentity::of(pid)?.write(&record)
        })
        .await;

        // A short job may have ended already.
        if let Err(error) = written
            && error.kind() != io::ErrorKind::NotFound
        {
            tracing::warn!(%error, "cannot record the job's pid");
        }
    }

    /// Cleans up after a dead watchdog. The kernel has killed the main process. The guardian kills the rest or, if it
    /// has died too, the agent does. Returns whether it is proven that no process is left.
    async fn clean_up_orphans(&self, job: &SupervisedJob) -> bool {
        tracing::error!("the watchdog died");
        let intent = job.intent.clone();
        let record = job.dirs.record.clone();
        let slots = self.dir.slots();
        blocking(move || kill_orphans(&intent, &intent.watchdog(&slots, &record), &record, &RecoveryTimeout::new()))
            .await
    }

    /// Whether the watchdog has died before it started the job.
    async fn never_started(&self, job: &SupervisedJob) -> bool {
        let intent = job.intent.clone();
        let record = job.dirs.record.clone();
        let slots = self.dir.slots();
        blocking(move || never_started(&intent, &intent.watchdog(&slots, &record), &record)).await
    }

    /// Declines an attempt that never had a process, or reports the error as its result. `unfit` says that the job
    /// might start on another machine.
    async fn report_not_started(
        &self,
        attempt: &Arc<Attempt>,
        error: StartError,
        unfit: bool,
        job: Option<SupervisedJob>,
    ) {
        if let Some(declined) = Decline::of(&error) {
            if declined.is_shortage {
                self.shortage.record_start_failure(&error.message);
            }
            blocking(move || {
                if let Some(job) = job {
                    job.release();
                }
            })
            .await;
            return self.decline(attempt, declined).await;
        }

        self.leases.mark_ended(attempt.key);
        let reason = Some(outcome::could_not_start(error));
        let wire = Some(attempt.wire.clone());
        let log = Some(LogEnd::default());
        let result = JobResult { attempt: wire, reason, log, unfit, ..JobResult::default() };
        self.conclude(attempt, result, None, job).await;
    }

    /// Abandons an attempt that may still have processes. No result is reported, so its lease expires.
    async fn give_up(&self, attempt: &Arc<Attempt>, job: SupervisedJob, reader: Option<Reader>) {
        if let Some(reader) = reader
            && let Some(short) = reader.drain().await.short
        {
            attempt.log.publish_short(short);
        }
        blocking(move || job.abandon()).await;

        tracing::error!("some processes may still run; letting the lease expire");
        self.leases.mark_ended(attempt.key);
        attempt.mark_abandoned();
        self.roster.assign_lanes();
        self.roster.mark_changed(attempt);
    }

    /// Finishes an attempt. `short` is its whole log, if that is small enough to be stored with the result.
    ///
    /// The order of the steps matters:
    ///
    /// 1. Write the result to disk. Until then, the job's empty cgroups are how the next agent process could tell that
    ///    the job has ended.
    /// 2. Release the slot and the cgroups.
    /// 3. Report the result. The acknowledgement deletes the attempt's intent, which is the record of its cgroups.
    ///
    /// If the result cannot be written to disk, the agent reports it anyway, because the job would never end otherwise.
    /// If the agent then dies before the cluster has the result, the lease expires.
    async fn conclude(
        &self,
        attempt: &Arc<Attempt>,
        mut result: JobResult,
        short: Option<LogBatch>,
        mut job: Option<SupervisedJob>,
    ) {
        crate::failpoint!("agent::before-result");
        let deadline = Instant::now() + DISK_RETRY_TIMEOUT;
        loop {
            let persisted = self.persist_result(attempt, &mut result, short.clone(), &mut job).await;
            let Err(error) = persisted else { break };
            if Instant::now() >= deadline {
                tracing::error!(%error, "cannot write the result to disk; reporting it anyway");
                break;
            }
            tracing::error!(%error, "cannot write the result to disk; retrying");
            sleep(DISK_RETRY_DELAY).await;
        }

        if let Some(short) = short {
            attempt.log.publish_short(short);
        }
        let held_lane = attempt.mark_ended(result);
        if held_lane {
            self.roster.assign_lanes();
        }
        self.roster.mark_changed(attempt);

        // `job` is still set if the result could not be written. Leave its cleanup to the next agent process.
        if let Some(job) = job {
            blocking(move || job.abandon()).await;
        }
    }

    /// Adds the job's values to its result, writes the result durably, and releases the job's slot. On error, `result`
    /// and `job` are left in place for a retry.
    async fn persist_result(
        &self,
        attempt: &Attempt,
        result: &mut JobResult,
        short: Option<LogBatch>,
        job: &mut Option<SupervisedJob>,
    ) -> io::Result<()> {
        // Keep slow work off the disk queue that short jobs share. A job may have left many files to remove if it has
        // inputs, or if it ran long enough to get a record directory.
        let needs_clearing = job.as_ref().is_some_and(|job| !job.is_cleared);
        let may_take_long = (attempt.has_record() || attempt.request.has_inputs) && needs_clearing;
        let is_warm = job.as_ref().is_some_and(|job| job.is_frozen);

        // Move the result and the job to another thread for the write, and take them back afterwards.
        let key = attempt.key;
        let dir = Arc::clone(&self.dir);
        let mask = attempt.mask().cloned();
        let mut moved_result = std::mem::take(result);
        let mut moved_job = job.take();
        let write = move || {
            let unsynced =
                write_result_and_clear(&dir, key, &mut moved_result, short.as_ref(), moved_job.as_mut(), mask.as_ref());
            (unsynced, moved_result, moved_job)
        };
        let unsynced;
        (unsynced, *result, *job) =
            if may_take_long || is_warm { blocking(write).await } else { self.disk_queue.run(write).await };

        if let Some(written) = unsynced? {
            self.dir.journal().synced(written).await?;
        }
        crate::failpoint!("agent::after-result");

        if let Some(job) = job.take() {
            job.release_after_result(result).await;
        }
        Ok(())
    }

    /// Records a resource shortage that the periodic measurements have missed, so that the agent takes no jobs for a
    /// while. Returns the matching decline.
    fn report_shortage(&self, message: &str) -> Decline {
        self.shortage.record_start_failure(message);
        Decline::shortage(message)
    }

    /// Declines an attempt whose resources are already released.
    async fn decline(&self, attempt: &Attempt, decline: Decline) {
        if attempt.has_record() {
            let record = self.dir.attempt_dirs(attempt.key).record;
            blocking(move || discard(&record)).await;
        }

        self.dir.journal().forget(attempt.key);
        self.leases.forget(attempt.key);
        self.roster.decline(attempt.key, decline);
    }

    /// The reason to report for a job that has just ended. Waits briefly if the job died of SIGTERM or was handed back.
    ///
    /// A batch system or a machine shutdown sends SIGTERM to every process, in any order:
    ///
    /// - If the watchdog gets it first, the watchdog hands the job back.
    /// - If the job dies first, the agent's own SIGTERM shows that the job did not fail by itself.
    /// - If the watchdog gets it but the agent does not, the machine is not shutting down. The job itself may have sent
    ///   the signal, so the attempt counts as lost and uses a retry.
    async fn final_reason(&self, end: JobEnd, is_adopted: bool) -> Reason {
        let status = end.status();
        let out_of_memory = end.out_of_memory;
        let by_sigterm = status.signal() == Some(SIGTERM) || status.code() == Some(128 + SIGTERM);

        let was_interrupted = match end.cause {
            Cause::Exited => {
                by_sigterm && self.shutdown.was_requested_within(end.outlived_by.unwrap_or_default()).await
            }
            Cause::HandedBack => true,
            _ => false,
        };
        if !was_interrupted {
            return outcome::reason(end.cause, status, out_of_memory);
        }

        // Wait for the drain to be announced. Below feature level 4, a result that arrives earlier costs the job a
        // retry.
        let until = Instant::now() + SIGTERM_WINDOW;
        while !self.roster.is_draining() && Instant::now() < until {
            sleep(DRAIN_POLL_INTERVAL).await;
        }

        // An adopted job may have been handed back by the previous agent.
        if is_adopted || self.roster.is_draining() || self.shutdown.is_requested() {
            return outcome::reason(Cause::HandedBack, status, out_of_memory);
        }
        Reason { exit_code: status.code(), signal: status.signal(), ..outcome::lost("its watchdog got SIGTERM") }
    }
}

/// Writes a result to the journal, and clears the job's private directory. Returns the record if the caller must still
/// wait for its sync. Blocking.
fn write_result_and_clear(
    dir: &DataDir,
    key: AttemptKey,
    result: &mut JobResult,
    short: Option<&LogBatch>,
    mut job: Option<&mut SupervisedJob>,
    mask: Option<&Mask>,
) -> io::Result<Option<UnsyncedRecord>> {
    // Clear the directory first, because its files may fill the disk. Output files must stay until after the write:
    // without a result, the next agent process would pack them again.
    if let Some(job) = &mut job
        && job.intent.outputs.is_none()
    {
        outcome::add_values(job.take_values_and_clear(mask), result);
    }
    let written = dir.reserve().retry_when_full(|| dir.journal().write_result(key, result, short.cloned()));

    // A warm process can take its next attempt only once this result is synced. Start the sync now, so that it runs
    // while the directory is being cleared.
    let is_warm = job.as_ref().is_some_and(|job| job.is_frozen);
    if is_warm {
        dir.journal().sync_soon();
    }

    if let Some(job) = job
        && !job.is_cleared
    {
        if written.is_err() {
            // Remove the directory itself, or the next agent process would pack the empty folder as the outputs.
            discard(&job.dirs.private);
        }
        job.clear();
    }

    let written = written?;
    if is_warm {
        dir.journal().sync(written)?;
        return Ok(None);
    }
    Ok(Some(written))
}

impl SupervisedJob {
    fn watchdog(&self) -> &WatchdogHandle {
        match &self.supervisor {
            Supervisor::Own(slot, _) => &slot.watchdog,
            Supervisor::Inherited(watchdog) => watchdog,
        }
    }

    /// Forwards a stop request to the watchdog.
    fn request_stop(&self, stop: StopRequest) {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        match stop {
            StopRequest::No => {}
            StopRequest::Cancel { reason, grace } => {
                self.orders.send(&Order::Terminate { reason, grace_ms: millis(grace) });
            }
            StopRequest::HandBack { within } => self.orders.send(&Order::HandBack { within_ms: millis(within) }),
        }
    }

    /// Whether the attempt reuses a warm process whose watchdog is suspended. That watchdog has no other job, so it can
    /// be killed at once.
    fn awaits_stopped_watchdog(&self) -> bool {
        let Supervisor::Own(slot, workspace) = &self.supervisor else { return false };
        workspace.warm_state.as_ref().is_some_and(|warm_state| warm_state.is_reused) && slot.watchdog.is_stopped()
    }

    /// Records whether the job's warm process is frozen. If not, closes the slot so that no attempt waits for the
    /// process.
    fn update_warm_state(&mut self, outcome: Option<&AttemptOutcome>) {
        let Supervisor::Own(slot, workspace) = &mut self.supervisor else { return };
        let Some(warm_state) = &mut workspace.warm_state else { return };

        match outcome {
            Some(AttemptOutcome::Ended(end)) if end.warm.stays => {
                self.is_frozen = true;
                warm_state.keep(&end.warm.keep_files);
                slot.set_idle_memory_mb(end.usage.peak_memory_kib >> 10);
            }
            _ => {
                warm_state.keep(&[]);
                let _ = slot.close();
            }
        }
    }

    /// Returns the [`Values`] that the job has written for later jobs, and clears its private directory. Blocking.
    fn take_values_and_clear(&mut self, mask: Option<&Mask>) -> Values {
        let values = if self.is_cleared { Values::default() } else { self.values(mask) };
        self.clear();
        values
    }

    /// Reads the [`Values`] that the job has written for later jobs. Blocking.
    fn values(&self, mask: Option<&Mask>) -> Values {
        let no_secrets = (!self.intent.options.has_secrets).then(Mask::default);
        Values::read(&self.dirs.private, mask.or(no_secrets.as_ref()))
    }

    /// Removes what the job has left in its private directory. Blocking.
    fn clear(&mut self) {
        let private = &self.dirs.private;
        let is_kept = match &mut self.supervisor {
            Supervisor::Own(_, workspace) if !self.is_cleared => workspace.clear(private),
            Supervisor::Own(..) => true,
            Supervisor::Inherited(_) => {
                if let Some(slot) = self.intent.slot() {
                    discard(&job_dir::work_dir_of(private).join(scratch_name(slot)));
                }
                self.is_cleared
            }
        };

        if !is_kept {
            discard(private);
        }
        self.is_cleared = true;
    }

    /// Releases a job whose `result` is on disk, and decides whether its warm process is kept.
    async fn release_after_result(mut self, result: &JobResult) {
        // Reuse a warm process only if the result is the exit code that the process reported. With any other result,
        // the job may run again elsewhere, so the frozen process must never resume.
        self.is_frozen &= result.reason.as_ref().is_some_and(|reason| reason.kind == "exited");

        if self.cgroup_is_dirty && !self.is_frozen {
            // Removing a cgroup is slow.
            blocking(move || self.release()).await;
        } else {
            self.release();
        }
    }

    /// Lets the watchdog forget the attempt, and frees the workspace for the next job. The outcome must be recorded
    /// first.
    fn release(mut self) {
        self.clear();
        self.orders.send(&Order::Forget);

        match self.supervisor {
            Supervisor::Own(slot, mut workspace) => {
                match &mut workspace.warm_state {
                    // The warm process stays frozen for its next attempt.
                    Some(warm_state) if self.is_frozen => warm_state.is_reused = true,
                    // The warm process cannot be reused, so kill it and close its slot.
                    Some(_) => {
                        slot.evict();
                        let _ = slot.close();
                    }
                    None => {
                        self.intent.remove_limits();
                        workspace.discard_cgroup_if_dirty(self.cgroup_is_dirty);
                    }
                }

                let must_shut_down = slot.release(*workspace);
                if must_shut_down {
                    shut_down_in_background(slot);
                }
            }
            Supervisor::Inherited(watchdog) => {
                watchdog.shut_down();
                self.intent.remove_cgroups();
            }
        }
    }

    /// Leaves the job's cleanup to the next agent process. When the agent disconnects from the watchdog, the watchdog
    /// saves the job's outcome on disk for that process.
    fn abandon(self) {
        match self.supervisor {
            Supervisor::Own(slot, _) => {
                let must_shut_down = slot.abandon();
                if must_shut_down {
                    shut_down_in_background(slot);
                }
            }
            Supervisor::Inherited(watchdog) => watchdog.shut_down(),
        }
    }
}

/// Shuts a slot down in the background, because a suspended guardian would block the caller.
fn shut_down_in_background(slot: Arc<Slot>) {
    drop(spawn_blocking(move || slot.shut_down()));
}

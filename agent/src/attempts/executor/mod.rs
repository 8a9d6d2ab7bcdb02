//! Runs one attempt from its admission to its result on disk.
//!
//! [`Executor::run`] takes these steps: it waits for the attempt's [start], takes a [slot](slots), writes the intent,
//! lets the slot's watchdog start the process ([`plan`]), captures the output if there is any
//! ([`crate::log::capture`]), waits until the watchdog reports the end, reads the rest of the output, and writes the
//! result (`conclude`). [`Executor::adopt`] continues an attempt that an earlier agent process has started.
//!
//! If a watchdog dies, [`orphans`] kills what is left of its job. [`outcome`] translates the end of an attempt for the
//! cluster. [`transfers`] adds the steps of a job with files.
//!
//! A job has the exit status of its main process. The end is reported only when no process of the job is left, or when
//! its [warm] process is frozen.

mod conclude;
pub mod limits;
pub mod orphans;
pub mod outcome;
pub mod plan;
mod reader;
pub(super) mod script;
pub mod secrets;
pub mod slots;
mod stable_dir;
pub mod start;
mod supervised_job;
pub mod transfers;
pub mod warm;

use std::{io, sync::Arc, time::Duration};

use tokio::time::{Instant, sleep_until};

use self::{
    orphans::{kill_orphans, never_started},
    plan::JobSettings,
    reader::{Reader, Spool},
    slots::Slots,
    start::{SlotAction, StartAborted},
    supervised_job::{SupervisedJob, Supervisor},
    warm::WarmProcesses,
};
use super::{
    attempt::Attempt,
    files::Files,
    health::HealthCheck,
    history::saver::Saver,
    lease_keeper::{Leases, TreeHandle},
    roster::Roster,
    round,
    shutdown::Shutdown,
};
use crate::{
    host::{
        blocking_queue::{BlockingQueue, blocking},
        disk::create_dir,
        shortage::ShortageMonitor,
    },
    log::output::Output,
    process::{start_error::StartErrorKind, terminal::interactive},
    slurm::Role,
    store::{
        data_dir::DataDir,
        intent::{Intent, ProcessIdentity},
    },
    watchdog::{
        final_report::AttemptOutcome,
        handle::{LiveJob, WATCHDOG_START_TIMEOUT},
        recovery_timeout::RecoveryTimeout,
        reports::Reports,
        wire::{Cause, Order, Report},
    },
};

/// How long an attempt may wait in a watchdog's queue behind another job. After that, the agent takes the attempt out
/// of that queue, and it waits for free capacity instead.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(50);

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
    pub health_check: Option<HealthCheck>,
    /// Runs the small disk writes of short jobs.
    pub disk_queue: BlockingQueue,
    pub files: Arc<Files>,
    pub histories: Saver,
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
            saver: None,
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

        // Wait for the job to end. Three side tasks run meanwhile, and never return:
        // - `upload_if_kept` uploads the outputs if the job fails and is kept for inspection.
        // - `save_periodically` saves its checkpoints.
        // - `round::attach` connects this rank of a Slurm batch job to rank 0.
        let mut packed = None;
        let mut saver = self.saver(attempt, &job.intent, &job.dirs.private);
        let must_link = job.intent.options.batch == Some(Role::Holder);
        let mut outcome = tokio::select! {
            biased;
            outcome = self.await_outcome(attempt, &job, reports, &mut reader) => outcome,
            never = self.upload_if_kept(attempt, &job, &mut packed) => match never {},
            never = transfers::save_periodically(saver.as_deref_mut(), &job.orders) => match never {},
            never = async { Box::pin(round::attach(&self.files.nodes, attempt)).await }, if must_link => match never {},
        };
        attempt.set_orders(None);
        job.saver = saver;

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
        let mut stuck = None;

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
                    (Report::Frozen, _) => {
                        tracing::warn!("the lease has expired; freezing the job");
                        attempt.remark("frozen, because the worker cannot reach the cluster's leader");
                    }
                    (Report::Thawed { frozen_for }, _) => {
                        tracing::info!("the lease is renewed; thawing the job");
                        attempt.remark(&format!("thawed after {} s", frozen_for.as_secs()));
                    }
                    (Report::Stuck, _) => {
                        stuck.get_or_insert_with(|| self.shortage.record_stuck(attempt.key.job));
                    }
                    (Report::Ready { .. } | Report::Adopted { .. }, _) => {}
                },

                Ok(()) = stops.changed() => job.request_stop(stops.borrow_and_update().clone()),

                timeout = attempt.next_timeout(), if reader.is_some() => job.set_timeout(timeout).await,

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
}

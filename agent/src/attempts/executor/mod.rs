//! Runs one attempt from its admission to its result on disk.
//!
//! [`Executor::run`] takes these steps: it waits for the attempt's [turn], takes a [slot](slots), writes the intent,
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
pub mod transfers;
pub mod turn;
pub mod warm;

use std::{io, os::unix::process::ExitStatusExt as _, sync::Arc, time::Duration};

use hodei_proto::v1::{JobResult, LogBatch, LogEnd, Reason};
use nix::libc::SIGTERM;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep, sleep_until},
};

use self::{
    orphans::{kill_orphans, never_began},
    plan::JobSettings,
    reader::Reader,
    slots::{Slot, Slots, Workspace, scratch_name},
    transfers::Exit,
    turn::SteppedBack,
    warm::WarmProcesses,
};
use super::{
    attempt::{Attempt, Stop},
    files::Files,
    lease_keeper::{Leases, Tree},
    roster::{Decline, Roster},
    round,
    shutdown::Shutdown,
};
use crate::{
    host::{
        blocking_queue::{BlockingQueue, blocking},
        disk::make_dir,
        job_dir,
        shortage::Shortage,
    },
    log::{capture::Captured, mask::Mask, output::Output},
    process::{
        not_started::{NotStarted, Obstacle},
        notes::Values,
        terminal::attend,
    },
    slurm::Role,
    store::{
        data_dir::{AttemptDirs, DataDir, discard},
        intent::{Intent, ProcessMark},
    },
    watchdog::{
        final_report::AttemptOutcome,
        handle::{LiveJob, OrderSender, WATCHDOG_START_TIMEOUT, WatchdogHandle},
        recovery_timeout::RecoveryTimeout,
        reports::Reports,
        termination::SIGTERM_WINDOW,
        wire::{Cause, End, Order, Report},
    },
};

/// If a result cannot be written to disk, the agent tries again after this …
const DISK_RETRY_DELAY: Duration = Duration::from_secs(1);
/// … and for this long. Then it reports the result without having it on disk.
const DISK_RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a queued attempt waits for its start before it looks for another place. The job before it then takes
/// longer than expected.
const QUEUE_TIMEOUT: Duration = Duration::from_millis(50);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The CPU time below which a job that ends at once reports no usage.
const MIN_REPORTED_CPU_MS: u64 = 20;

/// Runs the attempts of one session.
pub struct Executor {
    pub dir: Arc<DataDir>,
    pub settings: Arc<JobSettings>,
    /// Where jobs run.
    pub slots: Arc<Slots>,
    pub warm: Arc<WarmProcesses>,
    pub leases: Leases,
    pub roster: Arc<Roster>,
    pub shutdown: Shutdown,
    pub capacity_wait: Duration,
    /// What this machine lacks.
    pub shortage: Shortage,
    /// Runs short writes to disk for many short jobs.
    pub disk_queue: BlockingQueue,
    pub files: Files,
}

/// A started job with everything that this process needs to follow it.
struct Running {
    dirs: AttemptDirs,
    intent: Intent,
    /// The slot of the job. If an earlier process has started the job, only its watchdog.
    supervisor: Supervisor,
    orders: OrderSender,
    /// Whether the control group cannot be used for another job, because it may have limits or was killed.
    changed: bool,
    /// Whether the job's private directory is gone.
    cleared: bool,
    /// Whether the job's warm process is frozen, and may get another attempt.
    stays: bool,
}

enum Supervisor {
    Own(Arc<Slot>, Box<Workspace>),
    Inherited(WatchdogHandle),
}

impl Executor {
    /// Continues an attempt that an earlier process has started and whose watchdog lives.
    pub async fn adopt(&self, attempt: Arc<Attempt>, live_job: LiveJob, intent: Intent) {
        let LiveJob { watchdog, attempt: name, output, .. } = live_job;
        let orders = watchdog.orders(name.as_deref());
        let mut reports = watchdog.reports(name.as_deref());
        self.leases.watch(attempt.key, Tree::new(orders.clone(), intent.cgroup()).into(), None);
        let mut dirs = self.dir.of(attempt.key);
        dirs.private = self.dir.work().join(intent.private());
        attempt.works_in(&dirs.private);
        let job = Running {
            dirs,
            intent,
            supervisor: Supervisor::Inherited(watchdog),
            orders,
            changed: true,
            cleared: false,
            stays: false,
        };
        // An adopted job already runs, so it cannot step back.
        let _ = self.see_through(&attempt, job, &mut reports, Some(output)).await;
    }

    /// Follows an attempt from the order to start its process to its result. `output` is given if the attempt is
    /// adopted.
    async fn see_through(
        &self,
        attempt: &Arc<Attempt>,
        mut job: Running,
        reports: &mut Reports,
        output: Option<Output>,
    ) -> Result<(), SteppedBack> {
        let mut reader = output.map(|output| self.read(attempt, &job, output, false));
        attempt.set_orders(Some(job.orders.clone()));
        let mut packed = None;
        let is_holder = job.intent.terms.batch == Some(Role::Holder);
        let mut outcome = tokio::select! {
            biased;
            outcome = self.follow(attempt, &job, reports, &mut reader) => outcome,
            never = self.pack_during_stay(attempt, &job, &mut packed) => match never {},
            never = async { Box::pin(round::attach(&self.files.nodes, attempt)).await }, if is_holder => match never {},
        };
        attempt.set_orders(None);
        if let Some(AttemptOutcome::Ended(end)) = &mut outcome
            && matches!(end.cause, Cause::Cancelled(_) | Cause::HandedBack)
            && attend::was_kept(&job.dirs.private)
        {
            end.cause = Cause::Itself;
        }
        if let Some(AttemptOutcome::NotStarted(why)) = &outcome
            && matches!(why.obstacle, Obstacle::Withdrawn | Obstacle::NoWatchdog)
        {
            return self.step_back(attempt, job, why.obstacle == Obstacle::NoWatchdog).await;
        }
        job.note_stay(outcome.as_ref());
        reader.iter().for_each(|reader| reader.job_ended(job.stays));
        let gone = outcome.is_some() || self.end_orphans(&job).await;
        if outcome.is_none() && reader.is_none() && self.never_began(&job).await {
            return self.step_back(attempt, job, true).await;
        }
        let lease_lost = self.leases.ended(attempt.key);
        let mut values = Values::default();
        if gone && reader.is_some() && job.intent.outputs.is_none() {
            // Do this before the rest of the log is written: the job's files may fill the disk.
            let mask = attempt.mask().cloned();
            (values, job) = blocking(move || (job.finish(mask.as_ref()), job)).await;
        }
        if gone {
            attempt.processes_gone();
            self.roster.place_freed();
        }
        // The usage of a job that ends at once says nothing, and storing it would slow such jobs down by a twentieth.
        let usage = outcome
            .as_ref()
            .and_then(|outcome| outcome::usage(outcome, attempt.peak_memory_kib()))
            .filter(|usage| reader.is_some() || usage.cpu_ms >= MIN_REPORTED_CPU_MS);
        let Captured { end: log, short } = match reader {
            Some(reader) => reader.drain().await,
            None => Captured::default(),
        };
        if !gone {
            short.into_iter().for_each(|short| attempt.log.keep(short));
            blocking(move || job.abandon()).await;
            self.give_up(attempt);
            return Ok(());
        }
        let (reason, end) = match outcome {
            Some(AttemptOutcome::Ended(end)) => {
                job.changed |= end.group_killed;
                let end = if lease_lost { End { cause: Cause::LeaseLost, ..end } } else { end };
                (self.final_reason(end.clone(), matches!(job.supervisor, Supervisor::Inherited(_))).await, Some(end))
            }
            Some(AttemptOutcome::NotStarted(why)) => {
                self.not_started(attempt, why, false, Some(job)).await;
                return Ok(());
            }
            None => (outcome::lost("its watchdog died, and its remaining processes were killed"), None),
        };
        let wire = Some(attempt.wire.clone());
        let reason = Some(reason);
        let mut result = JobResult { attempt: wire, reason, log: Some(log), usage, ..JobResult::default() };
        end.inspect(|end| outcome::add_end(end, &job.intent.terms, &mut result));
        outcome::add_values(values, &mut result);
        if job.intent.outputs.is_some() {
            Box::pin(self.keep_outputs(attempt, Exit { result, short }, job, packed)).await;
        } else {
            self.conclude(attempt, result, short, Some(job)).await;
        }
        Ok(())
    }

    /// Waits for the end of the job, and passes requests to stop it to the watchdog. `None` if the watchdog has died.
    async fn follow(
        &self,
        attempt: &Arc<Attempt>,
        job: &Running,
        reports: &mut Reports,
        reader: &mut Option<Reader>,
    ) -> Option<AttemptOutcome> {
        let mut stops = attempt.stops();
        let mut answers_by = reader.is_none().then(|| Instant::now() + QUEUE_TIMEOUT);
        let mut is_withdrawn = false;
        loop {
            tokio::select! {
                biased;
                report = reports.next() => match report? {
                    (Report::Launched { pid }, along) => {
                        answers_by = None;
                        if job.intent.cgroup().is_none() {
                            self.mark(job, pid).await;
                        }
                        attempt.works_in(&job.dirs.private);
                        attempt.started(pid);
                        self.roster.changed(attempt);
                        match Output::received(along) {
                            Some(output) => *reader = Some(self.read(attempt, job, output, true)),
                            None => tracing::error!("the watchdog sent no file descriptors for the job's output"),
                        }
                    }
                    (Report::Ended(end), _) => return Some(AttemptOutcome::Ended(end)),
                    (Report::NotStarted(why), _) => return Some(AttemptOutcome::NotStarted(why)),
                    (Report::Ready { .. } | Report::Standing { .. }, _) => {}
                },
                Ok(()) = stops.changed() => match stops.borrow_and_update().clone() {
                    Stop::No => {}
                    Stop::Cancel { reason, grace } => {
                        let grace_ms = u64::try_from(grace.as_millis()).unwrap_or(u64::MAX);
                        job.orders.send(&Order::Terminate { reason, grace_ms });
                    }
                    Stop::HandBack { within } => {
                        job.orders.send(&Order::HandBack { within_ms: u64::try_from(within.as_millis()).unwrap_or(u64::MAX) });
                    }
                },
                () = sleep_until(answers_by.unwrap_or_else(Instant::now)), if answers_by.is_some() => {
                    if !std::mem::replace(&mut is_withdrawn, true) && !job.awaits_stopped_watchdog() {
                        // The watchdog ignores this order if the process has started.
                        job.orders.send(&Order::Withdraw);
                        answers_by = Some(Instant::now() + WATCHDOG_START_TIMEOUT);
                        continue;
                    }
                    tracing::error!("the watchdog does not answer; killing it");
                    answers_by = None;
                    job.watchdog().kill();
                }
            }
        }
    }

    /// Records which process the job has. This is needed only where there are no control groups.
    async fn mark(&self, job: &Running, pid: u32) {
        let record = job.dirs.record.clone();
        let written = blocking(move || {
            make_dir(&record, 0o700)?;
            ProcessMark::of(pid)?.write(&record)
        })
        .await;
        // A short job may have ended already.
        if let Some(error) = written.err().filter(|error| error.kind() != io::ErrorKind::NotFound) {
            tracing::warn!(%error, "cannot record the job's pid");
        }
    }

    /// The watchdog has died. The kernel has killed the main process, and the guardian kills the rest. If the guardian
    /// has died too, the agent kills the rest. Returns whether it is proven that nothing is left.
    async fn end_orphans(&self, job: &Running) -> bool {
        tracing::error!("the watchdog died");
        let intent = job.intent.clone();
        let record = job.dirs.record.clone();
        let slots = self.dir.slots();
        blocking(move || kill_orphans(&intent, &intent.watchdog(&slots, &record), &record, &RecoveryTimeout::new()))
            .await
    }

    /// Whether the watchdog has died before it started the job.
    async fn never_began(&self, job: &Running) -> bool {
        let intent = job.intent.clone();
        let record = job.dirs.record.clone();
        let slots = self.dir.slots();
        blocking(move || never_began(&intent, &intent.watchdog(&slots, &record), &record)).await
    }

    /// The attempt never had a process. Declines it, or reports the reason as its result. `unfit`: another machine may
    /// have what the job lacks here.
    async fn not_started(&self, attempt: &Arc<Attempt>, why: NotStarted, unfit: bool, job: Option<Running>) {
        if let Some(declined) = Decline::of(&why) {
            if declined.lacks {
                self.shortage.failed(&why.message);
            }
            blocking(move || job.into_iter().for_each(Running::release)).await;
            return self.decline(attempt, declined).await;
        }
        self.leases.ended(attempt.key);
        let reason = Some(outcome::could_not_start(why));
        let wire = Some(attempt.wire.clone());
        let log = Some(LogEnd::default());
        let result = JobResult { attempt: wire, reason, log, unfit, ..JobResult::default() };
        self.conclude(attempt, result, None, job).await;
    }

    /// Processes of the attempt may be left, so the agent does not report an end. The lease expires.
    fn give_up(&self, attempt: &Arc<Attempt>) {
        tracing::error!("some processes may still run; letting the lease expire");
        self.leases.ended(attempt.key);
        attempt.given_up();
        self.roster.place_freed();
        self.roster.changed(attempt);
    }

    /// Writes the result to disk, then gives the slot back, then reports the result. This order must hold. If a control
    /// group is missing and there is no result, the next agent process cannot prove anything. And once the result is
    /// reported, the record may be removed, and with it the names of the control groups.
    ///
    /// If the result cannot be written to disk, the agent reports it anyway, because the job would never end otherwise.
    /// If the agent then dies before the cluster has the result, the lease expires.
    async fn conclude(
        &self,
        attempt: &Arc<Attempt>,
        mut result: JobResult,
        short: Option<LogBatch>,
        mut job: Option<Running>,
    ) {
        crate::failpoint!("agent::before-result");
        let patience = Instant::now() + DISK_RETRY_TIMEOUT;
        while let Err(error) = self.record(attempt, &mut result, short.clone(), &mut job).await {
            if Instant::now() >= patience {
                tracing::error!(%error, "cannot write the result to disk; reporting it anyway");
                break;
            }
            tracing::error!(%error, "cannot write the result to disk; retrying");
            sleep(DISK_RETRY_DELAY).await;
        }
        short.into_iter().for_each(|short| attempt.log.keep(short));
        if attempt.ended(result) {
            self.roster.place_freed();
        }
        self.roster.changed(attempt);
        if let Some(job) = job {
            blocking(move || job.abandon()).await;
        }
    }

    /// Adds the job's values to its result, and writes that to disk. Then gives the slot back.
    async fn record(
        &self,
        attempt: &Attempt,
        result: &mut JobResult,
        short: Option<LogBatch>,
        job: &mut Option<Running>,
    ) -> io::Result<()> {
        let key = attempt.key;
        let dir = Arc::clone(&self.dir);
        let mut whole = std::mem::take(result);
        let mut own = job.take();
        // A job that ran for longer, or has inputs, may have left many files.
        let may_take_long =
            (attempt.has_record() || attempt.needs.has_inputs) && own.as_ref().is_some_and(|job| !job.cleared);
        // The next attempt of a warm process waits for this sync, so it must not wait for others to share it.
        let is_awaited = own.as_ref().is_some_and(|job| job.stays);
        let mask = attempt.mask().cloned();
        let write = move || {
            // Clear the job's directory first, because its files may fill the disk. Outputs stay for one try of the write,
            // because the next agent process would pack them again.
            own.iter_mut()
                .filter(|job| job.intent.outputs.is_none())
                .for_each(|job| outcome::add_values(job.finish(mask.as_ref()), &mut whole));
            let written = dir.reserve().retry_when_full(|| dir.journal().conclude(key, &whole, short.clone()));
            if is_awaited {
                // The disk works while the directory is cleared.
                dir.journal().sync_soon();
            }
            for job in own.iter_mut().filter(|job| !job.cleared) {
                if written.is_err() {
                    // The next agent process would take an emptied folder for the job's outputs.
                    discard(&job.dirs.private);
                }
                job.clear();
            }
            let unsynced = written.and_then(|written| {
                if is_awaited { dir.journal().sync(written).map(|()| None) } else { Ok(Some(written)) }
            });
            (unsynced, whole, own)
        };
        let unsynced;
        (unsynced, *result, *job) =
            if may_take_long || is_awaited { blocking(write).await } else { self.disk_queue.run(write).await };
        if let Some(written) = unsynced? {
            self.dir.journal().synced(written).await?;
        }
        crate::failpoint!("agent::after-result");
        // Only a process whose answer is the result has finished its work. Any other job may run again elsewhere, so nothing
        // of its attempt may ever be thawed.
        job.iter_mut()
            .for_each(|job| job.stays &= result.reason.as_ref().is_some_and(|reason| reason.kind == "exited"));
        match job.take() {
            // Removing a control group takes time.
            Some(job) if job.changed && !job.stays => blocking(move || job.release()).await,
            Some(job) => job.release(),
            None => {}
        }
        Ok(())
    }

    /// The machine lacks something, even if none of its measured stocks is short. The agent takes no jobs for a while.
    fn lacks(&self, why: &str) -> Decline {
        self.shortage.failed(why);
        Decline::lacking(why)
    }

    /// Declines an attempt whose resources have been given back.
    async fn decline(&self, attempt: &Attempt, why: Decline) {
        if attempt.has_record() {
            let record = self.dir.of(attempt.key).record;
            blocking(move || discard(&record)).await;
        }
        self.dir.journal().forget(attempt.key);
        self.leases.forget(attempt.key);
        self.roster.decline(attempt.key, why);
    }

    /// The reason to report for a job that has just ended. Only a job that has ended by SIGTERM, or is handed back, waits.
    /// An adopted job may have been handed back by the previous agent.
    ///
    /// A batch system or a shutdown sends SIGTERM to every process, in any order. A watchdog that gets it hands its job back.
    /// If the job is faster than its watchdog, the agent's own SIGTERM shows that the job has not failed by itself.
    /// If the agent gets none, the machine stays. The job itself may have signalled its watchdog, so the attempt is lost and uses a retry.
    async fn final_reason(&self, end: End, is_adopted: bool) -> Reason {
        let status = end.status();
        let out_of_memory = end.out_of_memory;
        let by_sigterm = status.signal() == Some(SIGTERM) || status.code() == Some(128 + SIGTERM);
        match end.cause {
            Cause::Itself if by_sigterm && self.shutdown.coincides(end.outlived_by.unwrap_or_default()).await => {}
            Cause::HandedBack => {}
            cause => return outcome::reason(cause, status, out_of_memory),
        }
        // Below feature level 4, the attempt costs no retry only if the cluster knows of the drain before the result.
        let until = Instant::now() + SIGTERM_WINDOW;
        while !self.roster.is_draining() && Instant::now() < until {
            sleep(DRAIN_POLL_INTERVAL).await;
        }
        if is_adopted || self.roster.is_draining() || self.shutdown.is_requested() {
            return outcome::reason(Cause::HandedBack, status, out_of_memory);
        }
        Reason { exit_code: status.code(), signal: status.signal(), ..outcome::lost("its watchdog got SIGTERM") }
    }
}

impl Running {
    fn watchdog(&self) -> &WatchdogHandle {
        match &self.supervisor {
            Supervisor::Own(slot, _) => &slot.watchdog,
            Supervisor::Inherited(watchdog) => watchdog,
        }
    }

    /// Whether the attempt is for an idle process whose watchdog is stopped. That has no other job, so nothing is lost with it.
    fn awaits_stopped_watchdog(&self) -> bool {
        let Supervisor::Own(slot, workspace) = &self.supervisor else { return false };
        workspace.residence.as_ref().is_some_and(|residence| residence.is_reused) && slot.watchdog.is_stopped()
    }

    /// Notes whether the job's warm process is frozen. If it is gone, no attempt waits for it.
    fn note_stay(&mut self, outcome: Option<&AttemptOutcome>) {
        let Supervisor::Own(slot, workspace) = &mut self.supervisor else { return };
        let Some(residence) = &mut workspace.residence else { return };
        match outcome {
            Some(AttemptOutcome::Ended(end)) if end.warm.stays => {
                self.stays = true;
                residence.keep(&end.warm.keep_files);
                slot.set_idle_memory_mb(end.usage.largest_kib >> 10);
            }
            _ => {
                residence.keep(&[]);
                let _ = slot.close();
            }
        }
    }

    /// Takes the values that the job has written, and clears its private directory. Blocking.
    fn finish(&mut self, mask: Option<&Mask>) -> Values {
        let values = if self.cleared { Values::default() } else { self.values(mask) };
        self.clear();
        values
    }

    /// Blocking.
    fn values(&self, mask: Option<&Mask>) -> Values {
        let no_secrets = (!self.intent.terms.has_secrets).then(Mask::default);
        Values::read(&self.dirs.private, mask.or(no_secrets.as_ref()))
    }

    /// Removes what the job has left in its private directory. Blocking.
    fn clear(&mut self) {
        let private = &self.dirs.private;
        let is_kept = match &mut self.supervisor {
            Supervisor::Own(_, workspace) if !self.cleared => workspace.clear(private),
            Supervisor::Own(..) => true,
            Supervisor::Inherited(_) => {
                self.intent.slot().inspect(|slot| discard(&job_dir::work_of(private).join(scratch_name(slot))));
                self.cleared
            }
        };
        if !is_kept {
            discard(private);
        }
        self.cleared = true;
    }

    /// The agent has recorded the end, so the watchdog can forget it, and the next job can use the workspace.
    fn release(mut self) {
        self.clear();
        self.orders.send(&Order::Forget);
        match self.supervisor {
            Supervisor::Own(slot, mut workspace) => {
                match &mut workspace.residence {
                    Some(residence) if self.stays => residence.is_reused = true,
                    Some(_) => {
                        slot.evict();
                        let _ = slot.close();
                    }
                    None => {
                        self.intent.remove_limits();
                        workspace.check_group(self.changed);
                    }
                }
                if slot.put(*workspace) {
                    end(slot);
                }
            }
            Supervisor::Inherited(watchdog) => {
                watchdog.end();
                self.intent.remove_cgroups();
            }
        }
    }

    /// Leaves the job to the next agent process. The watchdog writes a final report when this connection ends.
    fn abandon(self) {
        match self.supervisor {
            Supervisor::Own(slot, _) if slot.keep() => end(slot),
            Supervisor::Own(..) => {}
            Supervisor::Inherited(watchdog) => watchdog.end(),
        }
    }
}

/// Ends a slot in the background, because its guardian may be stopped.
fn end(slot: Arc<Slot>) {
    drop(spawn_blocking(move || slot.end()));
}

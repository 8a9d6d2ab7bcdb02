//! Finishes an attempt: builds its result, writes the result to disk and reports it, or declines the attempt.

use std::{
    io,
    os::unix::process::ExitStatusExt as _,
    sync::{Arc, Once},
    time::Duration,
};

use hodei_proto::v1::{JobResult, LogBatch, LogEnd, Reason};
use nix::libc::SIGTERM;
use tokio::time::{Instant, sleep};

use super::{Executor, SupervisedJob, Supervisor, outcome, reader::Reader, script, transfers::PreliminaryResult};
use crate::{
    attempts::{
        attempt::Attempt,
        files::outputs::PackedOutputs,
        history::saver::needs_final_save,
        roster::{Decline, Roster},
    },
    host::{blocking_queue::blocking, shortage::ShortageRetry},
    log::{capture::CapturedLog, mask::Mask, short::ShortOutput},
    process::{notes::Values, start_error::StartError},
    store::{
        data_dir::{DataDir, discard},
        journal::UnsyncedRecord,
        key::AttemptKey,
    },
    watchdog::{
        final_report::AttemptOutcome,
        termination::SIGTERM_WINDOW,
        wire::{Cause, JobEnd},
    },
};

/// The delay before a failed write of a result is retried.
const DISK_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long writing a result is retried. After that, the agent reports the result without having it on disk.
const DISK_RETRY_TIMEOUT: Duration = Duration::from_secs(30);
const DRAIN_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A job that ends at once reports its resource usage only if it has used at least this much CPU time.
const MIN_REPORTED_CPU_MS: u64 = 20;

/// Hands an attempt's result to the session, once.
struct Reporter {
    attempt: Arc<Attempt>,
    roster: Arc<Roster>,
    once: Once,
}

impl Reporter {
    fn report(&self, result: &JobResult) {
        self.once.call_once(|| {
            let held_lane = self.attempt.mark_ended(result.clone());
            if held_lane {
                self.roster.assign_lanes();
            }
            self.roster.mark_changed(&self.attempt);
        });
    }
}

impl Executor {
    /// Builds and reports the result of an attempt that has no running processes left. `outcome` is `None` if the
    /// watchdog has died. `reader` is `None` if the watchdog never reported the start, as for a very short job with
    /// little output. `packed` holds the output files if they were packed earlier.
    pub(super) async fn complete(
        &self,
        attempt: &Arc<Attempt>,
        mut job: SupervisedJob,
        mut outcome: Option<AttemptOutcome>,
        reader: Option<Reader>,
        packed: Option<PackedOutputs>,
    ) {
        let was_start_reported = reader.is_some();
        let short_output = match &mut outcome {
            Some(AttemptOutcome::Ended(end)) => std::mem::take(&mut end.output),
            _ => ShortOutput::default(),
        };

        // Clear the private directory before the rest of the log is written, because the job's files may fill the disk.
        let values = self.read_values(attempt, &job).await;
        if was_start_reported && !job.intent.has_uploads() {
            job = blocking(move || {
                job.clear();
                job
            })
            .await;
        }

        // A job that Hodei has stopped says nothing about its GPUs.
        if let Some(AttemptOutcome::Ended(JobEnd { cause: Cause::Exited, status, .. })) = &outcome {
            self.roster.record_gpu_result(attempt, *status != 0);
        }
        attempt.mark_processes_gone();
        self.roster.assign_lanes();

        // Omit the usage of very short, silent jobs: it is meaningless, and storing it would slow them down by 5%.
        let usage = outcome
            .as_ref()
            .and_then(|outcome| outcome::usage(outcome, attempt.peak_memory_kib()))
            .filter(|usage| was_start_reported || !short_output.is_empty() || usage.cpu_ms >= MIN_REPORTED_CPU_MS);
        let fatal_peak_kib =
            usage.filter(|_| outcome::died_of_memory(outcome.as_ref())).map(|used| used.peak_memory_kib);
        attempt.record_history(|recorder, elapsed_ms| recorder.finish(elapsed_ms, fatal_peak_kib));

        let CapturedLog { end: log, short } = match reader {
            Some(reader) => reader.drain().await,
            None => short_output.into_log(),
        };

        let (reason, end) = match outcome {
            Some(AttemptOutcome::Ended(end)) => {
                job.cgroup_is_dirty |= end.group_killed;
                let is_adopted = matches!(job.supervisor, Supervisor::Inherited(_));
                let mut reported = end.clone();
                if job.intent.checkpoint.is_some() {
                    let private = job.dirs.private.clone();
                    reported = blocking(move || script::reported_end(reported, &private)).await;
                }
                (self.final_reason(reported, is_adopted).await, Some(end))
            }
            Some(AttemptOutcome::NotStarted(error)) => {
                let unfit = false;
                return self.report_not_started(attempt, error, unfit, Some(job)).await;
            }
            None => (outcome::lost("its watchdog died, and its remaining processes were killed"), None),
        };

        if let Some(saver) = &mut job.saver {
            job.intent.checkpoint = Some(Box::new(saver.job_ended(end.as_ref())));
        }

        let wire = Some(attempt.wire.clone());
        let reason = Some(reason);
        let mut result = JobResult { attempt: wire, reason, log: Some(log), usage, ..JobResult::default() };
        if let Some(end) = &end {
            outcome::add_end(end, &job.intent.options, &mut result);
        }
        if let Some(health_check) = &self.health_check {
            health_check.review(&mut result, &job.intent).await;
        }
        if end.is_some_and(|end| outcome::add_inline_output(&end, &job.intent, &mut result)) {
            job.intent.outputs = None;
        }

        let needs_uploads = outcome::needs_uploads(&job.intent, &result);
        match values {
            Ok(values) => outcome::add_values(values, &mut result),
            Err(error) => {
                outcome::lose_success(format!("the agent could not read $HODEI_VALUES: {error}"), &mut result);
            }
        }

        if needs_uploads {
            Box::pin(self.keep_outputs(attempt, PreliminaryResult { result, short }, job, packed)).await;
        } else if job.intent.has_uploads() || !attempt.log.remarks.is_empty() {
            job.intent.outputs = None;
            job.intent.checkpoint = None;
            Box::pin(self.conclude_with_remarks(attempt, PreliminaryResult { result, short }, Some(job))).await;
        } else {
            self.conclude(attempt, result, short, Some(job)).await;
        }
    }

    /// Reads what the job has written for the cluster. Fails only after a lasting shortage.
    async fn read_values(&self, attempt: &Attempt, job: &SupervisedJob) -> io::Result<Values> {
        let retry = ShortageRetry::start();
        loop {
            let private = job.dirs.private.clone();
            let mask = attempt.mask().cloned().or_else(|| (!job.intent.options.has_secrets).then(Mask::default));
            let values = self.disk_queue.run(move || Values::read(&private, mask.as_ref())).await;
            if values.is_ok() || !retry.back_off().await {
                return values;
            }
        }
    }

    /// Declines an attempt that never had a process, or reports the error as its result. `unfit` says that the job
    /// might start on another machine.
    pub(super) async fn report_not_started(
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
    pub(super) async fn give_up(&self, attempt: &Arc<Attempt>, job: SupervisedJob, reader: Option<Reader>) {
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
    /// A frozen process keeps its cgroups anyway, so nothing waits for the sync of its result. The result is durable
    /// before the process runs again, because the next intent is synced in the same file. Only a result with a short log
    /// still waits: a power cut could otherwise leave the cluster with a result whose log is lost.
    ///
    /// If the result cannot be written to disk, the agent reports it anyway, because the job would never end otherwise.
    /// If the agent then dies before the cluster has the result, the lease expires.
    pub(super) async fn conclude(
        &self,
        attempt: &Arc<Attempt>,
        mut result: JobResult,
        short: Option<LogBatch>,
        mut job: Option<SupervisedJob>,
    ) {
        crate::failpoint!("agent::before-result");
        let reporter = Reporter { attempt: Arc::clone(attempt), roster: Arc::clone(&self.roster), once: Once::new() };
        let reporter = Arc::new(reporter);
        let deadline = Instant::now() + DISK_RETRY_TIMEOUT;
        loop {
            let persisted = self.persist_result(&reporter, &mut result, short.clone(), &mut job).await;
            let Err(error) = persisted else { break };
            if Instant::now() >= deadline {
                tracing::error!(%error, "cannot write the result to disk; reporting it anyway");
                break;
            }
            tracing::error!(%error, "cannot write the result to disk; retrying");
            sleep(DISK_RETRY_DELAY).await;
        }

        // A provisioned worker may be deleted as soon as the cluster has the result.
        self.histories.save_final(&self.files.nodes, attempt).await;

        if let Some(short) = short {
            attempt.log.publish_short(short);
        }
        reporter.report(&result);

        // `job` is still set if the result could not be written. Leave its cleanup to the next agent process.
        if let Some(job) = job {
            blocking(move || job.abandon()).await;
        }
    }

    /// Writes the result durably, and releases the job's slot. On error, `result`
    /// and `job` are left in place for a retry.
    async fn persist_result(
        &self,
        reporter: &Arc<Reporter>,
        result: &mut JobResult,
        short: Option<LogBatch>,
        job: &mut Option<SupervisedJob>,
    ) -> io::Result<()> {
        let attempt = &reporter.attempt;

        // Keep slow work off the disk queue that short jobs share. A job may have left many files to remove if it has
        // inputs, or if it ran long enough to get a record directory.
        let needs_clearing = job.as_ref().is_some_and(|job| !job.is_cleared);
        let may_take_long = (attempt.has_record() || attempt.request.has_inputs) && needs_clearing;
        let is_warm = job.as_ref().is_some_and(|job| job.is_frozen);
        let early_reporter = (is_warm && short.is_none() && !needs_final_save(attempt)).then(|| Arc::clone(reporter));

        // Move the result and the job to another thread for the write, and take them back afterwards.
        let key = attempt.key;
        let dir = Arc::clone(&self.dir);
        let moved_result = std::mem::take(result);
        let mut moved_job = job.take();
        let write = move || {
            let written = write_result(&dir, key, &moved_result, short.as_ref(), moved_job.as_mut());
            let written = written.map(|record| match early_reporter {
                Some(reporter) => {
                    reporter.report(&moved_result);
                    None
                }
                None => Some(record),
            });
            (clear_after_result(&dir, written, moved_job.as_mut()), moved_result, moved_job)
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
    pub(super) fn report_shortage(&self, message: &str) -> Decline {
        self.shortage.record_start_failure(message);
        Decline::shortage(message)
    }

    /// Declines an attempt whose resources are already released.
    pub(super) async fn decline(&self, attempt: &Attempt, decline: Decline) {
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

/// Writes the result to the journal. Blocking.
fn write_result(
    dir: &DataDir,
    key: AttemptKey,
    result: &JobResult,
    short: Option<&LogBatch>,
    job: Option<&mut SupervisedJob>,
) -> io::Result<UnsyncedRecord> {
    // Clear the directory first, because its files may fill the disk. Output files must stay until after the write:
    // without a result, the next agent process would pack them again.
    if let Some(job) = job.filter(|job| !job.intent.has_uploads()) {
        job.clear();
    }
    dir.reserve().retry_when_full(|| dir.journal().write_result(key, result, short.cloned()))
}

/// Clears the job's private directory. `written` has the result's record if the slot must wait for its sync. Returns
/// the record if that wait is left to the caller. Blocking.
fn clear_after_result(
    dir: &DataDir,
    written: io::Result<Option<UnsyncedRecord>>,
    job: Option<&mut SupervisedJob>,
) -> io::Result<Option<UnsyncedRecord>> {
    let is_warm = job.as_ref().is_some_and(|job| job.is_frozen);
    match written {
        // A sync now would only delay that of the process's next intent.
        Ok(None) => dir.journal().sync_later(),
        // Let the sync run while the directory is being cleared.
        Ok(Some(_)) if is_warm => dir.journal().sync_soon(),
        _ => {}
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

    match written? {
        Some(record) if is_warm => dir.journal().sync(record).map(|()| None),
        record => Ok(record),
    }
}

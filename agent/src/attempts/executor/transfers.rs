//! Transfers an attempt's [files]: the inputs between its intent and its start, the outputs between its exit and its
//! result. A checkpoint is restored after the other inputs, and saved before the outputs.
//!
//! A preliminary result is written to the journal before the outputs are packed, and the directory is cleared only
//! after the final result is written. So the next agent process can [resume](Executor::resume_outputs) at any point.
//! The preliminary result needs no sync: the job's files are not synced either, so they are not trusted after a reboot.
//!
//! Small outputs are a part of the result, in the journal too. They are uploaded only if the node
//! [asks](Executor::upload_outputs).
//!
//! An uploading attempt occupies no lane. The leader still bounds the number of uploads, because it counts an attempt
//! against the worker until it has the result.

use std::{
    future::pending,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use hodei_proto::{
    requeue,
    v1::{JobFiles, JobResult, LogBatch, Reason, SmallBundle},
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{
    Executor, SupervisedJob,
    outcome::{self, outputs_missing},
    plan::Plan,
};
use crate::{
    attempts::{
        attempt::{Attempt, StopRequest},
        files::{
            self, Destination, TransferError,
            checkpoint::{restore::Resume, saver::Saver},
            outputs::PackedOutputs,
        },
        roster::{CANCELLED_BEFORE_START, DRAINING},
        shutdown::UPLOAD_TIMEOUT,
    },
    host::{blocking_queue::blocking, clock::BootTime, shortage::ShortageRetry},
    log::remainder,
    process::{
        account::Account,
        start_error::{StartError, StartErrorKind},
        terminal::interactive,
    },
    store::{
        data_dir::discard,
        intent::{Intent, Outputs},
    },
    watchdog::handle::OrderSender,
};

/// How often a transfer checks whether it should stop.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// If an upload takes longer than this, the process's exit is reported ahead of the result.
const PROCESS_ENDED_DELAY: Duration = Duration::from_secs(1);

/// An attempt whose processes have ended, and whose outputs the cluster does not have yet.
pub struct PreliminaryResult {
    /// The result, if nothing goes wrong with the outputs.
    pub result: JobResult,
    /// The whole log, if it is so short that it is stored with the result instead of in spool files.
    pub short: Option<LogBatch>,
}

/// Outputs that were uploaded, or that are small enough to be sent with the result.
#[derive(Default)]
struct StoredOutputs {
    digest: String,
    inline: Option<Box<SmallBundle>>,
    /// Why the outputs are incomplete.
    missing: Option<String>,
    warnings: Vec<String>,
}

impl Executor {
    /// Fetches the range `part` of the job's input bundles with [`files::Files::fetch`].
    pub(super) async fn fetch_inputs(
        &self,
        attempt: &Attempt,
        plan: &Plan,
        part: Range<usize>,
        user: Option<&Account>,
        kept: &[PathBuf],
    ) -> Result<(), StartError> {
        let stop = CancellationToken::new();
        let no_files = JobFiles::default();
        let wanted = files::of(&plan.job.spec).unwrap_or(&no_files);
        let task = plan.job.spec.env.get("HODEI_TASK_ID").map(String::as_str);
        let destination = Destination { private: &plan.dirs.private, user: user.map(|user| &user.ids), kept };
        let fetch = Box::pin(self.files.fetch(attempt, wanted, task, part, destination, &stop));
        self.await_fetch(attempt, fetch, &stop).await
    }

    /// Prepares the job's checkpoint directories, if it has any, and records what the job starts with.
    pub(super) async fn restore_checkpoint(
        &self,
        attempt: &Attempt,
        plan: &Plan,
        intent: &mut Intent,
    ) -> Result<(), StartError> {
        let Some(dir) = &mut intent.checkpoint else { return Ok(()) };
        if plan.job.is_fallback {
            attempt.remark(
                "the last attempt failed soon after it had resumed, so its checkpoint is set aside as unconfirmed",
            );
        }

        let stop = CancellationToken::new();
        let resume = Resume { checkpoints: &plan.job.resume_from, saves_changes: plan.job.saves_changes };
        let restore = Box::pin(self.files.restore(attempt, &plan.dirs.private, dir, resume, &stop));
        self.await_fetch(attempt, restore, &stop).await?;

        self.update_intent(intent.clone()).await;
        Ok(())
    }

    /// Runs `fetch`, and cancels `stop` if the attempt may no longer start. An error of kind `Withdrawn` is not the
    /// job's fault, so the attempt is declined, not failed.
    async fn await_fetch(
        &self,
        attempt: &Attempt,
        mut fetch: BoxFuture<'_, Result<(), TransferError>>,
        stop: &CancellationToken,
    ) -> Result<(), StartError> {
        // Even after a cancellation, wait for the fetch to return, so that nothing writes to the directory afterwards.
        let fetched = loop {
            tokio::select! {
                fetched = &mut fetch => break fetched,
                () = sleep(STOP_POLL_INTERVAL) => if self.decline_reason(attempt).is_some() {
                    stop.cancel();
                },
            }
        };
        drop(fetch);
        attempt.set_transfer(None);

        let (kind, message) = match (self.decline_reason(attempt), fetched) {
            (None, Ok(())) => return Ok(()),
            (Some(reason), _) => (StartErrorKind::Withdrawn, reason.to_owned()),
            // An input would overwrite a file of the warm process. This error makes the caller retry in a new process.
            (None, Err(TransferError::ConflictsWithKeptFile)) => return Err(StartError::watchdog_closed()),
            (None, Err(TransferError::Permanent(message) | TransferError::Damaged(message))) => {
                (StartErrorKind::NoInput, message)
            }
            (None, Err(error)) => (StartErrorKind::Withdrawn, format!("cannot fetch the inputs: {error}")),
        };
        Err(StartError { kind, message })
    }

    /// The reason to decline an attempt that has no process yet; `None` if it may still start.
    pub(super) fn decline_reason(&self, attempt: &Attempt) -> Option<&'static str> {
        match &*attempt.stop_requests().borrow() {
            _ if self.leases.deadline(attempt.key).is_none() => Some("its lease expired before it started"),
            StopRequest::Cancel { .. } => Some(CANCELLED_BEFORE_START),
            StopRequest::HandBack { .. } => Some(DRAINING),
            StopRequest::No => self.roster.is_draining().then_some(DRAINING),
        }
    }

    /// If the job fails and is kept for inspection, uploads its outputs right away, before a user can change them.
    pub(super) async fn upload_if_kept(
        &self,
        attempt: &Attempt,
        job: &SupervisedJob,
        packed: &mut Option<PackedOutputs>,
    ) -> ! {
        if let Some(outputs) = &job.intent.outputs
            && outputs.keep_on_failure
            && outputs.uploaded.is_none()
        {
            Box::pin(self.upload_after_failure(attempt, job, outputs, packed)).await;
        }
        pending().await
    }

    /// Waits until the job has failed and is kept for inspection. Then packs its outputs into `packed`, uploads them,
    /// and records the upload in the journal.
    async fn upload_after_failure(
        &self,
        attempt: &Attempt,
        job: &SupervisedJob,
        outputs: &Outputs,
        packed: &mut Option<PackedOutputs>,
    ) {
        while !interactive::was_kept(&job.dirs.private) {
            sleep(STOP_POLL_INTERVAL).await;
        }

        // Errors are ignored here, because packing and uploading are retried when the job ends.
        *packed = self.files.pack(outputs, &job.dirs.private).await.ok();
        if let Some(packed) = packed
            && let Ok(digest) = self.files.upload(attempt, packed).await
        {
            let mut intent = job.intent.clone();
            intent.outputs = Some(Outputs { uploaded: Some((digest, packed.missing.clone())), ..outputs.clone() });
            self.update_intent(intent).await;
        }
        attempt.set_transfer(None);
    }

    /// Records the state of an attempt's transfers for the next agent process.
    async fn update_intent(&self, intent: Intent) {
        let dir = Arc::clone(&self.dir);
        let write = move || dir.reserve().retry_when_full(|| dir.journal().write_intent(&intent));
        if let Err(error) = self.disk_queue.run(write).await {
            tracing::warn!(%error, "cannot record the state of an attempt's files for the next agent process");
        }
    }

    /// `None` if the job has no checkpoints.
    pub(super) fn saver(&self, attempt: &Arc<Attempt>, intent: &Intent, private: &Path) -> Option<Box<Saver>> {
        let dir = intent.checkpoint.as_ref()?;
        attempt.mark_has_checkpoints();
        Some(Box::new(Saver::new(&self.files, attempt, private, dir)))
    }

    /// Finishes an attempt that has outputs or checkpoints: writes a preliminary result, uploads the files, and reports
    /// the final result.
    pub(super) async fn keep_outputs(
        &self,
        attempt: &Arc<Attempt>,
        exit: PreliminaryResult,
        mut job: SupervisedJob,
        packed: Option<PackedOutputs>,
    ) {
        let saver = job.saver.take();
        if saver.is_some() {
            self.update_intent(job.intent.clone()).await;
        }

        let key = attempt.key;
        let dir = Arc::clone(&self.dir);
        let record_exit = move || {
            // With this record, the next agent process can resume the upload.
            let write = || dir.journal().write_preliminary_result(key, &exit.result, exit.short.clone());
            if let Err(error) = dir.reserve().retry_when_full(write) {
                tracing::warn!(%error, "cannot write the exit to disk; only the watchdog keeps it");
            }
            exit
        };
        let mut exit = self.disk_queue.run(record_exit).await;

        self.upload_files(attempt, &job.intent, &job.dirs.private, saver, packed, &mut exit.result).await;
        self.conclude_with_remarks(attempt, exit, Some(job)).await;
    }

    /// Continues an attempt whose files an earlier process has not uploaded.
    pub async fn resume_outputs(&self, attempt: Arc<Attempt>, intent: Intent, mut exit: PreliminaryResult) {
        let private = self.dir.work().join(intent.private_dir());
        let saver = self.saver(&attempt, &intent, &private);
        self.upload_files(&attempt, &intent, &private, saver, None, &mut exit.result).await;
        self.conclude_with_remarks(&attempt, exit, None).await;
        blocking(move || discard(&private)).await;
    }

    /// Saves the last checkpoint, uploads the outputs, and completes the result. A missing checkpoint never changes
    /// the result.
    async fn upload_files(
        &self,
        attempt: &Attempt,
        intent: &Intent,
        private: &Path,
        mut saver: Option<Box<Saver>>,
        mut packed: Option<PackedOutputs>,
        result: &mut JobResult,
    ) {
        let uploads = async {
            // The job's files were not synced, so a reboot may have damaged them.
            if !intent.is_of_this_boot() {
                return Err(outcome::lost("the machine was restarted before the outputs were uploaded"));
            }

            if let Some(saver) = &mut saver {
                Box::pin(saver.finish()).await;
            }
            // A saver that is left afterwards shows that the save was aborted.
            saver = None;

            let Some(outputs) = &intent.outputs else { return Ok(StoredOutputs::default()) };
            let retry = ShortageRetry::start();
            loop {
                match self.store_outputs(attempt, outputs, private, packed.take()).await {
                    Err(TransferError::Shortage(_)) if retry.back_off().await => {}
                    Err(TransferError::Shortage(message)) => {
                        return Err(outcome::lost(
                            attempt.masked(&format!("the agent could not pack the outputs: {message}")),
                        ));
                    }
                    stored => return stored.map_err(|error| outputs_missing(attempt.masked(&error.to_string()))),
                }
            }
        };

        let eviction_timeout = if intent.always_uploads { UPLOAD_TIMEOUT } else { Duration::ZERO };
        let stored = tokio::select! {
            biased;
            stored = uploads => stored,
            abort_reason = self.watch_upload(attempt, private, result, eviction_timeout) => Err(abort_reason),
        };
        attempt.set_transfer(None);

        if let (Some(_), Err(failure)) = (saver, &stored) {
            attempt.remark(&format!("warning: the last checkpoint was not saved: {}", failure.message));
        }
        if intent.outputs.is_some() {
            add_outputs(attempt, stored, result);
        }
    }

    /// Packs and uploads the outputs, skipping the steps that were done while the job was kept for inspection.
    async fn store_outputs(
        &self,
        attempt: &Attempt,
        outputs: &Outputs,
        private: &Path,
        packed: Option<PackedOutputs>,
    ) -> Result<StoredOutputs, TransferError> {
        if let Some((digest, missing)) = outputs.uploaded.clone() {
            return Ok(StoredOutputs { digest, inline: None, missing, warnings: Vec::new() });
        }

        let mut packed = match packed {
            Some(packed) => packed,
            None => self.files.pack(outputs, private).await?,
        };

        crate::failpoint!("outputs::before-upload");
        let (digest, inline) = match self.files.inline_bundle(&packed) {
            Some((digest, bundle)) => (digest, Some(Box::new(bundle))),
            None => (self.files.upload_what_fits(attempt, outputs, private, &mut packed).await?, None),
        };
        crate::failpoint!("outputs::before-result");

        Ok(StoredOutputs { digest, inline, missing: packed.missing, warnings: packed.warnings })
    }

    /// Uploads the output files that were embedded in `result`, because the node did not accept them that way. Then
    /// reports the result again without the embedded files. The journal keeps the original result.
    pub async fn upload_outputs(&self, attempt: Arc<Attempt>, mut result: JobResult) {
        if let Some(small) = result.bundle.take() {
            let mut packed = PackedOutputs::from(*small);
            let private = attempt.private_dir().unwrap_or(Path::new(""));
            let failure = tokio::select! {
                uploaded = self.files.upload(&attempt, &mut packed) => {
                    uploaded.err().map(|error| outputs_missing(error.to_string()))
                }
                reason = self.watch_upload(&attempt, private, &result, UPLOAD_TIMEOUT) => Some(reason),
            };
            attempt.set_transfer(None);

            if let Some(failure) = failure {
                result.outputs.clear();
                result.reason = result.reason.map(|reason| if outcome::is_success(&reason) { failure } else { reason });
            }
        }

        attempt.mark_ended(result);
        self.roster.mark_changed(&attempt);
    }

    /// Runs beside an upload, and returns when the upload should be aborted. If the upload is slow, reports the
    /// process's exit to the cluster. An eviction waits `eviction_timeout` for the upload.
    async fn watch_upload(
        &self,
        attempt: &Attempt,
        private: &Path,
        result: &JobResult,
        eviction_timeout: Duration,
    ) -> Reason {
        let was_interrupted = result.reason.as_ref().is_some_and(outcome::is_interruption);
        let mut report_at = Some(Instant::now() + PROCESS_ENDED_DELAY);
        let mut evicted_at = None;
        loop {
            sleep(STOP_POLL_INTERVAL).await;
            if attempt.is_released() {
                return outcome::lost("it was released before its outputs were uploaded");
            }

            // A failed job that was kept for inspection does not run again, so an eviction does not end its upload.
            let stop = attempt.stop_requests().borrow().clone();
            if let StopRequest::Cancel { reason, .. } = &stop
                && requeue::is_reason(reason)
                && !interactive::was_kept(private)
                && evicted_at.get_or_insert_with(Instant::now).elapsed() >= eviction_timeout
            {
                return Reason {
                    kind: "cancelled".to_owned(),
                    exit_code: Some(0),
                    message: reason.clone(),
                    ..Reason::default()
                };
            }

            // An interrupted job must be handed back before the agent exits. The files of any other job stay on disk
            // for the next agent process.
            if let StopRequest::HandBack { upload_deadline, .. } = stop
                && was_interrupted
                && BootTime::now() >= upload_deadline
            {
                return outcome::lost("the agent had to exit before the upload was complete");
            }

            if report_at.is_some_and(|at| at <= Instant::now()) {
                report_at = None;
                attempt.mark_upload_slow();
                self.roster.mark_changed(attempt);
            }
        }
    }

    /// Like [`Executor::conclude`], but appends the waiting remarks to the log. They are sent only after the result is
    /// on disk, because until then recovery would truncate them.
    pub(super) async fn conclude_with_remarks(
        &self,
        attempt: &Arc<Attempt>,
        exit: PreliminaryResult,
        job: Option<SupervisedJob>,
    ) {
        let PreliminaryResult { mut result, mut short } = exit;
        let end = result.log.unwrap_or_default();

        // Append the remarks only if the end of the log is available, in memory or in the spool.
        let mut added = None;
        let remarks = attempt.log.remarks.take();
        if !remarks.is_empty() && !attempt.is_released() && (short.is_some() || attempt.log.ends_at(end.last_sequence))
        {
            let record = self.dir.attempt_dirs(attempt.key).record;
            let reserve = self.dir.reserve();
            let unspooled = short.clone();
            attempt.mark_has_record();
            let append =
                move || reserve.retry_when_full(|| remainder::append_remark(&record, end, unspooled.clone(), &remarks));
            match blocking(append).await {
                Ok(remarked) => {
                    result.log = Some(remarked.end);
                    // A short log has moved to the spool with the remark.
                    short = None;
                    added = Some(remarked);
                }
                Err(error) => tracing::warn!(%error, "cannot add a line to the job's log"),
            }
        }

        self.conclude(attempt, result, short, job).await;
        if let Some(added) = added {
            added.publish(&attempt.log);
            self.roster.mark_ready(attempt);
        }
    }
}

/// Saves the checkpoints of a running job, if it has any.
pub(super) async fn save_periodically(saver: Option<&mut Saver>, watchdog: &OrderSender) -> ! {
    match saver {
        Some(saver) => Box::pin(saver.watch(watchdog)).await,
        None => pending().await,
    }
}

/// Adds the outputs to a result. Missing outputs turn a success into a failure. Any other result keeps its reason, and
/// the log says what is missing.
fn add_outputs(attempt: &Attempt, stored: Result<StoredOutputs, Reason>, result: &mut JobResult) {
    let Some(reason) = &mut result.reason else { return };
    let failure = match stored {
        Ok(stored) => {
            for warning in stored.warnings {
                attempt.remark(&format!("warning: {warning}"));
            }
            result.outputs = stored.digest;
            result.bundle = stored.inline;

            // An interrupted job is not expected to have written all its outputs.
            let is_expected =
                |message: &str| outcome::is_interruption(reason) && message.starts_with("nothing matches");
            let missing = stored.missing.filter(|message| !is_expected(message));
            missing.map(|message| outputs_missing(attempt.masked(&message)))
        }
        Err(failure) => Some(failure),
    };

    match failure {
        Some(failure) if outcome::is_success(reason) => *reason = failure,
        Some(failure) => attempt.remark(&format!("outputs are missing: {}", failure.message)),
        None => {}
    }
}

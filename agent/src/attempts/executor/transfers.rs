//! Transfers an attempt's [files]: the inputs between its intent and its start, the outputs between its exit and its
//! result.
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
    convert::Infallible,
    future::pending,
    ops::Range,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use hodei_proto::{
    requeue,
    v1::{JobFiles, JobResult, LogBatch, Reason, SmallBundle},
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{Executor, SupervisedJob, outcome, plan::Plan};
use crate::{
    attempts::{
        attempt::{Attempt, StopRequest},
        files::{self, Destination, TransferError, outputs::PackedOutputs},
        roster::{CANCELLED_BEFORE_START, DRAINING},
    },
    host::blocking_queue::blocking,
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
struct StoredOutputs {
    digest: String,
    inline: Option<Box<SmallBundle>>,
    /// Why the outputs are incomplete.
    missing: Option<String>,
    warnings: Vec<String>,
}

impl Executor {
    /// Fetches the range `part` of the job's input bundles with [`files::Files::fetch`]. Stops early if the attempt may
    /// no longer start. An error of kind `Withdrawn` is not the job's fault, so the attempt is declined, not failed.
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
        let mut fetch = Box::pin(self.files.fetch(attempt, wanted, task, part, destination, &stop));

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
    ) -> Infallible {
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

            let dir = Arc::clone(&self.dir);
            if let Err(error) = self.disk_queue.run(move || dir.journal().write_intent(&intent)).await {
                tracing::warn!(%error, "cannot record the upload on disk; the next agent process would pack again");
            }
        }
        attempt.set_transfer(None);
    }

    /// Finishes an attempt that declares outputs: writes a preliminary result, uploads the outputs, and reports the
    /// final result.
    pub(super) async fn keep_outputs(
        &self,
        attempt: &Arc<Attempt>,
        mut exit: PreliminaryResult,
        mut job: SupervisedJob,
        packed: Option<PackedOutputs>,
    ) {
        let key = attempt.key;
        let dir = Arc::clone(&self.dir);
        let mask = attempt.mask().cloned();

        let record_exit = move || {
            let keeps_outputs = Outputs::are_kept_after(exit.result.reason.as_ref());
            outcome::add_values(job.values(mask.as_ref()), &mut exit.result);
            if !keeps_outputs {
                job.intent.outputs = None;
                return (exit, job);
            }

            // With this record, the next agent process can resume the upload.
            let write = || dir.journal().write_preliminary_result(key, &exit.result, exit.short.clone());
            if let Err(error) = dir.reserve().retry_when_full(write) {
                tracing::warn!(%error, "cannot write the exit to disk; only the watchdog keeps it");
            }
            (exit, job)
        };
        let (mut exit, job) = self.disk_queue.run(record_exit).await;

        let log_lines = self.save_outputs(attempt, &job.intent, &job.dirs.private, packed, &mut exit.result).await;
        self.conclude_with_remark(attempt, exit, log_lines, Some(job)).await;
    }

    /// Continues an attempt whose outputs an earlier process has not uploaded.
    pub async fn resume_outputs(&self, attempt: Arc<Attempt>, intent: Intent, mut exit: PreliminaryResult) {
        let private = self.dir.work().join(intent.private_dir());
        let remark = self.save_outputs(&attempt, &intent, &private, None, &mut exit.result).await;
        self.conclude_with_remark(&attempt, exit, remark, None).await;
        blocking(move || discard(&private)).await;
    }

    /// Packs and uploads the outputs, and completes the result. Missing outputs turn a success into a failure, while a
    /// failed job keeps its reason. Returns lines to append to the job's log.
    async fn save_outputs(
        &self,
        attempt: &Attempt,
        intent: &Intent,
        private: &Path,
        packed: Option<PackedOutputs>,
        result: &mut JobResult,
    ) -> Option<String> {
        let outputs = intent.outputs.as_ref()?;
        let reason = result.reason.as_mut()?;

        // Messages contain file names, which the job chose and which may contain secrets.
        let masked = |message: String| {
            let mut message = message.into_bytes();
            if let Some(mask) = attempt.mask() {
                mask.apply(&mut message);
            }
            String::from_utf8_lossy(&message).into_owned()
        };
        let missing = |message: String| outputs_missing(masked(message));

        // Store the outputs, unless the machine has rebooted: the job's files were not synced, so they may be damaged.
        let mut remark = String::new();
        let failure = if intent.is_of_this_boot() {
            tokio::select! {
                biased;
                stored = self.store_outputs(attempt, outputs, private, packed) => match stored {
                    Ok(stored) => {
                        for warning in stored.warnings {
                            remark.extend(["hodei: warning: ", &masked(warning), "\n"]);
                        }
                        result.outputs = stored.digest;
                        result.bundle = stored.inline;
                        stored.missing.map(missing)
                    }
                    Err(error) => Some(missing(error.to_string())),
                },
                abort_reason = self.watch_upload(attempt, private) => Some(abort_reason),
            }
        } else {
            Some(outcome::lost("the machine was restarted before the outputs were uploaded"))
        };
        attempt.set_transfer(None);

        match failure {
            Some(failure) if outcome::is_success(reason) => *reason = failure,
            Some(failure) => {
                remark.extend(["hodei: outputs are missing: ", &failure.message, "\n"]);
            }
            None => {}
        }

        let should_append = !remark.is_empty() && !attempt.is_released();
        should_append.then_some(remark)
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
            let packed = PackedOutputs::from(*small);
            let private = attempt.private_dir().unwrap_or(Path::new(""));
            let failure = tokio::select! {
                uploaded = self.files.upload(&attempt, &packed) => {
                    uploaded.err().map(|error| outputs_missing(error.to_string()))
                }
                reason = self.watch_upload(&attempt, private) => Some(reason),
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
    /// process's exit to the cluster. A shutdown of the agent does not abort the upload.
    async fn watch_upload(&self, attempt: &Attempt, private: &Path) -> Reason {
        let mut report_at = Some(Instant::now() + PROCESS_ENDED_DELAY);
        loop {
            sleep(STOP_POLL_INTERVAL).await;
            if attempt.is_released() {
                return outcome::lost("it was released before its outputs were uploaded");
            }

            // A requeued job runs again, so its outputs are not needed. A failed job that was kept for inspection does
            // not run again.
            if let StopRequest::Cancel { reason, .. } = &*attempt.stop_requests().borrow()
                && requeue::is_reason(reason)
                && !interactive::was_kept(private)
            {
                return Reason {
                    kind: "cancelled".to_owned(),
                    exit_code: Some(0),
                    message: reason.clone(),
                    ..Reason::default()
                };
            }

            if report_at.is_some_and(|at| at <= Instant::now()) {
                report_at = None;
                attempt.mark_upload_slow();
                self.roster.mark_changed(attempt);
            }
        }
    }

    /// Like [`Executor::conclude`], but appends `remark` to the log. The remark is sent only after the result is on
    /// disk, because until then recovery would truncate it.
    async fn conclude_with_remark(
        &self,
        attempt: &Arc<Attempt>,
        exit: PreliminaryResult,
        remark: Option<String>,
        job: Option<SupervisedJob>,
    ) {
        let PreliminaryResult { mut result, mut short } = exit;
        let end = result.log.unwrap_or_default();

        // Append the remark only if the end of the log is available, in memory or in the spool.
        let mut added = None;
        if let Some(remark) = remark
            && (short.is_some() || attempt.log.ends_at(end.last_sequence))
        {
            let record = self.dir.attempt_dirs(attempt.key).record;
            let reserve = self.dir.reserve();
            let unspooled = short.clone();
            attempt.mark_has_record();
            let append =
                move || reserve.retry_when_full(|| remainder::append_remark(&record, end, unspooled.clone(), &remark));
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

fn outputs_missing(message: String) -> Reason {
    Reason { kind: "outputs_missing".to_owned(), exit_code: Some(0), message, ..Reason::default() }
}

//! Moves an attempt's [files]: the inputs between its intent and its start, the outputs between its exit and its result.
//!
//! The exit is in the journal before the outputs are packed, and the directory is cleared after the result is there. So the
//! next agent process can [go on](Executor::resume_outputs) from any point. The exit needs no sync of its own: the job's
//! files have none either, so after a crash of the machine they are not trusted.
//!
//! Small outputs are a part of the result, in the journal too. They are uploaded only if the node [asks](Executor::upload_outputs).
//!
//! An upload holds no place. The leader bounds their number, because it counts an attempt until it has the result.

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
    v1::{JobResult, LogBatch, Reason},
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{Executor, Running, outcome, plan::Plan};
use crate::{
    attempts::{
        attempt::{Attempt, Stop},
        files::{self, Trouble, outputs::Packed},
        roster::{DRAINING, UNSTARTED},
    },
    host::blocking_queue::blocking,
    log::rest,
    process::{
        account::Account,
        not_started::{NotStarted, Obstacle},
        terminal::attend,
    },
    store::{
        data_dir::discard,
        intent::{Intent, Outputs},
    },
};

/// How often a transfer checks whether it is still wanted.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// After this time the cluster is told that only the upload is left of the attempt.
const PROCESS_ENDED_DELAY: Duration = Duration::from_secs(1);

/// An attempt whose processes have ended, and whose outputs the cluster does not have yet.
pub struct Exit {
    /// The result, if nothing goes wrong with the outputs.
    pub result: JobResult,
    /// The whole log, if it has no spool.
    pub short: Option<LogBatch>,
}

impl Executor {
    /// Fetches a `part` of the inputs: see [`files::Files::fetch`].
    pub(super) async fn fetch_inputs(
        &self,
        attempt: &Attempt,
        plan: &Plan,
        part: Range<usize>,
        user: Option<&Account>,
        kept: &[PathBuf],
    ) -> Result<(), NotStarted> {
        let stop = CancellationToken::new();
        let none = Default::default();
        let to = (plan.dirs.private.as_path(), user.map(|user| &user.ids), kept);
        let wanted =
            (files::of(&plan.job.spec).unwrap_or(&none), plan.job.spec.env.get("HODEI_TASK_ID").map(String::as_str));
        let mut fetch = Box::pin(self.files.fetch(attempt, wanted, part, to, &stop));
        let fetched = loop {
            tokio::select! {
                fetched = &mut fetch => break fetched,
                () = sleep(STOP_POLL_INTERVAL) => if self.why_not_start(attempt).is_some() {
                    stop.cancel();
                },
            }
        };
        drop(fetch);
        attempt.set_transfer(None);
        let (obstacle, message) = match (self.why_not_start(attempt), fetched) {
            (None, Ok(())) => return Ok(()),
            (Some(why), _) => (Obstacle::Withdrawn, why.to_owned()),
            // The attempt starts again, with a new process.
            (None, Err(Trouble::Kept)) => return Err(NotStarted::closed()),
            (None, Err(Trouble::Refused(why) | Trouble::Damaged(why))) => (Obstacle::NoInput, why),
            (None, Err(why)) => (Obstacle::Withdrawn, format!("cannot fetch the inputs: {why}")),
        };
        Err(NotStarted { obstacle, message })
    }

    /// Why an attempt without a process is to be declined.
    pub(super) fn why_not_start(&self, attempt: &Attempt) -> Option<&'static str> {
        match &*attempt.stops().borrow() {
            _ if self.leases.deadline(attempt.key).is_none() => Some("its lease was over before it started"),
            Stop::Cancel { .. } => Some(UNSTARTED),
            Stop::HandBack { .. } => Some(DRAINING),
            Stop::No => self.roster.is_draining().then_some(DRAINING),
        }
    }

    /// If the job stays after a failure, packs and uploads its outputs as they are when its command ends.
    pub(super) async fn pack_during_stay(
        &self,
        attempt: &Attempt,
        job: &Running,
        packed: &mut Option<Packed>,
    ) -> Infallible {
        if let Some(outputs) = job.intent.outputs.as_ref().filter(|outputs| outputs.stays && outputs.uploaded.is_none())
        {
            Box::pin(async {
                while !attend::was_kept(&job.dirs.private) {
                    sleep(STOP_POLL_INTERVAL).await;
                }
                // Whatever fails here is tried again after the stay.
                *packed = self.files.pack(outputs, &job.dirs.private).await.ok();
                if let Some(packed) = packed
                    && let Ok(digest) = self.files.upload(attempt, packed).await
                {
                    let dir = Arc::clone(&self.dir);
                    let mut intent = job.intent.clone();
                    let mut outputs = outputs.clone();
                    outputs.uploaded = Some((digest, packed.missing.clone()));
                    intent.outputs = Some(outputs);
                    if let Err(error) = self.disk_queue.run(move || dir.journal().intend(&intent)).await {
                        tracing::warn!(%error, "cannot note the upload on disk; the next agent process would pack again");
                    }
                }
                attempt.set_transfer(None);
            })
            .await;
        }
        pending().await
    }

    /// Takes an attempt that declares outputs from its exit to its result.
    pub(super) async fn keep_outputs(
        &self,
        attempt: &Arc<Attempt>,
        mut exit: Exit,
        mut job: Running,
        packed: Option<Packed>,
    ) {
        let key = attempt.key;
        let dir = Arc::clone(&self.dir);
        let mask = attempt.mask().cloned();
        let write = move || {
            let are_kept = Outputs::are_kept_after(exit.result.reason.as_ref());
            outcome::add_values(job.values(mask.as_ref()), &mut exit.result);
            if !are_kept {
                job.intent.outputs = None;
            } else if let Err(error) =
                dir.reserve().retry_when_full(|| dir.journal().exited(key, &exit.result, exit.short.clone()))
            {
                tracing::warn!(%error, "cannot write the exit to disk; only the watchdog keeps it");
            }
            (exit, job)
        };
        let (mut exit, job) = self.disk_queue.run(write).await;
        let remark = self.save(attempt, &job.intent, &job.dirs.private, packed, &mut exit.result).await;
        self.conclude_with_remark(attempt, exit, remark, Some(job)).await;
    }

    /// Continues an attempt whose outputs an earlier process has not uploaded.
    pub async fn resume_outputs(&self, attempt: Arc<Attempt>, intent: Intent, mut exit: Exit) {
        let private = self.dir.work().join(intent.private());
        let remark = self.save(&attempt, &intent, &private, None, &mut exit.result).await;
        self.conclude_with_remark(&attempt, exit, remark, None).await;
        blocking(move || discard(&private)).await;
    }

    /// Packs and uploads the outputs, and completes the result. If they are not all kept, a success becomes a failure. A
    /// failure keeps its reason. Returns what the job's log is to say.
    async fn save(
        &self,
        attempt: &Attempt,
        intent: &Intent,
        private: &Path,
        packed: Option<Packed>,
        result: &mut JobResult,
    ) -> Option<String> {
        let outputs = intent.outputs.as_ref()?;
        let reason = result.reason.as_mut()?;
        // The job has chosen the names of its files.
        let masked = |message: String| {
            let mut message = message.into_bytes();
            attempt.mask().inspect(|mask| mask.apply(&mut message));
            String::from_utf8_lossy(&message).into_owned()
        };
        let missing = |message: String| outputs_missing(masked(message));
        let mut remark = String::new();
        let small = &mut result.bundle;
        let upload = async {
            if let Some(uploaded) = &outputs.uploaded {
                return Ok((uploaded.clone(), Vec::new()));
            }
            let mut packed = match packed {
                Some(packed) => packed,
                None => self.files.pack(outputs, private).await?,
            };
            crate::failpoint!("outputs::before-upload");
            let digest = match self.files.for_result(&packed) {
                Some((digest, bundle)) => {
                    *small = Some(Box::new(bundle));
                    digest
                }
                None => self.files.upload_what_fits(attempt, (outputs, private), &mut packed).await?,
            };
            crate::failpoint!("outputs::before-result");
            Ok::<_, Trouble>(((digest, packed.missing), packed.warnings))
        };
        let failure = if intent.is_of_this_boot() {
            tokio::select! {
                biased;
                uploaded = upload => match uploaded {
                    Ok(((digest, unmatched), warnings)) => {
                        remark.extend(warnings.into_iter().map(|it| format!("hodei: warning: {}\n", masked(it))));
                        result.outputs = digest;
                        unmatched.map(missing)
                    }
                    Err(trouble) => Some(missing(trouble.to_string())),
                },
                reason = self.until_unwanted(attempt, private) => Some(reason),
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
        Some(remark).filter(|remark| !remark.is_empty() && !attempt.is_released())
    }

    /// Uploads the outputs of a result that the node has dropped, and reports it again. The journal keeps the first one.
    pub async fn upload_outputs(&self, attempt: Arc<Attempt>, mut result: JobResult) {
        if let Some(small) = result.bundle.take() {
            let packed = Packed::from(*small);
            let private = attempt.private().unwrap_or(Path::new(""));
            let failure = tokio::select! {
                uploaded = self.files.upload(&attempt, &packed) => uploaded.err().map(|why| outputs_missing(why.to_string())),
                reason = self.until_unwanted(&attempt, private) => Some(reason),
            };
            attempt.set_transfer(None);
            if let Some(failure) = failure {
                result.outputs.clear();
                result.reason = result.reason.map(|reason| if outcome::is_success(&reason) { failure } else { reason });
            }
        }
        attempt.ended(result);
        self.roster.changed(&attempt);
    }

    /// Tells the cluster if the upload lasts. Returns when the upload is to end. An agent that stops goes on as long as it can.
    async fn until_unwanted(&self, attempt: &Attempt, private: &Path) -> Reason {
        let mut tell_at = Some(Instant::now() + PROCESS_ENDED_DELAY);
        loop {
            sleep(STOP_POLL_INTERVAL).await;
            if attempt.is_released() {
                return outcome::lost("it was released before its outputs were uploaded");
            }
            // The job runs again, unless it stayed after its failure: then only the stay ends.
            if let Stop::Cancel { reason, .. } = &*attempt.stops().borrow()
                && requeue::is_reason(reason)
                && !attend::was_kept(private)
            {
                return Reason {
                    kind: "cancelled".to_owned(),
                    exit_code: Some(0),
                    message: reason.clone(),
                    ..Reason::default()
                };
            }
            if tell_at.take_if(|at| *at <= Instant::now()).is_some() {
                attempt.upload_lasts();
                self.roster.changed(attempt);
            }
        }
    }

    /// Like [`Executor::conclude`], with one more line at the end of the log. The line is sent only after the result is on
    /// disk, because the next agent process would cut it off.
    async fn conclude_with_remark(
        &self,
        attempt: &Arc<Attempt>,
        exit: Exit,
        remark: Option<String>,
        job: Option<Running>,
    ) {
        let Exit { mut result, mut short } = exit;
        let end = result.log.unwrap_or_default();
        let mut added = None;
        if let Some(remark) = remark.filter(|_| short.is_some() || attempt.log.ends_at(end.last_sequence)) {
            let record = self.dir.of(attempt.key).record;
            let reserve = self.dir.reserve();
            let unspooled = short.clone();
            attempt.gets_record();
            match blocking(move || reserve.retry_when_full(|| rest::remark(&record, end, unspooled.clone(), &remark)))
                .await
            {
                Ok(remarked) => (result.log, short, added) = (Some(remarked.end), None, Some(remarked)),
                Err(error) => tracing::warn!(%error, "cannot add a line to the job's log"),
            }
        }
        self.conclude(attempt, result, short, job).await;
        if let Some(added) = added {
            added.publish(&attempt.log);
            self.roster.ready(attempt);
        }
    }
}

fn outputs_missing(message: String) -> Reason {
    Reason { kind: "outputs_missing".to_owned(), exit_code: Some(0), message, ..Reason::default() }
}

//! Decides which content of a checkpoint directory is saved, and tells the job's owner if none is.
//!
//! The executor calls [`Saver::watch`] while the job runs, then [`Saver::job_ended`] and [`Saver::finish`].

use std::{convert::Infallible, future::pending, path::Path, sync::Arc, time::Duration};

use hodei_proto::ROUND_ENDED;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

use super::{
    save::Uploader,
    task::{Action, Content, Directory, Processes, SaveError},
};
use crate::{
    attempts::{
        attempt::Attempt,
        files::{Files, TransferError, nodes::Purpose},
    },
    process::terminal::interactive,
    store::checkpoint::{CheckpointDir, FinalContent, Fingerprint},
    watchdog::{
        handle::OrderSender,
        wire::{Cause, JobEnd},
    },
};

const INSPECTION_INTERVAL: Duration = Duration::from_secs(5);
/// How long the job must survive an inspection for the content to be complete.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(10);
/// The longest delay after a failed save.
const RETRY_DELAY: Duration = Duration::from_secs(60);
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// Saves the checkpoints of one attempt. Dropping it cancels a save in progress.
pub struct Saver {
    uploader: Uploader,
    dir: CheckpointDir,
    /// The last new content that an inspection has found.
    latest: Option<Observation>,
    health: watch::Sender<JobHealth>,
    /// The periodic save in progress. It returns what it has saved, or `None` if the content was not complete.
    saving: Option<AbortOnDropHandle<Result<Option<Fingerprint>, SaveError>>>,
    last_save_at: Instant,
    next_save_at: Instant,
    /// Since when the job has been in the way of saves.
    busy_since: Option<Instant>,
    /// Why the last save has failed or is overdue, and when the log said so.
    error: Option<(String, Instant)>,
    /// The error that the cluster has; empty for none.
    reported_error: String,
    /// Whether the log has the warning about another rank's changes, or about a link.
    has_warned: bool,
}

/// Content without writers, and when it was first seen.
#[derive(Clone)]
struct Observation {
    fingerprint: Fingerprint,
    at: Instant,
}

/// The evidence for whether observed content is complete.
#[derive(Clone, Copy)]
struct JobHealth {
    /// The latest time at which the job was running, and had not been told to stop.
    running_at: Instant,
    has_ended: bool,
    has_failed: bool,
}

impl JobHealth {
    fn confirms(&self, observed_at: Instant) -> bool {
        let delay = if self.has_ended && !self.has_failed { Duration::ZERO } else { CONFIRMATION_DELAY };
        observed_at + delay <= self.running_at
    }
}

impl Saver {
    pub fn new(files: &Arc<Files>, attempt: &Arc<Attempt>, private: &Path, dir: &CheckpointDir) -> Self {
        let directory = Directory::new(private, dir, &files.program);
        let now = Instant::now();
        Self {
            uploader: Uploader { files: Arc::clone(files), attempt: Arc::clone(attempt), directory },
            dir: dir.clone(),
            latest: None,
            health: watch::Sender::new(JobHealth { running_at: now, has_ended: false, has_failed: false }),
            saving: None,
            last_save_at: now,
            next_save_at: now,
            busy_since: None,
            error: None,
            reported_error: String::new(),
            has_warned: false,
        }
    }

    /// Inspects the directory and starts the periodic saves. Cancel-safe.
    pub async fn watch(&mut self, watchdog: &OrderSender) -> Infallible {
        while self.dir.may_save || !self.has_warned {
            sleep(INSPECTION_INTERVAL).await;
            if self.saving.as_ref().is_some_and(AbortOnDropHandle::is_finished) {
                self.await_save().await;
            }

            // Ask the watchdog after the inspection. Its answer proves that no signal has interrupted a writer before.
            let inspected = self.uploader.directory.run(Action::Inspect(Processes::Running)).await;
            let inspected_at = Instant::now();
            if !watchdog.is_undisturbed().await || interactive::was_kept(self.uploader.directory.private()) {
                continue;
            }
            self.health.send_modify(|health| health.running_at = inspected_at);

            // The report comes between two saves, which may follow each other without a pause.
            let due = self.handle_inspection(inspected, inspected_at);
            if self.saving.is_none() {
                self.report_error().await;
                if let Some((observation, bytes)) = due {
                    self.start_save(observation, bytes);
                }
            }
        }
        pending().await
    }

    /// Decides which content is complete. `end` is `None` if the watchdog has died. Returns the record with which the
    /// next agent process could [finish](Self::finish).
    pub fn job_ended(&mut self, end: Option<&JobEnd>) -> CheckpointDir {
        self.health.send_modify(|health| {
            health.has_ended = true;
            health.has_failed = end.is_none_or(is_failure);
        });

        let confirmed = self.latest.take().filter(|latest| self.health.borrow().confirms(latest.at));
        self.dir.final_content = match confirmed {
            _ if end.is_some_and(JobEnd::is_clean) => FinalContent::Any,
            Some(latest) => FinalContent::Inspected(latest.fingerprint),
            None => FinalContent::Nothing,
        };
        self.dir.clone()
    }

    /// Completes the save in progress, and saves what the job has left if that is new and complete.
    pub async fn finish(&mut self) {
        self.await_save().await;

        // `Busy` now means that the job has removed the directory, which it may do.
        if let Err(SaveError::Failed(error)) = self.save_final_content().await
            && self.dir.may_save
        {
            self.error = None;
            self.set_error(format!("the last checkpoint was not saved: {error}"));
        }
        self.report_error().await;
    }

    async fn save_final_content(&mut self) -> Result<(), SaveError> {
        let content = self.uploader.directory.run(Action::Inspect(Processes::Absent)).await?;
        if !self.should_save(&content) {
            return Ok(());
        }

        let is_complete = match &self.dir.final_content {
            FinalContent::Nothing => false,
            FinalContent::Inspected(fingerprint) => *fingerprint == content.fingerprint,
            FinalContent::Any => true,
        };
        if !is_complete {
            let cause = "a program of the job did not exit with 0, or was killed";
            let path = &self.dir.path;
            let remark = format!("the last changes of {path} are not saved, because they may be incomplete: {cause}");
            self.uploader.attempt.remark(&remark);
            return Ok(());
        }

        let packed = self.uploader.pack(Processes::Absent, content.bytes).await?;
        self.uploader.store(&packed, Purpose::FinalCheckpoint).await?;
        self.mark_saved(packed.fingerprint);
        Ok(())
    }

    /// Returns the content and its size if it is time to save it.
    fn handle_inspection(&mut self, inspected: Result<Content, SaveError>, at: Instant) -> Option<(Observation, u64)> {
        let content = match inspected {
            Ok(content) if content.files == 0 => Err(SaveError::Busy(format!("{} is empty", self.dir.path))),
            inspected => inspected,
        };
        let content = match content {
            Ok(content) => content,
            Err(error) => {
                self.handle_error(error);
                return None;
            }
        };

        if !self.should_save(&content) {
            self.busy_since = None;
            self.error = None;
            return None;
        }

        let unchanged = self.latest.take().filter(|latest| latest.fingerprint == content.fingerprint);
        let observation = unchanged.unwrap_or(Observation { fingerprint: content.fingerprint, at });
        self.latest = Some(observation.clone());
        if at < self.next_save_at {
            self.busy_since = None;
            return None;
        }
        Some((observation, content.bytes))
    }

    /// Whether the content is new, not empty, and this attempt's to save. Warns of what a save would leave out.
    fn should_save(&mut self, content: &Content) -> bool {
        if content.files == 0 || self.dir.known.as_ref() == Some(&content.fingerprint) {
            return false;
        }

        if !self.dir.may_save {
            self.warn_once(&format!(
                "this rank has changed {}, but only rank 0's checkpoints are saved",
                self.dir.path
            ));
        } else if let Some(link) = &content.dangling_link {
            self.warn_once(&format!("the link {link} is saved without its target, which is not in {}", self.dir.path));
        }
        self.dir.may_save
    }

    fn start_save(&mut self, observation: Observation, bytes: u64) {
        let save = save_if_confirmed(self.uploader.clone(), observation, bytes, self.health.subscribe());
        self.saving = Some(AbortOnDropHandle::new(tokio::spawn(save.in_current_span())));
        self.last_save_at = Instant::now();
    }

    /// Waits for the save in progress, if there is one, and schedules the next.
    async fn await_save(&mut self) {
        let Some(saving) = self.saving.take() else { return };
        match saving.await.unwrap_or_else(|error| Err(TransferError::Transient(error.to_string()).into())) {
            Ok(Some(fingerprint)) => {
                self.next_save_at = self.last_save_at + self.dir.interval;
                self.mark_saved(fingerprint);
            }
            Ok(None) => {}
            Err(error) => {
                if matches!(error, SaveError::Failed(_)) {
                    self.next_save_at = Instant::now() + self.dir.interval.min(RETRY_DELAY);
                }
                self.handle_error(error);
            }
        }
    }

    fn mark_saved(&mut self, fingerprint: Fingerprint) {
        tracing::info!("saved a checkpoint");
        self.dir.known = Some(fingerprint);
        self.busy_since = None;

        // The save has cleared the cluster's error.
        self.reported_error.clear();
        if self.error.take().is_some() {
            self.uploader.attempt.remark("a checkpoint is saved now");
        }
    }

    fn handle_error(&mut self, error: SaveError) {
        match error {
            _ if !self.dir.may_save => {}
            SaveError::Failed(error) => self.set_error(format!("cannot save a checkpoint: {error}")),
            SaveError::Busy(cause) => {
                if self.busy_since.get_or_insert_with(Instant::now).elapsed() >= self.dir.interval {
                    self.set_error(format!("a checkpoint is overdue: {cause}"));
                }
            }
        }
    }

    /// An error replaces another at most once in an interval, because each inspection may name another file.
    fn set_error(&mut self, message: String) {
        let is_news = |(last, at): &(String, Instant)| *last != message && at.elapsed() >= self.dir.interval;
        if self.error.as_ref().is_none_or(is_news) {
            self.uploader.attempt.remark(&format!("warning: {message}"));
            self.error = Some((message, Instant::now()));
        }
    }

    /// Tells the cluster if the error has changed. After a failure, the next inspection tries again.
    async fn report_error(&mut self) {
        let error = self.error.as_ref().map(|(message, _)| message.clone()).unwrap_or_default();
        if error != self.reported_error
            && let Ok(Ok(())) = timeout(REPORT_TIMEOUT, self.uploader.report(&error)).await
        {
            self.reported_error = error;
        }
    }

    fn warn_once(&mut self, message: &str) {
        if !std::mem::replace(&mut self.has_warned, true) {
            self.uploader.attempt.remark(&format!("warning: {message}"));
        }
    }
}

/// A periodic save. It packs at once, before the job changes the files, and uploads once they prove to be complete.
async fn save_if_confirmed(
    uploader: Uploader,
    inspected: Observation,
    bytes: u64,
    mut health: watch::Receiver<JobHealth>,
) -> Result<Option<Fingerprint>, SaveError> {
    let packed = uploader.pack(Processes::Running, bytes).await?;
    let observed_at = if packed.fingerprint == inspected.fingerprint { inspected.at } else { Instant::now() };

    let is_decided = |health: &JobHealth| health.has_ended || health.confirms(observed_at);
    let is_complete = health.wait_for(is_decided).await.is_ok_and(|health| health.confirms(observed_at));
    if !is_complete {
        return Ok(None);
    }

    uploader.store(&packed, Purpose::PeriodicCheckpoint).await?;
    Ok(Some(packed.fingerprint))
}

/// Whether a writer may have died in the seconds before this end.
fn is_failure(end: &JobEnd) -> bool {
    let was_stopped = match &end.cause {
        // Another rank may have failed, and taken this rank's writer with it.
        Cause::Cancelled(reason) => reason != ROUND_ENDED,
        Cause::Timeout | Cause::HandedBack | Cause::GuardianDied => true,
        Cause::Exited | Cause::LeaseLost => false,
    };
    end.out_of_memory || !(was_stopped || end.status().success())
}

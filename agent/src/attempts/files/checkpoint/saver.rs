//! Saves the checkpoints of one attempt: periodically, before a stop, and at its end.
//!
//! The executor calls [`Saver::watch`] while the job runs, then [`Saver::job_ended`] and [`Saver::finish`]. A checkpoint
//! of a running job passes three stages, each of which holds at most one:
//!
//! ```text
//! capturing ──► captured ── the job survives ten seconds, or is stopped ──► uploading
//! ```
//!
//! The delay is needed because a writer that has crashed also leaves closed files.

use std::{future::pending, path::Path, sync::Arc, time::Duration};

use hodei_proto::v1::{CheckpointKind, CheckpointOrigin};
use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;
use tracing::Instrument as _;

use super::{
    activity::Activity,
    failures::Failures,
    save::{PackedCheckpoint, Uploader},
    schedule::{self, Demand, MAX_QUIET_WAIT, Schedule},
    task::{Content, Helper, Processes, SaveError},
};
use crate::{
    attempts::{
        attempt::Attempt,
        files::{Files, TransferError, task::truncated},
    },
    host::{clock::BootTime, shortage::ShortageRetry},
    process::terminal::interactive,
    store::checkpoint::{CheckpointDir, FinalContent, Fingerprint},
    watchdog::{
        handle::{JobStatus, OrderSender},
        wire::{JobEnd, Order},
    },
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Replaces [`POLL_INTERVAL`] while a stop waits for its checkpoint.
const STOP_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The time between two inspections if no file is unfinished and no checkpoint waits. Otherwise each poll inspects.
const IDLE_INSPECTION_INTERVAL: Duration = Duration::from_secs(5);
/// How long the job must survive content for it to count.
const CONFIRMATION_DELAY: Duration = Duration::from_secs(10);
/// How many inodes of logs fit into an order.
const MAX_LOGS: usize = 512;
const HOW_TO_RESUME: &str = "; `job retry --resume unconfirmed` continues from it";

/// Dropping it cancels the saves in progress.
pub struct Saver {
    uploader: Uploader,
    dir: CheckpointDir,
    activity: Activity,
    schedule: Schedule,
    failures: Failures,
    health: JobHealth,
    inspect_at: BootTime,
    /// The content of the last inspection, and since when it has had no unfinished file.
    observed: Option<(Fingerprint, BootTime)>,
    /// The newest content that is captured, uploading or known.
    taken: Option<Fingerprint>,
    capturing: Option<AbortOnDropHandle<Result<PackedCheckpoint, SaveError>>>,
    /// With the time since which the job has had this content.
    captured: Option<(PackedCheckpoint, BootTime)>,
    uploading: Option<AbortOnDropHandle<Result<Fingerprint, SaveError>>>,
    /// Whether the stop needs no further checkpoint.
    is_ready_to_stop: bool,
    /// The logs that the watchdog knows.
    sent_logs: Vec<u64>,
    /// Whether the log has the warning about another rank's changes, or about a link.
    has_warned: bool,
}

/// The evidence for whether captured content counts.
#[derive(Clone, Copy)]
struct JobHealth {
    /// The latest time at which the job was running, and had not had a signal.
    running_at: BootTime,
    /// Whether Hodei stops the job, or the job has ended without a failure.
    is_ending_well: bool,
}

impl JobHealth {
    fn confirms(self, content_since: BootTime) -> bool {
        if self.is_ending_well { content_since <= self.running_at } else { self.has_survived(content_since) }
    }

    fn has_survived(self, content_since: BootTime) -> bool {
        content_since.plus(CONFIRMATION_DELAY) <= self.running_at
    }
}

impl Saver {
    pub fn new(files: &Arc<Files>, attempt: &Arc<Attempt>, private: &Path, dir: &CheckpointDir) -> Self {
        let helper = Helper::new(private, dir, &files.program);
        let uploader = Uploader::new(files, attempt, helper);
        Self {
            failures: Failures::new(uploader.clone(), dir.interval),
            uploader,
            dir: dir.clone(),
            activity: Activity::default(),
            schedule: Schedule::new(dir.interval),
            health: JobHealth { running_at: BootTime::default(), is_ending_well: false },
            inspect_at: BootTime::now().plus(POLL_INTERVAL),
            observed: None,
            taken: dir.known.clone(),
            capturing: None,
            captured: None,
            uploading: None,
            is_ready_to_stop: false,
            sent_logs: Vec::new(),
            has_warned: false,
        }
    }

    /// Takes the checkpoints of the running job. Cancel-safe.
    pub async fn watch(&mut self, watchdog: &OrderSender) -> ! {
        let mut stops = self.uploader.attempt.stop_requests();
        let mut status = JobStatus::Running;

        while self.dir.may_save || !self.has_warned {
            let interval = if status == JobStatus::AboutToStop { STOP_POLL_INTERVAL } else { POLL_INTERVAL };
            tokio::select! {
                () = sleep(interval) => {}
                Ok(()) = stops.changed() => {}
            }

            // A job that is kept for inspection has failed, and its user may change the files.
            if interactive::was_kept(self.uploader.helper.private()) {
                watchdog.send(&Order::Proceed);
            } else {
                status = self.poll(watchdog).await;
            }
        }
        pending().await
    }

    async fn poll(&mut self, watchdog: &OrderSender) -> JobStatus {
        if self.capturing.as_ref().is_some_and(AbortOnDropHandle::is_finished) {
            self.await_capture().await;
        }
        if self.uploading.as_ref().is_some_and(AbortOnDropHandle::is_finished) {
            self.await_upload().await;
        }

        let mut status = self.probe(watchdog).await;
        let needs_checkpoint = status == JobStatus::AboutToStop && !self.is_ready_to_stop && self.capturing.is_none();
        if needs_checkpoint || BootTime::now() >= self.inspect_at {
            let inspected = self.inspect(watchdog).await;

            // Ask the watchdog again. Its answer proves that no signal has interrupted a writer before the inspection.
            status = self.probe(watchdog).await;
            if status != JobStatus::Disturbed {
                self.handle_inspection(inspected, status, watchdog);
            }
            let is_idle = self.activity.unfinished().is_none() && !self.schedule.is_waiting();
            self.inspect_at = BootTime::now().plus(if is_idle { IDLE_INSPECTION_INTERVAL } else { Duration::ZERO });
        }

        if status == JobStatus::AboutToStop && self.is_ready_to_stop {
            watchdog.send(&Order::Proceed);
        }

        // The report comes between two uploads, which may follow each other without a pause.
        if self.uploading.is_none() && status == JobStatus::Running {
            self.failures.report().await;
        }
        self.upload_if_confirmed();
        status
    }

    async fn probe(&mut self, watchdog: &OrderSender) -> JobStatus {
        let asked_at = BootTime::now();
        let status = watchdog.probe().await;
        if status != JobStatus::Disturbed {
            self.health = JobHealth { running_at: asked_at, is_ending_well: status == JobStatus::AboutToStop };
        }
        status
    }

    /// Updates the activity, and tells the watchdog which files are logs.
    async fn inspect(&mut self, watchdog: &OrderSender) -> Result<Content, SaveError> {
        let (content, activity) = self.uploader.helper.inspect(Processes::Running, self.activity.clone()).await?;
        self.activity = activity;

        let logs: Vec<u64> = self.activity.logs().take(MAX_LOGS).collect();
        if logs != self.sent_logs {
            watchdog.send(&Order::Logs(logs.clone()));
            self.sent_logs = logs;
        }

        let unchanged = self.observed.take().filter(|(fingerprint, _)| *fingerprint == content.fingerprint);
        if self.activity.unfinished().is_none() {
            self.observed = unchanged.or_else(|| Some((content.fingerprint.clone(), BootTime::now())));
        }
        Ok(content)
    }

    /// Starts a capture if one is due.
    fn handle_inspection(&mut self, inspected: Result<Content, SaveError>, status: JobStatus, watchdog: &OrderSender) {
        let is_stopping = status == JobStatus::AboutToStop;
        if self.capturing.is_some() || (is_stopping && self.is_ready_to_stop) {
            return;
        }
        let Some(content) = self.new_content(inspected) else {
            self.schedule.nothing_is_new();
            self.is_ready_to_stop = is_stopping;
            return;
        };

        let now = BootTime::now();
        let demand = if is_stopping {
            schedule::is_quiet(&self.activity, now).then_some(Demand::Quiet)
        } else if self.captured.is_none() && self.uploading.is_none() {
            self.schedule.demand(&self.activity, now)
        } else {
            None
        };

        match (demand, self.activity.unfinished()) {
            (Some(demand), _) => {
                let pause = watchdog.open_pause().ok();
                let capture = self.uploader.clone().capture(self.activity.clone(), demand, pause, content.bytes);
                self.capturing = Some(AbortOnDropHandle::new(tokio::spawn(capture.in_current_span())));
            }
            (None, Some(path)) if self.schedule.is_waiting() => {
                let cause = format!("{} is open for writing", truncated(path.to_owned()));
                self.failures.record_wait(&cause, MAX_QUIET_WAIT);
            }
            (None, _) if self.schedule.is_waiting() => {}
            (None, _) => self.failures.end_wait(),
        }
    }

    /// The inspected content if it is to be saved. Otherwise records why it is not.
    fn new_content(&mut self, inspected: Result<Content, SaveError>) -> Option<Content> {
        match inspected {
            Ok(content) if self.should_save(&content) => return Some(content),
            _ if !self.dir.may_save => {}
            Ok(content) if content.files == 0 => {
                let state = if self.dir.is_whole_directory() { "has no new files" } else { "is empty" };
                self.failures.record_wait(&format!("{} {state}", self.dir.name()), Duration::ZERO);
            }
            Ok(_) if self.taken == self.dir.known => self.failures.clear(),
            Ok(_) => {}
            Err(SaveError::Busy(cause)) => self.failures.record_wait(&cause, Duration::ZERO),
            Err(error) => self.failures.record(error),
        }
        None
    }

    /// Whether the content is new, not empty, and this attempt's to save. Warns of what a save would leave out.
    fn should_save(&mut self, content: &Content) -> bool {
        if content.files == 0 || self.taken.as_ref() == Some(&content.fingerprint) {
            return false;
        }

        let name = self.dir.name();
        if !self.dir.may_save {
            self.warn_once(&format!("this rank has changed {name}, but only rank 0's checkpoints are saved"));
        } else if let Some(link) = &content.dangling_link {
            self.warn_once(&format!("the link {link} is saved without its target, which is not in {name}"));
        }
        self.dir.may_save
    }

    async fn await_capture(&mut self) {
        let Some(capturing) = self.capturing.take() else { return };
        let packed = match join(capturing).await {
            Ok(packed) => packed,
            Err(error) => {
                self.is_ready_to_stop = self.health.is_ending_well && matches!(error, SaveError::Failed(_));
                return self.handle_error(error);
            }
        };

        let instant = packed.instant.expect("a capture has an instant");
        let observed = self.observed.as_ref().filter(|(fingerprint, _)| *fingerprint == packed.fingerprint);
        let since = observed.map_or(instant.at, |(_, since)| instant.at.min(*since));
        self.schedule.taken(instant.at, instant.was_quiet);
        self.is_ready_to_stop = self.health.is_ending_well && instant.was_quiet;
        self.taken = Some(packed.fingerprint.clone());
        self.captured = Some((packed, since));
    }

    fn upload_if_confirmed(&mut self) {
        let may_upload = self.uploading.is_none();
        let Some((packed, _)) = self.captured.take_if(|(_, since)| may_upload && self.health.confirms(*since)) else {
            return;
        };

        let uploader = self.uploader.clone();
        let upload = async move {
            uploader.store(&packed, CheckpointKind::Closed, CheckpointOrigin::Running).await?;
            Ok(packed.fingerprint)
        };
        self.uploading = Some(AbortOnDropHandle::new(tokio::spawn(upload.in_current_span())));
    }

    async fn await_upload(&mut self) {
        let Some(uploading) = self.uploading.take() else { return };
        match join(uploading).await {
            Ok(fingerprint) => self.mark_saved(fingerprint),
            Err(error) => {
                if self.captured.is_none() {
                    self.taken.clone_from(&self.dir.known);
                }
                self.handle_error(error);
            }
        }
    }

    fn mark_saved(&mut self, fingerprint: Fingerprint) {
        tracing::info!("saved a checkpoint");
        self.dir.known = Some(fingerprint);
        self.failures.record_save();
    }

    fn handle_error(&mut self, error: SaveError) {
        if matches!(error, SaveError::Failed(_)) {
            self.schedule.failed(BootTime::now());
        }
        self.failures.record(error);
    }

    /// Decides how far the job's final content counts. `end` is `None` if the watchdog has died. Returns the record with
    /// which the next agent process could [finish](Self::finish).
    pub fn job_ended(&mut self, end: Option<&JobEnd>) -> CheckpointDir {
        self.dir.record_end(end);
        self.health.is_ending_well = !self.dir.has_failed;
        self.dir.clone()
    }

    /// Completes the saves in progress, and saves what the job has left if that is new.
    pub async fn finish(&mut self) {
        // Two captures may be pending if the job was stopped.
        self.await_upload().await;
        self.upload_if_confirmed();
        self.await_capture().await;
        self.await_upload().await;
        self.upload_if_confirmed();
        self.await_upload().await;
        self.captured = None;
        self.taken.clone_from(&self.dir.known);

        let retry = ShortageRetry::start();
        let mut saved = self.save_final_content().await;
        while matches!(saved, Err(SaveError::Failed(TransferError::Shortage(_)))) && retry.back_off().await {
            saved = self.save_final_content().await;
        }

        // `Busy` now means that the job has removed the directory, which it may do.
        if let Err(SaveError::Failed(error)) = saved
            && self.dir.may_save
        {
            self.failures.record_final(format!("the last checkpoint was not saved: {error}"));
        }
        self.failures.report().await;
    }

    async fn save_final_content(&mut self) -> Result<(), SaveError> {
        let (content, activity) = self.uploader.helper.inspect(Processes::Absent, self.activity.clone()).await?;
        if !self.should_save(&content) {
            return Ok(());
        }

        // Content that the job has survived counts as if a checkpoint had been due then.
        let counts = match &self.dir.final_content {
            _ if self.health.has_survived(activity.changed_at) => true,
            FinalContent::Complete => true,
            FinalContent::Inspected(fingerprint) => *fingerprint == content.fingerprint,
            FinalContent::Unconfirmed => false,
        };
        let kind = if counts { CheckpointKind::Closed } else { CheckpointKind::Unconfirmed };
        let origin = if self.dir.has_failed { CheckpointOrigin::Failure } else { CheckpointOrigin::End };

        let doubt = format!("the last changes of {} may be incomplete", self.dir.name());
        if kind == CheckpointKind::Unconfirmed && !self.dir.keeps_unconfirmed {
            self.uploader.attempt.remark(&format!("{doubt}, so they are not saved"));
            return Ok(());
        }

        let mut packed = self.uploader.pack(content.bytes).await?;
        let mut stored = self.uploader.store(&packed, kind, origin).await;
        if stored == Err(TransferError::PartsLost) {
            // No later save follows, so pack the lost parts at once.
            drop(packed);
            packed = self.uploader.pack(content.bytes).await?;
            stored = self.uploader.store(&packed, kind, origin).await;
        }
        stored?;

        if kind == CheckpointKind::Unconfirmed {
            self.uploader
                .attempt
                .remark(&format!("{doubt}, so they are kept as an unconfirmed checkpoint{HOW_TO_RESUME}"));
        } else {
            self.mark_saved(packed.fingerprint);
        }
        Ok(())
    }

    fn warn_once(&mut self, message: &str) {
        if !std::mem::replace(&mut self.has_warned, true) {
            self.uploader.attempt.remark(&format!("warning: {message}"));
        }
    }
}

async fn join<T>(task: AbortOnDropHandle<Result<T, SaveError>>) -> Result<T, SaveError> {
    task.await.unwrap_or_else(|error| Err(TransferError::Transient(error.to_string()).into()))
}

//! The leader's loop that archives ended jobs in batches. It also archives the bundles that users have uploaded for
//! work that has not finished yet.
//!
//! The archive mark in the state advances only past jobs whose objects were verified by reading them back. So a new
//! leader repeats at most part of a batch.

use std::{
    collections::HashSet,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, stream};
use hodei_logs::{bundles::Bundles, hub::Hub};
use hodei_raft::{Handle, Leadership};
use hodei_state::{
    State,
    command::Command,
    extensions::Extensions,
    files::{BundleInfo, Digest, FILES_LEVEL},
    ids::{JobId, Millis},
    outcome::Outcome,
};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{
    Archive,
    batch::{Batch, Interruption, MembersByArray, SharedProgress},
    expiry, recording,
};
use crate::{error, leader::while_leading, members::peers::warnings::Warnings};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_DELAY: Duration = Duration::from_secs(15);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often followers check the store, and the leader scans for new uploads.
const STORE_CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// How long a log or a bundle that cannot be read holds up the archive.
const UNREADABLE_TIMEOUT: Duration = Duration::from_secs(3_600);
/// How often the `.used` markers, which keep referenced objects from expiring, are rewritten. This must be far shorter
/// than [`expiry::REFERENCE_GRACE_PERIOD_MS`].
const MARKER_INTERVAL: Duration = Duration::from_secs(12 * 3_600);
/// How long the ended tasks of a running array wait to be archived, so that more tasks can go into the same object.
const GATHER_DELAY_MS: u64 = 300_000;
const MAX_BATCH_JOBS: usize = 1_024;
const PARALLEL_JOBS: usize = 16;
/// Packs are written once this many bytes are buffered for them.
const MAX_UNPACKED_BYTES: usize = 3 << 20;
/// The maximum number of bundles from [`LeaderTerm::uploads`] that one batch writes.
const MAX_BATCH_UPLOADS: usize = 16;

/// A job's end time and id. Jobs are archived in this order.
type Position = (Millis, JobId);
const START: Position = (Millis(0), JobId(0));

pub struct Archiver {
    pub handle: Handle,
    /// `None`: this node has no archive.
    pub archive: Option<Archive>,
    pub hub: Hub,
    pub bundles: Bundles,
    pub warnings: Arc<Warnings>,
}

impl Archiver {
    /// Archives while this node leads, and watches the store while it does not, until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        let Some(archive) = &self.archive else {
            return while_leading(&self.handle, &stop, |term| self.clear_unused_mark(term), || ()).await;
        };

        let resign = || archive.0.status.lock().delete_error = None;
        let leading = while_leading(&self.handle, &stop, |term| self.lead(archive, term).boxed(), resign);
        tokio::join!(leading, stop.run_until_cancelled(self.watch_store(archive)));
    }

    async fn lead(&self, archive: &Archive, term: u64) {
        let term = LeaderTerm {
            archiver: self,
            archive,
            term,
            unreadable_since: None,
            marked_since: Instant::now(),
            marked_uploads: HashSet::new(),
            marked_jobs: HashSet::new(),
            uploads: Vec::new(),
            next_upload_scan: Instant::now(),
        };
        tokio::join!(term.run(), expiry::run(archive, &self.handle));
    }

    /// Checks the store periodically, because a follower must be able to read the archive and to take over as leader.
    async fn watch_store(&self, archive: &Archive) {
        loop {
            sleep(STORE_CHECK_INTERVAL).await;
            let through = self.handle.inspect(|state| archived_through(state, archive));
            let read = archive.ledger(through > Some(START)).await;
            if !matches!(*self.handle.leadership().borrow(), Leadership::Leading { .. }) {
                archive.record_failure(read.err().map(|status| status.message().to_owned()));
            }
        }
    }

    /// Deletes the archive mark once no node has an archive configured, so that retention stops waiting for it.
    async fn clear_unused_mark(&self, term: u64) {
        loop {
            // Sleeping first gives the other nodes time to report their settings.
            sleep(STORE_CHECK_INTERVAL).await;
            let is_unused = self.warnings.archive_settings(self.handle.node_id()).iter().all(|(_, hash)| *hash == 0);
            if is_unused
                && self.handle.inspect(|state| state.archive_mark().is_some())
                && let Err(status) = self.mark(term, 0, START).await
            {
                tracing::debug!(%status, "cannot delete the mark of the archive yet");
            }
        }
    }

    /// Commits the archive mark: all jobs up to `through` are in the store whose location has the hash `place`.
    async fn mark(&self, term: u64, place: u64, through: Position) -> Result<(), Status> {
        let command = Command::MarkArchived { place, through, extensions: Extensions::default() };
        let outcomes = self.handle.propose_in_term(term, vec![command], self.handle.deadline(PROPOSE_TIMEOUT)).await;
        match outcomes.map_err(error::propose)?.first() {
            Some(Outcome::Refused(refusal)) => Err(error::refusal(refusal)),
            _ => Ok(()),
        }
    }
}

/// The position of the last archived job; `None` if the state has no mark, or the mark is for a different store.
fn archived_through(state: &State, archive: &Archive) -> Option<Position> {
    state.archive_mark().filter(|mark| mark.location_id == archive.0.config.place_id()).map(|mark| mark.through)
}

/// The jobs of the next batch. Empty while it is worth waiting for more tasks of a running array to share their pack.
fn due_jobs(state: &State, through: Position, now: Millis, is_urgent: bool) -> Vec<Position> {
    let ended = state.ended_after(through).take(MAX_BATCH_JOBS);
    let jobs: Vec<_> = ended.filter_map(|job| Some((job.finished_at?, job.id))).collect();

    let is_running = |array: JobId| state.job(array).is_some_and(|array| !array.state.is_terminal());
    let may_grow = jobs.len() < MAX_BATCH_JOBS && jobs.first().is_some_and(|(end, _)| now < end.plus(GATHER_DELAY_MS));
    let awaits_more_tasks =
        may_grow && jobs.iter().any(|(_, job)| state.task(*job).is_some_and(|(array, _)| is_running(array)));
    if awaits_more_tasks && !is_urgent { Vec::new() } else { jobs }
}

/// The archiver's state for one term of leadership.
struct LeaderTerm<'a> {
    archiver: &'a Archiver,
    archive: &'a Archive,
    term: u64,
    /// When batches began to fail because of an unreadable log or bundle. `None` if they do not fail for that reason.
    unreadable_since: Option<Instant>,
    /// When the two sets below were last cleared. They hold the bundles and jobs whose `.used` markers need no renewal,
    /// so clearing them causes the markers to be rewritten.
    marked_since: Instant,
    marked_uploads: HashSet<Digest>,
    marked_jobs: HashSet<JobId>,
    /// Bundles that users have uploaded for unfinished work, and that are still to be archived.
    uploads: Vec<BundleInfo>,
    next_upload_scan: Instant,
}

impl<'a> LeaderTerm<'a> {
    async fn run(mut self) {
        let flushes = &self.archive.0.flushes;
        loop {
            let flush = flushes.pending();
            let failure = match self.step().await {
                Ok(()) | Err(Interruption::AlreadyArchived) => None,
                Err(Interruption::Failed(status)) => Some(status.message().to_owned()),
                Err(Interruption::Unreadable(reason)) => {
                    self.unreadable_since.get_or_insert_with(Instant::now);
                    Some(reason)
                }
            };
            let has_failed = failure.is_some();
            self.archive.record_failure(failure);
            *self.archiver.warnings.archive_fails_since.lock() = self.archive.status().failure.map(|(_, since)| since);

            if let Some(number) = flush {
                flushes.mark_served(number);
            }
            if has_failed {
                flushes.sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Writes the next batch if one is due, and then sleeps unless there is a backlog.
    async fn step(&mut self) -> Result<(), Interruption> {
        let handle = &self.archiver.handle;
        let state = handle.view().state;
        let now = handle.next_stamp().unwrap_or_default();

        if state.feature_level() < FILES_LEVEL {
            sleep(POLL_INTERVAL).await;
            return Ok(());
        }

        // If the state has no archive mark yet, commit one before using the store. Retention then keeps unarchived jobs
        // even if the store never answers.
        let Some(through) = archived_through(&state, self.archive) else { return Ok(self.mark(START).await?) };

        if self.marked_since.elapsed() > MARKER_INTERVAL {
            self.marked_since = Instant::now();
            self.marked_uploads = HashSet::new();
            self.marked_jobs = HashSet::new();
        }

        // Jobs are removed only after they are archived. So do not wait for a larger batch if a user wants to remove a
        // job, or if the nodes are short of memory or disk space.
        let is_urgent = self.archive.0.flushes.pending().is_some()
            || handle.full().is_some()
            || self.archiver.warnings.pressures(handle.node_id()).values().any(Option::is_some);
        let mut jobs = due_jobs(&state, through, now, is_urgent);
        let is_batch_full = jobs.len() == MAX_BATCH_JOBS;

        // Leave out jobs that ended at the state's stamp (the time of the last log entry). A job with a lower id may
        // still end in the same millisecond, and the archive mark would already be past that job.
        let has_deferred_jobs = jobs.last().is_some_and(|(end, _)| *end >= state.stamp());
        jobs.retain(|(end, _)| *end < state.stamp());

        // Write the batch. Now and then, also scan the state for uploaded bundles that are not archived yet.
        let is_scan_due = self.uploads.is_empty() && self.next_upload_scan <= Instant::now();
        if is_scan_due || !jobs.is_empty() || !self.uploads.is_empty() {
            let has_archived_before = through > START;
            self.archive.update_ledger(has_archived_before, |_| ()).await?;
            if state.is_private() {
                self.archive.restrict_access().await?;
            }

            let batch = self.batch(state, now);
            if is_scan_due {
                let new = batch.state.used_uploads().filter(|info| !self.marked_uploads.contains(&info.digest));
                self.uploads = new.collect();
                self.next_upload_scan = Instant::now() + STORE_CHECK_INTERVAL;
            }
            self.write_uploads(&batch).await?;
            self.write_jobs(&batch, &jobs).await?;
        }

        let has_backlog = is_batch_full && !jobs.is_empty();
        if !has_backlog {
            self.archive.0.flushes.sleep(POLL_INTERVAL).await;
        }
        if has_deferred_jobs && jobs.is_empty() {
            // Commit the unchanged mark. Any log entry advances the stamp, so the next step can take the deferred jobs.
            self.mark(through).await?;
        }
        Ok(())
    }

    fn batch(&self, state: State, now: Millis) -> Batch<'a> {
        let Archiver { handle, hub, bundles, .. } = self.archiver;
        let accepts_losses = self.unreadable_since.is_some_and(|since| since.elapsed() > UNREADABLE_TIMEOUT);
        Batch {
            archive: self.archive,
            handle,
            hub,
            bundles,
            state,
            now,
            accepts_losses,
            progress: SharedProgress::default(),
        }
    }

    /// Writes some of the pending uploads. An unreadable upload is skipped and not counted as lost, because it is
    /// retried by the next scan and when its job ends.
    async fn write_uploads(&mut self, batch: &Batch<'_>) -> Result<(), Status> {
        for info in self.uploads.split_off(self.uploads.len().saturating_sub(MAX_BATCH_UPLOADS)) {
            match batch.write_bundle(info).await {
                Ok(true) => {
                    self.marked_uploads.insert(info.digest);
                }
                Err(Interruption::Failed(status)) => return Err(status),
                Ok(false) | Err(_) => {}
            }
        }

        batch.progress.losses.store(0, Relaxed);
        Ok(())
    }

    /// Archives what `jobs` refer to: writes their uploaded bundles, and renews the `.used` markers of the earlier jobs
    /// whose outputs they have used.
    async fn write_references(&mut self, batch: &Batch<'_>, jobs: &[JobId]) -> Result<(), Interruption> {
        let state = &batch.state;
        let owners: HashSet<_> = jobs.iter().map(|job| state.task(*job).map_or(*job, |(array, _)| array)).collect();
        for owner in owners {
            let files = state.job_files(owner).unwrap_or_default();
            for digest in &files.bundles {
                if let Some(info) = state.bundle(digest).map(|bundle| bundle.info)
                    && !self.marked_uploads.contains(digest)
                {
                    batch.write_bundle(info).await?;
                    self.marked_uploads.insert(*digest);
                }
            }

            let retried = state.array(owner).and_then(|_| state.job(owner)?.retry_of.as_deref().copied());
            let earlier: Vec<_> = files.inputs.iter().map(|input| input.job).chain(retried).collect();
            for job in earlier {
                if !self.marked_jobs.contains(&job) {
                    batch.mark_used(&self.archive.keys().job(job)).await?;
                    self.marked_jobs.insert(job);
                }
            }
        }
        Ok(())
    }

    /// Writes the jobs, and advances the mark up to the first job that cannot be written.
    async fn write_jobs(&mut self, batch: &Batch<'_>, jobs: &[Position]) -> Result<(), Interruption> {
        if jobs.is_empty() {
            return Ok(());
        }

        let ids: Vec<_> = jobs.iter().map(|(_, job)| *job).collect();
        self.write_references(batch, &ids).await?;
        let mut logs = recording::prefetch(batch.hub, &batch.state, &ids).await;
        let writes: Vec<_> = ids.iter().map(|job| batch.write_job(*job, logs.remove(job)).boxed()).collect();
        let mut results = stream::iter(writes).buffered(PARALLEL_JOBS).boxed();

        // Results arrive in the order of `jobs`, so the mark never passes an unwritten job.
        let mut buffered_tasks = MembersByArray::new();
        let mut buffered_bytes = 0;
        let mut next_mark = None;
        let mut losses = 0;
        for position in jobs {
            match results.next().await {
                // A task of an array is buffered until the array's pack is written.
                Some(Ok(Some((array, task)))) => {
                    buffered_bytes += task.record.len() + task.outputs.as_ref().map_or(0, bytes::Bytes::len);
                    buffered_tasks.entry(array).or_default().push(task);
                }
                // Any other job is in the store now.
                Some(Ok(None) | Err(Interruption::AlreadyArchived)) | None => {}
                // Cancel the remaining writes, but keep the progress up to the previous job.
                Some(Err(interruption)) => {
                    drop(results);
                    self.commit(batch, buffered_tasks, next_mark).await?;
                    return Err(interruption);
                }
            }

            next_mark = Some(*position);
            if buffered_bytes >= MAX_UNPACKED_BYTES {
                buffered_bytes = 0;
                losses += self.commit(batch, std::mem::take(&mut buffered_tasks), next_mark.take()).await?;
            }
        }

        losses += self.commit(batch, buffered_tasks, next_mark).await?;

        // If this batch gave up on unreadable data, keep `unreadable_since`. Otherwise the next batch would wait
        // another `UNREADABLE_TIMEOUT` for the same dead nodes.
        let gave_up_on_data = batch.accepts_losses && losses > 0;
        if !gave_up_on_data {
            self.unreadable_since = None;
        }
        Ok(())
    }

    /// Writes the packs and advances the archive mark to `through`. Returns how many logs and bundles it has recorded
    /// as lost.
    async fn commit(
        &self,
        batch: &Batch<'_>,
        members: MembersByArray,
        through: Option<Position>,
    ) -> Result<u64, Interruption> {
        let Some(through) = through else { return Ok(0) };
        batch.write_packs(members).await?;

        let losses = batch.progress.losses.swap(0, Relaxed);
        // Finding the ledger also confirms that the store is still mounted.
        self.archive.update_ledger(true, |ledger| ledger.incomplete += losses).await?;
        self.mark(through).await?;
        Ok(losses)
    }

    async fn mark(&self, through: Position) -> Result<(), Status> {
        self.archiver.mark(self.term, self.archive.0.config.place_id(), through).await
    }
}

//! Deletes objects that are older than `keep`, once a day.
//!
//! An object's age counts from when it was written. If a job refers to an older upload or to an older job's outputs,
//! a marker is written beside them, which keeps them as long as the job. Objects that the state refers to are kept too.
//!
//! The cluster's clock may jump. So expiry has its own clock in the [ledger](super::ledger), which follows the
//! majority's clock at no more than twice the speed of real time. A clock that is years ahead for a day thus deletes
//! only one extra day of objects.

use std::{
    collections::{HashMap, HashSet},
    time::Duration,
};

use hodei_api_types::convert::files;
use hodei_object_store::Object;
use hodei_raft::Handle;
use hodei_state::{State, ids::JobId};
use tokio::time::sleep;
use tonic::Status;

use super::{
    Archive,
    keys::{BUNDLES, JOBS, MARKER_SUFFIX, TASKS, stem},
    pack::PackObject,
    store_error,
};

const CLOCK_INTERVAL: Duration = Duration::from_secs(600);
const MAX_CLOCK_STEP_MS: u64 = 2 * 1_000 * CLOCK_INTERVAL.as_secs();
const SWEEP_INTERVAL_MS: u64 = 86_400_000;
/// Bundles and markers are kept this much longer than jobs, because they are written before the jobs that refer to
/// them, and must not expire first.
pub const REFERENCE_GRACE_PERIOD_MS: u64 = 2 * 86_400_000;

/// Runs for as long as this node leads.
pub async fn run(archive: &Archive, handle: &Handle) {
    loop {
        sleep(CLOCK_INTERVAL).await;
        let delete_error = step(archive, handle).await.err().map(|status| status.message().to_owned());
        if let Some(reason) = &delete_error {
            tracing::warn!(why = reason, "cannot delete expired objects of the archive");
        }
        archive.0.status.lock().delete_error = delete_error;
    }
}

async fn step(archive: &Archive, handle: &Handle) -> Result<(), Status> {
    let Some(keep) = archive.0.config.keep else { return Ok(()) };
    // An unreadable store is not an error here, because the archiver already reports it.
    let (Some(now), Ok(Some(_))) = (handle.majority_clock().await, archive.ledger(false).await) else { return Ok(()) };

    let ledger = archive.update_ledger(true, |ledger| ledger.clock_ms = advance(ledger.clock_ms, now.0)).await?;
    let clock_ms = ledger.clock_ms.min(now.0);
    if clock_ms.abs_diff(ledger.swept_ms) >= SWEEP_INTERVAL_MS {
        let keep_ms = u64::try_from(keep.as_millis()).unwrap_or(u64::MAX);
        sweep(archive, &|| handle.view().state, clock_ms.saturating_sub(keep_ms)).await?;
        archive.update_ledger(true, |ledger| ledger.swept_ms = clock_ms).await?;
    }
    Ok(())
}

/// Moves the expiry clock towards `now_ms`: never backwards, and by at most [`MAX_CLOCK_STEP_MS`].
pub fn advance(clock_ms: u64, now_ms: u64) -> u64 {
    if clock_ms == 0 { now_ms } else { now_ms.clamp(clock_ms, clock_ms.saturating_add(MAX_CLOCK_STEP_MS)) }
}

/// Deletes unreferenced objects written before `cutoff_ms`. Jobs are deleted first, then packs, then bundles, so that
/// an interrupted sweep leaves no dangling reference.
pub async fn sweep(archive: &Archive, state: &(dyn Fn() -> State + Sync), cutoff_ms: u64) -> Result<(), Status> {
    let mut sweep = Sweep { archive, state, cutoff_ms, spared_jobs: HashSet::new(), spared_bundles: HashSet::new() };
    sweep.jobs().await?;
    for shard in 0..=u8::MAX {
        sweep.packs(shard).await?;
    }
    for shard in 0..=u8::MAX {
        sweep.bundles(shard).await?;
    }
    Ok(())
}

struct Sweep<'a> {
    archive: &'a Archive,
    state: &'a (dyn Fn() -> State + Sync),
    cutoff_ms: u64,
    /// Jobs that are past the cutoff but still referenced.
    spared_jobs: HashSet<JobId>,
    /// The digests of bundles that must stay, because a job or a pack that is kept past the cutoff refers to them.
    spared_bundles: HashSet<String>,
}

impl Sweep<'_> {
    /// Deletes stale markers, and the job records that are past the cutoff. A job is spared if it has a fresh marker,
    /// or if the state still has the job or its outputs.
    async fn jobs(&mut self) -> Result<(), Status> {
        let mut expired = Vec::new();
        for shard in 0..=u8::MAX {
            let objects = self.list(JOBS, shard).await?;
            let state = (self.state)();
            let (markers, jobs): (Vec<_>, Vec<_>) =
                objects.iter().partition(|object| object.name.ends_with(MARKER_SUFFIX));
            let (stale_markers, fresh_markers): (Vec<_>, Vec<_>) =
                markers.into_iter().partition(|marker| self.is_stale(marker));
            let marked_jobs: HashSet<_> = fresh_markers.into_iter().map(|marker| stem(&marker.name)).collect();

            for object in jobs {
                let name = stem(&object.name);
                let Ok(id) = name.parse::<JobId>() else { continue };
                if object.modified_ms >= self.cutoff_ms {
                    continue;
                }

                if marked_jobs.contains(name) || is_needed(&state, id) {
                    self.spare(id).await?;
                } else {
                    expired.push(id);
                }
            }
            self.archive.delete(stale_markers.into_iter().map(|marker| marker.name.clone()).collect()).await?;
        }

        // Delete only after scanning all shards, because sparing an array also spares the arrays that it retried.
        expired.retain(|id| !self.spared_jobs.contains(id));
        for ids in expired.chunks(1_000) {
            self.archive.delete(ids.iter().map(|id| self.archive.keys().job(*id)).collect()).await?;
        }
        Ok(())
    }

    async fn spare(&mut self, id: JobId) -> Result<(), Status> {
        let Some(job) = self.archive.open_standalone(id).await? else { return Ok(()) };
        self.spared_jobs.extend(self.archive.lineage(id, job.retry_of()).await?);
        self.spared_bundles.extend(job.uploads.into_iter().chain(job.outputs).map(|bundle| bundle.digest));
        Ok(())
    }

    /// Deletes the packs of a shard that are past the cutoff, unless their array is still in the state or the archive.
    async fn packs(&mut self, shard: u8) -> Result<(), Status> {
        let objects = self.list(TASKS, shard).await?;
        let state = (self.state)();

        // Cache the decision for each array, because it may cost a request to the store.
        let mut kept_arrays = HashMap::new();
        let mut expired = Vec::new();
        let old: Vec<_> =
            objects.iter().filter(|object| object.modified_ms < self.cutoff_ms).filter_map(PackObject::of).collect();
        for object in old {
            let array = object.name.array;
            let is_kept = match kept_arrays.get(&array) {
                Some(is_kept) => *is_kept,
                None => {
                    is_needed(&state, array)
                        || self.archive.object_extent(self.archive.keys().job(array)).await?.is_some()
                }
            };
            kept_arrays.insert(array, is_kept);

            if is_kept {
                // Large outputs are separate bundles, which must stay as long as the pack.
                let pack = self.archive.pack(&object).await?;
                let large = pack.tasks.iter().filter(|task| task.outputs_offset.is_none());
                self.spared_bundles.extend(large.filter_map(|task| Some(task.outputs.as_ref()?.digest.clone())));
            } else {
                expired.push(object.key);
            }
        }
        self.archive.delete(expired).await
    }

    async fn bundles(&self, shard: u8) -> Result<(), Status> {
        let objects = self.list(BUNDLES, shard).await?;
        let state = (self.state)();
        let used: HashSet<_> =
            objects.iter().filter(|object| !self.is_stale(object)).map(|object| stem(&object.name)).collect();
        let is_expired = |object: &&Object| {
            let name = stem(&object.name);
            let is_unknown = files::digest(name, "digest").is_ok_and(|digest| state.bundle(&digest).is_none());
            is_unknown && !used.contains(name) && !self.spared_bundles.contains(name)
        };

        let expired: Vec<_> = objects.iter().filter(is_expired).map(|object| object.name.clone()).collect();
        self.archive.delete(expired).await
    }

    /// Whether a bundle or a marker is past the cutoff, including the grace period.
    fn is_stale(&self, object: &Object) -> bool {
        object.modified_ms.saturating_add(REFERENCE_GRACE_PERIOD_MS) < self.cutoff_ms
    }

    async fn list(&self, kind: &str, shard: u8) -> Result<Vec<Object>, Status> {
        self.archive.store()?.list(&self.archive.keys().shard(kind, shard)).await.map_err(store_error)
    }
}

fn is_needed(state: &State, job: JobId) -> bool {
    state.job(job).is_some() || state.outputs(job, None).next().is_some()
}

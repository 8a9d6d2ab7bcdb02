//! Finds jobs and tasks in the archive.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, VecDeque},
    ops::RangeInclusive,
    sync::Arc,
};

use bytes::Bytes;
use hodei_object_store::Object;
use hodei_proto::v1;
use hodei_state::{
    State,
    array::task_id,
    ids::{JobId, Millis},
};
use tokio::time::timeout;
use tonic::Status;

use super::{
    Archive, Extent, OPTIONAL_READ_TIMEOUT, damaged,
    keys::PackName,
    pack::{Pack, PackObject, Task},
    record::{self, Header},
    store_error,
};

/// An upper bound on the size of a zstd frame in a record. A longer frame means that the object is damaged.
const MAX_FRAME_BYTES: usize = 64 << 20;
/// The maximum length of a chain of array retries that is followed.
const MAX_LINEAGE: usize = 1_000;
/// In the cache, a pack weighs its number of tasks, but at least this much.
const MIN_PACK_WEIGHT: usize = 256;
/// A job id contains a timestamp. If the job was submitted within this window of that timestamp, its id is not reused:
/// the state would still have the tombstone of an earlier job with the same id, and would have rejected the new job.
const FRESH_ID_WINDOW_MS: u64 = 600_000;

/// A job as it was when it was archived.
pub struct ArchivedJob {
    pub id: JobId,
    pub job: v1::Job,
    pub(super) uploads: Vec<v1::Bundle>,
    pub(super) outputs: Option<v1::Bundle>,
    /// The frames after the header.
    pub(super) logs: Frames,
}

impl ArchivedJob {
    /// The job that this job is a retry of.
    pub fn retry_of(&self) -> Option<JobId> {
        self.job.retry_of.parse().ok()
    }

    /// Whether the job has uploads or may have outputs.
    pub fn has_files(&self) -> bool {
        !self.uploads.is_empty() || self.job.outputs.is_some()
    }
}

/// Reads the zstd frames of an extent.
pub(super) struct Frames {
    archive: Archive,
    pub unread: Extent,
    buffer: Bytes,
}

impl Frames {
    pub async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        loop {
            if let Ok(len) = zstd::zstd_safe::find_frame_compressed_size(&self.buffer) {
                return Ok(Some(self.buffer.split_to(len)));
            }
            if self.unread.range.is_empty() && self.buffer.is_empty() {
                return Ok(None);
            }
            if self.unread.range.is_empty() || self.buffer.len() > MAX_FRAME_BYTES {
                return Err(damaged(&self.unread.key, "a frame is truncated"));
            }

            let more = self.archive.read_chunk(&mut self.unread).await?;
            self.buffer = if self.buffer.is_empty() { more } else { [&self.buffer[..], &more[..]].concat().into() };
        }
    }
}

impl PackObject {
    pub(super) fn of(object: &Object) -> Option<Self> {
        Some(Self { name: PackName::parse(&object.name)?, key: object.name.clone(), bytes: object.bytes })
    }
}

impl Archive {
    /// The job, array or task with this id.
    pub async fn job(&self, id: JobId) -> Result<Option<ArchivedJob>, Status> {
        if let Some(job) = self.open_standalone(id).await? {
            return Ok(Some(job));
        }

        let packs = self.packs_near(id).await?;
        let task = packs.iter().find_map(|pack| Some((pack.name.array, pack.name.number_of(id)?)));
        let Some((array, number)) = task else { return Ok(None) };
        Tasks::of(self, &[array], packs, number..=number).next_job().await
    }

    /// Like [`Archive::job`], but falls back to the first task if `id` is an array without a record of its own. That
    /// happens if the array was removed before it was archived.
    pub async fn any_record(&self, id: JobId) -> Result<Option<ArchivedJob>, Status> {
        if let Some(job) = self.job(id).await? {
            return Ok(Some(job));
        }
        let packs = self.packs_near(id).await?;
        Tasks::of(self, &[id], packs, 0..=u32::MAX).next_job().await
    }

    /// In a restored cluster, finds the record of a job that ran between the backup and the restore. The state does not
    /// know that run. Also returns `None` if the archive does not answer, so that the caller falls back to the state.
    pub async fn unseen_run(&self, state: &State, id: JobId) -> Option<ArchivedJob> {
        let owner = state.job(id).filter(|_| state.may_have_run_since_backup(id))?.owner.user()?;
        let restored_at = state.cluster()?.recovered_at?;
        let archived = timeout(OPTIONAL_READ_TIMEOUT, self.job(id)).await.ok()?.ok()??;

        let is_same = archived.job.submitted_by.as_ref().is_some_and(|by| by.id == owner.to_string());
        (is_same && archived.job.finished_at_ms.unsigned_abs() <= restored_at.0).then_some(archived)
    }

    /// Whether the archive has another user's job under one of `ids`, the ids of `job` and its array. This can happen
    /// because clients choose ids, and the state forgets the ids of removed jobs.
    pub(super) async fn belongs_to_other_user(
        &self,
        job: &v1::Job,
        ids: [JobId; 2],
        submitted_at: Millis,
    ) -> Result<bool, Status> {
        let owner = |job: &v1::Job| job.submitted_by.as_ref().map(|by| by.id.clone());
        // The top 48 bits of an id are its timestamp.
        let is_new = |id: &JobId| submitted_at.0.abs_diff((id.0 >> 80) as u64) < FRESH_ID_WINDOW_MS;

        for id in BTreeSet::from(ids).into_iter().filter(|id| !is_new(id)) {
            if self.job(id).await?.is_some_and(|archived| owner(&archived.job) != owner(job)) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Finds a task by its number. `retry_of` is the array that `array` retries, if any.
    pub async fn task(
        &self,
        array: JobId,
        retry_of: Option<JobId>,
        number: u32,
    ) -> Result<Option<ArchivedJob>, Status> {
        self.tasks(array, retry_of, number..=number).await?.next_job().await
    }

    /// Up to `limit` tasks of an archived array, starting at number `from`. Tasks that never started have no record.
    pub async fn task_page(&self, array: &ArchivedJob, from: u32, limit: usize) -> Result<Vec<(u32, v1::Job)>, Status> {
        let mut tasks = self.tasks(array.id, array.retry_of(), from..=u32::MAX).await?;
        let mut jobs = Vec::new();
        while jobs.len() < limit
            && let Some(task) = tasks.next().await?
        {
            jobs.extend(task.open(self).await?.map(|archived| (task.entry().number, archived.job)));
        }
        Ok(jobs)
    }

    /// The tasks of an array, including the successful tasks of the earlier arrays that it retries.
    pub(super) async fn tasks(
        &self,
        array: JobId,
        retry_of: Option<JobId>,
        numbers: RangeInclusive<u32>,
    ) -> Result<Tasks, Status> {
        let arrays = self.lineage(array, retry_of).await?;
        let mut packs = Vec::new();
        for array in &arrays {
            packs.extend(self.packs_near(*array).await?.into_iter().filter(|pack| pack.name.array == *array));
        }
        Ok(Tasks::of(self, &arrays, packs, numbers))
    }

    /// An array and the earlier arrays whose successful tasks it inherits, newest first.
    pub(super) async fn lineage(&self, array: JobId, mut retry_of: Option<JobId>) -> Result<Vec<JobId>, Status> {
        let mut arrays = vec![array];
        while let Some(id) = retry_of.filter(|_| arrays.len() < MAX_LINEAGE) {
            let earlier = self.open_standalone(id).await?;
            // The retry of a fully successful array runs all tasks again and inherits none, so the lineage ends there.
            let has_failures =
                |earlier: &ArchivedJob| earlier.job.array.iter().any(|array| array.succeeded < array.tasks);
            let Some(earlier) = earlier.filter(has_failures) else { break };
            arrays.push(id);
            retry_of = earlier.retry_of();
        }
        Ok(arrays)
    }

    /// Opens a job whose record is a separate object rather than part of a pack.
    pub(super) async fn open_standalone(&self, id: JobId) -> Result<Option<ArchivedJob>, Status> {
        match self.object_extent(self.keys().job(id)).await? {
            Some(extent) => self.open(id, extent).await.map(Some),
            None => Ok(None),
        }
    }

    async fn open(&self, id: JobId, unread: Extent) -> Result<ArchivedJob, Status> {
        let mut logs = Frames { archive: self.clone(), unread, buffer: Bytes::new() };
        let header = record::decode_header(&logs.next().await?.unwrap_or_default());
        let Header { job, uploads, outputs } = header.map_err(|reason| damaged(&logs.unread.key, reason))?;
        if job.id != id.to_string() {
            return Err(damaged(&logs.unread.key, format!("it has job {} in place of {id}", job.id)));
        }
        Ok(ArchivedJob { id, job, uploads, outputs, logs })
    }

    /// The packs of all arrays whose ids have the same timestamp as `id`, ordered by their first task.
    pub(super) async fn packs_near(&self, id: JobId) -> Result<Vec<PackObject>, Status> {
        let listed = self.store()?.list(&self.keys().packs(id)).await.map_err(store_error)?;
        let mut packs: Vec<_> = listed.iter().filter_map(PackObject::of).collect();
        packs.sort_by_key(|pack| pack.name.first);
        Ok(packs)
    }

    pub(super) async fn pack(&self, object: &PackObject) -> Result<Arc<Pack>, Status> {
        if let Some(pack) = self.0.packs.get(&object.key) {
            return Ok(pack);
        }

        let index = self.store()?.get_range(&object.key, 0..object.name.index_bytes).await.map_err(store_error)?;
        let pack = Arc::new(Pack::decode(object.clone(), &index).map_err(|reason| damaged(&object.key, reason))?);
        self.0.packs.put(object.key.clone(), pack.clone(), pack.tasks.len().max(MIN_PACK_WEIGHT));
        Ok(pack)
    }
}

/// A task in the index of a pack.
pub(super) struct PackedTask {
    pack: Arc<Pack>,
    position: usize,
    /// The position of the task's array in the lineage: 0 for the requested array, 1 for the array that it retries.
    age: usize,
}

impl PackedTask {
    pub fn array(&self) -> JobId {
        self.pack.object.name.array
    }

    pub fn entry(&self) -> &Task {
        &self.pack.tasks[self.position]
    }

    pub fn id(&self) -> JobId {
        task_id(self.array(), self.entry().number)
    }

    /// Opens the task's record; `None` if the record was a separate object and has expired.
    pub async fn open(&self, archive: &Archive) -> Result<Option<ArchivedJob>, Status> {
        match self.pack.record(self.entry()) {
            Some(extent) => archive.open(self.id(), extent).await.map(Some),
            None => archive.open_standalone(self.id()).await,
        }
    }

    /// Chooses among duplicates: the highest value wins. A task is in several packs if a leader repeated a batch, or if
    /// the task ran again after a restore.
    fn precedence(&self) -> (Reverse<usize>, u64, bool) {
        (Reverse(self.age), self.entry().finished_at_ms, self.entry().is_complete)
    }
}

/// Merges the indexes of packs to yield each task once, ordered by number.
pub(super) struct Tasks {
    archive: Archive,
    numbers: RangeInclusive<u32>,
    /// The packs still to be read, each with its [`PackedTask::age`], ordered by their first task.
    unread: VecDeque<(PackObject, usize)>,
    pending: BTreeMap<u32, PackedTask>,
}

impl Tasks {
    fn of(archive: &Archive, lineage: &[JobId], mut packs: Vec<PackObject>, numbers: RangeInclusive<u32>) -> Self {
        packs.retain(|pack| pack.name.first <= *numbers.end() && pack.name.last >= *numbers.start());
        packs.sort_by_key(|pack| pack.name.first);
        let with_age = |pack: PackObject| lineage.iter().position(|id| *id == pack.name.array).map(|age| (pack, age));
        let unread = packs.into_iter().filter_map(with_age).collect();
        Self { archive: archive.clone(), numbers, unread, pending: BTreeMap::new() }
    }

    pub async fn next(&mut self) -> Result<Option<PackedTask>, Status> {
        loop {
            // Yield the lowest pending task only once no unread pack can contain the same or a lower number.
            let lowest = self.pending.first_key_value().map_or(u32::MAX, |(number, _)| *number);
            let Some((object, age)) = self.unread.pop_front_if(|(pack, _)| pack.name.first <= lowest) else {
                return Ok(self.pending.pop_first().map(|(_, task)| task));
            };

            let pack = self.archive.pack(&object).await?;
            for (position, entry) in pack.tasks.iter().enumerate() {
                let task = PackedTask { pack: pack.clone(), position, age };
                // From an earlier array of the lineage, only the successful tasks are inherited.
                let is_eligible = self.numbers.contains(&entry.number) && (age == 0 || entry.has_succeeded);
                if is_eligible
                    && self.pending.get(&entry.number).is_none_or(|other| other.precedence() < task.precedence())
                {
                    self.pending.insert(entry.number, task);
                }
            }
        }
    }

    async fn next_job(mut self) -> Result<Option<ArchivedJob>, Status> {
        match self.next().await? {
            Some(task) => task.open(&self.archive).await,
            None => Ok(None),
        }
    }
}

//! Who holds the space for logs and files, and which part of it a shortage may take.
//!
//! A lack of space removes no output file or checkpoint that the archive lacks. Everything that stays for that reason,
//! or because unfinished work needs it, is **kept**. The leader frees the rest ([`crate::free_disk_space`]), and the
//! nodes share the space among the users by what is kept. Both use these figures, so they agree.

use std::collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque};

use hodei_state::{
    State,
    files::{Bundle, BundleKind, Digest},
    ids::{JobId, Millis, PipelineId, UserId},
    job::Attempt,
    retention::{SPACE_LEVEL, WhenFull},
};

/// An upper bound on the disk overhead of a log line.
const BYTES_PER_LINE: u64 = 32;
/// The size that is assumed for a log whose real size was never reported, because its attempt was lost.
const UNKNOWN_LOG_BYTES: u64 = 4_096;
/// The time for which a user's upload is safe without a job.
pub(crate) const UNUSED_UPLOAD_GRACE_MS: u64 = 120_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum WorkId {
    Job(JobId),
    Pipeline(PipelineId),
}

/// An ended job, array or pipeline. It is removed as a whole.
pub(crate) struct Work {
    pub id: WorkId,
    pub ended_at: Millis,
    pub owner: Option<UserId>,
    /// Without the tasks of arrays.
    pub jobs: Vec<JobId>,
}

/// What a lack of space may take from ended work, from the first choice to the last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Removal {
    Archived,
    WithoutResults,
    /// Its results too, because of [`WhenFull::Remove`].
    WithResults,
    OnlyUploads,
    Nothing,
}

/// Bytes of one copy, with the user and the job or array that hold them.
#[derive(Clone, Copy, Debug)]
pub struct Holding<'a> {
    pub owner: Option<UserId>,
    pub job: Option<JobId>,
    pub bytes: u64,
    pub is_kept: bool,
    /// A whole bundle or a part. `None` for logs, whose size is estimated.
    pub piece: Option<&'a Bundle>,
    pub(crate) is_upload: bool,
}

/// The ended work, and all that takes space.
pub struct Holdings<'a> {
    pub(crate) work: Vec<(Work, Removal)>,
    /// A piece that several jobs share counts once: for a job that keeps it, or else for the newest.
    pub items: Vec<Holding<'a>>,
    /// The uploads that users have not given to a job in time.
    pub(crate) unused_uploads: Vec<Digest>,
}

impl<'a> Holdings<'a> {
    /// Reads all ended jobs and all bundles.
    pub fn of(state: &'a State, now: Millis) -> Self {
        let references: Vec<_> = state.bundle_references().collect();
        let kinds = references.iter().map(|&(job, _, kind)| (job, kind)).collect();
        let classify = |work| {
            let removal = removal_of(state, &work, &kinds);
            (work, removal)
        };
        let work: Vec<_> = ended_work(state).into_iter().map(classify).collect();
        let removals: BTreeMap<_, _> =
            work.iter().flat_map(|(work, removal)| work.jobs.iter().map(|job| (*job, *removal))).collect();

        // Each claim is a bundle or a part, and the holding that it would be part of.
        let can_free_uploads = state.feature_level() >= SPACE_LEVEL;
        let unowned = Holding { owner: None, job: None, bytes: 0, is_kept: true, piece: None, is_upload: false };
        let mut claims = Vec::new();
        for (job, digest, kind) in references {
            let is_upload = kind == BundleKind::Upload;
            let is_kept = match removals.get(&job).copied().unwrap_or(Removal::Nothing) {
                Removal::Nothing => true,
                Removal::OnlyUploads => !is_upload || !can_free_uploads,
                Removal::Archived | Removal::WithoutResults | Removal::WithResults => false,
            };
            claims
                .push((digest, Holding { owner: owner_of(state, job), job: Some(job), is_kept, is_upload, ..unowned }));
        }
        claims.extend(state.scheduled_bundles().map(|digest| (digest, unowned)));

        // A bundle without a job or a schedule is kept only while it waits for one.
        let mut unused_uploads = Vec::new();
        for bundle in state.bundles() {
            let is_overdue = bundle.uploaded_at.plus(UNUSED_UPLOAD_GRACE_MS) <= now;
            let is_unused = can_free_uploads && is_overdue && !bundle.is_part() && bundle.sender().is_some();
            unused_uploads.extend((bundle.unclaimed > 0 && is_unused).then_some(bundle.info.digest));
            claims.push((bundle.info.digest, Holding { is_kept: bundle.unclaimed > 0 && !is_unused, ..unowned }));
        }

        let items = count_pieces(state, claims).into_iter().chain(count_logs(state, &removals)).collect();
        Self { work, items, unused_uploads }
    }
}

/// Gives each piece to its strongest claim.
fn count_pieces<'a>(state: &'a State, mut claims: Vec<(Digest, Holding<'a>)>) -> Vec<Holding<'a>> {
    let ended_at = |claim: &Holding<'_>| claim.job.and_then(|job| state.job(job)?.finished_at);
    claims.sort_by_cached_key(|(_, claim)| (claim.is_kept, claim.job.is_some(), ended_at(claim)));

    let mut seen_bundles = BTreeSet::new();
    let mut seen_pieces = BTreeSet::new();
    let mut items = Vec::new();
    for (digest, claim) in claims.into_iter().rev().filter(|(digest, _)| seen_bundles.insert(*digest)) {
        for piece in state.bundle_or_part(&digest).into_iter().flat_map(|bundle| state.pieces(bundle)) {
            if seen_pieces.insert(piece.info.digest) {
                let owner = claim.owner.or_else(|| piece.sender());
                items.push(Holding { owner, bytes: piece.info.size, piece: Some(piece), ..claim });
            }
        }
    }
    items
}

/// The logs of ended jobs. Those of a task belong to its array, and are never kept while that runs.
fn count_logs<'a>(state: &State, removals: &BTreeMap<JobId, Removal>) -> Vec<Holding<'a>> {
    let mut bytes = BTreeMap::<JobId, u64>::new();
    for job in state.ended_after((Millis(0), JobId(0))) {
        let sum = bytes.entry(state.array_or_job(job.id)).or_default();
        *sum = sum.saturating_add(log_bytes(state, job.id));
    }

    let holding = |(job, bytes)| {
        let is_running_array = state.job(job).is_some_and(|job| !job.state.is_terminal());
        let is_kept = removals.get(&job).map_or(!is_running_array, |removal| *removal >= Removal::OnlyUploads);
        Holding { owner: owner_of(state, job), job: Some(job), bytes, is_kept, piece: None, is_upload: false }
    };
    bytes.into_iter().filter(|(_, bytes)| *bytes > 0).map(holding).collect()
}

fn removal_of(state: &State, work: &Work, kinds: &BTreeSet<(JobId, BundleKind)>) -> Removal {
    let any = |test: &dyn Fn(JobId) -> bool| work.jobs.iter().any(|job| test(*job));
    let has = |kind| any(&|job| kinds.contains(&(job, kind)));
    let inherits_outputs = matches!(work.id, WorkId::Pipeline(id) if state.inherited_outputs(id).next().is_some());
    let has_outputs = inherits_outputs || any(&|job| state.output_totals(job).is_some_and(|(files, _)| files > 0));
    let is_archived = state.archive_mark().is_some() && !any(&|job| state.awaits_archive(job));

    // The archive has neither checkpoints nor the outputs of earlier attempts. A checkpoint is useless without the
    // files that a retry runs.
    let has_checkpoint = has(BundleKind::Checkpoint);
    let has_only_copy = has_checkpoint || has(BundleKind::EarlierOutput) || (has_outputs && !is_archived);
    let is_needed = any(&|job| state.has_dependents(job) || state.has_unfinished_consumer(job));

    match (is_needed, has_only_copy) {
        (false, false) if is_archived => Removal::Archived,
        (false, false) => Removal::WithoutResults,
        (false, true) if state.retention_policy().when_full() == WhenFull::Remove => Removal::WithResults,
        _ if has_checkpoint => Removal::Nothing,
        _ => Removal::OnlyUploads,
    }
}

/// All ended jobs, arrays and pipelines with jobs, oldest first.
pub(crate) fn ended_work(state: &State) -> Vec<Work> {
    let mut all = Vec::new();
    for &(_, ended_at, id) in state.indexes().finished_pipelines.iter().filter(|(is_empty, ..)| !is_empty) {
        let owner = state.pipeline_row(id).and_then(|pipeline| pipeline.owner.user());
        let jobs = state.pipeline_jobs(id, None).map(|job| job.id).collect();
        all.push(Work { id: WorkId::Pipeline(id), ended_at, owner, jobs });
    }
    for &(ended_at, id) in &state.indexes().finished {
        all.push(Work { id: WorkId::Job(id), ended_at, owner: owner_of(state, id), jobs: vec![id] });
    }

    all.sort_by_key(|work| (work.ended_at, work.id));
    all
}

pub(crate) fn owner_of(state: &State, job: JobId) -> Option<UserId> {
    state.job(job)?.owner.user()
}

pub(crate) fn log_bytes(state: &State, job: JobId) -> u64 {
    let bytes = |attempt: &Attempt| match attempt.end.as_ref().and_then(|end| end.log.as_ref()) {
        Some(log) => log.bytes.saturating_add(log.lines.saturating_mul(BYTES_PER_LINE)),
        None => state.log_location(job, attempt.id.attempt).last.map_or(0, |_| UNKNOWN_LOG_BYTES),
    };
    state.attempts(job).map(bytes).fold(0, u64::saturating_add)
}

/// Reorders items with their owners and sizes, so that each is the next one of the user who has most left.
pub(crate) fn largest_owner_first<T>(items: impl IntoIterator<Item = (Option<UserId>, u64, T)>) -> Vec<(u64, T)> {
    let mut queues = BTreeMap::<_, VecDeque<_>>::new();
    for (owner, size, item) in items {
        queues.entry(owner).or_default().push_back((size, item));
    }

    let total = |queue: &VecDeque<(u64, T)>| queue.iter().map(|(size, _)| u128::from(*size)).sum::<u128>();
    let mut owners: BinaryHeap<_> = queues.iter().map(|(owner, queue)| (total(queue), *owner)).collect();
    let mut ordered = Vec::new();
    while let Some((left, owner)) = owners.pop() {
        if let Some((size, item)) = queues.get_mut(&owner).and_then(VecDeque::pop_front) {
            owners.push((left - u128::from(size), owner));
            ordered.push((size, item));
        }
    }
    ordered
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_item_is_the_oldest_of_the_user_who_has_most_left() {
        let [ana, bob] = [1, 2].map(|id| Some(UserId(id)));
        let items = [(ana, 3, "a1"), (bob, 5, "b1"), (bob, 5, "b2"), (ana, 3, "a2"), (bob, 4, "b3")];

        let order: Vec<_> = largest_owner_first(items).into_iter().map(|(_, name)| name).collect();
        assert_eq!(order, ["b1", "b2", "a1", "b3", "a2"]);
    }
}

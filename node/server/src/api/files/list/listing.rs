//! Which bundles belong to a job, a task, an array or a pipeline, and in which folders their files arrive.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use hodei_api_types::{convert::files as convert, files::folder_of};
use hodei_proto::v1::PlacedBundle;
use hodei_state::{
    State,
    array::TaskState,
    files::{BundleInfo, Digest},
    ids::{JobId, PipelineId},
    job::{JobState, Reason},
};
use tonic::Status;

use crate::error;

/// The outputs of jobs whose results only the archive has.
pub type ArchivedOutputs = BTreeMap<JobId, Vec<PlacedBundle>>;

/// Bundles in the order in which to unpack them. The outputs of an array are looked up only when they are taken.
pub struct Listing {
    state: State,
    parts: Vec<Part>,
    /// Where [`Listing::take`] continues.
    pub next: Position,
    /// The jobs and tasks that declare outputs and have not ended.
    pub unfinished: u32,
    /// Those that have ended without success.
    pub unsuccessful: u32,
    /// Those of them that leave a gap: tasks of an array, and jobs that lack a required output.
    pub incomplete: u32,
    /// Whether one of the unfinished is being cancelled.
    pub stopping: bool,
}

/// A bundle in a listing. Tasks that end later do not shift it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Position {
    pub part: usize,
    pub task: u32,
}

struct Part {
    job: JobId,
    /// `None`: the outputs of `job`, with a folder for each task if it is an array.
    bundle: Option<BundleInfo>,
    placement: Placement,
}

/// As in [`PlacedBundle`].
#[derive(Clone, Debug, Default)]
pub struct Placement {
    pub folder: String,
    pub pattern: String,
    input: Option<u32>,
}

#[derive(Clone, Debug)]
pub struct Placed {
    pub position: Position,
    pub job: JobId,
    pub bundle: BundleInfo,
    pub placement: Placement,
}

impl From<Placed> for PlacedBundle {
    fn from(Placed { job, bundle, placement: Placement { folder, pattern, input }, .. }: Placed) -> Self {
        Self { bundle: Some(convert::bundle(&bundle)), job_id: job.to_string(), folder, pattern, input }
    }
}

impl Listing {
    fn new(state: State, parts: Vec<Part>, unfinished: u32) -> Self {
        Self { state, parts, next: Position::default(), unfinished, unsuccessful: 0, incomplete: 0, stopping: false }
    }

    /// The inputs or the outputs of a job, a task or an array.
    ///
    /// # Errors
    /// An upload that the job names is gone, or its owner may no longer read an input.
    pub fn of_job(state: State, job: JobId, inputs: bool) -> Result<Self, Status> {
        let files = state.job_files(job).unwrap_or_default();
        if !inputs {
            let unfinished = if files.outputs.is_empty() { 0 } else { unfinished(&state, job) };
            let parts = match state.task(job) {
                Some((array, number)) => task_outputs(&state, array, number),
                None => vec![Part { job, bundle: None, placement: Placement::default() }],
            };
            let unsuccessful = unsuccessful(&state, job);
            let incomplete = incomplete(&state, job);
            let stopping = unfinished > 0 && is_stopping(&state, job);
            return Ok(Self { unsuccessful, incomplete, stopping, ..Self::new(state, parts, unfinished) });
        }
        state.check_inputs(job).map_err(|refusal| error::refusal(&refusal))?;
        let owner = state.task(job).map_or(job, |(array, _)| array);
        let mut parts =
            files.bundles.iter().map(|digest| sent(&state, owner, digest)).collect::<Result<Vec<_>, _>>()?;
        let upstream: BTreeSet<JobId> = files.inputs.iter().map(|input| input.job).collect();
        parts.extend(files.inputs.into_iter().zip(0..).map(|(input, position)| Part {
            job: input.job,
            bundle: None,
            placement: Placement { folder: input.to, pattern: input.path, input: Some(position) },
        }));
        let unfinished = upstream.into_iter().map(|job| unfinished(&state, job)).fold(0, u32::saturating_add);
        Ok(Self::new(state, parts, unfinished))
    }

    /// The same for a task that has no job.
    ///
    /// # Errors
    /// As [`Listing::of_job`].
    pub fn of_task(state: State, array: JobId, number: u32, task: TaskState, inputs: bool) -> Result<Self, Status> {
        let mut listing = Self::of_job(state, array, inputs)?;
        if !inputs {
            listing.parts = task_outputs(&listing.state, array, number);
            (listing.unsuccessful, listing.incomplete) = (0, 0);
            listing.unfinished = u32::from(listing.unfinished > 0 && task == TaskState::Open);
            listing.stopping = false;
        }
        Ok(listing)
    }

    /// The uploads that the jobs of a pipeline get, or their outputs with a folder for each job.
    ///
    /// # Errors
    /// As [`Listing::of_job`].
    pub fn of_pipeline(
        state: State,
        pipeline: PipelineId,
        inputs: bool,
        mut archived: ArchivedOutputs,
    ) -> Result<Self, Status> {
        let jobs = state.pipeline_jobs(pipeline, None).filter_map(|job| Some((job.id, state.job_files(job.id)?)));
        let mut parts = Vec::new();
        let mut open = 0_u32;
        let mut failed = 0_u32;
        let mut gaps = 0_u32;
        let mut stopping = false;
        if inputs {
            let mut known = BTreeSet::new();
            for (job, files) in jobs {
                for digest in files.bundles.iter().filter(|digest| known.insert(**digest)) {
                    parts.push(sent(&state, job, digest)?);
                }
            }
        } else {
            let named = |job: JobId| (job, state.spec(job).and_then(|spec| spec.name).unwrap_or_default());
            let own = jobs.filter(|(job, files)| !files.outputs.is_empty() && state.is_current_in_pipeline(*job));
            let own: Vec<_> = own.map(|(job, _)| named(job)).collect();
            let mut folders = BTreeSet::new();
            // Oldest first, so that a job that joins the pipeline later shifts no position and renames no folder.
            for (job, name) in state.taken_over(pipeline).chain(own.into_iter().rev()) {
                let folder =
                    (!name.is_empty()).then(|| folder_of(&name)).filter(|folder| folders.insert(folder.clone()));
                let placement = Placement { folder: folder.unwrap_or_else(|| job.to_string()), ..Placement::default() };
                if let Some(bundles) = archived.remove(&job) {
                    parts.extend(archived_parts(bundles, &placement.folder)?);
                    continue;
                }
                parts.push(Part { job, bundle: None, placement });
                open = open.saturating_add(unfinished(&state, job));
                failed = failed.saturating_add(unsuccessful(&state, job));
                gaps = gaps.saturating_add(incomplete(&state, job));
                stopping |= is_stopping(&state, job);
            }
        }
        Ok(Self { unsuccessful: failed, incomplete: gaps, stopping, ..Self::new(state, parts, open) })
    }

    /// Bundles that the archive has named.
    ///
    /// # Errors
    /// One of them is malformed.
    pub fn of_bundles(state: State, bundles: Vec<PlacedBundle>) -> Result<Self, Status> {
        Ok(Self::new(state, archived_parts(bundles, "")?, 0))
    }

    pub fn is_done(&self) -> bool {
        self.next.part >= self.parts.len()
    }

    /// The next bundles: `most` of them, unless the listing ends.
    pub fn take(&mut self, most: usize) -> Vec<Placed> {
        let mut taken = Vec::new();
        while let Some(Part { job, bundle, placement }) = self.parts.get(self.next.part) {
            let Position { part, task: first } = self.next;
            let outputs =
                bundle.is_none().then(|| self.state.outputs(*job, first.checked_sub(1))).into_iter().flatten();
            let outputs = outputs.map(|output| (output.task, output.owner, output.bundle));
            for (task, job, bundle) in bundle.map(|bundle| (None, *job, bundle)).into_iter().chain(outputs) {
                let position = Position { part, task: task.unwrap_or(0) };
                if taken.len() == most {
                    self.next = position;
                    return taken;
                }
                let mut placement = placement.clone();
                if let Some(task) = task {
                    placement.folder = Path::new(&placement.folder).join(task.to_string()).display().to_string();
                }
                taken.push(Placed { position, job, bundle, placement });
            }
            self.next = Position { part: part + 1, task: 0 };
        }
        taken
    }
}

/// Bundles that the archive has named, below a folder.
fn archived_parts(bundles: Vec<PlacedBundle>, below: &str) -> Result<Vec<Part>, Status> {
    let parts = bundles.into_iter().map(|PlacedBundle { bundle, job_id, folder, pattern, input }| {
        let bundle = Some(convert::bundle_info(&bundle?, "bundle").ok()?);
        let folder = format!("{below}/{folder}").trim_matches('/').to_owned();
        Some(Part { job: job_id.parse().ok()?, bundle, placement: Placement { folder, pattern, input } })
    });
    parts.collect::<Option<_>>().ok_or_else(|| error::internal("the archive names a malformed bundle"))
}

/// The outputs of one task, without a folder.
fn task_outputs(state: &State, array: JobId, number: u32) -> Vec<Part> {
    let own = state.outputs(array, number.checked_sub(1)).take(1).filter(|output| output.task == Some(number));
    own.map(|own| Part { job: own.owner, bundle: Some(own.bundle), placement: Placement::default() }).collect()
}

/// An upload that a job gets.
fn sent(state: &State, job: JobId, digest: &Digest) -> Result<Part, Status> {
    let gone = || {
        let message = format!("the upload {} of job {job} is gone", convert::hex(digest));
        error::not_found(error::code::UNKNOWN_BUNDLE, message)
    };
    Ok(Part { job, bundle: Some(state.bundle(digest).ok_or_else(gone)?.info), placement: Placement::default() })
}

/// 1 for a job that has ended without success. For an array, the number of such tasks.
fn unsuccessful(state: &State, job: JobId) -> u32 {
    let Some(ended) = state.job(job).filter(|job| job.state.is_terminal()) else { return 0 };
    let tasks = state.array(job).map(|array| array.tasks.all - array.tasks.succeeded);
    if ended.state == JobState::Succeeded { 0 } else { tasks.unwrap_or(1) }
}

fn incomplete(state: &State, job: JobId) -> u32 {
    let is_reported =
        state.job(job).is_some_and(|it| matches!(it.reason.as_deref(), Some(Reason::OutputsMissing { .. })));
    let requires = || state.job_files(job).is_some_and(|files| files.outputs.iter().any(|output| !output.optional));
    let is_array = state.array(job).is_some_and(|array| !array.is_gang());
    let has_gap = is_reported || is_array || (state.output_totals(job).is_none() && requires());
    if has_gap { unsuccessful(state, job) } else { 0 }
}

/// Whether a job has not ended, although it or its array is cancelled.
fn is_stopping(state: &State, job: JobId) -> bool {
    let is_cancelled = |job| state.job(job).is_some_and(|job| job.cancel.is_some());
    unfinished(state, job) > 0 && (is_cancelled(job) || state.task(job).is_some_and(|(array, _)| is_cancelled(array)))
}

/// 1 for a job that has not ended. For an array, the number of such tasks.
fn unfinished(state: &State, job: JobId) -> u32 {
    if state.job(job).is_none_or(|job| job.state.is_terminal()) {
        return 0;
    }
    let open = state
        .array(job)
        .map(|array| array.tasks)
        .map(|tasks| tasks.all - tasks.succeeded - tasks.failed - tasks.cancelled);
    open.unwrap_or(0).max(1)
}

//! Lists the bundles of a job, a task, an array or a pipeline, each with the folder that it is unpacked into.

mod intermediate;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use hodei_api_types::{convert::files as convert, files::folder_of};
use hodei_proto::v1::{self, PlacedBundle};
use hodei_state::{
    State,
    array::TaskState,
    files::{BundleInfo, Digest},
    ids::{JobId, PipelineId},
    job::{JobState, Reason},
};
use tonic::Status;

pub use self::intermediate::Intermediate;
use crate::error;

/// The outputs of jobs whose results only the archive has.
pub type ArchivedOutputs = BTreeMap<JobId, Vec<PlacedBundle>>;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Direction {
    Inputs,
    Outputs,
}

/// Bundles in unpacking order. The outputs of an array are looked up lazily, in [`Listing::take`].
pub struct Listing {
    state: State,
    parts: Vec<Part>,
    /// Where [`Listing::take`] continues.
    pub next: Position,
    /// The jobs and tasks that declare outputs and have not ended.
    pub unfinished: u32,
    /// The jobs and tasks that have ended without success.
    pub unsuccessful: u32,
    /// Unsuccessful array tasks, and unsuccessful jobs that lack a required output.
    pub incomplete: u32,
    /// Whether an unfinished job is being cancelled.
    pub stopping: bool,
    /// The attempt whose outputs these are; 0 if they are not the outputs of one attempt.
    pub attempt: u32,
    /// Whether the outputs of that attempt stand in for final outputs that the job does not have.
    pub is_fallback: bool,
}

/// A bundle's position in a listing. It stays valid when more tasks end.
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

/// Which files of a bundle are unpacked, and into which folder. The fields are those of [`PlacedBundle`].
#[derive(Clone, Debug, Default)]
pub struct Placement {
    pub folder: String,
    pub pattern: String,
    input: Option<u32>,
}

#[derive(Clone, Debug)]
pub struct ListedBundle {
    pub position: Position,
    pub job: JobId,
    pub bundle: BundleInfo,
    pub placement: Placement,
}

impl From<ListedBundle> for PlacedBundle {
    fn from(ListedBundle { job, bundle, placement: Placement { folder, pattern, input }, .. }: ListedBundle) -> Self {
        Self { bundle: Some(convert::bundle(&bundle)), job_id: job.to_string(), folder, pattern, input }
    }
}

impl Listing {
    fn new(state: State, parts: Vec<Part>, unfinished: u32) -> Self {
        Self {
            state,
            parts,
            next: Position::default(),
            unfinished,
            unsuccessful: 0,
            incomplete: 0,
            stopping: false,
            attempt: 0,
            is_fallback: false,
        }
    }

    /// The inputs or the outputs of a job, a task or an array.
    ///
    /// # Errors
    /// An upload that the job names is gone, or its owner may no longer read an input.
    pub fn of_job(state: State, job: JobId, direction: Direction) -> Result<Self, Status> {
        match direction {
            Direction::Inputs => Self::of_job_inputs(state, job),
            Direction::Outputs => Ok(Self::of_job_outputs(state, job)),
        }
    }

    fn of_job_outputs(state: State, job: JobId) -> Self {
        let files = state.job_files(job).unwrap_or_default();
        let unfinished = if files.outputs.is_empty() { 0 } else { unfinished(&state, job) };
        let parts = match state.task(job) {
            Some((array, number)) => task_outputs(&state, array, number),
            None => vec![Part { job, bundle: None, placement: Placement::default() }],
        };

        let unsuccessful = unsuccessful(&state, job);
        let incomplete = incomplete(&state, job);
        let stopping = unfinished > 0 && is_stopping(&state, job);
        Self { unsuccessful, incomplete, stopping, ..Self::new(state, parts, unfinished) }.or_newest_attempt(job)
    }

    /// The job's uploads, followed by the outputs that it takes from upstream jobs.
    fn of_job_inputs(state: State, job: JobId) -> Result<Self, Status> {
        let files = state.job_files(job).unwrap_or_default();
        state.check_inputs(job).map_err(|refusal| error::refusal(&refusal))?;
        hodei_api_types::files::check_uploads(&state, job)?;

        let owner = state.task(job).map_or(job, |(array, _)| array);
        let mut parts =
            files.bundles.iter().map(|digest| upload_part(&state, owner, digest)).collect::<Result<Vec<_>, _>>()?;
        let upstream: BTreeSet<JobId> = files.inputs.iter().map(|input| input.job).collect();
        parts.extend(files.inputs.into_iter().zip(0..).map(|(input, position)| Part {
            job: input.job,
            bundle: None,
            placement: Placement { folder: input.to, pattern: input.path, input: Some(position) },
        }));

        let unfinished = upstream.into_iter().map(|job| unfinished(&state, job)).fold(0, u32::saturating_add);
        Ok(Self::new(state, parts, unfinished))
    }

    /// The inputs or the outputs of a task whose job is not in the state.
    pub fn of_task(
        state: State,
        array: JobId,
        number: u32,
        task: TaskState,
        direction: Direction,
    ) -> Result<Self, Status> {
        let mut listing = Self::of_job(state, array, direction)?;
        if direction == Direction::Outputs {
            listing.parts = task_outputs(&listing.state, array, number);
            listing.unsuccessful = 0;
            listing.incomplete = 0;
            listing.unfinished = u32::from(listing.unfinished > 0 && task == TaskState::Unstarted);
            listing.stopping = false;
            listing.attempt = 0;
            listing.is_fallback = false;
        }
        Ok(listing)
    }

    /// The uploads of a pipeline's jobs, without duplicates.
    pub fn of_pipeline_inputs(state: State, pipeline: PipelineId) -> Result<Self, Status> {
        let mut parts = Vec::new();
        let mut seen = BTreeSet::new();
        for job in state.pipeline_jobs(pipeline, None) {
            let Some(files) = state.job_files(job.id) else { continue };
            for digest in files.bundles.iter().filter(|digest| seen.insert(**digest)) {
                parts.push(upload_part(&state, job.id, digest)?);
            }
        }
        Ok(Self::new(state, parts, 0))
    }

    /// The outputs of a pipeline's jobs, with a folder for each job.
    pub fn of_pipeline_outputs(
        state: State,
        pipeline: PipelineId,
        mut archived: ArchivedOutputs,
    ) -> Result<Self, Status> {
        let has_outputs = |job| state.job_files(job).is_some_and(|files| !files.outputs.is_empty());
        let own_jobs: Vec<_> = state
            .pipeline_jobs(pipeline, None)
            .filter(|job| has_outputs(job.id) && state.is_current_in_pipeline(job.id))
            .map(|job| (job.id, state.spec(job.id).and_then(|spec| spec.name).unwrap_or_default()))
            .collect();

        let mut parts = Vec::new();
        let mut unfinished_count = 0_u32;
        let mut unsuccessful_count = 0_u32;
        let mut incomplete_count = 0_u32;
        let mut stopping = false;
        let mut folders = BTreeSet::new();

        // List the oldest job first. Then a job that joins the pipeline later changes neither the positions nor the
        // folder names of the other jobs.
        for (job, name) in state.inherited_outputs(pipeline).chain(own_jobs.into_iter().rev()) {
            // A job without a name, or whose folder is taken, gets its id as the folder.
            let folder = (!name.is_empty()).then(|| folder_of(&name)).filter(|folder| folders.insert(folder.clone()));
            let placement = Placement { folder: folder.unwrap_or_else(|| job.to_string()), ..Placement::default() };
            if let Some(bundles) = archived.remove(&job) {
                parts.extend(archived_parts(bundles, &placement.folder)?);
                continue;
            }

            parts.push(Part { job, bundle: None, placement });
            unfinished_count = unfinished_count.saturating_add(unfinished(&state, job));
            unsuccessful_count = unsuccessful_count.saturating_add(unsuccessful(&state, job));
            incomplete_count = incomplete_count.saturating_add(incomplete(&state, job));
            stopping |= is_stopping(&state, job);
        }
        Ok(Self {
            unsuccessful: unsuccessful_count,
            incomplete: incomplete_count,
            stopping,
            ..Self::new(state, parts, unfinished_count)
        })
    }

    /// Lists the bundles of an archived job.
    pub fn of_bundles(state: State, bundles: Vec<PlacedBundle>) -> Result<Self, Status> {
        Ok(Self::new(state, archived_parts(bundles, "")?, 0))
    }

    pub fn is_done(&self) -> bool {
        self.next.part >= self.parts.len()
    }

    /// The next bundles: `limit` of them, unless the listing ends.
    pub fn take(&mut self, limit: usize) -> Vec<ListedBundle> {
        let mut taken = Vec::new();
        while let Some(Part { job, bundle, placement }) = self.parts.get(self.next.part) {
            let Position { part, task: first_task } = self.next;
            // A part is either one fixed bundle, or all outputs of its job from `first_task` on.
            let fixed = bundle.map(|bundle| (None, *job, bundle));
            let after_task = first_task.checked_sub(1);
            let job_outputs = bundle.is_none().then(|| self.state.outputs(*job, after_task));
            let outputs = job_outputs.into_iter().flatten().map(|output| (output.task, output.owner, output.bundle));

            for (task, job, bundle) in fixed.into_iter().chain(outputs) {
                let position = Position { part, task: task.unwrap_or(0) };
                if taken.len() == limit {
                    self.next = position;
                    return taken;
                }

                let mut placement = placement.clone();
                if let Some(task) = task {
                    placement.folder = Path::new(&placement.folder).join(task.to_string()).display().to_string();
                }
                taken.push(ListedBundle { position, job, bundle, placement });
            }
            self.next = Position { part: part + 1, task: 0 };
        }
        taken
    }
}

/// Converts archived bundles into parts inside the folder `below`.
fn archived_parts(bundles: Vec<PlacedBundle>, below: &str) -> Result<Vec<Part>, Status> {
    let parts = bundles.into_iter().map(|PlacedBundle { bundle, job_id, folder, pattern, input }| {
        let v1::Bundle { digest, size, unpacked, files } = bundle?;
        let bundle = Some(BundleInfo { digest: convert::digest(&digest, "digest").ok()?, size, unpacked, files });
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

fn upload_part(state: &State, job: JobId, digest: &Digest) -> Result<Part, Status> {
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

/// As [`unsuccessful`], but 0 for a job that has delivered its required outputs despite its failure.
fn incomplete(state: &State, job: JobId) -> u32 {
    let is_reported =
        state.job(job).is_some_and(|job| matches!(job.reason.as_deref(), Some(Reason::OutputsMissing { .. })));
    let has_required_output =
        || state.job_files(job).is_some_and(|files| files.outputs.iter().any(|output| !output.optional));
    let is_array = state.array(job).is_some_and(|array| !array.is_gang());

    let has_gap = is_reported || is_array || (state.output_totals(job).is_none() && has_required_output());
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
    let tasks = state.array(job).map(|array| array.tasks);
    let open = tasks.map(|tasks| tasks.all - tasks.succeeded - tasks.failed - tasks.cancelled);
    open.unwrap_or(0).max(1)
}

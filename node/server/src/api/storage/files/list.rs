//! `ListBundles` and `ListFiles`: the inputs and outputs of a job or a pipeline.
//!
//! ```text
//! FileSelector ─ Listing: bundles and their folders, from the state ─ Contents: files, from the bundles' indexes
//! ```
//!
//! Both are read in pages from one snapshot of the state, so an array of any size takes the memory of a page.

mod contents;
mod listing;

use std::collections::BTreeMap;

use async_recursion::async_recursion as boxed;
use futures::{StreamExt as _, stream};
use hodei_common::blocking::Budget;
use hodei_proto::v1::{
    FileSelector, JobSelector, ListBundlesRequest, ListBundlesResponse, ListFilesRequest, ListFilesResponse,
    file_selector::Of,
};
use hodei_raft::View;
use hodei_state::{
    SelectError, State,
    ids::{Caller, JobId, PipelineId},
};
use tonic::Status;

pub use self::contents::{Contents, FilePosition, OpenBundle, bundle_error, parse_patterns};
use self::listing::{ArchivedOutputs, Direction, Intermediate, Listing};
use super::Files;
use crate::{
    api::{
        Call, ResponseStream,
        request::{
            find::{self, JobLocation},
            privacy::may_use_outputs,
        },
    },
    error,
};

/// Small enough that a response fits into a message, even with the longest folders and patterns.
const BUNDLES_PER_ANSWER: usize = 500;
const FILES_PER_ANSWER: usize = 5_000;

impl Files {
    /// Sends the bundles of a job, an array or a pipeline, in the order in which to unpack them.
    ///
    /// # Errors
    /// Bad input, no such job or pipeline, an agent without a live attempt, no quorum.
    pub async fn list_bundles(
        &self,
        call: Call,
        request: ListBundlesRequest,
    ) -> Result<ResponseStream<ListBundlesResponse>, Status> {
        let listing = self.listing(call, request.files).await?;
        let pages = stream::unfold(Some(listing), async |listing| {
            let mut listing = listing?;
            let bundles = listing.take(BUNDLES_PER_ANSWER).into_iter().map(Into::into).collect();
            if !listing.is_done() {
                return Some((ListBundlesResponse { bundles, ..ListBundlesResponse::default() }, Some(listing)));
            }

            let Listing { unfinished, unsuccessful, incomplete, stopping, attempt, is_fallback, .. } = listing;
            let last =
                ListBundlesResponse { bundles, unfinished, unsuccessful, incomplete, stopping, attempt, is_fallback };
            Some((last, None))
        });

        if request.reads_parts {
            return Ok(self.send(pages.map(Ok)));
        }
        let files = self.clone();
        Ok(self.send(pages.then(move |mut page| {
            let files = files.clone();
            async move {
                for placed in &mut page.bundles {
                    files.flatten(call.caller, placed).await?;
                }
                Ok(page)
            }
        })))
    }

    /// Streams the list of files of a job, an array or a pipeline.
    ///
    /// # Errors
    /// As [`Files::list_bundles`]. The stream ends with an error if a bundle cannot be read.
    pub async fn list_files(
        &self,
        call: Call,
        request: ListFilesRequest,
    ) -> Result<ResponseStream<ListFilesResponse>, Status> {
        let patterns = parse_patterns("patterns", &request.patterns)?;
        let contents = self.contents(call, request.files).await?.matching(patterns);
        Ok(self.send(stream::try_unfold((contents, false), move |(contents, is_done)| async move {
            if is_done {
                return contents.check_gone().map(|()| None);
            }

            let (files, contents) = contents.page(FILES_PER_ANSWER, call.with_new_deadline().deadline).await?;
            let is_last = contents.position().is_none();
            let unfinished = if is_last { contents.unfinished() } else { 0 };
            let attempt = contents.attempt().unwrap_or(0);
            Ok(Some((ListFilesResponse { files, unfinished, attempt }, (contents, is_last))))
        })))
    }

    /// The files that a selector names. Their bundles are read lazily.
    #[boxed]
    pub async fn contents(&self, call: Call, selector: Option<FileSelector>) -> Result<Contents, Status> {
        Ok(Contents::new(self.listing(call, selector).await?, self.bundles.clone()))
    }

    /// Whether the archive shows that the job ran after the backup from which the cluster was restored.
    async fn has_unseen_run(&self, state: &State, job: JobId) -> bool {
        let Some(archive) = &self.archive else { return false };
        archive.unseen_run(state, job).await.is_some()
    }

    /// The outputs of those jobs of a pipeline that ran after the backup from which the cluster was restored.
    async fn unseen_outputs(&self, state: &State, pipeline: PipelineId) -> Result<ArchivedOutputs, Status> {
        let mut outputs = BTreeMap::new();
        let was_restored = state.cluster().is_some_and(|cluster| cluster.recovered_at.is_some());
        let Some(archive) = self.archive.as_ref().filter(|_| was_restored) else { return Ok(outputs) };

        let jobs: Vec<_> = state.pipeline_jobs(pipeline, None).map(|job| job.id).collect();
        for job in jobs {
            if let Some(found) = archive.unseen_run(state, job).await {
                outputs.insert(
                    job,
                    archive.bundles_of(&found, false, |upstream| may_use_outputs(state, &found.job, upstream)).await?,
                );
            }
        }
        Ok(outputs)
    }

    /// Checks the caller's access, and lists the bundles of the attempt, job or pipeline that `selector` names.
    async fn listing(&self, call: Call, selector: Option<FileSelector>) -> Result<Listing, Status> {
        let selector = selector.unwrap_or_default();
        let intermediate = intermediate(&selector)?;
        let FileSelector { of, inputs, .. } = selector;
        let direction = if inputs { Direction::Inputs } else { Direction::Outputs };

        match of {
            Some(Of::Attempt(attempt)) => {
                // Inputs are complete before an attempt is assigned, so any state with the attempt has all of them.
                let (state, job) = self.live_attempt(call, Some(&attempt), |_, _| true).await?;
                Listing::of_job(state, job, Direction::Inputs)
            }
            _ if matches!(call.caller, Caller::Agent(_)) => {
                Err(error::not_allowed("an agent may list only the inputs of its own live attempts"))
            }
            Some(Of::Job(selector)) => match intermediate {
                Some(files) => self.intermediate_listing(call, selector, files).await,
                None => self.job_listing(call, selector, direction).await,
            },
            Some(Of::Pipeline(selector)) => self.pipeline_listing(call, &selector, direction).await,
            None => Err(error::invalid("files", "a job, a pipeline or an attempt")),
        }
    }

    async fn job_listing(&self, call: Call, selector: JobSelector, direction: Direction) -> Result<Listing, Status> {
        let View { state, .. } = call.view(&self.handle, false).await?;

        // A task can have files even if its job has not been created yet, or was removed.
        if let Err(SelectError::NoJob { array, number, state: Some(task) }) =
            find::select_job(&state, &selector.text, call.caller)
            && !self.has_unseen_run(&state, array).await
        {
            call.check_read_job(&state, array)?;
            return Listing::of_task(state, array, number, task, direction);
        }

        match (find::readable_job(&state, Some(&selector), call, self.archive.as_ref()).await?, &self.archive) {
            (JobLocation::InState(job), _) => Listing::of_job(state, job, direction),
            (JobLocation::Archived(job), Some(archive)) => {
                let inputs = direction == Direction::Inputs;
                let bundles =
                    archive.bundles_of(&job, inputs, |upstream| may_use_outputs(&state, &job.job, upstream)).await?;
                Listing::of_bundles(state, bundles)
            }
            (JobLocation::Archived(_), None) => Err(error::internal("an archived job without an archive")),
        }
    }

    async fn intermediate_listing(
        &self,
        call: Call,
        selector: JobSelector,
        files: Intermediate,
    ) -> Result<Listing, Status> {
        let View { state, .. } = call.view(&self.handle, false).await?;

        // A task's checkpoints are stored with its array, and do not need the task's job.
        if !matches!(files, Intermediate::Attempt(_))
            && let Err(SelectError::NoJob { array, number, state: Some(_) }) =
                find::select_job(&state, &selector.text, call.caller)
        {
            call.check_read_job(&state, array)?;
            return Listing::of_checkpoint(state, array, Some(number), files);
        }

        match (find::readable_job(&state, Some(&selector), call, self.archive.as_ref()).await?, files) {
            (JobLocation::InState(job), Intermediate::Attempt(number)) => Listing::of_attempt(state, job, number),
            (JobLocation::InState(job), _) => Listing::of_checkpoint(state, job, None, files),
            (JobLocation::Archived(archived), Intermediate::Attempt(number)) if number == archived.job.attempt => {
                self.job_listing(call, selector, Direction::Outputs).await
            }
            (JobLocation::Archived(archived), _) => {
                let message =
                    format!("job {} was removed, and the archive has only its final outputs", archived.job.id);
                Err(error::not_found(error::code::UNKNOWN_BUNDLE, message))
            }
        }
    }

    async fn pipeline_listing(&self, call: Call, selector: &str, direction: Direction) -> Result<Listing, Status> {
        let View { state, .. } = call.view(&self.handle, false).await?;
        let found = find::pipeline(&state, selector, call.caller)?;
        let pipeline = found.id;
        call.check_read(&state, "pipeline", pipeline, Some(found.ownership()))?;

        let archived = match direction {
            Direction::Inputs => BTreeMap::new(),
            Direction::Outputs => self.unseen_outputs(&state, pipeline).await?,
        };

        // The listing decodes the spec of every job.
        let listing = Budget::Report.run(move || {
            state.pipeline_jobs(pipeline, None).try_for_each(|job| call.check_read_job(&state, job.id))?;
            match direction {
                Direction::Inputs => Listing::of_pipeline_inputs(state, pipeline),
                Direction::Outputs => Listing::of_pipeline_outputs(state, pipeline, archived),
            }
        });
        listing.await.map_err(error::unavailable)?
    }
}

/// The checkpoint or attempt that a selector names, if any.
fn intermediate(selector: &FileSelector) -> Result<Option<Intermediate>, Status> {
    let (field, files) = match (selector.attempt_number, selector.checkpoint) {
        (0, false) => return Ok(None),
        (0, true) if selector.unconfirmed => ("checkpoint", Intermediate::UnconfirmedCheckpoint),
        (0, true) => ("checkpoint", Intermediate::Checkpoint),
        (number, _) => ("attempt", Intermediate::Attempt(number)),
    };

    if selector.inputs || (selector.checkpoint && selector.attempt_number > 0) {
        return Err(error::invalid(field, "only one of inputs, attempt and checkpoint"));
    }
    if !matches!(selector.of, Some(Of::Job(_))) {
        return Err(error::invalid(field, "the files of a job"));
    }
    Ok(Some(files))
}

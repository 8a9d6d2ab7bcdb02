//! Small files that need no separate transfer: inputs inside a submission, and outputs inside the response to a request
//! that waits for jobs.

use std::{
    io::Cursor,
    ops::RangeInclusive,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use futures::StreamExt as _;
use hodei_api_types::convert::files::{add_bundles, bundle_info_from_summary, hex};
use hodei_bundle::{Kind, Reader};
use hodei_common::blocking::spawn_blocking;
use hodei_logs::bundles::{SMALL_BYTES, Span};
use hodei_proto::v1::{QueueJobRequest, QueueJobResponse};
use hodei_state::{
    State,
    command::Submission,
    files::{BundleInfo, Digest, STORED_BUNDLE_LEVEL},
    ids::JobId,
};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::Files;
use crate::{
    api::{Call, submit::submit_with},
    error,
};

const SMALL_FILE_TIMEOUT: Duration = Duration::from_secs(3);
/// Limits for the files in a submission. Paths count toward the byte limit.
const MAX_INPUT_FILES: usize = 100;
const MAX_INPUT_BYTES: usize = 32 << 10;
/// Limits for the output files in one response.
const MAX_OUTPUT_FILES: usize = 1_000;
const MAX_OUTPUT_BYTES: u64 = 4 << 20;
/// How long to read output files for a response. Files that take longer are left out.
const READ_TIMEOUT: Duration = Duration::from_secs(1);

/// An output file to fetch from the given tasks. A job that is not an array counts as task 0.
#[derive(Clone, Debug)]
pub struct RequestedOutput {
    pub path: String,
    pub tasks: Vec<RangeInclusive<u32>>,
}

#[derive(Debug)]
pub struct TaskFile {
    pub job: JobId,
    pub task: u32,
    pub content: Vec<u8>,
}

impl Files {
    /// Packs files into a bundle, and appends it to the job's uploads.
    pub(in crate::api) async fn add_small_files(
        &self,
        call: Call,
        job: &mut QueueJobRequest,
        files: Vec<(String, Vec<u8>)>,
    ) -> Result<(BundleInfo, Bytes), Status> {
        let too_large =
            || error::invalid("files", "at most 100 files with 32 KiB of paths and contents; upload more as a bundle");
        let bytes: usize = files.iter().map(|(path, content)| path.len() + content.len()).sum();
        if files.len() > MAX_INPUT_FILES || bytes > MAX_INPUT_BYTES {
            return Err(too_large());
        }
        self.check_level(call).await?;

        let packing = spawn_blocking(move || {
            let mut bytes = Vec::new();
            hodei_bundle::from_contents(&files, &mut bytes)
                .map(|summary| (bundle_info_from_summary(summary), Bytes::from(bytes)))
        });
        let refused = |error| error::invalid("files", format!("relative paths of files: {error}"));
        let (info, bytes) = packing.await.map_err(error::internal)?.map_err(refused)?;
        if info.size > SMALL_BYTES {
            return Err(too_large());
        }

        // If this repeats a submission, reuse the uploads of the first one.
        let spec = job.spec.get_or_insert_default();
        let first =
            self.handle.inspect(|state| state.job_files(state.job_with_key(call.caller, &job.idempotency_key)?));
        if let Some((files, first)) = spec.files.as_mut().zip(first) {
            self.reuse_uploads(call, &mut files.bundles, &first.bundles).await?;
        }

        add_bundles(spec, &[hex(&info.digest)]);
        Ok((info, bytes))
    }

    /// Stores the bundle from [`Files::add_small_files`], and commits it with the submission.
    pub(in crate::api) async fn submit_with_bundle(
        &self,
        call: Call,
        submission: Submission,
        (info, bytes): (BundleInfo, Bytes),
    ) -> Result<QueueJobResponse, Status> {
        let timed_out = |_| error::unavailable("the files were not stored in time");
        let stored = tokio::time::timeout_at(call.deadline, self.bundles.store_small(info, bytes))
            .await
            .map_err(timed_out)??;

        if self.handle.inspect(State::feature_level) >= STORED_BUNDLE_LEVEL {
            return submit_with(&self.handle, call, submission, Some(stored)).await;
        }
        self.bundles.commit(stored, call.caller.user()).await?;
        submit_with(&self.handle, call, submission, None).await
    }

    /// Reads the requested outputs on a best-effort basis. Skips files that are private, in large or unavailable
    /// bundles, or beyond the response's limits. The client downloads those separately, and gets any error then.
    pub(in crate::api) async fn small_outputs(
        &self,
        call: Call,
        state: &State,
        wanted: &[(JobId, &RequestedOutput)],
    ) -> Vec<TaskFile> {
        // Select the bundles that fit into the response. For each, `spans` has the bytes to read, and `selected` has
        // the job, the task and the path to extract.
        let mut selected = Vec::new();
        let mut spans = Vec::new();
        let mut remaining_files = MAX_OUTPUT_FILES;
        let mut bytes = 0;
        for &(job, file) in wanted.iter().filter(|(job, _)| state.may_read_job(call.viewer(), *job)) {
            for tasks in &file.tasks {
                let after_task = tasks.start().checked_sub(1);
                let outputs = state.outputs(job, after_task).map(|output| (output.task.unwrap_or(0), output.bundle));
                for (task, info) in outputs.take_while(|(task, _)| task <= tasks.end()).take(remaining_files) {
                    remaining_files -= 1;
                    let size = info.size.max(info.unpacked);
                    if size <= SMALL_BYTES && bytes + size <= MAX_OUTPUT_BYTES {
                        bytes += size;
                        selected.push((job, task, file.path.clone()));
                        spans.push(Span::whole(info, None));
                    }
                }
            }
        }
        if spans.is_empty() {
            return Vec::new();
        }

        let bundles: Vec<_> = self.bundles.read(spans).take_until(sleep(READ_TIMEOUT)).collect().await;
        let extract_files = move || {
            let mut files = Vec::new();
            for ((job, task, path), bundle) in selected.into_iter().zip(bundles) {
                let Ok(bundle) = bundle else { continue };
                let Some(content) = file_of_bundle(bundle, Path::new(&path)) else { continue };
                files.push(TaskFile { job, task, content });
            }
            files
        };
        spawn_blocking(extract_files).await.unwrap_or_default()
    }
}

/// Extracts one file from a bundle. Blocks the thread.
fn file_of_bundle(bundle: Bytes, path: &Path) -> Option<Vec<u8>> {
    let mut reader = Reader::new(Cursor::new(bundle)).ok()?;
    let mut content = Vec::new();
    let entry = reader.index().find(path).filter(|entry| entry.kind == Kind::File)?.clone();
    reader.copy(&entry, 0..entry.size, &mut content).ok().map(|()| content)
}

impl Files {
    /// Reads a file of a small bundle; `None` if it has no such file, or the nodes have lost it for good.
    pub(in crate::api) async fn read_small_file(
        &self,
        state: &State,
        digest: &Digest,
        name: &str,
    ) -> Result<Option<Vec<u8>>, Status> {
        let Some(bundle) = state.bundle(digest).filter(|bundle| state.is_stored(bundle)) else {
            return Ok(None);
        };

        let unavailable = || error::unavailable("no node that stores this record of the job answers");
        let mut chunks = self.bundles.read(vec![Span::whole(bundle.info, None)]);
        let bytes = timeout(SMALL_FILE_TIMEOUT, chunks.next()).await.ok().flatten().ok_or_else(unavailable)??;

        let path = PathBuf::from(name);
        spawn_blocking(move || file_of_bundle(bytes, &path)).await.map_err(error::internal)
    }
}

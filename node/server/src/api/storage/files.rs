//! `FileService`: the input and output files of jobs. Users can read the bundles of the jobs that they may read. Agents
//! can read only the inputs of their own attempts.

mod checkpoints;
mod flat;
mod list;
mod parts;
mod repeated;
mod small;

use std::{collections::BTreeSet, fs::File, ops::Range, sync::Arc};

use async_recursion::async_recursion as boxed;
use futures::{Stream, StreamExt as _, TryStreamExt as _, stream};
use hodei_api_types::convert::{files, from_proto};
use hodei_logs::bundles::{self, Bundles, CLIENT_IDLE_TIMEOUT, Span, Uploader};
use hodei_proto::v1::{
    self, BundleRange, JobSelector, ReadBundlesRequest, ReadBundlesResponse, UploadRequest, UploadResponse,
};
use hodei_raft::Handle;
use hodei_state::{
    State,
    files::{BundleInfo, Digest, FILES_LEVEL},
    ids::{Caller, JobId},
};
use tokio::{task, time::timeout};
use tonic::Status;

use self::flat::{FlatBundles, RequestedRange};
pub use self::{
    list::*,
    small::{RequestedOutput, TaskFile},
};
use crate::{
    api::{
        Call, ResponseStream,
        request::{answers::produce, find, privacy::may_use_outputs},
    },
    archive::{Archive, Flusher},
    audit, error,
};

const MAX_RANGES_PER_REQUEST: usize = 1_000;

#[derive(Clone)]
pub struct Files {
    pub handle: Handle,
    pub bundles: Bundles,
    pub archive: Option<Archive>,
    pub flusher: Flusher,
    flat: Arc<FlatBundles>,
}

impl Files {
    pub fn new(handle: Handle, bundles: Bundles, archive: Option<Archive>, flusher: Flusher) -> Self {
        Self { handle, bundles, archive, flusher, flat: Arc::default() }
    }

    /// Stores a bundle or a part.
    ///
    /// # Errors
    /// Bad input, a feature level below 4, or the caller is an agent whose attempt is not live or returns no files.
    /// Later errors end the response stream.
    pub async fn upload(
        &self,
        call: Call,
        mut requests: impl Stream<Item = Result<UploadRequest, Status>> + Send + Unpin + 'static,
    ) -> Result<ResponseStream<UploadResponse>, Status> {
        let first = timeout(CLIENT_IDLE_TIMEOUT, requests.next())
            .await
            .map_err(|_| error::unavailable("timed out waiting for the upload to start"))?;
        let first = first.transpose()?.unwrap_or_default();

        let call = call.with_new_deadline();
        let info = bundles::named_bundle(&first)?;
        audit::record_upload(hodei_bundle::Digest(info.digest));
        self.check_level(call).await?;

        if let Some(part) = first.part {
            let part = self.part_sender(call, first.attempt.as_ref(), info, part).await?;
            let uploader = Uploader { caller: Some(call.caller), part: Some(part), ..Uploader::default() };
            return Ok(self.bundles.upload(info, uploader, first.data, requests));
        }
        let mut job_owner = None;
        if matches!(call.caller, Caller::Agent(_)) {
            let (state, job) = self.live_attempt(call, first.attempt.as_ref(), State::returns_files).await?;
            job_owner = state.job(job).and_then(|job| job.owner.user());
        }

        // Knowing the digest of another user's bundle must not grant access to it. So the caller has to send the
        // content even if the cluster already stores it.
        let must_prove =
            call.caller.user().is_some() && !call.private_bundles(&self.handle, vec![info.digest]).await?.is_empty();
        let uploader =
            Uploader { user: call.caller.user(), job_owner, caller: Some(call.caller), must_prove, part: None };
        Ok(self.bundles.upload(info, uploader, first.data, requests))
    }

    /// Stores a bundle that this node has packed for the caller.
    ///
    /// # Errors
    /// No disk space, no second node, no quorum.
    #[boxed]
    pub async fn put_packed(
        &self,
        call: Call,
        summary: hodei_bundle::Summary,
        file: File,
    ) -> Result<BundleInfo, Status> {
        audit::record_upload(summary.digest);
        self.bundles.put_file(summary, call.caller.user(), file).await
    }

    /// Sends ranges of bundles.
    ///
    /// # Errors
    /// Bad input, an unknown bundle, an agent requests a bundle that is not its input. Later errors end the stream.
    pub async fn read_bundles(
        &self,
        call: Call,
        mut request: ReadBundlesRequest,
    ) -> Result<ResponseStream<ReadBundlesResponse>, Status> {
        if request.ranges.len() > MAX_RANGES_PER_REQUEST {
            return Err(error::invalid("ranges", "at most 1,000"));
        }
        if matches!(call.caller, Caller::Agent(_)) {
            request.ranges.iter_mut().for_each(flat::restore_name);
        }
        let digest = |range: &BundleRange| files::digest(&range.digest, "ranges.digest");
        let digests = request.ranges.iter().map(digest).collect::<Result<Vec<_>, _>>()?;

        // An agent may read only the inputs of its attempt, and a user only the bundles of readable jobs.
        let mut state = if matches!(call.caller, Caller::Agent(_)) {
            let are_inputs = |state: &State, job| digests.iter().all(|digest| state.is_input_of(job, digest));
            let (state, _job) = self.live_attempt(call, request.attempt.as_ref(), are_inputs).await?;
            state
        } else {
            self.check_ranges(call, &request.ranges, &digests).await?;
            self.handle.view().state
        };
        if digests.iter().any(|digest| state.bundle(digest).is_none()) {
            // The local state may lag behind a recent upload.
            state = call.view(&self.handle, false).await?.state;
        }

        let mut ranges = Vec::new();
        for (range, digest) in request.ranges.into_iter().zip(digests) {
            let job = Some(&range.job_id).filter(|id| !id.is_empty());
            let job = job.map(|id| from_proto::id::<JobId>(id, "ranges.job_id")).transpose()?;
            let flat = if request.reads_parts { None } else { self.parted_bundle(&state, job, digest).await? };
            ranges.push(match flat {
                Some(bundle) => RequestedRange::Flat { bundle, job, offset: range.offset, length: range.length },
                None => RequestedRange::Stored(self.resolve_range(&state, range, job, digest).await?),
            });
        }

        Ok(self.send(stream::iter(self.read_ranges(ranges)).flatten().enumerate().map(|(sent, chunk)| {
            if sent > 0 {
                hodei_state::failpoint!("bundle::chunk-sent");
            }
            chunk.map(|data| ReadBundlesResponse { data })
        })))
    }

    /// Checks a range against its bundle's size.
    async fn resolve_range(
        &self,
        state: &State,
        BundleRange { offset, length, .. }: BundleRange,
        job: Option<JobId>,
        digest: Digest,
    ) -> Result<Span, Status> {
        let size = match state.bundle(&digest) {
            Some(bundle) => bundle.info.size,
            // Nodes would find a part by its digest, but it may be read only as a range of its bundle.
            None if length > 0 && state.bundle_or_part(&digest).is_none() => hodei_bundle::MAX_SIZE,
            None => self.bundles.archived_size(job, digest).await?,
        };
        Ok(Span { job, digest, range: range_within(size, offset, length)? })
    }

    /// Checks that a user may read the bundles of these ranges. A bundle that is only in the archive is readable if it
    /// belongs to the range's job, and the user may read that job.
    async fn check_ranges(&self, call: Call, ranges: &[BundleRange], digests: &[Digest]) -> Result<(), Status> {
        let private_digests = call.private_bundles(&self.handle, digests.to_vec()).await?;

        // The state grants no access to these bundles, so each of them must belong to a readable archived job.
        let mut archived_digests = BTreeSet::new();
        let mut visited_jobs = BTreeSet::new();
        for (range, digest) in ranges.iter().zip(digests).filter(|(_, digest)| private_digests.contains(digest)) {
            let is_new_job = !range.job_id.is_empty() && visited_jobs.insert(&range.job_id);
            if is_new_job {
                archived_digests.extend(self.digests_of_archived_job(call, &range.job_id).await?);
            }

            let digest = files::hex(digest);
            if !archived_digests.contains(&digest) {
                return Err(error::not_allowed(format!("bundle {digest} belongs to no job that you may read")));
            }
        }
        Ok(())
    }

    /// The hex digests of an archived job's outputs and inputs. Empty if there is no archive, or if the job is read
    /// from the state. Fails if the caller may not read the job.
    async fn digests_of_archived_job(&self, call: Call, job_id: &str) -> Result<Vec<String>, Status> {
        let Some(archive) = &self.archive else { return Ok(Vec::new()) };
        let state = self.handle.view().state;
        let selector = JobSelector { text: job_id.to_owned() };
        let location = find::readable_job(&state, Some(&selector), call, Some(archive)).await?;
        let find::JobLocation::Archived(job) = location else { return Ok(Vec::new()) };

        let mut digests = Vec::new();
        for wants_inputs in [false, true] {
            let bundles =
                archive.bundles_of(&job, wants_inputs, |upstream| may_use_outputs(&state, &job.job, upstream)).await?;
            digests.extend(bundles.into_iter().filter_map(|placed| Some(placed.bundle?.digest)));
        }
        Ok(digests)
    }

    /// Forwards a stream to the client with backpressure, up to the first error.
    fn send<T: Send + 'static>(
        &self,
        answers: impl Stream<Item = Result<T, Status>> + Send + 'static,
    ) -> ResponseStream<T> {
        let (receiver, sending) = produce(1, |sender| async move {
            let mut answers = std::pin::pin!(answers);
            while let Some(answer) = answers.try_next().await? {
                let unread = |_| error::too_slow("the answers are not being read");
                sender.send_timeout(Ok(answer), CLIENT_IDLE_TIMEOUT).await.map_err(unread)?;
                task::yield_now().await;
            }
            Ok(())
        });
        self.bundles.spawn(sending);
        receiver
    }

    /// Checks that the cluster can keep files.
    ///
    /// # Errors
    /// The feature level is too low; no quorum.
    #[boxed]
    pub async fn check_level(&self, call: Call) -> Result<(), Status> {
        if self.handle.inspect(State::feature_level) >= FILES_LEVEL {
            return Ok(());
        }
        match call.view(&self.handle, false).await?.state.feature_level() {
            level if level >= FILES_LEVEL => Ok(()),
            level => Err(error::failed_precondition(format!(
                "files need feature level {FILES_LEVEL}, and the cluster has level {level}: upgrade all nodes, and run \
                 `hodei-node cluster upgrade finalize`"
            ))),
        }
    }

    /// Checks that `attempt` is live on the calling agent, and that `is_allowed` accepts its job. Returns the state in
    /// which the check passed, and the job.
    async fn live_attempt(
        &self,
        call: Call,
        attempt: Option<&v1::AttemptRef>,
        is_allowed: impl Fn(&State, JobId) -> bool,
    ) -> Result<(State, JobId), Status> {
        let Caller::Agent(worker) = call.caller else {
            return Err(error::not_allowed("only agents may select files by attempt"));
        };
        let id = from_proto::attempt(attempt)?;

        let check = |state: State| match state.attempt(id.job, id.attempt) {
            Some(attempt) if attempt.worker != worker => {
                Err(error::not_allowed("the attempt belongs to another worker"))
            }
            Some(attempt) if attempt.id == id && attempt.end.is_none() => {
                if is_allowed(&state, id.job) {
                    Ok((state, id.job))
                } else {
                    Err(error::not_allowed(format!("job {} has no such inputs or outputs", id.job)))
                }
            }
            _ => Err(error::failed_precondition(format!("attempt {} of job {} is not live", id.attempt, id.job))),
        };

        // The agent may have heard of its attempt from a node that is ahead of this one.
        match check(self.handle.view().state) {
            Err(_) => check(call.view(&self.handle, false).await?.state),
            allowed => allowed,
        }
    }
}

/// Checks a requested range. A length of 0 means the rest.
fn range_within(size: u64, offset: u64, length: u64) -> Result<Range<u64>, Status> {
    let end = if length == 0 { size } else { offset.saturating_add(length) };
    if offset > end || end > size {
        return Err(error::invalid("ranges", format!("a range within {size} bytes")));
    }
    Ok(offset..end)
}

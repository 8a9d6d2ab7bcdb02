//! Small bundles of files travel on the agent's stream: a job's inputs with `RunJob`, and its outputs with `JobResult`.
//!
//! Both are optimizations. On any problem, the agent falls back to `FileService`, which handles failures.

use std::{collections::VecDeque, time::Duration};

use futures::{StreamExt as _, future::BoxFuture};
use hodei_api_types::convert::{files, to_proto};
use hodei_logs::bundles::{SMALL_BYTES, Span};
use hodei_proto::v1::{self, SmallBundle, node_message::Kind};
use hodei_state::{
    State,
    files::{Digest, STORED_BUNDLE_LEVEL, StoredBundle},
    ids::AttemptRef,
};
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::{CommittedState, ReportedPhase, Session, SessionEnd};
use crate::{
    error,
    gateway::attempt::{Proposal, span},
};

/// How many sent bundles a session remembers: half of the capacity of an agent's cache.
const REMEMBERED_BUNDLES: usize = 32;
/// How long the session waits for the bytes of a job's uploads.
const READ_TIMEOUT: Duration = Duration::from_millis(50);
/// After a failed read, the session sends no small bundles for this long.
const READ_BACKOFF: Duration = Duration::from_secs(2);

/// The small uploads that were recently sent on this stream.
#[derive(Default)]
pub(super) struct SentBundles {
    /// Least recently used first.
    digests: VecDeque<Digest>,
    failed_at: Option<Instant>,
}

impl SentBundles {
    /// Notes that a job needs a bundle. Returns whether it is new to the agent.
    fn insert(&mut self, digest: Digest) -> bool {
        let known = self.digests.iter().position(|known| *known == digest);
        if let Some(index) = known {
            self.digests.remove(index);
        } else if self.digests.len() == REMEMBERED_BUNDLES {
            self.digests.pop_front();
        }
        self.digests.push_back(digest);
        known.is_none()
    }
}

/// A future that durably stores the outputs that came with a result.
pub(super) type StoreOutputs = BoxFuture<'static, Result<StoredBundle, Status>>;

impl Session {
    /// Reads the input bundles to send along with `RunJob`: those of up to [`SMALL_BYTES`] that the agent has not
    /// received recently. The agent downloads any other bundle that it needs.
    pub(super) async fn small_inputs(&mut self, state: &State, job_files: Option<&v1::JobFiles>) -> Vec<SmallBundle> {
        let sent = &mut self.sent_bundles;
        let Some(job_files) = job_files else { return Vec::new() };
        if sent.failed_at.is_some_and(|at| at.elapsed() <= READ_BACKOFF) {
            return Vec::new();
        }

        let uploads = job_files.bundles.iter().filter_map(|text| state.bundle(&files::digest(text, "").ok()?));
        let mut new_bundles = Vec::new();
        for upload in uploads.filter(|upload| upload.info.size <= SMALL_BYTES && !upload.has_parts()) {
            let is_new_to_agent = sent.insert(upload.info.digest);
            if is_new_to_agent {
                new_bundles.push(upload.info);
            }
        }
        if new_bundles.is_empty() {
            return Vec::new();
        }

        let chunks = self.gateway.bundles.read(new_bundles.iter().map(|info| Span::whole(*info, None)).collect());
        let contents = timeout(READ_TIMEOUT, chunks.collect::<Vec<_>>()).await.unwrap_or_default();
        let mut bundles = Vec::new();
        for (info, data) in new_bundles.iter().zip(contents) {
            let Ok(data) = data else { break };
            bundles.push(SmallBundle { bundle: Some(files::bundle(info)), data });
        }

        let has_read_failed = bundles.len() < new_bundles.len();
        sent.failed_at = has_read_failed.then(Instant::now);
        bundles
    }

    /// Returns the future that stores a result's outputs; `None` if the attempt is not live or declares no outputs.
    pub(super) fn store_outputs(
        &self,
        id: AttemptRef,
        SmallBundle { bundle, data }: SmallBundle,
    ) -> Option<StoreOutputs> {
        let level = self.gateway.handle.inspect(|state| {
            let is_live = matches!(CommittedState::of(state, self.on, id), CommittedState::Owned { .. });
            (is_live && !state.job_files(id.job)?.outputs.is_empty()).then(|| state.feature_level())
        })?;

        let bundles = self.gateway.bundles.clone();
        Some(Box::pin(async move {
            if level < STORED_BUNDLE_LEVEL {
                return Err(error::failed_precondition("the cluster is not finalized"));
            }
            bundles.store_small(files::bundle_info(&bundle.unwrap_or_default(), "bundle")?, data).await
        }))
    }

    /// Discards a result whose outputs could not be stored, and tells the agent to upload them separately.
    pub(super) async fn ask_for_upload(&mut self, id: AttemptRef, error: &Status) -> Result<(), SessionEnd> {
        let Some(attempt) = self.attempts.get_mut(&id) else { return Ok(()) };
        tracing::info!(parent: &span(id), why = error.message(), "cannot store the outputs in a result");

        attempt.reported_phase = ReportedPhase::Running;
        attempt.report = None;
        attempt.result = Proposal::Idle;
        self.send(Kind::UploadOutputs(v1::UploadOutputs { attempt: Some(to_proto::attempt_ref(&id)) })).await
    }
}

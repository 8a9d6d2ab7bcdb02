//! Small bundles travel on the agent's stream: uploads with `RunJob`, outputs with `JobResult`.
//!
//! Both are shortcuts. Whatever stands in their way, the agent moves the bundle through `FileService`, which has the rules for failures.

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

/// Half of the entries of an agent's cache.
const REMEMBERED_BUNDLES: usize = 32;
/// How long the session waits for the bytes of a job's uploads.
const READ_TIMEOUT: Duration = Duration::from_millis(50);
/// How long it reads none after that has failed.
const READ_BACKOFF: Duration = Duration::from_secs(2);

/// The small uploads that the agent has got on this stream.
#[derive(Default)]
pub(super) struct SentBundles {
    /// The one that a job has needed last is at the end.
    digests: VecDeque<Digest>,
    failed_at: Option<Instant>,
}

impl SentBundles {
    /// Notes that a job needs a bundle. Returns whether it is new to the agent.
    fn insert(&mut self, digest: Digest) -> bool {
        let known = self.digests.iter().position(|known| *known == digest);
        if let Some(at) = known.or((self.digests.len() == REMEMBERED_BUNDLES).then_some(0)) {
            self.digests.remove(at);
        }
        self.digests.push_back(digest);
        known.is_none()
    }
}

/// Makes the outputs in a result durable.
pub(super) type Storing = BoxFuture<'static, Result<StoredBundle, Status>>;

impl Session {
    /// The bundles to send with the order to run a job.
    pub(super) async fn small_inputs(&mut self, state: &State, wanted: Option<&v1::JobFiles>) -> Vec<SmallBundle> {
        let sent = &mut self.sent_bundles;
        let Some(wanted) = wanted.filter(|_| sent.failed_at.is_none_or(|at| at.elapsed() > READ_BACKOFF)) else {
            return Vec::new();
        };
        let uploads = wanted.bundles.iter().filter_map(|text| state.bundle(&files::digest(text, "").ok()?));
        let new: Vec<_> =
            uploads.map(|it| it.info).filter(|info| info.size <= SMALL_BYTES && sent.insert(info.digest)).collect();
        if new.is_empty() {
            return Vec::new();
        }
        let chunks = self.gateway.bundles.read(new.iter().map(|info| Span::whole(*info, None)).collect());
        let read = timeout(READ_TIMEOUT, chunks.collect::<Vec<_>>()).await.unwrap_or_default();
        let whole =
            |(info, data): (_, Result<_, _>)| Some(SmallBundle { bundle: Some(files::bundle(info)), data: data.ok()? });
        let bundles: Vec<_> = new.iter().zip(read).map_while(whole).collect();
        sent.failed_at = (bundles.len() < new.len()).then(Instant::now);
        bundles
    }

    /// `None`: the attempt may leave no outputs, so the command is proposed without them.
    pub(super) fn store_outputs(&self, id: AttemptRef, SmallBundle { bundle, data }: SmallBundle) -> Option<Storing> {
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

    /// Takes the attempt back to where the agent has its outputs to upload.
    pub(super) async fn ask_for_upload(&mut self, id: AttemptRef, why: &Status) -> Result<(), SessionEnd> {
        let Some(attempt) = self.attempts.get_mut(&id) else { return Ok(()) };
        tracing::info!(parent: &span(id), why = why.message(), "cannot store the outputs in a result");
        (attempt.said, attempt.report, attempt.result) = (ReportedPhase::Running, None, Proposal::Idle);
        self.send(Kind::UploadOutputs(v1::UploadOutputs { attempt: Some(to_proto::attempt_ref(&id)) })).await
    }
}

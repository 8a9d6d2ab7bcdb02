//! Keeps a submission idempotent when it is repeated from a fresh checkout. The files then have new modification times,
//! which change the digest of their bundle.

use hodei_api_types::convert::files::{digests, hex};
use hodei_bundle::{MAX_WHOLE_UNPACKED, Reader};
use hodei_common::blocking::spawn_blocking;
use hodei_proto::v1::QueueJobRequest;
use hodei_state::files::{BundleInfo, Digest};
use tokio::time::timeout_at;
use tonic::Status;

use super::{Files, bundle_error};
use crate::{api::Call, error};

impl Files {
    /// Applies [`Files::reuse_uploads`] to a job whose idempotency key matches an earlier submission.
    pub async fn reuse_uploads_of_job(&self, call: Call, job: Option<&mut QueueJobRequest>) -> Result<(), Status> {
        let Some(QueueJobRequest { spec: Some(spec), idempotency_key: key, .. }) = job else { return Ok(()) };
        let Some(files) = spec.files.as_mut().filter(|files| !files.bundles.is_empty() && !key.is_empty()) else {
            return Ok(());
        };

        let state = call.view(&self.handle, false).await?.state;
        let known = state.job_with_key(call.caller, key).and_then(|job| state.job_files(job)).unwrap_or_default();
        self.reuse_uploads(call, &mut files.bundles, &known.bundles).await
    }

    /// Replaces each digest in `sent` with the first submission's digest at the same position in `known`, if the two
    /// bundles differ only in modification times.
    ///
    /// # Errors
    /// The bundles cannot be read in time.
    pub async fn reuse_uploads(&self, call: Call, sent: &mut [String], known: &[Digest]) -> Result<(), Status> {
        let new = digests(sent)?;
        for ((text, new), known) in sent.iter_mut().zip(new).zip(known) {
            if new == *known {
                continue;
            }
            call.check_uploads(&self.handle, vec![new]).await?;

            let info = |digest| self.handle.inspect(|state| Some(state.bundle(digest)?.info));
            if let Some((new, known)) = info(&new).zip(info(known))
                && (new.files, new.unpacked) == (known.files, known.unpacked)
                && self.have_same_content(call, new, known).await?
            {
                *text = hex(&known.digest);
            }
        }
        Ok(())
    }

    async fn have_same_content(&self, call: Call, new: BundleInfo, known: BundleInfo) -> Result<bool, Status> {
        // Only the last part has modification times, so large bundles usually need not be read.
        let state = self.handle.view().state;
        let [new_parts, known_parts] = [new, known].map(|info| {
            let mut parts: Vec<_> = state.parts(&info.digest).map(|part| part.digest).collect();
            parts.pop();
            parts
        });
        if !new_parts.is_empty() && new_parts == known_parts {
            return Ok(true);
        }
        // Parts of the same owner and size differ only if their files do, unless the compressor has changed.
        if new.unpacked > MAX_WHOLE_UNPACKED {
            return Ok(false);
        }

        Ok(self.content_digest(call, new).await? == self.content_digest(call, known).await?)
    }

    async fn content_digest(&self, call: Call, info: BundleInfo) -> Result<hodei_bundle::Digest, Status> {
        let source = self.bundles.open(info, None);
        let reading = spawn_blocking(move || Reader::new(source)?.content_digest());
        let timed_out = |_| error::unavailable("timed out comparing the files with those of the first submission");
        timeout_at(call.deadline, reading).await.map_err(timed_out)?.map_err(error::internal)?.map_err(bundle_error)
    }
}

//! `FindParts`, `AddParts` and `ListParts`. A user's parts are that user's own, and an agent's belong to its job's owner.

use std::fs::File;

use async_recursion::async_recursion as boxed;
use hodei_api_types::convert::{files, from_proto};
use hodei_bundle::parts::{Owner, PartedBundle, StagedPart};
use hodei_logs::bundles::{Joined, PartSender};
use hodei_proto::v1::{
    AddPartsRequest, AddPartsResponse, AttemptRef, FindPartsRequest, FindPartsResponse, ListPartsRequest,
    ListPartsResponse, Part, PartUpload,
};
use hodei_state::{
    State,
    files::{BundleInfo, Digest},
    ids::{Caller, UserId},
    parts::{MAX_PARTS, PARTS_LEVEL},
};
use tonic::Status;

use super::Files;
use crate::{api::Call, audit, error};

impl Files {
    /// # Errors
    /// Bad input, or the caller is an agent whose attempt is not live or returns no files.
    pub async fn find_parts(&self, call: Call, request: FindPartsRequest) -> Result<FindPartsResponse, Status> {
        let digests = digests(&request.digests)?;
        let Some(owner) = self.part_owner(call, request.attempt.as_ref()).await? else {
            return Ok(FindPartsResponse { owner: Vec::new(), missing: request.digests });
        };

        // A stale answer costs an upload, or a refusal of the bundle.
        let missing = self.bundles.missing_parts(&self.handle.view().state, owner, &digests);
        Ok(FindPartsResponse { owner: PartSender::owner_id(owner).0.to_vec(), missing: to_wire(missing) })
    }

    /// # Errors
    /// As [`Files::find_parts`]; the parts are no valid bundle; no quorum.
    pub async fn add_parts(&self, call: Call, request: AddPartsRequest) -> Result<AddPartsResponse, Status> {
        let digests = digests(&request.digests)?;
        let owner = self.part_owner(call, request.attempt.as_ref()).await?.ok_or_else(no_parts)?;

        Ok(match self.bundles.join(digests, owner, call.caller.user()).await? {
            Joined::Missing(missing) => AddPartsResponse { bundle: None, missing: to_wire(missing) },
            Joined::Bundle(info) => {
                audit::record_upload(hodei_bundle::Digest(info.digest));
                AddPartsResponse { bundle: Some(files::bundle(&info)), missing: Vec::new() }
            }
        })
    }

    /// # Errors
    /// The attempt is not live, or the bundle is not its input.
    pub async fn list_parts(&self, call: Call, request: ListPartsRequest) -> Result<ListPartsResponse, Status> {
        let digest = files::digest(&request.digest, "digest")?;
        let is_input = |state: &State, job| state.is_input_of(job, &digest);
        let (state, _) = self.live_attempt(call, request.attempt.as_ref(), is_input).await?;

        let mut start = 0;
        let parts = state.parts(&digest).map(|part| Part {
            digest: part.digest.to_vec(),
            size: part.end - std::mem::replace(&mut start, part.end),
        });
        Ok(ListPartsResponse { parts: parts.collect() })
    }

    /// The owner of the parts that this node packs for a user; `None` if the cluster takes no parts.
    pub fn owner_of_packed(&self, call: Call) -> Option<Owner> {
        call.caller.user().filter(|_| self.has_parts_level()).map(PartSender::owner_id)
    }

    /// Like [`Files::put_packed`], for a bundle in parts.
    ///
    /// # Errors
    /// No disk space, no second node, no quorum.
    #[boxed]
    pub async fn put_packed_parts(
        &self,
        call: Call,
        bundle: PartedBundle,
        staged: (File, Vec<StagedPart>),
    ) -> Result<BundleInfo, Status> {
        audit::record_upload(bundle.summary.digest);
        self.bundles.put_parts(bundle, staged, call.caller.user().ok_or_else(no_parts)?).await
    }

    /// Checks the first request of a part's upload.
    pub(super) async fn part_sender(
        &self,
        call: Call,
        attempt: Option<&AttemptRef>,
        info: BundleInfo,
        upload: PartUpload,
    ) -> Result<PartSender, Status> {
        let owner = self.part_owner(call, attempt).await?.ok_or_else(no_parts)?;
        if (info.unpacked, info.files) != (0, 0) {
            return Err(error::invalid("bundle", "only the digest and the size of a part"));
        }

        let is_agent = matches!(call.caller, Caller::Agent(_));
        let attempt = is_agent.then(|| from_proto::attempt(attempt)).transpose()?.map(|id| (id.job, id.attempt));
        let bundle_bytes = upload.bundle_bytes.max(upload.earlier_bytes.saturating_add(info.size));
        Ok(PartSender { owner, attempt, upload: PartUpload { bundle_bytes, ..upload } })
    }

    /// `None` if the cluster takes no parts.
    async fn part_owner(&self, call: Call, attempt: Option<&AttemptRef>) -> Result<Option<UserId>, Status> {
        let mut owner = call.caller;
        if matches!(owner, Caller::Agent(_)) {
            let (state, job) = self.live_attempt(call, attempt, State::returns_files).await?;
            owner = state.job(job).map_or(owner, |job| job.owner);
        }

        // This node may not have applied the end of an upgrade yet.
        let has_level =
            self.has_parts_level() || call.view(&self.handle, false).await?.state.feature_level() >= PARTS_LEVEL;
        Ok(owner.user().filter(|_| has_level))
    }

    fn has_parts_level(&self) -> bool {
        self.handle.inspect(State::feature_level) >= PARTS_LEVEL
    }
}

fn digests(wire: &[Vec<u8>]) -> Result<Vec<Digest>, Status> {
    let invalid = || error::invalid("digests", "at most 4,096, with 32 bytes each");
    if wire.len() > MAX_PARTS {
        return Err(invalid());
    }
    wire.iter().map(|digest| digest.as_slice().try_into().map_err(|_| invalid())).collect()
}

fn to_wire(digests: Vec<Digest>) -> Vec<Vec<u8>> {
    digests.into_iter().map(Vec::from).collect()
}

fn no_parts() -> Status {
    error::failed_precondition(format!("parts need feature level {PARTS_LEVEL}, and a user as their owner"))
}

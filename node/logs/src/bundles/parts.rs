//! What is special about the parts of a bundle: their owner, joining them, and stray ones ([`hodei_state::parts`]).

use std::{collections::BTreeSet, fs::File, io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, future::BoxFuture, stream};
use hodei_api_types::error;
use hodei_bundle::parts::{self, Owner, PREFIX_LEN, PartedBundle, StagedPart};
use hodei_proto::v1::PartUpload;
use hodei_state::{
    State,
    command::{Command, PartsCommand},
    extensions::Extensions,
    files::{Bundle, BundleInfo, Digest, MAX_PLACED},
    ids::{NodeId, UserId},
    parts::AttemptNumber,
};
use tokio::time::Instant;
use tonic::Status;

use super::{Bundles, QUORUM_TIMEOUT, SUSPECT_TIMEOUT, Span, Uploader, upload::bytes_of_file};
use crate::file::blocking;

/// A node that lacks space releases the stray parts of senders that have stored nothing for this long.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(60);
const PARALLEL_PARTS: usize = 4;

/// The sender of a part.
#[derive(Clone, Copy, Debug)]
pub struct PartSender {
    pub owner: UserId,
    /// `None` if the user sends it.
    pub attempt: Option<AttemptNumber>,
    pub upload: PartUpload,
}

/// The result of [`Bundles::join`].
#[derive(Debug, PartialEq, Eq)]
pub enum Joined {
    Bundle(BundleInfo),
    Missing(Vec<Digest>),
}

impl PartSender {
    /// The id with which a user's parts begin.
    pub fn owner_id(user: UserId) -> Owner {
        Owner(user.0.to_be_bytes())
    }

    pub(super) fn check_prefix(self, bytes: &[u8]) -> Result<(), Status> {
        if bytes.starts_with(&Self::owner_id(self.owner).prefix()) { Ok(()) } else { Err(wrong_owner()) }
    }

    pub(super) fn command(self, BundleInfo { digest, size, .. }: BundleInfo, holders: Vec<NodeId>) -> Command {
        let Self { owner, attempt, .. } = self;
        let extensions = Extensions::default();
        Command::Parts(Box::new(PartsCommand::Store { digest, size, holders, owner, attempt, extensions }))
    }
}

pub(super) fn wrong_owner() -> Status {
    error::invalid("data", "a part that begins with the `owner` from FindParts")
}

impl Bundles {
    /// The parts that a user must upload: all but those of that user which two nodes have that answer.
    pub fn missing_parts(&self, state: &State, owner: UserId, digests: &[Digest]) -> Vec<Digest> {
        let required_copies = state.wanted_copies().min(2);
        let has_copies = |digest: &Digest| {
            let holders = state.part_of(owner, digest).map_or_default(|part| state.holders(part));
            let live = holders.into_iter().filter(|node| self.is_recently_heard(state, *node, SUSPECT_TIMEOUT));
            live.count() >= required_copies
        };
        digests.iter().filter(|digest| !has_copies(digest)).copied().collect()
    }

    /// Records the bundle that consists of these parts of `owner`. `uploader` is `None` for an agent.
    ///
    /// # Errors
    /// The last part has no valid index; no quorum.
    pub fn join(
        &self,
        digests: Vec<Digest>,
        owner: UserId,
        uploader: Option<UserId>,
    ) -> BoxFuture<'_, Result<Joined, Status>> {
        async move {
            let rows = match self.stored_parts(owner, &digests).await? {
                Ok(rows) => rows,
                Err(missing) => return Ok(Joined::Missing(missing)),
            };
            let info = self.describe(&rows).await?;

            let extensions = Extensions::default();
            let join = PartsCommand::Join { info, parts: digests.clone(), owner, uploader, extensions };
            let Err(status) = self.commit_parts(join).await else { return Ok(Joined::Bundle(info)) };

            // A part may have been removed meanwhile.
            match self.stored_parts(owner, &digests).await {
                Ok(Err(missing)) => Ok(Joined::Missing(missing)),
                _ => Err(status),
            }
        }
        .boxed()
    }

    /// Uploads and joins the parts of a bundle that this node has packed for a user. `file` has all of them.
    pub fn put_parts(
        &self,
        bundle: PartedBundle,
        (file, staged): (File, Vec<StagedPart>),
        owner: UserId,
    ) -> BoxFuture<'_, Result<BundleInfo, Status>> {
        async move {
            let digests: Vec<_> = bundle.parts.iter().map(|part| part.digest.0).collect();
            let missing: BTreeSet<_> =
                self.missing_parts(&self.hub.ledger().state(), owner, &digests).into_iter().collect();

            let file = Arc::new(file);
            let bundle_bytes = parts::distinct_bytes(&bundle.parts);
            let staged: Vec<_> = staged.into_iter().filter(|it| missing.contains(&it.part.digest.0)).collect();
            let total_bytes = staged.iter().map(|it| it.part.size).sum();
            let upload = PartUpload { bundle_bytes, earlier_bytes: 0, upload_id: rand::random(), total_bytes };
            let mut sender = PartSender { owner, attempt: None, upload };

            let mut uploads = Vec::new();
            for StagedPart { part, start } in staged {
                let info = BundleInfo { digest: part.digest.0, size: part.size, ..BundleInfo::default() };
                let uploader = Uploader { part: Some(sender), ..Uploader::default() };
                uploads.push(self.ingest(info, uploader, Bytes::new(), bytes_of_file(file.clone(), start, part.size)));
                sender.upload.earlier_bytes += part.size;
            }
            stream::iter(uploads).buffer_unordered(PARALLEL_PARTS).try_collect::<()>().await?;

            match self.join(digests, owner, Some(owner)).await? {
                Joined::Bundle(info) => Ok(info),
                Joined::Missing(_) => Err(error::unavailable("some of the files were removed during the upload")),
            }
        }
        .boxed()
    }

    /// The rows of the parts by the newest state. The inner error lists the parts that no member holds.
    async fn stored_parts(
        &self,
        owner: UserId,
        digests: &[Digest],
    ) -> Result<Result<Vec<BundleInfo>, Vec<Digest>>, Status> {
        if !self.catch_up().await {
            return Err(error::no_quorum("the upload could not be recorded"));
        }

        let state = self.hub.ledger().state();
        let row = |digest| state.part_of(owner, digest).filter(|part| state.is_stored(part)).map(|part| part.info);
        let missing: BTreeSet<_> = digests.iter().filter(|digest| row(digest).is_none()).copied().collect();
        Ok(if missing.is_empty() { Ok(digests.iter().filter_map(row).collect()) } else { Err(Vec::from_iter(missing)) })
    }

    /// Reads the index in the last part.
    async fn describe(&self, rows: &[BundleInfo]) -> Result<BundleInfo, Status> {
        let last = *rows.last().ok_or_else(|| error::invalid("digests", "at least one part"))?;
        let size: u64 = rows.iter().map(|part| part.size).sum();
        let source = self.open(last, None);
        let permit = self.shared.index_checks.clone().acquire_owned().await;
        let reading = blocking(move || {
            let _permit = permit;
            Ok(parts::read_index(source, size - last.size).map(|index| (index.unpacked(), index.files())))
        });
        let (unpacked, files) = reading.await.map_err(error::internal)?.map_err(|error| self.index_error(error))?;

        let digests: Vec<_> = rows.iter().map(|part| hodei_bundle::Digest(part.digest)).collect();
        Ok(BundleInfo { digest: parts::bundle_digest(&digests).0, size, unpacked, files: files as u32 })
    }

    /// Whether a digest is that of a part which this sender cannot have made. `sender` is `None` for a whole bundle.
    pub(super) fn is_foreign_part(&self, digest: &Digest, sender: Option<PartSender>) -> bool {
        let state = self.hub.ledger().state();
        let is_own = sender.is_some_and(|sender| state.part_of(sender.owner, digest).is_some());
        !is_own && state.bundle_or_part(digest).is_some_and(Bundle::is_part)
    }

    /// Checks the beginning of a large part on this disk.
    pub(super) async fn check_owner(&self, info: BundleInfo, sender: PartSender) -> Result<(), Status> {
        let span = Span { job: None, digest: info.digest, range: 0..PREFIX_LEN as u64 };
        let prefix = self.read_local([span].into()).await?.pop().flatten();
        sender.check_prefix(&prefix.ok_or_else(|| self.disk_error(&io::ErrorKind::InvalidData.into()))?)
    }

    /// Refuses a bundle that is larger than all of this node's space.
    pub(super) async fn check_fit(&self, bundle_bytes: u64) -> Result<(), Status> {
        let space = self.hub.space().clone();
        blocking(move || space.check_fit(bundle_bytes)).await.map_err(|error| self.disk_error(&error))
    }

    pub(crate) fn end_reservations(&self) {
        let state = self.hub.ledger().state();
        let is_joined = |digest: &Digest| state.bundle_or_part(digest).is_some_and(|part| part.unclaimed == 0);
        self.hub.space().with_shares(|shares| shares.end_reservations(is_joined));
    }

    /// Frees the space of uploads that were given up, if this node lacks space.
    pub(super) async fn release_abandoned_parts(&self) -> Result<(), Status> {
        let state = self.hub.ledger().state();
        let idle_since = {
            let mut mark = self.shared.stamp_mark.lock();
            if mark.0.elapsed() < ABANDONED_TIMEOUT {
                return Ok(());
            }
            std::mem::replace(&mut *mark, (Instant::now(), state.stamp())).1
        };

        let space = self.hub.space();
        if !space.is_used_up() && !space.is_disk_short() && !space.with_shares(|shares| shares.is_tight()) {
            return Ok(());
        }

        for parts in state.abandoned_parts(self.hub.node(), idle_since).chunks(MAX_PLACED) {
            self.commit_parts(PartsCommand::Release { parts: parts.to_vec(), extensions: Extensions::default() })
                .await?;
        }
        Ok(())
    }

    async fn commit_parts(&self, command: PartsCommand) -> Result<(), Status> {
        let deadline = Instant::now() + self.hub.extend_timeout(QUORUM_TIMEOUT);
        self.hub.ledger().commit(Command::Parts(Box::new(command)), deadline).await
    }
}

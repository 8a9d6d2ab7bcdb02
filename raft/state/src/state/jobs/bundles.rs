//! The rows of bundles: which nodes hold them, and how many references they have.

use std::collections::BTreeSet;

use crate::model::{
    files::{self, Bundle, BundleInfo, Digest},
    ids::NodeId,
    outcome::Refusal,
    parts::PARTS_LEVEL,
};
use crate::state::{State, index::BundleUse};

/// The limits of [`State::wanted_copies`] in a cluster of several members.
const MIN_COPIES: usize = 2;
const MAX_COPIES: usize = 4;

impl State {
    /// A part is no bundle: no job can name it, and no caller can read it.
    pub fn bundle(&self, digest: &Digest) -> Option<&Bundle> {
        self.bundle_or_part(digest).filter(|bundle| !bundle.is_part())
    }

    pub fn bundle_or_part(&self, digest: &Digest) -> Option<&Bundle> {
        self.bundles.get(digest)
    }

    /// All bundles and parts, ordered by digest.
    pub fn bundles(&self) -> impl Iterator<Item = &Bundle> {
        self.bundles.iter().map(|(_, bundle)| bundle)
    }

    /// How many members should hold each bundle: one more than the failures that the cluster survives, and at least two.
    pub fn wanted_copies(&self) -> usize {
        let members = self.members().filter(|member| member.removed_at.is_none()).count();
        let max_copies = if self.feature_level() >= PARTS_LEVEL { MAX_COPIES } else { MIN_COPIES };
        members.div_ceil(2).clamp(MIN_COPIES, max_copies).min(members.max(1))
    }

    /// Whether members hold all bytes of a bundle.
    pub fn is_stored(&self, bundle: &Bundle) -> bool {
        self.pieces(bundle).all(|piece| !self.holders(piece).is_empty())
    }

    /// The members that hold a whole bundle or a part, sorted. A replaced node is mapped to the node that took over its data.
    pub fn holders(&self, bundle: &Bundle) -> Vec<NodeId> {
        self.current_holders(&bundle.holders)
    }

    pub(crate) fn current_holders(&self, holders: &[NodeId]) -> Vec<NodeId> {
        let current = holders.iter().map(|holder| self.data_holder(*holder)).filter(|holder| self.is_member(*holder));
        current.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// The whole bundles and parts whose [`State::holders`] satisfy `predicate`. Other bundles are not read.
    pub fn bundles_held(&self, predicate: impl Fn(&[NodeId]) -> bool) -> impl Iterator<Item = &Bundle> {
        let groups =
            self.indexes.files.by_holders.iter().filter(move |(holders, _)| predicate(&self.current_holders(holders)));
        groups.flat_map(|(_, digests)| digests.iter()).filter_map(|digest| self.bundle_or_part(digest))
    }

    /// Counts the bundles that are among [`State::bundles_held`], or have a part among them.
    pub fn count_bundles_held(&self, predicate: impl Fn(&[NodeId]) -> bool) -> usize {
        let (parts, whole): (Vec<_>, Vec<_>) = self.bundles_held(predicate).partition(|row| row.is_part());
        whole.len() + self.count_bundles_with_any(&parts.iter().map(|part| part.info.digest).collect())
    }

    /// The uploads that a job or a schedule refers to. Output bundles are not read.
    pub fn used_uploads(&self) -> impl Iterator<Item = BundleInfo> {
        self.indexes.files.uploads.iter().filter_map(|digest| self.bundle(digest)).map(|bundle| bundle.info)
    }

    /// Checks that a job or a schedule can refer to these uploads.
    ///
    /// # Errors
    /// If there are too many uploads, or one is unknown.
    pub fn check_bundles(&self, digests: &[Digest]) -> Result<(), Refusal> {
        files::check_bundles(digests)?;
        match digests.iter().find(|digest| self.bundle(digest).is_none()) {
            Some(unknown) => Err(files::unknown_bundle(unknown)),
            None => Ok(()),
        }
    }

    /// Whether any bundle is permanently lost. This cheap check usually spares a scan of an array's outputs.
    pub fn has_lost_bundles(&self) -> bool {
        self.archive_mark().is_none() && self.bundles_held(<[NodeId]>::is_empty).next().is_some()
    }

    /// Whether no member holds a bundle or one of its parts, and there is no archive that might have it.
    pub fn is_bundle_lost(&self, digest: &Digest) -> bool {
        self.archive_mark().is_none() && self.bundle(digest).is_some_and(|bundle| !self.is_stored(bundle))
    }

    pub(crate) fn put_bundle(&mut self, bundle: Bundle) {
        if let Some(old) = self.bundles.get(&bundle.info.digest) {
            self.indexes.files.remove_bundle(old);
        }
        self.indexes.files.add_bundle(&bundle);
        self.bundles.put(bundle.info.digest, bundle, &mut self.dirty);
    }

    pub(crate) fn delete_bundle(&mut self, digest: &Digest) {
        if let Some(old) = self.bundles.get(digest) {
            self.indexes.files.remove_bundle(old);
        }
        self.bundles.remove(digest, &mut self.dirty);
        self.delete_part_list(digest);
    }

    pub(in crate::state) fn add_uses(&mut self, digests: &[Digest], bundle_use: BundleUse) {
        for bundle in digests.iter().filter_map(|digest| self.bundles.get(digest)) {
            self.indexes.files.add_use(bundle, bundle_use);
        }
    }

    pub(in crate::state) fn remove_uses(&mut self, digests: &[Digest], bundle_use: BundleUse) {
        for bundle in digests.iter().filter_map(|digest| self.bundles.get(digest)) {
            self.indexes.files.remove_use(bundle, bundle_use);
        }
    }

    /// Records that a job or a schedule now uses an uploaded bundle. An unused upload keeps its bundle for a day. Once
    /// all uploads are used, that protection ends, so removing the job frees the disk space at once.
    pub(crate) fn claim_upload(&mut self, digest: &Digest) {
        if let Some(bundle) = self.bundle(digest).filter(|bundle| bundle.unclaimed > 0).cloned() {
            self.put_bundle(Bundle { unclaimed: bundle.unclaimed - 1, ..bundle });
        }
    }
}

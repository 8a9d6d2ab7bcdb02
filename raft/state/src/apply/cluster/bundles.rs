//! Commands by which nodes record bundles and the progress of the archive, and remove unused files.

use crate::{
    apply::{MAX_REMOVALS, Result},
    format::{extensions::Extensions, invalid::check},
    model::{
        files::{ArchiveMark, Bundle, BundleInfo, Digest, MAX_PLACED, StoredBundle, unknown_bundle},
        ids::{JobId, Millis, NodeId, UserId},
        outcome::{Outcome, Refusal},
    },
    state::State,
};

/// Maximum number of nodes that are recorded as storing a copy of one bundle.
pub(super) const MAX_HOLDERS: usize = 16;
/// Maximum number of uploaders recorded per bundle. An uploader who drops off the list keeps access to the bundle
/// through the jobs that use it.
const MAX_UPLOADERS: usize = 64;

impl State {
    /// Records an uploaded bundle and the nodes that store it. If `holders` is empty, this only renews the upload time
    /// of a known bundle, and is refused if no member still stores that bundle.
    pub(in crate::apply) fn add_bundle(
        &mut self,
        info: &BundleInfo,
        holders: &[NodeId],
        uploader: Option<UserId>,
    ) -> Result {
        check(holders.len() <= MAX_HOLDERS, "holders", "at most 16")?;
        let known = self.bundle_or_part(&info.digest);
        let is_same = |known: &Bundle| known.info == *info && !known.is_part() && !known.has_parts();
        check(known.is_none_or(is_same), "bundle", "the sizes that are recorded for this digest")?;

        let holders = self.merge_holders(known.map_or(&[], |known| &known.holders), holders);
        if holders.is_empty() {
            return Err(unknown_bundle(&info.digest));
        }

        self.put_bundle(self.uploaded_bundle(info, holders, uploader));
        Ok(Outcome::Done)
    }

    /// A bundle's row after another upload.
    pub(super) fn uploaded_bundle(&self, info: &BundleInfo, holders: Vec<NodeId>, uploader: Option<UserId>) -> Bundle {
        let known = self.bundle(&info.digest);
        let unclaimed = known.map_or(0, |known| known.unclaimed).saturating_add(1);
        let earlier = known.and_then(Bundle::uploaders).into_iter().flatten().filter(|user| Some(*user) != uploader);
        let uploaders: Vec<_> = uploader.into_iter().chain(earlier).take(MAX_UPLOADERS).collect();

        let bundle =
            Bundle { info: *info, holders, uploaded_at: self.stamp(), unclaimed, extensions: Extensions::default() };
        bundle.with(Bundle::UPLOADERS, (!uploaders.is_empty()).then_some(&uploaders))
    }

    /// Records the bundle that is attached to a command, then runs the command's handler `apply`. If the handler gives
    /// the bundle to no job, for example because it refuses the command, the bundle's row is restored to what it was.
    pub(in crate::apply) fn with_bundle(
        &mut self,
        attached: Option<StoredBundle>,
        uploader: Option<UserId>,
        apply: impl FnOnce(&mut Self) -> Result,
    ) -> Result {
        let Some(StoredBundle { info, holders }) = attached else { return apply(self) };
        let before = self.bundle(&info.digest).cloned();
        // This fails if all holders have left the cluster. The command then treats the bundle as lost.
        let _ = self.add_bundle(&info, &holders, uploader);

        let outcome = apply(self);
        let unclaimed = |bundle: Option<&Bundle>| bundle.map_or(0, |bundle| bundle.unclaimed);
        if unclaimed(self.bundle(&info.digest)) > unclaimed(before.as_ref()) {
            match before {
                Some(before) => self.put_bundle(before),
                None => self.delete_bundle(&info.digest),
            }
        }
        outcome
    }

    /// Merges two lists of holders, and drops nodes that are no longer members.
    pub(super) fn merge_holders(&self, old: &[NodeId], new: &[NodeId]) -> Vec<NodeId> {
        let mut holders = self.current_holders(&[old, new].concat());
        holders.truncate(MAX_HOLDERS);
        holders
    }

    /// Records which bundles a member has received, and which it has lost. Bundles that were removed are skipped.
    pub(in crate::apply) fn place_bundles(&mut self, node: NodeId, added: &[Digest], lost: &[Digest]) -> Result {
        check(added.len() <= MAX_PLACED && lost.len() <= MAX_PLACED, "bundles", "at most 1,000 at once")?;
        if !self.is_member(node) {
            return Err(Refusal::UnknownNode { node });
        }

        let mut outcome = Outcome::Unchanged;
        let changes = lost.iter().map(|digest| (digest, false)).chain(added.iter().map(|digest| (digest, true)));
        for (digest, is_holder) in changes {
            let Some(bundle) = self.bundle_or_part(digest).filter(|bundle| !bundle.has_parts()) else { continue };
            let mut holders = self.merge_holders(&bundle.holders, &[node]);
            holders.retain(|holder| is_holder || *holder != node);
            if holders != bundle.holders {
                self.put_bundle(Bundle { holders, ..bundle.clone() });
                outcome = Outcome::Done;
            }
        }
        Ok(outcome)
    }

    /// Deletes the next batch of unused bundles and outputs. Bundles go first, because they fill disks.
    pub(in crate::apply) fn remove_files(&mut self) -> Outcome {
        let stamp = self.stamp();
        let outcome = if self.indexes.files.has_garbage(stamp) { Outcome::Done } else { Outcome::Unchanged };
        for _ in 0..MAX_REMOVALS {
            let index = &self.indexes.files;
            let expired_bundle = index.unused.get_min().copied().filter(|(at, _)| *at <= stamp);
            match (expired_bundle, index.orphans.get_min().copied()) {
                (Some((_, digest)), _) => self.delete_bundle(&digest),
                (None, Some(orphan)) => self.delete_orphan_row(orphan),
                (None, None) => break,
            }
        }
        outcome
    }

    /// Records the finish time and id of the last job that is archived. `place` identifies the archive's location, and
    /// 0 means that there is no archive. The progress never moves back unless the location changes.
    pub(in crate::apply) fn mark_archived(&mut self, place: u64, through: (Millis, JobId)) -> Outcome {
        let mark = match self.archive_mark() {
            _ if place == 0 => None,
            Some(mark) if mark.location_id == place => {
                Some(ArchiveMark { through: through.max(mark.through), ..mark.clone() })
            }
            _ => Some(ArchiveMark { location_id: place, through, lost: 0, extensions: Extensions::default() }),
        };

        if mark.as_ref() == self.archive_mark() {
            return Outcome::Unchanged;
        }
        self.set_archive_mark(mark);
        Outcome::Done
    }
}

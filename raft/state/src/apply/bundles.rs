//! Commands by which nodes record bundles and the progress of the archive, and remove what nothing needs.

use super::{MAX_REMOVALS, Result};
use crate::format::{invalid::check, more::More};
use crate::model::{
    files::{ArchiveMark, Bundle, BundleInfo, Digest, MAX_PLACED, StoredBundle, unknown_bundle},
    ids::{JobId, Millis, NodeId, UserId},
    outcome::{Outcome, Refusal},
};
use crate::state::State;

/// Maximum number of holders that are recorded of a bundle.
const MAX_HOLDERS: usize = 16;
/// Maximum number of uploaders that are recorded of a bundle. Earlier ones still have it through their jobs.
const MAX_UPLOADERS: usize = 64;

impl State {
    /// Records an upload. One without holders only renews a bundle, and is refused if no member has that any more.
    pub(super) fn add_bundle(&mut self, info: &BundleInfo, holders: &[NodeId], uploader: Option<UserId>) -> Result {
        check(holders.len() <= MAX_HOLDERS, "holders", "at most 16")?;
        let known = self.bundle(&info.digest);
        check(known.is_none_or(|known| known.info == *info), "bundle", "the sizes that are recorded for this digest")?;
        let holders = self.merged(known.map_or(&[], |known| &known.holders), holders);
        if holders.is_empty() {
            return Err(unknown_bundle(&info.digest));
        }
        let unclaimed = known.map_or(0, |known| known.unclaimed).saturating_add(1);
        let earlier = known.and_then(Bundle::uploaders).into_iter().flatten().filter(|user| Some(*user) != uploader);
        let uploaders: Vec<_> = uploader.into_iter().chain(earlier).take(MAX_UPLOADERS).collect();
        let bundle = Bundle { info: *info, holders, uploaded_at: self.stamp(), unclaimed, more: More::default() };
        self.put_bundle(bundle.with(Bundle::UPLOADERS, (!uploaders.is_empty()).then_some(&uploaders)));
        Ok(Outcome::Done)
    }

    /// Applies a command that brings a bundle along. Unless a job takes the bundle, its row is afterwards as it was before.
    pub(super) fn with_bundle(
        &mut self,
        brought: Option<StoredBundle>,
        uploader: Option<UserId>,
        apply: impl FnOnce(&mut Self) -> Result,
    ) -> Result {
        let Some(StoredBundle { info, holders }) = brought else { return apply(self) };
        let before = self.bundle(&info.digest).cloned();
        // Its holders may have left the cluster. Then the command finds the bundle lost, as after an upload.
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

    /// The members among both lists of holders.
    fn merged(&self, old: &[NodeId], new: &[NodeId]) -> Vec<NodeId> {
        let mut holders = self.living(&[old, new].concat());
        holders.truncate(MAX_HOLDERS);
        holders
    }

    /// Records which bundles a member has got, and which it has lost. Those that were removed in the meantime are skipped.
    pub(super) fn place_bundles(&mut self, node: NodeId, added: &[Digest], lost: &[Digest]) -> Result {
        check(added.len() <= MAX_PLACED && lost.len() <= MAX_PLACED, "bundles", "at most 1,000 at once")?;
        if !self.is_member(node) {
            return Err(Refusal::UnknownNode { node });
        }
        let mut outcome = Outcome::Unchanged;
        for (digest, has) in lost.iter().map(|digest| (digest, false)).chain(added.iter().map(|digest| (digest, true)))
        {
            let Some(bundle) = self.bundle(digest) else { continue };
            let mut holders = self.merged(&bundle.holders, &[node]);
            holders.retain(|holder| has || *holder != node);
            if holders != bundle.holders {
                self.put_bundle(Bundle { holders, ..bundle.clone() });
                outcome = Outcome::Done;
            }
        }
        Ok(outcome)
    }

    /// Deletes the next rows of bundles and outputs that nothing needs. Bundles go first, because they fill disks.
    pub(super) fn remove_files(&mut self) -> Outcome {
        let stamp = self.stamp();
        let outcome = if self.indexes.files.has_garbage(stamp) { Outcome::Done } else { Outcome::Unchanged };
        for _ in 0..MAX_REMOVALS {
            let index = &self.indexes.files;
            match (index.unused.get_min().copied().filter(|(at, _)| *at <= stamp), index.orphans.get_min().copied()) {
                (Some((_, digest)), _) => self.delete_bundle(&digest),
                (None, Some(orphan)) => self.dismantle(orphan),
                (None, None) => break,
            }
        }
        outcome
    }

    /// Records how far the archive has come. At the same place, the mark never goes back.
    pub(super) fn mark_archived(&mut self, place: u64, through: (Millis, JobId)) -> Outcome {
        let mark = match self.archive_mark() {
            _ if place == 0 => None,
            Some(mark) if mark.place == place => {
                Some(ArchiveMark { through: through.max(mark.through), ..mark.clone() })
            }
            _ => Some(ArchiveMark { place, through, lost: 0, more: More::default() }),
        };
        if mark.as_ref() == self.archive_mark() {
            return Outcome::Unchanged;
        }
        self.set_archive_mark(mark);
        Outcome::Done
    }
}

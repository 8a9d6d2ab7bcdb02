//! The lists of the parts of bundles, and stray parts ([`crate::parts`]).

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use super::files::check_references;
use crate::{
    format::extensions::Extensions,
    model::{
        files::{Bundle, Digest},
        ids::{Millis, NodeId, UserId},
        parts::{AttemptNumber, ListedPart, PARTS_PER_ROW, PartList},
    },
    state::{CorruptRow, State, index::BundleUse, rows::RowKey},
};

impl State {
    /// The row of a part, if it is this user's. Another user's part is like an unknown one.
    pub fn part_of(&self, owner: UserId, digest: &Digest) -> Option<&Bundle> {
        self.bundles.get(digest).filter(|row| row.part_owner() == Some(owner))
    }

    /// The parts of a bundle, in order. A whole bundle has none.
    pub fn parts(&self, bundle: &Digest) -> impl Iterator<Item = &ListedPart> {
        self.part_rows(*bundle).flat_map(|row| &row.parts)
    }

    /// The rows that have holders: a bundle's parts, or else the bundle itself.
    pub fn pieces<'a>(&'a self, bundle: &'a Bundle) -> impl Iterator<Item = &'a Bundle> {
        let parts = bundle.has_parts().then(|| self.parts(&bundle.info.digest)).into_iter().flatten();
        let whole = (!bundle.has_parts()).then_some(bundle);
        parts.filter_map(|part| self.bundles.get(&part.digest)).chain(whole)
    }

    /// The ranges of parts that together are this range of a bundle.
    pub fn part_ranges(&self, bundle: &Digest, range: Range<u64>) -> Vec<(Digest, Range<u64>)> {
        let mut ranges = Vec::new();
        let mut start = 0;
        for row in self.part_rows(*bundle) {
            let row_end = row.parts.last().map_or(start, |part| part.end);
            for part in row.parts.iter().take_while(|_| row_end > range.start) {
                if start >= range.end {
                    return ranges;
                }
                if part.end > range.start {
                    ranges.push((part.digest, range.start.saturating_sub(start)..range.end.min(part.end) - start));
                }
                start = part.end;
            }
            start = row_end;
        }
        ranges
    }

    /// The size of the stray parts on a node.
    pub fn stray_bytes_on(&self, node: NodeId) -> u64 {
        self.stray_parts().filter(|part| self.holders(part).contains(&node)).map(|part| part.info.size).sum()
    }

    /// The stray parts on a node whose senders have stored nothing after `idle_since`.
    pub fn abandoned_parts(&self, node: NodeId, idle_since: Millis) -> Vec<Digest> {
        let sender = |part: &Bundle| (part.part_owner(), part.part_attempt());

        let mut active_at = BTreeMap::new();
        for part in self.stray_parts() {
            let newest = active_at.entry(sender(part)).or_insert(part.uploaded_at);
            *newest = part.uploaded_at.max(*newest);
        }

        let abandoned = self.stray_parts().filter(|part| active_at[&sender(part)] <= idle_since);
        abandoned.filter(|part| self.holders(part).contains(&node)).map(|part| part.info.digest).collect()
    }

    /// Counts the bundles that have one of these parts.
    pub(super) fn count_bundles_with_any(&self, parts: &BTreeSet<Digest>) -> usize {
        if parts.is_empty() {
            return 0;
        }

        let rows = self.part_lists.iter().filter(|(_, row)| row.parts.iter().any(|part| parts.contains(&part.digest)));
        rows.map(|((bundle, _), _)| bundle).collect::<BTreeSet<_>>().len()
    }

    /// Ends the day for which a stray part is kept. From now on, only bundles keep it.
    pub(crate) fn release_part(&mut self, digest: &Digest) {
        let Some(part) = self.bundles.get(digest).filter(|part| part.is_part() && part.unclaimed > 0) else { return };
        let mut part = Bundle { unclaimed: 0, ..part.clone() };
        part.extensions.remove(Bundle::PART_ATTEMPT);
        self.put_bundle(part);
    }

    pub(crate) fn release_parts_of(&mut self, attempt: AttemptNumber) {
        let strays = self.indexes.files.stray_parts.range((Some(attempt), [0; 32])..=(Some(attempt), [u8::MAX; 32]));
        for digest in strays.map(|(_, digest)| *digest).collect::<Vec<_>>() {
            self.release_part(&digest);
        }
    }

    pub(crate) fn insert_part_list(&mut self, bundle: Digest, parts: &[ListedPart]) {
        for (n, parts) in (0..).zip(parts.chunks(PARTS_PER_ROW)) {
            let row = PartList { parts: parts.to_vec(), extensions: Extensions::default() };
            self.add_uses(&digests(&row), BundleUse::Part);
            self.part_lists.put((bundle, n), row, &mut self.dirty);
        }
    }

    pub(super) fn delete_part_list(&mut self, bundle: &Digest) {
        let rows: Vec<_> = self.part_rows(*bundle).map(digests).collect();
        for (n, parts) in (0..).zip(rows) {
            self.remove_uses(&parts, BundleUse::Part);
            self.part_lists.remove(&(*bundle, n), &mut self.dirty);
        }
    }

    pub(super) fn rebuild_part_uses(&mut self, rows: &Self) -> Result<(), CorruptRow> {
        let is_part = |digest: &Digest| rows.bundles.get(digest).is_some_and(Bundle::is_part);
        for (&(bundle, n), row) in rows.part_lists.iter() {
            let is_listed = rows.bundle(&bundle).is_some_and(Bundle::has_parts)
                && n.checked_sub(1).is_none_or(|previous| rows.part_lists.contains(&(bundle, previous)));
            check_references(is_listed && digests(row).iter().all(is_part), RowKey::PartList(bundle, n))?;
            self.add_uses(&digests(row), BundleUse::Part);
        }

        for bundle in rows.bundles().filter(|bundle| bundle.has_parts()) {
            let size = rows.parts(&bundle.info.digest).last().map(|part| part.end);
            check_references(size == Some(bundle.info.size), RowKey::Bundle(bundle.info.digest))?;
        }
        Ok(())
    }

    fn stray_parts(&self) -> impl Iterator<Item = &Bundle> {
        self.indexes.files.stray_parts.iter().filter_map(|(_, digest)| self.bundles.get(digest))
    }

    fn part_rows(&self, bundle: Digest) -> impl Iterator<Item = &PartList> {
        self.part_lists.range((bundle, 0)..=(bundle, u32::MAX)).map(|(_, row)| row)
    }
}

fn digests(row: &PartList) -> Vec<Digest> {
    row.parts.iter().map(|part| part.digest).collect()
}

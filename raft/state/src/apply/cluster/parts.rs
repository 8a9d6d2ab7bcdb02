//! Records the parts of bundles, joins them, and releases stray ones ([`crate::parts`]).

use super::bundles::MAX_HOLDERS;
use crate::{
    apply::Result,
    command::PartsCommand,
    format::{extensions::Extensions, invalid::check},
    model::{
        files::{Bundle, BundleInfo, Digest, MAX_PLACED, unknown_bundle},
        ids::{NodeId, UserId},
        outcome::Outcome,
        parts::{AttemptNumber, ListedPart, MAX_PARTS},
    },
    state::State,
};

impl State {
    pub(in crate::apply) fn change_parts(&mut self, command: &PartsCommand) -> Result {
        match command {
            PartsCommand::Store { digest, size, holders, owner, attempt, extensions: _ } => {
                let info = BundleInfo { digest: *digest, size: *size, ..BundleInfo::default() };
                self.store_part(info, holders, *owner, *attempt)
            }
            PartsCommand::Join { info, parts, owner, uploader, extensions: _ } => {
                self.join_parts(info, parts, *owner, *uploader)
            }
            PartsCommand::Release { parts, extensions: _ } => {
                check(parts.len() <= MAX_PLACED, "parts", "at most 1,000 at once")?;
                for part in parts {
                    self.release_part(part);
                }
                Ok(Outcome::Done)
            }
        }
    }

    fn store_part(
        &mut self,
        info: BundleInfo,
        holders: &[NodeId],
        owner: UserId,
        attempt: Option<AttemptNumber>,
    ) -> Result {
        check(holders.len() <= MAX_HOLDERS, "holders", "at most 16")?;
        let known = self.bundle_or_part(&info.digest);
        let is_same = |known: &Bundle| known.info == info && known.part_owner() == Some(owner);
        check(known.is_none_or(is_same), "part", "the size and the owner that are recorded for this digest")?;

        let holders = self.merge_holders(known.map_or(&[], |known| &known.holders), holders);
        if holders.is_empty() {
            return Err(unknown_bundle(&info.digest));
        }

        let part = Bundle { info, holders, uploaded_at: self.stamp(), unclaimed: 1, extensions: Extensions::default() };
        self.put_bundle(part.with(Bundle::PART_OWNER, &owner).with(Bundle::PART_ATTEMPT, attempt.as_ref()));

        // The attempt has ended during the upload, so nobody will join this part.
        if attempt.is_some_and(|(job, n)| self.attempt(job, n).is_none_or(|attempt| !attempt.is_live())) {
            self.release_part(&info.digest);
        }
        Ok(Outcome::Done)
    }

    /// Records a bundle, unless one of its parts is missing.
    fn join_parts(&mut self, info: &BundleInfo, parts: &[Digest], owner: UserId, uploader: Option<UserId>) -> Result {
        check((1..=MAX_PARTS).contains(&parts.len()), "parts", "1 to 4,096")?;
        let mut list = Vec::with_capacity(parts.len());
        let mut end = 0_u64;
        for digest in parts {
            let part = self.part_of(owner, digest).filter(|part| self.is_stored(part));
            end = end.saturating_add(part.ok_or_else(|| unknown_bundle(digest))?.info.size);
            list.push(ListedPart { digest: *digest, end });
        }
        check(end == info.size, "bundle", "the size of its parts")?;

        let known = self.bundle_or_part(&info.digest);
        let is_same = |known: &Bundle| known.info == *info && self.parts(&info.digest).eq(&list);
        check(known.is_none_or(is_same), "bundle", "the sizes and the parts that are recorded for this digest")?;

        if known.is_none() {
            self.insert_part_list(info.digest, &list);
        }
        self.put_bundle(self.uploaded_bundle(info, Vec::new(), uploader).with(Bundle::HAS_PARTS, &()));
        for part in parts {
            self.release_part(part);
        }
        Ok(Outcome::Done)
    }
}

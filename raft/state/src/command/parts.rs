//! The commands about parts of bundles ([`crate::parts`]). Only nodes propose them.

use serde::{Deserialize, Serialize};

use crate::{
    format::extensions::Extensions,
    model::{
        files::{BundleInfo, Digest},
        ids::{NodeId, UserId},
        parts::AttemptNumber,
    },
};

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PartsCommand {
    /// Records an uploaded part. With empty `holders`, it renews a part that a member holds.
    Store {
        digest: Digest,
        size: u64,
        holders: Vec<NodeId>,
        owner: UserId,
        /// `None` if the user has uploaded it.
        attempt: Option<AttemptNumber>,
        extensions: Extensions,
    },
    /// Records the bundle that consists of these parts of `owner`, as `AddBundle` records a whole one.
    Join { info: BundleInfo, parts: Vec<Digest>, owner: UserId, uploader: Option<UserId>, extensions: Extensions },
    /// Lets stray parts be removed before their day is over. At most 1,000; other digests are skipped.
    Release { parts: Vec<Digest>, extensions: Extensions },
}

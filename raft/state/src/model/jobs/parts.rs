//! The parts of large bundles, which one user's bundles share.
//!
//! ```text
//! job ──► bundle ── its list, in rows of 3 KiB ──► part ◄── another bundle of the same user
//!         no holders                               a bundle's row, with holders and an owner
//! ```
//!
//! A sender stores the missing parts one by one, and then joins them into a bundle. Until then they are **stray**. A
//! stray part is kept for a day, unless it is released: when its attempt reports a save or ends, or when a node lacks
//! space. A joined part goes with its last bundle.

use serde::{Deserialize, Serialize};

use crate::{
    format::extensions::Extensions,
    model::{files::Digest, ids::JobId},
};

/// The feature level of parts, and of more than two copies.
pub const PARTS_LEVEL: u32 = 8;
pub const MAX_PARTS: usize = 4_096;
/// Programs before level 8 cannot read a bundle whose files have more bytes than this.
pub const MAX_WHOLE_UNPACKED: u64 = 10 << 30;
pub(crate) const PARTS_PER_ROW: usize = 72;

/// A job and the number of one of its attempts.
pub type AttemptNumber = (JobId, u32);

/// A part's place in a bundle.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedPart {
    pub digest: Digest,
    /// The offset in the bundle at which the part ends.
    pub end: u64,
}

/// One row of a bundle's list of parts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PartList {
    pub(crate) parts: Vec<ListedPart>,
    pub(crate) extensions: Extensions,
}

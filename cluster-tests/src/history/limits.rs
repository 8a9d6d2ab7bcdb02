//! The limits that clients must keep, so that the search for a linearization stays fast.

/// How many operations on one object can be judged.
pub const MAX_OPERATIONS: usize = 40;
/// How many operations on one object may be open at the same time. Those with an unknown outcome stay open.
pub const MAX_CONCURRENT: usize = 8;

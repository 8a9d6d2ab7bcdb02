//! Leaders, majorities and members.

mod behind;
mod failover;
mod membership;
mod quorum;
mod replacement;

//! The resource usage of an attempt over time.
//!
//! ```text
//! /proc, nvidia-smi ── usage ──► Recorder ──► UsageHistory ── saver ──► a node, which stores it as a bundle
//!                                                   └─ on request, over the relay of `job exec`
//! ```
//!
//! The [`recorder`] lives in memory. After a restart of the agent, a new one lacks the attempt's beginning, and the node
//! fills that in from the stored history.

pub mod recorder;
pub mod saver;

//! Saves a job's checkpoint directories on the nodes, and restores them for the next attempt.
//!
//! A checkpoint is the directories at one instant, as shared storage would have them after a kill. The job does not say
//! when it has finished a save, so the agent picks an instant between saves:
//!
//! ```text
//! seconds   0        5        10       15       20
//! job       ── writes a ─┤ computes, and appends to its log ────────►
//! agent              a is     5 quiet seconds:  the job still runs:
//!                    open     packs a and log   uploads and records them
//! ```
//!
//! The [`saver`] inspects the directories, and `activity` derives from these inspections which open files are logs, and
//! whether the job is quiet. The `schedule` then says when a checkpoint is due. `capture` takes the instant, with a
//! `copy` of each file that keeps changing, and `save` takes it to the nodes. `failures` tells the job's owner if that
//! does not work. `restore` prepares the directories before the job starts. Whatever touches them is a [`task`].
//!
//! The [watchdog](crate::watchdog::checkpoint) freezes and stops the job. What the job leaves at its end is always
//! uploaded, and [`FinalContent`](crate::store::checkpoint::FinalContent) says how far it counts.

mod activity;
mod capture;
mod copy;
mod directories;
mod failures;
mod inputs;
pub mod restore;
mod save;
pub mod saver;
mod schedule;
pub mod task;

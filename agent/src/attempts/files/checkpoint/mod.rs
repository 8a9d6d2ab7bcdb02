//! Saves a job's checkpoint directory on the nodes, and restores it for the next attempt.
//!
//! A half-written checkpoint must never replace a good one, and the job does not say when it has finished writing.
//! Content counts as *complete* in two cases:
//!
//! - An inspection finds no file open for writing, the job has not been told to stop yet, and it does not fail within
//!   the next ten seconds. The delay is needed because a writer that has crashed also leaves closed files.
//! - The job exits with 0, and none of its processes had to be killed.
//!
//! ```text
//! seconds   0        5        10       15       20
//! job       ── writes a ─┤ computes ────── renames b over a ──────►
//! agent              a is     opens a,          the job still runs:
//!                    open     and packs it      uploads and records a
//! ```
//!
//! [`saver`] decides what to save and when, and `save` carries one save out. `restore` prepares the directory before
//! the job starts. Whatever touches the directory is a [`task`].

mod restore;
mod save;
pub mod saver;
pub mod task;

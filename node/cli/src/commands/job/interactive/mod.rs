//! Commands that reach into a running job: `exec`, `attach` and `forward`, and the session with its terminal.

pub(super) mod attach;
pub mod exec;
pub(super) mod forward;
pub mod session;

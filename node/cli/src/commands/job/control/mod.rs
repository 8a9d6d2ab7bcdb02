//! Commands that change jobs: `cancel`, `hold`, `release`, `mark`, `update`, `priority`, `retry` and `remove`.

pub mod cancel;
pub(super) mod confirmation;
pub(super) mod hold;
pub(super) mod mark;
pub(super) mod priority;
pub(super) mod release;
pub mod remove;
pub(super) mod retry;
pub(super) mod update;

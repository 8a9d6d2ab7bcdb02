//! Whether an engine answers.

use std::time::Duration;

use crate::Answer;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Health {
    pub version: String,
    pub took: Duration,
}

/// Whether a provider can be used now.
pub trait WorkerHealth: Send + Sync {
    /// Asks the engine. A dead one gives [`Unreachable`](crate::FailureKind::Unreachable).
    fn check(&self) -> Answer<'_, Health>;
}

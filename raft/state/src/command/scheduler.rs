//! The command that changes the scheduler's settings.

use serde::{Deserialize, Serialize};

use super::Command;
use crate::format::extensions::Extensions;
use crate::model::{
    flapping::SetAsideChange,
    score::{Backfill, WeightsChange},
};

/// Changes settings of the scheduler atomically. A setting without a value stays as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SchedulerChange {
    pub weights: WeightsChange,
    pub set_aside: SetAsideChange,
    pub backfill: Option<Backfill>,
    /// See [`crate::State::half_life_ms`].
    pub half_life_ms: Option<u64>,
    pub extensions: Extensions,
}

impl From<SchedulerChange> for Command {
    /// The command of the lowest feature level that makes this change.
    fn from(change: SchedulerChange) -> Self {
        match change {
            SchedulerChange { weights, set_aside, backfill: None, half_life_ms: None, extensions: _ } => {
                Self::ConfigureScheduler { weights, set_aside }
            }
            change => Self::ChangeScheduler(Box::new(change)),
        }
    }
}

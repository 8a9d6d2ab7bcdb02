//! Scores how suitable a worker is for a job that fits on it. The score is the sum of several criteria. Each criterion
//! has a value from 0 to 1,000 (affinity: from -1,000) and is multiplied by its weight. All values are integers, so
//! that every replica and every test computes the same.
//!
//! | criterion | is 1,000 if |
//! | --- | --- |
//! | bin packing | the worker is full once it has the job: the mean over what it offers (slots, cores, memory, …) |
//! | spread | none of its slots is taken before the job comes |
//! | load | its machine is idle, by the newest heartbeat; 500 if nothing is known |
//! | affinity | all preferences of the job hold for the worker (see `fit`) |
//! | reliability | the newest attempts on the worker have succeeded ([`crate::registry::Worker::success_rate`]) |
//!
//! A job without GPUs gets negative bin packing and spread on a worker with a free GPU, to keep it free for GPU jobs.
//!
//! A team's own worker gets an affinity bonus that outweighs bin packing, spread and load together. So a team uses
//! shared workers only when its own are full.
//!
//! Reliability is necessary because a worker on which every job fails is always free, and would otherwise attract all
//! jobs.
//!
//! The weights are part of the replicated state. With the default weights, jobs are packed onto few workers, unless a
//! machine is busy, attempts on it have failed lately, or the job prefers another worker.

use std::{ops::RangeInclusive, str::FromStr};

use serde::{Deserialize, Serialize};

use crate::format::invalid::{InvalidField, check};

const MAX_WEIGHT: u32 = 1_000;

/// The default half-life with which past usage decays in fair-share scheduling.
pub const DEFAULT_HALF_LIFE_MS: u64 = 3_600_000;
/// The half-lives that an administrator may set: one minute to 366 days.
pub const HALF_LIFE_RANGE_MS: RangeInclusive<u64> = 60_000..=366 * 24 * 3_600_000;

/// The weight of each criterion, 0 to 1,000.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Weights {
    /// Prefers workers that the job fills up. Other workers stay free for large jobs, or can be removed.
    pub bin_packing: u32,
    /// Prefers workers with few attempts.
    pub spread: u32,
    /// Prefers machines with a low load.
    pub load: u32,
    /// Prefers workers that match the job's preferences.
    pub affinity: u32,
    /// Prefers workers on which attempts succeed.
    pub reliability: u32,
}

impl Default for Weights {
    fn default() -> Self {
        Self { bin_packing: 100, spread: 0, load: 50, affinity: 200, reliability: 100 }
    }
}

/// A change of the weights. `None` keeps the current value.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WeightsChange {
    pub bin_packing: Option<u32>,
    pub spread: Option<u32>,
    pub load: Option<u32>,
    pub affinity: Option<u32>,
    pub reliability: Option<u32>,
}

impl WeightsChange {
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// The weights after the change.
    ///
    /// # Errors
    /// If a weight is out of bounds.
    pub fn applied_to(&self, weights: Weights) -> Result<Weights, InvalidField> {
        let weights = Weights {
            bin_packing: self.bin_packing.unwrap_or(weights.bin_packing),
            spread: self.spread.unwrap_or(weights.spread),
            load: self.load.unwrap_or(weights.load),
            affinity: self.affinity.unwrap_or(weights.affinity),
            reliability: self.reliability.unwrap_or(weights.reliability),
        };

        for (name, weight) in [
            ("bin_packing", weights.bin_packing),
            ("spread", weights.spread),
            ("load", weights.load),
            ("affinity", weights.affinity),
            ("reliability", weights.reliability),
        ] {
            check(weight <= MAX_WEIGHT, &format!("weights.{name}"), "0 to 1,000")?;
        }
        Ok(weights)
    }
}

/// The policy that decides whether a job may start on capacity that is reserved for a job ahead of it in the queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Backfill {
    /// The job may start if estimated run times or timeouts show that it does not delay the earlier job.
    #[default]
    Estimates,
    /// The job may start only if timeouts prove that it does not delay the earlier job.
    Timeouts,
    /// No job may start on capacity that is reserved for another job.
    Off,
}

impl Backfill {
    pub const ALL: [Self; 3] = [Self::Estimates, Self::Timeouts, Self::Off];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Estimates => "estimates",
            Self::Timeouts => "timeouts",
            Self::Off => "off",
        }
    }
}

impl FromStr for Backfill {
    type Err = InvalidField;

    fn from_str(name: &str) -> Result<Self, InvalidField> {
        let found = Self::ALL.into_iter().find(|backfill| backfill.as_str() == name);
        found.ok_or_else(|| InvalidField { field: "backfill".into(), expected: "estimates, timeouts or off".into() })
    }
}

/// A worker's score for a job: each criterion multiplied by its weight.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Score {
    pub bin_packing: i32,
    pub spread: i32,
    pub load: i32,
    pub affinity: i32,
    pub reliability: i32,
}

impl Score {
    /// Higher is better.
    pub fn total(&self) -> i64 {
        let parts = [self.bin_packing, self.spread, self.load, self.affinity, self.reliability];
        parts.into_iter().map(i64::from).sum()
    }
}

/// Why the scheduler chose an attempt's worker; stored with the attempt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Choice {
    /// Number of workers that the job could have been assigned to.
    pub candidates: u32,
    pub score: Score,
}

/// Resource usage of a worker's machine, as reported by its agent.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// Thousandths of a core in use.
    pub cpu_used_millis: u64,
    /// Memory in use, in MiB.
    pub memory_used_mb: u64,
    /// Total memory in MiB; 0: not known.
    pub memory_total_mb: u64,
}

//! The labels with which an agent describes itself.
//!
//! - `hodei.agent` is the agent's capability version. It keeps jobs away from agents that would ignore their options.
//! - `hodei.health-check` says that the agent runs a health check, and takes jobs only while that passes.
//! - `hodei.isolate` says whose jobs the agent isolates: `true` for all owners', `users` for those of plain users.
//! - `hodei.reads-keys` says that the agent cannot isolate, and found keys that its jobs could read when it started.
//! - `hodei.lifetime` says for how many seconds the session runs jobs (`--ends-in`). It is a duration, so the agent's
//!   wall clock does not matter.

use crate::model::{
    ids::{Caller, Millis},
    registry::Worker,
    spec::Constraint,
};

const LIFETIME_LABEL: &str = "hodei.lifetime";
/// The time allowed for a job to reach its worker and start. This margin is needed because the agent rejects a job
/// whose timeout exceeds the worker's remaining lifetime when the job arrives.
const START_MARGIN_MS: u64 = 2_000;
const VERSION_ATTRIBUTE: &str = "label.hodei.agent";
const AT_LEAST: &str = ">=";

/// From this feature level on, an attempt that ends because its worker shuts down also counts as evicted if:
///
/// - the agent reports that it stopped the attempt, without having announced its shutdown; or
/// - the agent announces its shutdown, but dies before it reports the attempt's end.
pub const STOP_EVICTS_LEVEL: u32 = 4;

/// From this feature level on, every node forwards requests for a job's live usage to the agent.
pub const LIVE_USAGE_LEVEL: u32 = 6;

/// The first agent version that runs interactive jobs.
pub const INTERACTIVE: u32 = 2;
/// The first agent version that collects the values that a job writes for its dependents.
pub const VALUES: u32 = 2;
/// The first agent version that transfers files.
pub const FILES: u32 = 3;
/// The first agent version that can restart after the CA named in its enrollment token has been removed.
pub const CA_REMOVAL: u32 = 3;
/// The first agent version that can check in advance whether a job could start.
pub const START_CHECKS: u32 = 4;
/// The first agent version that supports exclusion patterns for outputs.
pub const EXCLUSIONS: u32 = 4;
/// The first agent version that exits at its gateway's request.
pub const DISMISSAL: u32 = 4;
/// The first agent version that changes the timeout of a running job.
pub const TIMEOUT_UPDATES: u32 = 6;
/// The first agent version that lets jobs share a GPU.
pub const GPU_FRACTIONS: u32 = 6;
/// The first agent version that forwards ports.
pub const PORTS: u32 = 5;
/// The first agent version that reports the resource usage of a running job.
pub const LIVE_USAGE: u32 = 5;
/// The first agent version that saves and restores checkpoints.
pub const CHECKPOINTS: u32 = 6;
/// The first agent version that takes outputs from a working directory that the job names.
pub const EXTERNAL_OUTPUTS: u32 = 6;
/// The first agent version that saves several directories, or the job's whole directory, as one checkpoint.
pub const CHECKPOINT_DIRECTORIES: u32 = 7;
/// The first agent version that records the usage of an attempt over time.
pub const USAGE_HISTORY: u32 = 7;
/// The first agent version that reports each GPU, and withholds some on request.
pub const GPU_REPORTS: u32 = 7;
/// The first agent version that reads and writes bundles in parts.
pub const PARTS: u32 = 7;
/// The first agent version that declines a user's job if it could read the keys of a node or an administrator.
pub const KEY_CHECKS: u32 = 8;
/// The first agent version that restores a checkpoint of the whole directory on top of the job's inputs.
pub const CHECKPOINT_CHANGES: u32 = 8;
/// The agent version of this release.
pub const NEWEST: u32 = 8;

/// The agent version in a worker's labels, or 0 for agents that predate the label.
pub fn version(labels: &std::collections::BTreeMap<String, String>) -> u32 {
    labels.get("hodei.agent").and_then(|version| version.parse().ok()).unwrap_or(0)
}

/// A constraint that requires at least this agent version.
pub fn at_least(version: u32) -> Constraint {
    Constraint { attribute: VERSION_ATTRIBUTE.to_owned(), operator: AT_LEAST.to_owned(), value: version.to_string() }
}

/// The minimum agent version that a constraint requires; `None` for any other kind of constraint.
pub fn required_by(constraint: &Constraint) -> Option<u32> {
    if constraint.attribute != VERSION_ATTRIBUTE || constraint.operator != AT_LEAST {
        return None;
    }
    constraint.value.parse().ok()
}

/// Requires at least this agent version. An existing version constraint is raised, so resubmitting a spec adds no
/// duplicate.
pub fn require(constraints: &mut Vec<Constraint>, version: u32) {
    match constraints.iter_mut().find_map(|constraint| Some((required_by(constraint)?, constraint))) {
        Some((required, constraint)) => *constraint = at_least(required.max(version)),
        None => constraints.push(at_least(version)),
    }
}

impl Worker {
    /// Whether the worker's agent isolates the jobs of different owners from each other.
    pub fn isolates(&self) -> bool {
        self.labels.get("hodei.isolate").is_some_and(|value| value == "true")
    }

    /// Whether the worker's agent isolates the jobs of plain users, but not those of administrators.
    pub fn isolates_only_users(&self) -> bool {
        self.labels.get("hodei.isolate").is_some_and(|value| value == "users")
    }

    /// Whether the agent would decline plain users' jobs. It checks each job again, so the scheduler ignores this.
    pub fn exposes_keys(&self) -> bool {
        self.labels.contains_key("hodei.reads-keys")
    }

    pub fn has_health_check(&self) -> bool {
        self.labels.contains_key("hodei.health-check")
    }

    /// The address at which the other members of a gang reach this worker.
    pub fn address(&self) -> &str {
        self.labels.get("address").unwrap_or(&self.hostname)
    }

    /// When the worker's lifetime ends and its running jobs are evicted; `None` if the lifetime is unlimited.
    pub fn ends_at(&self) -> Option<Millis> {
        let seconds: u32 = self.labels.get(LIFETIME_LABEL)?.parse().ok()?;
        Some(self.opened_at.plus(u64::from(seconds) * 1_000))
    }

    /// The longest timeout that a job assigned at `now` may have; `None` if any timeout fits.
    pub fn time_left_ms(&self, now: Millis) -> Option<u64> {
        Some(max_timeout_ms(now, self.available_until()?))
    }

    /// The longest job timeout that the session could accept when it opened; `None` if the lifetime is unlimited.
    pub fn lifetime_ms(&self) -> Option<u64> {
        Some(max_timeout_ms(self.opened_at, self.ends_at()?))
    }

    /// Whether the agent has announced its shutdown, because it got SIGTERM or its lifetime is over.
    pub fn is_shutting_down(&self) -> bool {
        self.drain.is_some_and(|drain| matches!(drain.by, Caller::Agent(_)))
    }
}

pub(crate) fn max_timeout_ms(assigned_at: Millis, end: Millis) -> u64 {
    end.0.saturating_sub(assigned_at.plus(START_MARGIN_MS).0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_constraint_asks_for_the_newest_agent_that_is_needed() {
        let other = Constraint { operator: "<".to_owned(), ..at_least(9) };
        let mut constraints = vec![other.clone()];
        for version in [INTERACTIVE, FILES, VALUES, FILES] {
            require(&mut constraints, version);
        }
        assert_eq!(constraints, [other, at_least(FILES)]);
    }
}

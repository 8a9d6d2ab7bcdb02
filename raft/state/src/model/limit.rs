//! Limits and weights: how much the jobs of a group may take at once, and which part of the workers the group gets.
//!
//! | name | counts |
//! | --- | --- |
//! | `deploy` | the jobs that name this limit. As long as nobody has set it, one at a time runs |
//! | `queue:ci` | the jobs in this queue. Jobs that name no queue are in `default` |
//! | `user:ID` | the jobs of a user or an administrator |
//! | `user:*` | the jobs of each user separately, unless the user has a limit ([`Limit::replaces_default`]). Likewise for the weight |
//! | `team:web` | the jobs that are charged to a team |
//!
//! Live attempts count, so a job that has ended never keeps a place. `apply` checks the limits with each assignment. A limit
//! that is lowered ends nothing.
//!
//! A limit bounds each [`Measure`] separately, and a job is subject only to the [`Bound`]s on what it needs. So a job without a
//! GPU never waits for a bound on GPUs. A job that requests no memory may use any amount, up to its lowest bound on
//! memory, to which its agent holds it. It counts with its slot's part of the worker's memory, at most with that bound. Before
//! feature level 6, it counts with the whole bound.
//!
//! As soon as any group has a weight, jobs are taken in another order ([`crate::leader::order::shares`]).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    ids::{Caller, Millis, UserId, WallTime},
    pipeline::Terms,
    provider::name_key,
    registry::Capacity,
    spec::Resources,
};
use crate::format::{
    invalid::{Invalid, check},
    more::{RowMore, row_fields},
};

/// Maximum number of limits that are set.
pub const MAX_LIMITS: usize = 10_000;
/// Maximum number of limits that a job names.
pub const MAX_PER_JOB: usize = 4;
pub const MAX_WEIGHT: u32 = 1_000;
/// The queue of jobs that name none.
pub const DEFAULT_QUEUE: &str = "default";
/// The name of [`Group::EachUser`].
pub const EACH_USER: &str = "user:*";
/// From this feature level on, [`EACH_USER`] names a limit.
pub(crate) const EACH_USER_LEVEL: u32 = 6;
/// From this feature level on, a job that requests no memory counts with its slot's part of the worker's memory.
pub(crate) const SLOT_MEMORY_LEVEL: u32 = 6;
/// A job gets at least this time to start, because a worker may have to answer first.
pub(crate) const MIN_START_WITHIN_MS: u64 = 1_000;
/// How long a job may be told to wait.
const MAX_START_WITHIN_MS: u64 = 366 * 24 * 3_600_000;

/// What jobs are counted by. Names are hashed, because keys have a fixed length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Group {
    /// A limit that jobs name.
    Named(u128),
    Queue(u128),
    /// A user or an administrator.
    User(UserId),
    Team(u128),
    /// Stands for each user without a limit. It counts no job itself.
    EachUser,
}

impl Group {
    /// The group that a limit with this name counts.
    ///
    /// # Errors
    /// The text is no such name.
    pub fn of_limit(name: &str) -> Result<Self, Invalid> {
        const EXPECTED: &str = "a name of letters, digits, _, . and -, queue:NAME, user:ID, user:* or team:NAME";
        let group = match name.split_once(':') {
            None if is_name(name) => Some(Self::Named(name_key(name))),
            Some(("queue", queue)) if is_name(queue) => Some(Self::Queue(name_key(queue))),
            Some(("team", team)) if is_name(team) => Some(Self::Team(name_key(team))),
            Some(("user", "*")) => Some(Self::EachUser),
            Some(("user", id)) => id.parse().ok().map(Self::User),
            _ => None,
        };
        group.ok_or_else(|| Invalid { field: "name".to_string(), expected: EXPECTED.to_string() })
    }
}

/// What limits bound, and what usage sums. A job that waits for several collects them in this order, the scarcest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Measure {
    Gpus,
    /// In MiB.
    Memory,
    /// In thousandths of a core.
    Cpu,
    Jobs,
}

impl Measure {
    pub(crate) const ALL: [Self; 4] = [Self::Gpus, Self::Memory, Self::Cpu, Self::Jobs];

    /// How much one attempt counts. One that requests no cores counts as one core, because it still uses some.
    pub(crate) fn of(self, needed: &Capacity) -> u64 {
        match self {
            Self::Gpus => needed.gpu.into(),
            Self::Memory => needed.memory_mb,
            Self::Cpu if needed.cpu_millis == 0 => u64::from(needed.slots) * 1_000,
            Self::Cpu => needed.cpu_millis,
            Self::Jobs => needed.slots.into(),
        }
    }

    /// An amount with its unit, for people.
    #[must_use]
    pub fn text(self, amount: u64) -> String {
        let (number, unit) = match self {
            Self::Memory if amount.is_multiple_of(1_024) => return format!("{} GiB", amount / 1_024),
            Self::Memory => return format!("{amount} MiB"),
            Self::Gpus => (amount.to_string(), "GPU"),
            Self::Jobs => (amount.to_string(), "job"),
            Self::Cpu => {
                let decimal = format!("{}.{:03}", amount / 1_000, amount % 1_000);
                (decimal.trim_end_matches('0').trim_end_matches('.').to_owned(), "core")
            }
        };
        format!("{number} {unit}{}", if number == "1" { "" } else { "s" })
    }
}

/// One measure of one group.
pub(crate) type LimitKey = (Group, Measure);

/// A bound on something that a job needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Bound {
    pub(crate) key: LimitKey,
    pub(crate) most: u64,
    /// What must be free for one start of the job. Never 0.
    pub(crate) needed: u64,
    /// What one start takes at most. It exceeds `needed` only if the amount depends on the worker.
    pub(crate) takes: u64,
}

/// From this feature level on, a group has one row, under its [`canonical_name`].
pub(crate) const CANONICAL_NAMES_LEVEL: u32 = 4;

/// The one spelling of a limit's name. Only user ids have several, because hex digits have two cases.
pub(crate) fn canonical_name(name: &str) -> String {
    match Group::of_limit(name) {
        Ok(Group::User(id)) => format!("user:{id}"),
        _ => name.to_owned(),
    }
}

/// Whether a text can be the name of a limit or a queue.
#[must_use]
pub fn is_name(name: &str) -> bool {
    let known = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
    (1..=63).contains(&name.len()) && name.bytes().all(known)
}

/// The groups that count a job, with their names.
pub(crate) fn groups_of(owner: Caller, terms: Option<&Terms>) -> impl Iterator<Item = Group> + '_ {
    let named = terms.into_iter().flat_map(|terms| &terms.limits).map(|limit| Group::Named(name_key(limit)));
    named.chain([queue_of(terms)]).chain(owner.user().map(Group::User)).chain(team_of(terms))
}

pub(crate) fn team_of(terms: Option<&Terms>) -> Option<Group> {
    terms?.charged_team().map(|team| Group::Team(name_key(&team)))
}

/// The queue that a job is in.
pub(crate) fn queue_of(terms: Option<&Terms>) -> Group {
    Group::Queue(name_key(terms.and_then(|terms| terms.queue.as_deref()).unwrap_or(DEFAULT_QUEUE)))
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Limit {
    /// Its name, see the module.
    pub name: String,
    /// The most jobs at once; `None`: any number.
    pub running: Option<u32>,
    /// For a queue, a user or a team: how much it gets compared to others. Without a weight, it counts as 1.
    pub weight: Option<u32>,
    pub more: RowMore<Self>,
}

row_fields!(Limit {
    /// For a queue, a user or a team: the most of each resource at once. Never empty, and without [`Measure::Jobs`].
    1, level 5, pub(crate) RESOURCES: BTreeMap<Measure, u64> => resources;
    /// For a user with a weight and no bound: the bounds were set to `any`.
    2, level 6, pub(crate) LIFTED: ();
});

impl Limit {
    /// Whether this row of a user replaces the bounds of [`EACH_USER`]. It does unless nothing but a weight was set.
    #[must_use]
    pub fn replaces_default(&self) -> bool {
        self.weight.is_none() || self.running.is_some() || self.more.has(Self::RESOURCES) || self.more.has(Self::LIFTED)
    }

    /// `None`: any amount.
    #[must_use]
    pub fn most(&self, measure: Measure) -> Option<u64> {
        match measure {
            Measure::Jobs => self.running.map(u64::from),
            _ => self.resources()?.get(&measure).copied(),
        }
    }
}

/// What limits look at in a job that is not submitted yet.
#[derive(Clone, Copy, Debug)]
pub struct NewJob<'a> {
    pub owner: Caller,
    pub queuing: &'a Queuing,
    /// The team that it is charged to.
    pub team: Option<&'a String>,
    pub machines: Option<u32>,
    pub resources: &'a Resources,
}

/// A limit that keeps a job from starting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FullLimit {
    pub name: String,
    /// Whose jobs it counts. For [`EACH_USER`], that is the job's owner.
    pub group: Group,
    pub measure: Measure,
    /// How much it counts now.
    pub running: u64,
    /// How much it allows.
    pub most: u64,
    /// How much the job needs.
    pub needed: u64,
    /// How jobs without a request count, if that may be why the job waits.
    pub hint: Option<&'static str>,
}

impl FullLimit {
    /// Whether the job would not start even if nothing else ran.
    #[must_use]
    pub fn never_fits(&self) -> bool {
        self.needed > self.most
    }
}

impl std::fmt::Display for FullLimit {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [running, most, needed] = [self.running, self.most, self.needed].map(|amount| self.measure.text(amount));
        write!(f, "the job needs {needed}, and its limit allows {most}")?;
        match self.most.checked_sub(self.needed) {
            None => write!(f, ": it cannot start unless the limit is raised"),
            Some(others) if self.running > others => write!(f, ", with {running} in use"),
            Some(_) => write!(f, ", with {running} in use and more reserved for jobs ahead"),
        }?;
        self.hint.map_or(Ok(()), |hint| write!(f, "; {hint}"))
    }
}

/// What a submission says of the job's place in the queue, besides its priority.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Queuing {
    /// The queue; `None`: `default`.
    pub queue: Option<String>,
    /// The limits that count the job, each once.
    pub limits: Vec<String>,
    /// The job does not start before this time.
    pub start_at: Option<WallTime>,
    /// The job ends if it has not started so long after it could ([`crate::start_time`]).
    pub start_within_ms: Option<u64>,
}

/// Checks the limits that the jobs of a pipeline name, if the pipeline has limits of its own.
///
/// # Errors
/// There are too many for the pipeline's row, or a name is wrong.
pub fn check_job_limits(limits: &[String]) -> Result<(), Invalid> {
    check(limits.len() <= 16, "limits", "jobs that name at most 16 other limits")?;
    limits.iter().try_for_each(|name| Queuing { limits: vec![name.clone()], ..Queuing::default() }.check())
}

impl Queuing {
    /// What a job was submitted with. A job from before level 4 has only its deadline, from which its time to start follows.
    #[must_use]
    pub fn of(terms: &Terms, submitted_at: Millis) -> Self {
        let from = terms.start_at.map_or(0, |at| at.0).max(submitted_at.0);
        let start_within_ms = terms.start_within().or(terms.start_by.map(|by| by.0.saturating_sub(from)));
        Self { queue: terms.queue.clone(), limits: terms.limits.clone(), start_at: terms.start_at, start_within_ms }
    }

    /// Checks what a submission says.
    ///
    /// # Errors
    /// The first value that is out of its limits.
    pub fn check(&self) -> Result<(), Invalid> {
        const NAME: &str = "1 to 63 letters, digits, _, . or -";
        check(self.queue.as_deref().is_none_or(is_name), "queue", NAME)?;
        check(self.limits.len() <= MAX_PER_JOB, "limits", "at most 4")?;
        for (at, limit) in self.limits.iter().enumerate() {
            check(is_name(limit), &format!("limits[{at}]"), NAME)?;
            check(!self.limits[..at].contains(limit), &format!("limits[{at}]"), "each limit once")?;
        }
        check(self.start_within_ms.is_none_or(|ms| ms <= MAX_START_WITHIN_MS), "start_within", "at most 366 days")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_limit_counts_what_its_name_says() {
        let id = UserId(0x0199_a1b2_0001_7000_8000_0000_0000_0001);
        assert_eq!(Group::of_limit("deploy"), Ok(Group::Named(name_key("deploy"))));
        assert_eq!(Group::of_limit("queue:ci"), Ok(Group::Queue(name_key("ci"))));
        assert_eq!(Group::of_limit(&format!("user:{id}")), Ok(Group::User(id)));
        assert_eq!(Group::of_limit(EACH_USER), Ok(Group::EachUser));
        for bad in ["", "a b", "user:a*", "queue:*", "queue:", "queue:a:b", "user:ana", "team:", &"x".repeat(64)] {
            assert!(Group::of_limit(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_job_names_a_limit_once() {
        let limits = |limits: &[&str]| {
            let limits = limits.iter().map(ToString::to_string).collect();
            Queuing { limits, ..Queuing::default() }.check().map_err(|invalid| invalid.to_string())
        };
        assert_eq!(limits(&["a", "b", "c", "d"]), Ok(()));
        assert!(limits(&["a", "b", "a"]).unwrap_err().starts_with("limits[2]"));
        assert!(limits(&["queue:ci"]).unwrap_err().starts_with("limits[0]"), "queues have a field of their own");
        assert!(limits(&["a", "b", "c", "d", "e"]).unwrap_err().starts_with("limits:"));
    }
}

//! The leader's decisions: scheduling, leases, provisioning, explanations and retention.
//!
//! Each decision is a pure function of the replicated state and of what only the leader knows ([`LeaderMemory`],
//! [`Liveness`]):
//!
//! ```text
//! plan(state, liveness, now)                -> Plan          what the scheduler proposes
//! explain(state, memory, now, subject)      -> Explanation   why a job waits, or why it runs where it does
//! provision(state, memory, now, plan)       -> Provision     which workers the cluster creates and releases
//! backlog(state, memory, now)               -> Backlog       the whole queue, grouped by what blocks the jobs
//! shares(state, memory, now)                -> ShareNode     the queues, teams and users in the order of fair share
//! Liveness::confirm, Liveness::expire                        which leases are extended, and which have expired
//! retention(state, now, policy)             -> Command       which finished jobs and unused files are removed
//! ```
//!
//! This crate never changes the replicated state. It returns commands, which the leader proposes and `State::apply`
//! checks again. So a change here needs no feature level.
//!
//! Like the core, it has no clock, randomness, I/O or unordered maps. Its tests and the transcripts in
//! `raft/state/tests/scripts` drive both crates together.

#![forbid(unsafe_code)]

mod clock_watch;
mod disk_space;
mod holdings;
mod placement;
mod retention;
pub mod schedule_step;
pub mod silence;
pub mod upgrade;

pub use self::{
    clock_watch::ClockWatch,
    disk_space::{SpaceRequest, free_disk_space},
    holdings::{Holding, Holdings},
    placement::{
        explain::{self, backlog, misfit, waits},
        extension::reserving_job,
        liveness::{Grants, Liveness},
        memory::LeaderMemory,
        order::report::{JobCounts, ShareNode},
        plan,
        planner::Plan,
        pools,
        provision::{PlannedWorker, Provision, provision},
        shares,
        start_checks::StartQuestion,
        verdict,
    },
    retention::{Retention, remove_from_largest_owner, remove_repeats, retention},
};

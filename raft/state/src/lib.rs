//! The deterministic core of Hodei: the replicated state, how commands change it, and what the leader decides.
//!
//! # Concept
//!
//! The cluster is a replicated state machine. Every node applies the same commands in the same order to its own
//! [`State`], so every node computes the same state and the same outcomes. This crate is that state machine and nothing
//! else:
//!
//! ```text
//! State::apply(index, offset, at, envelope) -> Outcome       the only way to change the state
//! plan(state, liveness, now)                -> Plan          what the scheduler proposes
//! explain(state, memory, now, subject)      -> Explanation   why a job waits, or why it runs where it does
//! provision(state, memory, now, plan)       -> Provision     which workers the cluster creates and releases
//! backlog(state, memory, now)               -> Backlog       the whole queue, grouped by what blocks the jobs
//! Liveness::confirm, Liveness::expire                        which leases are extended, and which have expired
//! retention(state, now, policy)             -> Command       which finished jobs and unused files are removed
//! ```
//!
//! These functions depend only on their arguments. The callers (crates `raft` and `node`) do the I/O and read the
//! clocks.
//!
//! # Vocabulary
//!
//! - **Command**: a requested change of the state. Its proposer has already put all ids and random choices into it.
//!   **Envelope**: a command and its caller. **Outcome**: the result of a command; a refusal is an outcome too.
//! - **Stamp**: the time of a log entry, set by the leader. `apply` knows no other time ([`ids::Millis`]).
//! - **Job**: what a user wants to run. **Spec**: the description of a job; it never changes. **Attempt**: one
//!   execution of a job on one worker. **Fence**: the log index of an attempt's Assign; every message about an attempt
//!   carries it.
//! - **Pipeline**: a named group of jobs. **Held job**: a pending job that is not in the queue until a user starts it
//!   (`pipeline.rs`).
//! - **Array**: a job that stands for many tasks. Each becomes a job of its own when a worker has capacity (`array.rs`).
//!   **Need**: a dependency on a job that has to end first (`needs.rs`).
//! - **Limit**: the concurrency limit of a group of jobs (`limit.rs`). **Schedule**: a recurring job or pipeline
//!   (`schedule.rs`). **Template**: a pipeline file with a name (`template.rs`).
//! - **Bundle**: packed files, named by their digest. **Input**, **output**: files that a job gets from another one, and that it
//!   leaves (`files.rs`).
//! - **Provider**: an engine that provisions workers. **Pool**: the size, image and number of such workers (`provider.rs`).
//! - **Worker**: an installation of the agent. **Session**: one agent process; it owns attempts. **Stream**: the
//!   connection of the agent to its **gateway**, the node that relays its messages.
//! - **Row**: the value stored under one [`RowKey`]. **Index**: data derived from rows; it is never stored.
//!
//! # Flow of a job
//!
//! 1. `SubmitJob` creates a job and its spec, and puts the job into the queue (`apply/jobs.rs`, `queue.rs`).
//! 2. [`plan()`] finds the best worker that has capacity and a recent confirmed heartbeat (`score.rs`), and proposes
//!    `Assign`. If a better worker has no recent heartbeat, the plan first asks that worker for one.
//! 3. `Assign` checks all of this again, reserves the capacity and creates the attempt (`apply/scheduling.rs`).
//! 4. The worker's gateway sees the attempt in the state and tells the agent to run it. The session that owns the
//!    attempt answers with `JobStarted`, `JobResult` or `JobDeclined` (`apply/sessions.rs`).
//! 5. Meanwhile, heartbeats extend the attempt's lease in [`Liveness`]. If they stop, [`Liveness`] yields
//!    `AttemptLost`.
//! 6. When an attempt ends, its capacity is free again. The job has then ended too, or it is pending again after a
//!    backoff, if its retry budget allows it (`apply/ending.rs`).
//! 7. [`retention()`] removes jobs that ended long ago. A tombstone still recognises a repeated submission: by the
//!    job's id for an hour, by its idempotency key for a week.
//!
//! # How the state is kept
//!
//! Tables are persistent maps (`table.rs`). A clone costs O(1), so snapshots and readers never block `apply`. Each
//! write encodes its row once to update a rolling hash, by which nodes compare their states. Specs are kept as encoded
//! bytes (`specs.rs`), so that a million pending jobs fit into memory. Because of the indexes (`index.rs`), no
//! operation costs O(all jobs).
//!
//! # Invariants, as absences
//!
//! No clock, no randomness, no I/O, no async, no threads, no floating point, no unordered map (`clippy.toml` bans
//! them). No command causes a panic. No row is larger than 3 KiB. All changes of rows go through `state/store.rs`.
//! [`invariants::check`] checks a whole state; tests run it after every command.
//!
#![forbid(unsafe_code)]

pub mod access;
pub mod agent;
pub mod array;
pub mod attended;
pub mod backlog;
pub mod ca;
pub mod codec;
pub mod command;
pub mod condition;
pub mod events;
pub mod explain;
pub mod files;
pub mod flapping;
pub mod ids;
pub mod invariants;
pub mod job;
pub mod key;
pub mod level;
pub mod limit;
pub mod more;
pub mod needs;
pub mod outcome;
pub mod pipeline;
pub mod pools;
pub mod provider;
pub mod registry;
pub mod schedule;
pub mod score;
pub mod secret;
pub mod secret_link;
pub mod secrets_key;
pub mod silence;
pub mod spec;
pub mod template;
pub mod upgrade;
pub mod validate;
pub mod verdict;

mod ahead;
mod apply;
mod blocked;
mod candidate;
mod delivery;
mod fit;
mod groups;
mod index;
mod invalid;
mod judge;
mod keep_free;
mod leader_memory;
mod liveness;
mod location;
mod never_started;
mod plan;
mod preemption;
mod provision;
mod queue;
mod ranking;
mod reserved;
mod retention;
mod row_key;
mod rows;
mod scheduler;
mod shares;
mod short_jobs;
mod specs;
pub mod start_time;
mod state;
mod table;
mod upcoming;
mod usage;

pub use fit::architecture_name;
pub use hodei_common::{armed, failpoint};
pub use ids::Now;
pub use index::Counts;
pub use leader_memory::LeaderMemory;
pub use level::FEATURE_LEVEL;
pub use liveness::{Grants, Liveness};
pub use location::LogLocation;
pub use plan::Plan;
pub use provision::{Provision, Want, provision};
pub use retention::{Retention, retention};
pub use row_key::RowKey;
pub use scheduler::plan;
pub use state::{Changes, CorruptRow, SelectError, SelectWorkerError, State, payload_digests};

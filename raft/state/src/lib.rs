//! The deterministic core of Hodei: the replicated state, and how commands change it.
//!
//! # Concept
//!
//! The cluster is a replicated state machine. Every node applies the same commands in the same order to its own
//! [`State`], so every node computes the same state and the same outcomes. This crate is that state machine and nothing
//! else:
//!
//! ```text
//! State::apply(index, offset, at, envelope) -> Outcome       the only way to change the state
//! ```
//!
//! The result depends only on the arguments. The callers (crates `raft` and `node`) do the I/O and read the clocks. The
//! crate `hodei_scheduler` reads the state, and decides which commands the leader proposes.
//!
//! # Layers
//!
//! A layer uses only those below it, and names them by their paths. The re-exports of this file are for other crates.
//!
//! | directory | what |
//! | --- | --- |
//! | `apply/` | how each command changes the state |
//! | `state/` | [`State`]: its rows and indexes, and the functions that read and write them |
//! | `command/` | the commands, their feature levels and their limits |
//! | `model/` | the stored values: jobs, workers, pipelines … |
//! | `format/` | the encoding of records, and fields that are added later |
//!
//! # Vocabulary
//!
//! - **Command**: a requested change of the state. Its proposer has already put all ids and random choices into it.
//!   **Envelope**: a command and its caller. **Outcome**: the result of a command; a refusal is an outcome too.
//! - **Stamp**: the time of a log entry, set by the leader. `apply` knows no other time ([`ids::Millis`]).
//! - **Job**: what a user wants to run. **Spec**: the description of a job. **Attempt**: one
//!   execution of a job on one worker. **Fence**: the log index of an attempt's Assign; every message about an attempt
//!   carries it.
//! - **Pipeline**: a named group of jobs. **Held job**: a pending job that is not in the queue until a user starts it
//!   (`model/jobs/options.rs`).
//! - **Array**: a job that stands for many tasks. Each becomes a job of its own when a worker has capacity
//!   (`model/jobs/array.rs`). **Dependency**: an edge to an upstream job that has to end first
//!   (`model/workflows/dependencies.rs`). **Gang**: an array whose tasks start and end together, on distinct workers
//!   (`model/jobs/gang.rs`).
//! - **Limit**: the concurrency limit of a group of jobs (`model/scheduling/limit.rs`). **Schedule**: a recurring job
//!   or pipeline (`model/workflows/schedule.rs`). **Template**: a pipeline file with a name
//!   (`model/workflows/template.rs`).
//! - **Bundle**: packed files, named by their digest. **Input**: files that a job gets from another job. **Output**:
//!   files that are kept when a job ends (`model/jobs/files.rs`).
//! - **Provider**: an engine that provisions workers. **Pool**: the size, image and number of such workers
//!   (`model/workers/provider.rs`).
//! - **Worker**: an installation of the agent. **Session**: one agent process; it owns attempts. **Stream**: the
//!   connection of the agent to its **gateway**, the node that relays its messages.
//! - **Row**: the value stored under one [`RowKey`]. **Index**: data derived from rows; it is never stored.
//!
//! # Flow of a job
//!
//! 1. `SubmitJob` creates a job and its spec, and puts the job into the queue (`apply/queue/submit.rs`,
//!    `state/index/queue.rs`).
//! 2. The scheduler finds the best worker that has capacity and a recent confirmed heartbeat
//!    (`model/scheduling/score.rs`), and proposes `Assign`. If a better worker has no recent heartbeat, the plan first
//!    asks that worker for one.
//! 3. `Assign` checks all of this again, reserves the capacity and creates the attempt
//!    (`apply/attempts/scheduling.rs`).
//! 4. The worker's gateway sees the attempt in the state and tells the agent to run it. The session that owns the
//!    attempt answers with `JobStarted`, `JobResult` or `JobDeclined` (`apply/attempts/sessions.rs`).
//! 5. Meanwhile, heartbeats extend the attempt's lease in the leader's memory. If they stop, the leader proposes
//!    `AttemptLost`.
//! 6. When an attempt ends, its capacity is free again. The job has then ended too, or it is pending again after a
//!    backoff, if its retry budget allows it (`apply/attempts/ending.rs`).
//! 7. Retention removes jobs that ended long ago. A tombstone still recognises a repeated submission: by the
//!    job's id for an hour, by its idempotency key for a week.
//!
//! # How the state is kept
//!
//! Tables are persistent maps (`state/rows/table.rs`). A clone costs O(1), so snapshots and readers never block
//! `apply`. Each write encodes its row once to update a rolling hash, by which nodes compare their states. Specs are
//! kept as encoded bytes (`state/rows/specs.rs`), so that a million pending jobs fit into memory. Because of the
//! indexes (`state/index/mod.rs`), no operation costs O(all jobs).
//!
//! # Invariants, as absences
//!
//! No clock, no randomness, no I/O, no async, no threads, no floating point, no unordered map (`clippy.toml` bans
//! them). No command causes a panic. No row is larger than 3 KiB. All changes of rows go through `state/store.rs`.
//! [`invariants::check`] checks a whole state; tests run it after every command.
//!
#![forbid(unsafe_code)]

mod apply;
pub mod command;
mod format;
mod model;
mod state;

pub use apply::{MAX_AHEAD, MAX_ALL_ENTRIES, MAX_REMOVALS, RestoreOptions, RestoredRows, invariants};
pub use command::{
    level::{self, FEATURE_LEVEL},
    validate,
};
pub use format::{extensions, invalid};
pub use hodei_common::{EXCUSED_BY_HEALTH_CHECK, LACKS_HEALTH, armed, failpoint};
pub use model::{
    access, agent, array, borrowing, ca, captured, checkpoint, clock_step, condition, delivery, dependencies, events,
    files, fit, flapping, footprint, gang, gpu_fraction, gpus, history, ids, interactive, job, key, limit, maintenance,
    mark, notification, outcome, parts, pipeline, price, progress, provider, registry, request, retention, schedule,
    score, secret, secret_link, secrets_key, service, shares, spec, start_time, team, template, timeout, usage,
};
pub use model::{fit::architecture_name, ids::Now};
pub use state::{
    Changes, CorruptRow, SelectError, SelectWorkerError, State,
    index::{self, Counts},
    jobs::location::LogLocation,
    payload_digests,
    rows::RowKey,
    scheduling::usage::Ledger,
    workers::{gpus::ClaimStatus, providers, tenancy},
};

/// What other crates need of the stored format.
pub mod codec {
    pub use crate::format::codec::{CodecError, MAX_ROW_BYTES, encode};
    pub use crate::model::spec::{decode_execution, encode_execution};
}

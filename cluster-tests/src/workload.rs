//! Clients that use a cluster while tests cause faults.
//!
//! Each module is one kind of client in a whole [run](crate::run): a loop that records its requests and their answers.
//! The loops end when the run is *quiet*, which it becomes shortly after its last fault. Tests that only check that no
//! job is lost use [`submitters`](crate::submitters) instead.
//!
//! | modules | what their clients do |
//! | --- | --- |
//! | [`jobs`], [`keys`], [`waits`] | submit, resubmit, read, cancel and wait for jobs |
//! | [`witnessed`], [`planned`], [`long_job`] | run jobs that record when they run, and read their logs |
//! | [`registers`] | write and read shared values through different nodes |
//! | [`tokens`], [`identities`] | race for one-time tokens, and use identities that were removed |
//! | [`late`] | report the results of lost attempts |
//! | [`flows`], [`tasks`] | run pipelines that pass files, while an operator rotates keys and takes a backup |
//! | [`training`], [`printer`] | run a job that saves checkpoints, and one that prints without end |
//! | [`events`], [`polls`], [`probes`], [`damaged`] | observe the nodes |
//!
//! A new workload
//!
//! 1. writes a [`Run`](crate::history::Run) note: its scenario, its seed, the checkers that must have something to
//!    judge, and the required number of operations and kinds of fault;
//! 2. records each operation and its answer, with one open operation for each process at a time;
//! 3. ends with a [`Members`](crate::history::Members) note that says which nodes should serve, and with a list of
//!    jobs from each of them.

pub mod damaged;
pub mod events;
pub mod flows;
pub mod identities;
pub mod jobs;
pub mod keys;
pub mod late;
pub mod long_job;
pub mod planned;
pub mod polls;
pub mod printer;
pub mod probes;
pub mod registers;
pub mod tasks;
pub mod tokens;
pub mod training;
pub mod waits;
pub mod witnessed;

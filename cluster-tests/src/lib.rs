//! Clusters of real processes under faults.
//!
//! A [`Cluster`] consists of `hodei-node` and `hodei-agent` processes. It is created as an operator creates one: with
//! `init`, one-time tokens, `join` and mutual TLS. Tests use a cluster as users do, through the command line ([`Cli`])
//! and persistent gRPC clients ([`Client`]). The [`nemesis`] causes faults: of processes ([`Proc`]), disks ([`disk`]),
//! links between hosts ([`netns`]), clocks, files, members and agents.
//!
//! - Every wait has a deadline and waits for a condition ([`wait`]), not for a fixed time.
//! - Every cluster has addresses of its own, on loopback ([`net`]) or in network namespaces, so tests can run at the
//!   same time.
//! - Everything that a test starts ends with the test: when it is dropped, and by the kernel's parent-death signal if
//!   the test is killed.
//! - A failed test keeps its directory and prints the path. A passed test leaves nothing.
//!
//! A run records what happens in a [`history`]. The checkers in [`check`] judge it. They are pure functions from
//! records to verdicts, so `recheck` can judge the files of a run again.
//!
//! A run is built in layers. A module imports none above it, and a test rejects import cycles:
//!
//! | module | role |
//! | --- | --- |
//! | [`run`], [`report`] | carry out a plan, and present its verdict |
//! | [`schedule`], [`check`] | plan faults from a seed; judge a history |
//! | [`nemesis`] | begins and heals faults in the world |
//! | [`world`] | a cluster on its own hosts, disks and clocks, whose processes are supervised |
//! | [`workload`] | clients that record their requests |
//! | [`context`] | what the clients of a run share |
//! | [`history`], [`cluster`], [`netns`], [`disk`] | records, processes, the network and disks |
//!
//! There are no mocks and no nodes inside the test process. Tests use only the product's command line, its protocol,
//! and the layout of its data directories. The crate `hodei-simulation` uses the same clients and checkers on simulated nodes.

pub mod binaries;
pub mod check;
pub mod cli;
pub mod client;
pub mod clock;
pub mod cluster;
pub mod context;
pub mod damage;
pub mod disk;
pub mod docker_cluster;
pub mod failpoints;
mod faketime;
pub mod groups;
pub mod history;
pub mod nemesis;
pub mod net;
pub mod netns;
pub mod proc;
pub mod processes;
pub mod release;
pub mod report;
pub mod run;
pub mod schedule;
pub mod submitters;
pub mod terminal;
pub mod wait;
pub mod witness;
pub mod workload;
pub mod world;

pub use hodei_test_support::timing;

pub use cli::{Cli, Output};
pub use client::Client;
pub use cluster::{Agent, Cluster, Node};
pub use proc::Proc;
pub use witness::Witness;

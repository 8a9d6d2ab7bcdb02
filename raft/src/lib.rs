//! Replicates the state of the cluster: a write-ahead log, a state machine, Raft between the nodes, and one [`Handle`]
//! to use them.
//!
//! # Concept
//!
//! Every node has the same log of commands and applies it to its own [`hodei_state::State`]. [openraft] decides what is
//! in the log; this crate is everything around it.
//!
//! ```text
//!             Handle (handle/)            the only way in: propose, read, subscribe, members, status
//!                │
//!            openraft ───────── network/  gRPC to the other nodes, whose service/ answers
//!             │     │
//!   log_store.rs   machine/               the state in memory; sled, payload files and snapshots behind it
//!        wal/
//! ```
//!
//! # Vocabulary
//!
//! - **Command**, **envelope**, **outcome**: see `hodei_state`. **Batch**: the commands of one log entry, which share
//!   one timestamp.
//! - **Position**: term and index of an entry. **View**: a copy of the state as of a position.
//! - **Leading**: this node is elected, has caught up and has set the clock of its term ([`handle::Leadership`]). Only
//!   then does it accept commands.
//! - **Read index**: the leader's last committed position, after a majority has confirmed that it still leads.
//! - **Delay**: the current latency of the peers and of the disk. Timeouts grow with it (`timing.rs`).
//! - **Write-behind**: the state reaches the disk later than memory. The snapshot and the log can rebuild the rest.
//!
//! # Life of a write
//!
//! 1. [`Handle::propose`] encodes the command. On a follower it goes to the leader over one stream
//!    (`handle/forward.rs`).
//! 2. On the leader, the coalescer (`handle/propose.rs`) puts all waiting commands into one entry with one timestamp.
//! 3. openraft appends it to the log store and streams it to the followers (`network/append.rs`).
//! 4. When a majority has the entry on disk, the state machine (`machine/`) applies the entry on every node. On the
//!    leader, each waiting caller gets its outcome.
//! 5. The write-behind thread copies the changed rows to sled (`machine/write_behind.rs`). From time to time a snapshot
//!    is built (`machine/snapshot`), and openraft purges the log that the snapshot covers.
//!
//! # What never happens
//!
//! - A command is acknowledged before a majority has synced its log.
//! - One node's wall clock alone decides the time. (The median of a majority's clocks does.)
//! - A command that the leader decided on in one term is appended in another.
//! - `apply` does I/O.
//! - A queue has no bound, or a wait has no deadline.
//! - openraft's own types reach the disk or the wire ([`codec`]).
//!
//! # Deliberately missing
//!
//! Leases for reads (they trust clocks), several Raft groups, repair of a diverged state.
//!
//! [openraft]: https://docs.rs/openraft

pub mod codec;
pub mod config;
pub mod error;
pub mod handle;
pub mod log_store;
mod machine;
pub mod metrics;
pub mod network;
pub mod os;
mod service;
mod timing;
pub mod types;
pub mod wal;

pub use config::{Config, Dialer, FoundingId, StorageConfig};
pub use error::{Fatal, MembershipError, NotDone, ProposeError, ReadError, StartError};
pub use handle::{
    ClusterFull, Deduplication, Election, Handle, LeaderTerm, Leadership, PeerStatus, Reply, Status, Unhealthy,
    UpcomingEntry, View, start, start_simulated,
};
pub use machine::{INLINE_LIMIT, JobWatch, Topic, copy::StateCopy, salvage::SalvagedReplica};
pub use service::Service;
pub use timing::{LatencySamples, Timing};
pub use types::Position;

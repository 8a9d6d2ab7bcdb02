//! Raft between nodes, over gRPC.
//!
//! The client side (`factory.rs`) implements openraft's network. It has one channel per peer, which connects on first
//! use. Entries go over a bidirectional stream (`append.rs`), and snapshots in resumable chunks (`transfer.rs`). The
//! server side is [`crate::Service`], which the node mounts behind its authorisation table.
//!
//! Messages are versioned bytes ([`wire`]) in an envelope that names cluster, sender and receiver (`peers.rs`). A node
//! rejects messages of another cluster or for another node.

mod append;
pub(crate) mod factory;
pub(crate) mod peers;
mod transfer;
pub mod wire;

//! The log plane: keeps what jobs print on nodes' disks, and makes it readable from any node.
//!
//! ```text
//! agent ─batches→ gateway ─append→ LogFile (copy) ─read→ subscribers here
//!                                      └─PullLog→ node that serves ─append→ LogFile (cache) ─read→ its subscribers
//! ```
//!
//! - A **log** is one attempt's entries, numbered by its agent across both streams ([`hodei_api_types::log_entries`]).
//! - A **copy** is a node's file with a log ([`mod@file`]). The gateway on that node appends to it; the file is synced
//!   and kept. The replicated state says which nodes hold copies. The last holder is where the agent
//!   delivers now. A long log has an [`index`], so that it opens at once. Small logs share [`pack_files`] instead of
//!   having a file each ([`store`]).
//! - A **cache** is a file on a node without a copy. One pull from another node fills it, for all subscribers of that
//!   log on this node.
//!   Searches and partial reads of a finished log bypass the cache ([`remote_range`]).
//! - A **source** ([`source`]) decides which file of a log is read on this node. If a holder dies, the source switches
//!   to the next one. Every transfer resumes at a sequence, so no entry is sent twice.
//! - A **subscriber** ([`subscribe`]) always reads a file and waits until it grows, so a slow subscriber delays no
//!   other. If no data arrives, and this node reaches no majority ([`quorum`]) or not the gateway, the subscriber is
//!   sent to another node. [`merge`] reads the logs of several jobs for one client, the small ones in [`bulk`].
//!
//! Each log has a second copy on another node ([`copies`]). The files of jobs lie beside the logs ([`bundles`]).

pub mod bulk;
pub mod bundles;
pub mod copies;
pub mod cursor;
mod feed;
pub mod file;
pub mod filter;
pub mod frame;
pub mod hub;
mod index;
pub mod instruments;
pub mod ledger;
pub mod measure;
pub mod merge;
pub mod output;
mod pack_files;
pub mod pull;
pub mod quorum;
mod remote_range;
mod shares;
pub mod source;
pub mod space;
mod store;
pub mod subscribe;
mod tail;
pub mod tally;
pub mod unreached;
mod verdict;
pub mod writer;

#[cfg(test)]
mod damage;
#[cfg(test)]
mod tests;

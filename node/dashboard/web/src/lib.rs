//! What both the nodes and `hodei-node ui` serve: the dashboard's files, and errors as JSON.

pub mod error;
pub mod page;

/// The size limit of a request body, in bytes.
pub const MAX_REQUEST_BODY_BYTES: usize = 1 << 20;

//! What all handlers share: request parsing, ids, pages, errors and server-sent events.

pub mod gpu_phase;
pub mod ids;
pub mod input;
pub mod lookup;
pub mod reply;
pub mod sse;

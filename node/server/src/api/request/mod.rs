//! What all handlers need for a request: its caller and deadline, the objects that it names, and the pages, notes and
//! privacy of its response.

pub(super) mod answers;
pub mod call;
pub mod claim;
pub mod deadline;
pub mod find;
pub mod notes;
pub(super) mod paging;
pub(super) mod pin;
pub(super) mod privacy;

//! The stored format: how a record is encoded, and how it gets new fields. This layer knows no particular record.

pub(crate) mod codec;
pub mod extensions;
pub mod invalid;

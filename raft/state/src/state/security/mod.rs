//! Users, teams and their rights, secrets, and CAs.

mod access;
mod cas;
mod secrets;
pub(crate) mod sharing;

//! Users, teams, keys, CAs and secrets.

pub mod access;
pub mod ca;
pub mod key;
pub mod secret;
pub mod secret_link;
pub mod secrets_key;
pub mod team;

//! Commands for users, teams, tokens, keys, CAs and secrets.

pub(super) mod access;
pub(super) mod cas;
pub(super) mod keys;
pub(super) mod secrets;
pub(super) mod secrets_keys;
pub(super) mod teams;
pub(super) mod tokens;
pub(super) mod user_keys;

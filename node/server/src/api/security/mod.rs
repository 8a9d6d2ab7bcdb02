//! API keys, CAs, secrets and the audit log.

pub mod audit;
pub mod cas;
pub mod keys;
pub mod secrets;
pub mod secrets_key;

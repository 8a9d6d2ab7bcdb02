//! Certificates of a node: its own and their renewal, those that it issues, and those that it verifies.
//! [`hodei_client::pki`] says what an identity is.

pub mod ca_tracker;
pub mod credentials;
pub mod dialing;
pub mod http_port;
pub mod renewal;
pub mod request;
pub mod verify;

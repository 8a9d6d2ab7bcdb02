//! The servers of a node: gRPC and the HTTP API over TLS, and plain HTTP for probes.
//!
//! A request passes these modules in turn. [`listener`] accepts the TLS connection, and [`anonymous`] limits its time
//! if the client has no certificate. [`measure`] opens its span. [`auth`] checks in [`crate::operations`] whether the
//! caller may make the request. [`bearer`] extracts the API key, and [`keys`] resolves it to its owner. [`origin`]
//! rejects cross-origin requests, unless [`cors`] allows them. [`drain`] ends open streams. Behind them,
//! [`crate::grpc`] and `hodei-http` call the handlers.
//!
//! [`health`] (gRPC) and [`http`] report whether the node is ready. [`hodei_common::http2`] has the HTTP/2 settings,
//! and [`http1`] serves older clients. [`agents`] serves the agent's binary to machines that a provider has created.

pub mod agents;
pub mod anonymous;
pub mod auth;
pub mod bearer;
mod call;
pub mod cors;
pub mod drain;
pub mod health;
pub mod http;
pub mod http1;
pub mod keys;
pub mod listener;
pub mod measure;
pub mod origin;

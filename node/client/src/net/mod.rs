//! Connections to nodes, from the command line and from other nodes: TLS configuration and gRPC channels.

pub mod connector;
mod liveness;
pub mod local;
pub mod tls;

use crate::failure::Failure;

/// Metadata entry in answers to users and administrators: host:port of every member, separated by commas.
pub const SERVERS_KEY: &str = "hodei-servers";
/// Repeatable metadata entry in responses: a note to show to the user, such as the owner of a job selected by name.
pub const NOTE_KEY: &str = "hodei-note";
/// Metadata entry in requests for a change: a random id that all tries of the request share.
pub const REQUEST_ID_KEY: &str = "hodei-request-id";

/// Converts the [address](hodei_common::address::parse) of a node to `host:port`.
pub fn with_default_port(server: &str) -> Result<String, Failure> {
    let bad = || Failure::bad_input(format!("server {server:?}: expected HOST:PORT, for example 10.0.0.1:50051"));
    hodei_common::address::parse(server).ok_or_else(bad)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_get_the_default_port() {
        assert_eq!(with_default_port("10.0.0.1").unwrap(), "10.0.0.1:50051");
        assert_eq!(with_default_port("https://x:1").unwrap(), "x:1");
        for bad in ["", "::1", "ftp://x:1"] {
            assert_eq!(with_default_port(bad).unwrap_err().exit, 2, "{bad}");
        }
    }
}

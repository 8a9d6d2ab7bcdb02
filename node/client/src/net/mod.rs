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

/// Validates `host` or `host:port`, and adds the default port 50051. IPv6 literals need brackets.
///
/// # Errors
/// Bad input: the address is malformed.
pub fn with_default_port(server: &str) -> Result<String, Failure> {
    let bad = || Failure::bad_input(format!("server {server:?}: expected HOST:PORT, for example 10.0.0.1:50051"));
    let server = server.trim();
    let has_port = match server.rsplit_once(':') {
        Some((host, port)) if !host.contains(':') || host.ends_with(']') => {
            port.parse::<u16>().ok().filter(|&port| port > 0).ok_or_else(bad)?;
            true
        }
        Some(_) if server.starts_with('[') && server.ends_with(']') => false,
        Some(_) => return Err(bad()),
        None => false,
    };

    let full = if has_port { server.to_owned() } else { format!("{server}:50051") };
    let authority: http::uri::Authority = full.parse().map_err(|_| bad())?;
    if authority.host().is_empty() || authority.as_str().contains('@') { Err(bad()) } else { Ok(full) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_get_the_default_port() {
        assert_eq!(with_default_port("10.0.0.1").unwrap(), "10.0.0.1:50051");
        assert_eq!(with_default_port("n1.example:7").unwrap(), "n1.example:7");
        assert_eq!(with_default_port("[::1]").unwrap(), "[::1]:50051");
        assert_eq!(with_default_port("[::1]:9").unwrap(), "[::1]:9");
        for bad in ["", ":5", "a:b", "a:0", "::1", "a b:1", "u@h:1", "http://x:1"] {
            assert_eq!(with_default_port(bad).unwrap_err().exit, 2, "{bad}");
        }
    }
}

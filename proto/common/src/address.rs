//! Parses the address of a node, as users give it to the command line and to the agent.

use std::net::Ipv6Addr;

/// The port of an address that has none, whatever its scheme.
pub const DEFAULT_PORT: u16 = 50051;
/// The variables that name a node if no server is configured, in order of preference.
const FALLBACK_VARIABLES: [&str; 2] = ["HODEI_SERVER_GRPC_URL", "HODEI_SERVER_URL"];
const MAX_HOST_BYTES: usize = 253;

/// Converts `host`, `host:port` or `[IPv6]:port` to `host:port`. Returns `None` if the address is malformed.
///
/// `http://` or `https://` may come first. The scheme has no effect, because nodes accept only TLS.
pub fn parse(text: &str) -> Option<String> {
    let address = without_scheme(text.trim())?;
    let (host, port) = match address.rsplit_once(':') {
        Some((host, port)) if !address.ends_with(']') => (host, port.parse().ok()?),
        _ => (address, DEFAULT_PORT),
    };
    (port > 0 && is_host(host)).then(|| format!("{host}:{port}"))
}

/// The addresses in [`FALLBACK_VARIABLES`]. Other software may use the same names, so malformed values are ignored.
pub fn from_environment() -> Vec<String> {
    from_variables(|name| std::env::var(name).ok())
}

fn from_variables(variable: impl Fn(&str) -> Option<String>) -> Vec<String> {
    FALLBACK_VARIABLES.into_iter().filter_map(|name| parse(&variable(name)?)).collect()
}

/// Removes a URL's scheme and its final slash. Returns `None` for a scheme other than HTTP and HTTPS.
fn without_scheme(text: &str) -> Option<&str> {
    let Some((scheme, rest)) = text.split_once("://") else { return Some(text) };
    let is_http = scheme.eq_ignore_ascii_case("http") || scheme.eq_ignore_ascii_case("https");
    is_http.then(|| rest.strip_suffix('/').unwrap_or(rest))
}

fn is_host(host: &str) -> bool {
    let Some(literal) = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) else { return is_name(host) };
    match literal.split_once('%') {
        Some((ip, zone)) => ip.parse::<Ipv6Addr>().is_ok() && is_name(zone),
        None => literal.parse::<Ipv6Addr>().is_ok(),
    }
}

fn is_name(name: &str) -> bool {
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
    (1..=MAX_HOST_BYTES).contains(&name.len()) && name.bytes().all(is_name_byte)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_loses_its_scheme_and_gets_a_port() {
        for (given, expected) in [
            ("10.0.0.1", "10.0.0.1:50051"),
            (" node_1.example-a.org:80 ", "node_1.example-a.org:80"),
            ("[::1]", "[::1]:50051"),
            ("[fe80::1%2]:7", "[fe80::1%2]:7"),
            ("http://a:1", "a:1"),
            ("HTTPS://a/", "a:50051"),
            ("https://[::1]:7/", "[::1]:7"),
        ] {
            assert_eq!(parse(given).as_deref(), Some(expected), "{given}");
        }
    }

    #[test]
    fn a_malformed_address_is_rejected() {
        let addresses =
            ["", ":5", "a:", "a:b", "a:0", "a:65536", "a:1:2", "a b:1", "a/", "::1", "[::1", "[a]", "u@h:1"];
        let urls = ["http://", "ftp://a:1", "http://a:1/api", "http://u@h:1", "http://http://a", "https://a?b"];
        for given in addresses.into_iter().chain(urls) {
            assert_eq!(parse(given), None, "{given}");
        }
    }

    #[test]
    fn the_variable_for_grpc_comes_first_unless_it_is_malformed() {
        let with = |grpc: &str| {
            from_variables(|name| Some(if name == "HODEI_SERVER_GRPC_URL" { grpc } else { "http://b:2" }.to_owned()))
        };

        assert_eq!(with("https://a:1"), ["a:1", "b:2"]);
        assert_eq!(with("unix:///a"), ["b:2"]);
        assert!(from_variables(|_| None).is_empty());
    }
}

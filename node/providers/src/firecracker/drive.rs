//! The drive with a worker's settings: a shell script for the init of the root file system, followed by zeros.
//!
//! The drive has no file system, so creating it needs no tools. The worker's jobs can read it, just as they can read
//! their agent's environment.

use std::{fmt::Write as _, fs, net::Ipv4Addr};

use crate::{WorkerSpec, custom::quote, worker_name};

/// The files that list name servers. The first may name only a local stub resolver, which guests cannot reach; the
/// others have the upstream servers of systemd-resolved and NetworkManager.
const RESOLVERS: [&str; 3] =
    ["/etc/resolv.conf", "/run/systemd/resolve/resolv.conf", "/run/NetworkManager/no-stub-resolv.conf"];
const SECTOR: usize = 512;

pub(super) fn content(spec: &WorkerSpec, address: Ipv4Addr, gateway: Ipv4Addr) -> Vec<u8> {
    let mut script = String::new();
    let name = worker_name(&spec.worker);
    for (variable, value) in [
        ("host", &*name),
        ("address", &format!("{address}/16")),
        ("gateway", &gateway.to_string()),
        ("nameservers", &first_nameservers(RESOLVERS.iter().flat_map(fs::read_to_string))),
    ] {
        // Writing to a String cannot fail.
        let _ = writeln!(script, "{variable}={}", quote(value));
    }

    for (variable, value) in spec.variables() {
        let _ = writeln!(script, "export {variable}={}", quote(&value));
    }
    let arguments: Vec<String> = spec.arguments().iter().map(|argument| quote(argument)).collect();
    let _ = writeln!(script, "set -- {}", arguments.join(" "));

    let mut content = script.into_bytes();
    content.resize(content.len().next_multiple_of(SECTOR), 0);
    content
}

/// The name servers from the first file that lists any that guests can reach.
fn first_nameservers(files: impl Iterator<Item = String>) -> String {
    files.map(|file| nameservers(&file)).find(|servers| !servers.is_empty()).unwrap_or_default()
}

/// The name servers in a `resolv.conf`, except for loopback addresses, which guests cannot reach.
fn nameservers(resolv: &str) -> String {
    let named = resolv.lines().filter_map(|line| line.strip_prefix("nameserver")?.split_whitespace().next());
    named.filter(|server| !server.starts_with("127.") && *server != "::1").collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_survive_the_shell() {
        assert_eq!(quote("it's $HOME"), r"'it'\''s $HOME'");
    }

    #[test]
    fn only_servers_of_others_are_of_use() {
        assert_eq!(
            nameservers("search x\nnameserver 127.0.0.53\nnameserver 10.0.0.2\nnameserver fe80::1\n"),
            "10.0.0.2 fe80::1"
        );
        let files = ["nameserver 127.0.0.53\noptions edns0", "", "nameserver 192.168.1.1\n", "nameserver 9.9.9.9"];
        assert_eq!(first_nameservers(files.into_iter().map(str::to_owned)), "192.168.1.1");
        assert_eq!(first_nameservers(std::iter::empty()), "");
    }
}

//! Chooses the advertised address of a node that listens on all addresses of its machine.
//!
//! The machine may have several addresses, or none yet: a node can start before the network is up, or get another
//! address while it runs. These are tried in order:
//!
//! 1. the address from which the machine sends to the other members,
//! 2. the one from which it sends to the rest of the world (the default route),
//! 3. its only other address.
//!
//! A loopback address is of no use to other machines. It is advertised only as long as there is no other address, and
//! only if all other members, if any, are on loopback too.

use std::{
    net::{IpAddr, SocketAddr, UdpSocket},
    sync::Arc,
    time::Duration,
};

use hodei_client::{
    failure::Failure,
    net::local::{addresses_of, is_local},
};
use hodei_common::blocking::spawn_blocking;
use nix::{ifaddrs::getifaddrs, net::if_::InterfaceFlags};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::{
    config::AdvertisedAddress,
    data_dir::DataDir,
    members::{peers::Peers, upgrade::Announcer},
};

const ADDRESS_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Addresses reserved for documentation (RFC 5737, RFC 3849). The kernel picks the default route for them.
const DEFAULT_ROUTE_TARGETS: [&str; 2] = ["192.0.2.1", "2001:db8::1"];
/// Name prefixes of the host-only interfaces that container engines and hypervisors create.
const HOST_ONLY_PREFIXES: [&str; 8] = ["docker", "br-", "veth", "virbr", "cni", "podman", "lxc", "lxd"];

#[derive(Clone, Debug)]
struct Interface {
    name: String,
    address: IpAddr,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum LocalAddress {
    One(IpAddr),
    /// It is unknown which of these addresses other machines can reach.
    Several(Vec<IpAddr>),
    Nothing,
}

impl AdvertisedAddress {
    /// Finds the address to advertise. If the machine has several addresses, the routes to `members` decide, and then
    /// `previous`, the node's previous address. If the machine has no address and members run on other machines, this
    /// returns `previous`, or else waits up to `timeout` for an address.
    ///
    /// # Errors
    /// Bad input if the choice between several addresses is ambiguous. Unreachable if the machine has no address.
    pub async fn find(
        &self,
        members: &[String],
        previous: Option<&str>,
        timeout: Option<Duration>,
    ) -> Result<String, Failure> {
        let &Self::Any { port, v6 } = self else { return Ok(self.configured()) };

        let started = Instant::now();
        let mut has_warned = false;
        let previous_ip = previous.and_then(|address| address.parse::<SocketAddr>().ok()).map(|address| address.ip());

        loop {
            let member_ips = addresses_of(members).await;
            // Loopback is good enough if there are no other members, or if all of them are on loopback too.
            let is_single_machine =
                members.is_empty() || (!member_ips.is_empty() && member_ips.iter().all(IpAddr::is_loopback));

            let chosen_ip = match detect(v6, &member_ips) {
                LocalAddress::One(ip) => Some(ip),
                LocalAddress::Several(candidates) => match previous_ip {
                    Some(ip) if candidates.contains(&ip) => Some(ip),
                    _ => return Err(ambiguous(&candidates)),
                },
                LocalAddress::Nothing if is_single_machine => {
                    if needs_ipv6(v6) {
                        tracing::warn!("{}", no_address(v6));
                    }
                    Some(loopback(v6))
                }
                // The machine will probably get the same address again. If not, `monitor` announces the new one.
                LocalAddress::Nothing => previous_ip.filter(|ip| !ip.is_loopback()),
            };
            if let Some(ip) = chosen_ip {
                return Ok(SocketAddr::new(ip, port).to_string());
            }

            // Wait for the machine to get an address.
            if timeout.is_some_and(|timeout| started.elapsed() >= timeout) {
                return Err(Failure::unreachable(no_address(v6)));
            }
            if !has_warned {
                tracing::warn!("{}; waiting", no_address(v6));
            }
            has_warned = true;
            sleep(ADDRESS_POLL_INTERVAL).await;
        }
    }

    /// The configured address, or loopback if the node listens on all addresses.
    pub fn configured(&self) -> String {
        match self {
            Self::At(address) => address.clone(),
            Self::Any { port, v6 } => SocketAddr::new(loopback(*v6), *port).to_string(),
        }
    }

    /// Announces a new address whenever the machine loses the advertised one, until `stop`.
    pub async fn monitor(
        self,
        announcer: Arc<Announcer>,
        peers: Arc<Peers>,
        dir: Arc<DataDir>,
        stop: CancellationToken,
    ) {
        let Self::Any { port, v6 } = self else { return stop.cancelled().await };

        while stop.run_until_cancelled(sleep(ADDRESS_POLL_INTERVAL)).await.is_some() {
            let advertised = announcer.announcement().address;
            let advertised_ip = advertised.parse::<SocketAddr>().ok().map(|address| address.ip());
            // Keep the address as long as the machine has it. A loopback address is replaced as soon as possible.
            if advertised_ip.is_some_and(|ip| !ip.is_loopback() && is_local(ip)) {
                continue;
            }

            let members: Vec<_> = peers.book().borrow().entries().map(|(_, address, _)| address.to_owned()).collect();
            let LocalAddress::One(ip) = detect(v6, &addresses_of(&members).await) else { continue };
            let address = SocketAddr::new(ip, port).to_string();
            if address == advertised {
                continue;
            }

            let announcer = announcer.clone();
            let dir = dir.clone();
            let new_address = address.clone();
            let announced = spawn_blocking(move || announcer.announce_address(&dir, &new_address, 0)).await;
            match announced {
                Ok(Ok(())) => tracing::info!(before = advertised, address, "this node's address has changed"),
                Ok(Err(failure)) => tracing::warn!(%failure, address, "cannot announce this node's new address"),
                Err(error) => tracing::error!(%error, "the task that announces this node's new address failed"),
            }
        }
    }
}

/// Whether the node listens on IPv4 only, and the machine has IPv6 only.
fn needs_ipv6(v6: bool) -> bool {
    !v6 && detect(true, &[]) != LocalAddress::Nothing
}

fn no_address(v6: bool) -> &'static str {
    if needs_ipv6(v6) {
        return "other machines can reach this one only by IPv6: listen there, for example with --listen '[::]:50051'";
    }
    "this machine has no address yet that others can reach (set one with --advertise)"
}

fn ambiguous(all: &[IpAddr]) -> Failure {
    let all = all.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    Failure::bad_input(format!(
        "this machine has several addresses ({all}): name the one at which others reach this node with --advertise"
    ))
    .with_field("advertise")
}

fn loopback(v6: bool) -> IpAddr {
    // A listener on `[::]` takes connections to 127.0.0.1 as well, unless the machine has only IPv6.
    let v4 = IpAddr::from([127, 0, 0, 1]);
    if v6 && !is_local(v4) { IpAddr::from([0, 0, 0, 0, 0, 0, 0, 1]) } else { v4 }
}

/// Chooses an address from the machine's current interfaces and routes.
fn detect(v6: bool, members: &[IpAddr]) -> LocalAddress {
    let interfaces =
        getifaddrs().into_iter().flatten().filter(|interface| interface.flags.contains(InterfaceFlags::IFF_UP));
    let own: Vec<_> = interfaces
        .filter_map(|interface| {
            let address = interface.address?;
            let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
            let address = v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))?;
            Some(Interface { name: interface.interface_name, address })
        })
        .collect();

    choose(v6, members, &own, source_address)
}

/// The address from which the kernel sends to `target`. Connecting a UDP socket sends no packet.
fn source_address(target: IpAddr) -> Option<IpAddr> {
    let any = if target.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((target, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// Chooses the address to advertise from the machine's interfaces. `v6` says whether IPv6 addresses qualify, and
/// `source_address` returns the address from which the kernel sends to a target.
fn choose(
    v6: bool,
    members: &[IpAddr],
    interfaces: &[Interface],
    source_address: impl Fn(IpAddr) -> Option<IpAddr>,
) -> LocalAddress {
    let is_usable = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_unspecified() && !ip.is_link_local(),
        IpAddr::V6(ip) => v6 && !ip.is_loopback() && !ip.is_unspecified() && !ip.is_unicast_link_local(),
    };

    // Prefer the source address of the route to a member, and then that of the default route.
    let members = members.iter().copied().filter(|member| !member.is_loopback());
    let default_route_targets = DEFAULT_ROUTE_TARGETS.iter().filter_map(|address| address.parse().ok());
    // The route to one of the machine's own addresses says nothing about how other machines reach it.
    let is_own = |ip: &IpAddr| interfaces.iter().any(|interface| interface.address == *ip);
    let targets = members.filter(|member| !is_own(member)).chain(default_route_targets);
    if let Some(ip) = targets.filter_map(source_address).find(|ip| is_usable(ip)) {
        return LocalAddress::One(ip);
    }

    // There is no usable route, so choose among the interfaces.
    let is_host_only =
        |interface: &&Interface| HOST_ONLY_PREFIXES.iter().any(|prefix| interface.name.starts_with(prefix));
    let (host_only, external): (Vec<_>, Vec<_>) =
        interfaces.iter().filter(|interface| is_usable(&interface.address)).partition(is_host_only);
    let preferred = if external.is_empty() { host_only } else { external };
    let mut candidates: Vec<_> = preferred.iter().map(|interface| interface.address).collect();
    // Prefer IPv4: on most dual-stack machines, the IPv6 addresses change.
    if candidates.iter().any(IpAddr::is_ipv4) {
        candidates.retain(IpAddr::is_ipv4);
    }

    match candidates[..] {
        [] => LocalAddress::Nothing,
        [one] => LocalAddress::One(one),
        _ => LocalAddress::Several(candidates),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    /// `own` are the addresses of the machine's interfaces, `routes` the sources of what it sends: prefix and address.
    fn interface(v6: bool, members: &[&str], own: &[(&str, &str)], routes: &[(&str, &str)]) -> LocalAddress {
        let members: Vec<_> = members.iter().map(|member| ip(member)).collect();
        let own: Vec<_> =
            own.iter().map(|(name, address)| Interface { name: (*name).to_owned(), address: ip(address) }).collect();
        choose(v6, &members, &own, |target| {
            let target = target.to_string();
            routes.iter().find(|(prefix, _)| target.starts_with(prefix)).map(|(_, source_address)| ip(source_address))
        })
    }

    const LO: (&str, &str) = ("lo", "127.0.0.1");

    #[test]
    fn others_are_told_an_address_that_they_can_reach() {
        let one = |address| LocalAddress::One(ip(address));
        let closed = [LO, ("eth0", "10.77.0.2")];
        assert_eq!(interface(false, &[], &closed, &[]), one("10.77.0.2"), "a network without a default route");
        assert_eq!(
            interface(false, &[], &[LO, ("eth0", "169.254.7.7")], &[]),
            LocalAddress::Nothing,
            "no DHCP server yet"
        );
        let two = [LO, ("eth0", "10.0.2.15"), ("eth1", "192.168.56.12")];
        let several = LocalAddress::Several(vec![ip("10.0.2.15"), ip("192.168.56.12")]);
        assert_eq!(interface(false, &[], &two, &[]), several);
        let routes = [("192.168.56.", "192.168.56.12"), ("", "10.0.2.15")];
        assert_eq!(interface(false, &[], &two, &routes), one("10.0.2.15"), "the default route");
        assert_eq!(interface(false, &["192.168.56.11"], &two, &routes), one("192.168.56.12"), "the way to the members");
        assert_eq!(interface(false, &["127.0.0.1"], &two, &routes), one("10.0.2.15"), "joined on the same machine");
    }

    #[test]
    fn addresses_for_this_machine_alone_count_least() {
        let docker = [LO, ("docker0", "172.17.0.1"), ("eth0", "10.77.0.2"), ("br-1a2b", "172.18.0.1")];
        assert_eq!(interface(false, &[], &docker, &[]), LocalAddress::One(ip("10.77.0.2")));
        assert_eq!(interface(false, &[], &docker[..2], &[]), LocalAddress::One(ip("172.17.0.1")));
    }

    #[test]
    fn a_listener_on_ipv4_is_not_reached_by_ipv6() {
        let own = [LO, ("eth0", "fe80::7"), ("eth0", "fd00::7")];
        assert_eq!(interface(false, &["fd00::1"], &own, &[("", "fd00::7")]), LocalAddress::Nothing);
        assert_eq!(interface(true, &["fd00::1"], &own, &[("fd00", "fd00::7")]), LocalAddress::One(ip("fd00::7")));
        assert_eq!(interface(true, &[], &own, &[]), LocalAddress::One(ip("fd00::7")));
    }

    #[tokio::test]
    async fn a_cluster_on_loopback_stays_there() {
        let fixed = AdvertisedAddress::At("n1.example:7".into());
        assert_eq!(fixed.find(&[], None, None).await.unwrap(), "n1.example:7");
        let any = AdvertisedAddress::Any { port: 7, v6: false };
        assert_eq!(any.configured(), "127.0.0.1:7");
    }
}

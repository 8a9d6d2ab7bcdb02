//! Chooses the advertised address of a node that listens on all addresses of its machine.
//!
//! The machine may have several addresses, or none yet: a node can start before the network is up, or get another
//! address while it runs. [`Machine::choose`] takes the first of these:
//!
//! 1. the node's previous address, if the machine still has it and there are other members,
//! 2. the address from which the machine sends to the other members,
//! 3. the one from which it sends to the rest of the world (the default route),
//! 4. that of its first interface.
//!
//! The first node of a cluster cannot know where the others will be, so its choice may be wrong. A member that cannot
//! reach it says so in its answers to Hellos. The node then [moves](Machine::shared_source) to the address from which it
//! sends to the members. Nothing that a caller sends ever becomes the address, so neither a proxy nor NAT can mislead it.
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

/// The network configuration of a machine.
struct Machine<'a> {
    /// Whether the node listens on the IPv6 addresses too.
    v6: bool,
    interfaces: Vec<Interface>,
    /// Returns the address from which the kernel sends to a target.
    source_address: &'a dyn Fn(IpAddr) -> Option<IpAddr>,
}

impl AdvertisedAddress {
    /// Finds the address to advertise. `previous` is the node's previous address. If the machine has no address and
    /// `members` run on other machines, this returns `previous`, or else waits up to `timeout` for an address.
    ///
    /// # Errors
    /// Unreachable if the machine has no address.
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

            let kept_ip = previous_ip.filter(|_| !members.is_empty());
            let detected_ip = Machine::this(v6).choose(&member_ips, kept_ip);
            let chosen_ip = match detected_ip {
                Some(ip) => Some(ip),
                None if is_single_machine => {
                    if needs_ipv6(v6) {
                        tracing::warn!("{}", no_address(v6));
                    }
                    Some(loopback(v6))
                }
                // The machine will probably get the same address again. If not, `monitor` announces the new one.
                None => previous_ip.filter(|ip| !ip.is_loopback()),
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
    fn configured(&self) -> String {
        match self {
            Self::At(address) => address.clone(),
            Self::Any { port, v6 } => SocketAddr::new(loopback(*v6), *port).to_string(),
        }
    }

    /// Announces a new address whenever the machine loses the advertised one or a member cannot reach it, until `stop`.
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
            // A loopback address is replaced as soon as possible.
            let has_address = advertised_ip.is_some_and(|ip| !ip.is_loopback() && is_local(ip));
            if has_address && peers.outages.own_reason().is_none() {
                continue;
            }

            let members: Vec<_> = peers.book().borrow().entries().map(|(_, address, _)| address.to_owned()).collect();
            let members = addresses_of(&members).await;
            let new_ip = if has_address {
                Machine::this(v6).shared_source(&members)
            } else {
                Machine::this(v6).choose(&members, None)
            };
            let Some(ip) = new_ip else { continue };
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
    !v6 && Machine::this(true).choose(&[], None).is_some()
}

fn no_address(v6: bool) -> &'static str {
    if needs_ipv6(v6) {
        return "other machines can reach this one only by IPv6: listen there, for example with --listen '[::]:50051'";
    }
    "this machine has no address yet that others can reach (set one with --advertise)"
}

fn loopback(v6: bool) -> IpAddr {
    // A listener on `[::]` takes connections to 127.0.0.1 as well, unless the machine has only IPv6.
    let v4 = IpAddr::from([127, 0, 0, 1]);
    if v6 && !is_local(v4) { IpAddr::from([0, 0, 0, 0, 0, 0, 0, 1]) } else { v4 }
}

/// The address from which the kernel sends to `target`. Connecting a UDP socket sends no packet.
fn source_address(target: IpAddr) -> Option<IpAddr> {
    let any = if target.is_ipv4() { IpAddr::from([0; 4]) } else { IpAddr::from([0; 16]) };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((target, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

impl Machine<'_> {
    /// This machine's current interfaces and routes.
    fn this(v6: bool) -> Self {
        let all = getifaddrs().into_iter().flatten();
        let interfaces = all
            .filter(|interface| interface.flags.contains(InterfaceFlags::IFF_UP))
            .filter_map(|interface| {
                let address = interface.address?;
                let v4 = address.as_sockaddr_in().map(|address| IpAddr::V4(address.ip()));
                let address = v4.or_else(|| address.as_sockaddr_in6().map(|address| IpAddr::V6(address.ip())))?;
                Some(Interface { name: interface.interface_name, address })
            })
            .collect();

        Self { v6, interfaces, source_address: &source_address }
    }

    /// Chooses the address to advertise. `None` if the machine has none that other machines could reach.
    fn choose(&self, members: &[IpAddr], previous: Option<IpAddr>) -> Option<IpAddr> {
        let default_route_targets = DEFAULT_ROUTE_TARGETS.iter().filter_map(|address| address.parse().ok());
        let sources = self.sources(members).chain(default_route_targets.filter_map(self.source_address));
        let previous = previous.filter(|ip| self.has(*ip));

        previous.into_iter().chain(sources).find(|ip| self.is_usable(*ip)).or_else(|| {
            // Prefer IPv4: on most dual-stack machines, the IPv6 addresses change.
            let usable = self.interfaces.iter().filter(|interface| self.is_usable(interface.address));
            let best = usable.min_by_key(|interface| (interface.is_host_only(), interface.address.is_ipv6()));
            best.map(|interface| interface.address)
        })
    }

    /// The address from which the machine sends to all `members`. `None` if their routes differ, because a move to the
    /// network of one member could cut off the others.
    fn shared_source(&self, members: &[IpAddr]) -> Option<IpAddr> {
        let mut sources = self.sources(members);
        sources.next().filter(|first| self.is_usable(*first) && sources.all(|other| other == *first))
    }

    /// The addresses from which the machine sends to the `members` that it has a route to. The route to a member on
    /// this machine is left out, because it says nothing about how other machines reach this one.
    fn sources(&self, members: &[IpAddr]) -> impl Iterator<Item = IpAddr> {
        let remote = members.iter().copied().filter(|member| !member.is_loopback() && !self.has(*member));
        remote.filter_map(self.source_address)
    }

    fn has(&self, ip: IpAddr) -> bool {
        self.interfaces.iter().any(|interface| interface.address == ip)
    }

    fn is_usable(&self, ip: IpAddr) -> bool {
        match ip {
            IpAddr::V4(ip) => !ip.is_loopback() && !ip.is_unspecified() && !ip.is_link_local(),
            IpAddr::V6(ip) => self.v6 && !ip.is_loopback() && !ip.is_unspecified() && !ip.is_unicast_link_local(),
        }
    }
}

impl Interface {
    fn is_host_only(&self) -> bool {
        HOST_ONLY_PREFIXES.iter().any(|prefix| self.name.starts_with(prefix))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A machine's interfaces as name and address, and its routes as a prefix of the target and the source address.
    struct Network<'a> {
        v6: bool,
        interfaces: &'a [(&'a str, &'a str)],
        routes: &'a [(&'a str, &'a str)],
    }

    const LO: (&str, &str) = ("lo", "127.0.0.1");
    /// A head node: the default route leads to its uplink.
    const HEAD: Network<'_> = Network {
        v6: false,
        interfaces: &[LO, ("uplink", "198.51.100.10"), ("eth0", "10.0.0.1")],
        routes: &[("10.0.0.", "10.0.0.1"), ("", "198.51.100.10")],
    };

    fn ip(text: &str) -> IpAddr {
        text.parse().unwrap()
    }

    impl Network<'_> {
        /// The result of a decision as text, or `none`.
        fn decide(&self, members: &[&str], decision: impl Fn(&Machine<'_>, &[IpAddr]) -> Option<IpAddr>) -> String {
            let interface = |(name, address): &(&str, &str)| Interface { name: (*name).into(), address: ip(address) };
            let source_address = |target: IpAddr| {
                let route = self.routes.iter().find(|(prefix, _)| target.to_string().starts_with(prefix));
                route.map(|(_, source)| ip(source))
            };
            let interfaces = self.interfaces.iter().map(interface).collect();
            let machine = Machine { v6: self.v6, interfaces, source_address: &source_address };

            let members: Vec<_> = members.iter().map(|member| ip(member)).collect();
            decision(&machine, &members).map_or_else(|| "none".to_owned(), |ip| ip.to_string())
        }

        fn choice(&self, members: &[&str]) -> String {
            self.decide(members, |machine, members| machine.choose(members, None))
        }

        #[expect(clippy::redundant_closure_for_method_calls, reason = "the method is not generic over the lifetime")]
        fn new_address(&self, members: &[&str]) -> String {
            self.decide(members, |machine, members| machine.shared_source(members))
        }
    }

    fn choice_without_routes(interfaces: &[(&str, &str)]) -> String {
        Network { v6: false, interfaces, routes: &[] }.choice(&[])
    }

    #[test]
    fn others_are_told_an_address_that_they_can_reach() {
        assert_eq!(HEAD.choice(&[]), "198.51.100.10", "the default route");
        assert_eq!(HEAD.choice(&["10.0.0.2"]), "10.0.0.1", "the route to the members");
        assert_eq!(HEAD.choice(&["127.0.0.1"]), "198.51.100.10", "joined on the same machine");

        assert_eq!(choice_without_routes(&[LO, ("eth0", "10.77.0.2")]), "10.77.0.2");
        assert_eq!(choice_without_routes(HEAD.interfaces), "198.51.100.10", "the first of several");
        assert_eq!(choice_without_routes(&[LO, ("eth0", "169.254.7.7")]), "none", "no DHCP server yet");
    }

    #[test]
    fn a_restart_keeps_an_address_that_the_machine_still_has() {
        // The member's address is wrong, and leads to the default route.
        let after_restart =
            |previous| HEAD.decide(&["203.0.113.7"], |machine, members| machine.choose(members, Some(ip(previous))));

        assert_eq!(after_restart("10.0.0.1"), "10.0.0.1");
        assert_eq!(after_restart("10.0.0.9"), "198.51.100.10");
        assert_eq!(after_restart("127.0.0.1"), "198.51.100.10");
    }

    #[test]
    fn an_unreachable_node_moves_only_to_the_network_of_all_members() {
        let moves_to = |members: &[&str]| HEAD.new_address(members);

        assert_eq!(moves_to(&["10.0.0.2", "10.0.0.3"]), "10.0.0.1");
        assert_eq!(moves_to(&["127.0.0.1", "198.51.100.10", "10.0.0.3"]), "10.0.0.1", "two are on this machine");
        assert_eq!(moves_to(&["10.0.0.2", "198.51.100.11"]), "none", "a move would cut off the second");
        assert_eq!(moves_to(&["127.0.0.1"]), "none");
    }

    #[test]
    fn addresses_for_this_machine_alone_count_least() {
        let docker = [LO, ("docker0", "172.17.0.1"), ("eth0", "10.77.0.2"), ("br-1a2b", "172.18.0.1")];
        assert_eq!(choice_without_routes(&docker), "10.77.0.2");
        assert_eq!(choice_without_routes(&docker[..2]), "172.17.0.1");
    }

    #[test]
    fn a_listener_on_ipv4_is_not_reached_by_ipv6() {
        let interfaces = &[LO, ("eth0", "fe80::7"), ("eth0", "fd00::7")];
        let ipv4 = Network { v6: false, interfaces, routes: &[("", "fd00::7")] };
        assert_eq!(ipv4.choice(&["fd00::1"]), "none");
        assert_eq!(ipv4.new_address(&["fd00::1"]), "none");

        assert_eq!(Network { v6: true, interfaces, routes: &[("fd00", "fd00::7")] }.choice(&["fd00::1"]), "fd00::7");
        assert_eq!(Network { v6: true, interfaces, routes: &[] }.choice(&[]), "fd00::7");
    }

    #[tokio::test]
    async fn a_cluster_on_loopback_stays_there() {
        let fixed = AdvertisedAddress::At("n1.example:7".into());
        assert_eq!(fixed.find(&[], None, None).await.unwrap(), "n1.example:7");
        let any = AdvertisedAddress::Any { port: 7, v6: false };
        assert_eq!(any.configured(), "127.0.0.1:7");
    }
}

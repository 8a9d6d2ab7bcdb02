//! The network of the virtual machines: a bridge, and a tap device for each guest. Guests can reach the host, and other
//! networks if the host forwards packets, but not each other. All functions are blocking and idempotent.

use std::{net::Ipv4Addr, process::Command, time::Duration};

use nix::net::if_::if_nametoindex;
use sha2::{Digest as _, Sha256};

use crate::{Failure, FailureKind, factory::refused};

/// The bridge that all Firecracker providers on a host share.
const BRIDGE: &str = "hodei-fc";
/// The offset of the first guest address in the /16. Lower addresses are reserved for the host and its administrator.
const FIRST_GUEST_OFFSET: u32 = 256;
/// The number of guest addresses. It excludes the broadcast address.
const GUEST_ADDRESSES: u32 = (1 << 16) - FIRST_GUEST_OFFSET - 1;
/// The first uid of jails, far from the uids of users and containers.
const FIRST_USER: u32 = 2_000_000_000;

/// How many times to check whether a device is gone.
const REMOVAL_POLLS: u32 = 20;
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(super) struct Tap {
    pub(super) name: String,
    pub(super) address: Ipv4Addr,
}

impl Tap {
    /// A MAC address that is unique on the bridge.
    pub(super) fn mac(&self) -> String {
        let [a, b, c, d] = self.address.octets();
        format!("06:00:{a:02x}:{b:02x}:{c:02x}:{d:02x}")
    }
}

fn hash(id: &str) -> u32 {
    let hash = Sha256::digest(id);
    u32::from_be_bytes([hash[0], hash[1], hash[2], hash[3]])
}

/// The uid and gid of a worker's jail. Each worker gets its own.
pub(super) fn user(id: &str) -> u32 {
    FIRST_USER + hash(id) % 100_000_000
}

fn tap_name(id: &str) -> String {
    format!("hodei{:08x}", hash(id))
}

/// The index of a network device, if there is one of this name.
fn index(name: &str) -> Option<u32> {
    if_nametoindex(name).ok()
}

/// Ensures that the bridge exists and has this address.
pub(super) fn bridge(gateway: Ipv4Addr) -> Result<(), Failure> {
    if index(BRIDGE).is_none() {
        ip(&["link", "add", BRIDGE, "type", "bridge"]).or_else(|failure| ignore_if_exists(BRIDGE, failure))?;
    }
    ip(&["address", "replace", &format!("{gateway}/16"), "dev", BRIDGE])?;
    ip(&["link", "set", BRIDGE, "up"])
}

/// Creates a worker's tap device, which only the worker's user may open.
pub(super) fn add(id: &str, gateway: Ipv4Addr, user: u32) -> Result<Tap, Failure> {
    bridge(gateway)?;

    let name = tap_name(id);
    if index(&name).is_none() {
        let user = user.to_string();
        ip(&["tuntap", "add", "dev", &name, "mode", "tap", "user", &user])
            .or_else(|failure| ignore_if_exists(&name, failure))?;
    }
    ip(&["link", "set", &name, "master", BRIDGE, "up"])?;
    ip(&["link", "set", &name, "type", "bridge_slave", "isolated", "on"])?;

    // Interface indexes are unique, so addresses derived from them do not collide until the range wraps around.
    let index = index(&name).ok_or_else(|| refused(format!("the network device {name} is gone")))?;
    let network = gateway.to_bits() & 0xFFFF_0000;
    Ok(Tap { name, address: Ipv4Addr::from_bits(network + FIRST_GUEST_OFFSET + index % GUEST_ADDRESSES) })
}

pub(super) fn remove(id: &str) -> Result<(), Failure> {
    let name = tap_name(id);
    if index(&name).is_none() {
        return Ok(());
    }
    let Err(failure) = ip(&["link", "delete", &name]) else { return Ok(()) };

    // Another call may be removing the device, which takes the kernel a moment.
    for _ in 0..REMOVAL_POLLS {
        if index(&name).is_none() {
            return Ok(());
        }
        std::thread::sleep(REMOVAL_POLL_INTERVAL);
    }
    Err(failure)
}

/// Ignores a failure to create a device if a concurrent call has created it.
fn ignore_if_exists(name: &str, failure: Failure) -> Result<(), Failure> {
    if index(name).is_some() { Ok(()) } else { Err(failure) }
}

fn ip(arguments: &[&str]) -> Result<(), Failure> {
    let output = Command::new("ip").args(arguments).output();
    let output = output.map_err(|error| refused(format!("ip (of iproute2) cannot be run: {error}")))?;
    if output.status.success() {
        return Ok(());
    }

    let stderr = String::from_utf8_lossy(&output.stderr);
    // If `ip` was killed, it has printed nothing.
    let stderr = if stderr.is_empty() { output.status.to_string().into() } else { stderr };
    let kind = if stderr.contains("not permitted") { FailureKind::NotAllowed } else { FailureKind::Refused };
    Err(Failure::new(kind, format!("ip {}: {stderr}", arguments.join(" "))))
}

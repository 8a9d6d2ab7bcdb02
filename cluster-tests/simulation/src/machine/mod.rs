//! The simulated machines: their clocks, randomness, network, disks and threads, and the archive that they share.
//!
//! Each machine is a host of turmoil, with a runtime of its own. So the current runtime identifies the machine.

pub mod archive;
mod host;
pub mod network;
pub mod threads;

pub use hodei_determinism::{clock, entropy};

pub use self::host::{Machine, disk_delay};

/// Replaces the clocks, the network and the threads of the process with simulated ones. One disk access in
/// `stall_one_in` stalls.
pub fn install(stall_one_in: u32) {
    host::set_stall_rate(stall_one_in);
    clock::set(0);
    clock::skew_by(host::skew_ms);
    hodei_common::net::replace(network::connect);
    hodei_common::blocking::replace(&threads::Coroutines);
}

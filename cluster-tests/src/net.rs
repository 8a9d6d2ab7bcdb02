//! Loopback addresses that no other cluster on this machine uses.
//!
//! All of 127.0.0.0/8 belongs to this machine. The two middle bytes of an address come from the process id, and the
//! last one from a counter. So clusters of tests that run at the same time have different addresses. The port is below
//! the ephemeral range, so no outgoing connection takes it while its node is down.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener},
    process,
    sync::atomic::{AtomicU32, Ordering},
};

/// The port of every node. It is below Linux's ephemeral range (32768 to 60999), so no client takes it.
const PORT: u16 = 7651;

/// How many addresses a process has. The last byte counts them.
const ADDRESSES: u32 = 250;

/// An address at which nothing listens. Addresses repeat only after all addresses of the process were used, when their
/// clusters are gone.
///
/// # Panics
/// If something listens at each address.
pub fn fresh() -> SocketAddr {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let [.., high, low] = process::id().to_be_bytes();
    let mut candidates = (0..ADDRESSES).map(|_| {
        let last = 2 + NEXT.fetch_add(1, Ordering::Relaxed) % ADDRESSES;
        SocketAddr::from((Ipv4Addr::new(127, high, low, last as u8), PORT))
    });
    let free = candidates.find(|address| TcpListener::bind(address).is_ok());
    free.unwrap_or_else(|| panic!("something listens on each of this process' {ADDRESSES} addresses"))
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn addresses_are_reused_only_after_all_others() {
        let _taken = TcpListener::bind(fresh()).expect("it is free");
        let addresses: Vec<_> = (0..3 * ADDRESSES as usize).map(|_| fresh()).collect();
        let few = &addresses[..ADDRESSES as usize - 1];
        assert_eq!(few.iter().collect::<HashSet<_>>().len(), few.len());
    }
}

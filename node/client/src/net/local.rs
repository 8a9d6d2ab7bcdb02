//! Addresses of hosts, and whether they are this machine's.

use std::{
    net::{IpAddr, TcpListener},
    time::Duration,
};

use futures::future::join_all;
use tokio::{net::lookup_host, time::timeout};

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

pub fn is_local(ip: IpAddr) -> bool {
    TcpListener::bind((ip, 0)).is_ok()
}

/// Resolves `host:port` strings. Hosts that do not resolve in time are omitted.
pub async fn addresses_of(hosts: &[String]) -> Vec<IpAddr> {
    let found = join_all(hosts.iter().map(|host| timeout(LOOKUP_TIMEOUT, lookup_host(host)))).await;
    found.into_iter().filter_map(|found| found.ok()?.ok()).flatten().map(|address| address.ip()).collect()
}

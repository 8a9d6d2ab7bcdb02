//! Connects to a port of a job, and to no other.
//!
//! Jobs share the worker's network, so a port says nothing of its owner. The agent compares the kernel's sockets with
//! the open files of the job's processes, before it connects and again afterwards: the job may have closed its listener
//! in between, and another process may have taken the port. No byte passes before the second check.

use std::{
    fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpStream},
    os::unix::fs::MetadataExt as _,
    thread,
    time::Duration,
};

use hodei_common::sockets::{self, TcpSocket};
use nix::unistd::{Pid, geteuid};

use super::job_has_ended;
use crate::host::{
    function,
    job_dir::{User, as_user},
    job_processes,
    procfs::{children_of_threads, stat_field},
};

/// How long connecting to a job's port may take. It blocks while the listener's backlog is full.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// How many times ownership is checked. One scan can miss a socket that a server is passing to a new process.
const MAX_OWNER_CHECKS: usize = 5;
const CHECK_RETRY_DELAY: Duration = Duration::from_millis(20);
/// The number of the parent pid's field in proc_pid_stat(5).
const PARENT_FIELD: usize = 4;

/// An address at which the job listens.
struct Target {
    address: SocketAddr,
    /// The inodes of all listeners that could get a connection to it.
    listeners: Vec<u64>,
}

/// Checks that the job with the main process `main` listens on `port`. Fails with `ConnectionRefused` if the job runs
/// but does not listen. Blocking.
pub fn check(main: u32, port: u16) -> io::Result<()> {
    find(main, port).map(drop)
}

/// Connects to the job with this main process. Blocking.
pub fn connect(main: u32, port: u16) -> io::Result<TcpStream> {
    let mut failure = not_listening(port);
    for target in find(main, port)? {
        match TcpStream::connect_timeout(&target.address, CONNECT_TIMEOUT) {
            Ok(stream) => return confirm(main, &target, stream.local_addr()?).map(|()| stream),
            Err(error) => failure = io::Error::other(format!("cannot connect to port {port} of the job: {error}")),
        }
    }
    Err(failure)
}

fn not_listening(port: u16) -> io::Error {
    io::Error::new(io::ErrorKind::ConnectionRefused, format!("the job does not listen on port {port}"))
}

fn find(main: u32, port: u16) -> io::Result<Vec<Target>> {
    let sockets = sockets::on_port(port);
    let targets = targets(&sockets, &sockets_of_job(main)?);
    if targets.is_empty() { Err(not_listening(port)) } else { Ok(targets) }
}

/// The addresses at which a connection can reach only the job. `own` holds the inodes of the job's sockets.
fn targets(sockets: &[TcpSocket], own: &[u64]) -> Vec<Target> {
    let mut targets = Vec::new();
    for listener in sockets.iter().filter(|socket| socket.is_listening && own.contains(&socket.inode)) {
        let hosts: &[IpAddr] = match listener.local.ip() {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => &[IpAddr::V4(Ipv4Addr::LOCALHOST)],
            // In many containers, loopback has no IPv6 address.
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => &[IpAddr::V6(Ipv6Addr::LOCALHOST), IpAddr::V4(Ipv4Addr::LOCALHOST)],
            host => &[host],
        };

        for host in hosts {
            let listeners = listeners_for(sockets, *host);
            if listeners.iter().all(|inode| own.contains(inode)) {
                targets.push(Target { address: SocketAddr::new(*host, listener.local.port()), listeners });
            }
        }
    }
    targets
}

/// The inodes of the listeners that could get a connection to this host.
fn listeners_for(sockets: &[TcpSocket], host: IpAddr) -> Vec<u64> {
    let bound_to = |any: IpAddr| -> Vec<u64> {
        let matching = sockets.iter().filter(|socket| socket.is_listening && [host, any].contains(&socket.local.ip()));
        matching.map(|socket| socket.inode).collect()
    };
    // A listener on `::` gets IPv4 connections only if there is no IPv4 listener.
    let ipv4 = if host.is_ipv4() { bound_to(Ipv4Addr::UNSPECIFIED.into()) } else { Vec::new() };
    if ipv4.is_empty() { bound_to(Ipv6Addr::UNSPECIFIED.into()) } else { ipv4 }
}

/// Fails unless the connection from `client` has reached the job.
fn confirm(main: u32, target: &Target, client: SocketAddr) -> io::Result<()> {
    for _ in 0..MAX_OWNER_CHECKS {
        let sockets = sockets::on_port(target.address.port());
        let is_own = match sockets.iter().find(|socket| socket.is_open_between(target.address, client)) {
            Some(accepted) => sockets_of_job(main)?.contains(&accepted.inode),
            // The connection waits in a listener's queue, or its server has closed it.
            None => {
                let listeners = listeners_for(&sockets, target.address.ip());
                !listeners.is_empty() && listeners.iter().all(|inode| target.listeners.contains(inode))
            }
        };

        if is_own {
            return Ok(());
        }
        thread::sleep(CHECK_RETRY_DELAY);
    }
    Err(not_listening(target.address.port()))
}

/// The inodes of the sockets that the job's processes have open.
fn sockets_of_job(main: u32) -> io::Result<Vec<u64>> {
    let parent: i32 = stat_field(main, PARENT_FIELD).ok_or_else(job_has_ended)?;
    let mut processes = job_processes::roots(Pid::from_raw(main.cast_signed()));
    processes.extend(function::orphans());

    let mut inodes = Vec::new();
    while let Some(process) = processes.pop() {
        // A process may end at any time.
        let _ = add_sockets(process, &mut inodes);
        processes.extend(children_of_threads(process));
    }

    // Make sure that the scan did not see the watchdog's next job, which can start only after `main` is reaped.
    if stat_field(main, PARENT_FIELD) == Some(parent) { Ok(inodes) } else { Err(job_has_ended()) }
}

fn add_sockets(process: Pid, inodes: &mut Vec<u64>) -> io::Result<()> {
    let directory = format!("/proc/{process}/fd");
    let owner = fs::metadata(&directory)?;
    // In a container, root lacks CAP_SYS_PTRACE, so only the owner may read these links.
    let is_foreign = geteuid().is_root() && owner.uid() != 0;
    let owner = is_foreign.then(|| User { uid: owner.uid(), gid: owner.gid(), groups: Vec::new() });

    as_user(owner.as_ref(), || {
        for entry in fs::read_dir(&directory)? {
            let link = fs::read_link(entry?.path()).unwrap_or_default();
            let inode = link.to_str().and_then(|link| link.strip_prefix("socket:[")?.strip_suffix(']'));
            inodes.extend(inode.and_then(|inode| inode.parse::<u64>().ok()));
        }
        Ok(())
    })?
}

#[cfg(test)]
mod tests {
    use std::{
        net::TcpListener,
        process::{Command, Stdio},
    };

    use super::*;

    /// The hosts to connect to, if the job and others listen on these.
    fn hosts(own: &[&str], foreign: &[&str]) -> String {
        let listener = |(inode, host): (u64, &&str)| {
            let local = SocketAddr::new(host.parse().unwrap(), 80);
            TcpSocket { local, remote: local, is_listening: true, uid: 0, inode }
        };
        let sockets: Vec<_> = (1..).zip(own.iter().chain(foreign)).map(listener).collect();
        let inodes: Vec<_> = (1..=own.len() as u64).collect();
        targets(&sockets, &inodes).iter().map(|target| target.address.ip().to_string()).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn only_addresses_that_no_other_listener_covers_are_used() {
        assert_eq!(hosts(&["0.0.0.0"], &[]), "127.0.0.1");
        assert_eq!(hosts(&["::"], &[]), "::1 127.0.0.1");
        assert_eq!(hosts(&["10.0.0.7"], &["127.0.0.1"]), "10.0.0.7");
        assert_eq!(hosts(&["::1"], &["127.0.0.1"]), "::1");
        assert_eq!(hosts(&["::"], &["0.0.0.0"]), "::1");
        assert_eq!(hosts(&["127.0.0.1"], &["::"]), "127.0.0.1");
        assert_eq!(hosts(&[], &["::", "127.0.0.1"]), "");
        // With SO_REUSEPORT.
        assert_eq!(hosts(&["127.0.0.1"], &["127.0.0.1"]), "");
        assert_eq!(hosts(&["0.0.0.0"], &["127.0.0.1"]), "");
    }

    #[test]
    fn a_connection_that_reaches_the_next_owner_of_a_port_is_refused() {
        let mut job = Command::new("cat").stdin(Stdio::piped()).spawn().unwrap();
        let next_owner = TcpListener::bind("127.0.0.1:0").unwrap();
        let closed_listener = u64::MAX;
        let target = Target { address: next_owner.local_addr().unwrap(), listeners: vec![closed_listener] };
        let client = TcpStream::connect(target.address).unwrap();
        let refusal = || confirm(job.id(), &target, client.local_addr().unwrap()).unwrap_err().to_string();
        assert!(refusal().contains("does not listen"), "in the queue");
        let _accepted = next_owner.accept().unwrap();
        assert!(refusal().contains("does not listen"), "accepted");
        job.wait().unwrap();
    }
}

//! A network of hosts on this machine whose links can fail. Each host is a network namespace. All hosts are connected
//! to a switch, which is a thread of this process.
//!
//! [`Net::new`] moves the calling thread into a namespace of its own, which is a host like the others. All connections
//! of the thread, and the processes that it starts, are on that host and reach every other one. [`Host::enter`] puts a
//! process onto another host. Namespaces have no names. They exist as long as a descriptor or a process holds them, so
//! nothing is left when the test ends.
//!
//! A [`Link`] says what happens to frames in one direction. A cut link drops frames silently, like a pulled cable.
//! Hosts know the hardware addresses of all others, so they never have to ask for them.

mod switch;

use std::{
    fs::File,
    io::{self, Write as _},
    marker::PhantomData,
    net::Ipv4Addr,
    os::{
        fd::{AsRawFd as _, OwnedFd},
        unix::process::CommandExt as _,
    },
    process::{self, Command},
    sync::{
        Arc,
        atomic::{AtomicU8, Ordering},
    },
    thread,
};

use nix::sched::{CloneFlags, setns, unshare};
use tempfile::NamedTempFile;

pub use self::switch::{Direction, Link, Links};
use self::switch::{Switch, tap};

/// The port of all nodes. Every host has all ports to itself.
pub const PORT: u16 = 7651;
/// The network device of every host.
const DEVICE: &str = "eth0";
/// The MTU is larger than Ethernet's 1,500 bytes, so that the switch has fewer frames to forward.
const MTU: usize = 9000;
/// The number of the host with the test's own thread.
const HERE: u8 = 254;
/// The possible third bytes of addresses. A host that moves changes this byte and keeps its number.
const SUBNETS: [u8; 2] = [0, 1];

/// The switch, the host of the calling thread, and the other hosts. When this is dropped, the thread returns to its
/// former namespace. Processes on the other hosts go on without a network.
#[derive(Debug)]
pub struct Net {
    before: File,
    here: Host,
    hosts: Vec<Host>,
    switch: Switch,
    /// Makes `Net` not `Send`, because its drop must restore the namespace of the thread that created it.
    _here: PhantomData<*const ()>,
}

/// A host, by its namespace. Clones are the same host.
#[derive(Clone, Debug)]
pub struct Host {
    namespace: Arc<OwnedFd>,
    number: u8,
    /// The index of the host's current subnet in [`SUBNETS`].
    subnet: Arc<AtomicU8>,
}

impl Net {
    /// Creates a switch, and moves the calling thread to the first host. The thread must start all processes and open
    /// all connections of the test, as a test's own thread does on a current-thread runtime.
    ///
    /// # Panics
    /// Without root, or if the kernel has no namespaces or no TAP devices.
    pub fn new() -> Self {
        let before = own_namespace();
        unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace can be made");
        let here = Host { namespace: Arc::new(own_namespace().into()), number: HERE, subnet: Arc::default() };
        let mut net = Self { before, here: here.clone(), hosts: Vec::new(), switch: Switch::new(), _here: PhantomData };
        net.plug(&here);
        net
    }

    /// Adds a host that reaches all others.
    ///
    /// # Panics
    /// If the host cannot be created. There can be 253.
    pub fn host(&mut self) -> Host {
        let number =
            u8::try_from(self.hosts.len() + 1).ok().filter(|&number| number < HERE).expect("an address is left");
        let namespace = thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNET).expect("a network namespace can be made");
            own_namespace()
        });
        let namespace: OwnedFd = namespace.join().expect("making a namespace does not panic").into();
        let host = Host { namespace: Arc::new(namespace), number, subnet: Arc::default() };
        self.plug(&host);
        self.hosts.push(host.clone());
        host
    }

    /// Connects a host to the switch, and exchanges hardware addresses between the host and all others.
    fn plug(&mut self, host: &Host) {
        let port = format!("port{}", host.number);
        let device = tap(&port).unwrap_or_else(|e| panic!("a TAP device can be made: {e}"));
        let path = format!("/proc/{}/fd/{}", process::id(), host.namespace.as_raw_fd());
        if host.number == HERE {
            ip(&["link", "set", &port, "name", DEVICE]);
        } else {
            ip(&["link", "set", &port, "netns", &path, "name", DEVICE]);
        }
        host.ip(&["link", "set", "lo", "up"]);
        host.ip(&["link", "set", DEVICE, "address", &hardware(host.number), "mtu", &MTU.to_string(), "up"]);
        host.change_address("add");
        self.add_neighbours(host);
        for other in self.hosts.iter().chain([&self.here]).filter(|other| other.number != host.number) {
            other.add_neighbours([host]);
        }
        self.switch.plug(host.number, device);
    }

    /// Cuts the link between two hosts in both directions.
    pub fn cut(&self, one: &Host, other: &Host) {
        self.cut_way(one, other);
        self.cut_way(other, one);
    }

    /// Cuts the link from one host to another. The other direction stays as it is.
    pub fn cut_way(&self, from: &Host, to: &Host) {
        self.switch.set((from.number, to.number), Link::CUT);
    }

    /// Restores the link between two hosts in both directions.
    pub fn heal(&self, one: &Host, other: &Host) {
        for way in [(one.number, other.number), (other.number, one.number)] {
            self.switch.set(way, Link::GOOD);
        }
    }

    /// Cuts every link between `these` and `those`.
    pub fn part(&self, these: &[&Host], those: &[&Host]) {
        these.iter().for_each(|one| those.iter().for_each(|other| self.cut(one, other)));
    }

    /// Restores every link between `these` and `those`.
    pub fn join(&self, these: &[&Host], those: &[&Host]) {
        these.iter().for_each(|one| those.iter().for_each(|other| self.heal(one, other)));
    }

    /// Adds faults to links. [`Net::remove_faults`] removes them by the returned number. If faults overlap, the
    /// worst value counts.
    pub fn add_faults(&self, ways: Vec<(Direction, Link)>) -> u64 {
        self.switch.links().add_faults(ways)
    }

    /// Removes the faults that one call of [`Net::add_faults`] has added.
    pub fn remove_faults(&self, faults: u64) {
        self.switch.links().remove_faults(faults);
    }

    /// A handle to add and remove faults from other threads.
    pub fn links(&self) -> Links {
        self.switch.links()
    }

    /// Reconnects a host after [`Host::carrier`], and restores the neighbour entries that the kernel flushed.
    ///
    /// # Panics
    /// If `ip` fails.
    pub fn replug(&self, host: &Host) {
        host.carrier(true);
        self.add_neighbours(host);
    }

    /// Gives a host another address. Its old address is not in use any more.
    ///
    /// # Panics
    /// If `ip` fails.
    pub fn readdress(&self, host: &Host) {
        host.change_address("delete");
        host.subnet.fetch_xor(1, Ordering::Relaxed);
        host.change_address("add");
        self.add_neighbours(host);
    }

    /// Adds permanent neighbour (ARP) entries for all other hosts. The kernel flushes them when a host loses its
    /// address.
    fn add_neighbours(&self, host: &Host) {
        host.add_neighbours(self.hosts.iter().chain([&self.here]).filter(|other| other.number != host.number));
    }

    pub fn here(&self) -> Host {
        self.here.clone()
    }
}

impl Default for Net {
    fn default() -> Self {
        Self::new()
    }
}

impl Drop for Net {
    fn drop(&mut self) {
        if let Err(error) = setns(&self.before, CloneFlags::CLONE_NEWNET) {
            eprintln!("the thread stays on its host: {error}");
        }
    }
}

impl Host {
    /// The host's address, on a network that only exists within its [`Net`].
    pub fn address(&self) -> Ipv4Addr {
        self.address_in(self.subnet.load(Ordering::Relaxed))
    }

    fn address_in(&self, subnet: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 94, subnet, self.number)
    }

    fn change_address(&self, how: &str) {
        self.ip(&["address", how, &format!("{}/16", self.address()), "dev", DEVICE]);
    }

    /// The direction from this host to another one.
    pub fn to(&self, other: &Self) -> Direction {
        (self.number, other.number)
    }

    /// Lets the process that `command` starts run on this host.
    #[allow(unsafe_code)]
    pub fn enter(&self, command: &mut Command) {
        let namespace = Arc::clone(&self.namespace);
        let hook = move || setns(&*namespace, CloneFlags::CLONE_NEWNET).map_err(io::Error::from);
        // SAFETY: between fork and exec only setns(2) is called; an errno becomes an error without allocating.
        unsafe {
            command.pre_exec(hook);
        }
    }

    /// Sets the host's network device down or up. The host notices this, whereas it cannot notice a cut link.
    ///
    /// # Panics
    /// If `ip` fails.
    pub fn carrier(&self, up: bool) {
        self.ip(&["link", "set", DEVICE, if up { "up" } else { "down" }]);
    }

    /// Resets all TCP connections between this host and `other`, like a firewall that has lost its connection table.
    ///
    /// # Panics
    /// If `ss` fails.
    pub fn reset_connections(&self, other: &Self) {
        let mut command = Command::new("ss");
        command.args(["--kill", "--tcp", "--no-header", "dst", &other.address().to_string()]);
        self.enter(&mut command);
        run(&mut command);
    }

    /// Uses one process for all entries, because the run's clients wait meanwhile.
    fn add_neighbours<'a>(&self, others: impl IntoIterator<Item = &'a Self>) {
        let mut batch = NamedTempFile::new().expect("a temporary file");
        for other in others {
            let hardware = hardware(other.number);
            for address in SUBNETS.map(|subnet| other.address_in(subnet)) {
                writeln!(batch, "neighbour replace {address} lladdr {hardware} nud permanent dev {DEVICE}")
                    .expect("a temporary file can be written");
            }
        }
        self.ip(&["-batch", &batch.path().to_string_lossy()]);
    }

    fn ip(&self, args: &[&str]) {
        let mut command = Command::new("ip");
        command.args(args);
        self.enter(&mut command);
        run(&mut command);
    }
}

/// The hardware address of a host. Its last byte is the host's number.
fn hardware(number: u8) -> String {
    format!("02:00:00:00:00:{number:02x}")
}

fn own_namespace() -> File {
    File::open("/proc/thread-self/ns/net").expect("a thread has a network namespace")
}

fn ip(args: &[&str]) {
    run(Command::new("ip").args(args));
}

fn run(command: &mut Command) {
    let output = command.output().unwrap_or_else(|e| panic!("{command:?}: {e} (is iproute2 installed?)"));
    assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read as _,
        net::{Shutdown, SocketAddr, TcpListener, TcpStream, UdpSocket},
        time::{Duration, Instant},
    };

    use super::*;

    const PORT: u16 = 7;
    const DELIVERY_TIMEOUT: Duration = Duration::from_secs(20);
    /// How long to wait before a link counts as cut. Packets on a working link arrive sooner.
    const CUT_LINK_TIMEOUT: Duration = Duration::from_millis(300);

    fn on<T: Send + 'static>(host: &Host, act: impl FnOnce() -> T + Send + 'static) -> T {
        let namespace = Arc::clone(&host.namespace);
        let there = thread::spawn(move || {
            setns(&*namespace, CloneFlags::CLONE_NEWNET).unwrap();
            act()
        });
        there.join().unwrap()
    }

    fn connects(from: &Host, to: &Host, within: Duration) -> bool {
        let to = SocketAddr::from((to.address(), PORT));
        on(from, move || TcpStream::connect_timeout(&to, within).is_ok())
    }

    fn reaches(from: &Host, to: &Host) -> bool {
        connects(from, to, DELIVERY_TIMEOUT)
    }

    fn is_cut(from: &Host, to: &Host) -> bool {
        !connects(from, to, CUT_LINK_TIMEOUT)
    }

    /// Returns the next datagram as text, or `None` if none arrives in time.
    fn receive(socket: &UdpSocket, timeout: Duration) -> Option<String> {
        socket.set_read_timeout(Some(timeout)).unwrap();
        let mut buffer = [0; 16];
        let len = socket.recv(&mut buffer).ok()?;
        Some(String::from_utf8_lossy(&buffer[..len]).into_owned())
    }

    /// Sends `bytes` bytes over TCP. Returns the time until the receiver has confirmed them.
    fn send(from: &Host, to: &Host, bytes: usize) -> Duration {
        let address = SocketAddr::from((to.address(), PORT + 1));
        let pattern_byte = |offset: usize| (offset % 251) as u8;

        // The receiver checks the pattern, and replies with the number of bytes.
        let listener = on(to, move || TcpListener::bind(address).unwrap());
        let receiver = thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            let mut received = Vec::new();
            stream.read_to_end(&mut received).unwrap();
            assert!(
                received.iter().enumerate().all(|(offset, &byte)| byte == pattern_byte(offset)),
                "the data arrives unchanged"
            );
            stream.write_all(&received.len().to_be_bytes()).unwrap();
        });

        on(from, move || {
            let sent: Vec<u8> = (0..bytes).map(pattern_byte).collect();
            let begun = Instant::now();
            let mut stream = TcpStream::connect_timeout(&address, DELIVERY_TIMEOUT).unwrap();
            stream.write_all(&sent).unwrap();
            stream.shutdown(Shutdown::Write).unwrap();
            let mut arrived = [0; 8];
            stream.read_exact(&mut arrived).unwrap();
            receiver.join().unwrap();
            assert_eq!(usize::from_be_bytes(arrived), bytes);
            begun.elapsed()
        })
    }

    #[test]
    #[ignore = "needs root"]
    fn tcp_survives_links_that_lose_delay_duplicate_reorder_and_limit_frames() {
        let mut net = Net::new();
        let [a, b] = [net.host(), net.host()];
        let send_over = |link: Link, bytes: usize| {
            let faults = net.add_faults(vec![(a.to(&b), link), (b.to(&a), link)]);
            let took = send(&a, &b, bytes);
            net.remove_faults(faults);
            took
        };
        let bad = Link { loss: 50, duplicated: 100, overtaken: 100, jitter: Duration::from_millis(2), ..Link::GOOD };
        send_over(bad, 1 << 20);
        let slow = send_over(Link { bytes_per_s: 1 << 20, ..Link::GOOD }, 1 << 20);
        assert!(slow > Duration::from_millis(900), "a MiB at a MiB per second takes {slow:?}");
        let far = send_over(Link { delay: Duration::from_millis(100), ..Link::GOOD }, 1);
        assert!(far > Duration::from_millis(300), "two round trips, of which the last ends half-way, take {far:?}");
        send(&a, &b, 1 << 20);
    }

    #[test]
    #[ignore = "needs root"]
    fn frames_of_a_jammed_link_arrive_after_the_last_overlapping_fault() {
        let mut net = Net::new();
        // The faults affect the link from `sender` to `receiver`. The link to `control` always works.
        let [sender, receiver, control] = [net.host(), net.host(), net.host()];
        let faulty_link = sender.to(&receiver);
        let address = |host: &Host| SocketAddr::from((host.address(), PORT));
        let bind = |host: &Host| {
            let local = address(host);
            on(host, move || UdpSocket::bind(local).unwrap())
        };
        let receiver_socket = bind(&receiver);
        let control_socket = bind(&control);

        // Sends a datagram to `receiver`, and then a copy to `control`. The switch handles a host's frames in order, so
        // the arrival of the copy proves that the switch has handled the original.
        let send_datagram = |text: &'static str| {
            let destinations = [address(&receiver), address(&control)];
            on(&sender, move || {
                let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
                for destination in destinations {
                    socket.send_to(text.as_bytes(), destination).unwrap();
                }
            });
            assert_eq!(receive(&control_socket, DELIVERY_TIMEOUT).as_deref(), Some(text));
        };

        // A jam holds frames back, and forwards them in order when it is removed.
        let jam = net.add_faults(vec![(faulty_link, Link { jammed: true, ..Link::GOOD })]);
        send_datagram("one");
        send_datagram("two");
        assert_eq!(receive(&receiver_socket, CUT_LINK_TIMEOUT), None);
        net.remove_faults(jam);
        assert_eq!(receive(&receiver_socket, DELIVERY_TIMEOUT).as_deref(), Some("one"));
        assert_eq!(receive(&receiver_socket, DELIVERY_TIMEOUT).as_deref(), Some("two"));

        // A link stays cut until the last of two overlapping faults is removed.
        let first_cut = net.add_faults(vec![(faulty_link, Link::CUT)]);
        let second_cut = net.add_faults(vec![(faulty_link, Link::CUT)]);
        net.remove_faults(first_cut);
        send_datagram("three");
        assert_eq!(receive(&receiver_socket, CUT_LINK_TIMEOUT), None);
        net.remove_faults(second_cut);
        send_datagram("four");
        assert_eq!(receive(&receiver_socket, DELIVERY_TIMEOUT).as_deref(), Some("four"));
    }

    #[test]
    #[ignore = "needs root"]
    fn a_host_that_moves_has_only_the_new_address_and_keeps_its_link_faults() {
        let mut net = Net::new();
        let [a, b] = [net.host(), net.host()];
        let listener = on(&b, move || TcpListener::bind(SocketAddr::from(([0, 0, 0, 0], PORT))).unwrap());
        let before = SocketAddr::from((b.address(), PORT));
        assert!(reaches(&a, &b));
        net.readdress(&b);
        assert!(b.address() != before.ip() && reaches(&a, &b) && reaches(&net.here(), &b));
        assert!(
            on(&a, move || TcpStream::connect_timeout(&before, CUT_LINK_TIMEOUT).is_err()),
            "nothing answers at the old address"
        );
        net.cut(&a, &b);
        assert!(is_cut(&a, &b));
        net.heal(&a, &b);
        net.readdress(&b);
        assert!(b.address() == before.ip() && reaches(&a, &b));
        drop(listener);
    }

    #[test]
    #[ignore = "needs root"]
    fn a_cut_link_drops_packets_until_it_is_healed() {
        let before = std::fs::read_link("/proc/thread-self/ns/net").unwrap();
        {
            let mut net = Net::new();
            let [a, b, c] = [net.host(), net.host(), net.host()];
            let listen = |host: &Host| {
                let at = SocketAddr::from((host.address(), PORT));
                on(host, move || TcpListener::bind(at).unwrap())
            };
            let _listening = [listen(&a), listen(&b), listen(&c)];
            assert!(reaches(&a, &b) && reaches(&b, &c) && reaches(&net.here(), &a));

            // A cut affects only the link between its two hosts.
            net.cut(&a, &b);
            assert!(is_cut(&a, &b) && is_cut(&b, &a));
            assert!(reaches(&a, &c) && reaches(&net.here(), &a), "the others are not touched");
            net.heal(&a, &b);
            assert!(reaches(&a, &b) && reaches(&b, &a));

            // A one-way cut blocks connections in both directions, because a TCP handshake needs both.
            net.cut_way(&c, &a);
            assert!(is_cut(&a, &c) && is_cut(&c, &a) && reaches(&b, &c));
            net.join(&[&c], &[&a, &b]);
            assert!(reaches(&a, &c) && reaches(&c, &a));
        }

        // Dropping the network has returned this thread to its original namespace.
        assert_eq!(std::fs::read_link("/proc/thread-self/ns/net").unwrap(), before);
    }
}

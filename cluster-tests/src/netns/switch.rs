//! The switch: a thread that moves Ethernet frames between TAP devices. Each link says what happens to its frames.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BinaryHeap, HashMap, VecDeque},
    fs::{File, OpenOptions},
    io::{self, ErrorKind, Read as _, Write as _},
    os::{
        fd::{AsFd as _, AsRawFd as _},
        unix::fs::OpenOptionsExt as _,
    },
    sync::{Arc, Mutex, MutexGuard},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use nix::{
    libc,
    poll::{PollFd, PollFlags, PollTimeout, poll},
};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};

use super::MTU;

/// A direction between two hosts, by their numbers: from, to.
pub type Direction = (u8, u8);

/// What happens to frames in one direction. Probabilities are in thousandths.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Link {
    /// All frames are dropped.
    pub cut: bool,
    /// Frames are queued while the link is jammed, and forwarded afterwards.
    pub jammed: bool,
    /// The probability that a frame is lost.
    pub loss: u16,
    /// The probability that a frame arrives twice.
    pub duplicated: u16,
    /// The probability that a frame is delayed by up to 20 ms, so that later frames overtake it.
    pub overtaken: u16,
    /// The minimum delay of each frame.
    pub delay: Duration,
    /// The largest random addition to the delay.
    pub jitter: Duration,
    /// How many bytes pass in a second; 0: no limit. Frames that would have to wait for more than a second are dropped.
    pub bytes_per_s: u64,
}

impl Link {
    /// A link without faults.
    pub const GOOD: Self = Self {
        cut: false,
        jammed: false,
        loss: 0,
        duplicated: 0,
        overtaken: 0,
        delay: Duration::ZERO,
        jitter: Duration::ZERO,
        bytes_per_s: 0,
    };
    /// A link that drops all frames.
    pub const CUT: Self = Self { cut: true, ..Self::GOOD };

    /// Combines two faults. The worse value of each field counts.
    fn and(self, other: Self) -> Self {
        let slower = match (self.bytes_per_s, other.bytes_per_s) {
            (0, rate) | (rate, 0) => rate,
            (one, two) => one.min(two),
        };
        Self {
            cut: self.cut || other.cut,
            jammed: self.jammed || other.jammed,
            loss: self.loss.max(other.loss),
            duplicated: self.duplicated.max(other.duplicated),
            overtaken: self.overtaken.max(other.overtaken),
            delay: self.delay.max(other.delay),
            jitter: self.jitter.max(other.jitter),
            bytes_per_s: slower,
        }
    }
}

/// The switch's thread, and a handle to its links.
#[derive(Debug)]
pub(super) struct Switch {
    links: Links,
    thread: Option<JoinHandle<()>>,
}

/// A handle to the links. Clones change the same links.
#[derive(Clone, Debug)]
pub struct Links {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    rules: Mutex<Rules>,
    /// The thread reads a byte from this pipe for each change of rules or ports.
    wake: File,
}

#[derive(Debug, Default)]
struct Rules {
    over: bool,
    ports: HashMap<u8, Arc<File>>,
    links: HashMap<Direction, Link>,
    /// Additional faults, by the numbers that [`Links::add_faults`] has returned.
    added: BTreeMap<u64, Vec<(Direction, Link)>>,
    /// The effective state of each link: `links` combined with `added`. Links without faults are left out.
    now: HashMap<Direction, Link>,
    next: u64,
}

impl Rules {
    fn combine(&mut self) {
        self.now.clone_from(&self.links);
        for &(way, link) in self.added.values().flatten() {
            let known = self.now.entry(way).or_default();
            *known = known.and(link);
        }
        self.now.retain(|_, link| *link != Link::GOOD);
    }
}

impl Switch {
    pub(super) fn new() -> Self {
        let (woken, wake) = nix::unistd::pipe2(nix::fcntl::OFlag::O_NONBLOCK | nix::fcntl::OFlag::O_CLOEXEC)
            .unwrap_or_else(|e| panic!("a pipe can be made: {e}"));
        let shared = Arc::new(Shared { rules: Mutex::default(), wake: wake.into() });
        let forwarder = Forwarder::new(Arc::clone(&shared), woken.into());
        let thread = thread::Builder::new().name("switch".to_owned()).spawn(move || forwarder.run());
        Self { links: Links { shared }, thread: Some(thread.unwrap_or_else(|e| panic!("a thread can be made: {e}"))) }
    }

    pub(super) fn plug(&self, number: u8, port: File) {
        self.links.change(|rules| drop(rules.ports.insert(number, Arc::new(port))));
    }

    pub(super) fn set(&self, way: Direction, link: Link) {
        self.links.change(|rules| {
            rules.links.insert(way, link);
        });
    }

    pub(super) fn links(&self) -> Links {
        self.links.clone()
    }
}

impl Links {
    /// Adds faults to links. [`Links::remove_faults`] removes them by the returned number.
    pub fn add_faults(&self, ways: Vec<(Direction, Link)>) -> u64 {
        self.change(|rules| {
            rules.next += 1;
            rules.added.insert(rules.next, ways);
            rules.next
        })
    }

    /// Removes the faults that one call of [`Links::add_faults`] has added.
    pub fn remove_faults(&self, faults: u64) {
        self.change(|rules| drop(rules.added.remove(&faults)));
    }

    fn change<T>(&self, change: impl FnOnce(&mut Rules) -> T) -> T {
        let done = {
            let mut rules = self.shared.lock();
            let done = change(&mut rules);
            rules.combine();
            done
        };
        // If the pipe is full, the thread is about to wake anyway.
        let _ = (&self.shared.wake).write(&[0]);
        done
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        self.links.change(|rules| rules.over = true);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Rules> {
        self.rules.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
    }
}

/// A frame that waits until it is due. Frames that are due at the same time keep their order of arrival.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct DelayedFrame {
    due: Instant,
    arrived: u64,
    to: u8,
    frame: Vec<u8>,
}

struct Forwarder {
    shared: Arc<Shared>,
    woken: File,
    rng: SmallRng,
    waiting: BinaryHeap<Reverse<DelayedFrame>>,
    jammed: HashMap<Direction, VecDeque<Vec<u8>>>,
    /// The time at which each rate-limited link finishes transmitting its queued frames.
    free: HashMap<Direction, Instant>,
    /// The due time of the latest frame in each direction. Jitter must not move a later frame before it.
    last: HashMap<Direction, Instant>,
    arrived: u64,
}

/// How many frames a jammed link keeps.
const MAX_JAMMED_FRAMES: usize = 10_000;
/// How many frames of one port are read before the other ports get their turn.
const TURN: usize = 64;
/// The longest time that a frame may wait for a slow link.
const MAX_QUEUE_DELAY: Duration = Duration::from_secs(1);

impl Forwarder {
    fn new(shared: Arc<Shared>, woken: File) -> Self {
        Self {
            shared,
            woken,
            // Use a fixed seed. The run's seed could not reproduce losses anyway, because the order of frames varies.
            rng: SmallRng::seed_from_u64(1),
            waiting: BinaryHeap::new(),
            jammed: HashMap::new(),
            free: HashMap::new(),
            last: HashMap::new(),
            arrived: 0,
        }
    }

    fn run(mut self) {
        let mut buffer = vec![0; MTU + 64];
        let mut ports = HashMap::new();
        loop {
            let readable = self.wait(&ports);
            // Read the rules after the frames have arrived, so that a frame that was sent after a change follows the
            // new rules.
            let links = {
                let rules = self.shared.lock();
                if rules.over {
                    return;
                }
                ports.clone_from(&rules.ports);
                rules.now.clone()
            };
            self.release(&links, &ports);
            for from in readable {
                self.drain(from, &ports, &links, &mut buffer);
            }
        }
    }

    /// Sends the frames that are due, then waits for a frame, a change or the next due time. Returns the ports that
    /// have frames.
    fn wait(&mut self, ports: &HashMap<u8, Arc<File>>) -> Vec<u8> {
        let now = Instant::now();
        while let Some(Reverse(next)) = self.waiting.peek()
            && next.due <= now
        {
            if let Some(Reverse(next)) = self.waiting.pop() {
                send(ports, next.to, &next.frame);
            }
        }

        let time_to_next = self.waiting.peek().map(|Reverse(next)| next.due.saturating_duration_since(now));
        // Round the timeout up to milliseconds, or the loop would spin during the last millisecond.
        let timeout = time_to_next.map_or(PollTimeout::NONE, |wait| {
            PollTimeout::try_from(wait + Duration::from_micros(999)).unwrap_or(PollTimeout::MAX)
        });

        // Poll the wake-up pipe, which is `fds[0]`, and the port of each host.
        let hosts: Vec<u8> = ports.keys().copied().collect();
        let mut fds = vec![PollFd::new(self.woken.as_fd(), PollFlags::POLLIN)];
        fds.extend(hosts.iter().map(|host| PollFd::new(ports[host].as_fd(), PollFlags::POLLIN)));
        let _ = poll(&mut fds, timeout);

        let is_readable = |fd: &PollFd<'_>| fd.revents().is_some_and(|events| events.contains(PollFlags::POLLIN));
        let readable = hosts.iter().zip(&fds[1..]).filter(|(_, fd)| is_readable(fd)).map(|(host, _)| *host).collect();
        if is_readable(&fds[0]) {
            let _ = (&self.woken).read(&mut [0; 64]);
        }
        readable
    }

    fn drain(&mut self, from: u8, ports: &HashMap<u8, Arc<File>>, links: &HashMap<Direction, Link>, buffer: &mut [u8]) {
        for _ in 0..TURN {
            // A device that is down has no frames. Reading fails if its host is gone.
            let Ok(read) = (&*ports[&from]).read(buffer) else { return };
            let frame = &buffer[..read];
            let Some(&to) = frame.get(5) else { continue };
            // Drop multicast and broadcast frames, such as IPv6 router solicitations. Hosts need no ARP, because their
            // neighbour entries are permanent.
            if frame[0] != 2 || !ports.contains_key(&to) {
                continue;
            }
            match links.get(&(from, to)) {
                None => send(ports, to, frame),
                Some(link) => self.pass((from, to), link, frame, ports),
            }
        }
    }

    /// Applies the faults of a link to one frame: drops, queues, delays or duplicates it.
    fn pass(&mut self, way: Direction, link: &Link, frame: &[u8], ports: &HashMap<u8, Arc<File>>) {
        if link.cut || self.chance(link.loss) {
            return;
        }
        if link.jammed {
            let kept = self.jammed.entry(way).or_default();
            if kept.len() < MAX_JAMMED_FRAMES {
                kept.push_back(frame.to_vec());
            }
            return;
        }

        // The frame is due after the rate limit, the delay and the jitter.
        let now = Instant::now();
        let Some(transmitted) = self.through(way, link, frame.len(), now) else { return };
        let jitter = u64::try_from(link.jitter.as_micros()).unwrap_or(u64::MAX);
        let mut due = transmitted + link.delay + Duration::from_micros(self.rng.random_range(0..=jitter));

        // Frames keep their order, unless this one is chosen to be overtaken.
        if self.chance(link.overtaken) {
            due += Duration::from_micros(self.rng.random_range(1_000..=20_000));
        } else {
            let previous_due = self.last.entry(way).or_insert(due);
            due = due.max(*previous_due);
            *previous_due = due;
        }

        let copies = 1 + usize::from(self.chance(link.duplicated));
        for _ in 0..copies {
            if due <= now {
                send(ports, way.1, frame);
            } else {
                self.arrived += 1;
                let waiting = DelayedFrame { due, arrived: self.arrived, to: way.1, frame: frame.to_vec() };
                self.waiting.push(Reverse(waiting));
            }
        }
    }

    /// Returns the time at which a rate-limited link has transmitted the frame, or `None` if its queue is too long.
    fn through(&mut self, way: Direction, link: &Link, bytes: usize, now: Instant) -> Option<Instant> {
        if link.bytes_per_s == 0 {
            return Some(now);
        }
        let free = self.free.entry(way).or_insert(now);
        let begins = (*free).max(now);
        if begins - now > MAX_QUEUE_DELAY {
            return None;
        }
        *free = begins + Duration::from_nanos(bytes as u64 * 1_000_000_000 / link.bytes_per_s);
        Some(*free)
    }

    /// Sends the frames of links that are no longer jammed.
    fn release(&mut self, links: &HashMap<Direction, Link>, ports: &HashMap<u8, Arc<File>>) {
        let free = |way: &Direction| !links.get(way).is_some_and(|link| link.jammed);
        for (way, frames) in self.jammed.extract_if(|way, _| free(way)) {
            if !links.get(&way).is_some_and(|link| link.cut) {
                frames.iter().for_each(|frame| send(ports, way.1, frame));
            }
        }
    }

    fn chance(&mut self, thousandths: u16) -> bool {
        thousandths > 0 && self.rng.random_range(0..1000) < thousandths
    }
}

/// Sends a frame. If the port's queue is full, the frame is lost, as in any switch.
fn send(ports: &HashMap<u8, Arc<File>>, to: u8, frame: &[u8]) {
    if let Some(port) = ports.get(&to) {
        let _ = (&**port).write(frame);
    }
}

nix::ioctl_write_ptr_bad!(
    /// The ioctl `TUNSETIFF`, which attaches a file to a TAP device.
    set_device,
    nix::request_code_write!(b'T', 202, size_of::<libc::c_int>()),
    libc::ifreq
);

/// Creates a TAP device in the namespace of the calling thread. Reading the file returns frames, and writing sends
/// them. The device exists as long as the file is open.
pub(super) fn tap(name: &str) -> io::Result<File> {
    let open = || OpenOptions::new().read(true).write(true).custom_flags(libc::O_NONBLOCK).open("/dev/net/tun");
    let tun = open().map_err(|e| io::Error::new(e.kind(), format!("/dev/net/tun: {e}")))?;
    attach(&tun, name)?;
    Ok(tun)
}

#[allow(unsafe_code)]
fn attach(tun: &File, name: &str) -> io::Result<()> {
    // SAFETY: `ifreq` is plain old data, for which all zeros are a valid value.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    // The name must leave room for its terminating zero byte.
    if name.len() >= request.ifr_name.len() {
        return Err(io::Error::from(ErrorKind::InvalidInput));
    }
    for (to, byte) in request.ifr_name.iter_mut().zip(name.bytes()) {
        *to = byte.cast_signed();
    }
    request.ifr_ifru.ifru_flags = (libc::IFF_TAP | libc::IFF_NO_PI) as libc::c_short;
    // SAFETY: the descriptor is open, and the kernel reads and writes one `ifreq`, which outlives the call.
    unsafe { set_device(tun.as_raw_fd(), &raw const request) }?;
    Ok(())
}

//! A real Docker engine for tests, which leaves the machine as it was.
//!
//! [`Engine::start`] runs `dockerd` in network, mount and process namespaces of its own and waits until it answers on a
//! private socket. So the machine's firewall and `/run` stay as they are, and nothing inside reaches another machine.
//! The engine's first process ends with its standard input. So the engine, its containers and everything that
//! [`Engine::inside`] has started end when the test ends, however it ends. What remains on disk and in the control
//! groups is removed by [`Engine`]'s drop, or by the next engine if the test was killed.
//!
//! ```text
//! test ── Engine ── unshare ── tini ── sh ─┬─ dockerd ── containerd, containers
//!           │                              └─ cat   (ends with the test, and then all others do)
//!           └── Registry ─┬─ a proxy that can fail   (127.0.0.1:5000 inside)
//!                         └─ nsenter ── docker-registry
//! ```
//!
//! `scripts/test.sh --all` installs the packages: `docker.io`, `docker-registry` and `busybox-static`.

mod fault;
mod gpu;
mod image;
mod leftovers;
mod registry;

use std::{
    env, fs,
    net::{Ipv4Addr, TcpListener},
    path::{Path, PathBuf},
    process::{self, Child, Command, Stdio},
    sync::atomic::{AtomicU32, Ordering},
    thread,
    time::{Duration, Instant},
};

use nix::sched::{CloneFlags, setns};

pub use self::{fault::Fault, registry::Registry};

/// The address of the engine's network bridge. Containers reach processes beside the engine at this address.
pub const BRIDGE: Ipv4Addr = Ipv4Addr::new(172, 17, 0, 1);
/// The image that every engine has: busybox with its commands in `/bin`.
pub const BUSYBOX: &str = "busybox:test";
/// How long the engine may take to answer. It usually takes some seconds.
const START_TIMEOUT: Duration = Duration::from_secs(90);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The script that runs first in the engine's namespaces; `$1` is the engine's directory, `$2` its control group.
const FIRST: &str = r#"
mount -t tmpfs tmpfs /run
ip link set lo up
export PATH="$1/bin:$PATH"
dockerd --config-file "$1/daemon.json" --data-root "$1/data" --exec-root "$1/exec" --pidfile "$1/pid" --group root \
  --host "unix://$1/socket" --cgroup-parent "/$2" >> "$1/log" 2>&1 &
cat > /dev/null
"#;

/// A running engine. Dropping it ends it and removes everything.
#[derive(Debug)]
pub struct Engine {
    dir: PathBuf,
    running: Option<Child>,
}

impl Engine {
    /// Starts an engine that has the image [`BUSYBOX`].
    ///
    /// # Panics
    /// If the engine does not start. The message contains the end of its log.
    pub fn start() -> Self {
        Self::with_gpus(0)
    }

    /// Starts an engine with this many GPUs.
    ///
    /// # Panics
    /// If the engine does not start. The message contains the end of its log.
    pub fn with_gpus(count: u32) -> Self {
        static STARTED: AtomicU32 = AtomicU32::new(0);
        assert!(nix::unistd::geteuid().is_root(), "a Docker engine needs root");
        leftovers::sweep();
        let name = format!("{}{}-{}", leftovers::PREFIX, process::id(), STARTED.fetch_add(1, Ordering::Relaxed));
        let dir = env::temp_dir().join(name);
        fs::create_dir_all(dir.join("bin")).expect("a directory can be made");
        fs::write(dir.join("daemon.json"), "{}").expect("a file can be written");
        if count > 0 {
            gpu::install(&dir.join("bin"), count);
        }
        let mut engine = Self { dir, running: None };
        engine.resume();
        engine.import(BUSYBOX, &[]);
        engine
    }

    /// Kills the engine with all its containers, as a power failure of its machine would. The data on disk remain.
    pub fn kill(&mut self) {
        if let Some(mut running) = self.running.take() {
            // `unshare` takes the first process with it, and the kernel kills the rest.
            let _ = running.kill();
            let _ = running.wait();
        }
        leftovers::remove_groups(&self.name());
        let _ = fs::remove_file(self.socket());
    }

    /// Starts the engine again after [`Engine::kill`].
    ///
    /// # Panics
    /// If the engine does not start. The message contains the end of its log.
    pub fn resume(&mut self) {
        // These files name processes that are gone. The engine would take other processes with the same ids for its
        // own.
        let _ = fs::remove_file(self.dir.join("pid"));
        let _ = fs::remove_dir_all(self.dir.join("exec"));
        let mut command = Command::new("unshare");
        command.args(["--net", "--mount", "--pid", "--fork", "--kill-child=KILL", "--mount-proc"]);
        command.args(["tini", "--", "sh", "-ec", FIRST, "engine"]).arg(&self.dir).arg(self.name());
        let log = fs::File::options().create(true).append(true).open(self.log()).expect("a file can be made");
        let errors = log.try_clone().expect("a descriptor can be copied");
        let running = command.stdin(Stdio::piped()).stdout(log).stderr(errors).spawn();
        self.running = Some(running.expect("unshare runs: install util-linux"));
        let by = Instant::now() + START_TIMEOUT;
        while !self.answers() {
            let ended = self.running.as_mut().and_then(|running| running.try_wait().ok().flatten());
            let is_late = Instant::now() >= by;
            assert!(ended.is_none() && !is_late, "no Docker engine can run here ({ended:?}): {}", self.last_words());
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Makes the engine's disk full, so that it can create no container, until [`Engine::free_disk`].
    ///
    /// # Panics
    /// If the file system cannot be mounted.
    pub fn fill_disk(&self) {
        // The file system has one inode, which the top directory uses.
        let mounted =
            self.inside("mount").args(["-t", "tmpfs", "-o", "nr_inodes=1", "full"]).arg(self.containers()).status();
        assert!(mounted.is_ok_and(|status| status.success()), "a full file system can be mounted");
    }

    /// Ends the effect of [`Engine::fill_disk`].
    ///
    /// # Panics
    /// If the disk was not full.
    pub fn free_disk(&self) {
        let unmounted = self.inside("umount").arg(self.containers()).status();
        assert!(unmounted.is_ok_and(|status| status.success()), "the full file system can be unmounted");
    }

    fn containers(&self) -> PathBuf {
        self.dir.join("data/containers")
    }

    /// Where the engine listens.
    pub fn socket(&self) -> PathBuf {
        self.dir.join("socket")
    }

    /// Runs the `docker` command with this engine and returns its output without the final newline.
    ///
    /// # Panics
    /// If it fails.
    pub fn docker(&self, args: &[&str]) -> String {
        let output = self.client().args(args).output().expect("docker runs: install docker.io");
        assert!(output.status.success(), "docker {args:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).trim_end().to_owned()
    }

    /// A command that will run beside the engine, in all its namespaces. It ends with the engine at the latest.
    ///
    /// # Panics
    /// If the engine does not run.
    pub fn inside(&self, program: &str) -> Command {
        self.enter(&["--net", "--mount", "--pid"], program)
    }

    /// A command that will run on the engine's network only, where containers reach it at [`BRIDGE`]. It sees the
    /// machine's files and processes, and whoever starts it must end it.
    ///
    /// # Panics
    /// If the engine does not run.
    pub fn on_network(&self, program: &str) -> Command {
        self.enter(&["--net"], program)
    }

    /// Listens on the engine's network, for a server in this process.
    fn listen_at(&self, address: &'static str) -> TcpListener {
        let enter = self.entrance();
        // Only this short-lived thread enters the network.
        let listening = thread::spawn(move || {
            enter();
            TcpListener::bind(address).expect("the address is free")
        });
        listening.join().expect("a port can be had")
    }

    /// A function that moves the calling thread onto the engine's network, until the thread ends.
    fn entrance(&self) -> impl FnOnce() + Send + 'static {
        let network = fs::File::open(format!("/proc/{}/ns/net", self.first())).expect("the engine has a network");
        move || setns(network, CloneFlags::CLONE_NEWNET).expect("root may enter networks")
    }

    /// The first process in the engine's namespaces.
    fn first(&self) -> String {
        let outer = self.running.as_ref().expect("the engine runs").id();
        let children = fs::read_to_string(format!("/proc/{outer}/task/{outer}/children")).unwrap_or_default();
        children.split_whitespace().next().expect("the engine has a first process").to_owned()
    }

    fn enter(&self, namespaces: &[&str], program: &str) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--target", &self.first()]).args(namespaces).args(["--", program]);
        command
    }

    fn client(&self) -> Command {
        self.client_of("docker")
    }

    /// A program whose environment points `docker` to this engine.
    fn client_of(&self, program: &str) -> Command {
        let mut command = Command::new(program);
        // Keep the user's own settings and passwords out.
        command.env("DOCKER_CONFIG", &self.dir).env("DOCKER_HOST", format!("unix://{}", self.socket().display()));
        command.env_remove("DOCKER_CONTEXT").env_remove("DOCKER_TLS_VERIFY");
        command
    }

    fn answers(&self) -> bool {
        let mut asked = self.client();
        asked.args(["version"]).stdout(Stdio::null()).stderr(Stdio::null());
        self.socket().exists() && asked.status().is_ok_and(|status| status.success())
    }

    fn name(&self) -> String {
        self.dir.file_name().map_or_default(|name| name.to_string_lossy().into_owned())
    }

    fn log(&self) -> PathBuf {
        self.dir.join("log")
    }

    fn last_words(&self) -> String {
        let log = fs::read_to_string(self.log()).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(10)..].join("\n")
    }

    fn dir(&self) -> &Path {
        &self.dir
    }
}

impl Drop for Engine {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("last words of the Docker engine:\n{}", self.last_words());
        }
        self.kill();
        let _ = fs::remove_dir_all(&self.dir);
    }
}

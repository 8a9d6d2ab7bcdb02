//! The provider `firecracker`, with a stand-in that knows Firecracker's API, and with Firecracker itself if `HODEI_FC_BIN` names it.

use std::{
    env, fs,
    net::Ipv4Addr,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
};

use crate::conformance::{self, Bench, Provider, quietly, spec};
use hodei_engine::Engine;
use hodei_providers::{
    FailureKind, Owner, Size, WorkerLifecycle as _, WorkerNetwork as _, WorkerSpec,
    firecracker::{Firecracker, Options},
};
use nix::sched::{CloneFlags, unshare};
use tempfile::TempDir;

const IMAGE: &str = "library/test:1";

struct Machine {
    provider: Firecracker,
    neighbour: Firecracker,
    options: Options,
    image: String,
    directory: TempDir,
}

impl Machine {
    /// Also moves this thread, and those that it starts, to a network of their own.
    fn new() -> Self {
        unshare(CloneFlags::CLONE_NEWNET).expect("root can make a network");
        // A jail's user passes through.
        let directory = tempfile::Builder::new().permissions(mode(0o755)).tempdir().expect("a directory can be made");
        let path = directory.path();
        let stand_in = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/firecracker/stand-in");
        for name in ["firecracker", "jailer"] {
            symlink(&stand_in, path.join(name)).expect("a link can be made");
        }
        fs::write(path.join("kernel"), "kernel").expect("a file can be written");
        fs::create_dir(path.join("images")).expect("a directory can be made");
        fs::write(path.join("images/library_test:1.ext4"), "root").expect("a file can be written");
        let options = Options {
            owner: Owner { cluster: "c1".to_owned(), provider: "local".to_owned() },
            binary: path.join("firecracker"),
            jailer: Some(path.join("jailer")),
            kernel: path.join("kernel"),
            rootfs: path.join("images"),
            gateway: Ipv4Addr::new(172, 30, 0, 1),
            directory: path.join("machines"),
        };
        let other = Owner { cluster: "c2".to_owned(), ..options.owner.clone() };
        let neighbour = Firecracker::new(Options { owner: other, ..options.clone() });
        Self { provider: Firecracker::new(options.clone()), neighbour, options, image: IMAGE.to_owned(), directory }
    }
}

fn mode(mode: u32) -> fs::Permissions {
    std::os::unix::fs::PermissionsExt::from_mode(mode)
}

impl Bench for Machine {
    fn provider(&self) -> &dyn Provider {
        &self.provider
    }

    fn neighbour(&self) -> &dyn Provider {
        &self.neighbour
    }

    fn image(&self) -> String {
        self.image.clone()
    }

    /// Directories and network devices.
    fn things(&self) -> usize {
        let directories = fs::read_dir(self.directory.path().join("machines/firecracker")).map_or(0, Iterator::count);
        let devices = Command::new("ip").args(["-brief", "link"]).output().expect("ip runs: install iproute2").stdout;
        let devices = String::from_utf8_lossy(&devices)
            .lines()
            .filter(|line| line.starts_with("hodei") && !line.starts_with("hodei-fc"))
            .count();
        directories + devices
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn machines_live_and_end() {
    let machine = Machine::new();
    conformance::workers_live_and_end(&machine).await;
    assert_eq!(machine.things(), 0);
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_guest_that_panics_has_the_last_word() {
    let machine = Machine::new();
    let made = machine.provider.create(&spec(&machine, "w1", "kill -ABRT $$"), &quietly).await;
    let (observed, exit) = conformance::ended(&machine.provider, "w1").await;
    assert_eq!((exit.code, &*observed.message), (1, "Kernel panic - not syncing: Attempted to kill init!"));
    machine.provider.destroy(&made.expect("a machine can be made").id).await.expect("it can be removed");
}

#[tokio::test]
#[ignore = "needs root"]
async fn machines_without_a_jail_and_an_image_work_too() {
    let mut machine = Machine::new();
    let rootfs = machine.options.rootfs.join("library_test:1.ext4");
    machine.provider = Firecracker::new(Options { jailer: None, rootfs, ..machine.options.clone() });
    let named = machine.provider.create(&spec(&machine, "w1", ""), &quietly).await.expect_err("it has one file only");
    assert_eq!(named.kind, FailureKind::ImageMissing, "{named}");
    machine.image = String::new();
    conformance::a_worker_lives_and_ends(&machine).await;
    let address = machine.provider.machine_address().await.expect("there is a bridge");
    assert_eq!(address, Some(machine.options.gateway.into()));
}

#[tokio::test]
#[ignore = "needs root"]
async fn what_a_machine_cannot_have_is_named() {
    let machine = Machine::new();
    let worker = spec(&machine, "w1", "exec sleep 1000");
    let sized = |size| WorkerSpec { size, ..worker.clone() };
    for (spec, kind, words) in [
        (WorkerSpec { image: "../a".to_owned(), ..worker.clone() }, FailureKind::ImageMissing, "build-rootfs.sh ../a"),
        (WorkerSpec { image: String::new(), ..worker.clone() }, FailureKind::Refused, "the pool needs an image"),
        (sized(Size { gpus: 1, ..worker.size }), FailureKind::NoGpu, "GPUs"),
        (sized(Size { cpu_millis: 33_000, ..worker.size }), FailureKind::Unschedulable, "32 cores"),
    ] {
        let failure = machine.provider.create(&spec, &quietly).await.expect_err("it cannot be made");
        assert!(failure.kind == kind && failure.message.contains(words), "{failure}");
        assert_eq!(machine.things(), 0);
    }
    // The program ends at once, and says why.
    let broken = Firecracker::new(Options { jailer: Some("/bin/false-jailer".into()), ..machine.options.clone() });
    let failure = broken.create(&worker, &quietly).await.expect_err("there is no such jailer");
    assert!(failure.message.contains("/bin/false-jailer"), "{failure}");
    assert_eq!(machine.things(), 0);
}

#[test]
#[ignore = "needs root"]
fn root_file_systems_are_made_from_images() {
    let engine = Engine::start();
    engine.import("team/tool:1", &["USER 1000", "WORKDIR /bin", "ENV COLOUR=\"it's red\" a.b=50%+1"]);
    let directory = tempfile::tempdir().expect("a directory can be made");
    let agent = directory.path().join("agent");
    fs::write(&agent, "agent").expect("a file can be written");
    fs::set_permissions(&agent, mode(0o755)).expect("it is ours");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../scripts/firecracker/build-rootfs.sh");
    let mut command = Command::new(script);
    command.arg("team/tool:1").arg(directory.path()).env("HODEI_AGENT", agent).env("HODEI_ROOTFS_SIZE", "64M");
    let made = command.env("DOCKER_HOST", format!("unix://{}", engine.socket().display())).output().expect("it runs");
    assert!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr));
    let read = |file: &str| {
        let mut command = Command::new("debugfs");
        command.args(["-R", &format!("cat {file}")]).arg(directory.path().join("team_tool:1.ext4"));
        String::from_utf8(command.output().expect("debugfs runs: install e2fsprogs").stdout).expect("it is text")
    };
    assert_eq!(read("/.hodei/hodei-agent"), "agent");
    assert!(read("/.hodei/init").starts_with("#!/.hodei/busybox sh"));
    assert_eq!(read("/.hodei/image"), "directory='/bin' user='user'\n");
    let variables = read("/.hodei/with-variables");
    assert!(variables.ends_with(" 'COLOUR=it'\\''s red' 'a.b=50%+1' \"$@\"\n"), "{variables}");
    assert_eq!(engine.docker(&["ps", "--all", "--quiet"]), "", "no container is left");
}

/// Needs a kernel in `HODEI_FC_KERNEL_PATH` and a root file system in `HODEI_FC_ROOTFS_PATH`.
#[tokio::test]
#[ignore = "needs root, KVM and a Firecracker in HODEI_FC_BIN"]
async fn firecracker_itself_runs_the_agent() {
    const WORKER: &str = "019b0000-0000-7000-8000-000000000001";
    let path = |name| env::var_os(name).filter(|path| !path.is_empty()).map(PathBuf::from);
    let binary = path("HODEI_FC_BIN").expect("HODEI_FC_BIN names a Firecracker");
    let mut machine = Machine::new();
    machine.options.jailer = Some(binary.with_file_name("jailer"));
    machine.options.binary = binary;
    machine.options.kernel = path("HODEI_FC_KERNEL_PATH").expect("HODEI_FC_KERNEL_PATH names a kernel");
    machine.options.rootfs = path("HODEI_FC_ROOTFS_PATH").expect("HODEI_FC_ROOTFS_PATH names a file");
    let provider = Firecracker::new(machine.options.clone());
    // A token that is well formed, so that the agent looks for its node. There is none.
    let token = format!("hodei1.agent.{}.{}", "a".repeat(52), "a".repeat(52));
    let worker = WorkerSpec { image: String::new(), token: (&*token).into(), ..spec(&machine, WORKER, "") };
    let made = provider.create(&worker, &quietly).await.expect("a machine can be made");
    conformance::until("the agent asks its node", || async {
        let said = hodei_providers::WorkerLogs::tail(&provider, &made.id, 100).await.expect("there is a console");
        said.join("\n").contains("not enrolled yet").then_some(())
    })
    .await;
    provider.stop(&made.id).await.expect("it can be stopped");
    let (_, exit) = conformance::ended(&provider, WORKER).await;
    assert_eq!(exit.code, 0);
    provider.destroy(&made.id).await.expect("it can be removed");
}

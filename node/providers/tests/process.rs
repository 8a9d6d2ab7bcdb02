//! The provider `process`, with a script in place of the agent.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use crate::conformance::{self, AGENT, Bench, Provider, quietly, spec};
use hodei_providers::{
    Exit, FailureKind, Kind, Owner, Phase, ProviderContext, Settings, Size, WorkerLifecycle as _, WorkerSpec,
    process::Processes,
};
use tempfile::TempDir;

/// Names the directory of [`Machine`] for a process that plays a node.
const DIRECTORY: &str = "HODEI_TEST_DIRECTORY";

struct Machine {
    provider: Processes,
    neighbour: Processes,
    directory: TempDir,
}

fn provider(cluster: &str, directory: &Path) -> Processes {
    let owner = Owner { cluster: cluster.to_owned(), provider: "local".to_owned() };
    Processes::new(owner, directory.join("agent"), directory.join("workers"))
}

/// Writes a program by way of another process. If this one did it, a process that another test starts meanwhile could still have
/// the file open, and the kernel would refuse to run it.
fn install(path: &Path, text: &str) {
    let mut command = Command::new("sh");
    command.args(["-c", r#"printf %s "$1" > "$2" && chmod 755 "$2""#, "sh", text]).arg(path);
    assert!(command.status().is_ok_and(|status| status.success()), "a file can be written");
}

impl Machine {
    fn new() -> Self {
        Self::within(&env::temp_dir())
    }

    fn within(directory: &Path) -> Self {
        let directory = tempfile::tempdir_in(directory).expect("a directory can be made");
        install(&directory.path().join("agent"), AGENT);
        let [provider, neighbour] = ["c1", "c2"].map(|cluster| provider(cluster, directory.path()));
        Self { provider, neighbour, directory }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }
}

impl Bench for Machine {
    fn provider(&self) -> &dyn Provider {
        &self.provider
    }

    fn neighbour(&self) -> &dyn Provider {
        &self.neighbour
    }

    fn image(&self) -> String {
        String::new()
    }

    /// Directories, and processes that run in them.
    fn things(&self) -> usize {
        let workers = self.file("workers");
        let directories = fs::read_dir(&workers).map_or(0, Iterator::count);
        let processes = fs::read_dir("/proc").expect("this is Linux").flatten();
        let inside = |process: &fs::DirEntry| {
            fs::read_link(process.path().join("cwd")).is_ok_and(|directory| directory.starts_with(&workers))
        };
        directories + processes.filter(inside).count()
    }
}

#[tokio::test]
async fn workers_live_and_end() {
    let machine = Machine::new();
    conformance::workers_live_and_end(&machine).await;
    assert_eq!(machine.things(), 0);
}

#[tokio::test]
async fn workers_outlive_their_node() {
    // The script runs until this file is there.
    let script =
        |machine: &Machine| format!("until test -e {}; do sleep 0.05; done; exit 5", machine.file("end").display());
    if let Some(directory) = env::var_os(DIRECTORY) {
        let directory = PathBuf::from(directory);
        let node = Machine::within(&directory);
        let mut worker = spec(&node, "w1", "");
        worker.environment.insert("DO".to_owned(), env::var("DO").expect("the test has set it"));
        provider("c1", &directory).create(&worker, &quietly).await.expect("a worker can be made");
        std::process::abort();
    }
    let machine = Machine::new();
    let test = env::current_exe().expect("a running process has an executable");
    let mut node = Command::new(test);
    node.args(["--exact", "process::workers_outlive_their_node"]).env(DIRECTORY, machine.directory.path());
    let ended = node.env("DO", script(&machine)).stdout(Stdio::null()).stderr(Stdio::null()).status();
    assert!(!ended.expect("a process can be started").success());

    let observed = machine.provider.status("w1").await.expect("it answers").expect("the worker is known");
    assert_eq!(observed.phase, Phase::Running);
    fs::write(machine.file("end"), "").expect("a file can be written");
    let (_, exit) = conformance::ended(&machine.provider, "w1").await;
    assert_eq!(exit.code, 5, "the exit code was written without a node");
    machine.provider.destroy(&observed.id).await.expect("it can be removed");
    assert_eq!(machine.things(), 0);
}

#[tokio::test]
async fn a_worker_has_ended_once_all_its_processes_have() {
    let machine = Machine::new();
    // As a watchdog does, the second process leaves the agent's session and goes on when the agent is killed.
    let worker = spec(&machine, "w1", "setsid sleep 1000 & kill -9 $$");
    let id = machine.provider.create(&worker, &quietly).await.expect("a worker can be made").id;
    let exit = machine.file("workers/hodei-worker-w1/exit");
    conformance::until("the agent ends", || async { exit.exists().then_some(()) }).await;
    let observed = machine.provider.status("w1").await.expect("it answers").expect("it is there");
    assert_eq!(observed.phase, Phase::Running);
    machine.provider.stop(&id).await.expect("it can be stopped");
    let observed = machine.provider.status("w1").await.expect("it answers").expect("it is there");
    assert_eq!(observed.phase, Phase::Exited(Exit { code: 137, out_of_memory: false }));
    machine.provider.destroy(&id).await.expect("it can be removed");
    assert_eq!(machine.things(), 0);
}

#[tokio::test]
async fn guardians_may_finish_what_they_do() {
    let machine = Machine::new();
    let (ready, done) = (machine.file("ready"), machine.file("done"));
    // It has something to do once the agent is dead.
    let guardian = r#"> "$1"; while test -e "/proc/$3/fd/9"; do :; done
        i=0; while test "$i" -lt 200000; do i=$((i + 1)); done; > "$2""#;
    fs::write(machine.file("guardian"), guardian).expect("a file can be written");
    let [script, ready_path, done_path] =
        [&machine.file("guardian"), &ready, &done].map(|path| path.display().to_string());
    let run = format!("setsid ./hodei-guardian {script} {ready_path} {done_path} $$ & exec sleep 1000");
    let worker = spec(&machine, "w1", &format!("cp /bin/sh hodei-guardian; {run}"));
    let id = machine.provider.create(&worker, &quietly).await.expect("a worker can be made").id;
    conformance::until("the guardian runs", || async { ready.exists().then_some(()) }).await;
    machine.provider.destroy(&id).await.expect("it can be removed");
    assert!(done.exists(), "the guardian was killed");
    assert_eq!(machine.things(), 0);
}

#[tokio::test]
async fn what_a_process_cannot_have_is_refused() {
    let machine = Machine::new();
    let worker = spec(&machine, "w1", "exec sleep 1000");
    let sized = |size| WorkerSpec { size, ..worker.clone() };
    for (spec, kind, words) in [
        (WorkerSpec { image: "debian:12".to_owned(), ..worker.clone() }, FailureKind::Refused, "debian:12"),
        (sized(Size { gpus: 1, ..worker.size }), FailureKind::NoGpu, "GPUs"),
        (sized(Size { cpu_millis: 100_000_000, ..worker.size }), FailureKind::Unschedulable, "cores"),
    ] {
        let failure = machine.provider.create(&spec, &quietly).await.expect_err("it cannot be made");
        assert!(failure.kind == kind && failure.message.contains(words), "{failure}");
        assert_eq!(machine.things(), 0);
    }
    let kind = Kind::named("process").expect("it is known");
    assert!((kind.is_local)(&Settings::default()));
    let owner = Owner { cluster: "c1".to_owned(), provider: "local".to_owned() };
    let kit = ProviderContext { owner, agent: machine.file("missing"), directory: machine.file("workers") };
    let made = (kind.build)(&Settings::default(), kit).expect("it can be made");
    let failures =
        [made.check().await.expect_err("no agent"), made.create(&worker, &quietly).await.expect_err("no agent")];
    assert!(failures.iter().all(|failure| failure.message.contains("missing")), "{failures:?}");
    let address = made.machine_address().await.expect("it is known");
    assert!(address.is_some_and(|address| address.is_loopback()));
}

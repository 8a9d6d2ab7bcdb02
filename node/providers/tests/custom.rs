//! The provider `custom`, with the example over ssh and with executables that fail.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use crate::conformance::{self, AGENT, Bench, Provider, quietly, spec};
use hodei_providers::{
    Failure, FailureKind, Kind, Owner, Phase, ProviderContext, Settings, WorkerHealth as _, WorkerLifecycle as _,
    WorkerSpec, custom::Custom,
};
use tempfile::TempDir;

/// Plays ssh: each machine is a directory, and the machine `dead` does not answer.
const SSH: &str = r#"#!/bin/sh
while [ "$1" = -o ] || [ "$1" = -i ]; do
  [ "$1" = -o ] || grep -q 'private key' "$2" || exit 255
  shift 2
done
machine=$1
shift
[ "$machine" != dead ] || { echo "ssh: connect to host dead port 22: Connection refused" >&2; exit 255; }
mkdir -p "$BASE/$machine" && cd "$BASE/$machine" && exec env -i HOME="$PWD" PATH="$PATH" sh -c "$*"
"#;

struct Machines {
    provider: Custom,
    neighbour: Custom,
    directory: TempDir,
}

/// Writes a program by way of another process. If this one did it, a process that another test starts meanwhile could still have
/// the file open, and the kernel would refuse to run it.
fn install(path: &Path, text: &str) {
    let mut command = Command::new("sh");
    command.args(["-c", r#"printf %s "$1" > "$2" && chmod 755 "$2""#, "sh", text]).arg(path);
    assert!(command.status().is_ok_and(|status| status.success()), "a file can be written");
}

fn custom(cluster: &str, directory: &Path, command: &str) -> Custom {
    Custom {
        owner: Owner { cluster: cluster.to_owned(), provider: "farm".to_owned() },
        command: directory.join(command),
        config: "one ci@two".to_owned(),
        secret: Some("private key".into()),
        address: None,
        calls: Arc::default(),
    }
}

impl Machines {
    fn new() -> Self {
        let directory = tempfile::tempdir().expect("a directory can be made");
        let path = directory.path();
        let example = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../../deploy/providers/ssh");
        install(&path.join("agent"), AGENT);
        install(&path.join("ssh"), SSH);
        let (base, example) = (path.display(), example.display());
        install(&path.join("farm"), &format!("#!/bin/sh\nBASE={base} PATH={base}:$PATH exec {example} \"$@\"\n"));
        let [provider, neighbour] = ["c1", "c2"].map(|cluster| custom(cluster, path, "farm"));
        Self { provider, neighbour, directory }
    }
}

impl Bench for Machines {
    fn provider(&self) -> &dyn Provider {
        &self.provider
    }

    fn neighbour(&self) -> &dyn Provider {
        &self.neighbour
    }

    fn image(&self) -> String {
        String::new()
    }

    fn complete(&self, mut spec: WorkerSpec) -> WorkerSpec {
        spec.machine.agent = self.directory.path().join("agent");
        spec
    }

    /// It looks for the id among its own workers.
    fn output_of_others(&self) -> Result<Vec<String>, FailureKind> {
        Ok(Vec::new())
    }

    /// Directories of workers on both machines, and processes that run in them.
    fn things(&self) -> usize {
        let of = |machine: &str| {
            let workers = self.directory.path().join(machine).join(".hodei-workers");
            let entries = fs::read_dir(&workers).into_iter().flatten().flatten();
            let directories = entries.filter(|entry| entry.path().is_dir()).count();
            let processes = fs::read_dir("/proc").expect("this is Linux").flatten();
            let inside = |process: &fs::DirEntry| {
                fs::read_link(process.path().join("cwd")).is_ok_and(|directory| directory.starts_with(&workers))
            };
            directories + processes.filter(inside).count()
        };
        of("one") + of("ci@two")
    }
}

#[tokio::test]
#[ignore = "needs python3"]
async fn workers_on_machines_over_ssh_live_and_end() {
    let machines = Machines::new();
    conformance::workers_live_and_end(&machines).await;
    assert_eq!(machines.things(), 0);
}

#[tokio::test]
#[ignore = "needs python3"]
async fn a_machine_that_does_not_answer_is_named() {
    let machines = Machines::new();
    let provider = Custom { config: "one dead".to_owned(), ..machines.provider.clone() };
    let failure = provider.check().await.expect_err("one is dead");
    assert_eq!(
        failure.to_string(),
        "unreachable: farm list: dead: ssh: connect to host dead port 22: Connection refused"
    );
    let image = WorkerSpec { image: "debian:12".to_owned(), ..spec(&machines, "w1", "") };
    let failure = machines.provider.create(&image, &quietly).await.expect_err("it has no images");
    assert!(failure.kind == FailureKind::ImageDenied && failure.message.contains("debian:12"), "{failure}");
}

/// What a call of `list` comes to if the executable is this script.
async fn failure_of(script: &str) -> Failure {
    let directory = tempfile::tempdir().expect("a directory can be made");
    install(&directory.path().join("mine"), &format!("#!/bin/sh\n{script}\n"));
    custom("c", directory.path(), "mine").list().await.expect_err("it has failed")
}

#[tokio::test]
async fn failures_name_the_verb_and_quote_the_last_words() {
    for (script, said) in [
        ("echo first >&2; echo last >&2; exit 3", "refused: mine list: last"),
        ("echo 'quota: no machines are left' >&2; exit 1", "quota: mine list: no machines are left"),
        ("exit 3", "refused: mine list: exit status: 3, and no message"),
        ("exit 0", "refused: mine list: no response on stdout"),
        ("echo 'no machine for private key' >&2; exit 1", "refused: mine list: no machine for ***"),
        ("kill -9 $$", "refused: mine list: signal: 9 (SIGKILL), and no message"),
        (
            "echo '{}'",
            "refused: mine list: invalid response: invalid type: map, expected a sequence at line 1 column 0: {}",
        ),
        ("yes", "refused: mine list: the output exceeds 4194304 bytes"),
        ("yes >&2 & sleep 0.1; kill $!; wait; echo 'disk_full: x' >&2; exit 1", "disk_full: mine list: x"),
    ] {
        assert_eq!(failure_of(script).await.to_string(), said, "{script}");
    }
    let missing = custom("c", Path::new("/nowhere"), "mine").list().await.expect_err("it is missing");
    assert!(missing.message.starts_with("mine list: cannot run /nowhere/mine: No such file"), "{missing}");
}

#[tokio::test(start_paused = true)]
async fn an_executable_that_hangs_is_killed_with_its_processes() {
    let directory = tempfile::tempdir().expect("a directory can be made");
    let pid = directory.path().join("pid");
    install(&directory.path().join("mine"), &format!("#!/bin/sh\nsleep 1000 & echo $! > {}; wait", pid.display()));
    let custom = custom("c", directory.path(), "mine");
    // The clock stands still until nothing else is left to do, and then jumps to the deadline.
    let failure = custom.list().await.expect_err("it hangs");
    assert_eq!(failure.to_string(), "unreachable: mine list: timed out after 30s");
    // It was killed before or after it had started its process. The file may exist and be empty.
    let pid = fs::read_to_string(pid).unwrap_or_default();
    if pid.is_empty() {
        return;
    }
    let stat = format!("/proc/{}/stat", pid.trim());
    conformance::until("the process ends", || async {
        fs::read_to_string(&stat).map_or(true, |stat| stat.contains(") Z ")).then_some(())
    })
    .await;
}

#[tokio::test]
async fn what_an_executable_leaves_running_goes_on() {
    let directory = tempfile::tempdir().expect("a directory can be made");
    let pid = directory.path().join("pid");
    // Its process keeps the output open, and the call ends nevertheless.
    install(&directory.path().join("mine"), &format!("#!/bin/sh\nsleep 60 & echo $! > {}; echo '[]'", pid.display()));
    assert_eq!(custom("c", directory.path(), "mine").list().await, Ok(Vec::new()));
    let pid = fs::read_to_string(pid).expect("it was written");
    let killed = Command::new("sh").args(["-c", "kill $0", pid.trim()]).status();
    assert!(killed.is_ok_and(|status| status.success()), "it runs");
}

#[tokio::test]
async fn only_a_valid_response_describes_an_executable() {
    use hodei_providers::{Description, WorkerProviderIdentity as _};

    let directory = tempfile::tempdir().expect("a directory can be made");
    for (script, said) in [
        (r#"echo '{"list": false, "new": 1}'"#, Some(Description { images: true, list: false })),
        (r#"echo '{"list": "no"}'"#, None),
        ("echo '[]'", None),
        ("exit 2", None),
    ] {
        install(&directory.path().join("mine"), &format!("#!/bin/sh\n{script}\n"));
        assert_eq!(custom("c", directory.path(), "mine").describe().await, said, "{script}");
    }
}

#[tokio::test]
async fn orders_leave_places_for_other_calls() {
    let machines = Machines::new();
    let path = machines.directory.path();
    // An order runs until the test ends. A list counts the orders that have started.
    let script = r#"#!/bin/sh
cd "${0%/*}"
case $1 in
create) echo >>orders; exec sleep 100 ;;
*) echo "$(wc -l <orders) orders" >&2; exit 1 ;;
esac
"#;
    install(&path.join("mine"), script);
    let (provider, worker) = (custom("c", path, "mine"), spec(&machines, "w1", ""));
    let orders = futures::future::join_all((0..20).map(|_| provider.create(&worker, &quietly)));
    let listed = async {
        conformance::until("twelve orders run", || async {
            fs::read(path.join("orders")).is_ok_and(|lines| lines.len() >= 12).then_some(())
        })
        .await;
        provider.list().await
    };
    tokio::select! {
        _ = orders => panic!("orders do not end"),
        listed = listed => assert_eq!(listed.unwrap_err().message, "mine list: 12 orders"),
    }
}

#[test]
fn users_name_an_executable_and_not_its_place() {
    let kind = Kind::named("custom").expect("it is known");
    let make = |settings: &[(&str, &str)]| {
        let plain = settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let settings = Settings { plain, ..Settings::default() };
        let owner = Owner { cluster: "c".to_owned(), provider: "p".to_owned() };
        let kit = ProviderContext { owner, agent: "/agent".into(), directory: "/directory".into() };
        (kind.is_local)(&settings).then_some(()).ok_or(()).and((kind.build)(&settings, kit).map(drop).map_err(|_| ()))
    };
    assert_eq!(make(&[("command", "ec2")]), Ok(()));
    for wrong in ["", "/bin/sh", "../sh", "..", "a/b", ".hidden"] {
        assert_eq!(make(&[("command", wrong)]), Err(()), "{wrong}");
    }
    assert_eq!(make(&[("command", "ec2"), ("nodes", "some")]), Err(()));
    assert_eq!(make(&[("command", "ec2"), ("address", "127.0.0.1")]), Ok(()));
    assert_eq!(make(&[("command", "ec2"), ("address", "localhost")]), Err(()));
    assert_eq!(make(&[("command", "ec2"), ("address", "127.0.0.1"), ("nodes", "all")]), Err(()));
    let everywhere = Settings { plain: [("nodes".to_owned(), "all".to_owned())].into(), ..Settings::default() };
    assert!(!(kind.is_local)(&everywhere));
}

/// A cloud whose machines are files. They wait in its queue, and stay listed when they have ended. With the `config`
/// `states`, `list` shows their states.
const CLOUD: &str = r#"#!/usr/bin/env python3
import json, pathlib, sys
asked, verb, here = json.load(sys.stdin), sys.argv[1], pathlib.Path(__file__).parent
with open(here / "calls", "a") as calls:
    print(verb, file=calls)
mine = here / (asked["cluster"] + "-" + asked["provider"])
mine.mkdir(exist_ok=True)
def state(machine):
    said = {"id": machine.name, "worker": machine.name, "message": f"queued with {asked['secret']}"}
    return said | ({"phase": "exited", "exit_code": 143} if (machine / "ended").exists() else {"phase": "created"})
machine = mine / asked.get("worker", asked.get("id", ""))
if verb == "create":
    if not asked["bootstrap"]:
        sys.exit("wrong_architecture: no bootstrap script")
    machine.mkdir(exist_ok=True)
if verb in ("stop", "destroy") and machine.exists():
    (machine / "ended").touch()
if verb == "list":
    if asked["config"] == "partly down":
        sys.exit("unreachable: one zone does not answer")
    keys = ["id", "worker"] + (["phase", "exit_code", "message"] if asked["config"] == "states" else [])
    print(json.dumps([{key: value for key, value in state(one).items() if key in keys} for one in mine.iterdir()]))
else:
    print(json.dumps(state(machine) if machine.exists() else None))
"#;

struct Cloud {
    provider: Custom,
    directory: TempDir,
}

impl Cloud {
    fn new(config: &str) -> Self {
        let directory = tempfile::tempdir().expect("a directory can be made");
        install(&directory.path().join("cloud"), CLOUD);
        let provider = Custom { config: config.to_owned(), ..custom("c", directory.path(), "cloud") };
        Self { provider, directory }
    }

    /// The verbs of the calls since the last time.
    fn calls(&self) -> Vec<String> {
        let path = self.directory.path().join("calls");
        let calls = fs::read_to_string(&path).unwrap_or_default();
        fs::write(path, "").unwrap();
        calls.lines().map(str::to_owned).collect()
    }

    /// Machines that wait in the queue, without a call for each.
    fn queue(&self, count: usize) -> Vec<String> {
        let workers: Vec<_> = (0..count).map(|number| format!("w{number}")).collect();
        workers
            .iter()
            .for_each(|worker| fs::create_dir_all(self.directory.path().join("c-farm").join(worker)).unwrap());
        workers
    }
}

/// Runs the suite that users run against their own executables.
fn assert_conforms(provider: &Custom, flags: &[&str]) {
    let mut suite = Command::new(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/providers/conformance"));
    suite.arg(&provider.command).args(["--timeout", "60", "--config", &provider.config]).args(flags);
    let output = suite.env("HODEI_TEST_PROVIDER_SECRET", "private key").output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

#[test]
#[ignore = "needs python3"]
fn the_example_over_ssh_conforms() {
    let machines = Machines::new();
    assert_conforms(&machines.provider, &[]);
    assert_eq!(machines.things(), 0);
}

#[test]
#[ignore = "needs python3"]
fn a_cloud_with_a_queue_conforms() {
    let cloud = Cloud::new("states");
    assert_conforms(&cloud.provider, &["--no-run"]);
}

#[tokio::test]
#[ignore = "needs python3"]
async fn a_hundred_polls_share_a_list() {
    let cloud = Cloud::new("states");
    let (provider, workers) = (&cloud.provider, cloud.queue(100));
    for polled in futures::future::join_all(workers.iter().map(|worker| provider.poll(worker))).await {
        let observed = polled.unwrap().unwrap().observed;
        assert_eq!((observed.phase, observed.message.as_str()), (Phase::Created, "queued with ***"));
    }
    // The first poll does not wait for the others.
    assert_eq!(cloud.calls(), ["list", "list"]);
}

#[tokio::test]
#[ignore = "needs python3"]
async fn of_a_hundred_consoles_only_a_few_are_read_at_a_time() {
    let cloud = Cloud::new("states");
    let workers = cloud.queue(100);
    let polled = futures::future::join_all(workers.iter().map(|worker| cloud.provider.poll_console(worker))).await;
    let read = polled.into_iter().filter_map(Result::unwrap).count();
    assert!((1..=6).contains(&read), "{read}");
    assert_eq!(cloud.calls().len(), read);
}

#[tokio::test]
#[ignore = "needs python3"]
async fn without_states_in_the_list_polls_take_turns() {
    let cloud = Cloud::new("");
    let (provider, workers) = (&cloud.provider, cloud.queue(3));
    provider.list().await.unwrap();
    let begun = std::time::Instant::now();
    let polled = futures::future::join_all(workers.iter().map(|worker| provider.poll(worker))).await;
    assert!(polled.iter().all(|polled| matches!(polled, Ok(Some(_)))), "{polled:?}");
    assert!(begun.elapsed().as_secs() >= 2, "at most one call a second");
    assert_eq!(cloud.calls(), ["list", "status", "status", "status"]);
}

#[tokio::test]
#[ignore = "needs python3"]
async fn a_poll_asks_for_the_status_if_the_list_fails() {
    let cloud = Cloud::new("partly down");
    let polled = cloud.provider.poll(&cloud.queue(1)[0]).await;
    assert_eq!(polled.unwrap().unwrap().observed.phase, Phase::Created);
    assert_eq!(cloud.calls(), ["list", "status"]);
}

#[tokio::test]
#[ignore = "needs python3"]
async fn an_ended_machine_that_stays_listed_is_not_shown_again() {
    let cloud = Cloud::new("");
    let provider = &cloud.provider;
    cloud.queue(2);
    provider.destroy("w0").await.unwrap();
    for _ in 0..2 {
        assert_eq!(provider.list().await.unwrap().into_iter().map(|entry| entry.id).collect::<Vec<_>>(), ["w1"]);
    }
    assert_eq!(provider.status("w0").await, Ok(None));
}

#[tokio::test]
#[ignore = "needs python3"]
async fn a_missing_agent_is_named() {
    let cloud = Cloud::new("");
    let mut worker = spec(&Machines::new(), "w1", "");
    worker.machine = hodei_providers::Machine {
        architecture: "aarch64".to_owned(),
        agent: "/bin/agent".into(),
        ..Default::default()
    };
    let failure = cloud.provider.create(&worker, &quietly).await.unwrap_err();
    let said = "wrong_architecture: cloud create: no bootstrap script; the node has no agent for aarch64: install it as /bin/agent";
    assert_eq!(failure.to_string(), said);
}

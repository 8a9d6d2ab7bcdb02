//! The provider `custom`, with the example over ssh and with executables that fail.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use crate::conformance::{self, AGENT, Bench, Provider, quietly, spec};
use hodei_providers::{
    Failure, FailureKind, Kind, Kit, Owner, Settings, WorkerHealth as _, WorkerLifecycle as _, WorkerSpec,
    custom::Custom,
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
        agent: directory.join("agent"),
        config: "one ci@two".to_owned(),
        secret: Some("private key".into()),
        address: None,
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
async fn workers_on_machines_over_ssh_live_and_end() {
    let machines = Machines::new();
    conformance::workers_live_and_end(&machines).await;
    assert_eq!(machines.things(), 0);
}

#[tokio::test]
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
    assert!(failure.kind == FailureKind::Refused && failure.words.contains("debian:12"), "{failure}");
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
    assert!(missing.words.starts_with("mine list: cannot run /nowhere/mine: No such file"), "{missing}");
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
    let killed = Command::new("kill").arg(pid.trim()).status();
    assert!(killed.is_ok_and(|status| status.success()), "it runs");
}

#[test]
fn users_name_an_executable_and_not_its_place() {
    let kind = Kind::named("custom").expect("it is known");
    let make = |settings: &[(&str, &str)]| {
        let plain = settings.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        let settings = Settings { plain, ..Settings::default() };
        let owner = Owner { cluster: "c".to_owned(), provider: "p".to_owned() };
        let kit = Kit { owner, agent: "/agent".into(), directory: "/directory".into() };
        (kind.is_local)(&settings).then_some(()).ok_or(()).and((kind.make)(&settings, kit).map(drop).map_err(|_| ()))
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

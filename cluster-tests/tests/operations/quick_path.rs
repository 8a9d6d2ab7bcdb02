//! The first steps of a new user.

use std::{fs, time::Duration};

use cluster_tests::{Cli, Cluster, Proc, cli, wait};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn dev_in_one_terminal_and_job_run_in_another() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = Proc::spawn("dev", cli::clean("hodei-node", dir.path()).arg("dev"), dir.path());
    dev.ready(WAIT_TIMEOUT).await;

    // The second terminal needs no server, no identity and no environment.
    let user = Cli::nobody(dir.path());
    // Other users of the machine can read arguments, so these must contain no token.
    let arguments = arguments_of_children(&dev);
    assert_eq!(arguments.len(), 4, "three nodes and an agent: {arguments:?}");
    assert!(arguments.iter().all(|line| !line.contains("hodei1.")), "{arguments:?}");
    let gate = dir.path().join("gate");
    let script = format!("echo 1; echo 2; while [ ! -e {} ]; do sleep 0.02; done; echo 3; exit 7", gate.display());
    let mut run = user.spawn("run", &["job", "run", "--", "bash", "-c", &script]);
    // The lines arrive while the job runs. The job cannot end before the gate opens.
    wait::until_true("the first lines arrive", WAIT_TIMEOUT, || async { run.stdout() == b"1\n2\n" }).await;
    assert!(!run.is_gone());
    fs::write(&gate, "").unwrap();
    let status = run.exit(WAIT_TIMEOUT).await;
    assert_eq!((cli::exit_code(status), run.stdout_text().as_str()), (7, "1\n2\n3\n"));

    // One of three nodes may die.
    kill(children(&dev)[0], Signal::SIGKILL).unwrap();
    wait::until_true("it says so", WAIT_TIMEOUT, || async {
        dev.stderr_text().contains("The other processes keep running.")
    })
    .await;
    user.run(&["job", "run", "--", "true"]).await.expect(0);

    // Ctrl-C ends the cluster and removes the default settings from the user's home.
    dev.signal(Signal::SIGINT);
    assert!(dev.exit(WAIT_TIMEOUT).await.success(), "{}", dev.stderr_text());
    user.run(&["job", "list"]).await.expect(2);
}

#[tokio::test]
#[ignore = "needs root"]
async fn dev_runs_a_job_as_another_user() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = Proc::spawn("dev", cli::clean("hodei-node", dir.path()).args(["dev", "--nodes", "1"]), dir.path());
    dev.ready(WAIT_TIMEOUT).await;
    let whose = Cli::nobody(dir.path()).run(&["job", "run", "--user", "nobody", "--", "id", "-un"]).await;
    dev.signal(Signal::SIGINT);
    dev.exit(WAIT_TIMEOUT).await;
    assert_eq!(whose.expect(0).text(), "nobody");
}

/// An allocator may disable transparent huge pages for its process, and all descendants inherit that.
#[tokio::test]
async fn jobs_below_a_node_keep_huge_pages() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = Proc::spawn("dev", cli::clean("hodei-node", dir.path()).args(["dev", "--nodes", "1"]), dir.path());
    dev.ready(WAIT_TIMEOUT).await;

    let of_job = Cli::nobody(dir.path()).run(&["job", "run", "--", "cat", "/proc/self/status"]).await;
    dev.signal(Signal::SIGINT);
    dev.exit(WAIT_TIMEOUT).await;

    let setting = |status: &str| status.lines().find(|line| line.starts_with("THP_enabled:")).unwrap().to_owned();
    let own = fs::read_to_string("/proc/self/status").unwrap();
    assert_eq!(setting(&of_job.expect(0).text()), setting(&own));
}

fn arguments_of_children(process: &Proc) -> Vec<String> {
    let of = |child| fs::read_to_string(format!("/proc/{child}/cmdline")).expect("a child has arguments");
    children(process).into_iter().map(of).collect()
}

/// The child processes in the order of their start: nodes, then agents.
fn children(process: &Proc) -> Vec<Pid> {
    let pid = process.pid();
    let children =
        fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).expect("the children of a process can be read");
    children.split_whitespace().map(|pid| Pid::from_raw(pid.parse().expect("a process id"))).collect()
}

#[tokio::test]
async fn dev_takes_over_from_one_that_was_killed_but_not_from_one_that_lives() {
    let dir = tempfile::tempdir().unwrap();
    // A killed `dev` leaves its directory behind, here below the test's directory.
    let start = |name| {
        let mut dev = cli::clean("hodei-node", dir.path());
        Proc::spawn(name, dev.args(["dev", "--nodes", "1"]).env("TMPDIR", dir.path()), dir.path())
    };
    let user = Cli::nobody(dir.path());
    let default = dir.path().join("home/.config/hodei/client.toml");
    let mut killed = start("killed");
    killed.ready(WAIT_TIMEOUT).await;
    let first = fs::read_to_string(&default).unwrap();
    let mut other = start("other");
    other.ready(WAIT_TIMEOUT).await;
    assert_eq!(fs::read_to_string(&default).unwrap(), first);
    other.signal(Signal::SIGINT);
    other.exit(WAIT_TIMEOUT).await;

    killed.signal(Signal::SIGKILL);
    killed.exit(WAIT_TIMEOUT).await;
    let left = fs::read_dir(dir.path()).unwrap().map(|entry| entry.unwrap().path());
    let left: Vec<_> = left.filter(|path| path.join("dev.lock").exists()).collect();
    assert_eq!(left.len(), 1);
    let lock = fs::File::open(left[0].join("dev.lock")).unwrap();
    wait::until_true("the processes of the killed `dev` are gone, too", WAIT_TIMEOUT, || async {
        lock.try_lock().is_ok()
    })
    .await;
    lock.unlock().unwrap();
    let mut next = start("next");
    next.ready(WAIT_TIMEOUT).await;
    assert_ne!(fs::read_to_string(&default).unwrap(), first);
    assert!(!left[0].exists(), "the next `dev` removes the files of the killed one");
    user.run(&["job", "list"]).await.expect(0);
    // Without its only node, `dev` ends.
    kill(children(&next)[0], Signal::SIGKILL).unwrap();
    assert_eq!(cli::exit_code(next.exit(WAIT_TIMEOUT).await), 1, "{}", next.stderr_text());
}

#[tokio::test]
async fn job_run_ends_as_the_job_does() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[1], &[]).await;
    let cli = cluster.cli();
    let not_executable = cluster.dir().join("plain.txt");
    fs::write(&not_executable, "no program").unwrap();

    let cases: [(&[&str], i32); 6] = [
        (&["true"], 0),
        (&["bash", "-c", "exit 7"], 7),
        (&["bash", "-c", "kill -KILL $$"], 137),
        (&["bash", "-c", "kill -TERM $$"], 143),
        (&["no-such-command-anywhere"], 127),
        (&[not_executable.to_str().unwrap()], 126),
    ];
    for (command, code) in cases {
        let output = cli.run(&[&["job", "run", "--"], command].concat()).await;
        assert_eq!(output.code, code, "{command:?}: {}", output.stderr);
        assert!(output.stdout.is_empty(), "{command:?} printed {:?}", output.text());
    }

    // If the output cannot be written, the command fails, but the job continues.
    let mut run = cli.command(&["job", "run", "--name", "shown", "--", "sh", "-c", "echo; sleep 1000"]);
    let full = fs::OpenOptions::new().write(true).open("/dev/full").unwrap();
    let output = tokio::task::spawn_blocking(move || run.stdout(full).output().unwrap()).await.unwrap();
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        output.status.code() == Some(1) && said.contains("keeps running") && said.contains("cannot write"),
        "{said}"
    );
    cluster.wait_state("shown", "Running").await;
}

#[tokio::test]
async fn a_job_runs_in_a_clean_environment() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let output = cluster.cli().run(&["job", "run", "--env", "COLOUR=red", "--", "env"]).await.expect(0);
    let mut names: Vec<_> = output.text().lines().filter_map(|l| Some(l.split_once('=')?.0.to_owned())).collect();
    names.sort();
    let of_hodei = [
        "HODEI_ATTEMPT",
        "HODEI_CPUS",
        "HODEI_DECLINE",
        "HODEI_FENCE",
        "HODEI_JOB_DIR",
        "HODEI_JOB_ID",
        "HODEI_PROGRESS",
        "HODEI_VALUES",
        "HODEI_WORKER_ID",
    ];
    let of_logins = ["HOME", "LANG", "LOGNAME", "PATH", "SHELL", "TMPDIR", "USER"];
    assert_eq!(names, [&["COLOUR"][..], &of_hodei, &of_logins].concat());
    assert!(output.text().contains("COLOUR=red") && output.text().contains("HODEI_ATTEMPT=1"));
}

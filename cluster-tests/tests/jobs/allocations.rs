//! `salloc`, and `srun` outside a job.

use std::{fs, process::Command, time::Duration};

use cluster_tests::{
    Cluster, Proc,
    terminal::{Terminal, piped},
    wait,
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    process::Child,
    time::timeout,
};

/// Shorter than the grace period of a batch job, so a shell that outlives its SIGTERM fails a test.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// A task that says when it runs, and exits once the file `release` exists.
const WAITING_TASK: &str = "echo up; until [ -e release ]; do sleep 0.1; done";

async fn two_machines() -> Cluster {
    let mut cluster = Cluster::one().await;
    for _ in 0..2 {
        cluster.agent(&[0], &["--cpus", "4"]).await;
    }
    cluster
}

/// A client at a terminal, whose job runs `sh`.
struct Shell {
    terminal: Terminal,
    client: Child,
}

impl Shell {
    async fn start(cluster: &Cluster, line: &str) -> Self {
        let profile = cluster.dir().join("profile");
        fs::write(&profile, "PS1='ready> '").unwrap();
        let mut command = cluster.cli().command(&Vec::from_iter(line.split(' ')));
        command.env("SHELL", "/bin/sh").env("ENV", profile);

        let mut terminal = Terminal::open();
        terminal.resize(24, 80);
        let client = terminal.run(command);
        terminal.until("ready> ").await;
        Self { terminal, client }
    }

    async fn expect(&mut self, keys: &str, shown: &str) {
        self.terminal.press(keys).await;
        self.terminal.until(shown).await;
    }

    /// Suspends, resumes and interrupts a program, and resizes the window.
    async fn check_job_control(&mut self, rows: u16) {
        self.expect("sh -c 'echo $((6 * 7))up; exec tr a-z A-Z'\r", "42up").await;
        self.expect("\x1a", "Stopped").await;
        self.expect("fg\rresumed\r", "RESUMED").await;
        self.expect("\x03", "ready> ").await;
        self.expect("echo code $?\r", "code 130").await;

        self.terminal.resize(rows, 99);
        kill(Pid::from_raw(self.client.id().unwrap().cast_signed()), Signal::SIGWINCH).unwrap();
        self.expect(&format!("until stty size | grep '{rows}.99'; do sleep 0.1; done\r"), &format!("{rows} 99")).await;
    }

    /// Closes the terminal.
    async fn hang_up(mut self) {
        drop(self.terminal);
        let status = timeout(EXIT_TIMEOUT, self.client.wait()).await.expect("the client exits").unwrap();
        assert!(!status.success());
    }

    async fn exit_code(mut self) -> Option<i32> {
        timeout(EXIT_TIMEOUT, self.client.wait()).await.expect("the client exits").unwrap().code()
    }
}

#[tokio::test]
async fn the_shell_of_salloc_starts_steps_and_survives_a_hangup() {
    let cluster = two_machines().await;
    let mut shell = Shell::start(&cluster, "slurm salloc -N2").await;
    shell.check_job_control(30).await;
    shell.expect("srun printenv SLURM_NODEID | sort | xargs\r", "0 1\r\nready> ").await;
    shell.expect("srun sleep 1 & wait $!; echo background $?\r", "background 0").await;
    shell.expect("srun -n1 sh -c 'echo $((6 * 7))up; exec sleep 999'\r", "42up").await;
    shell.expect("\x03", "ready> ").await;

    shell.expect("srun -N1 --relative=1 --pty sh; echo step $?\r", "ready> ").await;
    shell.expect("echo rank $HODEI_RANK\r", "rank 1").await;
    shell.check_job_control(31).await;
    shell.expect("sleep 999 & exit 5\r", "step 5").await;
    shell.expect("salloc\r", "not available").await;

    shell.hang_up().await;
    let mut shell = Shell::start(&cluster, "job attach last").await;
    shell.terminal.press("exit 0\r").await;
    assert_eq!(shell.exit_code().await, Some(0), "the refused salloc does not fail the job");
}

#[tokio::test]
async fn the_shell_of_srun_has_an_allocation_and_ends_with_its_job() {
    let cluster = two_machines().await;
    for shape in ["-n1", "-N2"] {
        let mut shell = Shell::start(&cluster, &format!("slurm srun {shape} --pty sh")).await;
        shell.check_job_control(30).await;
        let line = "test $(srun -n1 --overlap printenv SLURM_JOB_ID) = $SLURM_JOB_ID; echo same $?\r";
        shell.expect(line, "same 0").await;

        cluster.cli().ok(&["job", "cancel", "last"]).await;
        assert_eq!(shell.exit_code().await, Some(130), "{shape}");
    }
}

#[tokio::test]
async fn a_single_task_keeps_its_streams_and_exit_status() {
    let cluster = two_machines().await;
    let cli = cluster.cli();
    let script = r#"cat; echo "[$SLURM_NODELIST]" >&2; exit 213"#;
    let output = cli.run_with_input(&["slurm", "srun", "sh", "-c", script], Some("input")).await.expect(213);
    assert_eq!(output.stdout, b"input");
    assert!(output.stderr.ends_with("[]\n"), "{}", output.stderr);

    cli.run(&["slurm", "srun", "no-such-program"]).await.expect(127);
    cli.run(&["slurm", "srun", "sh", "-c", "kill -USR1 $$"]).await.expect(138);
    assert_eq!(cluster.job("last").await["reason"]["kind"], "signaled");
}

#[tokio::test]
async fn a_nested_srun_is_a_step_unless_a_single_task_calls_it() {
    let cluster = two_machines().await;
    let cli = cluster.cli();
    let compare = |srun: &str| format!("echo $(($({srun} -n1 printenv SLURM_JOB_ID) == SLURM_JOB_ID))");
    assert_eq!(cli.ok(&["slurm", "srun", "-n2", "sh", "-c", &compare("srun")]).await, "1\n1");

    // The debug form of a command is a shell line, with the variables that name the cluster and the identity.
    let client = format!("{:?}", cli.command(&["slurm", "srun"]));
    let output = cli.run(&["slurm", "srun", "sh", "-c", &compare(&client)]).await.expect(0);
    assert_eq!(output.text(), "0");
    assert!(output.stderr.contains("submitting a new job"), "{}", output.stderr);
}

#[tokio::test]
async fn input_reaches_a_job_on_several_machines() {
    let cluster = two_machines().await;
    let cli = cluster.cli();
    let tasks = cli.run_with_input(&["slurm", "srun", "-N2", "cat"], Some("line\n")).await;
    assert_eq!(tasks.expect(0).text(), "line\nline");
    let once = cli.run_with_input(&["slurm", "salloc", "-N2", "sh"], Some("echo $SLURM_NNODES; exit 3\n")).await;
    assert_eq!(once.expect(3).text(), "2");
}

#[tokio::test]
async fn a_step_from_outside_has_the_callers_directory_and_variables() {
    let cluster = two_machines().await;
    let with = |name: &str| cluster.cli().env(&[(name.into(), "set".into())]);
    let granted = with("EARLY").run(&["slurm", "salloc", "-N2", "-n4", "-D/", "--no-shell"]).await.expect(0);
    let number = granted.stderr.split_whitespace().next_back().unwrap();
    let jobid = format!("--jobid={number}");

    let cli = with("LATE");
    let script = "echo $SLURM_JOB_ID [$EARLY] [$LATE] $(pwd -P); exit 7";
    let line = format!("{number} [] [set] {}", cluster.dir().canonicalize().unwrap().display());
    let step = cli.run(&["slurm", "srun", &jobid, "sh", "-c", script]).await.expect(7);
    assert_eq!(step.text(), format!("{line}\n{line}"));
    assert_eq!(cli.ok(&["job", "exec", number, "--", "printenv", "HODEI_RANK"]).await, "0");

    // A hangup ends the step, which frees its cores for the next one.
    let mut shell = Shell::start(&cluster, &format!("slurm srun {jobid} --pty sh")).await;
    shell.check_job_control(30).await;
    shell.hang_up().await;
    cli.ok(&["slurm", "srun", &jobid, "-n4", "true"]).await;

    let held = cli.ok(&["sbatch", "--parsable", "--hold", "--wrap", "true"]).await;
    cli.ok(&["slurm", "scancel", number]).await;
    cluster.wait_state(number, "Cancelled").await;
    for (id, problem) in [(held.as_str(), "pending"), (number, "Invalid job id"), ("7", "Invalid job id")] {
        let output = cli.run(&["slurm", "srun", "--jobid", id, "true"]).await.expect(1);
        assert!(output.stderr.contains(problem), "{id}: {}", output.stderr);
    }
}

async fn until_up(client: &Proc) {
    wait::until_true("the task runs", WAIT_TIMEOUT, async || client.stdout_text().contains("up")).await;
}

/// Starts an allocation without a shell, and returns the option that names it.
async fn allocate(cluster: &Cluster) -> String {
    let granted = cluster.cli().run(&["slurm", "salloc", "--no-shell"]).await.expect(0);
    format!("--jobid={}", granted.stderr.split_whitespace().next_back().unwrap())
}

#[tokio::test]
async fn closing_the_terminal_of_srun_cancels_its_job() {
    let cluster = two_machines().await;
    for shape in ["-n1", "-N2"] {
        Shell::start(&cluster, &format!("slurm srun {shape} --pty sh")).await.hang_up().await;
        cluster.wait_state("last", "Cancelled").await;
    }
}

#[tokio::test]
async fn a_job_ends_with_its_srun_whatever_kills_that() {
    let cluster = two_machines().await;
    for (signal, shape) in [(Signal::SIGHUP, "-n1"), (Signal::SIGHUP, "-N2"), (Signal::SIGKILL, "-n2")] {
        let client = cluster.cli().spawn(&format!("srun{shape}"), &["slurm", "srun", shape, "sh", "-c", WAITING_TASK]);
        until_up(&client).await;

        client.signal(signal);
        cluster.wait_state("last", "Cancelled").await;
    }
}

#[tokio::test]
async fn a_hangup_cancels_a_job_that_still_waits() {
    let cluster = two_machines().await;
    for (name, line) in [("a", "srun -H -Ja true"), ("b", "salloc -H -Jb true"), ("c", "salloc -H -Jc --no-shell")] {
        let client = cluster.cli().spawn(name, &Vec::from_iter(["slurm"].into_iter().chain(line.split(' '))));
        let is_listed = async || cluster.cli().ok(&["slurm", "squeue", "-h", "-o%j"]).await == name;
        wait::until_true("the job waits", WAIT_TIMEOUT, is_listed).await;

        client.signal(Signal::SIGHUP);
        cluster.wait_state("last", "Cancelled").await;
    }
}

#[tokio::test]
async fn a_job_outlives_nohup_a_user_signal_and_lost_output() {
    let cluster = two_machines().await;
    let task = format!("echo lost; exec >&2; {WAITING_TASK}");
    // The debug form of a command is a shell line, with the variables that name the cluster and the identity.
    let srun = format!("{:?}", cluster.cli().command(&["slurm", "srun", "sh", "-c", &task]));
    let line = format!("trap '' HUP; {} > /dev/full", srun.replacen("&& ", "&& exec env ", 1));
    let mut client = Proc::spawn("srun", Command::new("sh").args(["-c", &line]), cluster.dir());
    wait::until_true("the output is lost", WAIT_TIMEOUT, async || client.stderr_text().contains("cannot write")).await;

    client.signal(Signal::SIGHUP);
    client.signal(Signal::SIGUSR1);
    wait::until_true("srun has survived", WAIT_TIMEOUT, async || client.stderr_text().contains("SIGUSR1")).await;

    fs::write(cluster.dir().join("release"), "").unwrap();
    assert_eq!(client.exit(EXIT_TIMEOUT).await.code(), Some(1), "lost output is a failure");
    assert_eq!(cluster.job("last").await["state"], "Succeeded");
}

#[tokio::test]
async fn the_job_of_srun_stays_with_whoever_has_taken_its_terminal() {
    let cluster = two_machines().await;
    let mut detached = Shell::start(&cluster, "slurm srun --pty sh").await;
    detached.expect("echo $((6 * 7))up\r", "42up\r\nready> ").await;
    detached.terminal.press("~d").await;
    assert_eq!(detached.exit_code().await, Some(0));
    let first = cluster.job("last").await["id"].as_str().unwrap().to_owned();

    let mut displaced = Shell::start(&cluster, "slurm srun --pty sh").await;
    displaced.expect("echo $((6 * 7))up\r", "42up").await;
    let mut guest = Shell::start(&cluster, "job attach last").await;
    guest.expect("echo $((6 * 8))up\r", "48up").await;
    displaced.terminal.until("48up").await;
    kill(Pid::from_raw(displaced.client.id().unwrap().cast_signed()), Signal::SIGHUP).unwrap();
    assert_eq!(displaced.exit_code().await, Some(129));

    guest.terminal.press("exit 3\r").await;
    assert_eq!(guest.exit_code().await, Some(3));
    assert_eq!(cluster.job(&first).await["state"], "Running");
}

#[tokio::test]
async fn salloc_warns_if_its_job_has_no_time_limit() {
    let cluster = two_machines().await;
    let cli = cluster.cli();
    let warns = async |option: &str| {
        let output = cli.run(&["slurm", "salloc", option, "true"]).await.expect(0);
        output.stderr.contains("no time limit")
    };
    assert!(warns("-N1").await);
    assert!(warns("-N2").await);
    assert!(!warns("--time=5").await);
    assert!(!warns("--quiet").await);

    cli.ok(&["limit", "put", "user:*", "--default-timeout", "1h"]).await;
    assert!(!warns("-N1").await);
    assert!(!warns("-N2").await);
}

#[tokio::test]
async fn a_step_from_outside_outlives_its_connections() {
    const LINES_PER_ROUND: u32 = 20_000;
    let mut cluster = Cluster::one().await;
    let agent = cluster.agent(&[0], &["--cpus", "4"]).await;
    let jobid = allocate(&cluster).await;
    let mut shell = Shell::start(&cluster, &format!("slurm srun {jobid} --overlap --pty sh")).await;
    let mut client = piped(cluster.cli().command(&["slurm", "srun", &jobid, "sh", "-c", "cat; exit 7"]));
    let mut input = client.stdin.take().unwrap();
    let mut lines = BufReader::new(client.stdout.take().unwrap()).lines();

    // Each fault comes while a part of the round's lines is still on its way.
    for round in 0..2 {
        let numbers = round * LINES_PER_ROUND..(round + 1) * LINES_PER_ROUND;
        let text: String = numbers.clone().map(|number| number.to_string() + "\n").collect();
        let reading = async {
            for number in numbers.clone() {
                let line = timeout(WAIT_TIMEOUT, lines.next_line()).await.expect("the step continues").unwrap();
                assert_eq!(line, Some(number.to_string()));
                if number == numbers.start && round == 0 {
                    cluster.nodes[0].kill();
                    cluster.nodes[0].restart().await;
                } else if number == numbers.start {
                    cluster.agents[agent].kill();
                    cluster.start_agent(agent).await;
                }
            }
        };
        let (written, ()) = tokio::join!(input.write_all(text.as_bytes()), reading);
        written.unwrap();
        shell.expect("echo $((6 * 7))up\r", "42up").await;
    }

    drop(input);
    assert_eq!(timeout(WAIT_TIMEOUT, lines.next_line()).await.unwrap().unwrap(), None);
    assert_eq!(client.wait().await.unwrap().code(), Some(7));
}

#[tokio::test]
async fn a_step_from_outside_ends_with_its_srun_or_its_job() {
    let cluster = two_machines().await;
    let cli = cluster.cli();
    let jobid = allocate(&cluster).await;
    let step = ["slurm", "srun", &jobid, "sh", "-c", WAITING_TASK];

    // The second step needs the core of the first.
    let killed = cli.spawn("killed", &step);
    until_up(&killed).await;
    killed.signal(Signal::SIGKILL);
    let mut client = cli.spawn("cancelled", &step);
    until_up(&client).await;

    cli.ok(&["job", "cancel", "last"]).await;
    assert!(!client.exit(EXIT_TIMEOUT).await.success());
    wait::until_true("nothing of the job is left", EXIT_TIMEOUT, async || cluster.job_processes().is_empty()).await;
}

//! Interactive jobs.

use std::time::Duration;

use cluster_tests::{
    Cluster,
    terminal::{Terminal, piped},
    wait,
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    time::timeout,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

#[tokio::test]
async fn each_byte_of_input_arrives_once_although_the_gateway_and_the_agent_are_killed() {
    let mut cluster = Cluster::start(3).await;
    let agent = cluster.agent(&[0, 1, 2], &[]).await;
    let command = cluster.cli().command(&["job", "run", "-i", "--", "cat"]);
    let mut client = piped(command);
    let (mut to_job, mut from_job) = (client.stdin.take().unwrap(), BufReader::new(client.stdout.take().unwrap()));
    for (round, text) in ["one\n", "two\n", "three\n"].into_iter().enumerate() {
        match round {
            1 => {
                let worker = cluster.agents[agent].worker.clone();
                let worker = cluster.wait_worker(&worker, |worker| !worker["gateway"].is_null()).await;
                let gateway = cluster.index_of(&cluster.wait_status(0).await, &worker["gateway"]).unwrap();
                cluster.nodes[gateway].kill();
            }
            2 => {
                cluster.agents[agent].kill();
                cluster.agents[agent].start();
            }
            _ => {}
        }
        to_job.write_all(text.as_bytes()).await.unwrap();
        let mut line = String::new();
        timeout(WAIT_TIMEOUT, from_job.read_line(&mut line)).await.expect("the line comes back").unwrap();
        assert_eq!(line, text);
    }
    drop(to_job);
    assert!(timeout(WAIT_TIMEOUT, client.wait()).await.expect("the job ends").unwrap().success());
    assert_eq!(from_job.read_u8().await.ok(), None, "nothing comes twice");
}

#[tokio::test]
async fn piped_input_continues_after_a_long_outage() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let mut client = piped(cluster.cli().command(&["job", "run", "-i", "--", "cat"]));
    let (mut to_job, mut from_job) = (client.stdin.take().unwrap(), client.stdout.take().unwrap());
    to_job.write_all(b"\n").await.unwrap();
    timeout(WAIT_TIMEOUT, from_job.read_u8()).await.expect("the line comes back").unwrap();

    // The job waits 30 seconds for a client that has gone.
    cluster.nodes[0].kill();
    tokio::time::sleep(Duration::from_secs(35)).await;
    cluster.nodes[0].start(&["run"]).await;

    drop(to_job);
    assert!(timeout(WAIT_TIMEOUT, client.wait()).await.expect("the job ends").unwrap().success());
}

#[tokio::test]
async fn a_shell_stays_when_its_client_leaves_and_another_one_attaches() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let mut terminal = Terminal::open();
    let run = ["job", "run", "-it", "--env", "PS1=ready$ ", "--", "sh"];
    let mut first = terminal.run(cluster.cli().command(&run));
    terminal.until("ready$ ").await;
    terminal.press("X=4; echo $((X + 1))1\r").await;
    terminal.until("\n51").await;
    terminal.press("\r~d").await;
    assert!(timeout(WAIT_TIMEOUT, first.wait()).await.expect("it leaves").unwrap().success());

    let mut second = terminal.run(cluster.cli().command(&["job", "attach", "last"]));
    terminal.until("ready$ ").await;
    terminal.press("echo $((X + 2))2; exit $X\r").await;
    terminal.until("\n62").await;
    let status = timeout(WAIT_TIMEOUT, second.wait()).await.expect("the shell ends").unwrap();
    assert_eq!(status.code(), Some(4));
}

#[tokio::test]
async fn half_an_input_never_looks_whole() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let whole = cluster.dir().join("whole");
    // The reader is not the main process, and does not end when it is told to.
    let script = format!("trap '' HUP; cat | (cat; : > {})", whole.display());
    for verb in [["job", "run", "-i"].as_slice(), &["job", "exec", "-i", "last"]] {
        let mut client = piped(cluster.cli().command(&[verb, &["--", "sh", "-c", &script]].concat()));
        client.stdin.as_mut().unwrap().write_all(b"half\n").await.unwrap();
        timeout(WAIT_TIMEOUT, client.stdout.as_mut().unwrap().read_u8()).await.expect("the line comes back").unwrap();
        client.kill().await.unwrap();
    }
    cluster.cli().run(&["job", "wait", "last"]).await.expect(125);
    assert!(!whole.exists());
}

#[tokio::test]
async fn a_failed_job_stays_until_somebody_has_looked_into_it() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let run = ["job", "run", "--keep-on-failure", "10m", "--", "sh", "-c", "echo 7 > made; exit 3"];
    let mut client = cluster.cli().spawn("kept", &run);
    wait::until_true("the job stays", WAIT_TIMEOUT, async || client.stderr_text().contains("stays for 10 min")).await;
    assert_eq!(cluster.cli().ok(&["job", "exec", "last", "--", "cat", "made"]).await, "7");
    assert_eq!(cluster.job("last").await["state"], "Running");
    cluster.cli().ok(&["job", "cancel", "last"]).await;
    assert_eq!(client.exit(WAIT_TIMEOUT).await.code(), Some(3));
    assert_eq!(cluster.job("last").await["state"], "Failed");
    cluster.cli().run(&["job", "run", "--keep-on-failure", "10m", "--", "true"]).await.expect(0);
}

#[tokio::test]
async fn a_job_with_input_has_an_empty_directory_and_ends_as_its_program() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    for (signal, code) in [("SEGV", 139), ("PIPE", 141)] {
        let script = format!("ls -A; kill -{signal} $$");
        assert_eq!(cluster.cli().run(&["job", "run", "-i", "--", "sh", "-c", &script]).await.expect(code).text(), "");
    }
}

#[tokio::test]
async fn the_modes_of_a_terminal_go_with_its_window_and_a_cancelled_shell_is_hung_up() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let mut terminal = Terminal::open();
    let mut first = terminal.run(cluster.cli().command(&["job", "run", "-it", "--env", "PS1=ready$ ", "--", "sh"]));
    terminal.until("ready$ ").await;
    terminal.press("printf '\\033[?1049h'; seq 99; stty -a | grep -o ' iutf[8]'\r").await;
    terminal.until(" iutf8").await;
    terminal.press("~d").await;
    terminal.until("\x1b[?1049l").await;
    assert!(timeout(WAIT_TIMEOUT, first.wait()).await.expect("it leaves").unwrap().success());

    let mut second = terminal.run(cluster.cli().command(&["job", "attach", "last"]));
    terminal.until("\x1b[?1049h").await;
    terminal.press("\r~.").await;
    assert_eq!(timeout(WAIT_TIMEOUT, second.wait()).await.expect("the shell ends").unwrap().code(), Some(130));
    assert_eq!(cluster.job("last").await["reason"]["signal"], 1);
}

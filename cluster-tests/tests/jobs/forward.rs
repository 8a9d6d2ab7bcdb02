//! `job forward`: connections to the ports of running jobs.

use std::{io::ErrorKind, time::Duration};

use cluster_tests::{Cluster, proc::Proc, terminal::piped, wait};
use futures::future::join_all;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const SERVER: &str = include_str!("../../system/jobs/interactive/server.py");

/// Starts a job whose server listens on this host, in a process that has left its parent. Returns the job and the port.
async fn serve(cluster: &Cluster, host: &str, port: &str) -> (String, String) {
    let script = r#"(setsid python3 -c "$0" "$1" "$2" &); exec sleep 600"#;
    let job = cluster.submit(&[], &["sh", "-c", script, SERVER, host, port]).await;
    let log = async || cluster.cli().ok(&["job", "logs", &job]).await;
    wait::until_true("the job listens", WAIT_TIMEOUT, async || !log().await.is_empty()).await;
    let port = log().await;
    (job, port)
}

/// Returns the command and its local address.
async fn forward(cluster: &Cluster, node: usize, job: &str, port: &str) -> (Proc, String) {
    let command = cluster.cli_at(node).spawn(job, &["job", "forward", job, &format!("0:{port}")]);
    wait::until_true("it listens", WAIT_TIMEOUT, async || command.stdout_text().ends_with('\n')).await;
    let address = command.stdout_text().split(' ').nth(1).unwrap().to_owned();
    (command, address)
}

async fn connect(address: &str, request: &str) -> TcpStream {
    let mut stream = TcpStream::connect(address).await.unwrap();
    stream.write_all(format!("{request}\n").as_bytes()).await.unwrap();
    stream
}

async fn rest(stream: &mut TcpStream) -> Result<Vec<u8>, ErrorKind> {
    let mut bytes = Vec::new();
    let read = timeout(WAIT_TIMEOUT, stream.read_to_end(&mut bytes)).await.expect("the connection ends");
    read.map(|_| bytes).map_err(|error| error.kind())
}

/// The server closes only after this side's half-close.
async fn expect_echo(address: &str, seed: usize, len: usize) {
    let sent: Vec<u8> = (0..len).map(|index| ((index + seed) % 251) as u8).collect();
    let mut stream = connect(address, "echo").await;
    let (mut reader, mut writer) = stream.split();
    let sending = async {
        writer.write_all(&sent).await?;
        writer.shutdown().await
    };
    let mut received = Vec::new();
    let both = async { tokio::try_join!(sending, reader.read_to_end(&mut received)) };
    timeout(WAIT_TIMEOUT, both).await.expect("the echo ends").unwrap();
    assert!(received == sent);
}

#[tokio::test]
#[ignore = "needs python3"]
async fn connections_are_independent_and_each_direction_ends_by_itself() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0], &[]).await;
    let (job, port) = serve(&cluster, "127.0.0.1", "0").await;
    let (mut command, address) = forward(&cluster, 1, &job, &port).await;

    // Together, they exceed the window of a connection in each direction.
    let mut stalled = Vec::new();
    for _ in 0..6 {
        stalled.push(connect(&address, "flood").await);
        let mut unread = connect(&address, "stall").await;
        while timeout(Duration::from_millis(500), unread.write_all(&[0; 1 << 16])).await.is_ok() {}
        stalled.push(unread);
    }
    join_all((0..50).map(|seed| expect_echo(&address, seed, 100_000))).await;
    drop(stalled);
    expect_echo(&address, 0, 20 << 20).await;

    let mut half_closed = connect(&address, "close-first").await;
    assert_eq!(rest(&mut half_closed).await, Ok(Vec::new()));
    half_closed.write_all(b"still read").await.unwrap();
    drop(half_closed);
    let has_arrived = async || cluster.cli().ok(&["job", "logs", &job]).await.contains("still read");
    wait::until_true("the job has the rest", WAIT_TIMEOUT, has_arrived).await;
    assert_eq!(rest(&mut connect(&address, "reset").await).await, Err(ErrorKind::ConnectionReset));

    cluster.cli().ok(&["job", "cancel", &job]).await;
    assert!(command.exit(WAIT_TIMEOUT).await.success());
}

#[tokio::test]
#[ignore = "needs python3"]
async fn only_the_ports_of_this_job_are_reached() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &["--capacity", "3"]).await;
    let (ipv4, port) = serve(&cluster, "127.0.0.1", "0").await;
    let (ipv6, _) = serve(&cluster, "::1", &port).await;
    let (any, other_port) = serve(&cluster, "::", "0").await;
    let cli = cluster.cli();
    let stdio = async |job: &str, port: &str, input: &str| {
        cli.run_with_input(&["job", "forward", "--stdio", job, port], Some(input)).await
    };
    for (job, port) in [(&ipv4, &port), (&ipv6, &port), (&any, &other_port)] {
        stdio(job, port, &format!("close-first\nfor {job}")).await.expect(0);
        let has_arrived = async || cli.ok(&["job", "logs", job]).await.ends_with(&format!("for {job}"));
        wait::until_true("this job has the bytes", WAIT_TIMEOUT, has_arrived).await;
    }
    let refused = stdio(&any, &port, "").await.expect(1);
    assert!(refused.stderr.contains(&format!("does not listen on port {port}")), "{}", refused.stderr);
    let (command, address) = forward(&cluster, 0, &any, &port).await;
    assert_eq!(rest(&mut connect(&address, "echo").await).await, Err(ErrorKind::ConnectionReset));
    assert!(command.stderr_text().contains("does not listen"));

    let mut client = piped(cli.command(&["job", "forward", "--stdio", &ipv4, &port]));
    client.stdin.as_mut().unwrap().write_all(b"close-first\n").await.unwrap();
    let mut stdout = client.stdout.take().unwrap();
    timeout(WAIT_TIMEOUT, stdout.read_to_end(&mut Vec::new())).await.expect("stdout ends before stdin").unwrap();
}

#[tokio::test]
async fn a_refusal_comes_before_the_first_connection() {
    let mut cluster = Cluster::one().await;
    let job = cluster.submit(&[], &["sleep", "600"]).await;
    let waiting = cluster.cli().run(&["job", "forward", &job, "0:80"]).await.expect(1);
    assert!(waiting.stderr.contains("is not running"), "{}", waiting.stderr);
    cluster.agent(&[0], &["--no-exec"]).await;
    cluster.wait_state(&job, "Running").await;
    let refused = cluster.cli().run(&["job", "forward", &job, "0:80"]).await.expect(1);
    assert!(refused.stderr.contains("does not permit"), "{}", refused.stderr);
}

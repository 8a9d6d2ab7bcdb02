//! The HTTP API of a cluster of real processes, as a browser uses it through `hodei-node ui`.

use std::time::Duration;

use cluster_tests::{Cli, Cluster, Proc, wait};
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    net::TcpStream,
};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
const LINES: u64 = 60;

/// A running `hodei-node ui`: its address and its key.
pub struct Ui {
    address: String,
    key: String,
    _process: Proc,
}

impl Ui {
    async fn start(cluster: &Cluster) -> Self {
        Self::of(cluster, "ui", &cluster.cli()).await
    }

    pub async fn of(cluster: &Cluster, name: &str, user: &Cli) -> Self {
        let process = Proc::spawn(name, &mut user.command(&["ui", "--no-open"]), cluster.dir());
        let url = wait::until("the address is printed", WAIT_TIMEOUT, || {
            let text = process.stdout_text();
            async move { text.lines().next().map(ToOwned::to_owned) }
        })
        .await;
        let (address, key) = url.strip_prefix("http://").unwrap().split_once("/#key=").unwrap();
        Self { address: address.to_owned(), key: key.to_owned(), _process: process }
    }

    /// Requests a path and returns the lines of the answer. HTTP/1.0 has no chunks, so the lines arrive as the server
    /// sends them.
    async fn get(&self, path: &str, more: &str) -> std::io::Result<Lines<BufReader<TcpStream>>> {
        Ok(self.request("GET", path, more, "").await?.lines())
    }

    pub async fn request(
        &self,
        method: &str,
        path: &str,
        more: &str,
        body: &str,
    ) -> std::io::Result<BufReader<TcpStream>> {
        let mut stream = TcpStream::connect(&self.address).await?;
        let (address, key, length) = (&self.address, &self.key, body.len());
        let head = format!("Host: {address}\r\nAuthorization: Bearer {key}\r\nContent-Length: {length}\r\n{more}");
        stream.write_all(format!("{method} /api/v1{path} HTTP/1.0\r\n{head}\r\n{body}").as_bytes()).await?;
        Ok(BufReader::new(stream))
    }
}

#[tokio::test]
async fn a_followed_log_has_each_line_once_though_a_node_dies() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0, 1, 2], &[]).await;
    let ui = Ui::start(&cluster).await;
    let script = format!("for i in $(seq 1 {LINES}); do echo $i; sleep 0.1; done");
    let job = cluster.submit(&[], &["bash", "-c", &script]).await;
    let path = format!("/jobs/{job}/logs/stream");

    let (mut seen, mut last, mut deaths) = (Vec::new(), String::new(), 0);
    let by = tokio::time::Instant::now() + WAIT_TIMEOUT;
    while !last.ends_with(".end") {
        assert!(tokio::time::Instant::now() < by, "the log did not end: {seen:?}");
        let resume = if last.is_empty() { String::new() } else { format!("Last-Event-ID: {last}\r\n") };
        let mut lines = ui.get(&path, &resume).await.unwrap();
        while let Ok(Some(line)) = lines.next_line().await {
            if let Some(id) = line.strip_prefix("id: ") {
                id.clone_into(&mut last);
            } else if let Some(data) = line.strip_prefix("data: ")
                && let Some(text) = serde_json::from_str::<Value>(data).unwrap()["line"].as_str()
            {
                seen.push(text.parse::<u64>().unwrap());
            }
            // Kill each node in turn, including the one that serves the stream and the one that holds the log.
            if seen.len() as u64 >= (deaths + 1) * 15 && deaths < 3 {
                let node = usize::try_from(deaths).unwrap();
                cluster.nodes[node].kill();
                cluster.nodes[node].restart().await;
                deaths += 1;
            }
        }
    }
    assert_eq!(seen, (1..=LINES).collect::<Vec<_>>());
    assert_eq!(deaths, 3);
}

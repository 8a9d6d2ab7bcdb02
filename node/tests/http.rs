//! A whole node in this process, and all ways to its HTTP API.

#![allow(clippy::unwrap_used, reason = "a test may panic")]

#[path = "http/files.rs"]
mod files;
#[path = "http/grpc.rs"]
mod grpc;
#[path = "http/hints.rs"]
mod hints;
#[path = "http/job_options.rs"]
mod job_options;
#[path = "http/lists.rs"]
mod lists;
#[path = "http/marks.rs"]
mod marks;
#[path = "http/partial_changes.rs"]
mod partial_changes;

use std::{
    net::{SocketAddr, TcpListener},
    sync::Arc,
    time::Duration,
};

use hodei_cli::Proxy;
use hodei_client::{Client, pki::user_files::read_identity};
use hodei_common::verify::ANY_NODE;
use hodei_server::{
    config::{Audit, Config, FinalizeAfter, Hook, Http, Raft, sources::Sources, web::Web},
    data_dir::DataDir,
    pki::credentials::Credentials,
    startup::{
        app::{self, Ready},
        opened::{Node, Sockets},
        prepare,
    },
};
use rustls_pki_types::ServerName;
use serde_json::Value;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader},
    net::TcpStream,
    task::AbortHandle,
    time::{Instant, sleep, timeout},
};
use tokio_rustls::TlsConnector;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// Sends a request, and returns the status and the JSON of the answer.
async fn ask(mut stream: impl AsyncRead + AsyncWrite + Unpin, line: &str, headers: &str, body: &str) -> (u16, Value) {
    let length = body.len();
    let kind = if headers.contains("Content-Type") { "" } else { "Content-Type: application/json\r\n" };
    let request = format!(
        "{line} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: {length}\r\n{kind}{headers}\r\n{body}"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = Vec::new();
    // A server may close a TLS connection without saying so.
    let _ = timeout(RESPONSE_TIMEOUT, stream.read_to_end(&mut answer)).await.expect("an answer in time");
    let answer = String::from_utf8(answer).unwrap();
    let (head, body) = answer.split_once("\r\n\r\n").unwrap_or_else(|| panic!("{answer:?}"));
    let json = body.find('{').zip(body.rfind('}')).and_then(|(from, to)| serde_json::from_str(&body[from..=to]).ok());
    (head.split(' ').nth(1).unwrap().parse().unwrap(), json.unwrap_or_default())
}

/// A node that founds a cluster of its own.
struct Started {
    secure: SocketAddr,
    plain: SocketAddr,
    /// The administrator's.
    tls: Arc<tokio_rustls::rustls::ClientConfig>,
    authority: [u8; 32],
    node: AbortHandle,
    root: tempfile::TempDir,
}

fn start() -> Started {
    hodei_client::install_crypto();
    let root = tempfile::tempdir().unwrap();
    let dir = DataDir::open(root.path()).unwrap();
    let identity = prepare::found_cluster(&dir).unwrap();
    let tls = read_identity(&root.path().join("admin")).unwrap();
    let authority = Credentials::load(&dir, &identity, None).unwrap().ca.hash();
    let [grpc, http] = [0; 2].map(|port| TcpListener::bind(("127.0.0.1", port)).unwrap());
    let [secure, plain] = [&grpc, &http].map(|socket| socket.local_addr().unwrap());
    grpc.set_nonblocking(true).unwrap();
    http.set_nonblocking(true).unwrap();
    let config = Config {
        data_dir: root.path().to_owned(),
        listen: secure.to_string(),
        advertise: None,
        http: Http::On(plain.to_string()),
        web: Web::default(),
        peers: Vec::new(),
        finalize_after: FinalizeAfter::Never,
        log_space: None,
        raft: Raft { heartbeat_ms: 50, election_min_ms: 200, election_max_ms: 400 },
        audit: Audit::default(),
        backup: None,
        archive: None,
        alerts: None,
        notify: Some(Hook { command: "/bin/true".into() }),
    };
    let sockets = Some(Sockets { grpc, http: Some(http) });
    let node = Node { config, dir, sockets, sources: Sources::default() };
    let node = tokio::spawn(app::serve(node, identity, Ready::Accepts, hodei_http::router)).abort_handle();
    Started { secure, plain, tls, authority, node, root }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_api_is_served_on_all_ways() {
    let Started { secure, plain, tls, authority, node, root: _root } = start();

    // Through the proxy, over HTTP/2. The first server of the list does not exist.
    let client = Client::new(vec!["127.0.0.1:1".to_owned(), secure.to_string()], tls.clone(), RESPONSE_TIMEOUT);
    let proxy = Proxy::open(client, 0).await.unwrap();
    let (address, key) = proxy.url().strip_prefix("http://").unwrap().split_once("/#key=").unwrap();
    let (address, key) = (address.to_owned(), format!("Authorization: Bearer {key}\r\n"));
    let proxy = tokio::spawn(proxy.serve());
    let through = async |line: &str, key: &str, body: &str| {
        ask(TcpStream::connect(&address).await.unwrap(), line, key, body).await
    };
    let until = Instant::now() + RESPONSE_TIMEOUT;
    let job = loop {
        match through("POST /jobs", &key, r#"{"command": "make"}"#).await {
            (201, job) => break job,
            // The node does not know the administrator before it has founded the cluster.
            (status, answer) => assert!([401, 503].contains(&status) && Instant::now() < until, "{status} {answer}"),
        }
        sleep(Duration::from_millis(50)).await;
    };
    let path = format!("GET /api/v1/jobs/{}", job["id"].as_str().unwrap());
    assert_eq!(through(&path, &key, "").await.1["id"], job["id"]);
    assert_eq!(through(&path, "Authorization: Bearer x\r\n", "").await.0, 401);
    assert_eq!(through("GET /", "", "").await.0, 200);

    // With a certificate over HTTP/1.1, on both ports, whether the client names this protocol or none.
    for protocols in [vec![b"http/1.1".to_vec()], Vec::new()] {
        let mut old = (*tls).clone();
        old.alpn_protocols = protocols;
        let connector = TlsConnector::from(Arc::new(old));
        for port in [secure, plain] {
            let tcp = TcpStream::connect(port).await.unwrap();
            let stream = connector.connect(ServerName::try_from(ANY_NODE).unwrap(), tcp).await.unwrap();
            assert_eq!(ask(stream, &path, "", "").await, (200, through(&path, &key, "").await.1), "{port}");
        }
    }

    // With an API key and without a certificate, until the key is revoked.
    let new = r#"{"name": "ci", "scope": "read"}"#;
    let (status, made) = through("POST /api/v1/keys", &key, new).await;
    assert_eq!(status, 201, "{made}");
    let reader = format!("Authorization: Bearer {}\r\n", made["key"].as_str().unwrap());
    // The proxy takes an API key, too, and then only this key's rights count.
    assert_eq!((through(&path, &reader, "").await.0, through("POST /jobs", &reader, "{}").await.0), (200, 403));
    let mut nobody = hodei_common::verify::NodeVerifier::pinned(authority).client_config(None).unwrap();
    nobody.alpn_protocols = vec![b"http/1.1".to_vec()];
    let connector = TlsConnector::from(Arc::new(nobody));
    let with_key = async |port: SocketAddr, line: &str| {
        let tcp = TcpStream::connect(port).await.unwrap();
        let stream = connector.connect(ServerName::try_from(ANY_NODE).unwrap(), tcp).await.unwrap();
        ask(stream, line, &reader, "").await.0
    };
    for port in [secure, plain] {
        assert_eq!((with_key(port, &path).await, with_key(port, "POST /jobs").await), (200, 403), "{port}");
    }
    assert_eq!(ask(TcpStream::connect(plain).await.unwrap(), &path, &reader, "").await.0, 200, "plain, from loopback");
    let form = format!("key={}", made["key"].as_str().unwrap());
    let download =
        format!("POST /api/v1/executions/{}/logs/download", job["id"].as_str().unwrap().replace("job", "exec"));
    let as_form = "Content-Type: application/x-www-form-urlencoded\r\n";
    assert_eq!(ask(TcpStream::connect(plain).await.unwrap(), &download, as_form, &form).await.0, 200);
    let mut stream = TcpStream::connect(plain).await.unwrap();
    let follow = format!("GET /api/v1/events/stream HTTP/1.1\r\nHost: x\r\nConnection: close\r\n{reader}\r\n");
    stream.write_all(follow.as_bytes()).await.unwrap();
    // What happens after the stream has begun arrives in it.
    let (mut head, mut told) = ([0; 15], BufReader::new(stream));
    timeout(RESPONSE_TIMEOUT, told.read_exact(&mut head)).await.unwrap().unwrap();
    assert_eq!(through("POST /jobs", &key, r#"{"command": "make"}"#).await.0, 201);
    let submitted = async {
        let mut line = String::new();
        while !line.contains("job_submitted") {
            line.clear();
            assert!(told.read_line(&mut line).await.unwrap() > 0, "the stream goes on");
        }
    };
    timeout(RESPONSE_TIMEOUT, submitted).await.unwrap();
    let revoke = format!("DELETE /api/v1/keys/{}", made["id"].as_str().unwrap());
    assert_eq!(through(&revoke, &key, "").await.0, 204);
    let ended = timeout(Duration::from_secs(10), told.read_to_end(&mut Vec::new())).await;
    assert!(ended.is_ok(), "an open stream ends with its key");
    assert_eq!(with_key(secure, &path).await, 401);

    let open = async |line: &str| ask(TcpStream::connect(plain).await.unwrap(), line, "", "").await.0;
    assert_eq!((open("GET /healthz").await, open("GET /readyz").await, open(&path).await), (200, 200, 401));
    proxy.abort();
    node.abort();
}

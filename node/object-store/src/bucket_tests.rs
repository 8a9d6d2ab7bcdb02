//! Tests with a stand-in for an empty bucket, and for the service that gives out the credentials of a role.

use std::{
    env, fs,
    io::{BufRead as _, BufReader, Write as _},
    net::TcpListener,
    process::Command,
    sync::{Arc, Mutex},
    thread,
};

use crate::{Store, StoreConfig};

/// Runs the calling test again in a process without CA certificates, with only these variables besides.
fn rerun_with(variables: &[(&str, &str)]) {
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", thread::current().name().unwrap()]);
    let output =
        command.env_clear().env("SSL_CERT_FILE", "/dev/null").envs(variables.iter().copied()).output().unwrap();

    let report = String::from_utf8_lossy(&output.stdout);
    assert!(report.contains("1 passed"), "{report}");
}

/// Serves both on loopback. Returns the URL, and the token of each request for credentials.
fn serve() -> (String, Arc<Mutex<Vec<String>>>) {
    const ROLE: &str =
        r#"{"AccessKeyId": "a", "SecretAccessKey": "b", "Token": "c", "Expiration": "2999-01-01T00:00:00Z"}"#;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let tokens = Arc::new(Mutex::new(Vec::new()));

    let seen = tokens.clone();
    thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
            let (status, body) = match head[0].split(' ').nth(1) {
                Some("/role") => (200, ROLE),
                Some("/bucket/forbidden") => (403, ""),
                _ => (404, ""),
            };
            if status == 200 {
                let token = head.iter().find_map(|line| line.strip_prefix("authorization: "));
                seen.lock().unwrap().push(token.unwrap().to_owned());
            }
            write!(stream, "HTTP/1.1 {status} -\r\nconnection: close\r\n\r\n{body}").unwrap();
        }
    });
    (url, tokens)
}

#[tokio::test]
async fn a_plain_bucket_needs_no_ca_and_reuses_credentials_until_they_are_refused() {
    if let Ok(token_file) = env::var("TOKEN_FILE") {
        return use_bucket(&token_file).await;
    }

    let (url, tokens) = serve();
    let file = tempfile::NamedTempFile::new().unwrap();
    let token_file = file.path().to_str().unwrap();
    rerun_with(&[
        ("TOKEN_FILE", token_file),
        ("AWS_ENDPOINT", &url),
        ("AWS_ALLOW_HTTP", "true"),
        ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &format!("{url}/role")),
        ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token_file),
    ]);
    assert_eq!(*tokens.lock().unwrap(), ["first", "rotated"]);
}

async fn use_bucket(token_file: &str) {
    #[expect(deprecated, reason = "ring is the only TLS provider in the build")]
    let ring = rustls::crypto::ring::default_provider();
    ring.install_default().unwrap();
    let config = StoreConfig { to: "s3://bucket".to_owned(), ..StoreConfig::default() };
    let size = async |name: &str| Store::open(&config).unwrap().size(name).await;

    for token in ["first", "rotated"] {
        fs::write(token_file, token).unwrap();
        for name in ["a", "b"] {
            assert_eq!(size(name).await.unwrap(), None);
        }
        assert!(size("forbidden").await.is_err());
    }
}

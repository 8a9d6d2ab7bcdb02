//! A tar goes in, and its files come back.

use std::{fs, os::unix::fs::symlink, path::Path, process::Command};

use serde_json::json;

use super::*;

struct Answer {
    status: u16,
    /// In lower case.
    head: String,
    body: Vec<u8>,
}

impl Answer {
    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap()
    }

    fn header(&self, name: &str) -> &str {
        self.head.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": ")).unwrap_or_default()
    }
}

/// Speaks HTTP/1.0, so that no answer is chunked.
async fn exchange(mut stream: impl AsyncRead + AsyncWrite + Unpin, line: &str, headers: &str, body: &[u8]) -> Answer {
    let line = line.replacen(' ', " /api/v1", 1);
    let head = format!("{line} HTTP/1.0\r\nContent-Length: {}\r\n{headers}\r\n", body.len());
    stream.write_all(&[head.as_bytes(), body].concat()).await.unwrap();
    stream.flush().await.unwrap();
    let mut answer = Vec::new();
    let _ = timeout(RESPONSE_TIMEOUT, stream.read_to_end(&mut answer)).await.expect("an answer in time");
    let end = answer.windows(4).position(|bytes| bytes == b"\r\n\r\n").unwrap();
    let head = String::from_utf8_lossy(&answer[..end]).to_lowercase();
    Answer { status: head.split(' ').nth(1).unwrap().parse().unwrap(), head, body: answer[end + 4..].to_vec() }
}

fn tar(dir: &Path, args: &[&str]) -> Vec<u8> {
    let output = Command::new("tar").current_dir(dir).args(args).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    output.stdout
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_uploaded_tar_is_listed_and_downloaded() {
    const JSON: &str = "Content-Type: application/json\r\n";
    let Started { plain, tls, node, root: _root, .. } = start();
    let mut tls = (*tls).clone();
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    let connector = TlsConnector::from(Arc::new(tls));
    let send = async |line: &str, headers: &str, body: &[u8]| {
        let tcp = TcpStream::connect(plain).await.unwrap();
        exchange(connector.connect(ServerName::try_from(ANY_NODE).unwrap(), tcp).await.unwrap(), line, headers, body)
            .await
    };
    let until = Instant::now() + RESPONSE_TIMEOUT;
    let reader = loop {
        let made = send("POST /keys", JSON, br#"{"name": "ci", "scope": "read"}"#).await;
        if made.status == 201 {
            break made.json()["key"].as_str().unwrap().to_owned();
        }
        assert!(Instant::now() < until, "{}", made.json());
        sleep(Duration::from_millis(50)).await;
    };

    // The large file exceeds the limit of other bodies, and does not compress.
    let dir = tempfile::tempdir().unwrap();
    let large: Vec<u8> = (0..40_000_u32).flat_map(|n| hodei_common::sha256(&n.to_le_bytes())).collect();
    fs::create_dir(dir.path().join("dist")).unwrap();
    fs::write(dir.path().join("dist/large"), &large).unwrap();
    fs::write(dir.path().join("page.html"), "first").unwrap();
    symlink("page.html", dir.path().join("link")).unwrap();
    let first = tar(dir.path(), &["-c", "."]);
    fs::write(dir.path().join("page.html"), "second").unwrap();
    let second = tar(dir.path(), &["-c", "page.html"]);
    let mut digests = Vec::new();
    for (tar, files) in [(&first, 3), (&second, 1)] {
        let uploaded = send("POST /bundles", "", tar).await;
        assert_eq!((uploaded.status, &uploaded.json()["files"]), (201, &json!(files)), "{}", uploaded.json());
        digests.push(uploaded.json()["digest"].clone());
    }
    let cut = send("POST /bundles", "", &second[..515]).await.json();
    assert!(cut["details"]["field"] == "body" && cut["message"].as_str().unwrap().contains("truncated"), "{cut}");
    assert_eq!(send("POST /bundles", &format!("Authorization: Bearer {reader}\r\n"), b"").await.status, 403);

    let braces = json!({"command": "make", "spec": {"outputs": ["out/{a,b}"]}});
    let refused = send("POST /jobs", JSON, braces.to_string().as_bytes()).await.json();
    assert!(refused["message"].as_str().unwrap().contains("braces are not expanded"), "{refused}");

    let job = json!({"command": "make", "bundles": digests, "spec": {"outputs": ["out"]}});
    let job = send("POST /jobs", JSON, job.to_string().as_bytes()).await.json();
    assert_eq!(job["spec"]["bundles"], json!(digests), "{job}");
    let again = send("POST /jobs", JSON, json!({"spec": job["spec"]}).to_string().as_bytes()).await.json();
    assert_eq!(again["spec"], job["spec"], "{again}");
    let schedule = json!({"cron": "0 3 29 2 *", "file": "run = 'make'", "bundles": digests});
    let schedule = send("PUT /schedules/s", JSON, schedule.to_string().as_bytes()).await;
    assert_eq!(send("PUT /schedules/s", JSON, &schedule.body).await.json()["work"]["bundles"], json!(digests));
    let files = format!("/jobs/{}/files", job["id"].as_str().unwrap());
    let (mut paths, mut cursor) = (Vec::new(), Some(String::new()));
    while let Some(query) = cursor {
        let page = send(&format!("GET {files}?inputs=true&limit=2{query}"), "", b"").await.json();
        paths.extend(page["items"].as_array().unwrap().iter().map(|file| file["path"].clone()));
        cursor = page["next_cursor"].as_str().map(|cursor| format!("&cursor={cursor}"));
    }
    assert_eq!(paths, ["dist", "dist/large", "link", "page.html", "page.html"]);
    let outputs = send(&format!("GET {files}"), "", b"").await.json();
    assert_eq!(
        outputs,
        json!({"items": [], "attempt": null, "next_cursor": null, "unfinished": 1, "unsuccessful": 0, "incomplete": 0})
    );
    assert_eq!(send(&format!("GET {files}/download"), "", b"").await.status, 409, "the job has not ended");

    let download = format!("{files}/download?inputs=true");
    let get = async |query: &str, headers: &str| send(&format!("GET {download}&{query}"), headers, b"").await;
    let form = "Content-Type: application/x-www-form-urlencoded\r\n";
    let (line, key) = (format!("POST {download}&path=page.html"), format!("key={reader}"));
    let page = exchange(TcpStream::connect(plain).await.unwrap(), &line, form, key.as_bytes()).await;
    assert_eq!(page.body, b"second", "the later upload overwrites the earlier one");
    assert_eq!(
        [page.header("content-type"), page.header("x-content-type-options")],
        ["application/octet-stream", "nosniff"]
    );
    assert!(page.header("content-disposition").starts_with("attachment; filename=\"page.html\""), "{}", page.head);
    let head = send(&format!("HEAD {download}&path=dist/large"), "", b"").await;
    assert_eq!((head.header("content-length"), head.body.len()), ("1280000", 0));
    let part = get("path=dist/large", &format!("Range: bytes=1000-\r\nIf-Range: {}\r\n", head.header("etag"))).await;
    assert_eq!((part.status, part.header("content-range")), (206, "bytes 1000-1279999/1280000"));
    assert!(part.body == large[1000..]);
    for (query, headers, status) in [
        ("path=dist/large", "Range: bytes=1280000-\r\n", 416),
        ("path=link", "", 409),
        ("path=dist", "", 409),
        ("path=dist/../page.html", "", 404),
        ("pattern=*.deb", "", 404),
        ("pattern=/dist", "", 400),
    ] {
        assert_eq!(get(query, headers).await.status, status, "{query}");
    }
    let back = tempfile::tempdir().unwrap();
    fs::write(back.path().join("some.tar"), get("pattern=dist/*", "").await.body).unwrap();
    assert_eq!(tar(back.path(), &["-xvf", "some.tar"]), b"dist/\ndist/large\n");
    assert!(fs::read(back.path().join("dist/large")).unwrap() == large);
    node.abort();
}

//! Jobs get the secrets that they name, and the values appear nowhere else.

mod sources;

use std::{
    fs,
    io::{Read as _, Write as _},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::Duration,
};

use cluster_tests::{Cluster, wait};
use serde_json::Value;

/// Values that do not appear anywhere by chance.
const PASSWORD: &str = "correct-horse-battery-7f3a91";
const KEY: &str = "-----BEGIN SECRET-----\nq8w7e6r5t4y3u2i1\n\"quoted\" o0p9a8s7d6f5\n-----END SECRET-----\n";
/// The texts to search for: the password, and the distinctive lines of the key.
const NEEDLES: [&str; 3] = [PASSWORD, "q8w7e6r5t4y3u2i1", "o0p9a8s7d6f5"];

/// A script that prints hashes of its secrets.
const DIGESTS: &str = "sha256sum <&0; printf %s \"$PASSWORD\" | sha256sum; env | grep -c ^PASSWORD=";

fn sha256(text: &str) -> String {
    let mut child =
        Command::new("sha256sum").stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("coreutils are there");
    child.stdin.take().expect("standard input is a pipe").write_all(text.as_bytes()).expect("it reads");
    let output = child.wait_with_output().expect("a child can be waited for");
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn files(dir: &Path, found: &mut Vec<PathBuf>) {
    // Files may disappear during the search.
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => files(&entry.path(), found),
            Ok(kind) if kind.is_file() => found.push(entry.path()),
            _ => {}
        }
    }
}

fn contains(bytes: &[u8], needle: &str) -> bool {
    memchr::memmem::find(bytes, needle.as_bytes()).is_some()
}

/// Checks that no file of the cluster contains a value (data directories, homes, output of processes), and that no
/// process shows one, except processes with `may` in their environment.
fn assert_nowhere(cluster: &Cluster, may: &str) {
    let mut all = Vec::new();
    files(cluster.dir(), &mut all);
    assert!(all.iter().any(|path| path.ends_with("pki/secrets.key")), "the test searches the node's data directory");
    for path in all {
        let bytes = fs::read(&path).unwrap_or_default();
        for needle in NEEDLES {
            assert!(!contains(&bytes, needle), "{needle} is in {}", path.display());
        }
    }
    // One read for each file. If a process ended between two, the part with a value might lack `may`.
    let mut buffer = vec![0; 8 << 20];
    for process in fs::read_dir("/proc").into_iter().flatten().flatten().map(|entry| entry.path()) {
        for name in ["cmdline", "environ"] {
            let len = fs::File::open(process.join(name)).and_then(|mut file| file.read(&mut buffer));
            let bytes = &buffer[..len.unwrap_or_default()];
            let own = name == "environ" && !may.is_empty() && contains(bytes, may);
            let seen = NEEDLES.iter().find(|needle| contains(bytes, needle));
            assert!(own || seen.is_none(), "{seen:?} is in {}", process.join(name).display());
        }
    }
}

async fn put(cluster: &Cluster, name: &str, value: &str) -> String {
    let cli = cluster.cli();
    let args = ["secret", "put", name, "--output", "quiet"];
    cli.run_with_input(&args, Some(value)).await.expect(0).text()
}

#[tokio::test]
async fn a_job_gets_its_secrets_and_nobody_else_sees_them() {
    let mut cluster = Cluster::start(3).await;
    // The gateway is not the first node: it got the key for secrets when it joined.
    let agent = cluster.agent(&[2], &[]).await;
    assert_eq!(put(&cluster, "password", PASSWORD).await, "1");
    assert_eq!(put(&cluster, "deploy/key", KEY).await, "1");

    let release = cluster.dir().join("release");
    let script = format!(
        "{DIGESTS}; echo \"it is $PASSWORD!\"; echo {PASSWORD_PARTS}; while [ ! -e {} ]; do echo \"$PASSWORD\"; \
         echo \"$PASSWORD\" >&2; sleep 0.05; done; echo end; printf 'no newline %s' \"$PASSWORD\"",
        release.display()
    );
    let secrets = ["--secret", "password=PASSWORD", "--secret", "deploy/key"];
    let job = cluster.submit(&secrets, &["bash", "-c", &script]).await;
    let cli = cluster.cli();
    wait::until_true("the job writes", Duration::from_secs(20), || async {
        cli.run(&["job", "logs", &job]).await.text().contains("it is")
    })
    .await;
    let variable = format!("HODEI_JOB_ID={job}");
    assert_nowhere(&cluster, &variable);

    // The next agent process masks the secrets, although it does not get them again.
    cluster.agents[agent].kill();
    cluster.agents[agent].start();
    let worker = cluster.agents[agent].worker.clone();
    cluster.wait_worker(&worker, |row| row["state"] == "Busy" && !row["gateway"].is_null()).await;
    let lines = async || cli.run(&["job", "logs", &job]).await.stdout.len();
    let before = lines().await;
    wait::until_true("the log gets more lines", Duration::from_secs(20), async || lines().await > before + 1_000).await;
    assert_nowhere(&cluster, &variable);
    // If there is no agent, the output that the watchdog leaves on disk is masked, too.
    cluster.agents[agent].kill();
    fs::write(&release, "").unwrap();
    wait::until_true("the watchdog has ended", Duration::from_secs(20), || async { cluster.watchdogs().is_empty() })
        .await;
    assert_nowhere(&cluster, "");
    cluster.agents[agent].start();
    let job = cluster.wait_state(&job, "Succeeded").await;

    let id = job["id"].as_str().unwrap();
    let log = cli.run(&["job", "logs", id]).await.expect(0);
    let text = log.text();
    let given = serde_json::json!({ "deploy/key": KEY }).to_string() + "\n";
    let mut expected = sha256(&given) + &sha256(PASSWORD);
    expected.push_str("1\n");
    expected.push_str(&format!("it is {}!\n", "*".repeat(PASSWORD.len())));
    assert!(text.starts_with(&expected), "expected\n{expected}\nnot\n{text}");
    assert!(text.ends_with(&format!("end\nno newline {}", "*".repeat(PASSWORD.len()))), "{text}");
    assert!(NEEDLES.iter().all(|needle| !contains(&log.stdout, needle) && !log.stderr.contains(needle)));
    assert!(job.to_string().contains("deploy/key") && !job.to_string().contains(PASSWORD), "{job}");

    // Administrators can see who got which secret.
    let uses = cli.json(&["secret", "uses"]).await;
    let uses: Vec<_> = uses.as_array().unwrap().iter().map(|used| (&used["name"], &used["version"])).collect();
    assert_eq!(uses, [(&"deploy/key".into(), &1.into()), (&"password".into(), &1.into())]);
    let events = cli.ok(&["events", "--kind", "secret", "--output", "json"]).await;
    let events: Vec<Value> = events.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let told: Vec<_> = events.iter().map(|event| (&event["secret"], &event["version"], &event["attempt"])).collect();
    assert_eq!(told, [(&"deploy/key".into(), &1.into(), &1.into()), (&"password".into(), &1.into(), &1.into())]);
    assert!(events.iter().all(|event| event["job_id"] == id && event["worker_id"] == worker.as_str()), "{events:?}");
    // After a clean stop, everything that was in memory is on disk.
    for node in &mut cluster.nodes {
        node.stop().await;
    }
    assert_nowhere(&cluster, "");
}

/// A part of the password that the script may contain.
const PASSWORD_PARTS: &str = "correct-horse";

#[tokio::test]
async fn a_missing_secret_is_reported() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &["--capacity", "1"]).await;
    let cli = cluster.cli();
    let unknown = cli.run(&["job", "submit", "--secret", "token", "--", "true"]).await.expect(2);
    assert!(unknown.stderr.contains("secrets[0].name: expected the name of a secret"), "{}", unknown.stderr);

    put(&cluster, "token", PASSWORD).await;
    assert_eq!(put(&cluster, "token", "another value").await, "2");
    let release = cluster.dir().join("release");
    let wait = format!("while [ ! -e {} ]; do sleep 0.05; done", release.display());
    let first = cluster.submit(&[], &["bash", "-c", &wait]).await;
    cluster.wait_state(&first, "Running").await;
    let waiting = cluster.submit(&["--secret", "token"], &["cat"]).await;
    let given = cluster.submit(&[], &["cat"]).await;
    assert_eq!(cli.ok(&["secret", "list", "--output", "quiet"]).await, "token");
    cli.ok(&["secret", "remove", "token"]).await;
    fs::write(&release, "").unwrap();
    let job = cluster.wait_state(&waiting, "Failed").await;
    assert_eq!(
        (&job["reason"]["kind"], &job["reason"]["cause"]),
        (&"could_not_start".into(), &"no_secret".into()),
        "{job}"
    );
    cli.run(&["job", "wait", &waiting]).await.expect(126);
    let again = cli.run(&["job", "retry", &waiting]).await.expect(2);
    assert!(again.stderr.contains("there is none named \"token\""), "{}", again.stderr);
    // A job without secrets still runs.
    cluster.wait_state(&given, "Succeeded").await;
    cli.run(&["secret", "remove", "token"]).await.expect(1);
}

#[tokio::test]
async fn only_administrators_have_secrets_and_bad_input_is_refused() {
    let cluster = Cluster::one().await;
    let cli = cluster.cli();
    let user = cluster_tests::Cli::nobody(&cluster.dir().join("user"));
    let (address, token) = (cluster.nodes[0].address.to_string(), cluster.token("user").await);
    user.run(&["enroll", &address, "--token", &token]).await.expect(0);
    for args in [&["secret", "put", "x"][..], &["secret", "list"], &["secret", "remove", "x"], &["secret", "uses"]] {
        user.run_with_input(args, Some("value")).await.expect(77);
    }

    let longest = "x".repeat(64 * 1024);
    assert_eq!(put(&cluster, "longest", &longest).await, "1");
    let longer = format!("{longest}x");
    for (name, value, why) in [
        ("", "value", "expected 1 to 128 letters"),
        ("a b", "value", "expected 1 to 128 letters"),
        ("x", "", "1 byte to 64 KiB"),
        ("x", "a\0b", "1 byte to 64 KiB"),
        ("x", longer.as_str(), "1 byte to 64 KiB"),
    ] {
        let output = cli.run_with_input(&["secret", "put", name], Some(value)).await.expect(2);
        assert!(output.stderr.contains(why), "{}", output.stderr);
    }
    cli.run(&["secret", "put", "x", "-f", "/no/such/file"]).await.expect(2);
    let binary = cluster.dir().join("binary");
    fs::write(&binary, [0xff, 0xfe, 0x80]).unwrap();
    let output = cli.run(&["secret", "put", "x", "-f", binary.to_str().unwrap()]).await.expect(2);
    assert!(output.stderr.contains("UTF-8"), "{}", output.stderr);
    let listed: Value = cli.json(&["secret", "list"]).await;
    assert_eq!(listed.as_array().unwrap().len(), 1, "{listed}");
}

#[tokio::test]
async fn no_job_gets_a_provider_s_key_and_a_revoked_user_s_job_gets_no_secret() {
    let mut cluster = Cluster::start(1).await;
    let (cli, dir) = (cluster.cli(), cluster.dir().to_owned());
    let certified = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    let (certificate, key) = (certified.cert.pem(), certified.signing_key.serialize_pem());
    for (name, text) in [("ca.pem", &certificate), ("cert.pem", &certificate), ("key.pem", &key)] {
        fs::write(dir.join(name), text).unwrap();
    }
    // The node's own port stands in for the engine, so the handshake fails at once.
    let (host, files) = (format!("tcp://{}", cluster.nodes[0].address), dir.display().to_string());
    let docker = [("DOCKER_HOST", host), ("DOCKER_TLS_VERIFY", "1".to_owned()), ("DOCKER_CERT_PATH", files)];
    let docker = docker.map(|(name, value)| (name.to_owned(), value));
    let added = cli.clone().env(&docker).run(&["provider", "add", "big", "--kind", "docker"]).await.expect(0);
    assert!(!added.stderr.contains("secret"), "the provider gets its secrets: {}", added.stderr);
    let refused = cli.run(&["job", "submit", "--secret", "big/key", "--", "true"]).await.expect(77);
    assert!(refused.stderr.contains("may not use the secret big/key"), "{}", refused.stderr);

    put(&cluster, "db", "for everybody").await;
    cli.ok(&["secret", "allow", "db", "--everybody"]).await;
    let token = cli.ok(&["token", "create", "--role", "user", "--name", "ana", "-o", "quiet"]).await;
    let ana = cli.clone().with_identity(dir.join("ana"));
    ana.ok(&["enroll", &cluster.addresses()[0], "--token", &token]).await;
    let job = ana.ok(&["job", "submit", "-o", "quiet", "--secret", "db", "--", "true"]).await;
    cli.ok(&["user", "revoke", "ana"]).await;
    cli.ok(&["job", "release", &job]).await;
    cluster.agent(&[0], &[]).await;
    let failed = cluster.wait_state(&job, "Failed").await;
    assert_eq!(failed["reason"]["message"], "ana was revoked, and gets no secrets");
}

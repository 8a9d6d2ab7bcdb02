//! Rotation of the CA: under load, after a theft, and with backups.

use std::{
    cell::Cell,
    fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use cluster_tests::{Cluster, Node, binaries, cli::Cli, clock::Clock, wait};
use hodei_common::{
    certificate::Certificate,
    pem::{self, generate_key},
};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair, SanType};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap()
}

fn succeed(command: &mut Command) -> Vec<u8> {
    let output = command.output().unwrap();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

async fn states(cli: &Cli) -> Vec<String> {
    let cas = cli.json(&["ca", "list"]).await;
    cas.as_array().unwrap().iter().map(|ca| ca["state"].as_str().unwrap().to_owned()).collect()
}

/// The certificates in a file, DER.
fn certificates(file: &Path) -> Vec<Vec<u8>> {
    pem::certificates("", &fs::read(file).unwrap()).unwrap().iter().map(|der| der.to_vec()).collect()
}

/// Waits until a node or an agent has stored the CA in use as its first one.
async fn follows(cli: &Cli, data: &Path) {
    let exported = pem::certificates("", cli.ok(&["ca", "export"]).await.as_bytes()).unwrap();
    let is_first = || async { certificates(&data.join("pki/ca.pem"))[0] == *exported[0] };
    wait::until_true("the CA in use is stored", WAIT_TIMEOUT, is_first).await;
}

async fn trusts_only_the_exported_cas(cli: &Cli, data: &Path) {
    let exported = pem::certificates("", cli.ok(&["ca", "export"]).await.as_bytes()).unwrap();
    let exported: Vec<_> = exported.iter().map(|der| der.to_vec()).collect();
    let is_same = || async { certificates(&data.join("pki/ca.pem")) == exported };
    wait::until_true("the agent drops the removed CAs", WAIT_TIMEOUT, is_same).await;
}

async fn put_secret(cluster: &Cluster) {
    cluster.cli().run_with_input(&["secret", "put", "db"], Some("wonder")).await.expect(0);
}

/// Runs a job that succeeds only with the secret's value.
async fn secret_opens(cluster: &Cluster) {
    let job = cluster.submit(&["--lost-after", "5s", "--secret", "db=DB"], &["sh", "-c", "test $DB = wonder"]).await;
    cluster.wait_state(&job, "Succeeded").await;
}

#[tokio::test]
async fn no_job_stream_or_submission_notices_a_rotation() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[1], &["--capacity", "2"]).await;
    let (cli, dir) = (cluster.cli(), cluster.dir().to_owned());
    let counting = "n=0; until [ -e \"$0\" ]; do echo $((n += 1)); sleep 0.1; done";
    let long = cluster.submit(&[], &["bash", "-c", counting, dir.join("end").to_str().unwrap()]).await;
    let mut reader = cluster.cli_at(2).spawn("reader", &["job", "logs", "--follow", &long]);
    wait::until_true("the stream is open", WAIT_TIMEOUT, || async { !reader.stdout().is_empty() }).await;

    let (is_rotated, finished) = (Cell::new(false), Cell::new(0));
    let load = async {
        while !is_rotated.get() {
            cluster.cli_at(finished.get() % 3).ok(&["job", "run", "--", "true"]).await;
            finished.set(finished.get() + 1);
        }
    };
    let use_ca = async |number: &str| {
        cli.ok(&["ca", "use", number]).await;
        for node in &cluster.nodes {
            follows(&cli, &node.data).await;
        }
        let before = finished.get();
        wait::until_true("a whole job has run under this CA", WAIT_TIMEOUT, || async { finished.get() > before + 1 })
            .await;
    };
    let rotations = async {
        for node in 0..2 {
            assert_eq!(cluster.cli_at(node).ok(&["ca", "add", "-o", "quiet"]).await, "2", "a repetition adds nothing");
        }
        use_ca("2").await;
        // A company signs the next one. The request and the answer go to different nodes.
        let (request, chain) = (dir.join("ca.csr"), dir.join("chain.pem"));
        fs::write(&request, cluster.cli_at(0).ok(&["ca", "add", "--request"]).await).unwrap();
        let script = repository().join("scripts/generate-certificates.sh");
        fs::write(&chain, succeed(Command::new(script).arg(request).arg(dir.join("company")).arg("30"))).unwrap();
        for node in 1..3 {
            let signed = ["ca", "add", "-o", "quiet", "--signed", chain.to_str().unwrap()];
            assert_eq!(cluster.cli_at(node).ok(&signed).await, "3");
        }
        use_ca("3").await;
        cli.ok(&["ca", "remove", "1"]).await;
        is_rotated.set(true);
    };
    tokio::join!(load, rotations);

    assert_eq!(states(&cli).await, ["removed", "retired", "in_use"]);
    trusts_only_the_exported_cas(&cli, &cluster.agents[0].data).await;
    let root = &certificates(&dir.join("company/root.pem"))[0];
    assert!(
        !certificates(&cluster.nodes[1].data.join("pki/ca.pem")).contains(root),
        "the company's root is not trusted"
    );
    assert!(
        cli.run(&["doctor", "-o", "quiet"]).await.text().contains("authority_ends"),
        "the intermediate has 30 days"
    );
    fs::write(dir.join("end"), "").unwrap();
    assert!(reader.exit(WAIT_TIMEOUT).await.success(), "{}", reader.stderr_text());
    assert!(reader.stdout_text().lines().zip(1..).all(|(line, n)| line.parse() == Ok(n)), "{}", reader.stdout_text());
    assert_eq!(cluster.wait_state(&long, "Succeeded").await["attempts"].as_array().unwrap().len(), 1);
}

/// What a thief makes of a node's disk: an identity with a new key, under the name of the administrator in `victim`.
fn forge(stolen: &Path, victim: &Path, into: PathBuf) -> PathBuf {
    let read = |name: &str| fs::read_to_string(stolen.join("pki").join(name)).unwrap();
    let issuer = Issuer::from_ca_cert_pem(&read("ca.pem"), KeyPair::from_pem(&read("ca.key")).unwrap()).unwrap();
    let uri = Certificate::parse(&certificates(&victim.join("cert.pem"))[0]).unwrap().uri;
    let (mut params, key) = (CertificateParams::default(), generate_key().unwrap());
    params.subject_alt_names = vec![SanType::URI(uri.try_into().unwrap())];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    fs::create_dir(&into).unwrap();
    fs::write(into.join("cert.pem"), params.signed_by(&key, &issuer).unwrap().pem()).unwrap();
    fs::write(into.join("key.pem"), key.serialize_pem()).unwrap();
    fs::write(into.join("ca.pem"), read("ca.pem")).unwrap();
    into
}

#[tokio::test]
async fn the_steps_after_a_theft_lock_the_thief_out() {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[1, 2], &[]).await;
    put_secret(&cluster).await;
    // The thief has the key of this unused CA, too.
    cluster.cli().ok(&["ca", "add"]).await;
    let (dir, stolen, node) = (cluster.dir().to_owned(), cluster.nodes[0].data.clone(), cluster.id_of(0).await);
    // The agent learns of the removal when it connects again.
    cluster.agents[0].stop().await;
    cluster.nodes[0].kill();
    let thief = cluster.cli().with_identity(forge(&stolen, &stolen.join("admin"), dir.join("forged")));
    let admin = thief.ok(&["user", "list", "-o", "quiet"]).await;

    let page = fs::read_to_string(repository().join("docs/operate/stolen-node.md")).unwrap();
    let blocks: String = page.split("```sh\n").skip(1).map(|rest| rest.split_once("```").unwrap().0).collect();
    let script = blocks
        .replace("127.0.0.1", &cluster.nodes[1].address.to_string())
        .replace("/var/lib/hodei/node", cluster.nodes[1].data.to_str().unwrap());
    let path = format!("{}:/usr/bin:/bin", binaries::locate("hodei-node").parent().unwrap().display());
    let mut shell = Command::new("bash");
    shell.args(["-euxc", &script]).current_dir(&dir).env_clear().env("HOME", &dir).env("PATH", path);
    succeed(shell.env("NODE", node.to_string()).env("ADMIN", admin));

    let new_admin = dir.join("hodei-admin");
    let cli = cluster.cli().with_identity(&new_admin);
    assert_eq!(states(&cli).await, ["removed", "removed", "in_use"]);
    assert_eq!(certificates(&dir.join("ca.pem")).len(), 1);
    let audit = cli.run(&["audit"]).await.text();
    let is_marked = |did: &str| audit.lines().any(|line| line.contains(did) && line.contains("ca_key"));
    assert!(is_marked("CreateToken") && !is_marked("UseCa"), "step 1 uses the CA's key, step 4 does not: {audit}");
    let forged = forge(&stolen, &new_admin, dir.join("forged-again"));
    for node in 1..3 {
        follows(&cli, &cluster.nodes[node].data).await;
        for identity in [&forged, &stolen.join("admin")] {
            let refused = cluster.cli_at(node).with_identity(identity).run(&["user", "list"]).await;
            assert_eq!(refused.code, 77, "{}", refused.stderr);
        }
    }

    cluster.agents[0].start();
    trusts_only_the_exported_cas(&cli, &cluster.agents[0].data).await;

    // The cluster works: an administrator made from a node's files, a new node, and a secret.
    let data = cluster.nodes[2].data.display().to_string();
    let token = cluster.cli().ok(&["token", "create", "--role", "node", "-o", "quiet", "--data-dir", &data]).await;
    let (seeds, joining) = (cluster.addresses().join(","), cluster.prepare());
    cluster.nodes[joining].start(&["join", &seeds, "--token", &token]).await;
    let job = ["job", "run", "--secret", "db=DB", "--", "sh", "-c", "test $DB = wonder"];
    cluster.cli_at(joining).with_identity(&new_admin).ok(&job).await;
}

#[tokio::test]
async fn backups_from_before_and_after_a_rotation_are_restored() {
    let files = tempfile::tempdir().unwrap();
    let [key, config, place] =
        ["operator.key", "node.toml", "backups"].map(|name| files.path().join(name).display().to_string());
    fs::create_dir(&place).unwrap();
    let recipient = Cli::nobody(files.path()).ok(&["backup", "keygen", &key]).await;
    fs::write(&config, format!("[backup]\nrecipients = [\"{recipient}\"]\nto = \"file://{place}\"\n")).unwrap();
    let (mut cluster, clock) = (Cluster::empty(), Clock::new(files.path(), "all"));
    cluster.env = clock.env();
    let only = cluster.prepare();
    cluster.nodes[only].env.push(("HODEI_CONFIG".into(), config));
    cluster.nodes[only].start(&["init"]).await;
    cluster.wait_healthy(1).await;
    cluster.keep_admin(&files.path().join("admin"));
    cluster.agent(&[0], &[]).await;
    put_secret(&cluster).await;
    let cli = cluster.cli();
    // A later backup of the same second would replace the file.
    let back_up = async |name: &str| {
        let (made, kept) = (cli.ok(&["backup", "now", "-o", "quiet"]).await, files.path().join(name));
        fs::copy(made.trim_start_matches("file://"), &kept).unwrap();
        kept.display().to_string()
    };
    let before = back_up("before").await;

    for command in [&["secret", "rotate-key"][..], &["ca", "add"], &["ca", "use", "2"]] {
        cli.ok(command).await;
    }
    // Two days later, the agent gets a certificate of the new CA, and a session that the first backup does not have.
    cluster.agents[0].stop().await;
    clock.set_ahead(2);
    cluster.start_agent(0).await;
    follows(&cli, &cluster.agents[0].data).await;
    let after = back_up("after").await;

    for (backup, expected) in [(after, &["retired", "in_use"][..]), (before, &["in_use"])] {
        let node = &mut cluster.nodes[0];
        node.kill();
        fs::remove_dir_all(&node.data).unwrap();
        succeed(&mut node.command(&["restore", &backup, "--key", &key, "--force", "--accept-data-loss"]));
        node.restart().await;
        cluster.wait_healthy(1).await;
        assert_eq!(states(&cli.clone().with_identity(cluster.nodes[0].data.join("admin"))).await, expected);
        secret_opens(&cluster).await;
    }

    // The restored cluster rotates again, loses a second node, and is recovered with the new CA.
    for command in [&["ca", "add"][..], &["ca", "use", "2"], &["ca", "remove", "1"]] {
        cli.ok(command).await;
    }
    cluster.join().await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    succeed(&mut cluster.nodes[0].command(&["recover", "--accept-data-loss"]));
    cluster.nodes[0].restart().await;
    cluster.wait_healthy(1).await;
    assert_eq!(states(&cli).await, ["removed", "in_use"]);
}

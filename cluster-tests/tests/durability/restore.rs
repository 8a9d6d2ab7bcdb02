//! Backups in a real S3 store and in a directory, and the restore after all disks are lost.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Output,
    time::Duration,
};

use cluster_tests::{Cluster, Node, cli::Cli, failpoints::Failpoints, wait};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto::Builder,
};
use s3s::{auth::SimpleAuth, service::S3ServiceBuilder};
use s3s_fs::FileSystem;
use tokio::net::TcpListener;

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Places at which `restore` ends here before the directory is that of a node, and one at which a backup does.
pub const SITES: [&str; 3] = ["restore::before-keys", "restore::before-identity", "backup::before-upload"];

/// Serves the buckets in a directory. Returns its address.
async fn store(root: &Path) -> String {
    fs::create_dir_all(root.join("acme-backup")).unwrap();
    let mut service = S3ServiceBuilder::new(FileSystem::new(root).unwrap());
    service.set_auth(SimpleAuth::from_single("user", "password"));
    let service = service.build();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let service = service.clone();
            tokio::spawn(async move {
                let _ = Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(socket), service).await;
            });
        }
    });
    format!("http://{address}")
}

/// A cluster with backups, and the key that opens them.
struct BackedUpCluster {
    cluster: Cluster,
    key: PathBuf,
}

impl BackedUpCluster {
    /// `to` is what the configuration says of the place.
    async fn start(nodes: usize, to: impl Fn(&Path) -> String) -> Self {
        let dir = tempfile::tempdir().unwrap().keep();
        let (key, config) = (dir.join("operator.key"), dir.join("node.toml"));
        let made = Cli::nobody(&dir).run(&["backup", "keygen", key.to_str().unwrap()]).await;
        let recipient = String::from_utf8(made.expect(0).stdout).unwrap();
        let text = format!("[backup]\nrecipients = [\"{}\"]\n{}", recipient.trim(), to(&dir));
        fs::write(&config, text).unwrap();
        let env = [
            ("HODEI_CONFIG", config.to_str().unwrap()),
            ("AWS_ACCESS_KEY_ID", "user"),
            ("AWS_SECRET_ACCESS_KEY", "password"),
        ];
        let env = env.map(|(name, value)| (name.to_owned(), value.to_owned()));
        let mut cluster = Cluster::start_with(0..nodes, |node: &mut Node, _| node.env.extend(env.clone())).await;
        cluster.keep_admin(&dir.join("admin"));
        Self { cluster, key }
    }

    /// Runs `restore` for a node's directory and address. Returns the exit code and standard error.
    fn restore(&self, node: usize, flags: &[&str]) -> (Option<i32>, String) {
        let verb = [&["restore", "--key", self.key.to_str().unwrap()], flags].concat();
        let Output { status, stderr, .. } = self.cluster.nodes[node].command(&verb).output().unwrap();
        (status.code(), String::from_utf8_lossy(&stderr).into_owned())
    }
}

impl Drop for BackedUpCluster {
    fn drop(&mut self) {
        if let Some(dir) = self.key.parent() {
            let _ = fs::remove_dir_all(dir);
        }
    }
}

/// A cluster without any backup makes one by itself.
async fn wait_for_first_backup(cluster: &Cluster) {
    let (cli, listed) = (cluster.cli(), ["backup", "list", "--output", "quiet"]);
    wait::until_true("a first backup", WAIT_TIMEOUT, || async { !cli.ok(&listed).await.is_empty() }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_lost_all_nodes_comes_back_while_its_agents_go_on() {
    let buckets = tempfile::tempdir().unwrap();
    let endpoint = store(buckets.path()).await;
    let to = format!("to = \"s3://acme-backup/hodei\"\nsettings = {{endpoint = \"{endpoint}\", allow_http = true}}\n");
    let mut kept = BackedUpCluster::start(3, |_| to.clone()).await;
    let cluster = &mut kept.cluster;
    cluster.agent(&[0], &["--capacity", "1"]).await;
    // The output is too long for the agent's journal, so the attempt has a directory until it is forgotten.
    cluster.cli().ok(&["job", "run", "--name", "ended", "--", "seq", "2000"]).await;
    let attempts = cluster.agents[0].data.join("attempts");
    let forgotten = async || fs::read_dir(&attempts).is_ok_and(|mut left| left.next().is_none());
    wait::until_true("only nodes have the output", WAIT_TIMEOUT, forgotten).await;
    cluster.cli().run_with_input(&["secret", "put", "db/password", "-f", "-"], Some("wonder")).await.expect(0);
    let running = cluster.submit(&["--lost-after", "10m"], &["sleep", "600"]).await;
    cluster.wait_state(&running, "Running").await;
    let waiting = cluster
        .submit(&["--lost-after", "5s", "--secret", "db/password=PASSWORD"], &["sh", "-c", "echo $PASSWORD"])
        .await;
    let backup = cluster.cli_at(1).ok(&["backup", "now", "--output", "quiet"]).await;
    assert_eq!(cluster.cli().ok(&["backup", "list", "--output", "quiet"]).await.lines().next(), Some(backup.as_str()));
    let later = cluster.submit(&[], &["true"]).await;
    // A machine without the configuration.
    let key = kept.key.to_str().unwrap();
    let mut check = cluster.cli().command(&["backup", "check", &backup, "--key", key, "--endpoint", &endpoint]);
    check.args(["--region", "eu-west-1"]).envs([("AWS_ACCESS_KEY_ID", "user"), ("AWS_SECRET_ACCESS_KEY", "password")]);
    let checked = check.output().unwrap();
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stderr));

    // The first node's disk is lost. The others are only off, and will come back.
    let (code, said) = kept.restore(0, &[]);
    assert!(code == Some(2) && said.contains("in use"), "{said}");
    kept.cluster.nodes.iter_mut().for_each(Node::kill);
    fs::remove_dir_all(&kept.cluster.nodes[0].data).unwrap();
    let (code, said) = kept.restore(0, &["--accept-data-loss"]);
    assert!(code == Some(2) && said.contains("alive") && said.contains("--force"), "{said}");
    let (code, said) = kept.restore(0, &["--force"]);
    assert!(code == Some(2) && said.contains("--accept-data-loss") && said.contains("1 pending, 1 running"), "{said}");
    assert!(!kept.cluster.nodes[0].data.join("pki").exists(), "nothing was changed");
    let (code, said) = kept.restore(0, &["--force", "--accept-data-loss"]);
    assert!(code == Some(0) && said.contains("only member"), "{said}");

    kept.cluster.nodes[0].restart().await;
    let cluster = &mut kept.cluster;
    cluster.wait_healthy(1).await;
    let id = cluster.id_of(0).await;
    assert!(id > 1_000, "{id}");
    let worker = cluster.agents[0].worker.clone();
    cluster.wait_worker(&worker, |row| !row["gateway"].is_null()).await;
    assert_eq!(cluster.job(&running).await["state"], "Running", "its agent went on with it");
    assert!(cluster.job(&waiting).await["hold"]["by"].as_str().unwrap().starts_with("node/"));
    assert_eq!(cluster.cli().run(&["job", "get", &later]).await.code, 1, "it was submitted after the backup");
    let restorer = cluster.cli_at(0).with_identity(cluster.nodes[0].data.join("admin"));
    assert_eq!(restorer.ok(&["job", "list"]).await.matches("held since the restore").count(), 1);
    let lost = restorer.run(&["job", "logs", "ended"]).await.stderr;
    assert!(lost.contains("attempt 1") && !lost.contains(&id.to_string()), "the new node never had it: {lost}");

    // The old cluster comes back. It gets no agent, and says that it was replaced.
    for node in [1, 2] {
        kept.cluster.nodes[node].launch(&["run"]);
    }
    let cluster = &kept.cluster;
    let replaced = || async {
        let found =
            cluster.cli().at([cluster.nodes[1].address.to_string()]).run(&["doctor", "--output", "quiet"]).await;
        String::from_utf8_lossy(&found.stdout).lines().any(|code| code == "replaced")
    };
    wait::until_true("the old cluster knows that it was replaced", WAIT_TIMEOUT, replaced).await;
    let refused = cluster.cli().at([cluster.nodes[1].address.to_string()]).run(&["backup", "now"]).await;
    assert!(refused.stderr.contains("restored elsewhere"), "{}", refused.stderr);
    let row = cluster.cli_at(0).json(&["worker", "get", &worker]).await;
    assert!(!row["gateway"].is_null(), "{row}");
    kept.cluster.nodes[1].kill();
    kept.cluster.nodes[2].kill();

    let cluster = &kept.cluster;
    cluster.cli_at(0).ok(&["job", "cancel", &running]).await;
    restorer.ok(&["job", "release", "--restored"]).await;
    cluster.wait_state(&waiting, "Succeeded").await;

    // The same backup once more, on another machine: no id is given out twice.
    fs::remove_dir_all(&kept.cluster.nodes[1].data).unwrap();
    kept.cluster.nodes[0].kill();
    let (code, said) = kept.restore(1, &[&backup, "--force", "--accept-data-loss"]);
    assert!(code == Some(0) && !said.contains(&format!("node {id} at")), "{said}");
}

#[tokio::test]
async fn a_damaged_backup_names_the_older_one_and_a_killed_restore_is_repeated() {
    let mut kept = BackedUpCluster::start(1, |dir| {
        let place = dir.join("backups");
        fs::create_dir(&place).unwrap();
        format!("to = \"file://{}\"\n", place.display())
    })
    .await;
    // Otherwise it could come between the two of this test, or replace the damaged one.
    wait_for_first_backup(&kept.cluster).await;
    let now = ["backup", "now", "--output", "quiet"];
    let older = kept.cluster.cli().ok(&now).await;
    // Names have whole seconds.
    let newer = wait::until("a backup of a later second", WAIT_TIMEOUT, || async {
        Some(kept.cluster.cli().ok(&now).await).filter(|newer| *newer != older)
    });
    let newer = newer.await;
    let file = newer.trim_start_matches("file://");
    let mut content = fs::read(file).unwrap();
    let middle = content.len() / 2;
    content[middle] ^= 1;
    fs::write(file, content).unwrap();
    let cli = kept.cluster.cli();
    let check = |from: &str| {
        let (from, key) = (from.to_owned(), kept.key.display().to_string());
        let cli = cli.clone();
        async move { cli.run(&["backup", "check", &from, "--key", &key]).await }
    };
    let damaged = check(&newer).await;
    let said = damaged.stderr.clone();
    assert!(damaged.code == 1 && said.contains("not intact") && said.contains(&older), "{said}");
    check(&older).await.expect(0);

    kept.cluster.nodes[0].kill();
    fs::remove_dir_all(&kept.cluster.nodes[0].data).unwrap();
    let orders = kept.cluster.dir().join("orders");
    fs::create_dir(&orders).unwrap();
    let failpoints = Failpoints::of(&orders, "restore");
    kept.cluster.nodes[0].failpoints = Some(failpoints.clone());
    let flags = [older.as_str(), "--force", "--accept-data-loss"];
    for site in &SITES[..2] {
        failpoints.arm(site, 0);
        let (code, said) = kept.restore(0, &flags);
        assert!(code != Some(0) && failpoints.ended_at(site) == 1, "{code:?} {said}");
        failpoints.disarm(site);
    }
    let (code, said) = kept.restore(0, &flags);
    assert_eq!(code, Some(0), "{said}");
    kept.cluster.nodes[0].restart().await;
    kept.cluster.wait_healthy(1).await;
    let (code, said) = kept.restore(0, &flags);
    assert!(code == Some(2), "a node has its directory: {said}");
}

#[tokio::test]
async fn a_leader_that_dies_while_it_sends_a_backup_leaves_none() {
    let buckets = tempfile::tempdir().unwrap();
    let place = buckets.path().to_owned();
    let mut kept = BackedUpCluster::start(1, |_| format!("to = \"file://{}\"\n", place.display())).await;
    let cluster = &mut kept.cluster;
    let orders = cluster.dir().join("orders");
    fs::create_dir(&orders).unwrap();
    wait_for_first_backup(cluster).await;
    let listed = ["backup", "list", "--output", "quiet"];
    cluster.nodes[0].stop().await;
    cluster.nodes[0].die_by(Some(&orders));
    cluster.nodes[0].restart().await;
    cluster.wait_healthy(1).await;
    let before = cluster.cli().ok(&listed).await;
    let failpoints = cluster.nodes[0].failpoints.clone().unwrap();
    let site = SITES[2];
    failpoints.arm(site, 0);
    let cli = cluster.cli().request_timeout(Duration::from_secs(10));
    assert_ne!(cli.run(&["backup", "now"]).await.code, 0);
    assert_eq!(failpoints.ended_at(site), 1);
    cluster.nodes[0].kill();
    assert!(cluster.nodes[0].data.join("backup").exists());
    failpoints.disarm(site);
    cluster.nodes[0].restart().await;
    cluster.wait_healthy(1).await;
    assert_eq!(cluster.cli().ok(&listed).await, before);
    assert!(!cluster.nodes[0].data.join("backup").exists(), "what was half made is removed");
}

#[tokio::test]
async fn what_is_sent_to_others_to_find_a_fault_has_no_secret() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let planted = |at: &str| format!("planted-{at}-7f3a");
    let put = cluster.cli().run_with_input(&["secret", "put", "password"], Some(&planted("secret"))).await;
    put.expect(0);
    let variable = format!("TOKEN={}", planted("variable"));
    let script = format!("echo {}; echo $TOKEN; exit 3", planted("script"));
    let job = cluster.submit(&["--env", &variable, "--secret", "password=PASSWORD"], &["sh", "-c", &script]).await;
    cluster.wait_state(&job, "Failed").await;
    let token = cluster.token("agent").await;
    let key = cluster.cli().ok(&["key", "create", "--name", "ci", "--scope", "read", "-o", "quiet"]).await;
    let file = cluster.dir().join("bundle.tar");
    cluster.cli().ok(&["debug", "bundle", file.to_str().unwrap()]).await;
    let bundle = String::from_utf8_lossy(&fs::read(&file).unwrap()).into_owned();
    assert!(bundle.contains("settings.toml") && bundle.contains("hodei_raft_leader 1"), "it is whole");
    let key = key.rsplit('.').next().unwrap_or(&key).to_owned();
    for secret in ["planted-", &token, &key, "PRIVATE KEY"] {
        assert!(!bundle.contains(secret), "{secret} is in it");
    }
}

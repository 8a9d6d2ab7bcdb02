//! The secrets key is rotated, and jobs get the same values on every node that comes later.

use std::{fs, time::Duration};

use cluster_tests::{Cluster, Node, cli::Cli, wait};
use serde_json::{Value, json};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
pub const BEFORE_RESEAL: &str = "reseal::before-propose";
/// More than the leader reseals at once.
const SECRETS: usize = 17;

async fn put(cli: &Cli, name: &str) {
    cli.run_with_input(&["secret", "put", name], Some(&format!("value of {name}"))).await.expect(0);
}

async fn assert_opens(cli: &Cli, name: &str) {
    let (secret, script) = (format!("{name}=VALUE"), format!("test \"$VALUE\" = 'value of {name}'"));
    // After a restore, a job waits for its `lost_after`.
    cli.ok(&["job", "run", "--lost-after", "5s", "--secret", &secret, "--", "sh", "-c", &script]).await;
}

fn counts(key: &Value) -> Value {
    json!([key["number"], key["secrets"], key["pending"]])
}

#[tokio::test]
async fn a_node_that_slept_finishes_the_rotation_of_a_leader_that_died_half_way() {
    let orders = tempfile::tempdir().unwrap();
    let mut cluster = Cluster::start_with(0..3, |node: &mut Node, _| node.die_by(Some(orders.path()))).await;
    let cli = cluster.cli().request_timeout(WAIT_TIMEOUT);
    for number in 0..SECRETS {
        put(&cli, &format!("s{number:02}")).await;
    }
    let listed = cli.json(&["secret", "list"]).await;

    cluster.nodes[2].stop().await;
    assert_eq!(counts(&cli.json(&["secret", "rotate-key"]).await), json!([2, SECRETS, 0]));
    let failpoints: Vec<_> = cluster.nodes[..2].iter().map(|node| node.failpoints.clone().unwrap()).collect();
    // Whichever of the two leads dies before its second batch.
    failpoints.iter().for_each(|failpoints| failpoints.arm(BEFORE_RESEAL, 1));
    let rotating = cli.json(&["secret", "rotate-key"]);
    let recovering = async {
        wait::until_true("the leader dies", WAIT_TIMEOUT, async || failpoints[0].ended_at(BEFORE_RESEAL) > 0).await;
        failpoints.iter().for_each(|failpoints| failpoints.disarm(BEFORE_RESEAL));
        cluster.nodes[2].restart().await;
    };
    let (key, ()) = tokio::join!(rotating, recovering);
    assert_eq!(counts(&key), json!([3, SECRETS, 0]));
    assert_eq!(cli.json(&["secret", "list"]).await, listed);

    // All start again with only the first key on their disks, and a new node is the gateway that opens the secret.
    for node in &mut cluster.nodes {
        node.kill();
        node.restart().await;
    }
    let joined = cluster.join().await;
    cluster.agent(&[joined], &[]).await;
    assert_opens(&cli, "s16").await;
}

#[tokio::test]
async fn backups_from_before_and_after_a_rotation_are_restored() {
    let dir = tempfile::tempdir().unwrap();
    let (key, config) = (dir.path().join("operator.key").display().to_string(), dir.path().join("node.toml"));
    let recipient = Cli::nobody(dir.path()).ok(&["backup", "keygen", &key]).await;
    let place = dir.path().join("backups");
    fs::create_dir(&place).unwrap();
    fs::write(
        &config,
        format!("[backup]\nrecipients = [\"{}\"]\nto = \"file://{}\"\n", recipient.trim(), place.display()),
    )
    .unwrap();
    let env = ("HODEI_CONFIG".to_owned(), config.display().to_string());
    let mut cluster = Cluster::start_with(0..1, |node: &mut Node, _| node.env.push(env.clone())).await;
    cluster.keep_admin(&dir.path().join("admin"));
    cluster.agent(&[0], &[]).await;
    let cli = cluster.cli().request_timeout(WAIT_TIMEOUT);
    put(&cli, "db").await;
    cli.ok(&["token", "create", "--role", "user", "--name", "ana"]).await;
    cli.ok(&["secret", "link", "hers", "absent", "reference", "--for", "ana"]).await;
    cli.ok(&["cluster", "set", "--rights", "owners"]).await;
    let secrets = cli.json(&["secret", "list"]).await;
    // The automatic first backup could replace one of this test, if both had the same second in their names.
    let listed = ["backup", "list", "--output", "quiet"];
    wait::until_true("a first backup", WAIT_TIMEOUT, async || !cli.ok(&listed).await.is_empty()).await;
    let mut backups = Vec::new();
    for name in ["before.age", "after.age"] {
        let made = cli.ok(&["backup", "now", "--output", "quiet"]).await;
        fs::copy(made.trim_start_matches("file://"), dir.path().join(name)).unwrap();
        backups.push(dir.path().join(name).display().to_string());
        cli.ok(&["secret", "rotate-key"]).await;
    }

    for (backup, next_key) in backups.iter().zip([2, 3]) {
        let node = &mut cluster.nodes[0];
        node.kill();
        fs::remove_dir_all(&node.data).unwrap();
        let restored =
            node.command(&["restore", backup, "--key", &key, "--force", "--accept-data-loss"]).output().unwrap();
        assert!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
        node.restart().await;
        assert_opens(&cli, "db").await;
        assert_eq!(cli.json(&["secret", "list"]).await, secrets, "with the link, its users and their names");
        assert_eq!(cli.json(&["cluster", "status"]).await["rights"], "owners");
        assert_eq!(counts(&cli.json(&["secret", "rotate-key"]).await), json!([next_key, 1, 0]));
    }
}

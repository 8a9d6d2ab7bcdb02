//! Linked secrets, with a source that reads files. `cluster-tests/system/operations/vault.sh` tests the source for Vault.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, time::Duration};

use cluster_tests::{Cluster, wait};
use serde_json::Value;

use super::{contains, files, put, sha256};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Not the password of the other tests: they search the environments of all processes for theirs.
const PASSWORD: &str = "linked-horse-battery-52c8e4";
const PRINT: [&str; 3] = ["sh", "-c", "printf %s \"$VALUE\" | sha256sum; echo \"$VALUE\""];

/// Files beside it switch it: with `down` it fails, with `flaky` only `get` does, and with `once` only the next `get`. With `quota`, the
/// next `get` and all checks until then are throttled. Its own file has the value in upper case, so that the search for the value does not find it.
const SOURCE: &str = r##"#!/bin/sh
cd "${0%/*}"
request=$(cat)
[ ! -e down ] || { echo "it is sealed" >&2; exit 1; }
[ ! -e quota ] || { [ "$1" = check ] || rm quota; echo "slow down (HTTP 429)" >&2; exit 1; }
[ "$1" = get ] || exit 0
echo "$request" >> requests
[ ! -e once ] || { rm once; exit 1; }
[ ! -e flaky ] || { echo "it is overloaded" >&2; exit 1; }
case $request in
  *'"reference":"db"'*) printf '{"value": "%s"}' "$(tr A-Z a-z < upper-case)" ;;
  *'"reference":"app#a"'*) echo '{"value": "a"}' ;;
  *'"reference":"app#d"'*) echo '{"value": "d", "other_values": {"app#b": "b", "app#c": "c"}}' ;;
  *'"reference":"slow"'*) sleep 5; echo '{"value": "slow"}' ;;
  *) echo "refused: no such path" >&2; exit 1 ;;
esac
"##;

/// A cluster in which only the first node has the source `files`, in the directory `sources`.
async fn start(nodes: usize) -> Cluster {
    let mut cluster = Cluster::empty();
    let directory = cluster.dir().join("sources");
    fs::create_dir(&directory).unwrap();
    fs::write(directory.join("upper-case"), PASSWORD.to_uppercase()).unwrap();
    fs::write(directory.join("files"), SOURCE).unwrap();
    fs::set_permissions(directory.join("files"), fs::Permissions::from_mode(0o755)).unwrap();
    let variable = |directory: &Path| ("HODEI_SECRET_SOURCES_DIR".to_owned(), directory.display().to_string());
    cluster.env.push(variable(&cluster.dir().join("no-sources")));
    let first = cluster.prepare();
    cluster.nodes[first].env.push(variable(&directory));
    cluster.nodes[first].start(&["init"]).await;
    for _ in 1..nodes {
        cluster.join().await;
    }
    cluster
}

async fn expect_value(cluster: &Cluster, job: &str, value: &str) -> Value {
    let ended = cluster.wait_state(job, "Succeeded").await;
    assert_eq!(cluster.cli().ok(&["job", "logs", job]).await, sha256(value) + &"*".repeat(value.len()));
    ended
}

#[tokio::test]
async fn a_gateway_without_the_source_gets_the_value_from_another_node() {
    let mut cluster = start(2).await;
    cluster.agent(&[1], &[]).await;
    let cli = cluster.cli_at(0);
    let submit = async || cluster.submit(&["--secret", "db=VALUE"], &PRINT).await;
    put(&cluster, "db", "a stored value").await;
    assert_eq!(cli.ok(&["secret", "link", "db", "files", "db", "--output", "quiet"]).await, "2");
    let job = submit().await;
    let ended = expect_value(&cluster, &job, PASSWORD).await;
    let requests = fs::read_to_string(cluster.dir().join("sources/requests")).unwrap();
    let request: Value = serde_json::from_str(requests.lines().rfind(|line| line.contains(&job)).unwrap()).unwrap();
    let told = ["job", "attempt", "owner"].map(|key| &request[key]);
    assert_eq!(told, ["id", "attempt", "submitted_by"].map(|key| &ended[key]), "{request}");
    assert_eq!(cli.json(&["secret", "list"]).await[0]["source"], "files");

    // The source gives three of these keys at once, and one only if it is asked for it. Two secrets have the same link.
    let mut job = vec!["job".to_owned(), "run".to_owned()];
    for (name, key) in [("A", "a"), ("B", "b"), ("C", "c"), ("D", "d"), ("E", "d")] {
        cli.ok(&["secret", "link", name, "files", &format!("app#{key}")]).await;
        job.push(format!("--secret={name}={name}"));
    }
    job.extend(["--", "sh", "-c", "echo $A$B$C$D$E $HODEI_JOB_ID $HODEI_ATTEMPT"].map(str::to_owned));
    fs::write(cluster.dir().join("sources/quota"), "").unwrap();
    let printed = cli.ok(&job.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let ["abcdd", job, "1"] = printed.split(' ').collect::<Vec<_>>()[..] else { panic!("{printed}") };
    assert_eq!(fs::read_to_string(cluster.dir().join("sources/requests")).unwrap().matches(job).count(), 2);

    // On a slow machine, a trial read may time out. The node that is asked lacks the source.
    wait::until_true("a mistyped link is refused", WAIT_TIMEOUT, async || {
        let other = cluster.cli_at(1);
        other.run(&["secret", "link", "db", "files", "db"]).await;
        other.run(&["secret", "link", "db", "files", "typo"]).await.stderr.contains("secret db is unchanged")
    })
    .await;
    wait::until_true("the link warns of the reference", WAIT_TIMEOUT, async || {
        let linked = cli.run(&["secret", "link", "db", "files", "typo", "--force"]).await.expect(0);
        linked.stderr.contains("will fail: source files: no such path")
    })
    .await;
    let failed = cluster.wait_state(&submit().await, "Failed").await;
    assert_eq!(failed["reason"]["message"], "secret db: source files: no such path");
    assert_eq!(failed["reason"]["cause"], "no_secret");
    assert!(cli.run(&["secret", "link", "db", "../files", "db"]).await.expect(2).stderr.contains("source: expected"));
    wait::until_true("doctor names the node without the source", WAIT_TIMEOUT, async || {
        cli.run(&["doctor"]).await.text().contains("node 2: cannot run")
    })
    .await;

    // A trial read that times out on the other node does not count as a failure of the link.
    let slow = cluster.cli_at(1).run(&["secret", "link", "slow", "files", "slow"]).await.expect(0);
    assert!(slow.stderr.contains("the link is not checked: source files on node 1: timed out"), "{}", slow.stderr);

    put(&cluster, "db", "stored again").await;
    expect_value(&cluster, &submit().await, "stored again").await;
    let mut all = Vec::new();
    files(cluster.dir(), &mut all);
    let with = |text| all.iter().filter(|path| contains(&fs::read(path).unwrap_or_default(), text)).collect::<Vec<_>>();
    assert!(
        with("typo").iter().any(|path| path.starts_with(&cluster.nodes[1].data)),
        "the search finds what nodes store"
    );
    assert!(with(PASSWORD).is_empty(), "{:?}", with(PASSWORD));
}

#[tokio::test]
async fn only_jobs_that_need_a_failing_source_wait_and_it_costs_them_nothing() {
    let mut cluster = start(1).await;
    cluster.agent(&[0], &["--capacity", "1"]).await;
    let (cli, sources) = (cluster.cli(), cluster.dir().join("sources"));
    cli.ok(&["secret", "link", "db", "files", "db"]).await;
    let submit = async || cluster.submit(&["--secret", "db=VALUE", "--max-attempts", "1"], &PRINT).await;
    fs::write(sources.join("once"), "").unwrap();
    expect_value(&cluster, &submit().await, PASSWORD).await;

    fs::write(sources.join("flaky"), "").unwrap();
    let job = submit().await;
    let waits_with = async |outage: &str| {
        wait::until_true(outage, WAIT_TIMEOUT, async || {
            let answer = cli.json(&["job", "explain", &job]).await;
            answer["blocker"] == "secret_source" && answer["note"] == format!("secret db: {outage}")
        })
        .await;
        wait::until_true("doctor reports it", WAIT_TIMEOUT, async || {
            cli.run(&["doctor"]).await.text().contains(outage)
        })
        .await;
        cluster.wait_state(&cluster.submit(&[], &["true"]).await, "Succeeded").await;
    };
    waits_with("source files cannot read db: it is overloaded (node 1)").await;
    fs::write(sources.join("down"), "").unwrap();
    waits_with("source files is down: it is sealed (node 1)").await;

    fs::remove_file(sources.join("flaky")).unwrap();
    fs::remove_file(sources.join("down")).unwrap();
    let ended = expect_value(&cluster, &job, PASSWORD).await;
    let first = &ended["attempts"][0];
    assert_eq!(
        (&first["reason"]["kind"], &first["next"]["kind"]),
        (&"secret_unavailable".into(), &"put_back".into()),
        "{ended}"
    );
}

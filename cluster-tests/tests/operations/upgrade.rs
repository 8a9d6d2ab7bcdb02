//! Upgrades a cluster from feature level 1. `cluster-tests/system/operations/upgrade.sh` does this with the binaries of that release.
//! Here, data directories of level 1 are enough.

use std::{fs, path::Path, process::Stdio, time::Duration};

use cluster_tests::{Cluster, wait};
use hodei_state::FEATURE_LEVEL;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

fn level_line(level: u32) -> String {
    format!("level = {level}\n")
}

/// Changes a prepared directory to that of an earlier release. With level 1, `identity.toml` has no level.
pub(crate) fn set_level(data: &Path, level: u32) {
    let path = data.join("identity.toml");
    let sealed = fs::read_to_string(&path).unwrap();
    let (content, _) = sealed.split_once("\n# crc32c ").unwrap();
    let content =
        content.replace(&level_line(FEATURE_LEVEL), &if level == 1 { String::new() } else { level_line(level) });
    fs::write(&path, format!("{content}\n# crc32c {:08x}\n", crc32c::crc32c(content.as_bytes()))).unwrap();
}

fn is_finalized(data: &Path) -> bool {
    fs::read_to_string(data.join("identity.toml")).unwrap().contains(&level_line(FEATURE_LEVEL))
}

#[tokio::test]
async fn an_upgrade_is_finalized_once_every_node_is_there() {
    let mut cluster = Cluster::empty();
    cluster.prepare();
    let mut prepare = cluster.nodes[0].command(&["init", "--prepare-only"]);
    assert!(prepare.stderr(Stdio::null()).status().unwrap().success());
    assert!(is_finalized(&cluster.nodes[0].data), "a new cluster has nothing to finalize");
    set_level(&cluster.nodes[0].data, 1);
    cluster.nodes[0].start(&["init"]).await;
    cluster.join().await;
    cluster.join().await;
    cluster.wait_healthy(3).await;
    assert!(cluster.nodes.iter().all(|node| !is_finalized(&node.data)), "new nodes take the cluster's level");
    let status = cluster.wait_status(0).await;
    assert_eq!(
        (&status["feature_level"], &status["upgrade"]["feature_level"]),
        (&1.into(), &FEATURE_LEVEL.into()),
        "{status}"
    );
    assert!(status["upgrade"]["due_in_ms"].as_u64().unwrap() > 6 * 24 * 60 * 60 * 1000, "{status}");

    // The upgrade waits for a node that is off, and names it.
    let off = cluster.id_of(2).await;
    cluster.nodes[2].stop().await;
    wait::until_true("the leader sees that the node is gone", WAIT_TIMEOUT, || async {
        cluster.wait_status(0).await["upgrade"]["off"] == serde_json::json!([off])
    })
    .await;
    let refused = cluster.cli_at(0).run(&["cluster", "upgrade", "finalize"]).await.expect(1);
    assert!(refused.stderr.contains(&format!("because node {off} is off")), "{}", refused.stderr);
    assert!(!is_finalized(&cluster.nodes[0].data));

    cluster.nodes[2].restart().await;
    cluster.wait_healthy(3).await;
    assert_eq!(
        cluster.cli_at(1).ok(&["cluster", "upgrade", "finalize", "--output", "quiet"]).await,
        FEATURE_LEVEL.to_string()
    );
    assert!(cluster.nodes.iter().all(|node| is_finalized(&node.data)));
    let status = cluster.wait_status(1).await;
    assert_eq!(
        (&status["feature_level"], &status["upgrade"]),
        (&FEATURE_LEVEL.into(), &serde_json::Value::Null),
        "{status}"
    );

    // Restarted nodes and new nodes have the new level.
    cluster.nodes[0].stop().await;
    cluster.nodes[0].restart().await;
    let new = cluster.join().await;
    cluster.wait_healthy(4).await;
    assert!(is_finalized(&cluster.nodes[new].data));
}

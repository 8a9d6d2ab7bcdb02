//! Gives a cluster files of jobs, user names and rights, a second CA and a second secrets key, a linked secret, a pipeline that waits
//! for a limit, and a start time.

use std::fs;

use crate::Cluster;

/// A pipeline whose job stays pending. Its first run therefore holds the limit `production`, and a second run waits.
const PIPELINE: &str = r#"
name = "guarded"
limits = ["production"]
jobs.deploy.constraints = [{attribute = "label.zone", operator = "=", value = "none"}]
jobs.deploy.run = 'true'
"#;

/// Adds jobs with files and a start time, two pipelines that share a limit, the user `ana`, a linked secret, a second
/// CA and a second secrets key. No job changes its state after this returns.
pub(super) async fn add(cluster: &Cluster) {
    let cli = cluster.cli();
    let input = cluster.dir().join("input.txt");
    fs::write(&input, "kept").expect("the cluster's directory is writable");
    let options = ["--name", "copy", "--input-file", &input.to_string_lossy(), "--output-file", "output.txt"];
    let copy = cluster.submit(&options, &["cp", "input.txt", "output.txt"]).await;
    cluster.wait_state(&copy, "Succeeded").await;

    for _ in 0..2 {
        cli.run_with_input(&["pipeline", "submit", "-f", "-"], Some(PIPELINE)).await.expect(0);
    }
    cluster.submit(&["--name", "later", "--start-at", "30d"], &["true"]).await;

    let token = cli.ok(&["-o", "quiet", "token", "create", "--role", "user", "--name", "ana"]).await;
    let ana = cluster.cli().with_identity(cluster.dir().join("ana"));
    ana.ok(&["enroll", &cluster.nodes[0].address.to_string(), "--token", &token]).await;
    for command in [
        "cluster set --rights owners",
        "secret link linked vault kv/data/db#password --for ana",
        "ca add",
        "ca use 2",
        "secret rotate-key",
    ] {
        cli.ok(&command.split(' ').collect::<Vec<_>>()).await;
    }
}

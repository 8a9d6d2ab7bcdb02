//! Released agents and command lines after rotations of the CA that they have not heard of.

use std::path::Path;

use cluster_tests::Cluster;
use uuid::Uuid;

use super::{Report, add_agent, run_on};

/// `cluster` is upgraded and finalized, and makes new agents with the released binary.
pub async fn rotate(cluster: &mut Cluster, released: &Path, report: &mut Report) {
    report.step("a released agent that knows only the first CA connects after three rotations");
    cluster.keep_admin(&cluster.dir().join("admin"));
    let (sleeper, token) = (add_agent(cluster).await, cluster.token("agent").await);
    cluster.agents[sleeper].stop().await;
    for number in ["2", "3", "4"] {
        cluster.cli().ok(&["ca", "add"]).await;
        cluster.cli().ok(&["ca", "use", number]).await;
    }
    cluster.start_agent(sleeper).await;
    run_on(cluster, sleeper).await;

    report.step("released agents enrol with tokens from before and after the rotations");
    let label = format!("agent={}", cluster.agents.len());
    let before = cluster.prepare_agent(&Uuid::now_v7().to_string(), &[0], &["--token", &token, "--label", &label]);
    cluster.start_agent(before).await;
    for agent in [before, add_agent(cluster).await] {
        run_on(cluster, agent).await;
    }

    report.step(
        "a released command line that knows only the first CA works after its removal, and renews its certificate",
    );
    cluster.cli().ok(&["ca", "remove", "1", "--force"]).await;
    let cli = cluster.cli().of(released);
    for command in [&["job", "run", "--", "true"][..], &["renew"], &["job", "run", "--", "true"]] {
        cli.ok(command).await;
    }
}

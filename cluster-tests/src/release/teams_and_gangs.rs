//! Gives a cluster a team, a Unix account, a limit on resources, usage, a gang, a warm job, a batch job, and a pipeline of version 2.

use crate::Cluster;

/// A pipeline whose only job stays pending, because no worker matches its constraint.
const PIPELINE: &str = r#"
version = 2
name = "second"
jobs.deploy.constraints = [{attribute = "label.zone", operator = "=", value = "none"}]
jobs.deploy.run = 'true'
"#;

/// Adds the team `web` with a limit and some usage, a pending gang, two held jobs and a pipeline. The user `ana` must
/// exist. No job changes its state after this returns.
pub(super) async fn add(cluster: &Cluster) {
    let cli = cluster.cli();
    for command in ["team put web --member ana", "user set ana --account ana", "limit put team:web --gpus 4 --cpu 8"] {
        cli.ok(&command.split(' ').collect::<Vec<_>>()).await;
    }
    let ana = cluster.cli().with_identity(cluster.dir().join("ana"));
    ana.ok(&["job", "run", "--name", "shared", "--team", "web", "--cpu", "1", "--", "true"]).await;

    cluster.submit(&["--name", "gang", "--machines", "2", "--constraint", "label.zone=none"], &["true"]).await;
    cluster.submit(&["--name", "warm", "--warm", "model", "--hold"], &["true"]).await;
    // Export only one variable, so that the archive does not contain the environment of the user who creates it.
    ana.ok(&["sbatch", "--hold", "--export=RATE=0.5", "--job-name", "batch", "--wrap", "true"]).await;
    cli.run_with_input(&["pipeline", "submit", "-f", "-"], Some(PIPELINE)).await.expect(0);
}

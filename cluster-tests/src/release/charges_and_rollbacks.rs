//! Gives a cluster what feature level 6 added: charged teams, captured variables, an exclusive job, a default limit, scheduler
//! settings, a pool on request, and rollbacks.

use crate::{Cli, Cluster};

/// A pipeline whose job `migrate` fails. Its job `rollback` then stays pending, because no worker matches its
/// constraint.
const PIPELINE: &str = r#"
version = 2
name = "undone"
jobs.migrate.run = 'false'

[jobs.rollback]
depends_on = ["migrate"]
if = "failure"
undoes = ["migrate"]
constraints = [{attribute = "label.zone", operator = "=", value = "none"}]
run = 'true'
"#;

/// Adds limits, scheduler settings, a pool, jobs of the user `ana`, and a pipeline with a pending rollback. `ana` and
/// her team `web` must exist. No job changes its state after this returns.
pub(super) async fn add(cluster: &Cluster) {
    for command in [
        "user set ana --team web",
        "limit put user:* --gpus 2",
        "limit put user:ana --weight 2 --gpus any",
        "scheduler set --backfill timeouts --half-life 7d",
        "pool set costly --provider spare --max 1 --on-request",
    ] {
        run(&cluster.cli(), command).await;
    }

    let variables = [("CAPTURED".to_owned(), "personal".to_owned())];
    let ana = cluster.cli().with_identity(cluster.dir().join("ana")).env(&variables);
    run(&ana, "job run --name charged --cpu 1 -- true").await;
    run(&ana, "job submit --name exclusive --exclusive --hold -- true").await;
    run(&ana, "sbatch --hold --export=CAPTURED --account web --job-name captured --wrap true").await;

    // Cancel a pipeline after its failure. Its rollback job is exempt from the cancel, and stays pending.
    ana.run_with_input(&["pipeline", "submit", "-f", "-"], Some(PIPELINE)).await.expect(0);
    cluster.wait_state("migrate", "Failed").await;
    run(&ana, "pipeline cancel undone").await;
}

async fn run(cli: &Cli, command: &str) {
    let words: Vec<_> = command.split(' ').collect();
    cli.ok(&words).await;
}

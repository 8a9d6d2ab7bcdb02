//! Gives a cluster what feature level 8 added: files in parts, doubtful checkpoints, a usage history, marks, services, a held task,
//! maxima of limits, a drained GPU, a repair, and saved shares.

use std::{fs, time::Duration};

use tokio::time::sleep;

use crate::{Cli, Cluster, wait};

/// The size of the file of the job `parts`, which has only zeros. Files above 8 MiB travel in parts.
pub const LARGE_FILE_BYTES: usize = 9 << 20;

/// The leader saves the shares every five minutes, and no command shows that it has.
const SHARES_SAVED_AFTER: Duration = Duration::from_secs(310);
/// An attempt of 30 seconds or more keeps a history.
const HISTORY_TIMEOUT: Duration = Duration::from_secs(90);

/// A pipeline with keys that have the names of options. It is stored with a warning about `report`.
const PIPELINE: &str = r#"
name = "approved"
jobs.approve = {hold = true, memory = "64MiB", run = "true"}
jobs.cleanup = {depends_on = ["approve"], if = "failure", run = "true"}
jobs.report = {depends_on = ["approve", "cleanup"], hold = true, retries = 2, run = "true"}
"#;

/// The user `ana` and her team `web` must exist. No job changes its state after this returns.
pub(super) async fn add(cluster: &mut Cluster) {
    let cli = cluster.cli();
    let measured = cluster.submit(&["--name", "measured"], &["sleep", "35"]).await;

    for command in [
        "limit put team:web --max-priority 10 --max-grace-period 5m",
        "job submit --name with-service --hold --image debian:12 --service db=postgres:17,port=5432,env=A=b -- true",
        "job submit --name tasks --array 1-3 --constraint label.zone=none -- true",
        "job hold tasks[2]",
        "job update tasks[2] --priority 3",
        "job submit --name after-task --depends-on tasks[3] -- true",
        "job submit --name rejected --hold -- true",
        "job update rejected --progress reviewing",
        "job mark rejected --failed --reason untested",
        "sbatch --export=NONE --hold --job-name single --dependency singleton --array 1-2 --wrap true",
    ] {
        run(&cli, command).await;
    }

    cli.run_with_input(&["template", "put", "approved", "-f", "-"], Some(PIPELINE)).await.expect(0);
    run(&cli, "pipeline submit --template approved").await;
    run(&cli, "job mark approve --succeeded").await;

    copy_large_file(cluster).await;
    leave_doubtful_checkpoints(cluster).await;
    release_as_team_member(cluster).await;
    drain_gpu_and_repair(cluster).await;

    wait::until_true("the job has a history", HISTORY_TIMEOUT, || async {
        cluster.job(&measured).await["state"] == "Succeeded"
    })
    .await;
    sleep(SHARES_SAVED_AFTER).await;
}

async fn copy_large_file(cluster: &Cluster) {
    fs::write(cluster.dir().join("large"), vec![0; LARGE_FILE_BYTES]).expect("the cluster's directory is writable");
    run(&cluster.cli(), "job run --name parts --input-file large --output-file copy -- cp large copy").await;
}

/// Leaves the job `crashed` with unconfirmed content in two directories, and the job `resumed` with what two failures have left.
async fn leave_doubtful_checkpoints(cluster: &Cluster) {
    let options = ["--name", "crashed", "--checkpoint", "model", "--checkpoint", "data"];
    let crashed = cluster.submit(&options, &["bash", "-c", "echo a > model/a; echo b > data/b; kill -SEGV $$"]).await;
    cluster.wait_state(&crashed, "Failed").await;

    let options = ["--name", "resumed", "--checkpoint", "state", "--retries", "1"];
    let resumed = cluster.submit(&options, &["sh", "-c", "echo $HODEI_ATTEMPT > state/attempt; exit 1"]).await;
    cluster.wait_state(&resumed, "Failed").await;
}

/// Enrolls `bob` into the team `web`. He releases a job of `ana`.
async fn release_as_team_member(cluster: &Cluster) {
    let [ana, bob] = ["ana", "bob"].map(|name| cluster.cli().with_identity(cluster.dir().join(name)));
    let token = cluster.cli().ok(&["-o", "quiet", "token", "create", "--role", "user", "--name", "bob"]).await;
    bob.ok(&["enroll", &cluster.nodes[0].address.to_string(), "--token", &token]).await;
    run(&cluster.cli(), "team add web bob").await;

    let job =
        ana.ok(&["-o", "quiet", "job", "submit", "--name", "released", "--team", "web", "--hold", "--", "true"]).await;
    bob.ok(&["job", "release", &job]).await;
    cluster.wait_state(&job, "Succeeded").await;
}

/// Drains one GPU of a new worker, drains that worker for a repair before its maintenance, and stops its agent.
async fn drain_gpu_and_repair(cluster: &mut Cluster) {
    let agent = cluster.agent(&[0], &["--gpus", "2"]).await;

    let worker = &cluster.agents[agent].worker;
    for options in ["--gpu 1 --reason ecc", "--at 30d --reason driver", "--keep-plan --reason fan"] {
        run(&cluster.cli(), &format!("worker drain {worker} {options}")).await;
    }
    cluster.agents[agent].stop().await;
}

async fn run(cli: &Cli, command: &str) {
    let words: Vec<_> = command.split(' ').collect();
    cli.ok(&words).await;
}

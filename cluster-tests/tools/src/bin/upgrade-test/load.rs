//! Jobs that run during the whole upgrade, and the check of how they ended.
//!
//! One long job on each agent prints numbered lines until the upgrade is done, and a command line follows its output.
//! Short jobs are submitted one after the other.

use std::{fs, path::PathBuf, time::Duration};

use cluster_tests::{Cli, Cluster, cluster::SETTLE_TIMEOUT, proc::Proc};
use tokio::{task::JoinHandle, time::sleep};

/// The number of lines that a short job prints.
const SHORT: usize = 20;
/// The time between two short jobs.
const SUBMIT_INTERVAL: Duration = Duration::from_millis(300);

/// The jobs of one upgrade.
pub struct Load {
    /// Jobs end, and no more jobs are submitted, when this file exists.
    end: PathBuf,
    /// Jobs, each with the command line that follows its output.
    long: Vec<(String, Proc)>,
    /// The ids of the short jobs.
    short: JoinHandle<Vec<String>>,
}

impl Load {
    /// Begins to run jobs on all agents.
    pub async fn begin(cluster: &Cluster) -> Self {
        let end = cluster.dir().join("end");
        let script = format!(
            "i=0; while [ ! -e {} ]; do i=$((i+1)); echo line $i; sleep 0.05; done; echo last $i",
            end.display()
        );
        let mut long = Vec::new();
        for agent in 0..cluster.agents.len() {
            let job = cluster.submit(&["--constraint", &crate::on(agent)], &["bash", "-c", &script]).await;
            let follower = cluster.cli().spawn(&format!("follow{agent}"), &["job", "logs", "--follow", &job]);
            cluster.wait_state(&job, "Running").await;
            long.push((job, follower));
        }
        Self { short: tokio::spawn(submit_short(cluster.cli(), end.clone())), end, long }
    }

    /// Ends the jobs. Returns the number of jobs and of their lines.
    ///
    /// # Panics
    /// If a job failed, ran more than once or has not all of its output.
    pub async fn end(self, cluster: &Cluster) -> (usize, usize) {
        fs::write(&self.end, "").expect("the cluster's directory is writable");
        let short = self.short.await.expect("every job can be submitted");
        let (mut wrong, mut lines) = (Vec::new(), 0);
        let jobs = self.long.len() + short.len();
        for (job, mut follower) in self.long {
            let output = output_of(cluster, &job, &mut wrong).await;
            let printed = output.lines().count().saturating_sub(1);
            if output != format!("{}\nlast {printed}", numbered(printed)) {
                wrong.push(format!("the output of job {job} is wrong after {} lines", right_lines(&output)));
            }
            let followed = follower.exit(SETTLE_TIMEOUT).await;
            if !followed.success() || follower.stdout_text().trim_end() != output {
                wrong.push(format!(
                    "the command line that followed job {job} printed other output: {followed}, {}",
                    follower.stderr_text()
                ));
            }
            lines += printed + 1;
        }
        for job in &short {
            let output = output_of(cluster, job, &mut wrong).await;
            if output != numbered(SHORT) {
                wrong.push(format!("the output of job {job} is wrong after {} lines", right_lines(&output)));
            }
            lines += SHORT;
        }
        assert!(wrong.is_empty(), "{}", wrong.join("\n"));
        (jobs, lines)
    }
}

async fn submit_short(cli: Cli, end: PathBuf) -> Vec<String> {
    let script = format!("for i in $(seq {SHORT}); do echo line $i; sleep 0.02; done");
    let mut jobs = Vec::new();
    while !end.exists() {
        // If an agent is killed before it starts a job that it has accepted, the job waits for the end of its lease.
        let options = ["job", "submit", "--output", "quiet", "--lost-after", "15s"];
        jobs.push(cli.ok(&[&options[..], &["--", "bash", "-c", &script]].concat()).await);
        sleep(SUBMIT_INTERVAL).await;
    }
    jobs
}

/// Waits for the end of a job. Returns its output and adds to `wrong` if the job failed or ran more than once.
async fn output_of(cluster: &Cluster, job: &str, wrong: &mut Vec<String>) -> String {
    let ended = cluster.wait_job(job, "ended", |job| !job["finished_at"].is_null()).await;
    let attempts = ended["attempts"].as_array().into_iter().flatten();
    if ended["state"] != "Succeeded" || attempts.filter(|attempt| !attempt["started_at"].is_null()).count() != 1 {
        wrong.push(format!("job {job} failed or ran more than once: {ended}"));
    }
    cluster.cli().ok(&["job", "logs", job]).await
}

fn numbered(lines: usize) -> String {
    (1..=lines).map(|line| format!("line {line}")).collect::<Vec<_>>().join("\n")
}

/// The number of lines before the first one that does not have its number.
fn right_lines(output: &str) -> usize {
    output.lines().zip(1..).take_while(|(line, number)| *line == format!("line {number}")).count()
}

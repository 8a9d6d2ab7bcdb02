//! Tells a user who waits for a pipeline that the pipeline waits for a user.

use std::{collections::BTreeSet, time::Duration};

use hodei_proto::v1::{JobState, PipelineJob};

use super::run::{all_jobs, get_summary};
use crate::{client::Client, exit::Failure, output};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
const MAX_NAMED_JOBS: usize = 20;

/// Names each held job of the pipeline on stderr, once its dependencies have ended. Never returns.
pub(super) async fn report(client: &Client, pipeline: &str) -> ! {
    let mut reporter = Reporter { client, pipeline: pipeline.to_owned(), jobs_ended: None, named: BTreeSet::new() };
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        // The wait itself reports errors.
        if let Ok(Progress::Done) = reporter.poll().await {
            std::future::pending::<!>().await;
        }
    }
}

struct Reporter<'a> {
    client: &'a Client,
    pipeline: String,
    /// The number of ended jobs at the last listing. A held job becomes due only when another job ends.
    jobs_ended: Option<u32>,
    /// The ids of the jobs that were reported.
    named: BTreeSet<String>,
}

enum Progress {
    /// A held job still waits for its dependencies.
    Waiting,
    Done,
}

impl Reporter<'_> {
    async fn poll(&mut self) -> Result<Progress, Failure> {
        let summary = get_summary(self.client, &self.pipeline).await?.pipeline.unwrap_or_default();
        self.pipeline = summary.id;
        if summary.waits_for_limits || self.jobs_ended == Some(summary.jobs_ended) {
            return Ok(Progress::Waiting);
        }

        let jobs = all_jobs(self.client, &self.pipeline).await?;
        self.jobs_ended = Some(summary.jobs_ended);
        for job in due_holds(&jobs) {
            if self.named.len() < MAX_NAMED_JOBS && self.named.insert(job.id.clone()) {
                let PipelineJob { name, id, .. } = job;
                output::note(format_args!(
                    "hodei: job {name} is held; `hodei-node job release {id}` runs it, and `job mark` ends it without running it"
                ));
            }
        }

        let has_unnamed_holds = jobs.iter().any(|job| job.held && !self.named.contains(&job.id));
        Ok(if has_unnamed_holds && self.named.len() < MAX_NAMED_JOBS { Progress::Waiting } else { Progress::Done })
    }
}

/// The held jobs whose dependencies have all ended.
fn due_holds(jobs: &[PipelineJob]) -> impl Iterator<Item = &PipelineJob> {
    let is_unfinished =
        |job: &&PipelineJob| matches!(job.state(), JobState::Pending | JobState::Scheduled | JobState::Running);
    let unfinished: BTreeSet<_> = jobs.iter().filter(is_unfinished).map(|job| job.name.as_str()).collect();

    jobs.iter().filter(move |job| job.held && job.depends_on.iter().all(|name| !unfinished.contains(name.as_str())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_held_job_is_due_once_its_dependencies_have_ended() {
        let job = |name: &str, state: JobState, depends_on: &[&str]| PipelineJob {
            name: name.to_owned(),
            state: state.into(),
            held: state == JobState::Pending,
            depends_on: depends_on.iter().map(|name| (*name).to_owned()).collect(),
            ..PipelineJob::default()
        };
        let jobs = [
            job("build", JobState::Succeeded, &[]),
            job("test", JobState::Running, &["build"]),
            job("stage", JobState::Pending, &["build"]),
            job("deploy", JobState::Pending, &["build", "test"]),
        ];

        let due: Vec<_> = due_holds(&jobs).map(|job| job.name.as_str()).collect();
        assert_eq!(due, ["stage"]);
    }
}

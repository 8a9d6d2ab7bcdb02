//! Names the unfinished dependencies of a pending job.

use futures::StreamExt as _;
use hodei_proto::v1::{GetPipelineRequest, Job, PipelineJob};

use super::{
    ending::{has_ended, is_final_state},
    get::get,
};
use crate::{client::Client, commands::job::selection::concurrently, output};

const MAX_NAMED: usize = 5;
/// Each dependency outside of a pipeline file takes one request.
const MAX_REQUESTS: usize = 50;
const MAX_PIPELINE_JOBS: u32 = 1_000;

/// Names the first unfinished dependencies, and counts the rest. `None` if none was found, also after an error.
pub async fn unfinished_text(client: &Client, job: &Job, stale: bool) -> Option<String> {
    if job.open_needs == 0 {
        return None;
    }

    let mut names = Vec::new();
    let ids = job.spec.as_ref().map_or_default(|spec| spec.depends_on.as_slice());
    let mut answers = concurrently(ids.iter().take(MAX_REQUESTS).map(|id| get(client, id, stale)));
    while let Some(answer) = answers.next().await {
        if let Ok(upstream) = answer
            && !has_ended(&upstream)
        {
            names.push(output::label(&upstream.name, &upstream.id));
        }
        if names.len() == MAX_NAMED {
            break;
        }
    }

    // The dependencies from a pipeline file are known only to the pipeline, which has no stale reads.
    if names.is_empty() && !job.pipeline_id.is_empty() && !stale {
        let pipeline = job.pipeline_id.clone();
        let request = GetPipelineRequest { pipeline, limit: MAX_PIPELINE_JOBS, page_token: String::new() };
        let answer = client.read(&request).await.ok()?;
        names = unfinished_in_pipeline(&answer.jobs, &job.id);
    }
    list_text(&names, job.open_needs as usize)
}

fn unfinished_in_pipeline(newest_first: &[PipelineJob], id: &str) -> Vec<String> {
    let Some(job) = newest_first.iter().find(|job| job.id == id) else { return Vec::new() };
    let upstream = newest_first.iter().rev().filter(|other| job.depends_on.contains(&other.name));
    upstream.filter(|other| !is_final_state(other.state())).map(|other| other.name.clone()).collect()
}

fn list_text(names: &[String], open: usize) -> Option<String> {
    let named = &names[..names.len().min(MAX_NAMED)];
    let more = open.max(names.len()) - named.len();
    let suffix = if more > 0 { format!(" and {more} more") } else { String::new() };
    (!named.is_empty()).then(|| format!("{}{suffix}", named.join(", ")))
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::JobState;

    use super::*;

    #[test]
    fn only_unfinished_dependencies_are_named() {
        let job = |name: &str, state: JobState| PipelineJob {
            id: name.to_owned(),
            name: name.to_owned(),
            state: state.into(),
            ..PipelineJob::default()
        };
        let jobs = [
            PipelineJob { depends_on: vec!["build".into(), "test".into()], ..job("deploy", JobState::Pending) },
            job("docs", JobState::Running),
            job("test", JobState::Running),
            job("build", JobState::Succeeded),
        ];

        assert_eq!(unfinished_in_pipeline(&jobs, "deploy"), ["test"]);
    }

    #[test]
    fn a_long_list_counts_the_rest() {
        let names = ["a", "b", "c", "d", "e", "f"].map(str::to_owned);

        assert_eq!(list_text(&names[..1], 1).unwrap(), "a");
        assert_eq!(list_text(&names, 9).unwrap(), "a, b, c, d, e and 4 more");
        assert_eq!(list_text(&[], 9), None);
    }
}

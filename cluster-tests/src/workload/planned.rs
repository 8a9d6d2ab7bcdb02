//! Submits witnessed jobs that have dependencies or share a limit (S18).

use std::time::Duration;

use hodei_proto::v1::JobSpec;
use rand::RngExt as _;
use uuid::Uuid;

use super::jobs;
use crate::{
    client::shell,
    context::{RunContext, Witnesses},
    history::{Submit, WITNESS_PREFIX},
};

/// The pause between two groups of jobs. It is longer than a group runs, or the jobs would pile up behind the limit.
const GROUP_INTERVAL: Duration = Duration::from_millis(3_000);
/// The name of the limit. It is never configured, so it has the default of one job at a time.
const LIMIT: &str = "one";
/// How long a job runs, in milliseconds.
const RUN_TIME_MS: std::ops::Range<u64> = 100..700;

/// Submits groups of jobs until the run is quiet: two that share a limit, and one that depends on both.
pub async fn submit(context: RunContext) {
    let (proc, mut rng) = context.process();
    while !context.is_quiet() {
        let mut after = Vec::new();
        for _ in 0..2 {
            let limited = Submit { limit: LIMIT.to_owned(), ..Submit::default() };
            after.extend(submit_one(&context, proc, rng.random_range(RUN_TIME_MS), limited).await);
        }
        if !after.is_empty() {
            submit_one(&context, proc, rng.random_range(RUN_TIME_MS), Submit { after, ..Submit::default() }).await;
        }
        RunContext::pause(&mut rng, GROUP_INTERVAL).await;
    }
}

/// Submits a witnessed job. Returns its id if the submission was acknowledged.
async fn submit_one(context: &RunContext, proc: u32, run_ms: u64, asked: Submit) -> Option<String> {
    let id = Uuid::now_v7().to_string();
    let run = run_ms.to_string();
    let Witnesses { program, dir } = context.witnesses();
    let command = shell(program, &[dir, "--for-ms", &run, "--lines", "0"]);
    let limits = Some(asked.limit.clone()).filter(|limit| !limit.is_empty()).into_iter().collect();
    let run_if = if asked.after.is_empty() { String::new() } else { "always".to_owned() };
    let spec = JobSpec { limits, depends_on: asked.after.clone(), run_if, ..jobs::patient(command) };
    let asked = Submit { payload: format!("{WITNESS_PREFIX}{run_ms}"), ..asked };
    let (_, mut rng) = context.process();
    jobs::queue_as(context, proc, context.any_node(&mut rng), &id, spec, asked).await.ok()
}

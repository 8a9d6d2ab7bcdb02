//! Tests preemption. A training job takes all memory of its worker, and urgent jobs on that worker repeatedly
//! preempt it.

use std::time::Duration;

use cluster_tests::{
    client::shell,
    context::RunContext,
    workload::{jobs, training},
};
use hodei_proto::v1::{Constraint, JobSpec, Resources};
use uuid::Uuid;

use super::requests::any_client;

const PREEMPTION_INTERVAL: Duration = Duration::from_secs(4);

/// Runs the training and the urgent jobs. `workers` has the ids of the model agents, in the order of their numbers.
pub async fn run(context: RunContext, workers: Vec<String>) {
    let id = Uuid::now_v7().to_string();
    let mut spec = JobSpec { preemptible: true, resources: Some(all_memory(&context)), ..training::spec(&context) };
    let retry = spec.retry.get_or_insert_default();
    retry.preemption = retry.infrastructure;

    tokio::join!(training::run(context.clone(), id.clone(), spec), preempt(&context, &id, &workers));
}

async fn preempt(context: &RunContext, victim: &str, workers: &[String]) {
    let (proc, mut rng) = context.process();
    loop {
        RunContext::pause(&mut rng, PREEMPTION_INTERVAL).await;
        if context.is_quiet() {
            return;
        }

        // Find the worker of the victim's latest attempt.
        let Ok(mut job) = training::get(&any_client(context), victim).await else { continue };
        let Some(attempt) = job.attempts.pop() else { continue };
        let Some(number) = workers.iter().position(|worker| *worker == attempt.worker_id) else { continue };

        // Pin an urgent job to that worker, where it fits only if the victim is preempted.
        let mut urgent =
            JobSpec { priority: 1, resources: Some(all_memory(context)), ..jobs::patient(shell("sleep", &["1"])) };
        urgent.constraints.push(Constraint {
            attribute: "hostname".to_owned(),
            operator: "=".to_owned(),
            value: format!("simulated-{number}"),
        });
        let id = Uuid::now_v7().to_string();
        let _ = jobs::queue(context, proc, context.any_node(&mut rng), &id, None, urgent, ("urgent", None)).await;
    }
}

fn all_memory(context: &RunContext) -> Resources {
    Resources { memory_mb: context.offered().memory_mb, ..Resources::default() }
}

//! `queue`: shows how many jobs wait, and why.

use hodei_api_types::{internal, jobfile::Gpus, json};
use hodei_proto::v1::{BlockedCount, Capacity, GetQueueStatusRequest, GetQueueStatusResponse, QueueClass};
use serde::Serialize;

use super::{
    job::status::explain::{blocker_text, start_text},
    worker::cores_text,
};
use crate::{
    Global,
    exit::CommandResult,
    output::{self, Output},
};

/// Show how many jobs are pending and why, how many are running, and how much capacity is in use.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Jobs with the same requirements form a class. In JSON, `blocker` has the values of `job explain`, or\n`behind`: there is capacity for only some jobs of the class, and the rest wait behind them.\n\nExample:\n  hodei-node queue --output json"
)]
pub struct Args {
    /// Accept an answer that may be out of date; works even if most nodes are down
    #[arg(long)]
    stale: bool,
}

struct Queue(GetQueueStatusResponse);

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let message = GetQueueStatusRequest { stale: self.stale };
        let answer = global.client()?.read(&message).await?;
        output::print(global.output, &Queue(answer))?;
        Ok(0)
    }
}

impl Output for Queue {
    fn table(&self) -> String {
        let answer = &self.0;
        let mut lines = vec![
            format!("{:<11}{}{}", "pending", answer.pending, age_text(answer)),
            format!("{:<11}{}", "scheduled", answer.scheduled),
            format!("{:<11}{}", "running", answer.running),
            format!("{:<11}{}", "workers", workers_text(answer)),
            format!("{:<11}{}", "taken", usage_text(answer)),
        ];
        if answer.priorities.len() > 1 {
            let counts = answer.priorities.iter().map(|level| format!("{} of {}", level.jobs, level.priority));
            lines.push(format!("{:<11}{}", "priorities", counts.collect::<Vec<_>>().join(", ")));
        }

        if !answer.blocked.is_empty() {
            let rows = answer.blocked.iter().map(|blocked| [blocked.jobs.to_string(), blocked_text(blocked)]);
            lines.push(format!("\n{}", output::table(["JOBS", "WAIT BECAUSE"], rows)));
        }
        if !answer.classes.is_empty() {
            let header = ["JOBS", "PRIORITY", "ASK FOR", "FIRST", "NAME", "WHY THE FIRST WAITS", "ITS START"];
            lines.push(format!("\n{}", output::table(header, answer.classes.iter().map(class_row))));
        }

        if answer.classes_left_off > 0 {
            lines.push(format!("and {} more kinds of jobs", answer.classes_left_off));
        }
        if answer.jobs_not_judged > 0 {
            lines.push(format!("{} more jobs are pending; their reasons were not checked", answer.jobs_not_judged));
        }
        if !answer.heard {
            lines.push(
                "(the leader was not reached, and only it knows the newest heartbeats of the workers)".to_owned(),
            );
        }
        lines.join("\n")
    }

    fn json(&self) -> impl Serialize {
        json::Queue::from(&self.0)
    }

    fn quiet(&self) -> String {
        self.0.pending.to_string()
    }
}

fn class_row(class: &QueueClass) -> [String; 7] {
    let priority = match (class.highest_priority, class.lowest_priority) {
        (highest, lowest) if highest == lowest => highest.to_string(),
        (highest, lowest) => format!("{highest} to {lowest}"),
    };
    [
        class.jobs.to_string(),
        priority,
        demand_text(class),
        output::short(&class.first_job_id),
        class.first_name.clone(),
        blocker_text(&class.blocker).to_owned(),
        start_text(&class.start, class.start_at_ms),
    ]
}

/// Formats the resources and constraints that the jobs of a class request.
fn demand_text(class: &QueueClass) -> String {
    let resources = class.resources.clone().unwrap_or_default();
    let amounts = [
        (resources.cpu_millis > 0, format!("{} cores", cores_text(resources.cpu_millis))),
        (resources.memory_mb > 0, format!("{} MB of memory", resources.memory_mb)),
        (resources.storage_mb > 0, format!("{} MB of storage", resources.storage_mb)),
        (resources.gpu > 0, format!("{} GPUs", Gpus::of(&resources))),
        (!resources.architecture.is_empty(), resources.architecture.clone()),
    ];
    let amounts = amounts.into_iter().filter(|(is_requested, _)| *is_requested).map(|(_, text)| text);

    let constraints = class.constraints.iter().filter_map(|constraint| {
        if output::is_terminal() {
            (!internal::is_internal_constraint(constraint)).then(|| internal::constraint_text(constraint))
        } else {
            Some(internal::constraint_as_written(constraint))
        }
    });

    let all: Vec<_> = amounts.chain(constraints).collect();
    if all.is_empty() { "a slot".to_owned() } else { all.join(", ") }
}

fn age_text(answer: &GetQueueStatusResponse) -> String {
    if answer.oldest_submitted_at_ms == 0 {
        return String::new();
    }
    let age = answer.as_of_ms.saturating_sub(answer.oldest_submitted_at_ms);
    let seconds = u64::try_from(age).unwrap_or(0) / 1_000;
    format!(", the oldest for {}", output::span_text(seconds * 1_000))
}

fn blocked_text(blocked: &BlockedCount) -> String {
    match output::time_text(blocked.until_ms) {
        Some(until) => format!("{}, the first until {until}", blocker_text(&blocked.blocker)),
        None => blocker_text(&blocked.blocker).to_owned(),
    }
}

fn workers_text(answer: &GetQueueStatusResponse) -> String {
    let workers = answer.workers.unwrap_or_default();
    let kinds = [
        (workers.ready, "take jobs"),
        (workers.draining, "draining"),
        (workers.set_aside, "set aside"),
        (workers.lacking, "lack something, such as disk space"),
        (workers.absent, "not connected"),
    ];
    // The number of ready workers is shown even if it is 0.
    let shown = kinds.iter().enumerate().filter(|(at, (count, _))| *at == 0 || *count > 0);
    shown.map(|(_, (count, label))| format!("{count} {label}")).collect::<Vec<_>>().join(", ")
}

/// Formats how much of the workers' capacity is in use. Omits resources that no worker has, such as GPUs.
fn usage_text(answer: &GetQueueStatusResponse) -> String {
    let all: Capacity = answer.capacity.unwrap_or_default();
    let used = answer.used.unwrap_or_default();
    let kinds = [
        (true, format!("{} of {} slots", used.slots, all.slots)),
        (all.cpu_millis > 0, format!("{} of {} cores", cores_text(used.cpu_millis), cores_text(all.cpu_millis))),
        (all.memory_mb > 0, format!("{} of {} MB of memory", used.memory_mb, all.memory_mb)),
        (all.storage_mb > 0, format!("{} of {} MB of storage", used.storage_mb, all.storage_mb)),
        (all.gpu > 0, format!("{} of {} GPUs", used.gpu, all.gpu)),
    ];
    kinds.into_iter().filter(|(is_shown, _)| *is_shown).map(|(_, text)| text).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::{Resources, WorkerCounts};
    use serde_json::Value;

    use super::*;

    #[test]
    fn what_waits_and_why_is_told() {
        let resources = Some(Resources { cpu_millis: 2_500, gpu: 1, ..Resources::default() });
        let class = QueueClass {
            jobs: 7,
            resources,
            blocker: "too_small".into(),
            start: "unknown".into(),
            ..Default::default()
        };
        let answer = GetQueueStatusResponse {
            pending: 8,
            as_of_ms: 100_500,
            oldest_submitted_at_ms: 10_000,
            blocked: vec![BlockedCount { blocker: "too_small".into(), jobs: 7, until_ms: 0 }],
            classes: vec![class],
            workers: Some(WorkerCounts { ready: 1, set_aside: 2, ..Default::default() }),
            capacity: Some(Capacity { slots: 4, cpu_millis: 8_000, ..Default::default() }),
            ..Default::default()
        };
        let text = Queue(answer.clone()).table();
        for part in
            ["8, the oldest for 1m 30s", "1 take jobs, 2 set aside", "0 of 4 slots, 0 of 8 cores", "2.5 cores, 1 GPUs"]
        {
            assert!(text.contains(part), "{part} in\n{text}");
        }
        let value = json::value(Queue(answer).json());
        assert_eq!(
            (&value["classes"][0]["blocker"], &value["blocked"][0]["until"]),
            (&"too_small".into(), &Value::Null)
        );
        assert_eq!(value["classes"][0]["others_blocker"], Value::Null);
    }
}

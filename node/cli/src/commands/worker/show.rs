//! Prints workers.

use hodei_api_types::{internal::is_internal_label, json, summary::size_text, verdict::set_aside_text};
use hodei_proto::{
    GPU_LABEL,
    v1::{Capacity, Worker, WorkerAttempt, WorkerDrain},
};
use hodei_state::provider::Pool;
use serde::Serialize;

use super::gpus;
use crate::output::{self, Output};

pub struct WorkerDetails(pub Worker);

pub struct WorkerList {
    pub workers: Vec<Worker>,
    pub is_wide: bool,
}

impl Output for WorkerDetails {
    fn table(&self) -> String {
        let worker = &self.0;
        let rows = [
            ("id", worker.id.clone()),
            ("state", state(worker)),
            ("drain", worker.drain.as_ref().map_or_default(drain_text)),
            ("drains", time(worker.drains_at_ms)),
            ("reason", worker.drain_reason.clone()),
            ("plan reason", worker.plan_reason.clone()),
            ("ends", time(worker.ends_at_ms)),
            ("set aside", worker.set_aside.as_ref().map_or_default(|aside| set_aside_text(aside, output::time_text))),
            ("health check", health_failure(worker).unwrap_or_default().to_owned()),
            ("stuck", stuck_process(worker).unwrap_or_default()),
            ("removed", time(worker.removed_at_ms)),
            ("host", worker.hostname.clone()),
            ("version", worker.version.clone()),
            ("system", [worker.architecture.as_str(), &worker.kernel].join(" ").trim().to_owned()),
            ("team", worker.team.clone()),
            ("labels", labels(worker)),
            ("+pool", label(worker, Pool::LABEL)),
            ("+gpu model", label(worker, GPU_LABEL)),
            ("+isolates", isolation_text(label(worker, "hodei.isolate").as_ref()).to_owned()),
            ("capacity", worker.capacity.as_ref().map_or_default(capacity_text)),
            ("free", worker.free.as_ref().map_or_default(capacity_text)),
            ("recent", reliability_text(worker)),
            ("provider", worker.provider.clone()),
            ("gateway", worker.gateway.map_or_default(|node| node.to_string())),
            ("registered", time(worker.registered_at_ms)),
        ];

        // The table of jobs stays last, because scripts read from its header to the end.
        let sections = [Some(output::fields(12, rows)), gpus::table(worker), attempts_table(worker)];
        sections.into_iter().flatten().collect::<Vec<_>>().join("\n\n")
    }

    fn json(&self) -> impl Serialize {
        json::WorkerAndAttempts::from(&self.0)
    }

    fn quiet(&self) -> String {
        self.0.id.clone()
    }
}

impl Output for WorkerList {
    fn table(&self) -> String {
        let rows = self.workers.iter().map(|worker| {
            let free = worker.free.unwrap_or_default();
            let all = worker.capacity.unwrap_or_default();
            let shows_gpus = self.is_wide || (output::is_terminal() && all.gpu > 0);
            let gateway = worker.gateway.map_or_default(|node| node.to_string());
            [
                output::short(&worker.id),
                worker.hostname.clone(),
                state(worker),
                format!("{}/{}", free.slots, all.slots),
                format!("{}/{}", cores_text(free.cpu_millis), cores_text(all.cpu_millis)),
                format!("{}/{}", free.memory_mb, all.memory_mb),
                memory_share(free.memory_mb, all.memory_mb),
                if shows_gpus { format!("{}/{}", free.gpu, all.gpu) } else { String::new() },
                if shows_gpus { label(worker, GPU_LABEL) } else { String::new() },
                gateway.clone(),
                worker.hostname.clone(),
                worker.version.clone(),
                worker.team.clone(),
                label(worker, Pool::LABEL),
                labels(worker),
                worker.version.clone(),
                gateway,
                reasons(worker),
            ]
        });

        // `output::table` explains the marks `+`, `-`, `=`, `~` and `?`.
        let header = [
            "ID",
            "+HOST",
            "STATE",
            "FREE=FREE SLOTS",
            "CPU=FREE CORES",
            "-MEMORY MB",
            "+FREE MEMORY",
            "GPUS=FREE GPUS?",
            "~GPU MODEL?",
            "-GATEWAY",
            "-HOST",
            "-VERSION",
            "~TEAM?",
            "~+POOL?",
            "~LABELS",
            "~+VERSION",
            "~+GATEWAY",
            "REASON?",
        ];
        output::table(header.map(|title| if self.is_wide { title.trim_start_matches('~') } else { title }), rows)
    }

    fn json(&self) -> impl Serialize {
        self.workers.iter().map(json::Worker::from).collect::<Vec<_>>()
    }

    fn quiet(&self) -> String {
        self.workers.iter().map(|worker| worker.id.as_str()).collect::<Vec<_>>().join("\n")
    }
}

/// Scripts parse the word "succeeded", so only a terminal gets the accurate name.
fn isolation_text(label: &str) -> &'static str {
    match label {
        "true" => "yes",
        "users" => "plain users' jobs",
        _ => "",
    }
}

fn reliability_text(worker: &Worker) -> String {
    let name =
        if output::is_terminal() { "reliability (the scheduler's score, not a success rate)" } else { "succeeded" };
    format!("{}.{} % {name}", worker.recent / 10, worker.recent % 10)
}

fn attempts_table(worker: &Worker) -> Option<String> {
    let header = ["JOB", "NAME", "ATTEMPT", "STATE", "SINCE", "+DURATION"];
    (!worker.attempts.is_empty()).then(|| output::table(header, worker.attempts.iter().map(attempt_row)))
}

fn attempt_row(attempt: &WorkerAttempt) -> [String; 6] {
    let id = attempt.attempt.clone().unwrap_or_default();
    let since = if attempt.started_at_ms > 0 { attempt.started_at_ms } else { attempt.assigned_at_ms };
    [
        output::short(&id.job_id),
        attempt.name.clone(),
        id.attempt.to_string(),
        attempt_state_text(attempt),
        time(since),
        output::duration_between(json::time(attempt.started_at_ms).as_ref(), None),
    ]
}

/// The worker's state, and the time of its planned drain.
fn state(worker: &Worker) -> String {
    let plan = output::time_text(worker.drains_at_ms).map(|at| format!(", drains {at}"));
    current_state(worker) + &plan.unwrap_or_default()
}

/// The worker's state in a word or two.
fn current_state(worker: &Worker) -> String {
    match (&worker.drain, worker.running) {
        (Some(_), 0) if worker.removed_at_ms == 0 => format!("{}, drained", worker.state),
        (Some(_), running) if worker.removed_at_ms == 0 => format!("{}, {running} to go", worker.state),
        _ if health_failure(worker).is_some() => format!("{}, unhealthy", worker.state),
        _ if stuck_process(worker).is_some() => format!("{}, stuck", worker.state),
        _ if worker.set_aside.is_some() => format!("{}, set aside", worker.state),
        _ if worker.ends_at_ms > 0 && worker.gateway.is_some() => {
            format!("{}, ends {}", worker.state, time(worker.ends_at_ms))
        }
        _ => worker.state.clone(),
    }
}

/// Why the worker or some of its GPUs take no jobs: the reasons for its drain and its plan, and what it lacks.
fn reasons(worker: &Worker) -> String {
    let mut reasons = vec![worker.drain_reason.clone()];
    if !worker.plan_reason.is_empty() {
        reasons.push(format!("planned: {}", worker.plan_reason));
    }

    // A full disk or a missing GPU must not add a column to the table that scripts parse.
    let shortage = output::is_terminal().then(|| worker.lacking.clone());
    reasons.extend(stuck_process(worker).or(health_failure(worker).map(str::to_owned)).or(shortage));
    if output::is_terminal() {
        reasons.extend(gpus::unusable_counts(worker));
    }

    reasons.retain(|reason| !reason.is_empty());
    reasons.join("; ")
}

/// Names the job whose process survives SIGKILL, if there is one. The worker takes no jobs until that process exits.
fn stuck_process(worker: &Worker) -> Option<String> {
    let job = worker.lacking.strip_prefix(hodei_common::LACKS_EXIT)?;
    Some(format!("a process of job {} survives SIGKILL", output::short(job)))
}

/// The last line of the worker's health check, if the check has not passed.
pub fn health_failure(worker: &Worker) -> Option<&str> {
    worker.lacking.strip_prefix(hodei_common::LACKS_HEALTH)
}

fn attempt_state_text(attempt: &WorkerAttempt) -> String {
    let state = json::attempt_state(attempt);
    if attempt.taken_back { format!("{state}, being evicted") } else { state.to_owned() }
}

fn drain_text(drain: &WorkerDrain) -> String {
    let jobs = match (drain.requeue, output::time_text(drain.deadline_ms)) {
        (true, _) => "its jobs are requeued".to_owned(),
        (false, Some(deadline)) => format!("its jobs may run until {deadline}"),
        (false, None) => "its jobs may run to their end".to_owned(),
    };
    let caller = drain.by.as_ref().map_or_default(output::party);
    format!("by {caller} at {}: {jobs}", time(drain.at_ms))
}

fn capacity_text(capacity: &Capacity) -> String {
    let Capacity { slots, cpu_millis, memory_mb, storage_mb, gpu } = *capacity;
    let gpu = if gpu > 0 { format!(", {gpu} GPUs") } else { String::new() };
    format!(
        "{slots} slots, {} cores, {memory_mb} MB of memory, {storage_mb} MB of storage{gpu}",
        cores_text(cpu_millis)
    )
}

/// Formats millicores as cores, such as `1.5`.
pub fn cores_text(millis: u64) -> String {
    let text = format!("{}.{:03}", millis / 1_000, millis % 1_000);
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

fn labels(worker: &Worker) -> String {
    let shown = worker.labels.iter().filter(|(key, _)| !(output::is_terminal() && is_internal_label(key)));
    shown.map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" ")
}

fn label(worker: &Worker, key: &str) -> String {
    worker.labels.get(key).cloned().unwrap_or_default()
}

/// Formats a part of the total memory, such as `23.4/32 GiB`.
fn memory_share(part_mb: u64, all_mb: u64) -> String {
    let all = size_text(all_mb);
    let unit = all.trim_start_matches(|c| c != ' ');
    let part = if part_mb == 0 { "0".to_owned() } else { size_text(part_mb).replace(unit, "") };
    format!("{part}/{all}")
}

fn time(ms: i64) -> String {
    output::time_text(ms).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::WorkerSetAside;

    use super::*;

    #[test]
    fn a_drain_says_what_it_waits_for() {
        let drain = Some(WorkerDrain { at_ms: 1_700_000_000_000, requeue: true, ..WorkerDrain::default() });
        let worker = Worker { state: "Draining".into(), drain, running: 2, ..Worker::default() };
        assert_eq!(state(&worker), "Draining, 2 to go");
        assert_eq!(state(&Worker { running: 0, ..worker.clone() }), "Draining, drained");
        assert!(WorkerDetails(worker).table().contains("its jobs are requeued"));
    }

    #[test]
    fn the_list_shows_the_last_line_of_a_failed_health_check() {
        let lacking = format!("{}no fan", hodei_common::LACKS_HEALTH);
        let worker = Worker { state: "Ready".into(), lacking, ..Worker::default() };
        let table = WorkerList { workers: vec![worker], is_wide: false }.table();
        assert!(table.contains("Ready, unhealthy") && table.contains("no fan"), "{table}");
    }

    #[test]
    fn the_list_shows_a_shortage_only_on_a_terminal() {
        let worker = Worker { lacking: "disk space: 3 MiB free".into(), ..Worker::default() };
        assert_eq!(output::as_on_terminal(|| reasons(&worker)), "disk space: 3 MiB free");
        assert_eq!(reasons(&worker), "");
    }

    #[test]
    fn a_pipe_also_gets_the_job_whose_process_survives() {
        let lacking = format!("{}0199-5399412b", hodei_common::LACKS_EXIT);
        let worker = Worker { state: "Ready".into(), lacking, ..Worker::default() };

        assert_eq!(state(&worker), "Ready, stuck");
        assert_eq!(reasons(&worker), "a process of job 5399412b survives SIGKILL");
        assert_eq!(output::as_on_terminal(|| reasons(&worker)), reasons(&worker));
    }

    #[test]
    fn a_repair_shows_both_reasons() {
        let worker = Worker { drain_reason: "fan".into(), plan_reason: "power cut".into(), ..Worker::default() };

        assert_eq!(reasons(&worker), "fan; planned: power cut");
        assert!(WorkerDetails(worker).table().contains("reason      fan\nplan reason power cut\n"));
    }

    #[test]
    fn reliability_keeps_its_released_wording_in_a_pipe() {
        let details = WorkerDetails(Worker { recent: 875, ..Worker::default() });
        assert!(details.table().lines().any(|line| line == "recent      87.5 % succeeded"));

        let table = output::as_on_terminal(|| details.table());
        assert!(table.contains("recent      87.5 % reliability"), "{table}");
    }

    #[test]
    fn who_is_set_aside_says_why() {
        let aside = WorkerSetAside { until_ms: 1_700_000_000_000, sessions: 1, attempts: 2, ..Default::default() };
        let worker = Worker { state: "Ready".into(), set_aside: Some(aside), ..Worker::default() };
        assert_eq!(state(&worker), "Ready, set aside");
        assert!(WorkerDetails(worker.clone()).table().contains(", after 1 lost session and 2 lost attempts"));
    }

    #[test]
    fn a_terminal_says_what_is_free_and_hides_internal_labels() {
        let labels = [("hodei.agent", "5"), (GPU_LABEL, "A100"), ("zone", "a")];
        let capacity = Capacity { slots: 4, cpu_millis: 8_000, memory_mb: 32_768, storage_mb: 0, gpu: 2 };
        let worker = Worker {
            labels: labels.map(|(key, value)| (key.to_owned(), value.to_owned())).into(),
            capacity: Some(capacity),
            free: Some(Capacity { memory_mb: 1_536, ..capacity }),
            ..Worker::default()
        };
        let list = WorkerList { workers: vec![worker], is_wide: false };
        let words = |table: String| table.split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!(
            words(list.table()),
            "ID STATE FREE CPU MEMORY MB GATEWAY HOST VERSION LABELS 4/4 8/8 1536/32768 hodei.agent=5 hodei.gpu=A100 zone=a"
        );
        assert_eq!(
            words(output::as_on_terminal(|| list.table())),
            "ID HOST STATE FREE SLOTS FREE CORES FREE MEMORY FREE GPUS GPU MODEL LABELS VERSION GATEWAY 4/4 8/8 1.5/32 GiB 2/2 A100 zone=a"
        );
    }

    #[test]
    fn cores_are_decimal() {
        assert_eq!([0, 250, 2_000, 12_500].map(cores_text), ["0", "0.25", "2", "12.5"]);
    }
}

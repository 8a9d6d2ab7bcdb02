//! Describes to users whether a worker could run a job or a pool could provision a worker for it, and why not.

use hodei_proto::v1::{Lack, PoolVerdict, WorkerSetAside, WorkerVerdict};

use crate::{
    amounts::amount_text,
    internal::{constraint_text, is_internal_constraint},
    text::{FormatTime, label},
};

pub fn worker_text(worker: &WorkerVerdict, time: FormatTime) -> String {
    match worker.verdict.as_str() {
        "fits" => "fits".to_owned(),
        "avoided" => "fits, but the job has just failed or was declined there".to_owned(),
        "unheard" => match worker.heard_ms_ago {
            Some(ms) => format!("fits, but its last heartbeat was {} s ago", ms / 1_000),
            None => "fits, but has sent no heartbeat yet".to_owned(),
        },
        "no_room" => no_capacity_text(worker, time),
        "too_small" => format!("too small: {}", shortages_text(worker, "offered")),
        "set_aside" => {
            let aside = worker.set_aside.as_ref().map(|aside| set_aside_text(aside, time));
            format!("set aside {}", aside.unwrap_or_default())
        }
        "lacking" => format!("gets no jobs; it lacks {}", worker.lacking),
        "ends_soon" => format!("ends {}, too soon for the job's timeout", time(worker.ends_at_ms).unwrap_or_default()),
        "other_team" => "runs only the jobs of its team".to_owned(),
        "not_isolating" => {
            "cannot isolate jobs, so it runs only those of administrators, or those submitted with its --team"
                .to_owned()
        }
        "on_request" => "runs only jobs that name its pool".to_owned(),
        "over_limit" => "the job is exclusive, and its limits allow no worker of this size".to_owned(),
        "other_owner" => "it has served another owner".to_owned(),
        "tasks_fail" => "avoided for now, because the array's tasks fail quickly there".to_owned(),
        "declines" => "lacks the job's working directory, account or program".to_owned(),
        "takes_none" => format!("takes no jobs: {}", worker.state),
        "constraint" | "architecture" => unmet_constraint_text(worker),
        other => other.to_owned(),
    }
}

fn no_capacity_text(worker: &WorkerVerdict, time: FormatTime) -> String {
    // A node of an older release sends no names.
    let name = |index: usize| worker.held_by_names.get(index).map_or("", String::as_str);
    let jobs: Vec<_> = worker.held_by.iter().enumerate().map(|(index, id)| label(name(index), id)).collect();
    let jobs = jobs.join(", ");
    if worker.reserved {
        return format!("reserved for job {jobs}");
    }

    let free_by = time(worker.free_by_ms).map_or_default(|at| format!("; free by {at}"));
    format!("busy with {jobs}: {}{free_by}", shortages_text(worker, "free"))
}

/// Lists what the job needs, and how much of it the worker has, such as `needs 4 cores (2 cores free), 1 GPU (none free)`.
fn shortages_text(worker: &WorkerVerdict, qualifier: &str) -> String {
    let text = |lack: &Lack| {
        let there = if lack.there == 0 { "none".to_owned() } else { amount_text(&lack.what, lack.there) };
        format!("{} ({there} {qualifier})", amount_text(&lack.what, lack.needed))
    };
    format!("needs {}", worker.lacks.iter().map(text).collect::<Vec<_>>().join(", "))
}

fn unmet_constraint_text(worker: &WorkerVerdict) -> String {
    let constraint = worker.constraint.clone().unwrap_or_default();
    let needed = constraint_text(&constraint);
    if is_internal_constraint(&constraint) {
        return format!("the job needs {needed}");
    }
    format!("needs {needed}, but has {}", worker.actual.as_deref().unwrap_or("none"))
}

/// Describes until when a flapping worker gets no new jobs, and why.
pub fn set_aside_text(aside: &WorkerSetAside, time: FormatTime) -> String {
    format!("until {}, after {}", time(aside.until_ms).unwrap_or_default(), losses_text(aside))
}

/// Formats the losses for which a worker was set aside, such as `2 lost sessions and 1 lost attempt`.
pub fn losses_text(aside: &WorkerSetAside) -> String {
    if aside.sessions == 0 && aside.attempts == 0 {
        return "jobs of several users failed there and succeeded elsewhere".to_owned();
    }

    let kinds = [(aside.sessions, "session"), (aside.attempts, "attempt")];
    let lost = kinds.iter().filter(|(count, _)| *count > 0);
    let lost = lost.map(|(count, noun)| format!("{count} lost {noun}{}", if *count == 1 { "" } else { "s" }));
    lost.collect::<Vec<_>>().join(" and ")
}

pub fn pool_text(pool: &PoolVerdict, time: FormatTime) -> String {
    let failed = || {
        let next = time(pool.next_try_at_ms).map_or_default(|at| format!("; next try {at}"));
        format!("{}: {}{next}", pool.failure, pool.message)
    };

    match pool.verdict.as_str() {
        "serves" if !pool.message.is_empty() => {
            format!("{} provisions workers for it, but {}", pool.provider, pool.message)
        }
        "serves" => format!("{} provisions workers for it", pool.provider),
        "missing" => "there is no such pool".to_owned(),
        "other_images" => "has no workers for this image, or for jobs without one".to_owned(),
        "unsuitable" if !pool.message.is_empty() => pool.message.clone(),
        "unsuitable" => "its workers would be too small or not meet the constraints".to_owned(),
        "no_provider" => "none of its providers is active".to_owned(),
        "full" => format!("has reached its worker limit: {}", pool.message),
        "trouble" => format!("{} fails: {}", pool.provider, failed()),
        "image_fails" => failed(),
        other => other.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::text::time;

    #[test]
    fn a_busy_worker_names_its_jobs() {
        let worker = WorkerVerdict {
            verdict: "no_room".into(),
            held_by: vec!["0199-5399412b".into(), "0199-020b8b71".into()],
            held_by_names: vec!["train".into(), String::new()],
            lacks: vec![Lack { what: "gpu".into(), needed: 2, there: 0 }],
            ..WorkerVerdict::default()
        };

        assert_eq!(worker_text(&worker, time), "busy with train (5399412b), 020b8b71: needs 2 GPUs (none free)");
    }
}

//! Describes to users why a job waits, and why a job or an attempt ended.
//!
//! The JSON objects carry these texts, so the dashboard and the Python package have no wording of their own.

use std::collections::BTreeSet;

use hodei_proto::v1::{Attempt, GetSchedulingDecisionResponse, Reason};

use crate::text::{FormatTime, label};

/// Describes a blocker, given its name in the API. An unknown name is returned unchanged.
pub fn blocker_text(blocker: &str) -> &str {
    match blocker {
        "backoff" => "its next attempt is not due yet",
        "recovery" => "the cluster was restored, and an earlier attempt may still be running",
        "no_worker" => "there is no worker",
        "none_suits" => "no worker meets its constraints",
        "too_small" => "the workers that meet its constraints are too small",
        "draining" => "the suitable workers are being drained",
        "none_takes_jobs" => "the suitable workers are not accepting jobs",
        "set_aside" => "the suitable workers are set aside for a while",
        "lacking" => "the suitable workers are short of a resource, or fail their health check",
        "ends_soon" => "the suitable workers shut down before its timeout would expire",
        "no_room" => "waiting for resources",
        "preempting" => "preempting jobs of lower priority",
        "heartbeat" => "waiting for a heartbeat from a suitable worker",
        "awaits_better" => "waiting up to half a second for the best worker to respond",
        "avoids" => "it just failed or was declined on the free worker; waiting for another to respond",
        "failed_quickly" => {
            "it failed quickly on the free workers; waiting for another (a minute, or ten if several jobs fail there)"
        }
        "making" => "a worker is being provisioned",
        "not_made" => "no worker can be provisioned now",
        "held" => "it is held until a user starts it",
        "needs" => "waiting for its dependencies",
        "tasks_run" => "waiting for tasks of the array to end",
        "entries" => "waiting for the rest of the array's entries",
        "limit" => "limit reached",
        "share" => "other queues or users go first (fair share)",
        "secret_source" => "the source of one of its secrets is down",
        "space" => "no disk space for more of its owner's results",
        "cluster_full" => "the nodes are short of memory, so jobs start only as others end",
        "start_at" => "waiting for its start time",
        "barred" => "the suitable workers are restricted to other jobs",
        "checking" => "a worker could not start it, and the others are checking whether they can",
        "declined" => "the suitable workers lack its working directory, account or program",
        "too_few_workers" => "it needs more machines than there are workers that could run it",
        "behind" => "earlier jobs with the same requirements take the free capacity",
        "" => "nothing is in its way",
        other => other,
    }
}

/// Describes why a job is not allowed on the workers that would otherwise suit it. Returns `None` if the job waits for
/// another reason, or if the caller may not see the workers.
pub fn restriction_text(explanation: &GetSchedulingDecisionResponse) -> Option<String> {
    if explanation.blocker != "barred" {
        return None;
    }

    let describe = |verdict: &str| match verdict {
        "other_team" => Some("belong to another team"),
        "other_owner" => Some("are dedicated to another user"),
        "not_isolating" => Some(
            "cannot isolate this job: submit it with --team if they are your team's, or else their agents must run as root",
        ),
        "on_request" => Some("run only jobs that request their pool (--pool)"),
        "over_limit" => Some("are larger than this exclusive job's limits allow"),
        _ => None,
    };
    let restrictions: BTreeSet<_> = explanation.workers.iter().filter_map(|worker| describe(&worker.verdict)).collect();
    let list = Vec::from_iter(restrictions).join(", or ");
    (!list.is_empty()).then(|| format!("the suitable workers {list}"))
}

/// Names an array's concurrency limit, if it has one and tasks are waiting for it.
pub(crate) fn array_limit_text(max_parallel: u32, unstarted_tasks: u32) -> Option<String> {
    (max_parallel > 0 && unstarted_tasks > 0).then(|| format!("array limit reached (--max-parallel {max_parallel})"))
}

/// Rewords the stored message about a lost worker for display. The core cannot change these strings, because nodes of
/// all releases must compute the same state.
pub(crate) fn worker_lost_text(stored: &str) -> &str {
    match stored {
        "its lease ran out" => "the worker stopped responding (lease expired)",
        "its agent died, and the next one ended what was left of it" => {
            "the agent died, and killed the job's remaining processes when it restarted"
        }
        "given up by its worker" => "the worker abandoned the attempt",
        other => other,
    }
}

/// Describes why a job or an attempt ended, for people: also who cancelled it, and the cause if there is no message.
pub fn full_reason_text(reason: &Reason) -> String {
    let headline = match reason.kind.as_str() {
        "cancelled" if !reason.by_name.is_empty() => format!("cancelled by {}", reason.by_name),
        "secret_unavailable" => "a secret could not be read".to_owned(),
        _ => headline(reason),
    };
    let detail = if reason.message.is_empty() { cause_text(&reason.cause).to_owned() } else { named_message(reason) };
    sentence(reason, &headline, &detail)
}

/// Describes why a job or an attempt ended, in the words that scripts match in piped output and in variables.
pub fn reason_text(reason: &Reason) -> String {
    sentence(reason, &headline(reason), &named_message(reason))
}

fn headline(reason: &Reason) -> String {
    match reason.kind.as_str() {
        "exited" => format!("exit code {}", reason.exit_code.unwrap_or_default()),
        "signaled" => format!("signal {}", reason.signal.unwrap_or_default()),
        "out_of_memory" => "out of memory".to_owned(),
        "worker_lost" => "worker lost".to_owned(),
        "not_provisioned" => "not provisioned".to_owned(),
        "taken_back" => with_exit_status("evicted", reason),
        "timeout" if reason.deadline == "start" => "not started in time".to_owned(),
        "timeout" => "timed out".to_owned(),
        "marked" if !reason.by_name.is_empty() => format!("marked by {}", reason.by_name),
        "marked" if !reason.by.is_empty() => format!("marked by {}", reason.by),
        "could_not_start" => "could not start".to_owned(),
        "outputs_missing" => with_exit_status("outputs missing", reason),
        other => other.to_owned(),
    }
}

fn sentence(reason: &Reason, headline: &str, detail: &str) -> String {
    let separator = if detail.is_empty() { "" } else { ": " };
    let suffix = if was_killed_after_grace(reason) { "; killed after its grace period" } else { "" };
    format!("{headline}{separator}{detail}{suffix}")
}

/// The reason's message, with the name of the job that it refers to in place of the id.
fn named_message(reason: &Reason) -> String {
    let Reason { message, job_id, job_name, .. } = reason;
    match reason.kind.as_str() {
        _ if job_name.is_empty() => message.clone(),
        // The reader knows the job's own dependencies by name. Any other job needs its id to be found.
        "skipped" => message.replacen(job_id, job_name, 1),
        _ => message.replacen(job_id, &label(job_name, job_id), 1),
    }
}

/// Describes the `cause` of a reason; empty if it adds nothing to the reason's kind.
pub(crate) fn cause_text(cause: &str) -> &'static str {
    match cause {
        "drained" => "its worker is drained",
        "preempted" => "preempted by another job",
        "lacking" => "its worker was short of a resource, such as disk space",
        "no_room" => "its worker had no free capacity in time",
        "round_ended" => hodei_proto::ROUND_ENDED,
        "needs_failed" => "a dependency did not succeed",
        "condition" => "its condition is false",
        "out_of_memory" => "a process of the job was killed because memory had run out",
        "not_found" => "command not found",
        "not_permitted" => "permission denied",
        "no_secret" => "a secret is missing",
        "no_directory" => "its working directory is missing",
        "no_input" => "an input is missing",
        "declined" => "its worker declined it",
        _ => "",
    }
}

/// Describes how an attempt ended, with `describe` for its reason. `None` if it is live and not being evicted.
pub fn result_text(attempt: &Attempt, describe: fn(&Reason) -> String) -> Option<String> {
    let Some(reason) = &attempt.reason else {
        return match attempt.taken_back.as_str() {
            "" => None,
            "preempted" => {
                Some(format!("being preempted for {}", label(&attempt.preempted_for_name, &attempt.preempted_for)))
            }
            _ => Some("being evicted".to_owned()),
        };
    };

    let detail = match attempt.ended_by.as_str() {
        // This is the normal case and needs no mention: the worker has reported the result.
        "result" | "" => "",
        "declined" => " (declined)",
        "expiry" if reason.message.ends_with("(lease expired)") => "",
        "expiry" => " (lease expired)",
        "dead" => " (found dead when the agent restarted, or by its provider)",
        _ => " (in another way)",
    };
    Some(describe(reason) + detail)
}

/// Describes what happened to the job when an attempt ended. `None` if the job simply ended too.
pub fn next_text(attempt: &Attempt, time: FormatTime) -> Option<String> {
    let next = attempt.next.as_ref()?;
    let budget = &next.budget;
    Some(match next.kind.as_str() {
        "retry" => match time(next.not_before_ms) {
            Some(at) => format!("retry ({budget}), not before {at}"),
            None => format!("retry ({budget})"),
        },
        "put_back" => "requeued, without using up a retry".to_owned(),
        "spent" => format!("no retries left ({budget})"),
        "max_attempts" => "no attempts left".to_owned(),
        _ => return None,
    })
}

/// Whether a cancelled job was killed because it outlasted its grace period.
pub fn was_killed_after_grace(reason: &Reason) -> bool {
    const SIGKILL: i32 = 9;
    reason.kind == "cancelled" && reason.signal == Some(SIGKILL)
}

/// The `reason` of a pipeline's job in JSON, which programs compare; `None` if it exited with code 0.
pub(crate) fn short_reason_text(reason: &Reason) -> Option<String> {
    match (reason.kind.as_str(), reason.exit_code) {
        ("exited", Some(0)) => None,
        ("exited", Some(code)) => Some(format!("exit code {code}")),
        (kind, _) => Some(kind.replace('_', " ")),
    }
}

/// Appends the process's exit code or signal to `what`, if the reason has one.
fn with_exit_status(what: &str, reason: &Reason) -> String {
    match (reason.exit_code, reason.signal) {
        (Some(code), _) => format!("{what} (exit code {code})"),
        (None, Some(signal)) => format!("{what} (signal {signal})"),
        (None, None) => what.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::WorkerVerdict;
    use hodei_state::{
        ids::{Caller, JobId, UserId},
        job::{self, Eviction},
    };

    use super::*;
    use crate::convert::to_proto;

    #[test]
    fn a_reason_names_the_job_that_caused_it() {
        let other = JobId(0x5399_412b);
        let named = |reason| Reason { job_name: "build".into(), ..to_proto::reason(&reason) };
        let skipped = named(job::Reason::Skipped { failed: Some(other) });
        let eviction = Eviction::Preempted { for_job: other };
        let preempted = named(job::Reason::Evicted { eviction, exit_code: None, signal: Some(15) });

        assert_eq!(full_reason_text(&skipped), "skipped: its dependency build did not succeed");
        assert_eq!(full_reason_text(&preempted), "evicted (signal 15): preempted by job build (5399412b)");

        let unnamed = Reason { job_name: String::new(), ..skipped.clone() };
        assert_eq!(full_reason_text(&unnamed), format!("skipped: its dependency {other} did not succeed"));

        let private = Reason { message: String::new(), ..skipped };
        assert_eq!(full_reason_text(&private), "skipped: a dependency did not succeed");
    }

    #[test]
    fn only_people_read_who_has_cancelled_a_job() {
        let by = Caller::User(UserId(1));
        let cancelled = job::Reason::Cancelled { by, reason: "too slow".into(), exit_code: None, signal: Some(9) };
        let reason = Reason { by_name: "ana".into(), ..to_proto::reason(&cancelled) };

        assert_eq!(full_reason_text(&reason), "cancelled by ana: too slow; killed after its grace period");
        assert_eq!(reason_text(&reason), "cancelled: too slow; killed after its grace period");
    }

    #[test]
    fn names_only_the_restrictions_that_apply() {
        let text = |blocker: &str, verdicts: &[&str]| {
            let workers = verdicts
                .iter()
                .map(|&verdict| WorkerVerdict { verdict: verdict.into(), ..Default::default() })
                .collect();
            restriction_text(&GetSchedulingDecisionResponse { blocker: blocker.into(), workers, ..Default::default() })
        };

        assert_eq!(
            text("barred", &["other_team", "constraint", "other_team"]).unwrap(),
            "the suitable workers belong to another team"
        );
        assert_eq!(text("barred", &[]), None);
        assert_eq!(text("no_room", &["other_team", "no_room"]), None);
    }
}

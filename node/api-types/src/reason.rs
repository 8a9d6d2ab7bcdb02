//! Describes to users why a job waits, and why a job or an attempt ended.

use std::collections::BTreeSet;

use hodei_proto::v1::{GetSchedulingDecisionResponse, Reason};

/// Describes a blocker, given its name in the API. An unknown name is returned unchanged.
#[must_use]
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
            "it failed quickly on the free workers; waiting for another (up to 12 hours if several jobs fail there)"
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
#[must_use]
pub fn restriction_text(explanation: &GetSchedulingDecisionResponse) -> Option<String> {
    if explanation.blocker != "barred" {
        return None;
    }

    let describe = |verdict: &str| match verdict {
        "other_team" => Some("belong to another team"),
        "other_owner" => Some("are dedicated to another user"),
        "not_isolating" => Some("run without --isolate, which private rights require"),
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

/// Describes why a job or an attempt ended.
#[must_use]
pub fn reason_text(reason: &Reason) -> String {
    let with_message =
        |kind: &str| if reason.message.is_empty() { kind.to_owned() } else { format!("{kind}: {}", reason.message) };
    match reason.kind.as_str() {
        "exited" => with_message(&format!("exit code {}", reason.exit_code.unwrap_or_default())),
        "signaled" => format!("signal {}", reason.signal.unwrap_or_default()),
        "out_of_memory" => "out of memory".to_owned(),
        "worker_lost" => with_message("worker lost"),
        "not_provisioned" => with_message("not provisioned"),
        "cancelled" if was_killed_after_grace(reason) => {
            format!("{}; killed after its grace period", with_message("cancelled"))
        }
        "cancelled" => with_message("cancelled"),
        "skipped" => with_message("skipped"),
        "taken_back" => with_message(&with_exit_status("evicted", reason)),
        "timeout" if reason.deadline == "start" => "not started in time".to_owned(),
        "timeout" => "timed out".to_owned(),
        "could_not_start" => with_message("could not start"),
        "outputs_missing" => with_message(&with_exit_status("outputs missing", reason)),
        other => with_message(other),
    }
}

/// Whether a cancelled job was killed because it outlasted its grace period.
#[must_use]
pub fn was_killed_after_grace(reason: &Reason) -> bool {
    const SIGKILL: i32 = 9;
    reason.kind == "cancelled" && reason.signal == Some(SIGKILL)
}

/// How a job ended, in a few words; `None` if it exited with code 0.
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

    use super::*;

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

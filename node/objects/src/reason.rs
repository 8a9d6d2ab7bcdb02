//! Describes to users why a job waits, and why a job or an attempt ended.

use hodei_proto::v1::Reason;

/// Describes a blocker, given its name in the API. An unknown name is returned unchanged.
#[must_use]
pub fn blocker_text(blocker: &str) -> &str {
    match blocker {
        "backoff" => "its next attempt is not due yet",
        "recovery" => "the cluster was restored, and a job that started before may still run",
        "no_worker" => "there is no worker",
        "none_suits" => "no worker meets its constraints",
        "too_small" => "the workers that meet its constraints are too small",
        "draining" => "the workers that it would fit on are being drained",
        "none_takes_jobs" => "the workers that it would fit on take no jobs now",
        "set_aside" => "the workers that it would fit on are set aside for a while",
        "lacking" => "the workers that it would fit on lack something, such as disk space",
        "ends_soon" => "the workers that it would fit on end before its timeout would pass",
        "no_room" => "other jobs hold what it needs",
        "preempting" => "jobs of lower priority are being stopped to make room for it",
        "heartbeat" => "the worker that it fits on has to send a heartbeat first",
        "awaits_better" => "the best worker has half a second to answer; otherwise the job goes to the next best",
        "avoids" => "it has just failed or was declined on the worker that has room, and another may still answer",
        "making" => "a worker is being made for it",
        "not_made" => "no worker can be made for it now",
        "held" => "it is held until somebody starts it",
        "needs" => "jobs that it depends on have not ended",
        "tasks_run" => "as many of its tasks run as may run at once",
        "entries" => "some of its entries have not come yet",
        "limit" => "as many jobs run as a limit allows",
        "share" => "other queues or users have a smaller share of the workers, and go first",
        "secret_source" => "the source of one of its secrets is down",
        "cluster_full" => "the nodes are short of memory, so jobs start only as others end",
        "start_at" => "it is not to start before its time",
        "barred" => {
            "the workers that meet its constraints are for another team or owner, or do not isolate jobs, or their pool is on request, \
             or they exceed a limit of this exclusive job"
        }
        "checking" => "a worker could not start it, and the others are checking whether they can",
        "declined" => "the workers that it would fit on lack its working directory, account or program",
        "too_few_workers" => "it needs more machines than there are workers that could run it",
        "behind" => "jobs that need the same are before it, and take all the room",
        "" => "nothing is in its way",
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
        "cancelled" if was_cut_off(reason) => format!("{}; killed after its grace period", with_message("cancelled")),
        "cancelled" => with_message("cancelled"),
        "skipped" => with_message("skipped"),
        "taken_back" => with_message(&with_exit_status("taken back", reason)),
        "timeout" if reason.deadline == "start" => "not started in time".to_owned(),
        "timeout" => "timed out".to_owned(),
        "could_not_start" => with_message("could not start"),
        "outputs_missing" => with_message(&with_exit_status("outputs missing", reason)),
        other => with_message(other),
    }
}

/// Whether a cancelled job was killed because it outlasted its grace period.
#[must_use]
pub fn was_cut_off(reason: &Reason) -> bool {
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

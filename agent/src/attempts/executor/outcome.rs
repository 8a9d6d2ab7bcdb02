//! Translates the end of an attempt into the `Reason` of `job.proto`.

use std::{os::unix::process::ExitStatusExt as _, process::ExitStatus};

use hodei_proto::{
    requeue,
    v1::{AttemptUsage, JobResult, Reason},
};

use crate::{
    attempts::files::inline,
    process::{
        notes::Values,
        start_error::{StartError, StartErrorKind},
    },
    slurm,
    store::intent::{AttemptOptions, Intent},
    watchdog::{
        final_report::AttemptOutcome,
        wire::{Cause, JobEnd},
    },
};

const LEASE_LOST: &str = "the lease was lost";

/// Builds the [`Reason`] for the end of an attempt that ran. It always includes the process's exit code or signal.
pub fn reason(cause: Cause, status: ExitStatus, out_of_memory: bool) -> Reason {
    let of_kind = |kind: &str| Reason { kind: kind.to_owned(), ..Reason::default() };
    let reason = match cause {
        // The exit code does not count: a program may ignore the death of a child, and exit with half of its results.
        Cause::Exited if out_of_memory => of_kind("out_of_memory"),
        Cause::Exited if status.signal().is_some() => of_kind("signaled"),
        Cause::Exited => of_kind("exited"),
        Cause::Cancelled(message) => Reason { message, ..of_kind("cancelled") },
        Cause::Timeout => Reason { deadline: "timeout".to_owned(), ..of_kind("timeout") },
        Cause::HandedBack => Reason { cause: "stopped".to_owned(), ..lost("the agent was stopped") },
        Cause::LeaseLost => lost(LEASE_LOST),
        Cause::GuardianDied => lost("the guardian of its watchdog died"),
    };

    Reason { exit_code: status.code(), signal: status.signal(), ..reason }
}

pub fn is_success(reason: &Reason) -> bool {
    reason.kind == "exited" && reason.exit_code == Some(0)
}

/// Whether the job's program has exited with an error, or crashed.
fn is_own_failure(reason: &Reason) -> bool {
    ["exited", "signaled"].contains(&reason.kind.as_str()) && !is_success(reason)
}

/// Whether the attempt was evicted or lost, so that its job could not finish.
pub fn is_interruption(reason: &Reason) -> bool {
    reason.kind == "worker_lost" || (reason.kind == "cancelled" && requeue::is_reason(&reason.message))
}

/// Whether files are uploaded for an attempt with this result. Call this before [`add_values`], which changes the
/// reason to `could_not_start` if the job has declined its worker.
pub fn needs_uploads(intent: &Intent, result: &JobResult) -> bool {
    match &result.reason {
        _ if !intent.has_uploads() => false,
        Some(reason) if is_interruption(reason) => intent.always_uploads && reason.message != LEASE_LOST,
        Some(reason) => reason.kind != "could_not_start",
        None => false,
    }
}

/// The resource usage of an attempt, if it ran. `sampled_kib` is the highest sample of its processes' total memory.
pub fn usage(outcome: &AttemptOutcome, sampled_kib: u64) -> Option<AttemptUsage> {
    let AttemptOutcome::Ended(JobEnd { usage, .. }) = outcome else { return None };
    Some(AttemptUsage {
        cpu_ms: usage.user_ms + usage.system_ms,
        peak_memory_kib: usage.peak_memory_kib.max(sampled_kib),
    })
}

/// Whether the attempt has failed because one of its processes was killed for lack of memory.
pub fn died_of_memory(outcome: Option<&AttemptOutcome>) -> bool {
    let Some(AttemptOutcome::Ended(end)) = outcome else { return false };
    end.out_of_memory && end.cause == Cause::Exited
}

/// Builds the [`Reason`] for an attempt whose process could not be started.
pub fn could_not_start(error: StartError) -> Reason {
    let cause = match error.kind {
        StartErrorKind::NotFound => "not_found",
        StartErrorKind::NotPermitted | StartErrorKind::NoAccount => "not_permitted",
        StartErrorKind::Other => "other",
        StartErrorKind::NoSecret => "no_secret",
        StartErrorKind::NoDirectory => "no_directory",
        StartErrorKind::NoInput => "no_input",
        StartErrorKind::LeaseExpired
        | StartErrorKind::Withdrawn
        | StartErrorKind::Unknown
        | StartErrorKind::NoWatchdog
        | StartErrorKind::Shortage
        | StartErrorKind::Unreachable => return lost(error.message),
    };

    let kind = "could_not_start".to_owned();
    let cause = cause.to_owned();
    Reason { kind, cause, message: error.message, ..Reason::default() }
}

/// The reason for an attempt whose exit status is unknown. It is only known that no process is left.
pub fn lost(message: impl Into<String>) -> Reason {
    Reason { kind: "worker_lost".to_owned(), message: message.into(), ..Reason::default() }
}

/// The reason for an attempt that has exited with 0, but has not delivered its files or values.
pub fn outputs_missing(message: String) -> Reason {
    Reason { kind: "outputs_missing".to_owned(), exit_code: Some(0), message, ..Reason::default() }
}

/// Reports a successful attempt as lost, because the agent cannot deliver what the job has written.
pub fn lose_success(message: String, result: &mut JobResult) {
    if result.reason.as_ref().is_some_and(is_success) {
        result.reason = Some(lost(message));
    }
}

/// Adds details of the job's `end` to its result: the run time, unless the result has no usage; the translated outcome
/// of a Slurm batch job; and any failure of a warm process to follow its protocol.
pub fn add_end(end: &JobEnd, options: &AttemptOptions, result: &mut JobResult) {
    if options.batch.is_some() {
        result.reason = result.reason.take().map(slurm::outcome);
    }
    result.ran_ms = result.usage.and(end.ran_ms);

    if end.cause != Cause::Exited {
        return;
    }
    if let Some(failure) = result.reason.take_if(|reason| end.follows_thaw && is_own_failure(reason)) {
        let Reason { exit_code, signal, .. } = failure;
        result.reason = Some(Reason { exit_code, signal, ..lost("it failed within a minute after an outage") });
    } else if let Some(violation) = &end.warm.violation {
        let exit_code = end.status().code().or_else(|| Some(128 + end.status().signal()?));
        result.reason = Some(Reason { exit_code, ..outputs_missing(format!("it wrote to descriptor 3 {violation}")) });
    } else if end.warm.is_unread && end.warm.output_base64.is_none() {
        result.reason = Some(lost("its warm process ended before it read the attempt"));
        result.retry_cold = true;
    } else {
        // If a reused process ran out of memory, its earlier attempts may be to blame, so ask for a retry in a new one.
        result.retry_cold = end.warm.is_reused && end.out_of_memory;
    }
}

/// Adds the output file that a warm process has sent with its answer. Returns whether it did, so that nothing is left
/// to pack. Like [`needs_uploads`], this must come before [`add_values`].
pub fn add_inline_output(end: &JobEnd, intent: &Intent, result: &mut JobResult) -> bool {
    if let (Some(outputs), Some(content)) = (&intent.outputs, &end.warm.output_base64)
        && needs_uploads(intent, result)
        && let Some(small) = inline::pack_output(outputs, content)
    {
        result.outputs = small.bundle.as_ref().map_or_default(|bundle| bundle.digest.clone());
        result.bundle = Some(Box::new(small));
    }
    result.bundle.is_some()
}

/// Adds the values that the job has written for later jobs to its result. Also changes the result's reason if the job
/// has declined this worker, or if its values are rejected.
pub fn add_values(values: Values, result: &mut JobResult) {
    // A failed job can decline this worker by writing a message to `HODEI_DECLINE`.
    if let Some(message) = values.decline
        && let Some(reason) = &mut result.reason
        && reason.kind == "exited"
        && !is_success(reason)
        && !result.retry_cold
    {
        *reason = Reason { cause: "declined".to_owned(), ..could_not_start(StartError::other(message)) };
        result.unfit = true;
    }

    result.values.extend(values.accepted);

    // Refused values fail an otherwise successful job.
    if let Some(refusal) = values.refusal
        && let Some(reason) = &mut result.reason
        && is_success(reason)
    {
        *reason = outputs_missing(format!("{}: {refusal}", hodei_common::VALUES_REFUSED));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        log::mask::Mask,
        process::notes::{MAX_VALUES_BYTES, VALUES_FILE},
    };

    #[test]
    fn the_death_of_a_watchdog_is_reported_as_a_lost_worker() {
        let told = |obstacle| could_not_start(StartError { kind: obstacle, message: "why".to_owned() });
        for obstacle in [
            StartErrorKind::LeaseExpired,
            StartErrorKind::NoWatchdog,
            StartErrorKind::Shortage,
            StartErrorKind::Unreachable,
        ] {
            assert_eq!(told(obstacle).kind, "worker_lost", "{obstacle:?}");
        }
        assert_eq!(
            (told(StartErrorKind::Other).kind, told(StartErrorKind::NoSecret).cause),
            ("could_not_start".to_owned(), "no_secret".to_owned())
        );
    }

    #[test]
    fn the_exit_code_is_kept_whatever_the_cause() {
        let exited = reason(Cause::Exited, ExitStatus::from_raw(7 << 8), false);
        assert_eq!((exited.kind.as_str(), exited.exit_code, exited.signal), ("exited", Some(7), None));
        let killed = reason(Cause::Exited, ExitStatus::from_raw(9), false);
        assert_eq!((killed.kind.as_str(), killed.exit_code, killed.signal), ("signaled", None, Some(9)));
        let cancelled = reason(Cause::Cancelled("enough".into()), ExitStatus::from_raw(0), false);
        assert_eq!((cancelled.kind.as_str(), cancelled.exit_code), ("cancelled", Some(0)));
        assert_eq!(reason(Cause::Timeout, ExitStatus::from_raw(15), false).deadline, "timeout");
    }

    #[test]
    fn a_job_that_loses_a_process_to_the_oom_killer_fails_whatever_its_status() {
        for status in [0, 3 << 8, 9, 15] {
            assert_eq!(reason(Cause::Exited, ExitStatus::from_raw(status), true).kind, "out_of_memory");
        }
    }

    /// The values and the end of a job that wrote this text and exited with this code.
    fn result(text: &str, mask: Option<&Mask>, code: i32) -> String {
        let dir = tempfile::tempdir().unwrap();
        std::fs::write(dir.path().join(VALUES_FILE), text).unwrap();
        let reason = Reason { kind: "exited".to_owned(), exit_code: Some(code), ..Reason::default() };
        let mut result = JobResult { reason: Some(reason), ..JobResult::default() };
        add_values(Values::read(dir.path(), mask).unwrap(), &mut result);
        let Reason { kind, message, .. } = result.reason.unwrap();
        format!("{:?} {}", result.values, message.split_once("refused: ").map_or(&*kind, |(_, error)| error))
    }

    #[test]
    fn a_value_is_delivered_or_the_job_fails() {
        let mask = Mask::of([&b"hunter2"[..]].into_iter()).unwrap();
        let many: String = (0..10_000).map(|at| format!("at={at}\n")).collect();
        let idle_time = format!("a=1\nlong={}\n", "x".repeat(MAX_VALUES_BYTES));
        for (text, expected) in [
            ("v=1\n\nv=a=b\n", r#"{"v": "a=b"} exited"#),
            (&format!("first=1\n{many}"), r#"{"at": "9999", "first": "1"} exited"#),
            (&idle_time, r#"{"a": "1"} the value "long" exceeds the limit of 2,000 bytes for all values"#),
            ("files=a\nb\n", r#"{"files": "a"} line 2 is not name=value"#),
            ("a=1\nurl=app:hunter2@db\nhunter2=1\n", r#"{"a": "1"} line 2 contains a secret"#),
        ] {
            assert_eq!(result(text, Some(&mask), 0), expected);
        }
        assert_eq!(result("a=hunter2", Some(&mask), 3), "{} exited", "its own failure says more");
        assert!(result("a=1", None, 0).starts_with("{} it could not be checked"));
    }
}

//! Why a job or an attempt ended, in words.

use hodei_proto::v1::Reason;

/// A reason in a few words.
#[must_use]
pub fn reason_text(reason: &Reason) -> String {
    let with =
        |kind: &str| if reason.message.is_empty() { kind.to_owned() } else { format!("{kind}: {}", reason.message) };
    match reason.kind.as_str() {
        "exited" => with(&format!("exit code {}", reason.exit_code.unwrap_or_default())),
        "signaled" => format!("signal {}", reason.signal.unwrap_or_default()),
        "out_of_memory" => "out of memory".to_owned(),
        "worker_lost" => with("worker lost"),
        "not_provisioned" => with("not provisioned"),
        "cancelled" => with("cancelled"),
        "skipped" => with("skipped"),
        "taken_back" => with(&ended_as("taken back", reason)),
        "timeout" if reason.deadline == "start" => "not started in time".to_owned(),
        "timeout" => "timed out".to_owned(),
        "could_not_start" => with("could not start"),
        "outputs_missing" => with(&ended_as("outputs missing", reason)),
        other => with(other),
    }
}

/// How a job ended, in a few words; `None` if it exited with code 0.
pub(crate) fn in_short(reason: &Reason) -> Option<String> {
    match (reason.kind.as_str(), reason.exit_code) {
        ("exited", Some(0)) => None,
        ("exited", Some(code)) => Some(format!("exit code {code}")),
        (kind, _) => Some(kind.replace('_', " ")),
    }
}

/// What happened, and how the process ended if there was one.
fn ended_as(what: &str, reason: &Reason) -> String {
    match (reason.exit_code, reason.signal) {
        (Some(code), _) => format!("{what} (exit code {code})"),
        (None, Some(signal)) => format!("{what} (signal {signal})"),
        (None, None) => what.to_owned(),
    }
}

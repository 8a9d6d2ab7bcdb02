//! `events`: shows past events and follows new ones. Each event is printed once and in order, even if the stream fails
//! over to another node.

use std::str::FromStr;

use hodei_api_types::{
    error,
    json::{self, position},
    verdict::losses_text,
};
use hodei_client::resuming::{ResumingStream, StreamItem};
use hodei_proto::v1::{
    EventPosition, ExecutionEvent, ExecutionEventStreamRequest, Identity, JobSelector, JobState, Reason, Role,
};

use super::{job::reason_text, repeats::RepeatFlags};
use crate::{
    Global,
    exit::{CommandResult, Failure},
    output::{self, Format},
};

/// Show events, oldest first; the newest 20,000 or more are kept.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Each event has a position, INDEX.OFFSET. --since resumes after a position, on any node.\nWith --output json each line is one event.\n\nExample:\n  hodei-node events -f --since 1042.3 --kind worker"
)]
pub struct Args {
    /// Follow new events until interrupted, reconnecting after outages
    #[arg(long, short)]
    follow: bool,
    /// Only events after this position: INDEX.OFFSET as printed, INDEX for the end of that log entry, or `now`
    #[arg(long, value_name = "POSITION")]
    since: Option<Since>,
    /// Only events of this job: its id, name, last digits, or `last`
    #[arg(long, value_name = "ID")]
    job: Option<String>,
    /// Only events of this worker: its id, last digits, or host
    #[arg(long, value_name = "ID")]
    worker: Option<String>,
    /// Only events of this kind, or of a group: job, worker, node, token, secret, user, provider, pool, pipeline, key; may be repeated
    #[arg(long = "kind", value_name = "KIND")]
    kinds: Vec<String>,
    #[command(flatten)]
    repeats: RepeatFlags,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Since {
    After(EventPosition),
    Now,
}

impl FromStr for Since {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const EXPECTED: &str = "expected a position such as 1042.3, a log index such as 1042, or now";
        if text == "now" {
            return Ok(Self::Now);
        }

        let (index, offset) = match text.split_once('.') {
            Some((index, offset)) => (index, offset.parse().map_err(|_| EXPECTED)?),
            None => (text, u32::MAX),
        };
        Ok(Self::After(EventPosition { index: index.parse().map_err(|_| EXPECTED)?, offset }))
    }
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        tokio::select! {
            result = self.show(global) => result,
            () = output::reader_gone() => Ok(0),
        }
    }

    /// Prints events until the stream ends, or with `--follow` indefinitely. `request` serves as the cursor: it always
    /// asks for the events after the last one seen, so a reconnect repeats nothing.
    async fn show(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let hide_repeats = self.repeats.should_hide(&client, global.output).await?;
        let mut request = self.request(hide_repeats);
        let mut has_noted_repeats = false;
        let mut stream = ResumingStream::new(&client, self.follow, output::note_reconnect);

        loop {
            match stream.next(|| request.clone()).await? {
                StreamItem::Message(answer) => {
                    stream.mark_recovered();
                    for event in &answer.events {
                        let has_reader = output::line_to_reader(&line(event, global.output))?;
                        if !has_reader {
                            return Ok(0);
                        }
                        resume_after(&mut request, event.position);
                    }
                    // `through` is how far the node has read, including the events that the filters exclude.
                    if answer.through.is_some() {
                        resume_after(&mut request, answer.through);
                    }

                    if answer.has_hidden_repeats && !has_noted_repeats {
                        self.repeats.note_hidden();
                        has_noted_repeats = true;
                    }
                }
                StreamItem::End if self.follow => stream.resume_quietly(stream.delay).await,
                StreamItem::End => return Ok(0),
                StreamItem::Broken(status) => {
                    let failure = Failure::from_status(&status);
                    match failure.code.as_str() {
                        error::code::COMPACTED | error::code::REVOKED => return Err(failure),
                        _ if self.follow => stream.resume(&failure.message).await,
                        _ => return Err(Failure::unreachable(failure.message)),
                    }
                }
            }
        }
    }

    fn request(&self, hide_repeats: bool) -> ExecutionEventStreamRequest {
        ExecutionEventStreamRequest {
            after: match self.since {
                Some(Since::After(position)) => Some(position),
                _ => None,
            },
            now: self.since == Some(Since::Now),
            follow: self.follow,
            job: self.job.clone().map(|text| JobSelector { text }),
            worker: self.worker.clone().unwrap_or_default(),
            kinds: self.kinds.clone(),
            hide_repeats,
        }
    }
}

/// Makes the request continue after `position` when the stream reconnects.
fn resume_after(request: &mut ExecutionEventStreamRequest, position: Option<EventPosition>) {
    request.after = position;
    request.now = false;
}

fn line(event: &ExecutionEvent, format: Format) -> String {
    match format {
        Format::Table | Format::Csv => {
            let at = output::time_text(event.at_ms).unwrap_or_default();
            let line = format!("{:<10} {at:<24} {:<20} {}", position(event), event.kind, text(event));
            output::one_line(line.trim_end()).into_owned()
        }
        Format::Json => json::value(json::Event::from(event)).to_string(),
        Format::Quiet => position(event),
    }
}

/// Lists the event's non-empty fields, such as `job 1a2b3c4d/1, worker 5e6f7a8b`. A terminal also gets their names.
fn text(event: &ExecutionEvent) -> String {
    let mut words = Vec::new();
    let mut add = |name: &str, value: String| {
        if !value.is_empty() {
            words.push(format!("{name} {value}"));
        }
    };

    add("job", job_text(event));
    add("worker", output::shown_label(&event.hostname, &event.worker_id));
    add("for job", output::shown_label(&event.for_job_name, &event.for_job_id));
    let version = if event.secret_version > 0 { format!(" version {}", event.secret_version) } else { String::new() };
    add("secret", format!("{}{version}", event.secret));
    add("id", output::short(&event.user_id));
    add("rights", event.rights.clone());

    // Label the name with the first word of the event's kind, such as `schedule` for `schedule_ran`.
    add(event.kind.split('_').next().unwrap_or_default(), event.name.clone());
    add("version", number(event.version.into()));
    if let Some(run) = &event.run {
        add(&run.result, output::short(&run.id));
    }
    if event.kind == "job_priority_changed" {
        add("to", event.priority.to_string());
    }

    add("provider", event.provider.clone());
    add("pool", event.pool.clone());
    add("pipeline", output::shown_label(&event.pipeline_name, &event.pipeline_id));
    add("has", event.result.clone());
    add("key", output::short(&event.key_id));
    add("failure", event.failure.clone());
    add("node", number(event.node_id));
    add("token", output::short(&event.token_id));
    if !output::is_terminal() {
        add("session", output::short(&event.session_id));
    }

    add("let in", event.issued.as_ref().map_or_default(party));
    add("revoked", event.revoked.as_ref().map_or_default(party));
    add("as", role(event));
    add("level", number(event.feature_level.into()));
    add("number", number(event.jobs.into()));

    // If a job is cancelled before its process starts, its attempt ends as `worker_lost`. Hide that misleading reason.
    let is_cancelled = event.state() == JobState::Cancelled;
    let reason = event.reason.as_ref().filter(|reason| !is_cancelled || reason.kind != "worker_lost");
    if event.state() == JobState::Unspecified {
        add(if output::is_terminal() { "reason:" } else { "for" }, reason.map_or_default(reason_text));
    } else {
        add("is", state_text(event.state(), reason));
    }

    add("until", output::time_text(event.deadline_ms).unwrap_or_default());
    if let Some(aside) = &event.set_aside {
        add("until", output::time_text(aside.until_ms).unwrap_or_default());
        add("after", losses_text(aside));
    }

    add("by", event.by.as_ref().map_or_default(party));
    if event.requeue {
        add("its jobs", "requeued".to_owned());
    }
    if event.force {
        add("by", "force".to_owned());
    }
    words.join(", ")
}

/// A job's state with its reason. A pipe gets the form that scripts match, such as `Failed, for exit code 1`.
fn state_text(state: JobState, reason: Option<&Reason>) -> String {
    let state = json::state(state);
    let text = reason.map_or_default(reason_text);

    if text.is_empty() {
        state.to_owned()
    } else if !output::is_terminal() {
        format!("{state}, for {text}")
    } else if let Some(detail) = text.strip_prefix("skipped") {
        format!("Skipped{detail}")
    } else if let Some(detail) = text.strip_prefix(state.to_lowercase().as_str()) {
        format!("{state}{detail}")
    } else {
        format!("{state} ({text})")
    }
}

fn job_text(event: &ExecutionEvent) -> String {
    let job = output::shown_label(&event.job_name, &event.job_id);
    match event.attempt {
        0 => job,
        attempt if output::is_terminal() => format!("{job}, attempt {attempt}"),
        attempt => format!("{job}/{attempt}"),
    }
}

fn party(identity: &Identity) -> String {
    let id = if identity.role() == Role::Node { identity.id.clone() } else { output::short(&identity.id) };
    output::party(&Identity { id, ..identity.clone() })
}

/// The role that a token grants. Empty if the event has none.
fn role(event: &ExecutionEvent) -> String {
    if event.role() == Role::Unspecified { String::new() } else { output::role(event.role()).to_owned() }
}

/// Formats a number. 0 means that the field is unset, and gives an empty string.
fn number(number: u64) -> String {
    if number > 0 { number.to_string() } else { String::new() }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn positions_are_read_as_they_are_printed() {
        let after = |index, offset| Ok(Since::After(EventPosition { index, offset }));
        assert_eq!("1042.3".parse(), after(1_042, 3));
        assert_eq!("1042".parse(), after(1_042, u32::MAX));
        assert_eq!("now".parse(), Ok(Since::Now));
        for wrong in ["", "x", "1.", ".1", "1.x", "-1", "1.2.3"] {
            assert!(wrong.parse::<Since>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn only_a_terminal_gets_the_names_of_jobs_and_workers() {
        let event = ExecutionEvent {
            job_id: "0199-5399412b".into(),
            job_name: "train".into(),
            attempt: 2,
            worker_id: "0199-2e3f4a5b".into(),
            hostname: "gpu1".into(),
            ..ExecutionEvent::default()
        };

        assert_eq!(text(&event), "job 5399412b/2, worker 2e3f4a5b");
        assert_eq!(output::as_on_terminal(|| text(&event)), "job train (5399412b), attempt 2, worker gpu1 (2e3f4a5b)");
    }

    #[test]
    fn events_are_told() {
        let event = ExecutionEvent {
            position: Some(EventPosition { index: 7, offset: 1 }),
            kind: "worker_removed".into(),
            worker_id: "0199a1b2-c3d4-7e5f-8a9b-0c1d2e3f4a5b".into(),
            by: Some(Identity {
                role: Role::Admin.into(),
                id: "0199a1b2-c3d4-7e5f-8a9b-0c1d2e3f0000".into(),
                name: String::new(),
            }),
            force: true,
            ..ExecutionEvent::default()
        };
        assert_eq!(text(&event), "worker 2e3f4a5b, by admin/2e3f0000, by force");
        let value = json::value(json::Event::from(&event));
        assert_eq!(
            (&value["position"], &value["force"], &value["job_id"]),
            (&"7.1".into(), &true.into(), &Value::Null)
        );
        assert_eq!(line(&event, Format::Quiet), "7.1");
    }

    #[test]
    fn a_terminal_gets_the_end_of_a_job_in_plain_words() {
        for (state, kind, message, shown, piped) in [
            (JobState::Succeeded, "exited", "", "Succeeded (exit code 0)", "Succeeded, for exit code 0"),
            (JobState::Cancelled, "cancelled", "", "Cancelled", "Cancelled, for cancelled"),
            (JobState::Cancelled, "skipped", "a failed", "Skipped: a failed", "Cancelled, for skipped: a failed"),
        ] {
            let reason = Reason { kind: kind.into(), message: message.into(), ..Reason::default() };
            assert_eq!(output::as_on_terminal(|| state_text(state, Some(&reason))), shown);
            assert_eq!(state_text(state, Some(&reason)), piped);
        }
    }
}

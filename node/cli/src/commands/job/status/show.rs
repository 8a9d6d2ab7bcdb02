//! Prints jobs.

use std::collections::BTreeMap;

use hodei_api_types::{
    clock,
    jobfile::{Gpus, units::DurationText},
    json::{self, state, timeout_ms},
    reason,
    summary::{Context, duration_text, summarize},
};
use hodei_proto::v1::{Job, JobFiles, JobSpec, JobState, JobSummary, Reason, command};
use serde::Serialize;

use crate::{
    commands::{job::submission::array, progress::job_count_text, transfer::files_text},
    output::{self, Output, Table, is_hidden},
};

mod attempts;

/// How many inputs `job get` lists. A job may have hundreds, one from each job of a pipeline's matrix.
const MAX_SHOWN_INPUTS: usize = 10;
const HELD_BACK: &str = "held back on its worker, because the nodes are short of disk space";

pub struct JobDetails(pub Job);

pub struct JobList(pub Vec<Job>);

impl JobDetails {
    /// The job's table. `dependencies` names its unfinished dependencies; without it, the table counts them.
    pub fn table_with(&self, dependencies: Option<&str>) -> String {
        let job = &self.0;
        let open_count = || (job.open_needs > 0).then(|| job_count_text(job.open_needs as usize));
        let waits_for = dependencies.map(str::to_owned).or_else(open_count);
        let attempt = if job.attempt == 0 { String::new() } else { job.attempt.to_string() };
        let log = job.attempts.last().and_then(|attempt| attempt.log);
        let log = log.map(|log| format!("{} lines, {} dropped", log.lines, log.dropped));
        let usage = job.attempts.last().and_then(|attempt| attempt.usage).map(json::AttemptUsage::from);
        let files = job.spec.as_ref().and_then(|spec| spec.files.as_ref());
        let summary = summary(job);

        // A field with `+` is shown only on a terminal, and one with `-` only in a pipe.
        let rows = [
            ("id", job.id.clone()),
            ("name", job.name.clone()),
            ("-state", state(job.state()).to_owned()),
            ("+state", summary.state),
            ("-reason", job.reason.as_ref().map_or_else(|| summary.reason.clone(), reason_text)),
            ("+reason", summary.reason),
            ("host", summary.host),
            ("+duration", summary.duration_ms.map_or_default(duration_text)),
            ("timeout", timeout_text(job, summary.time_left_ms).unwrap_or_default()),
            ("requested", summary.requested),
            (if summary.live.is_some() { "using" } else { "+used" }, summary.used),
            (
                "machines",
                job.spec.iter().filter(|spec| spec.machines > 0).map(|spec| spec.machines.to_string()).collect(),
            ),
            ("exclusive", job.spec.iter().filter(|spec| spec.exclusive).map(|_| "yes").collect()),
            ("+preempted", spent_preemptions_text(job).unwrap_or_default()),
            ("notify", job.spec.as_ref().map_or_default(|spec| spec.notify.clone())),
            ("tasks", job.array.as_ref().map_or_default(|array| array::counts(array).to_string())),
            ("task", job.task.as_ref().map_or_default(|task| format!("{} of {}", task.number, task.array_id))),
            ("entry", entry(job).unwrap_or_default()),
            ("waits for", waits_for.unwrap_or_default()),
            ("attempt", attempt),
            ("worker", job.worker_id.clone()),
            ("image", job.spec.as_ref().map_or_default(|spec| spec.image.clone())),
            ("digest", job.attempts.last().map_or_default(|attempt| attempt.image_digest.clone())),
            ("not pulled", job.attempts.last().and_then(attempts::pull_error_text).unwrap_or_default()),
            ("services", job.spec.as_ref().map_or_default(services_text)),
            ("command", job.spec.as_ref().map_or_default(command_text)),
            ("content", private_text(job).unwrap_or_default()),
            ("inputs", files.map_or_default(|files| inputs_text(job, files))),
            ("outputs", files.map_or_default(outputs_text)),
            ("checkpoint", summary.checkpoint),
            ("not saved", job.checkpoint_error.clone()),
            ("retry of", job.retry_of.clone()),
            ("cancel", job.cancel.as_ref().map_or_default(attempts::cancel_text)),
            ("waits till", time(job.not_before_ms)),
            ("start by", if job.started_at_ms == 0 { time(job.start_by_ms) } else { String::new() }),
            ("queue", job.spec.as_ref().map_or_default(|spec| spec.queue.clone())),
            ("limits", job.spec.as_ref().map_or_default(|spec| spec.limits.join(", "))),
            ("held", job.hold.as_ref().map_or_default(attempts::hold_text)),
            ("-pipeline", job.pipeline_id.clone()),
            ("+pipeline", output::label(related_name(job, &job.pipeline_id), &job.pipeline_id)),
            ("about", job.description.clone()),
            ("owner", job.submitted_by.as_ref().map_or_default(output::party)),
            ("team", team(job).unwrap_or_default()),
            ("charged to", team(job).or_else(|| json::text(&job.spec.as_ref()?.charged_team)).unwrap_or_default()),
            ("submitted", time(job.submitted_at_ms)),
            ("started", time(job.started_at_ms)),
            ("finished", time(job.finished_at_ms)),
            ("-cpu time", usage.as_ref().map_or_default(|usage| output::span_text(usage.cpu_ms))),
            ("-memory", usage.map_or_default(|usage| format!("{} MiB at the peak", usage.peak_memory_mb))),
            ("log", log.unwrap_or_default()),
            ("output", if job.log_held_back { HELD_BACK.to_owned() } else { String::new() }),
            ("files", job.outputs.map_or_default(|kept| files_text(kept.files, kept.bytes))),
            ("+also kept", earlier_outputs_text(job)),
        ];

        let mut lines = vec![output::fields(11, rows)];
        if !job.attempts.is_empty() {
            lines.push(String::new());
            let rows = job.attempts.iter().map(attempts::row);
            lines.push(output::table(
                [
                    "ATTEMPT",
                    "WORKER=HOST",
                    "-SESSION",
                    "+DIGEST?",
                    "~ASSIGNED",
                    "STARTED",
                    "ENDED",
                    "+DURATION",
                    "HOW=RESULT",
                    "THEN=NEXT",
                ],
                rows,
            ));
        }
        lines.join("\n")
    }
}

impl Output for JobDetails {
    fn table(&self) -> String {
        self.table_with(None)
    }

    fn json(&self) -> impl Serialize {
        json::Job::from(&self.0)
    }

    fn quiet(&self) -> String {
        self.0.id.clone()
    }
}

/// The node's summary of the job or, if there is none, a partial one computed from the job alone.
fn summary(job: &Job) -> JobSummary {
    let summarize_locally = || summarize(job, Context { now_ms: clock::unix_seconds() * 1_000, ..Context::default() });
    job.summary.as_deref().cloned().unwrap_or_else(summarize_locally)
}

/// Formats a job's timeout, such as `3d, 17h 05m left`.
fn timeout_text(job: &Job, time_left_ms: Option<u64>) -> Option<String> {
    let timeout = DurationText(timeout_ms(job)?);
    let source = if job.default_timeout_ms > 0 { " (from its limits)" } else { "" };
    let left = time_left_ms.map_or_default(|ms| format!(", {} left", duration_text(ms)));
    Some(format!("{timeout}{source}{left}"))
}

/// Says that a job has used up its preemptions. `None` if it has not.
fn spent_preemptions_text(job: &Job) -> Option<String> {
    let spec = job.spec.as_ref().filter(|spec| spec.preemptible)?;
    let max = spec.retry.as_ref()?.preemption?;
    let used = job.retries_used.as_ref()?.preemption;
    (used >= max).then(|| format!("{used} of {max} times (--retry-preemption), so it is no longer preemptible"))
}

fn team(job: &Job) -> Option<String> {
    json::text(&job.spec.as_ref()?.team)
}

/// Says who may read the content of a private job. `None` if the caller may read it.
pub fn private_text(job: &Job) -> Option<String> {
    job.redacted.then(|| output::private_text(team(job).as_deref()))
}

/// The name of the job's pipeline or of a job that it gets inputs from; empty if it is unknown.
fn related_name<'a>(job: &'a Job, id: &str) -> &'a str {
    job.names.get(id).map_or("", String::as_str)
}

fn inputs_text(job: &Job, files: &JobFiles) -> String {
    let uploads = files.bundles.iter().map(|digest| format!("upload {}", output::short(digest)));
    let inputs = files.inputs.iter().take(MAX_SHOWN_INPUTS).map(|input| {
        let source = if input.path.is_empty() { "all".to_owned() } else { shell_word(&input.path) };
        let to = if input.to.is_empty() { String::new() } else { format!(" to {}", shell_word(&input.to)) };
        let upstream = output::shown_label(related_name(job, &input.job_id), &input.job_id);
        format!("{source} of job {upstream}{to}{}", optional(input.optional))
    });

    let more =
        (files.inputs.len() > MAX_SHOWN_INPUTS).then(|| format!("{} more", files.inputs.len() - MAX_SHOWN_INPUTS));
    uploads.chain(inputs).chain(more).collect::<Vec<_>>().join(", ")
}

fn outputs_text(files: &JobFiles) -> String {
    let outputs = files.outputs.iter().map(|output| shell_word(&output.path) + optional(output.optional));
    outputs.collect::<Vec<_>>().join(", ")
}

/// The outputs of the attempts that did not end the job.
fn earlier_outputs_text(job: &Job) -> String {
    let earlier = job.attempts.iter().filter(|attempt| job.outputs.is_none() || attempt.number < job.attempt);
    let texts = earlier.filter_map(|attempt| {
        let kept = attempt.outputs?;
        Some(format!("{} of attempt {}", files_text(kept.files, kept.bytes), attempt.number))
    });
    texts.collect::<Vec<_>>().join(", ")
}

fn optional(is_optional: bool) -> &'static str {
    if is_optional { " (optional)" } else { "" }
}

/// An array task's entry (its line of `--entries`), with control characters replaced by spaces.
pub fn entry(job: &Job) -> Option<String> {
    Some(job.task.as_ref()?.entry.as_ref()?.replace(char::is_control, " "))
}

/// The table of jobs. `hosts` maps worker ids to host names; if it is given, the table is the wide one.
pub fn job_table(jobs: &[Job], hosts: Option<&BTreeMap<String, String>>) -> Table<'static> {
    let rows = jobs.iter().map(|job| {
        let summary = summary(job);
        let host = hosts.and_then(|hosts| hosts.get(&job.worker_id)).cloned().unwrap_or_default();
        let restore_note = job.hold.as_ref().is_some_and(attempts::is_restore_hold).then_some("held since the restore");
        let piped_reason = match &job.reason {
            Some(reason) => reason_text(reason),
            None if summary.fits_nothing => summary.reason.clone(),
            None => String::new(),
        };

        [
            output::short(&job.id),
            job.name.clone(),
            state(job.state()).to_owned(),
            summary.state,
            restore_note.map_or(piped_reason, str::to_owned),
            job.attempt.to_string(),
            output::short(&job.worker_id),
            host,
            hosts.and(job.spec.as_ref()).map_or_default(gpus_text),
            // The summary has no host if it was computed here, or the cluster has forgotten the worker.
            json::text(&summary.host).unwrap_or_else(|| placed_on(job)),
            summary.duration_ms.map_or_default(duration_text),
            hosts.and(summary.time_left_ms).map_or_default(duration_text),
            summary.requested,
            summary.used,
            time(job.submitted_at_ms),
            owner_cell(job),
            team(job).unwrap_or_default(),
            restore_note.map_or(summary.reason, str::to_owned),
        ]
    });

    // `output::table` explains the marks `+`, `-`, `~` and `?`.
    let [host, gpus, submitted] =
        if hosts.is_some() { ["-HOST?", "GPUS?", "SUBMITTED"] } else { ["+HOST?", "+GPUS?", "~SUBMITTED"] };
    let owner = output::owner_title(jobs.iter().map(|job| Some(job.submitted_by.as_ref()?.name.as_str())));
    #[rustfmt::skip]
    let header = [
        "ID", "NAME", "-STATE", "+STATE", "-REASON", "-ATTEMPT", "-WORKER", host, gpus, "+HOST?", "+DURATION?",
        "+LEFT?", "+REQUESTED?", "+USED?", submitted, owner, "TEAM?", "+REASON?",
    ];
    Table::new(header, rows)
}

fn owner_cell(job: &Job) -> String {
    let owner = job.submitted_by.as_ref();
    output::owner_cell(json::name(owner).as_deref(), owner.map(json::role_and_id).as_deref())
}

/// The worker on which a job runs or has ended.
fn placed_on(job: &Job) -> String {
    let newest = job.attempts.last().filter(|_| job.state() != JobState::Pending);
    newest.map_or_default(|attempt| worker_cell(&attempt.hostname, &attempt.worker_id))
}

/// A cell of the column `WORKER=HOST`: the host name on a terminal if it is known, and otherwise the worker's short id.
pub fn worker_cell(hostname: &str, id: &str) -> String {
    json::text(hostname).filter(|_| output::is_terminal()).unwrap_or_else(|| output::short(id))
}

/// Why a job or an attempt ended. A pipe gets the shorter wording, which scripts match.
pub fn reason_text(reason: &Reason) -> String {
    if output::is_terminal() { reason::full_reason_text(reason) } else { reason::reason_text(reason) }
}

/// Formats the number of GPUs: `4`, or `2x4` for four on each of two machines. Pipes get whole numbers.
fn gpus_text(spec: &JobSpec) -> String {
    let exact = spec.resources.as_ref().map_or_default(Gpus::of);
    let gpus = if output::is_terminal() { exact } else { Gpus::Whole(exact.rounded_up()) };
    if spec.machines > 0 { format!("{}x{gpus}", spec.machines) } else { gpus.to_string() }
}

impl Output for JobList {
    fn table(&self) -> String {
        job_table(&self.0, None).render()
    }

    fn json(&self) -> impl Serialize {
        self.0.iter().map(json::Job::from).collect::<Vec<_>>()
    }

    fn quiet(&self) -> String {
        self.0.iter().map(|job| job.id.as_str()).collect::<Vec<_>>().join("\n")
    }
}

fn time(ms: i64) -> String {
    output::time_text(ms).unwrap_or_default()
}

/// The note on how a job ended, to print after its output. `None` if it would add nothing to the exit code.
pub fn end_note(reason: Option<&Reason>) -> Option<String> {
    reason.filter(|reason| reason.kind != "exited" || !reason.message.is_empty()).map(reason_text)
}

/// Whether a job with this reason has ended without running, because of its dependencies or its condition.
pub fn is_skipped(reason: Option<&Reason>) -> bool {
    reason.is_some_and(|reason| reason.kind == "skipped")
}

fn services_text(spec: &JobSpec) -> String {
    let services = spec.services.iter().map(|(name, service)| format!("{name}:{} ({})", service.port, service.image));
    services.collect::<Vec<_>>().join(", ")
}

fn command_text(spec: &JobSpec) -> String {
    match spec.command.as_ref().and_then(|command| command.kind.as_ref()) {
        Some(command::Kind::Shell(shell)) => {
            // A shell would take a first word with `=` for an assignment.
            let first = if shell.cmd.contains('=') { quoted(&shell.cmd) } else { shell_word(&shell.cmd) };
            std::iter::once(first).chain(shell.args.iter().map(|arg| shell_word(arg))).collect::<Vec<_>>().join(" ")
        }
        Some(command::Kind::Script(script)) => {
            let first = script.content.lines().next().unwrap_or_default();
            format!("script: {}", first.escape_debug())
        }
        None => String::new(),
    }
}

/// One word of a command, in quotes if a shell needs them.
pub fn shell_word(word: &str) -> String {
    let plain = |c: char| c.is_alphanumeric() || "_@%+=:,./-".contains(c);
    if !word.is_empty() && word.chars().all(plain) { word.to_owned() } else { quoted(word) }
}

/// A word in quotes. Characters that a terminal does not show are escaped.
fn quoted(word: &str) -> String {
    if !word.chars().any(is_hidden) {
        return format!("'{}'", word.replace('\'', "'\\''"));
    }

    let escaped = word.chars().map(|c| match c {
        '\n' => "\\n".to_owned(),
        '\t' => "\\t".to_owned(),
        '\r' => "\\r".to_owned(),
        '\'' | '\\' => format!("\\{c}"),
        c if c.is_ascii() && is_hidden(c) => format!("\\x{:02x}", u32::from(c)),
        c if is_hidden(c) => format!("\\U{:08x}", u32::from(c)),
        c => c.to_string(),
    });
    format!("$'{}'", escaped.collect::<String>())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use hodei_api_types::jobfile;

    #[test]
    fn a_job_says_when_it_is_no_longer_preemptible() {
        use hodei_proto::v1::{RetriesUsed, Retry};

        let text = |preemption| {
            let mut job = Job::default();
            let spec = job.spec.get_or_insert_default();
            spec.preemptible = true;
            spec.retry = Some(Retry { preemption: Some(3), ..Retry::default() });
            job.retries_used = Some(RetriesUsed { preemption, ..RetriesUsed::default() });
            spent_preemptions_text(&job)
        };
        assert_eq!(text(2), None);
        assert!(text(3).unwrap().ends_with("no longer preemptible"));
    }

    #[test]
    fn a_command_can_be_copied() {
        let text = |words: &[&str]| {
            let (cmd, args) = words.split_first().unwrap();
            let command = json!({ "command": { "shell": { "cmd": cmd, "args": args } } });
            command_text(&jobfile::parse(&command.to_string()).unwrap().into_spec())
        };
        assert_eq!(text(&["make", "-j4", "CC=gcc", "a/b.c", "grün"]), "make -j4 CC=gcc a/b.c grün");
        assert_eq!(text(&["sh", "-c", "echo \"$A\" \\ b"]), r#"sh -c 'echo "$A" \ b'"#);
        assert_eq!(text(&["echo", "it's", "", "~", "*"]), r"echo 'it'\''s' '' '~' '*'");
        assert_eq!(text(&["A=1", "x"]), "'A=1' x");
        assert_eq!(text(&["echo", "a\n'b'\\\u{1b}\u{202e}"]), r"echo $'a\n\'b\'\\\x1b\U0000202e'");
    }

    #[test]
    fn only_a_piped_list_omits_the_time_left() {
        let job = Job {
            spec: Some(JobSpec { timeout_ms: 17 * 3_600_000, ..JobSpec::default() }),
            summary: Some(Box::new(JobSummary { time_left_ms: Some(3_900_000), ..JobSummary::default() })),
            ..Job::default()
        };
        let tables = || {
            JobDetails(job.clone()).table() + &job_table(std::slice::from_ref(&job), Some(&BTreeMap::new())).render()
        };

        let shown = output::as_on_terminal(tables);
        assert!(shown.contains("17h, 1h 05m left") && shown.contains("LEFT"), "{shown}");
        assert!(tables().contains("17h, 1h 05m left") && !tables().contains("LEFT"));
    }
}

//! Prints the output of several jobs at once, in whole lines that are prefixed with their job's name.
//!
//! If the connection breaks, all output is requested again, and the entries that were already printed are skipped.

use std::{collections::BTreeMap, io};

use hodei_api_types::log_entries::{self, GAP, STDERR};
use hodei_client::{
    resuming::{ResumingStream, StreamItem},
    stdio,
};
use hodei_proto::v1::{LogBatch, MergeLogsRequest, MergedLog, log_event::Kind};
use serde_json::json;

use super::{
    completeness::{Completeness, report_gap},
    follow::is_rejection,
    restarts,
};
use crate::{client::Client, commands::job::selector, exit::Failure, output};

#[derive(Default)]
pub struct MergedLogs {
    /// Selects the jobs and filters their lines.
    pub request: MergeLogsRequest,
    /// Whether to omit the job's name before each line.
    pub is_bare: bool,
    /// Whether to print a timestamp before each line.
    pub timestamps: bool,
    /// Whether each line becomes a JSON object.
    pub is_json: bool,
}

/// Assembles the log entries of one job into lines, and prints them.
#[derive(Default)]
struct JobPrinter {
    job_id: String,
    name: String,
    /// Printed before each line.
    prefix: String,
    timestamps: bool,
    is_json: bool,
    attempt: u32,
    /// The sequence number of the next entry to print, in the log of `attempt`.
    next_sequence: u64,
    /// The incomplete last lines of stdout and stderr.
    unfinished: [PartialLine; 2],
}

#[derive(Default)]
struct PartialLine {
    bytes: Vec<u8>,
    started_at_ms: i64,
}

impl MergedLogs {
    /// Selects all output of these jobs until they end.
    pub fn following(ids: impl IntoIterator<Item = String>) -> Self {
        let jobs = ids.into_iter().filter_map(|id| selector(&id)).collect();
        Self { request: MergeLogsRequest { jobs, follow: true, ..MergeLogsRequest::default() }, ..Self::default() }
    }

    /// Prints everything. Returns false if some output is on nodes that do not answer.
    ///
    /// # Errors
    /// The request is rejected, no server answers (only without `follow`), or the output cannot be written.
    pub async fn run(self, client: &Client) -> Result<bool, Failure> {
        let mut message = MergeLogsRequest { without_job_ends: true, ..self.request.clone() };
        let follow = self.request.follow;
        let mut completeness = Completeness::default();
        let mut printers: BTreeMap<String, JobPrinter> = BTreeMap::new();
        let mut stream = ResumingStream::new(client, follow, output::note_reconnect);

        loop {
            match stream.next(|| message.clone()).await? {
                StreamItem::Message(log) => {
                    stream.mark_recovered();
                    // Drop `--tail` from the request for later reconnects. The node would count the tail from the log's
                    // new end, and could skip lines that were not printed yet.
                    message.tail = 0;
                    self.print(&mut printers, &mut completeness, log)?;
                }
                StreamItem::End => {
                    printers.values_mut().try_for_each(JobPrinter::finish_lines)?;
                    return Ok(!completeness.has_unreachable_output());
                }
                StreamItem::Broken(status) if is_rejection(&status) || !follow => {
                    return Err(Failure::from_status(&status));
                }
                StreamItem::Broken(status) => stream.resume(status.message()).await,
            }
        }
    }

    fn print(
        &self,
        printers: &mut BTreeMap<String, JobPrinter>,
        completeness: &mut Completeness,
        log: MergedLog,
    ) -> Result<(), Failure> {
        let MergedLog { job_id, name, event, note } = log;
        if !note.is_empty() {
            output::note(format_args!("hodei: {note}"));
        }

        match event.and_then(|event| event.kind) {
            Some(Kind::Batch(batch)) => {
                let prefix = if self.is_bare { String::new() } else { format!("{name} | ") };
                let new_printer = |id: &String| JobPrinter {
                    job_id: id.clone(),
                    name,
                    prefix,
                    timestamps: self.timestamps,
                    is_json: self.is_json,
                    ..JobPrinter::default()
                };
                printers.entry(job_id).or_insert_with_key(new_printer).add(&batch)
            }
            Some(Kind::AttemptEnd(end)) => {
                completeness.attempt_end(&name, &end);
                printers.get_mut(&job_id).map_or(Ok(()), JobPrinter::finish_lines)?;
                restarts::report_log_end(&format!("{name}: "), &end);
                Ok(())
            }
            Some(Kind::Notice(notice)) => {
                completeness.notice(&format!("{name}: "), &notice);
                Ok(())
            }
            Some(Kind::JobEnd(_)) | None => Ok(()),
        }
    }
}

/// Formats a timestamp with a fixed width, so that lines can be sorted.
fn timestamp_text(at_ms: i64) -> Option<String> {
    let text = hodei_api_types::json::time(at_ms)?;
    let text = text.trim_end_matches('Z');
    let (second, fraction) = text.split_once('.').unwrap_or((text, ""));
    Some(format!("{second}.{fraction:0<3}Z"))
}

impl JobPrinter {
    /// Prints the lines that a batch completes, unless they were printed before.
    fn add(&mut self, batch: &LogBatch) -> Result<(), Failure> {
        let attempt = batch.attempt.as_ref().map_or(self.attempt, |attempt| attempt.attempt);
        if attempt > self.attempt {
            self.finish_lines()?;
            self.attempt = attempt;
            self.next_sequence = 1;
        }
        if attempt < self.attempt {
            return Ok(());
        }

        // `texts` and `unfinished` are indexed by stream: 0 is stdout, and 1 is stderr.
        let mut texts = [Vec::new(), Vec::new()];
        let next = self.next_sequence;
        for (at, entry) in log_entries::entries_with_times(batch).filter(|(_, entry)| entry.sequence >= next) {
            if entry.kind == GAP {
                report_gap(&format!("{}: ", self.name), entry.lost_lines());
                continue;
            }

            let stream = usize::from(entry.kind == STDERR);
            let line = &mut self.unfinished[stream];
            if line.bytes.is_empty() {
                line.started_at_ms = at;
            }
            line.bytes.extend_from_slice(entry.data);
            if entry.data.ends_with(b"\n") {
                self.end_line(stream, &mut texts);
            }
        }

        self.next_sequence = next.max(log_entries::last_sequence(batch) + 1);
        write(&texts)
    }

    /// Prints the lines that lack a final newline.
    fn finish_lines(&mut self) -> Result<(), Failure> {
        let mut texts = [Vec::new(), Vec::new()];
        for stream in 0..self.unfinished.len() {
            self.end_line(stream, &mut texts);
        }
        write(&texts)
    }

    /// Formats the pending line of `stream`, if any, and moves it to `texts`, the output for stdout and stderr.
    fn end_line(&mut self, stream: usize, texts: &mut [Vec<u8>; 2]) {
        let PartialLine { bytes, started_at_ms } = &self.unfinished[stream];
        if bytes.is_empty() {
            return;
        }

        let line = bytes.strip_suffix(b"\n").unwrap_or(bytes);
        // JSON objects go to stdout, even for lines from stderr.
        let text = &mut texts[if self.is_json { 0 } else { stream }];
        if self.is_json {
            let stream_name = ["stdout", "stderr"][stream];
            let object = json!({
                "job_id": self.job_id,
                "name": self.name,
                "attempt": self.attempt,
                "timestamp": timestamp_text(*started_at_ms),
                "stream": stream_name,
                "line": String::from_utf8_lossy(line),
            });
            text.extend_from_slice(object.to_string().as_bytes());
        } else {
            if self.timestamps
                && let Some(time) = timestamp_text(*started_at_ms)
            {
                text.extend_from_slice(time.as_bytes());
                text.push(b' ');
            }
            text.extend_from_slice(self.prefix.as_bytes());
            text.extend_from_slice(line);
        }
        text.push(b'\n');

        self.unfinished[stream].bytes.clear();
    }
}

fn write([out, err]: &[Vec<u8>; 2]) -> Result<(), Failure> {
    if out.is_empty() && err.is_empty() {
        return Ok(());
    }

    output::clear_status();
    match stdio::write(io::stdout(), out).and_then(|()| stdio::write(io::stderr(), err)) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(Failure::other(format!("cannot write the output: {error}")))
        }
        _ => Ok(()),
    }
}

//! Writes the lines to a file for each day (UTC), and removes old files.

use std::{
    collections::BTreeMap,
    fs::{self, OpenOptions},
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
    sync::atomic::Ordering,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use hodei_api_types::json;
use hodei_common::blocking::spawn_blocking;
use hodei_raft::Handle;
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;

use super::{Lines, fold::Fold, line::Line};
use crate::config::AuditRetention;

/// The maximum number of lines written at once.
const MAX_BATCH_LINES: usize = 1_024;
/// The delay between two writes. The queue holds far more lines than arrive in this time.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// How long equal lines are folded into one.
const FOLD_WINDOW: Duration = Duration::from_secs(60);
/// How long in-flight requests may still add lines after the node begins to stop.
const STOP_GRACE_PERIOD: Duration = Duration::from_millis(2_500);

pub struct Writer {
    pub directory: PathBuf,
    pub handle: Handle,
    pub keep: AuditRetention,
    pub lines: Lines,
}

impl Writer {
    /// Writes lines until all senders are dropped, or until the grace period after `stop` ends.
    pub async fn run(mut self, stop: CancellationToken) {
        let shutdown = async {
            stop.cancelled().await;
            sleep(STOP_GRACE_PERIOD).await;
        };
        let mut shutdown = std::pin::pin!(shutdown);

        let mut fold = Fold::default();
        let mut window_end = Instant::now() + FOLD_WINDOW;
        let mut last_date = String::new();
        let mut last_write_succeeded = true;

        loop {
            let mut received = Vec::new();
            let is_stopping = tokio::select! {
                count = self.lines.receiver.recv_many(&mut received, MAX_BATCH_LINES) => count == 0,
                () = sleep_until(window_end) => false,
                () = &mut shutdown => true,
            };

            let mut lines: Vec<_> = received.into_iter().filter_map(|line| fold.add(line)).collect();
            if is_stopping || Instant::now() >= window_end {
                lines.extend(fold.end());
                window_end = Instant::now() + FOLD_WINDOW;
            }

            let text_by_date = self.days(&lines);
            if let Some(newest_date) = text_by_date.keys().next_back() {
                // Expired files are removed only with the first write of each day.
                let is_new_day = *newest_date > last_date;
                let retention = is_new_day.then_some(self.keep);
                if is_new_day {
                    last_date.clone_from(newest_date);
                }

                let directory = self.directory.clone();
                let written = spawn_blocking(move || write(&directory, &text_by_date, retention)).await;
                let written = written.unwrap_or_else(|error| Err(io::Error::other(error)));
                // Warn only of the first of several consecutive failures.
                if last_write_succeeded && let Err(error) = &written {
                    tracing::warn!(%error, "cannot write the audit log; requests are still served");
                }
                last_write_succeeded = written.is_ok();
            }

            if is_stopping {
                return;
            }
            // Let lines accumulate, so that this task does not wake for every request.
            sleep(BATCH_DELAY).await;
        }
    }

    /// The text for each day's file.
    fn days(&self, lines: &[Line]) -> BTreeMap<String, String> {
        let mut days = BTreeMap::<_, String>::new();
        for line in lines {
            let name =
                line.actor.caller.and_then(|who| self.handle.inspect(|state| state.name_of(who).map(str::to_owned)));
            let (date, text) = line.write(self.handle.node_id(), name.as_deref());
            let day = days.entry(date).or_default();
            day.push_str(&text);
            day.push('\n');
        }
        let missed = self.lines.missed.swap(0, Ordering::Relaxed);
        if missed > 0 {
            tracing::warn!(missed, "the audit log dropped lines");
        }
        days
    }
}

fn write(directory: &Path, days: &BTreeMap<String, String>, keep: Option<AuditRetention>) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    for (date, text) in days {
        append(&directory.join(format!("{date}.jsonl")), text)?;
    }

    let Some(AuditRetention(retention)) = keep else { return Ok(()) };
    let cutoff = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().saturating_sub(retention);
    let cutoff_ms = i64::try_from(cutoff.as_millis()).unwrap_or(0);
    remove_before(directory, &json::time(cutoff_ms).unwrap_or_default())
}

/// Appends whole lines. If a full disk or a crash has left a torn last line, first terminates it with a newline.
fn append(path: &Path, text: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().read(true).append(true).create(true).open(path)?;
    let length = file.seek(SeekFrom::End(0))?;
    if length > 0 {
        let mut last = [0];
        file.seek(SeekFrom::Start(length - 1))?;
        file.read_exact(&mut last)?;
        if last != *b"\n" {
            file.write_all(b"\n")?;
        }
    }

    let written = file.write_all(text.as_bytes());
    if written.is_err() {
        let _ = file.set_len(length);
    }
    written
}

/// Removes the files of the days before this time.
fn remove_before(directory: &Path, time: &str) -> io::Result<()> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        let date = path.file_stem().and_then(|stem| stem.to_str()).unwrap_or_default();
        let is_ours = path.extension().is_some_and(|extension| extension == "jsonl") && date.len() == 10;
        if is_ours && time.get(..10).is_some_and(|first| date < first) {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_torn_line_does_not_swallow_the_next_one() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("2026-12-21.jsonl");
        fs::write(&path, "{\"a\":1}\n{\"b\":").unwrap();
        append(&path, "{\"c\":3}\n").unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "{\"a\":1}\n{\"b\":\n{\"c\":3}\n");
    }

    #[test]
    fn old_days_go_and_other_files_stay() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["2025-11-15.jsonl", "2025-11-16.jsonl", "2026-12-21.jsonl", "notes.txt"] {
            fs::write(directory.path().join(name), "").unwrap();
        }
        remove_before(directory.path(), "2025-11-16T09:30:00Z").unwrap();
        let mut left: Vec<_> =
            fs::read_dir(directory.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        left.sort();
        assert_eq!(left, ["2025-11-16.jsonl", "2026-12-21.jsonl", "notes.txt"]);
    }

    #[test]
    fn a_span_is_a_day_or_more() {
        assert_eq!("400d".parse(), Ok(AuditRetention::default()));
        assert_eq!(AuditRetention::default().to_string().parse(), Ok(AuditRetention::default()));
        for bad in ["1h", "", "never", "0d"] {
            assert!(bad.parse::<AuditRetention>().unwrap_err().contains("a day or more"), "{bad}");
        }
    }
}

//! Job arrays: reading and sending their entries, and following their tasks.

use std::{io::ErrorKind, path::Path};

use futures::StreamExt as _;
use hodei_api_types::jobfile::{Ids, encoding};
use hodei_client::bounded;
use hodei_proto::v1::{AddEntriesRequest, ArrayStatus, EntriesToCome, JobSpec};
use hodei_state::array::MAX_TASKS;
use sha2::{Digest as _, Sha256};

use crate::{
    client::Client,
    commands::{
        job::{
            output::merged::MergedLogs,
            selection::concurrently,
            selector,
            status::{get::get, wait::wait_until_ended},
        },
        progress::{self, JobCounts},
    },
    exit::Failure,
    output,
};

/// The size limit of the entries in one message.
const MAX_MESSAGE_BYTES: usize = 1 << 20;
/// The size limit of a file of entries.
const MAX_FILE_BYTES: u64 = 64 << 20;

/// Reads the entries of an array, one per task: the non-blank lines of a file, or of stdin for `-`. A task's id is its
/// line number. The ids are returned only if blank lines leave gaps in them.
///
/// # Errors
/// The file cannot be read, is too large or is not text.
pub fn read_entries(path: &Path) -> Result<(Vec<String>, Option<Ids>), Failure> {
    let name = path.display();
    let invalid = |problem: String| Failure::bad_input(format!("array.entries: {problem}")).with_field("array.entries");
    let bytes = bounded::read_file_or_stdin(path, MAX_FILE_BYTES).map_err(|error| match error.kind() {
        ErrorKind::FileTooLarge => invalid(error.to_string()),
        _ => Failure::bad_input(format!("cannot read {name}: {error}")).with_field("array.entries"),
    })?;

    let EntryFile { entries, ids, blank_lines } = EntryFile::of(&bytes).map_err(invalid)?;
    if blank_lines > 0 {
        output::note(format_args!(
            "note: skipped {blank_lines} blank line{} in {name}",
            if blank_lines == 1 { "" } else { "s" }
        ));
    }
    Ok((entries, ids))
}

/// A parsed file of entries.
struct EntryFile {
    entries: Vec<String>,
    ids: Option<Ids>,
    blank_lines: usize,
}

impl EntryFile {
    fn of(bytes: &[u8]) -> Result<Self, String> {
        let mut text = encoding::decode(bytes).map_err(|bad| bad.to_string())?;
        if !text.contains('\n') {
            // Reject the output of `find . -print0`. Its second byte is NUL, so `decode` has mistaken it for UTF-16.
            if bytes.iter().take(2).any(|byte| *byte == 0) {
                return Err("expected entries that are separated by newlines, not by NUL".to_owned());
            }
            text = text.replace('\r', "\n");
        }

        // Count the lines before copying them, because a short line takes many times its length as a `String`.
        let lines = (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty());
        if lines.clone().nth(MAX_TASKS as usize).is_some() {
            return Err("expected at most 1,000,000 tasks".to_owned());
        }

        let (numbers, entries): (Vec<u32>, Vec<_>) = lines.map(|(number, line)| (number, line.to_owned())).unzip();
        let last = *numbers.last().ok_or("expected a file with a line for each task")?;
        let has_gaps = last as usize != entries.len();
        let ids = has_gaps
            .then(|| Ids::from_sorted(&numbers))
            .transpose()
            .map_err(|_| "expected at most 100 groups of lines between blank lines; remove the blank lines")?;
        Ok(Self { blank_lines: text.lines().count() - entries.len(), entries, ids })
    }
}

/// Takes the entries out of a spec if they do not fit in one message. The caller sends them with [`send_entries`].
pub fn split_entries(spec: &mut JobSpec) -> Vec<String> {
    let Some(array) = &mut spec.array else { return Vec::new() };
    if array.entries.iter().map(|entry| entry.len() + 4).sum::<usize>() <= MAX_MESSAGE_BYTES {
        return Vec::new();
    }

    let entries = std::mem::take(&mut array.entries);
    let sha256 =
        entries.iter().fold(Sha256::new(), |sum, entry| sum.chain_update(entry).chain_update(b"\n")).finalize();
    let count = u32::try_from(entries.len()).unwrap_or(u32::MAX);
    array.entries_to_come = Some(EntriesToCome { count, sha256: sha256.to_vec() });
    entries
}

/// Sends the entries of a submitted array, in as many messages as necessary.
pub async fn send_entries(client: &Client, array: &str, entries: &[String]) -> Result<(), Failure> {
    let mut from = 0;
    let mut bytes = 0;

    // The current batch is `entries[from..end]`. The loop runs one step past the last entry, and pretends that a huge
    // entry is there, so that the last batch is sent too.
    for end in 0..=entries.len() {
        let len = entries.get(end).map_or(MAX_MESSAGE_BYTES, |entry| entry.len() + 4);
        if bytes + len > MAX_MESSAGE_BYTES && end > from {
            let first = u32::try_from(from).unwrap_or(u32::MAX);
            let message = AddEntriesRequest { array: selector(array), first, entries: entries[from..end].to_vec() };
            client.write(&message).await?;
            from = end;
            bytes = 0;
        }
        bytes += len;
    }
    Ok(())
}

/// Counts the tasks of an array by state.
pub fn counts(array: &ArrayStatus) -> JobCounts {
    JobCounts {
        total: array.tasks,
        ended: array.succeeded + array.failed + array.cancelled,
        running: array.running,
        failed: array.failed,
        skipped: 0,
        cancelled: array.cancelled,
    }
}

/// Describes the combined progress of arrays. Returns `None` if the cluster does not answer, or no job has tasks.
pub async fn progress(client: &Client, jobs: &[String]) -> Option<String> {
    let mut total = JobCounts::default();
    let mut answers = concurrently(jobs.iter().map(|job| get(client, job, true)));
    while let Some(job) = answers.next().await {
        if let Some(array) = job.ok()?.array {
            let JobCounts { total: all, ended, running, failed, cancelled, .. } = counts(&array);
            total.total += all;
            total.ended += ended;
            total.running += running;
            total.failed += failed;
            total.cancelled += cancelled;
        }
    }

    (total.total > 0).then(|| format!("tasks: {total}"))
}

/// Prints the output and the progress of all tasks until the array has ended. With `is_bare`, prints only the output,
/// without task names.
pub async fn follow_tasks(client: &Client, id: &str, is_bare: bool) -> Result<hodei_proto::v1::Job, Failure> {
    let ids = [id.to_owned()];
    let merged = MergedLogs { is_bare, ..MergedLogs::following([id.to_owned()]) };
    let ended = tokio::select! {
        printed = merged.run(client) => printed,
        never = progress::show(|| progress(client, &ids)), if !is_bare => match never {},
    };
    output::clear_status();
    ended?;

    let job = get(client, id, false).await?;
    let mut jobs = wait_until_ended(client, vec![job]).await?;
    jobs.pop().ok_or_else(|| Failure::other("the node's response contains no job"))
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::Array;

    use super::*;

    #[test]
    fn blank_lines_make_no_task_and_the_others_keep_their_numbers() {
        let read = |bytes: &[u8]| {
            let EntryFile { entries, ids, blank_lines } = EntryFile::of(bytes)?;
            let ids = ids.map(|ids| hodei_api_types::jobfile::array::ids_text(&ids.numbers));
            Ok::<_, String>(format!("{entries:?} {ids:?} {blank_lines}"))
        };
        assert_eq!(read(b"a\r\n b\r\n \r\n").unwrap(), r#"["a", " b"] None 1"#);
        assert_eq!(read(b"\na\n\nb\nc").unwrap(), r#"["a", "b", "c"] Some("2,4,5") 2"#);
        assert_eq!(read(b"\xff\xfea\0\r\0\n\0b\0").unwrap(), r#"["a", "b"] None 0"#);
        assert_eq!(read(b"a\rb\r").unwrap(), r#"["a", "b"] None 0"#);
        assert!(read(b".\0./a\0").unwrap_err().contains("NUL"));
        assert!(read(b"\n\n").is_err());
    }

    #[test]
    fn only_many_entries_are_sent_by_themselves() {
        let spec =
            |entries: Vec<String>| JobSpec { array: Some(Array { entries, ..Array::default() }), ..JobSpec::default() };
        let mut few = spec(vec!["a".to_owned()]);
        assert!(split_entries(&mut few).is_empty());
        assert_eq!(few.array.unwrap().entries, ["a"]);
        let mut many = spec(vec!["x".repeat(1_000); 2_000]);
        assert_eq!(split_entries(&mut many).len(), 2_000);
        let array = many.array.unwrap();
        assert!(array.entries.is_empty());
        assert_eq!(array.entries_to_come.unwrap().count, 2_000);
    }

    #[test]
    fn too_many_lines_are_rejected_while_they_are_read() {
        let most = "a\n".repeat(MAX_TASKS as usize);
        assert_eq!(EntryFile::of(format!("{most}\n").as_bytes()).unwrap().entries.len(), MAX_TASKS as usize);
        assert_eq!(EntryFile::of(format!("{most}a").as_bytes()).err().unwrap(), "expected at most 1,000,000 tasks");
    }
}

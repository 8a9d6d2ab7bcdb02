//! Unpacks and packs files inside a job's directory. The same blocking code runs either on a thread of the agent or in
//! a [helper] process as the job's user.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom, Write},
    ops::Range,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::ExitCode,
};

use hodei_bundle::{
    Entry, Error, Index, MAX_UNPACKED, MAX_WHOLE_UNPACKED, Pattern, SelectedOutputs, Selection, Summary, pack_parts,
    parts::MAX_WHOLE_BYTES,
};
use nix::libc::{EIO, EROFS};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::{TransferError, stage::SentParts};
use crate::{
    host::{
        job_dir::{FOLDER, User},
        reserve::is_full,
        shortage::is_exhausted,
    },
    process::spawn::{Program, helper},
    store::intent::Outputs,
};

/// The command that starts this binary as the helper for a task.
pub const COMMAND: &str = "move-files";
/// Error messages are truncated to this length, because they contain paths, which may be long.
const MAX_MESSAGE_BYTES: usize = 1_000;
const MAX_WARNINGS: usize = 5;
/// The limits of outputs that are packed in memory.
pub(super) const MAX_MEMORY_BYTES: u64 = 1 << 20;
const MAX_MEMORY_FILES: u64 = 100;
/// The folder of an upload that holds per-task files. Each task of an array gets only the entry named after its number.
pub const TASKS_FOLDER: &str = ".hodei-tasks";

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Task {
    /// Reads bundles from the file. `task` is the number of the job in its array. `kept` are the entries of the folder
    /// that belong to a warm process.
    Unpack { private: PathBuf, pieces: Vec<BundleLocation>, task: Option<String>, kept: Vec<PathBuf> },
    /// Packs a bundle, and appends the byte range `part` of it to the file. If `part` is `None`, the file is in memory:
    /// a small bundle is written whole, and a large one not at all.
    Pack { private: PathBuf, outputs: Outputs, part: Option<Range<u64>> },
    /// [Stages](super::stage) up to `max_bytes` of new parts in the file.
    Stage { private: PathBuf, outputs: Outputs, sent: SentParts, max_bytes: u64 },
}

/// A bundle's byte range in the file, with the fields of its `PlacedBundle` that say how to unpack it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct BundleLocation {
    pub start: u64,
    pub end: u64,
    pub folder: String,
    pub pattern: String,
    pub input: Option<u32>,
}

impl BundleLocation {
    /// Whether unpacking the bundle could overwrite one of the `kept` entries. An unreadable bundle returns false, and
    /// fails later when it is unpacked.
    fn overwrites_any(&self, kept: &[PathBuf], file: &File, stop: &CancellationToken) -> bool {
        let is_kept = |entry: &Entry| {
            let top = Path::new(&self.folder).iter().chain(&entry.path).find(|name| *name != ".");
            kept.iter().any(|kept| kept.file_name() == top)
        };
        let source = RangeReader { file, start: self.start, end: self.end, position: self.start, stop };
        !kept.is_empty() && Index::read(source).is_ok_and(|index| index.entries().iter().any(is_kept))
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct TaskOutput {
    /// After unpacking: the indexes of the inputs that have matched a file.
    pub matched: BTreeSet<u32>,
    /// After packing: the bundle's digest, size, unpacked size and file count, if any file matches.
    pub bundle: Option<(String, u64, u64, u32)>,
    /// After packing: whether the bundle was written to the file up to its last byte.
    pub is_written: bool,
    /// After packing: why the outputs are incomplete. See [`SelectedOutputs`].
    pub missing: Option<String>,
    pub warnings: Vec<String>,
    /// After packing: nothing was written, because the files are too many or too large for memory.
    pub needs_disk: bool,
    /// After packing or staging: the total size of the selected files.
    #[serde(default)]
    pub selected_bytes: u64,
    /// After staging: the offset for [`Staged::read`](super::stage::Staged::read), unless the files are too small for parts.
    #[serde(default)]
    pub staged_at: Option<u64>,
}

impl Task {
    /// Runs the task as `user`, or as the agent's user for `None`. When this returns, the task no longer touches any
    /// file.
    pub fn run_as(
        &self,
        user: Option<&User>,
        program: &Program,
        file: &File,
        stop: &CancellationToken,
    ) -> Result<TaskOutput, TransferError> {
        let Some(user) = user else { return self.run(file, stop) };
        helper::run((program, COMMAND), Some(user), self, (file, None), stop)?.map_err(|status| {
            TransferError::Transient(format!("the file transfer helper exited unexpectedly ({status})"))
        })?
    }

    fn run(&self, file: &File, stop: &CancellationToken) -> Result<TaskOutput, TransferError> {
        let dir = match self {
            Self::Pack { private, outputs, .. } | Self::Stage { private, outputs, .. } => {
                outputs.directory.as_deref().map_or_else(|| folder(private), resolve)?
            }
            Self::Unpack { private, .. } => folder(private)?,
        };

        let output = match self {
            Self::Unpack { pieces, kept, .. } if pieces.iter().any(|piece| piece.overwrites_any(kept, file, stop)) => {
                return Err(TransferError::ConflictsWithKeptFile);
            }
            Self::Unpack { pieces, task, .. } => unpack(pieces, task.as_deref(), &dir, file, stop),
            Self::Pack { outputs, part, .. } => pack(outputs, &dir, part.clone(), file, stop),
            Self::Stage { outputs, sent, max_bytes, .. } => stage(outputs, &dir, sent, *max_bytes, file, stop),
        };
        output.map_err(|error| classify_error(&error, &dir))
    }
}

pub fn main() -> ExitCode {
    helper::main(|task: Task, file, _| task.run(&file, &CancellationToken::new()), TransferError::Permanent)
}

/// Resolves a working directory that the job has named. Symlinks are safe here, because tasks have only the job's rights.
fn resolve(named: &Path) -> Result<PathBuf, TransferError> {
    named.canonicalize().map_err(|error| {
        let message = truncated(format!("working directory {}: {error}", named.display()));
        classify_file_error(&error, message)
    })
}

/// The job directory. Fails if the job has removed it or replaced it with a symlink.
pub(super) fn folder(private: &Path) -> Result<PathBuf, TransferError> {
    let folder = private.join(FOLDER);
    if [private, &folder].iter().all(|dir| fs::symlink_metadata(dir).is_ok_and(|found| found.is_dir())) {
        return Ok(folder);
    }
    Err(TransferError::Permanent("the working directory was removed or replaced".to_owned()))
}

fn unpack(
    pieces: &[BundleLocation],
    task: Option<&str>,
    dir: &Path,
    file: &File,
    stop: &CancellationToken,
) -> Result<TaskOutput, Error> {
    let mut output = TaskOutput::default();
    for BundleLocation { start, end, folder, pattern, input } in pieces {
        let pattern = (!pattern.is_empty()).then(|| Pattern::parse(pattern)).transpose()?;
        // Select per-task files only in bundles that the user uploaded, not in the outputs of upstream jobs.
        let task = task.filter(|_| input.is_none());
        let mut has_match = pattern.is_none();
        let mut wanted = |path: &Path| {
            let is_match = pattern.as_ref().is_none_or(|pattern| pattern.matches(path));
            has_match |= is_match;
            is_match && !task.is_some_and(|task| is_for_another_task(path, task))
        };

        let source = RangeReader { file, start: *start, end: *end, position: *start, stop };
        hodei_bundle::unpack_if(source, dir, Path::new(folder), &mut wanted, &mut |_| {})?;
        output.matched.extend(input.filter(|_| has_match));
    }
    Ok(output)
}

fn is_for_another_task(path: &Path, task: &str) -> bool {
    let mut names = path.iter();
    names.next().is_some_and(|name| name == TASKS_FOLDER) && names.next().is_some_and(|name| name != task)
}

/// Carries out [`Task::Pack`].
fn pack(
    outputs: &Outputs,
    dir: &Path,
    part: Option<Range<u64>>,
    file: &File,
    stop: &CancellationToken,
) -> Result<TaskOutput, Error> {
    // The try in memory also finds out whether the files need parts, so it must see all of them.
    let max_bytes = if part.is_none() { MAX_UNPACKED } else { MAX_WHOLE_UNPACKED };
    let (selection, mut output) = select(outputs, dir, max_bytes)?;
    output.needs_disk =
        part.is_none() && (selection.bytes() > MAX_MEMORY_BYTES || selection.files() > MAX_MEMORY_FILES);

    if !selection.is_empty() && !output.needs_disk {
        let mut out = RangeWriter { file, part: part.unwrap_or(0..u64::MAX), position: 0, stop };
        let Summary { digest, size, unpacked, files } = hodei_bundle::pack(&selection, &mut out, &mut |_| {})?;
        output.bundle = Some((digest.to_string(), size, unpacked, u32::try_from(files).unwrap_or(u32::MAX)));
        output.is_written = out.part.end >= size;
    }
    Ok(output)
}

/// Carries out [`Task::Stage`].
fn stage(
    outputs: &Outputs,
    dir: &Path,
    sent: &SentParts,
    max_bytes: u64,
    file: &File,
    stop: &CancellationToken,
) -> Result<TaskOutput, Error> {
    let (selection, mut output) = select(outputs, dir, MAX_UNPACKED)?;
    if selection.bytes() > MAX_WHOLE_BYTES {
        let staged_at =
            sent.stage(file, max_bytes, stop, |cache, sink| pack_parts(&selection, cache, sink, &mut |_| {}));
        output.staged_at = Some(staged_at?);
    }
    Ok(output)
}

/// Selects the files in `dir` that match the output patterns, up to `limit` bytes, and says what is left out.
fn select(outputs: &Outputs, dir: &Path, limit: u64) -> Result<(Selection, TaskOutput), Error> {
    let patterns = outputs.patterns.iter().map(|(text, is_optional)| Ok((Pattern::parse(text)?, *is_optional)));
    let patterns = patterns.collect::<Result<Vec<_>, Error>>()?;
    let excluded = outputs.excluded.iter().map(|text| Pattern::parse(text)).collect::<Result<Vec<_>, _>>()?;

    let max_bytes = outputs.max_bytes.unwrap_or(limit).min(limit);
    let SelectedOutputs { selection, mut missing, matched: found, warnings } =
        hodei_bundle::Outputs { patterns: &patterns, excluded: &excluded, max_bytes }.choose(dir)?;

    if outputs.is_gang_member
        && !found.is_empty()
        && let Some(message) = &mut missing
    {
        // Append 1 or 0 for each pattern, to say whether it matched. The cluster's state machine parses these digits
        // to check whether another member of the gang has the missing outputs.
        message.push_str("; found: ");
        message.extend(found.into_iter().map(|has| if has { '1' } else { '0' }));
    }

    let missing = missing.map(truncated);
    let warnings = warnings.into_iter().take(MAX_WARNINGS).map(truncated).collect();
    let output = TaskOutput { missing, warnings, selected_bytes: selection.bytes(), ..TaskOutput::default() };
    Ok((selection, output))
}

pub(super) fn truncated(mut message: String) -> String {
    message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
    message
}

/// Classifies a bundle error. Paths in the message are made relative to the job's working directory.
pub(super) fn classify_error(error: &Error, dir: &Path) -> TransferError {
    let message = truncated(error.to_string().replace(&format!("{}/", dir.display()), ""));
    match error {
        _ if error.is_no_space() => TransferError::NoSpace(message),
        Error::Damaged(_) => TransferError::Damaged(message),
        Error::Stream(error) if is_exhausted(error) => TransferError::Shortage(message),
        Error::Stream(_) => TransferError::Transient(message),
        Error::File { error, .. } => classify_file_error(error, message),
        _ => TransferError::Permanent(message),
    }
}

fn classify_file_error(error: &io::Error, message: String) -> TransferError {
    if is_exhausted(error) {
        TransferError::Shortage(message)
    } else if is_full(error) || matches!(error.raw_os_error(), Some(EIO | EROFS)) {
        TransferError::Transient(message)
    } else {
        TransferError::Permanent(message)
    }
}

/// Reads a byte range of a file. It has its own position, because many tasks may read one cached file. Reads fail once
/// `stop` is cancelled.
struct RangeReader<'a> {
    file: &'a File,
    start: u64,
    end: u64,
    position: u64,
    stop: &'a CancellationToken,
}

impl Read for RangeReader<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        check_not_stopped(self.stop)?;
        let len = usize::try_from(self.end.saturating_sub(self.position)).unwrap_or(usize::MAX).min(buffer.len());
        let read = self.file.read_at(&mut buffer[..len], self.position)?;
        self.position += read as u64;
        Ok(read)
    }
}

impl Seek for RangeReader<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let position = match to {
            SeekFrom::Start(offset) => self.start.checked_add(offset),
            SeekFrom::End(offset) => self.end.checked_add_signed(offset),
            SeekFrom::Current(offset) => self.position.checked_add_signed(offset),
        };
        self.position = position.filter(|position| *position >= self.start).ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.position - self.start)
    }
}

/// Appends the range `part` of a byte stream to a file, and discards the rest. If the disk fills up, it discards all
/// further bytes. Writes fail once `stop` is cancelled.
struct RangeWriter<'a> {
    file: &'a File,
    part: Range<u64>,
    position: u64,
    stop: &'a CancellationToken,
}

impl Write for RangeWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        check_not_stopped(self.stop)?;
        let index_of =
            |offset: u64| usize::try_from(offset.saturating_sub(self.position)).unwrap_or(usize::MAX).min(bytes.len());
        let wanted = &bytes[index_of(self.part.start)..index_of(self.part.end)];

        match self.file.write_all(wanted) {
            Err(error) if is_full(&error) => self.part = 0..0,
            written => written?,
        }
        self.position += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn check_not_stopped(stop: &CancellationToken) -> io::Result<()> {
    if stop.is_cancelled() { Err(io::Error::other("stopped")) } else { Ok(()) }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json_fixtures::assert_round_trip;

    #[test]
    fn a_broken_disk_is_not_the_fault_of_the_files() {
        let of = |code| {
            let error = io::Error::from_raw_os_error(code);
            classify_error(&Error::File { action: "write", path: "/work/a".into(), error }, Path::new("/work"))
        };
        assert!(matches!([EIO, EROFS].map(of), [TransferError::Transient(_), TransferError::Transient(_)]));
        assert!(matches!(of(nix::libc::ENOMEM), TransferError::Shortage(_)));
        assert!(
            matches!(of(nix::libc::ENAMETOOLONG), TransferError::Permanent(why) if why.starts_with("cannot write a: "))
        );
    }

    #[test]
    fn the_json_of_tasks_and_their_results_is_stable() {
        assert_round_trip::<Task>(
            r#"{"Unpack":{"private":"/p", "pieces":[{"start":1, "end":2, "folder":"f", "pattern":"*",
                "input":0}], "task":"3", "kept":["k"]}}"#,
        );
        assert_round_trip::<Task>(
            r#"{"Pack":{"private":"/p", "outputs":{"patterns":[["*.csv", true]], "user":null, "stays":false},
                "part":{"start":1, "end":2}}}"#,
        );

        assert_round_trip::<TaskOutput>(
            r#"{"matched":[0], "bundle":["digest", 1, 2, 3], "is_written":true, "missing":"m", "warnings":["w"],
                "needs_disk":true, "selected_bytes":2, "staged_at":1}"#,
        );
        assert_round_trip::<Vec<TransferError>>(
            r#"[{"Refused":"e"}, {"Damaged":"e"}, {"NoSpace":"e"}, {"TooLarge":"e"}, {"Passing":"e"}, "Kept"]"#,
        );
    }
}

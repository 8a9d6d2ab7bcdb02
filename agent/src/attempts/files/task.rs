//! The work inside a job's directory: unpacking and packing. It is the same on a thread of the agent and in a
//! [helper] that runs as the job's user. Blocking.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom, Write},
    ops::Range,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::ExitCode,
};

use hodei_bundle::{Chosen, Entry, Error, Index, MAX_UNPACKED, Pattern, Summary};
use nix::libc::{EIO, ENOMEM, EROFS};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::{FOLDER, Trouble};
use crate::{
    host::{job_dir::User, reserve::is_full, shortage::Shortage},
    process::spawn::{Program, helper},
    store::intent::Outputs,
};

/// The command that starts this binary as the helper for a task.
pub const COMMAND: &str = "move-files";
/// Messages name files, whose paths may be long.
const MAX_MESSAGE_BYTES: usize = 1_000;
const MAX_WARNINGS: usize = 5;
/// The limits of outputs that are packed in memory.
const MAX_MEMORY_BYTES: u64 = 1 << 20;
const MAX_MEMORY_FILES: u64 = 100;
/// In this folder of an upload, a task gets only the entry that has its number as the name.
pub const TASKS_FOLDER: &str = ".hodei-tasks";

#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Task {
    /// Reads bundles from the file. `task` is the number of the job in its array. `kept` are the entries of the folder that
    /// belong to a warm process.
    Unpack { private: PathBuf, pieces: Vec<Piece>, task: Option<String>, kept: Vec<PathBuf> },
    /// Makes a bundle, and appends this part of it to the file. Without a part the file is in memory, and gets all of a small
    /// bundle or nothing.
    Pack { private: PathBuf, outputs: Outputs, part: Option<Range<u64>> },
}

/// Where a bundle is in the file, and the rest of its `PlacedBundle`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Piece {
    pub start: u64,
    pub end: u64,
    pub folder: String,
    pub pattern: String,
    pub input: Option<u32>,
}

impl Piece {
    /// Whether it may write to one of these entries of the folder. If its index cannot be read, unpacking says why.
    fn has_any(&self, kept: &[PathBuf], file: &File, stop: &CancellationToken) -> bool {
        let is_kept = |entry: &Entry| {
            let top = Path::new(&self.folder).iter().chain(&entry.path).find(|name| *name != ".");
            kept.iter().any(|kept| kept.file_name() == top)
        };
        let source = Window { file, start: self.start, end: self.end, at: self.start, stop };
        !kept.is_empty() && Index::read(source).is_ok_and(|index| index.entries().iter().any(is_kept))
    }
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Done {
    /// After unpacking: the inputs of which something has arrived.
    pub matched: BTreeSet<u32>,
    /// After packing: the fields of `Bundle`, if anything matches.
    pub bundle: Option<(String, u64, u64, u32)>,
    /// After packing: whether the file has the bundle up to its end.
    pub is_written: bool,
    /// After packing: as in [`Chosen`].
    pub missing: Option<String>,
    pub warnings: Vec<String>,
    /// After packing: nothing was written, because the files are too many or too large for memory.
    pub needs_disk: bool,
}

impl Task {
    /// Runs the task as this user, or as the agent's. When this returns, nothing works on it any more.
    pub fn run_as(
        &self,
        user: Option<&User>,
        program: &Program,
        file: &File,
        stop: &CancellationToken,
    ) -> Result<Done, Trouble> {
        let Some(user) = user else { return self.run(file, stop) };
        helper::run((program, COMMAND), user, self, file, stop)?
            .map_err(|status| Trouble::Passing(format!("the process that moves files has ended ({status})")))?
    }

    fn run(&self, file: &File, stop: &CancellationToken) -> Result<Done, Trouble> {
        let (Self::Pack { private, .. } | Self::Unpack { private, .. }) = self;
        let dir = folder(private)?;
        let done = match self {
            Self::Unpack { pieces, kept, .. } if pieces.iter().any(|piece| piece.has_any(kept, file, stop)) => {
                return Err(Trouble::Kept);
            }
            Self::Unpack { pieces, task, .. } => unpack(pieces, task.as_deref(), &dir, file, stop),
            Self::Pack { outputs, part, .. } => pack(outputs, &dir, part.clone(), file, stop),
        };
        done.map_err(|error| trouble(&error, &dir))
    }
}

#[must_use]
pub fn main() -> ExitCode {
    helper::main(|task: Task, file| task.run(&file, &CancellationToken::new()), Trouble::Refused)
}

/// The folder in which the job works, unless the job has put a link there.
fn folder(private: &Path) -> Result<PathBuf, Trouble> {
    let folder = private.join(FOLDER);
    if [private, &folder].iter().all(|dir| fs::symlink_metadata(dir).is_ok_and(|found| found.is_dir())) {
        return Ok(folder);
    }
    Err(Trouble::Refused("the working directory was removed or replaced".to_owned()))
}

fn unpack(
    pieces: &[Piece],
    task: Option<&str>,
    dir: &Path,
    file: &File,
    stop: &CancellationToken,
) -> Result<Done, Error> {
    let mut done = Done::default();
    for Piece { start, end, folder, pattern, input } in pieces {
        let pattern = (!pattern.is_empty()).then(|| Pattern::parse(pattern)).transpose()?;
        let task = task.filter(|_| input.is_none());
        let mut has_match = pattern.is_none();
        let mut wanted = |path: &Path| {
            let is_match = pattern.as_ref().is_none_or(|pattern| pattern.matches(path));
            has_match |= is_match;
            is_match && !task.is_some_and(|task| is_for_another_task(path, task))
        };
        let source = Window { file, start: *start, end: *end, at: *start, stop };
        hodei_bundle::unpack_if(source, dir, Path::new(folder), &mut wanted, &mut |_| {})?;
        done.matched.extend(input.filter(|_| has_match));
    }
    Ok(done)
}

fn is_for_another_task(path: &Path, task: &str) -> bool {
    let mut names = path.iter();
    names.next().is_some_and(|name| name == TASKS_FOLDER) && names.next().is_some_and(|name| name != task)
}

fn pack(
    outputs: &Outputs,
    dir: &Path,
    part: Option<Range<u64>>,
    file: &File,
    stop: &CancellationToken,
) -> Result<Done, Error> {
    let patterns = outputs.patterns.iter().map(|(text, is_optional)| Ok((Pattern::parse(text)?, *is_optional)));
    let patterns = patterns.collect::<Result<Vec<_>, Error>>()?;
    let excluded = outputs.excluded.iter().map(|text| Pattern::parse(text)).collect::<Result<Vec<_>, _>>()?;
    let max_bytes = outputs.max_bytes.unwrap_or(MAX_UNPACKED);
    let Chosen { selection, mut missing, found, warnings } =
        hodei_bundle::Outputs { patterns: &patterns, excluded: &excluded, max_bytes }.choose(dir)?;
    if let Some(message) = missing.as_mut().filter(|_| outputs.is_of_rank && !found.is_empty()) {
        // The core reads this, and adds up what the ranks have.
        message.push_str("; found: ");
        message.extend(found.into_iter().map(|has| if has { '1' } else { '0' }));
    }
    let missing = missing.map(shortened);
    let warnings = warnings.into_iter().take(MAX_WARNINGS).map(shortened).collect();
    let needs_disk = part.is_none() && (selection.bytes() > MAX_MEMORY_BYTES || selection.files() > MAX_MEMORY_FILES);
    let mut done = Done { missing, warnings, needs_disk, ..Done::default() };
    if !selection.is_empty() && !needs_disk {
        let mut out = PartWriter { file, part: part.unwrap_or(0..u64::MAX), at: 0, stop };
        let Summary { digest, size, unpacked, files } = hodei_bundle::pack(&selection, &mut out, &mut |_| {})?;
        done.bundle = Some((digest.to_string(), size, unpacked, u32::try_from(files).unwrap_or(u32::MAX)));
        done.is_written = out.part.end >= size;
    }
    Ok(done)
}

fn shortened(mut message: String) -> String {
    message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
    message
}

/// The message names files as the job does.
fn trouble(error: &Error, dir: &Path) -> Trouble {
    let message = shortened(error.to_string().replace(&format!("{}/", dir.display()), ""));
    match error {
        _ if error.is_no_space() => Trouble::NoSpace(message),
        Error::Damaged(_) => Trouble::Damaged(message),
        Error::Stream(_) => Trouble::Passing(message),
        Error::File { error, .. } if is_of_the_machine(error) => Trouble::Passing(message),
        _ => Trouble::Refused(message),
    }
}

fn is_of_the_machine(error: &io::Error) -> bool {
    Shortage::caused(error) || matches!(error.raw_os_error(), Some(EIO | ENOMEM | EROFS))
}

/// A part of a file, with a position of its own: many tasks read one file of the cache. Fails after `stop`.
struct Window<'a> {
    file: &'a File,
    start: u64,
    end: u64,
    at: u64,
    stop: &'a CancellationToken,
}

impl Read for Window<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        check(self.stop)?;
        let len = usize::try_from(self.end.saturating_sub(self.at)).unwrap_or(usize::MAX).min(buffer.len());
        let read = self.file.read_at(&mut buffer[..len], self.at)?;
        self.at += read as u64;
        Ok(read)
    }
}

impl Seek for Window<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let at = match to {
            SeekFrom::Start(offset) => self.start.checked_add(offset),
            SeekFrom::End(offset) => self.end.checked_add_signed(offset),
            SeekFrom::Current(offset) => self.at.checked_add_signed(offset),
        };
        self.at = at.filter(|at| *at >= self.start).ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.at - self.start)
    }
}

/// Appends a part of the bytes that it gets to a file, and drops the others. A full disk ends the part. Fails after `stop`.
struct PartWriter<'a> {
    file: &'a File,
    part: Range<u64>,
    at: u64,
    stop: &'a CancellationToken,
}

impl Write for PartWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        check(self.stop)?;
        let within = |place: u64| usize::try_from(place.saturating_sub(self.at)).unwrap_or(usize::MAX).min(bytes.len());
        let wanted = &bytes[within(self.part.start)..within(self.part.end)];
        match self.file.write_all(wanted) {
            Err(error) if is_full(&error) => self.part = 0..0,
            written => written?,
        }
        self.at += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn check(stop: &CancellationToken) -> io::Result<()> {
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
            trouble(&Error::File { action: "write", path: "/work/a".into(), error }, Path::new("/work"))
        };
        assert!(matches!([EIO, EROFS].map(of), [Trouble::Passing(_), Trouble::Passing(_)]));
        assert!(matches!(of(nix::libc::ENAMETOOLONG), Trouble::Refused(why) if why.starts_with("cannot write a: ")));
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

        assert_round_trip::<Done>(
            r#"{"matched":[0], "bundle":["digest", 1, 2, 3], "is_written":true, "missing":"m", "warnings":["w"],
                "needs_disk":true}"#,
        );
        assert_round_trip::<Vec<Trouble>>(
            r#"[{"Refused":"e"}, {"Damaged":"e"}, {"NoSpace":"e"}, {"TooLarge":"e"}, {"Passing":"e"}, "Kept"]"#,
        );
    }
}

//! Downloads the files of a job, an array or a pipeline into a directory: `job download` and `--fetch`.

use std::{
    io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use hodei_api_types::{
    error::code::UNKNOWN_BUNDLE,
    files::{describe_lost_bundles, name_of_bundle},
};
use hodei_bundle::changes::INPUT_LIST;
use hodei_bundle::{Error, Index, Kind, Pattern, check_edits, check_kinds, choose_if, unpack_if};
use hodei_client::{
    download::{BundleReader, Source},
    listing::BundleList,
};
use hodei_proto::v1::{JobSpec, PlacedBundle};
use tokio::time::Instant;

use super::{FileSet, Owner, bar::Bar, blocking, describe, files_text};
use crate::{
    client::Client,
    commands::{
        job::status::{ending::CANCELLED, show::shell_word},
        progress,
        signals::Signals,
    },
    exit::{CommandResult, Failure},
    output::{self, Format},
};

/// The `--fetch` flag of commands that wait for a job or a pipeline.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct Fetch {
    /// Download the output files into this directory at the end, even after a failure or a cancel
    #[arg(long, value_name = "DIR")]
    fetch: Option<PathBuf>,
}

impl Fetch {
    pub fn directory(&self) -> Option<&Path> {
        self.fetch.as_deref()
    }

    /// Checks in advance that the download can work, so that it does not fail only after the job has run.
    pub fn check(&self, may_have_outputs: bool) -> Result<(), Failure> {
        match self.directory() {
            None => Ok(()),
            Some(folder) if may_have_outputs => check_writable("--fetch", folder),
            Some(_) => {
                let message = "--fetch: expected a job with output files: use --output-file, or `outputs` in the file";
                Err(Failure::bad_input(message).with_field("--fetch"))
            }
        }
    }

    /// Tells the user how to download the outputs later, because `owner` is still running.
    pub fn report_skipped(&self, owner: &Owner) {
        if let Some(to) = self.directory() {
            output::note(format_args!(
                "hodei: nothing was fetched; `{}` downloads the available files",
                download_command(owner, to)
            ));
        }
    }

    /// Downloads the outputs after `owner` has ended with the code `exit`, and returns that code. A failed download is
    /// an error if `exit` is 0, and only a note otherwise.
    pub async fn download_after_exit(&self, client: &Client, owner: &Owner, exit: u8, format: Format) -> CommandResult {
        let Some(to) = self.directory() else { return Ok(exit) };
        let fetched = async {
            let download = Download {
                to: to.to_owned(),
                set: FileSet::Outputs,
                patterns: Vec::new(),
                exact_directories: Vec::new(),
            };
            let downloaded = download.run(client, owner).await?;
            downloaded.check_gone(owner)?;
            owner.check_complete(downloaded.unfinished, &[])?;
            Ok::<_, Failure>(downloaded)
        };

        match fetched.await {
            Ok(downloaded) => {
                if format != Format::Quiet {
                    downloaded.report_attempt();
                    output::note(format_args!(
                        "hodei: fetched {} to {}",
                        files_text(downloaded.files, downloaded.bytes),
                        to.display()
                    ));
                }
                Ok(exit)
            }
            Err(failure) => {
                let message =
                    format!("cannot fetch the files: {failure}; `{}` tries again", download_command(owner, to));
                if exit == 0 {
                    return Err(Failure { message, ..failure });
                }
                output::note(format_args!("hodei: {message}"));
                Ok(exit)
            }
        }
    }
}

fn download_command(owner: &Owner, to: &Path) -> String {
    let (Owner::Job(id) | Owner::Pipeline(id)) = owner;
    let flag = if matches!(owner, Owner::Pipeline(_)) { "--pipeline " } else { "" };
    format!("hodei-node job download {flag}{id} --to {}", shell_word(&to.to_string_lossy()))
}

pub fn has_outputs(spec: &JobSpec) -> bool {
    spec.files.as_ref().is_some_and(|files| !files.outputs.is_empty())
}

/// Checks that a directory can be written to, or created, and leaves nothing behind.
pub fn check_writable(flag: &str, folder: &Path) -> Result<(), Failure> {
    let existing = folder.ancestors().find(|path| path.symlink_metadata().is_ok()).unwrap_or(Path::new("."));
    let refused =
        |error| Failure::bad_input(format!("{flag}: cannot write to {}: {error}", folder.display())).with_field(flag);
    tempfile::tempfile_in(existing).map(drop).map_err(|error: io::Error| refused(error.kind()))
}

/// The files to download, and their destination.
#[derive(Clone, Debug)]
pub struct Download {
    pub to: PathBuf,
    pub set: FileSet,
    /// Each pattern may match a path with or without the directory of its task or job. If empty, all files match.
    pub patterns: Vec<Pattern>,
    /// The directories, relative to each bundle's folder, that must end up with no other files than the bundle's.
    pub exact_directories: Vec<String>,
}

/// What a download has written.
#[derive(Debug, Default)]
pub struct Downloaded {
    pub bundles: u64,
    pub files: u64,
    pub bytes: u64,
    /// For each pattern, whether it has matched.
    pub matched: Vec<bool>,
    /// How many jobs or tasks with outputs have not ended.
    pub unfinished: u32,
    /// How many jobs or tasks have ended without success.
    pub unsuccessful: u32,
    /// How many of the unsuccessful jobs or tasks leave the download incomplete.
    pub incomplete: u32,
    /// The attempt whose outputs these are; 0 if they are not the outputs of one attempt.
    pub attempt: u32,
    /// Whether the outputs of that attempt stand in for final outputs that the job does not have.
    pub is_fallback: bool,
    /// Downloaded symlinks whose targets do not exist.
    pub dangling: Vec<PathBuf>,
    /// The names of the folders or jobs whose files the cluster no longer has.
    gone: Vec<String>,
}

impl Downloaded {
    /// Says which attempt has written the files, if the job has had several.
    pub fn report_attempt(&self) {
        if self.attempt > 1 || self.is_fallback {
            output::note(format_args!("hodei: these are the files of attempt {}", self.attempt));
        }
    }

    pub fn check_gone(&self, owner: &Owner) -> Result<(), Failure> {
        let Some(reason) = describe_lost_bundles(&self.gone) else { return Ok(()) };
        let message = format!("the files of {owner} are incomplete: {}", output::printable(&reason));
        Err(Failure::other(message).with_code(UNKNOWN_BUNDLE))
    }
}

/// When the bundle's job was submitted, from the timestamp in its UUIDv7. The id was usually generated on this
/// machine, so the time can be compared with the modification times of local files.
fn submission_time(placed: &PlacedBundle) -> Option<SystemTime> {
    let (seconds, nanos) = placed.job_id.parse::<uuid::Uuid>().ok()?.get_timestamp()?.to_unix();
    SystemTime::UNIX_EPOCH.checked_add(Duration::new(seconds, nanos))
}

/// Lists the bundles. Waits for jobs that are being cancelled, because outputs arrive only when a job ends.
async fn list_when_stopped(client: &Client, owner: &Owner, set: FileSet) -> Result<BundleList, Failure> {
    let mut list = client.list_bundles(owner.selector(set)).await?;
    if list.stopping {
        output::note(format_args!("hodei: waiting for {owner} to stop and return its files"));
    }

    let started = Instant::now();
    while list.stopping {
        progress::poll_delay(started).await;
        list = client.list_bundles(owner.selector(set)).await?;
    }
    Ok(list)
}

impl Download {
    /// Downloads and unpacks the files. After a failure or a signal, complete files stay and a partial one is removed.
    pub async fn run(&self, client: &Client, owner: &Owner) -> Result<Downloaded, Failure> {
        let mut signals = Signals::listen()?;
        let interrupted = || Failure::new(CANCELLED, "interrupted", "the download was interrupted");
        let list = tokio::select! {
            list = list_when_stopped(client, owner, self.set) => list?,
            _ = signals.next() => return Err(interrupted()),
        };

        let download = self.clone();
        let (reader, transfer) = BundleReader::new(client);
        let unpacking = blocking(move || download.unpack_all(&list, &reader));
        // A signal drops `transfer`, which makes the next read fail and so ends the unpacking thread.
        let reading = async {
            tokio::select! {
                read = transfer => read,
                _ = signals.next() => Err(interrupted()),
            }
        };
        let (unpacked, read) = tokio::join!(unpacking, reading);

        // A stream error while unpacking is only a symptom, so report the transfer's own error if there is one.
        unpacked.map_err(|error| match (read, &error) {
            (Err(cause), Error::Stream(_)) => cause,
            _ => Failure::other(describe(&error)),
        })
    }

    fn unpack_all(&self, list: &BundleList, reader: &BundleReader) -> Result<Downloaded, Error> {
        self.check_conflicts(list, reader)?;

        let matched = vec![false; self.patterns.len()];
        let &BundleList { unfinished, unsuccessful, incomplete, attempt, is_fallback, .. } = list;
        let mut downloaded =
            Downloaded { matched, unfinished, unsuccessful, incomplete, attempt, is_fallback, ..Downloaded::default() };

        let bar = Bar::new("downloading", list.unpacked);
        let mut finished_bytes = 0;
        for page in list.pages() {
            let gone = reader.for_each::<Error>(&page, &mut |placed, source| {
                self.unpack(placed, source, &mut downloaded, &mut |bytes| bar.set(finished_bytes + bytes))?;
                finished_bytes += placed.bundle.as_ref().map_or(0, |bundle| bundle.unpacked);
                Ok(())
            })?;
            downloaded.gone.extend(gone.into_iter().map(|placed| name_of_bundle(&placed.folder, &placed.job_id)));
        }
        Ok(downloaded)
    }

    /// Checks, before anything is written, that the download neither overwrites local edits nor changes the kind of an
    /// existing path (file, link or directory).
    fn check_conflicts(&self, list: &BundleList, reader: &BundleReader) -> Result<(), Error> {
        let has_entries = self.to.read_dir().is_ok_and(|mut entries| entries.next().is_some());
        if !has_entries {
            return Ok(());
        }

        // A bundle cannot conflict if it unpacks into a top-level folder that does not exist yet.
        let may_conflict = |placed: &PlacedBundle| {
            Path::new(&placed.folder).iter().next().is_none_or(|top| self.to.join(top).symlink_metadata().is_ok())
        };

        for mut page in list.pages() {
            page.retain(may_conflict);
            reader.for_each::<Error>(&page, &mut |placed, source| self.check_bundle(placed, source))?;
        }
        Ok(())
    }

    /// Does the checks of [`Self::check_conflicts`] for the selected files of one bundle.
    fn check_bundle(&self, placed: &PlacedBundle, source: &mut dyn Source) -> Result<(), Error> {
        let index = Index::read(source)?;
        let (entries, _) = choose_if(&index, &mut self.filter(placed, &mut vec![false; self.patterns.len()])?);

        check_kinds(&entries, &self.to, Path::new(&placed.folder))
            .and_then(|()| check_edits(&index, &entries, &self.to.join(&placed.folder), submission_time(placed)))
            .and_then(|()| self.check_exact(placed, &index))
            .map_err(|reason| Error::Invalid(format!("{reason}; nothing was written: choose another directory")))
    }

    /// Fails if a file of an earlier download would stay. A database would take an old journal for its own.
    fn check_exact(&self, placed: &PlacedBundle, index: &Index) -> Result<(), Error> {
        let root = self.to.join(&placed.folder);

        // The changes of a job's directory belong among the user's own files, unless an earlier download is there.
        if index.find(Path::new(INPUT_LIST)).is_some() && !root.join(INPUT_LIST).exists() {
            let files =
                index.entries().iter().filter(|entry| entry.kind != Kind::Directory && self.patterns.is_empty());
            let existing = files.map(|entry| root.join(&entry.path)).find(|path| path.symlink_metadata().is_ok());
            return existing.map_or(Ok(()), |path| {
                Err(Error::Invalid(format!("the checkpoint would replace your file {}", path.display())))
            });
        }

        let mut matched = vec![false; self.patterns.len()];
        let mut is_wanted = self.filter(placed, &mut matched)?;
        let mut unvisited: Vec<PathBuf> = self.exact_directories.iter().map(PathBuf::from).collect();
        while let Some(directory) = unvisited.pop() {
            for entry in root.join(&directory).read_dir().into_iter().flatten().flatten() {
                let path = directory.join(entry.file_name());
                if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    unvisited.push(path);
                } else if index.find(&path).is_none() && is_wanted(&path) {
                    return Err(Error::Invalid(format!("{} is not part of this checkpoint", entry.path().display())));
                }
            }
        }
        Ok(())
    }

    /// Returns a predicate for the paths to unpack from a bundle. It records in `matched` which patterns have matched.
    fn filter(&self, placed: &PlacedBundle, matched: &mut [bool]) -> Result<impl FnMut(&Path) -> bool, Error> {
        let part = (!placed.pattern.is_empty()).then(|| Pattern::parse(&placed.pattern)).transpose()?;
        Ok(move |path: &Path| {
            if part.as_ref().is_some_and(|part| !part.matches(path)) {
                return false;
            }

            let mut is_wanted = self.patterns.is_empty();
            for (pattern, matched) in self.patterns.iter().zip(&mut *matched) {
                if pattern.matches(path) || pattern.matches(Path::new(&placed.folder).join(path)) {
                    is_wanted = true;
                    *matched = true;
                }
            }
            is_wanted
        })
    }

    fn unpack(
        &self,
        placed: &PlacedBundle,
        source: &mut dyn Source,
        downloaded: &mut Downloaded,
        progress: &mut dyn FnMut(u64),
    ) -> Result<(), Error> {
        let folder = Path::new(&placed.folder);
        let unpacked =
            unpack_if(source, &self.to, folder, &mut self.filter(placed, &mut downloaded.matched)?, progress)?;

        downloaded.bundles += 1;
        downloaded.files += unpacked.files;
        downloaded.bytes += unpacked.bytes;
        let links = unpacked.links.iter().map(|link| self.to.join(folder).join(link));
        downloaded.dangling.extend(links.filter(|link| !link.exists()));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, io::Cursor};

    use hodei_bundle::{Selection, pack};

    use super::*;

    #[test]
    fn a_file_must_match_the_input_and_a_pattern_with_or_without_its_folder() {
        let from = tempfile::tempdir().unwrap();
        let mut selection = Selection::default();
        let mut bundle = Vec::new();
        let names = ["a.deb", "a.txt", "b.deb"];
        names.iter().for_each(|name| fs::write(from.path().join(name), name).unwrap());
        selection.add_contents(from.path()).unwrap();
        pack(&selection, &mut bundle, &mut |_| {}).unwrap();
        let download = |part: &str, patterns: &[&str]| {
            let to = tempfile::tempdir().unwrap();
            let placed = PlacedBundle { folder: "7".into(), pattern: part.into(), ..PlacedBundle::default() };
            let mut downloaded = Downloaded { matched: vec![false; patterns.len()], ..Downloaded::default() };
            let patterns = patterns.iter().map(|text| text.parse().unwrap()).collect();
            let download =
                Download { to: to.path().to_owned(), set: FileSet::Outputs, patterns, exact_directories: Vec::new() };
            download.unpack(&placed, &mut Cursor::new(&bundle), &mut downloaded, &mut |_| {}).unwrap();
            let written: Vec<_> = names.into_iter().filter(|name| to.path().join("7").join(name).exists()).collect();
            (written, downloaded.matched)
        };
        assert_eq!(download("", &[]), (names.to_vec(), vec![]));
        assert_eq!(download("", &["7/b.*", "*.txt", "8"]), (vec!["a.txt", "b.deb"], vec![true, true, false]));
        assert_eq!(download("*.deb", &["a.*", "*.txt"]), (vec!["a.deb"], vec![true, false]));
    }

    #[test]
    fn a_checkpoint_is_not_mixed_with_other_files() {
        let to = tempfile::tempdir().unwrap();
        fs::create_dir_all(to.path().join("ckpt/old")).unwrap();
        fs::write(to.path().join("ckpt/db"), "").unwrap();
        let mut selection = Selection::default();
        let mut bundle = Vec::new();
        selection.add_contents(to.path()).unwrap();
        pack(&selection, &mut bundle, &mut |_| {}).unwrap();

        let check = |patterns: &[&str]| {
            let patterns = patterns.iter().map(|text| text.parse().unwrap()).collect();
            let exact_directories = vec!["ckpt".to_owned()];
            let download = Download { to: to.path().to_owned(), set: FileSet::Checkpoint, patterns, exact_directories };
            download.check_bundle(&PlacedBundle::default(), &mut Cursor::new(&bundle))
        };
        fs::write(to.path().join("train.py"), "").unwrap();
        check(&[]).unwrap();

        fs::write(to.path().join("ckpt/old/db-wal"), "").unwrap();
        assert!(check(&[]).unwrap_err().to_string().contains("ckpt/old/db-wal is not part of this checkpoint"));
        check(&["ckpt/db"]).unwrap();
    }

    #[test]
    fn the_directory_is_checked_and_not_created() {
        let root = tempfile::tempdir().unwrap();
        let check = |name: &str, has_outputs| Fetch { fetch: Some(root.path().join(name)) }.check(has_outputs);
        check("new/deep", true).unwrap();
        assert_eq!(fs::read_dir(root.path()).unwrap().count(), 0);
        assert!(check("new", false).unwrap_err().message.contains("--output-file"));
        fs::write(root.path().join("file"), "").unwrap();
        assert_eq!(check("file/below", true).unwrap_err().exit, 2);
    }
}

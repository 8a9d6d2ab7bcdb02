//! `--send` and `--input-file`.

use std::{
    env,
    fs::File,
    io::{self, BufWriter, Write},
    path::{Path, PathBuf},
    sync::{Arc, Once},
};

use hodei_api_types::{convert::files, pipelinefile::Plan};
use hodei_bundle::{Error, Selection, pack, parts::MAX_WHOLE_BYTES};
use hodei_client::stdio::text_to_reader;
use hodei_proto::v1::{Bundle, JobSpec};
use indicatif::HumanBytes;

/// A smaller upload takes no longer than a check of its submission.
const MAX_UNCHECKED_BYTES: u64 = 256 << 10;
use super::{bar::Bar, blocking, describe, files_text, parts::PartUploader};
use crate::{
    client::Client,
    exit::Failure,
    output::{self, Format},
};

const MAX_LISTED_PATHS: usize = 5;
/// How many times packing is tried if files keep changing while they are read.
const PACKING_TRIES: u32 = 5;
/// The error code for a file that changed while it was read.
const FILE_CHANGED_CODE: &str = "file_changed";
/// The default directory for packed bundles. Unlike `/tmp`, it is rarely a tmpfs.
const DEFAULT_TEMPORARY_DIRECTORY: &str = "/var/tmp";

/// The files that go into the working directory of each job.
#[derive(Clone, Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Uploads {
    /// Copy this directory's files to the job, except those that Git or .hodeiignore ignores; may be repeated
    #[arg(long, value_name = "DIR")]
    send: Vec<PathBuf>,
    /// Copy this file or directory into the job's working directory, even if Git ignores it; may be repeated
    #[arg(long, value_name = "PATH")]
    input_file: Vec<PathBuf>,
}

impl Uploads {
    /// Adds the paths of a job file's keys `send` and `input_file`, before those of the flags.
    pub fn prepend(&mut self, send: Vec<PathBuf>, input_file: Vec<PathBuf>) {
        self.send.splice(..0, send);
        self.input_file.splice(..0, input_file);
    }

    /// Whether there are paths for `--send`, and for `--input-file`.
    pub fn used(&self) -> [bool; 2] {
        [!self.send.is_empty(), !self.input_file.is_empty()]
    }

    /// Returns as many dummy digests as [`Self::upload`] will return real digests. With them, a job can be validated
    /// before its files are packed.
    pub fn placeholders(&self) -> Vec<String> {
        let used = [&self.send, &self.input_file].into_iter().enumerate().filter(|(_, paths)| !paths.is_empty());
        used.map(|(number, _)| format!("{number:064}")).collect()
    }

    /// Tells the user if `--send` adds to the bundles of a job file. One note covers all jobs of a command.
    pub fn note_earlier_bundles(&self, spec: &JobSpec) {
        static NOTED: Once = Once::new();

        let has_bundles = spec.files.as_ref().is_some_and(|files| !files.bundles.is_empty());
        if has_bundles && !self.send.is_empty() {
            NOTED.call_once(|| {
                output::note(
                    "hodei: --send adds to the job file's `bundles`, so the job also gets files that you have deleted since; \
                     remove that key to send only the current files",
                );
            });
        }
    }

    /// Rejects a pipeline if one of its jobs cannot receive uploads.
    pub fn check_plan(&self, plan: &Plan) -> Result<(), Failure> {
        plan.jobs.iter().try_for_each(|job| self.check_job(&format!("jobs.{}.", job.name), &job.spec))
    }

    /// Rejects a job that cannot receive uploads. `prefix` is prepended to the field name in the error.
    pub fn check_job(&self, prefix: &str, spec: &JobSpec) -> Result<(), Failure> {
        self.note_earlier_bundles(spec);

        let mut spec = spec.clone();
        files::add_bundles(&mut spec, &self.placeholders());
        files::check_directory(&spec)
            .map_err(|bad| Failure::bad_input(format!("{prefix}{bad}")).with_field(format!("{prefix}{}", bad.field)))
    }

    /// Finds the files without reading them, and prints their number and size. `--send` skips `fetch_dir`.
    ///
    /// Each flag gets a bundle of its own, so that a large input is not sent again when only the sources change.
    pub async fn select(&self, fetch_dir: Option<&Path>, format: Format) -> Result<Vec<Selection>, Failure> {
        if self.send.is_empty() && self.input_file.is_empty() {
            return Ok(Vec::new());
        }

        let uploads = self.clone();
        let fetch_dir = fetch_dir.map(Path::to_owned);
        blocking(move || {
            let fetch_dir = uploads.excluded(fetch_dir.as_deref());
            if let Some(fetch_dir) = fetch_dir {
                output::note(format_args!(
                    "warning: {} is not sent, because --fetch writes to it",
                    printable_path(fetch_dir)
                ));
            }

            let selections = retry_if_changed(|| uploads.walk(fetch_dir))?;
            warn_of_left_out(&selections);

            if format != Format::Quiet {
                let sum = |part: fn(&Selection) -> u64| selections.iter().map(part).sum::<u64>();
                output::note(format_args!(
                    "hodei: {} to send",
                    files_text(sum(Selection::files), sum(Selection::bytes))
                ));
            }
            Ok(selections)
        })
        .await
    }

    /// Packs and uploads what [`Self::select`] finds, and returns the digests.
    pub async fn upload(
        &self,
        client: &Client,
        fetch_dir: Option<&Path>,
        format: Format,
    ) -> Result<Vec<String>, Failure> {
        self.upload_after(async { Ok(()) }, client, fetch_dir, format).await
    }

    /// Like [`Self::upload`]. Before a large upload, `check` asks the cluster whether it would take the submission.
    pub async fn upload_after(
        &self,
        check: impl Future<Output = Result<(), Failure>>,
        client: &Client,
        fetch_dir: Option<&Path>,
        format: Format,
    ) -> Result<Vec<String>, Failure> {
        let selections = self.select(fetch_dir, format).await?;
        selections.iter().try_for_each(check_not_all_ignored)?;
        if selections.iter().map(Selection::bytes).sum::<u64>() > MAX_UNCHECKED_BYTES {
            check.await?;
        }

        let mut digests = Vec::new();
        let mut parts = PartUploader::new(client);
        for (number, mut selection) in selections.into_iter().enumerate() {
            let mut tries = 1;
            let digest = loop {
                match self.upload_selection(client, &mut parts, number, selection).await {
                    Err(failure) if failure.code == FILE_CHANGED_CODE && tries < PACKING_TRIES => tries += 1,
                    uploaded => break uploaded?,
                }

                // Walk the directories again, because they have changed.
                let uploads = self.clone();
                let fetch_dir = fetch_dir.map(Path::to_owned);
                let walk = move || retry_if_changed(|| uploads.walk(uploads.excluded(fetch_dir.as_deref())));
                selection = blocking(walk).await?.swap_remove(number);
            };
            digests.push(digest);
        }

        if let Some(bytes) = parts.new_bytes().filter(|_| format != Format::Quiet) {
            output::note(format_args!("hodei: {} were new", HumanBytes(bytes)));
        }
        Ok(digests)
    }

    /// Uploads the selection with this `number` of [`Self::walk`], and returns its digest.
    async fn upload_selection(
        &self,
        client: &Client,
        parts: &mut PartUploader<'_>,
        number: usize,
        selection: Selection,
    ) -> Result<String, Failure> {
        let selection = Arc::new(selection);
        let roots = if number == 0 && !self.send.is_empty() { &self.send } else { &self.input_file };
        if selection.bytes() > MAX_WHOLE_BYTES
            && let Some(digest) = parts.upload(&selection, roots).await?
        {
            return Ok(digest);
        }

        let (bundle, file) = blocking(move || pack_to_file(&selection)).await?;
        let digest = bundle.digest.clone();
        let bar = Bar::new("uploading", bundle.size);
        client.upload(bundle, file, &|done| bar.set(done)).await.map_err(upload_failure)?;
        Ok(digest)
    }

    /// Returns the `--fetch` directory if it lies below a `--send` directory, and so must be excluded.
    fn excluded<'a>(&self, fetch_dir: Option<&'a Path>) -> Option<&'a Path> {
        fetch_dir.filter(|fetch_dir| self.send.iter().any(|folder| is_below(fetch_dir, folder)))
    }

    /// Finds the files to send. Returns one selection for each flag that is used: first `--send`, then `--input-file`.
    /// `--send` skips the directory `excluded`.
    fn walk(&self, excluded: Option<&Path>) -> Result<Vec<Selection>, Failure> {
        let flag_error = |flag: &str, error: Error| match error {
            Error::Changed(_) => changed(&error),
            _ => Failure::bad_input(format!("{flag}: {}", describe(&error))).with_field(flag),
        };

        let mut sent_files = Selection::default();
        if let Some(path) = excluded {
            sent_files.exclude(path);
        }
        for folder in &self.send {
            if folder.is_file() {
                let message =
                    format!("--send: expected a directory; --input-file sends the file {}", printable_path(folder));
                return Err(Failure::bad_input(message).with_field("--send"));
            }
            sent_files.add_contents(folder).map_err(|error| flag_error("--send", error))?;
        }

        let mut input_files = Selection::default();
        for path in &self.input_file {
            input_files.add_path(path).map_err(|error| flag_error("--input-file", error))?;
            // A special file, such as the pipe of `<(command)`, cannot be sent, and the job must not start without it.
            if input_files.left_out().contains(path) {
                let message =
                    format!("--input-file: expected a regular file or a directory, not {}", printable_path(path));
                return Err(Failure::bad_input(message).with_field("--input-file"));
            }
        }

        let mut selections = Vec::new();
        if !self.send.is_empty() {
            selections.push(sent_files);
        }
        if !self.input_file.is_empty() {
            selections.push(input_files);
        }
        Ok(selections)
    }
}

/// Rejects a `--send` whose files are all ignored: the job would run in an empty directory, and might succeed there.
fn check_not_all_ignored(selection: &Selection) -> Result<(), Failure> {
    let Some(first) = selection.ignored().first().filter(|_| selection.files() == 0) else { return Ok(()) };

    let rules = printable_path(&first.rule_file);
    let message = format!("--send: all files are ignored (see {rules}); --input-file also sends ignored files");
    Err(Failure::bad_input(message).with_field("--send"))
}

fn changed(error: &Error) -> Failure {
    Failure::other(describe(error)).with_code(FILE_CHANGED_CODE)
}

fn retry_if_changed<T>(mut work: impl FnMut() -> Result<T, Failure>) -> Result<T, Failure> {
    for _ in 1..PACKING_TRIES {
        match work() {
            Err(failure) if failure.code == FILE_CHANGED_CODE => {}
            result => return result,
        }
    }
    work()
}

/// For `--dry-run`: names some of the ignored files. With `all`, lists every sent and ignored file on stdout instead.
pub fn print_selections(selections: &[Selection], all: bool) -> Result<(), Failure> {
    let ignored = selections.iter().flat_map(Selection::ignored);
    if all {
        let sent =
            selections.iter().flat_map(Selection::paths).map(|path| format!("sent      {}\n", printable_path(path)));
        let ignored = ignored.map(|entry| {
            format!("left out  {}  ({})\n", printable_path(&entry.path), printable_path(&entry.rule_file))
        });
        return text_to_reader(&sent.chain(ignored).collect::<String>()).map(drop);
    }

    if let Some(named) = abbreviated_list(&ignored.map(|entry| &entry.path).collect::<Vec<_>>()) {
        output::note(format_args!("hodei: ignored: {named}; --list-files shows all files"));
    }
    Ok(())
}

fn abbreviated_list(paths: &[&PathBuf]) -> Option<String> {
    let named: Vec<_> = paths.iter().take(MAX_LISTED_PATHS).map(|path| printable_path(path)).collect();
    let more = paths.len() - named.len();
    let more = if more > 0 { format!(" and {more} more") } else { String::new() };
    (!paths.is_empty()).then(|| named.join(", ") + &more)
}

fn is_below(path: &Path, folder: &Path) -> bool {
    let (Ok(path), Ok(folder)) = (path.canonicalize(), folder.canonicalize()) else { return false };
    path != folder && path.starts_with(&folder)
}

fn printable_path(path: &Path) -> String {
    output::printable(&path.to_string_lossy())
}

fn warn_of_left_out(selections: &[Selection]) {
    if let Some(named) = abbreviated_list(&selections.iter().flat_map(Selection::left_out).collect::<Vec<_>>()) {
        output::note(format_args!("warning: sockets, FIFOs and devices are not sent: {named}"));
    }
    if let Some(named) = abbreviated_list(&Selection::dangling_links(selections).iter().collect::<Vec<_>>()) {
        let reason = "which are missing, ignored or outside the sent files";
        output::note(format_args!("warning: these links are sent without their targets, {reason}: {named}"));
    }
}

/// Creates an unnamed temporary file, which disappears even if this process is killed. Errors name the directory.
pub(super) fn create_temporary_file() -> io::Result<TemporaryFile> {
    let create_in = |folder: PathBuf| match tempfile::tempfile_in(&folder) {
        Ok(file) => Ok(TemporaryFile { file, folder }),
        Err(error) => Err(write_error(&folder, &error)),
    };
    match env::var_os("TMPDIR").filter(|folder| !folder.is_empty()) {
        Some(folder) => create_in(folder.into()),
        None => create_in(DEFAULT_TEMPORARY_DIRECTORY.into()).or_else(|_| create_in("/tmp".into())),
    }
}

pub(super) struct TemporaryFile {
    pub file: File,
    folder: PathBuf,
}

impl Write for TemporaryFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes).map_err(|error| write_error(&self.folder, &error))
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn write_error(folder: &Path, error: &io::Error) -> io::Error {
    let folder = printable_path(folder);
    io::Error::new(
        error.kind(),
        format!("cannot pack the files in {folder}: {error}; TMPDIR selects another directory"),
    )
}

pub(super) fn pack_failure(error: Error) -> Failure {
    match error {
        Error::Changed(_) => changed(&error),
        Error::TooLarge(_) => Failure::bad_input(describe(&error)),
        error => Failure::other(describe(&error)),
    }
}

pub(super) fn upload_failure(failure: Failure) -> Failure {
    Failure { message: format!("cannot upload the files: {failure}"), ..failure }
}

fn pack_to_file(selection: &Selection) -> Result<(Bundle, File), Failure> {
    let mut out = create_temporary_file().map_err(|error| pack_failure(error.into()))?;
    let bar = Bar::new("packing", selection.bytes());
    let summary = pack(selection, BufWriter::new(&mut out), &mut |done| bar.set(done)).map_err(pack_failure)?;

    let digest = summary.digest.to_string();
    let files = u32::try_from(summary.files).unwrap_or(u32::MAX);
    Ok((Bundle { digest, size: summary.size, unpacked: summary.unpacked, files }, out.file))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn each_flag_has_its_bundle_and_fetched_files_stay_here() {
        let root = tempfile::tempdir().unwrap();
        let at = |name: &str| root.path().join(name);
        fs::create_dir(at("out")).unwrap();
        for (name, content) in [(".hodeiignore", "data"), ("data", "1234567"), ("out/result", "1")] {
            fs::write(at(name), content).unwrap();
        }
        let uploads = Uploads { send: vec![at("")], input_file: vec![at("data")] };
        let bytes =
            |fetch_dir| uploads.walk(Some(&at(fetch_dir))).unwrap().iter().map(Selection::bytes).collect::<Vec<_>>();
        assert_eq!((bytes("out"), bytes("new"), bytes(".")), (vec![4, 7], vec![5, 7], vec![5, 7]));
        assert_eq!(uploads.placeholders().len(), 2);

        let refusal = |send, input_file| Uploads { send, input_file }.walk(None).unwrap_err().message;
        assert!(refusal(vec![at("data")], vec![]).contains("--input-file sends the file"));
        assert!(refusal(vec![], vec!["/dev/null".into()]).contains("expected a regular file"));
        assert!(refusal(vec![], vec![at("no\u{1b}such")]).contains(r"no\u{1b}such"));
    }

    #[test]
    fn a_directory_is_refused_if_all_its_files_are_ignored() {
        let root = tempfile::tempdir().unwrap();
        let uploads = Uploads { send: vec![root.path().into()], input_file: Vec::new() };
        let check = || check_not_all_ignored(&uploads.walk(None).unwrap()[0]);
        assert!(check().is_ok(), "an empty directory lacks nothing");

        fs::write(root.path().join(".hodeiignore"), "*\n!app").unwrap();
        assert!(check().unwrap_err().message.starts_with("--send: all files are ignored"));

        fs::write(root.path().join("app"), "").unwrap();
        assert!(check().is_ok());
    }
}

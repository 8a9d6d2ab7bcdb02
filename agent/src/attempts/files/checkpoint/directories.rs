//! A job's checkpoint directories, as the [helper](super::task) sees them. All functions block.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    path::{Component, Path, PathBuf},
    slice,
    sync::Arc,
    thread,
    time::Duration,
};

use hodei_bundle::{Error, OpenedDir, OpenedEntry, Selection, changes::Baseline, is_open_for_writing};

use super::{
    activity::{Activity, Entry, Role},
    inputs::Inputs,
    task::{Content, Processes, SaveError},
};
use crate::{
    attempts::files::{
        TransferError,
        task::{classify_error, folder, truncated},
    },
    host::{
        database::{is_database, is_journal},
        job_dir,
    },
};

/// How often an inspection looks again at the open files, and how long it waits each time.
const CLOSE_POLLS: usize = 20;
const CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(5);

pub(super) struct Directories {
    /// The job's working directory.
    root: PathBuf,
    /// Set if only the changes of the inputs are saved.
    baseline: Option<Arc<Baseline>>,
    /// Relative to `root`. An empty path is `root` itself.
    paths: Vec<PathBuf>,
    /// How messages name the directories.
    name: String,
}

impl Directories {
    pub fn new(private: &Path, paths: &[String]) -> Result<Self, SaveError> {
        let name = paths.join(", ");
        let paths: Vec<PathBuf> = paths.iter().map(|path| if path == "." { "" } else { path }.into()).collect();
        if !paths.iter().flat_map(|path| path.components()).all(|name| matches!(name, Component::Normal(_))) {
            return Err(TransferError::Permanent(format!("{name} is not a plain relative path")).into());
        }

        let root = folder(private)?;
        let is_whole = paths == [Path::new("")];
        let baseline = if is_whole { Inputs { private, root: &root }.baseline()?.map(Arc::new) } else { None };
        Ok(Self { root, baseline, paths, name })
    }

    pub fn inputs<'a>(&'a self, private: &'a Path) -> Inputs<'a> {
        Inputs { private, root: &self.root }
    }

    /// Notes what the job's directory has now, so that checkpoints leave it out.
    pub fn record_inputs(&self, private: &Path) -> Result<(), SaveError> {
        let baseline = Baseline::of(&self.root).map_err(|error| self.classify(&error))?;
        Ok(self.inputs(private).write_baseline(&baseline)?)
    }

    /// Creates the directories and their parents. They replace any links that were sent under their names.
    pub fn create(&self) -> Result<(), SaveError> {
        for path in &self.paths {
            let mut dir = self.root.clone();
            for name in path {
                dir.push(name);
                let created = match fs::symlink_metadata(&dir) {
                    Ok(found) if found.is_dir() => Ok(()),
                    Ok(found) if found.is_symlink() => fs::remove_file(&dir).and_then(|()| fs::create_dir(&dir)),
                    _ => fs::create_dir(&dir),
                };
                if let Err(error) = created {
                    let error = Error::File { action: "create the checkpoint directory", path: dir, error };
                    return Err(self.classify(&error));
                }
            }
        }
        Ok(())
    }

    /// Leaves the directories empty.
    pub fn clear(&self) -> Result<(), SaveError> {
        for path in &self.paths {
            // Create them first, so that the removal follows no link among their parents. One may contain another.
            self.create()?;
            for entry in fs::read_dir(self.root.join(path))? {
                job_dir::remove(&entry?.path())?;
            }
        }
        self.create()
    }

    pub fn open(&self) -> Result<OpenedDir, SaveError> {
        for path in &self.paths {
            for dir in path.ancestors() {
                match fs::symlink_metadata(self.root.join(dir)) {
                    Ok(found) if found.is_dir() => {}
                    // The other directories are still worth saving.
                    Err(error) if error.kind() == io::ErrorKind::NotFound && self.paths.len() > 1 => {}
                    // The directory is missing for a moment if the job replaces it as a whole.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {
                        return Err(SaveError::Busy(self.about("does not exist")));
                    }
                    _ => {
                        let message = format!("{} is no longer a directory", path.display());
                        return Err(TransferError::Permanent(message).into());
                    }
                }
            }
        }

        let subdirs = if self.paths.len() > 1 { &self.paths[..] } else { &[] };
        let opened = match &self.baseline {
            Some(baseline) => OpenedDir::open_changes(&self.root, Arc::clone(baseline)),
            None => OpenedDir::open(&self.root.join(self.bundle_root()), subdirs),
        };
        opened.map_err(|error| self.classify(&error))
    }

    /// The entries as they are now, by the paths that the job knows.
    pub fn list(&self, opened: &OpenedDir, processes: Processes) -> Result<Vec<(String, Entry)>, SaveError> {
        let mut open = BTreeSet::new();
        for entry in opened.entries().filter(|_| processes == Processes::Running) {
            if let Some(file) = entry.file()
                && self.is_open(entry.path, file)?
            {
                open.insert(entry.path);
            }
        }

        let describe = |opened: OpenedEntry<'_>| {
            let is_open = open.contains(opened.path);
            let role = match opened.file() {
                Some(_) if is_journal(opened.path, |database| open.contains(database)) => Role::Journal,
                Some(file) if is_open && is_database(file) => Role::Database,
                _ => Role::Unknown,
            };

            let entry = Entry { inode: opened.inode(), size: opened.size(), ctime: opened.changed_at(), is_open, role };
            (self.name_of(opened.path), entry)
        };
        Ok(opened.entries().map(describe).collect())
    }

    /// Like [`Self::list`], but a file that is closed within a moment does not count as open. So a program that writes
    /// one file again and again is not mistaken for one that keeps a log.
    pub fn list_patiently(&self, opened: &OpenedDir) -> Result<Vec<(String, Entry)>, SaveError> {
        let mut entries = self.list(opened, Processes::Running)?;
        let mut open: Vec<_> = entries.iter_mut().map(|(_, entry)| entry).zip(opened.entries()).collect();
        open.retain(|(entry, _)| entry.is_open && entry.role == Role::Unknown);

        for _ in 0..CLOSE_POLLS {
            if open.is_empty() {
                break;
            }
            thread::sleep(CLOSE_POLL_INTERVAL);
            open.retain_mut(|(entry, opened)| {
                entry.is_open = opened.file().is_some_and(|file| is_open_for_writing(file).unwrap_or(true));
                entry.is_open
            });
        }
        Ok(entries)
    }

    fn is_open(&self, path: &Path, file: &File) -> Result<bool, SaveError> {
        is_open_for_writing(file).map_err(|error| {
            let name = truncated(self.name_of(path));
            let message = format!("cannot take a file lease to check whether {name} is being written: {error}");
            TransferError::Permanent(message).into()
        })
    }

    /// `activity` must include the observation of `opened`.
    pub fn describe(&self, opened: &OpenedDir, activity: &Activity) -> Content {
        // A write to mapped memory may change no timestamp, so each sight of an open file counts as a change.
        let open_at = activity.open_at.map_or_default(|at| format!(" {}", at.0.as_nanos()));
        let selection = opened.selection();
        let dangling_links = Selection::dangling_links(slice::from_ref(selection));
        let dangling_link =
            dangling_links.iter().find(|link| self.baseline.is_none() && !self.leaves_job_directory(link));
        Content {
            fingerprint: format!("{}{open_at}", opened.fingerprint()),
            files: selection.files(),
            bytes: selection.bytes(),
            dangling_link: dangling_link.map(|link| truncated(self.name_of(link))),
            ..Content::default()
        }
    }

    /// Whether a link points to a file of the machine, as a virtual environment's `python` does.
    fn leaves_job_directory(&self, link: &Path) -> bool {
        let target = fs::read_link(self.root.join(self.bundle_root()).join(link));
        target.is_ok_and(|target| target.is_absolute() && !target.starts_with(&self.root))
    }

    pub fn classify(&self, error: &Error) -> SaveError {
        match error {
            Error::Changed(_) => self.changed(),
            Error::Stream(_) if error.is_no_space() => self.no_space(),
            _ => classify_error(error, &self.root).into(),
        }
    }

    pub fn changed(&self) -> SaveError {
        SaveError::Busy(self.about("changes while it is packed"))
    }

    pub fn no_space(&self) -> SaveError {
        TransferError::NoSpace(self.about("cannot be packed, because the worker's disk is too full")).into()
    }

    fn about(&self, predicate: &str) -> String {
        format!("{} {predicate}", self.name)
    }

    /// The directory to which the paths in a bundle are relative.
    fn bundle_root(&self) -> &Path {
        match &self.paths[..] {
            [only] => only,
            _ => Path::new(""),
        }
    }

    /// The path of an entry as the job knows it.
    fn name_of(&self, entry: &Path) -> String {
        self.bundle_root().join(entry).display().to_string()
    }
}

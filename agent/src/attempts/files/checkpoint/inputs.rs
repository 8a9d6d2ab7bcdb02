//! Restores a checkpoint of the job's whole directory on top of its inputs ([`hodei_bundle::changes`]).
//!
//! The inputs are moved aside, and the checkpoint is unpacked into the empty directory. Then those inputs return that
//! the job has neither replaced nor deleted, and those that the user has corrected since. All functions block, and run
//! as the job's user.

use std::{
    fs,
    io::{self, Read as _},
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use hodei_bundle::{
    changes::{Baseline, Comparison, INPUT_LIST},
    last_modified,
};
use rustix::fs::{AtFlags, CWD, Timespec, Timestamps, UTIME_NOW, utimensat};

use crate::host::{
    database,
    job_dir::{self, JobDir},
};

/// Both lie in the job's private directory.
const BASELINE: &str = ".hodei-baseline";
const ASIDE: &str = ".hodei-aside";
/// The job can write both lists of paths.
const MAX_LIST_BYTES: u64 = 256 << 20;

pub(super) struct Inputs<'a> {
    pub private: &'a Path,
    /// The job's working directory.
    pub root: &'a Path,
}

impl Inputs<'_> {
    pub fn write_baseline(&self, baseline: &Baseline) -> io::Result<()> {
        fs::write(self.private.join(BASELINE), baseline.to_bytes())
    }

    /// `None` if checkpoints are whole directories.
    pub fn baseline(&self) -> io::Result<Option<Baseline>> {
        Ok(read_list(self.private, BASELINE)?.map(|bytes| Baseline::from_bytes(&bytes)))
    }

    pub fn move_aside(&self) -> io::Result<()> {
        let aside = self.private.join(ASIDE);
        fs::create_dir(&aside)?;
        fs::read_dir(self.root)?.try_for_each(|entry| {
            let name = entry?.file_name();
            move_entry(&self.root.join(&name), &aside.join(name))
        })
    }

    /// No input returns if the checkpoint is a whole directory.
    pub fn move_back(&self) -> io::Result<()> {
        if let Some(list) = read_list(self.root, INPUT_LIST)? {
            fs::remove_file(self.root.join(INPUT_LIST))?;
            let comparison = self.baseline()?.unwrap_or_default().compare(&list);
            self.touch_corrected(&comparison)?;
            self.merge(Path::new(""), &comparison)?;
        }
        job_dir::remove(&self.private.join(ASIDE))
    }

    /// Makes corrected inputs newer than the checkpoint, so that `make` rebuilds what the old ones have produced.
    fn touch_corrected(&self, comparison: &Comparison<'_>) -> io::Result<()> {
        let now = Timespec { tv_sec: 0, tv_nsec: UTIME_NOW };
        let times = Timestamps { last_access: now, last_modification: now };
        let saved_at = last_modified(self.root).map_err(io::Error::other)?;

        for input in comparison.corrected.iter().map(|path| self.private.join(ASIDE).join(path)) {
            if Some(fs::symlink_metadata(&input)?.modified()?) <= saved_at {
                utimensat(CWD, input, &times, AtFlags::SYMLINK_NOFOLLOW)?;
            }
        }
        Ok(())
    }

    /// Moves the content of a directory that exists on both sides.
    fn merge(&self, dir: &Path, comparison: &Comparison<'_>) -> io::Result<()> {
        let Comparison { corrected, deleted } = comparison;
        let aside = self.private.join(ASIDE);
        let mode = make_writable(&self.root.join(dir))?;
        make_writable(&aside.join(dir))?;

        let entries: io::Result<Vec<PathBuf>> =
            fs::read_dir(aside.join(dir))?.map(|entry| Ok(dir.join(entry?.file_name()))).collect();
        // A database comes before its journals, so those that were sent with it stay.
        let mut entries = entries?;
        entries.sort();

        for path in entries {
            let (from, to) = (aside.join(&path), self.root.join(&path));
            let input = fs::symlink_metadata(&from)?;
            let has_deletions =
                deleted.range::<&Path, _>(path.as_path()..).next().is_some_and(|it| it.starts_with(&path));

            match fs::symlink_metadata(&to) {
                Ok(saved) if saved.is_dir() && input.is_dir() => self.merge(&path, comparison)?,
                Ok(saved) if !saved.is_dir() && corrected.contains(path.as_path()) => {
                    fs::remove_file(&to)?;
                    database::remove_journals(&to);
                    move_entry(&from, &to)?;
                }
                Err(_) if !has_deletions => move_entry(&from, &to)?,
                // A retry may have sent new files into a directory that the job has deleted.
                Err(_) if input.is_dir() => {
                    fs::create_dir(&to)?;
                    fs::set_permissions(&to, input.permissions())?;
                    self.merge(&path, comparison)?;
                    if deleted.contains(path.as_path()) {
                        let _ = fs::remove_dir(&to);
                    }
                }
                // The job has replaced or deleted the input.
                _ => {}
            }
        }
        fs::set_permissions(self.root.join(dir), mode)
    }
}

fn read_list(dir: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
    let file = match JobDir::open(dir)?.file(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        file => file?,
    };

    let mut list = Vec::new();
    if file.take(MAX_LIST_BYTES).read_to_end(&mut list)? as u64 == MAX_LIST_BYTES {
        return Err(io::Error::other(format!("{name} lists too many files")));
    }
    Ok(Some(list))
}

/// A directory can only be moved if it is writable.
fn move_entry(from: &Path, to: &Path) -> io::Result<()> {
    if !fs::symlink_metadata(from)?.is_dir() {
        return fs::rename(from, to);
    }

    let mode = make_writable(from)?;
    fs::rename(from, to)?;
    fs::set_permissions(to, mode)
}

/// Returns the directory's previous mode.
fn make_writable(dir: &Path) -> io::Result<fs::Permissions> {
    let mode = fs::metadata(dir)?.permissions();
    fs::set_permissions(dir, fs::Permissions::from_mode(mode.mode() | 0o700))?;
    Ok(mode)
}

#[cfg(test)]
mod tests {
    use std::{io::Cursor, sync::Arc};

    use hodei_bundle::{OpenedDir, UnpackOptions, unpack};

    use super::*;

    fn run(dir: &Path, script: &str) -> String {
        let output = std::process::Command::new("sh").args(["-ec", script]).current_dir(dir).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    /// An attempt that gets `inputs` and `checkpoint`, and runs `script`. Returns its output and its checkpoint.
    fn attempt(inputs: &str, checkpoint: Option<&[u8]>, script: &str) -> (String, Vec<u8>) {
        let private = tempfile::tempdir().unwrap();
        let root = private.path().join(job_dir::FOLDER);
        fs::create_dir(&root).unwrap();
        run(&root, inputs);

        let inputs = Inputs { private: private.path(), root: &root };
        inputs.write_baseline(&Baseline::of(&root).unwrap()).unwrap();
        if let Some(checkpoint) = checkpoint {
            inputs.move_aside().unwrap();
            unpack(Cursor::new(checkpoint), &root, &UnpackOptions::default(), &mut |_| {}).unwrap();
            inputs.move_back().unwrap();
        }

        let output = run(&root, script);
        let mut bundle = Vec::new();
        let opened = OpenedDir::open_changes(&root, Arc::new(inputs.baseline().unwrap().unwrap())).unwrap();
        opened.pack(&mut bundle, &|_| None).unwrap();
        (output, bundle)
    }

    #[test]
    fn a_retry_gets_its_own_inputs_and_what_the_job_has_written_or_deleted() {
        let inputs =
            "mkdir -p src todo/a kind; for f in fit.sh src/lib config todo/a/1 todo/2 kind/x; do echo old > $f; done";
        let work = "chmod +x fit.sh; echo job > src/state; echo tuned > config; rm -r todo/a kind; echo file > kind";
        let (_, first) = attempt(inputs, None, work);

        // The user has also downloaded an early state.
        let inputs = format!("{inputs}; for f in fit.sh src/lib todo/2 src/state; do echo new > $f; done");
        let show = "grep -r . | LC_ALL=C sort; find . -type d -empty";
        let expected = "config:tuned\nfit.sh:new\nkind:file\nsrc/lib:new\nsrc/state:job\ntodo/2:new\n";
        let (seen, second) = attempt(&inputs, Some(&first), show);
        assert_eq!(seen, expected);
        assert_eq!(attempt(&inputs, Some(&second), show).0, expected, "the changes are carried on");
    }

    #[test]
    fn a_corrected_input_replaces_the_jobs_version_and_is_newer_than_its_results() {
        let inputs = |version| format!("for f in db gone source; do echo {version} > $f; done; touch -d 2001-01-01 *");
        let work = "echo job | tee db-wal > result; rm gone; touch -d 2002-01-01 result";
        let (_, first) = attempt(&inputs("old"), None, work);

        let show = "grep -r . | LC_ALL=C sort; find source -newer result";
        let expected = "db:new\ngone:new\nresult:job\nsource:new\nsource\n";
        let (seen, second) = attempt(&inputs("new"), Some(&first), show);
        assert_eq!(seen, expected);
        assert_eq!(attempt(&inputs("new"), Some(&second), show).0, expected, "the next attempt sees the same");
    }

    #[test]
    fn a_checkpoint_of_an_earlier_release_replaces_all_inputs() {
        let mut whole = Vec::new();
        hodei_bundle::from_contents(&[("fit.sh".to_owned(), b"old\n".to_vec())], &mut whole).unwrap();

        let (seen, _) = attempt("echo new > fit.sh; echo new > other", Some(&whole), "grep -r .");
        assert_eq!(seen, "fit.sh:old\n");
    }
}

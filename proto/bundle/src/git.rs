//! Reads what a Git repository tracks, and where its exclude files are. Git need not be installed.
//!
//! The index is described in Git's `gitformat-index`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::{env, fs, io};

use crate::entry::path_of;
use crate::{Error, Result};

pub(crate) const GIT: &str = ".git";
/// The length of an index entry's stat data: times, device, inode, mode, owner and size.
const STAT_LEN: usize = 40;
const EXTENDED_FLAG: u64 = 0x4000;

pub(crate) struct Repository {
    pub top: PathBuf,
    /// The tracked files and submodules, relative to `top`.
    tracked: BTreeSet<PathBuf>,
    /// `info/exclude` and the user's global exclude file, in order of precedence.
    pub exclude_files: [PathBuf; 2],
}

impl Repository {
    /// Opens the repository whose working tree starts at `top`, if there is one.
    pub fn at(top: &Path) -> Result<Option<Self>> {
        let dot_git = top.join(GIT);
        if !dot_git.exists() {
            return Ok(None);
        }

        // In a submodule or linked worktree, `.git` is a file that points to the Git directory. A worktree's Git
        // directory in turn points to the common directory of all worktrees.
        let follow = |from: &Path, file: PathBuf, prefix: &[u8]| {
            Some(from.join(path_of(fs::read(file).ok()?.strip_prefix(prefix)?.trim_ascii())))
        };
        let git_dir = follow(top, dot_git.clone(), b"gitdir:").unwrap_or(dot_git);
        let common_dir = follow(&git_dir, git_dir.join("commondir"), b"").unwrap_or_else(|| git_dir.clone());

        let config = common_dir.join("config");
        let hash_len = if setting(&config, "objectformat").is_some_and(|format| format == "sha256") { 32 } else { 20 };
        let tracked = read_index(&git_dir, &git_dir.join("index"), hash_len)?.into_iter().collect();
        let exclude_files = [common_dir.join("info/exclude"), users_exclude_file(top, config)];

        Ok(Some(Self { top: top.to_owned(), tracked, exclude_files }))
    }

    /// Whether `path` is a tracked file or submodule, or a directory that contains one.
    pub fn tracks(&self, path: &Path, is_dir: bool) -> bool {
        let Ok(path) = path.strip_prefix(&self.top) else { return false };
        self.tracked
            .range(path.to_owned()..)
            .next()
            .is_some_and(|next| next == path || is_dir && next.starts_with(path))
    }
}

/// The path in `core.excludesFile`. Asks Git first, because only Git follows the includes in its configuration.
fn users_exclude_file(top: &Path, local: PathBuf) -> PathBuf {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let home = variable("HOME").unwrap_or_default();
    let directory = variable("XDG_CONFIG_HOME").unwrap_or_else(|| home.join(".config")).join("git");

    let mut git = Command::new("git");
    git.args(["config", "--path", "core.excludesFile"]).current_dir(top).env_remove("GIT_DIR").stdin(Stdio::null());
    let output = git.output().ok().filter(|output| output.status.success());
    let from_git = output.map(|output| path_of(output.stdout.trim_ascii()).to_owned());

    let named = from_git.or_else(|| {
        let files = [local, home.join(".gitconfig"), directory.join("config"), "/etc/gitconfig".into()];
        let value = files.iter().find_map(|file| setting(file, "excludesfile"))?;
        Some(value.strip_prefix("~/").map_or_else(|| PathBuf::from(&value), |rest| home.join(rest)))
    });
    named.map_or_else(|| directory.join("ignore"), |path| top.join(path))
}

/// The last value of a key in a Git configuration file, regardless of its section.
fn setting(file: &Path, key: &str) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    let mut settings = text.lines().rev().filter_map(|line| line.split_once('='));
    let (_, value) = settings.find(|(name, _)| name.trim().eq_ignore_ascii_case(key))?;
    Some(value.trim().trim_matches('"').to_owned())
}

fn read_index(directory: &Path, file: &Path, hash_len: usize) -> Result<Vec<PathBuf>> {
    let index = match fs::read(file) {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            return Ok(Vec::new());
        }
        read => read.map_err(|error| Error::file("read", file, error))?,
    };

    let damaged = || Error::Invalid(format!("{} is damaged or has an unsupported Git index format", file.display()));
    let mut rest = Bytes(&index[..index.len().saturating_sub(hash_len)]);
    let mut paths = rest.entries(hash_len).ok_or_else(damaged)?;

    // A split index keeps most entries in a shared index, and records which of those are deleted.
    if let Some((hash, deleted)) = rest.link(hash_len)
        && file.ends_with("index")
    {
        let shared = read_index(directory, &directory.join(format!("sharedindex.{hash}")), hash_len)?;
        paths.extend(shared.into_iter().zip(0..).filter(|(_, at)| !deleted(*at)).map(|(path, _)| path));
    }
    Ok(paths)
}

/// The unread part of an index. Numbers are big-endian.
struct Bytes<'a>(&'a [u8]);

impl<'a> Bytes<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    fn number(&mut self, len: usize) -> Option<u64> {
        Some(self.take(len)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    /// Parses the header and the entries of a Git index, and returns their paths. `None` if the index is invalid.
    fn entries(&mut self, hash_len: usize) -> Option<Vec<PathBuf>> {
        let magic = self.take(4)?;
        let version = self.number(4)?;
        if magic != b"DIRC" || !(2..=4).contains(&version) {
            return None;
        }

        let mut paths = Vec::new();
        let mut path = Vec::new();
        for _ in 0..self.number(4)? {
            // Skip the stat data, the object's hash and the flags.
            let start = self.0.len();
            self.take(STAT_LEN + hash_len)?;
            if self.number(2)? & EXTENDED_FLAG != 0 {
                self.take(2)?;
            }

            // Version 4 compresses each path against the previous one: drop some trailing bytes, then append.
            let dropped = if version == 4 { self.varint()? } else { path.len() };
            path.truncate(path.len().checked_sub(dropped)?);
            let suffix_len = self.0.iter().position(|byte| *byte == 0)?;
            path.extend(self.take(suffix_len)?);
            paths.push(path_of(&path).to_owned());

            // Skip the NUL. Before version 4, NULs also pad the entry to a multiple of 8 bytes.
            let entry_len = start - self.0.len();
            self.take(if version == 4 { 1 } else { 8 - entry_len % 8 })?;
        }
        Some(paths)
    }

    fn varint(&mut self) -> Option<usize> {
        let mut number = 0_usize;
        loop {
            let byte = self.number(1)? as usize;
            number |= byte & 127;
            if byte < 128 {
                return Some(number);
            }
            number = (number + 1).checked_mul(128)?;
        }
    }

    /// Parses the `link` extension of a split index. Returns the hash of the shared index, and a predicate for the
    /// positions of its deleted entries.
    fn link(&mut self, hash_len: usize) -> Option<(String, impl Fn(u64) -> bool)> {
        // Skip the other extensions.
        let mut link = loop {
            let name = self.take(4)?;
            let len = self.number(4)?;
            let content = Bytes(self.take(len as usize)?);
            if name == b"link" {
                break content;
            }
        };
        let hash = link.take(hash_len)?.iter().fold(String::new(), |hex, byte| hex + &format!("{byte:02x}"));

        let runs = link.bitmap_runs()?;

        // An entry is deleted if its bit is set. Find the bit's word by a binary search of the runs.
        let is_deleted = move |position: u64| {
            let run = runs.partition_point(|(end, _)| *end <= position / 64);
            let word = runs.get(run).map_or(0, |(_, word)| *word);
            word >> (position % 64) & 1 == 1
        };
        Some((hash, is_deleted))
    }

    /// Decodes an EWAH bitmap into runs of equal 64-bit words, each as (index of the first word after the run, word).
    fn bitmap_runs(&mut self) -> Option<Vec<(u64, u64)>> {
        // The bitmap starts with its length in bits, which is skipped, and its number of encoded words.
        let word_count = self.take(4).and_then(|_| self.number(4)).unwrap_or(0);
        let mut words = Bytes(self.take(word_count as usize * 8)?);

        // Each marker word describes a run of words that are filled with one bit, and is followed by literal words.
        let mut runs = Vec::new();
        let mut end = 0;
        while let Some(marker) = words.number(8) {
            let fill_word = if marker & 1 == 1 { u64::MAX } else { 0 };
            let fill_count = marker >> 1 & 0xffff_ffff;
            let literal_count = marker >> 33;

            end += fill_count;
            runs.push((end, fill_word));
            for _ in 0..literal_count {
                end += 1;
                runs.push((end, words.number(8)?));
            }
        }
        Some(runs)
    }
}

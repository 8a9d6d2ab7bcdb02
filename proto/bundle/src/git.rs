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
/// Times, device, inode, mode, owner and size.
const STAT_LEN: usize = 40;
const HAS_MORE_FLAGS: u64 = 0x4000;

pub(crate) struct Repository {
    pub top: PathBuf,
    /// Files and submodules, relative to the top.
    tracked: BTreeSet<PathBuf>,
    /// A rule in the first wins.
    pub exclude_files: [PathBuf; 2],
}

impl Repository {
    /// The repository whose top is this folder, if it is one.
    pub fn at(top: &Path) -> Result<Option<Self>> {
        let named = top.join(GIT);
        if !named.exists() {
            return Ok(None);
        }
        // A submodule and a linked worktree name their directory, and that of a worktree names the shared one.
        let follow = |from: &Path, file: PathBuf, prefix: &[u8]| {
            Some(from.join(path_of(fs::read(file).ok()?.strip_prefix(prefix)?.trim_ascii())))
        };
        let own = follow(top, named.clone(), b"gitdir:").unwrap_or(named);
        let shared = follow(&own, own.join("commondir"), b"").unwrap_or_else(|| own.clone());
        let config = shared.join("config");
        let hash_len = if setting(&config, "objectformat").is_some_and(|it| it == "sha256") { 32 } else { 20 };
        let tracked = read_index(&own, &own.join("index"), hash_len)?.into_iter().collect();
        let exclude_files = [shared.join("info/exclude"), users_exclude_file(top, config)];
        Ok(Some(Self { top: top.to_owned(), tracked, exclude_files }))
    }

    /// Whether this is a tracked file or submodule, or a folder with one.
    pub fn tracks(&self, path: &Path, is_folder: bool) -> bool {
        let Ok(path) = path.strip_prefix(&self.top) else { return false };
        self.tracked
            .range(path.to_owned()..)
            .next()
            .is_some_and(|next| next == path || is_folder && next.starts_with(path))
    }
}

/// `core.excludesFile`. Only Git follows all includes of its configuration.
fn users_exclude_file(top: &Path, local: PathBuf) -> PathBuf {
    let variable = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let home = variable("HOME").unwrap_or_default();
    let directory = variable("XDG_CONFIG_HOME").unwrap_or_else(|| home.join(".config")).join("git");
    let mut git = Command::new("git");
    git.args(["config", "--path", "core.excludesFile"]).current_dir(top).env_remove("GIT_DIR").stdin(Stdio::null());
    let asked = git.output().ok().filter(|it| it.status.success()).map(|it| path_of(it.stdout.trim_ascii()).to_owned());
    let named = asked.or_else(|| {
        let files = [local, home.join(".gitconfig"), directory.join("config"), "/etc/gitconfig".into()];
        let value = files.iter().find_map(|file| setting(file, "excludesfile"))?;
        Some(value.strip_prefix("~/").map_or_else(|| PathBuf::from(&value), |rest| home.join(rest)))
    });
    named.map_or_else(|| directory.join("ignore"), |path| top.join(path))
}

/// The last value of a key in a file of Git's configuration, in whichever section.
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
    let damaged = || Error::Invalid(format!("{} is not an index of Git that this program can read", file.display()));
    let mut rest = Bytes(&index[..index.len().saturating_sub(hash_len)]);
    let mut paths = rest.entries(hash_len).ok_or_else(damaged)?;
    // A split index has most entries in a shared one, and says which of these are deleted.
    if let Some((hash, deleted)) = rest.link(hash_len).filter(|_| file.ends_with("index")) {
        let shared = read_index(directory, &directory.join(format!("sharedindex.{hash}")), hash_len)?;
        paths.extend(shared.into_iter().zip(0..).filter(|(_, at)| !deleted(*at)).map(|(path, _)| path));
    }
    Ok(paths)
}

/// What is left of an index. Numbers are big-endian.
struct Bytes<'a>(&'a [u8]);

impl<'a> Bytes<'a> {
    fn take(&mut self, len: usize) -> Option<&'a [u8]> {
        self.0.split_off(..len)
    }

    fn number(&mut self, len: usize) -> Option<u64> {
        Some(self.take(len)?.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
    }

    fn entries(&mut self, hash_len: usize) -> Option<Vec<PathBuf>> {
        let version =
            self.take(4).filter(|magic| magic == b"DIRC").and(self.number(4)).filter(|it| (2..=4).contains(it))?;
        let mut paths = Vec::new();
        let mut path = Vec::new();
        for _ in 0..self.number(4)? {
            let start = self.0.len();
            self.take(STAT_LEN + hash_len)?;
            if self.number(2)? & HAS_MORE_FLAGS != 0 {
                self.take(2)?;
            }
            // Version 4 has only what differs from the path before, and no padding.
            let dropped = if version == 4 { self.varint()? } else { path.len() };
            path.truncate(path.len().checked_sub(dropped)?);
            path.extend(self.take(self.0.iter().position(|byte| *byte == 0)?)?);
            self.take(if version == 4 { 1 } else { 8 - (start - self.0.len()) % 8 })?;
            paths.push(path_of(&path).to_owned());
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

    /// The hash of the shared index, and whether its entry at a position is deleted.
    fn link(&mut self, hash_len: usize) -> Option<(String, impl Fn(u64) -> bool)> {
        let mut link = loop {
            let name = self.take(4)?;
            let len = self.number(4)?;
            let content = Bytes(self.take(len as usize)?);
            if name == b"link" {
                break content;
            }
        };
        let hash = link.take(hash_len)?.iter().fold(String::new(), |hex, byte| hex + &format!("{byte:02x}"));
        // An EWAH bitmap: each marker has a run of equal words, and the number of plain ones that follow it.
        let mut runs = Vec::new();
        let mut end = 0;
        let words = link.take(4).and_then(|_| link.number(4)).unwrap_or(0);
        let mut words = Bytes(link.take(words as usize * 8)?);
        while let Some(marker) = words.number(8) {
            end += marker >> 1 & 0xffff_ffff;
            runs.push((end, 0_u64.wrapping_sub(marker & 1)));
            for _ in 0..marker >> 33 {
                end += 1;
                runs.push((end, words.number(8)?));
            }
        }
        let word =
            move |number: u64| runs.get(runs.partition_point(|(end, _)| *end <= number)).map_or(0, |(_, word)| *word);
        Some((hash, move |at: u64| word(at / 64) >> (at % 64) & 1 == 1))
    }
}

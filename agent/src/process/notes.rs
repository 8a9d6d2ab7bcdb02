//! Reads what a job writes for the cluster: values for later jobs, its progress, and why it declines its worker. All
//! are files in the job's private directory, which only the job creates. So a job that writes nothing costs nothing.
//!
//! A value is either delivered unchanged, or rejected, which fails the job. Secrets in these files never leave the
//! agent.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Read as _},
    path::Path,
};

use crate::{
    host::{job_dir::JobDir, shortage::is_exhausted},
    log::mask::Mask,
};

/// The file with values for later jobs: a line `name=value` for each. Its path is in `HODEI_VALUES`.
pub const VALUES_FILE: &str = ".hodei-values";
/// The file in which the job reports its progress. Its path is in `HODEI_PROGRESS`.
pub const PROGRESS_FILE: &str = ".hodei-progress";
/// The file in which a job explains why it cannot run on this worker. Its path is in `HODEI_DECLINE`.
pub const DECLINE_FILE: &str = ".hodei-decline";

/// The maximum total size of a job's values, in bytes. The cluster rejects more.
pub const MAX_VALUES_BYTES: usize = 2_000;
/// The size limit of the file with values, in bytes. A job may write the same name many times.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// A value's name is truncated to this many bytes in error messages.
const MAX_NAME_BYTES: usize = 64;
/// The maximum length of a progress message, in bytes.
const MAX_PROGRESS_BYTES: usize = 128;
const MAX_DECLINE_BYTES: usize = 1_000;

/// What a job has written for the cluster when it ends.
#[derive(Debug, Default)]
pub struct Values {
    pub accepted: BTreeMap<String, String>,
    pub refusal: Option<String>,
    /// Why the job declines its worker.
    pub decline: Option<String>,
}

impl Values {
    /// Reads the values. A later line replaces an earlier one with the same name. `mask` has the job's secrets; it is
    /// `None` if the job had secrets that are no longer known.
    ///
    /// # Errors
    /// The agent is short of a resource. Any other problem is the job's, and is recorded in `refusal`.
    pub fn read(private: &Path, mask: Option<&Mask>) -> io::Result<Self> {
        let mut values = Self::default();
        match decline(private, mask) {
            Err(error) if is_exhausted(&error) => return Err(error),
            decline => values.decline = decline.ok(),
        }

        let text = read_tail(private, VALUES_FILE, MAX_FILE_BYTES).and_then(|(bytes, is_whole)| {
            if !is_whole {
                return Err(io::Error::other("it is larger than 1 MiB"));
            }
            String::from_utf8(bytes).map_err(|_| io::Error::other("it is not UTF-8"))
        });

        match (text, mask) {
            (Ok(text), Some(mask)) => values.parse(&text, mask),
            (Ok(text), None) if text.trim().is_empty() => {}
            (Ok(_), None) => values.refuse("it could not be checked for secrets after a restart of the agent".into()),
            (Err(error), _) if error.kind() == io::ErrorKind::NotFound => {}
            (Err(error), _) if is_exhausted(&error) => return Err(error),
            (Err(error), _) => values.refuse(error.to_string()),
        }
        Ok(values)
    }

    /// Parses `name=value` lines into `accepted`. The first invalid line or oversized value is recorded in `refusal`.
    fn parse(&mut self, text: &str, mask: &Mask) {
        let mut latest_values = BTreeMap::new();
        for (number, line) in (1..).zip(text.lines()).filter(|(_, line)| !line.trim().is_empty()) {
            if mask.matches(line.as_bytes()) {
                // The name may be part of the secret, so the message has only the line number.
                self.refuse(format!("line {number} contains a secret"));
            } else if let Some((name, value)) = line.split_once('=') {
                latest_values.insert(name.trim(), value);
            } else {
                self.refuse(format!("line {number} is not name=value"));
            }
        }

        let mut total_bytes = 0;
        for (name, value) in latest_values {
            let len = name.len() + "=".len() + value.len() + "\n".len();
            if total_bytes + len <= MAX_VALUES_BYTES {
                total_bytes += len;
                self.accepted.insert(name.to_owned(), value.to_owned());
            } else {
                let name = &name[..name.floor_char_boundary(MAX_NAME_BYTES)];
                self.refuse(format!("the value {name:?} exceeds the limit of 2,000 bytes for all values"));
            }
        }
    }

    fn refuse(&mut self, reason: String) {
        self.refusal.get_or_insert(reason);
    }

    /// Whether no value was rejected.
    pub fn are_accepted(&self) -> bool {
        self.refusal.is_none()
    }
}

/// The job's reason for declining its worker, truncated and with secrets masked.
fn decline(private: &Path, mask: Option<&Mask>) -> io::Result<String> {
    let (mut bytes, is_whole) = read_tail(private, DECLINE_FILE, MAX_FILE_BYTES)?;
    match mask.filter(|_| is_whole) {
        Some(mask) => mask.apply(&mut bytes),
        None => bytes.clear(),
    }

    let text = String::from_utf8_lossy(&bytes).trim().replace(char::is_control, " ");
    let text = if text.is_empty() { "the job has declined its worker" } else { &text };
    Ok(text[..text.floor_char_boundary(MAX_DECLINE_BYTES)].to_owned())
}

/// The last line that a job wrote about its progress, with its secrets masked.
pub fn progress(private: &Path, mask: &Mask) -> Option<String> {
    let (mut bytes, is_whole) = read_tail(private, PROGRESS_FILE, 4 << 10).ok()?;
    mask.apply(&mut bytes);
    let text = String::from_utf8_lossy(&bytes);
    // Skip a truncated first line: it may start with the tail of a secret, which the mask would not match.
    let line = text.lines().skip(usize::from(!is_whole)).filter(|line| !line.trim().is_empty()).last()?;
    let line: String = line.trim().chars().filter(|char| !char.is_control()).collect();
    Some(line[..line.floor_char_boundary(MAX_PROGRESS_BYTES)].to_owned())
}

/// Reads at most `max_bytes` bytes from the end of a file. Also returns whether that is the whole file.
fn read_tail(private: &Path, name: &str, max_bytes: u64) -> io::Result<(Vec<u8>, bool)> {
    // Most jobs write no such file, and finding that out takes no file descriptor.
    fs::symlink_metadata(private.join(name))?;

    let file = JobDir::open(private)?.file(name)?;
    let mut bytes = Vec::new();
    let from = file.metadata()?.len().saturating_sub(max_bytes);
    io::Seek::seek(&mut &file, io::SeekFrom::Start(from))?;
    file.take(max_bytes).read_to_end(&mut bytes)?;
    Ok((bytes, from == 0))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::log::mask;

    fn mask() -> Mask {
        mask::read(&mask::write(mask::patterns(["hunter2"])).unwrap()).unwrap()
    }

    #[test]
    fn the_progress_is_the_last_line_without_secrets() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(progress(dir.path(), &mask()), None);
        fs::write(dir.path().join(PROGRESS_FILE), "1/9 reading\n2/9 \x07writing hunter2\n\n").unwrap();
        assert_eq!(progress(dir.path(), &mask()).unwrap(), "2/9 writing *******");
    }

    #[test]
    fn files_of_others_are_not_read() {
        let dir = tempfile::tempdir().unwrap();
        let secret = dir.path().join("secret");
        fs::write(&secret, "key=secret\n").unwrap();
        symlink(&secret, dir.path().join(VALUES_FILE)).unwrap();
        assert!(Values::read(dir.path(), Some(&mask())).unwrap().accepted.is_empty());
        fs::remove_file(dir.path().join(VALUES_FILE)).unwrap();
        fs::hard_link(&secret, dir.path().join(VALUES_FILE)).unwrap();
        assert!(Values::read(dir.path(), Some(&mask())).unwrap().accepted.is_empty());
    }
}

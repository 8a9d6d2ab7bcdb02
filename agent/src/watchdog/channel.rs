//! The socket between the watchdog and a job's process, with one JSON object on each line. The manual has the protocol
//! (`docs/reference/jobs.md`).

use std::{
    collections::BTreeMap,
    io::{self, Read as _, Write as _},
    net::Shutdown,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::net::UnixStream,
    },
    sync::Arc,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};

use super::launch::Launch;
use crate::{host::pipe::readable_bytes, process::spawn::Image};

const MAX_LINE_BYTES: usize = 4 << 10;
const MAX_KEPT_PROCESSES: usize = 64;
const MAX_KEPT_FILES: usize = 64;

pub struct Channel {
    ours: UnixStream,
    /// The job's end of the socket. The watchdog keeps it open to check whether a warm process has read the message
    /// that announces its next attempt.
    pub theirs: Arc<OwnedFd>,
    received: Vec<u8>,
}

/// A line from the process.
pub enum Line {
    /// The process has finished its setup.
    Ready,
    Answer(Answer),
}

/// A warm process's message that it has finished an attempt.
pub struct Answer {
    pub exit_code: u8,
    /// Whether the process can be reused even though this attempt failed.
    pub stay: bool,
    /// The pids of helper processes that may stay alive with the main process.
    pub keep: Vec<i32>,
    /// The entries of the working directory that belong to the process.
    pub keep_files: Vec<String>,
    /// Whether the process can take its next task file through the socket.
    pub takes_task_file: bool,
    /// The content of the job's output file.
    pub output_base64: Option<Box<str>>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RawLine {
    ready: bool,
    attempt: Option<String>,
    exit_code: Option<u8>,
    stay: bool,
    keep: Vec<i32>,
    keep_files: Vec<String>,
    takes_task_file: bool,
    output_base64: Option<Box<str>>,
}

#[derive(Serialize)]
struct NextAttempt<'a> {
    attempt: &'a str,
    variables: BTreeMap<&'a str, &'a str>,
    directory: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    task_file_base64: Option<&'a str>,
}

impl Channel {
    pub fn open() -> io::Result<Self> {
        let (ours, theirs) = UnixStream::pair()?;
        ours.set_nonblocking(true)?;
        Ok(Self { ours, theirs: Arc::new(theirs.into()), received: Vec::new() })
    }

    /// Does a single read, so that a job that keeps writing cannot starve the watchdog's timer.
    pub fn receive(&mut self) {
        let mut buffer = [0; 2 * MAX_LINE_BYTES];
        let len = self.ours.read(&mut buffer).unwrap_or(0);
        self.received.extend_from_slice(&buffer[..len]);
    }

    /// Parses the next received line. An answer must name `attempt`. The error describes a protocol violation for the
    /// job's owner.
    pub fn next_line(&mut self, attempt: Option<&str>) -> Result<Option<Line>, &'static str> {
        let end = memchr::memchr(b'\n', &self.received);
        if end.unwrap_or(self.received.len()) > MAX_LINE_BYTES {
            return Err("a line of more than 4 KiB");
        }

        let Some(end) = end else { return Ok(None) };
        let line = serde_json::from_slice(&self.received[..end]).unwrap_or_default();
        self.received.drain(..=end);

        match line {
            RawLine { ready: true, exit_code: None, .. } => Ok(Some(Line::Ready)),
            RawLine { keep, .. } if keep.len() > MAX_KEPT_PROCESSES => Err("more than 64 pids in `keep`"),
            RawLine { keep_files, .. } if keep_files.len() > MAX_KEPT_FILES => {
                Err("more than 64 names in `keep_files`")
            }
            RawLine { keep_files, .. } if !keep_files.iter().all(|name| is_file_name(name)) => {
                Err("a path instead of a file name in `keep_files`")
            }
            RawLine { output_base64: Some(output), .. } if STANDARD.decode(&*output).is_err() => {
                Err("an `output_base64` that is not Base64")
            }
            RawLine { attempt: Some(ref name), exit_code: Some(exit_code), .. } if Some(&**name) == attempt => {
                let RawLine { stay, keep, keep_files, takes_task_file, output_base64, .. } = line;
                Ok(Some(Line::Answer(Answer { exit_code, stay, keep, keep_files, takes_task_file, output_base64 })))
            }
            RawLine { exit_code: Some(_), .. } => Err("an answer that does not name its attempt"),
            RawLine { .. } => Err("a line that is not JSON with `ready`, or with an `exit_code` from 0 to 255"),
        }
    }

    /// Whether neither side has unread data.
    pub fn is_quiet(&mut self) -> bool {
        self.receive();
        self.received.is_empty() && !self.has_unread_attempt()
    }

    pub fn has_unread_attempt(&self) -> bool {
        readable_bytes(&self.theirs) > 0
    }

    /// Sends the next attempt, with the variables that have changed. Fails if the line does not fit into the socket.
    pub fn send(&mut self, attempt: &str, previous: &Image, launch: &Launch) -> io::Result<()> {
        let image = &launch.image;
        let changed = image.environment.iter().filter(|variable| !previous.environment.contains(variable));
        let variables = changed.filter_map(|variable| variable.to_str().ok()?.split_once('=')).collect();
        let directory = image.directory.to_str().map_err(io::Error::other)?;

        let task_file_base64 = launch.task_file_base64.as_deref();
        let mut line = serde_json::to_vec(&NextAttempt { attempt, variables, directory, task_file_base64 })?;
        line.push(b'\n');
        self.ours.write_all(&line)
    }

    /// Sends EOF to the process.
    pub fn close(&self) {
        // This cannot fail: the watchdog holds both ends, so the socket is connected.
        let _ = self.ours.shutdown(Shutdown::Write);
    }
}

fn is_file_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !name.contains('/')
}

impl AsFd for Channel {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.ours.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_json_from_a_warm_process_is_stable() {
        let json = r#"{"ready":true, "attempt":"a", "exit_code":3, "stay":true, "keep":[7], "keep_files":["f"]}"#;
        let line: RawLine = serde_json::from_str(json).unwrap();

        assert!(line.ready && line.stay);
        assert_eq!(line.attempt.as_deref(), Some("a"));
        assert_eq!(line.exit_code, Some(3));
        assert_eq!(line.keep, [7]);
        assert_eq!(line.keep_files, ["f"]);
    }

    #[test]
    fn the_json_to_a_warm_process_is_stable() {
        let next =
            NextAttempt { attempt: "a", variables: [("A", "b")].into(), directory: "/d", task_file_base64: None };
        assert_eq!(serde_json::to_string(&next).unwrap(), r#"{"attempt":"a","variables":{"A":"b"},"directory":"/d"}"#);
    }
}

//! Tells the agent's helpers inside a job that its timeout has changed, through a file in the private directory. The
//! file only informs: the watchdog enforces the timeout, so a job gains nothing by changing the file.

use std::{fs, io, path::Path, time::Duration};

use crate::host::job_dir::JobDir;

/// Holds the timeout in milliseconds, or 0 for none. Exists only after an update.
const NAME: &str = ".hodei-timeout";

pub fn write(private: &Path, timeout: Option<Duration>) -> io::Result<()> {
    let text = timeout.unwrap_or_default().as_millis().to_string();
    JobDir::open(private)?.replace(NAME, text.as_bytes())
}

/// The current timeout of a job that started with `initial`. Only for processes that run as the job's user.
pub fn read(private: &Path, initial: Option<Duration>) -> Option<Duration> {
    match fs::read_to_string(private.join(NAME)).ok().and_then(|text| text.parse().ok()) {
        None => initial,
        Some(0) => None,
        Some(ms) => Some(Duration::from_millis(ms)),
    }
}

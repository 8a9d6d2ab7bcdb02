//! Tells the agent's helpers inside a job that its timeout has changed, through a file in the private directory. The
//! file only informs: the watchdog enforces the timeout, so a job gains nothing by changing the file.

use std::{fs, io, path::Path, time::Duration};

use crate::host::job_dir::JobDir;

/// Holds the timeout in milliseconds, or 0 for none. Exists only after an update.
const NAME: &str = ".hodei-timeout";
/// Holds the milliseconds for which the job was frozen. Exists only after a thaw.
const FROZEN_NAME: &str = ".hodei-frozen";

pub fn write(private: &Path, timeout: Option<Duration>) -> io::Result<()> {
    let text = timeout.unwrap_or_default().as_millis().to_string();
    JobDir::open(private)?.replace(NAME, text.as_bytes())
}

pub fn write_frozen(private: &Path, frozen_for: Duration) -> io::Result<()> {
    JobDir::open(private)?.replace(FROZEN_NAME, frozen_for.as_millis().to_string().as_bytes())
}

/// How long after its start a job times out, if it started with the timeout `initial`. Only for processes that run as
/// the job's user.
pub fn read(private: &Path, initial: Option<Duration>) -> Option<Duration> {
    let duration = |name| fs::read_to_string(private.join(name)).ok()?.parse().ok().map(Duration::from_millis);
    let timeout = duration(NAME).or(initial).filter(|timeout| !timeout.is_zero())?;
    Some(timeout + duration(FROZEN_NAME).unwrap_or_default())
}

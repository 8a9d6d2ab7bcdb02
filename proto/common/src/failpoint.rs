//! Named sites at which a test can crash the process, and named bugs and settings that a test can switch on.
//!
//! They exist only with the feature `failpoints`. Binaries that are built together with the cluster tests have it, and
//! no released program does. Without it, [`failpoint!`] does nothing and [`armed!`] is `false`.
//!
//! The environment variable `FAILPOINTS` arms them, in the notation of the crate `fail`. `wal::before-fsync=return`
//! crashes the process when it first reaches that site, and `wal::before-fsync=9*off->return` on the tenth time.
//! `FAILPOINTS_FILE` names a file that arms more of them while the process runs. Their counts start when the process
//! reads the file.
//!
//! [`failpoint!`]: crate::failpoint!
//! [`armed!`]: crate::armed!

#![cfg_attr(
    feature = "failpoints",
    allow(
        clippy::disallowed_methods,
        clippy::disallowed_types,
        reason = "failpoints let tests control the core from outside"
    )
)]

#[cfg(feature = "failpoints")]
use std::{
    env, fs, io,
    io::Write as _,
    mem,
    path::PathBuf,
    process,
    sync::{Mutex, OnceLock, PoisonError},
    time::SystemTime,
};

/// Environment variable with the name of a file to which a failpoint appends its name and the pid before it crashes the
/// process.
#[cfg(feature = "failpoints")]
const CRASH_LOG_VARIABLE: &str = "FAILPOINTS_ENDED";
/// Environment variable with the name of the file that arms more failpoints.
#[cfg(feature = "failpoints")]
const CONTROL_FILE_VARIABLE: &str = "FAILPOINTS_FILE";
/// Environment variables to pass on to child processes if their environment is cleared.
#[cfg(feature = "failpoints")]
pub const VARIABLES: &[&str] = &["FAILPOINTS", CONTROL_FILE_VARIABLE, CRASH_LOG_VARIABLE];
/// Environment variables to pass on to child processes if their environment is cleared.
#[cfg(not(feature = "failpoints"))]
pub const VARIABLES: &[&str] = &[];

/// Crashes the process here, like `kill -9`, if a test has armed this site.
#[cfg(feature = "failpoints")]
#[macro_export]
macro_rules! failpoint {
    ($name:literal) => {
        $crate::failpoint::pass($name)
    };
}

/// Crashes the process here, like `kill -9`, if a test has armed this site.
#[cfg(not(feature = "failpoints"))]
#[macro_export]
macro_rules! failpoint {
    ($name:literal) => {};
}

/// Whether a test has switched on this defect (`bug::`) or setting (`tune::`).
#[cfg(feature = "failpoints")]
#[macro_export]
macro_rules! armed {
    ($name:literal) => {
        $crate::failpoint::is_armed($name)
    };
}

/// Whether a test has switched on this defect (`bug::`) or setting (`tune::`).
#[cfg(not(feature = "failpoints"))]
#[macro_export]
macro_rules! armed {
    ($name:literal) => {
        false
    };
}

/// Aborts the process if this failpoint fires. It first logs the site to stderr, and to the file that
/// `FAILPOINTS_ENDED` names.
#[cfg(feature = "failpoints")]
pub fn pass(site: &str) {
    if !is_armed(site) {
        return;
    }

    if let Some(file) = env::var_os(CRASH_LOG_VARIABLE)
        && let Ok(mut file) = fs::OpenOptions::new().append(true).create(true).open(file)
    {
        let _ = writeln!(file, "{site} {}", process::id());
    }
    // Do not use `eprintln`: it panics if stderr is closed.
    let _ = writeln!(io::stderr(), "failpoint {site}: the process ends here");
    process::abort();
}

/// Whether this failpoint fires now. Each call counts as one hit.
#[cfg(feature = "failpoints")]
pub fn is_armed(name: &str) -> bool {
    static CONTROL_FILE: OnceLock<Option<ControlFile>> = OnceLock::new();
    let control_file = CONTROL_FILE.get_or_init(|| {
        // Never drop the scenario: that would disarm everything.
        mem::forget(fail::FailScenario::setup());
        env::var_os(CONTROL_FILE_VARIABLE)
            .map(|path| ControlFile { path: path.into(), last_modified: Mutex::new(None) })
    });

    if let Some(control_file) = control_file {
        control_file.reload();
    }
    fail::eval(name, |_| ()).is_some()
}

/// The file that arms and disarms failpoints while the process runs.
#[cfg(feature = "failpoints")]
struct ControlFile {
    path: PathBuf,
    /// Modification time of the file when it was last read.
    last_modified: Mutex<Option<SystemTime>>,
}

#[cfg(feature = "failpoints")]
impl ControlFile {
    fn reload(&self) {
        let modified = fs::metadata(&self.path).and_then(|metadata| metadata.modified()).ok();
        let mut last_modified = self.last_modified.lock().unwrap_or_else(PoisonError::into_inner);
        if *last_modified == modified {
            return;
        }
        *last_modified = modified;

        for line in fs::read_to_string(&self.path).unwrap_or_default().lines() {
            if let Some((name, actions)) = line.split_once('=')
                && let Err(error) = fail::cfg(name, actions)
            {
                let _ = writeln!(io::stderr(), "{}: {error}", self.path.display());
            }
        }
    }
}

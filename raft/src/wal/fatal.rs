//! Aborts the process when its disk fails: at once, without destructors, and with one line that gives the reason.

use std::{
    fmt,
    io::{self, Write},
    sync::atomic::{AtomicBool, Ordering},
};

/// Code of a failed fsync.
pub const SYNC_FAILED: &str = "HODEI-STORAGE-001";
/// Code of any other failed operation on the log's files.
pub const WRITE_FAILED: &str = "HODEI-STORAGE-002";
/// Code of a panic in a storage thread.
pub const THREAD_PANICKED: &str = "HODEI-STORAGE-003";

/// A failed operation on the log's files. Nothing may be acknowledged after it.
#[derive(Debug)]
pub struct Failure {
    pub code: &'static str,
    pub what: String,
    pub source: io::Error,
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} {}: {}; exiting immediately, nothing unconfirmed was acknowledged",
            self.code, self.what, self.source
        )
    }
}

impl std::error::Error for Failure {}

impl Failure {
    pub(crate) fn sync(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self { code: SYNC_FAILED, what, source }
    }

    pub(crate) fn write(what: impl Into<String>) -> impl FnOnce(io::Error) -> Self {
        let what = what.into();
        move |source| Self { code: WRITE_FAILED, what, source }
    }
}

/// Prints one line to stderr and aborts the process. If several threads fail at once, only the first one prints, and
/// the others block.
pub fn abort(failure: &Failure) -> ! {
    static IS_ABORTING: AtomicBool = AtomicBool::new(false);
    while IS_ABORTING.swap(true, Ordering::AcqRel) {
        std::thread::park();
    }

    // Do not use `eprintln`: it panics if stderr is closed.
    let _ = writeln!(io::stderr(), "{failure}");
    std::process::abort()
}

/// Aborts the process if the thread that owns this guard panics. Without the log's threads, a node would look alive but
/// write nothing.
pub(crate) struct PanicGuard(pub(crate) &'static str);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let what = format!("the {} thread panicked", self.0);
            abort(&Failure { code: THREAD_PANICKED, what, source: io::Error::other("broken invariant") });
        }
    }
}

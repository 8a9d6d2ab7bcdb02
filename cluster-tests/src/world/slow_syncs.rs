//! Delays the syncs of nodes with a preloaded library, for the fault `slow_syncs`.

use std::{fs, path::Path, process::Command};

/// A library that delays each sync by as many microseconds as the file `$SYNC_DELAY` has bytes.
const SLOW_SYNCS: &str = r#"
#include <stdlib.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <unistd.h>

static int delayed(long call, int fd) {
    struct stat order;
    if (stat(getenv("SYNC_DELAY"), &order) == 0) usleep(order.st_size);
    return syscall(call, fd);
}
int fsync(int fd) { return delayed(SYS_fsync, fd); }
int fdatasync(int fd) { return delayed(SYS_fdatasync, fd); }
"#;
pub(crate) const SYNC_DELAY_FILE: &str = "sync-delay";

/// The environment for nodes whose syncs `slow_syncs` delays.
///
/// # Panics
/// If there is no C compiler.
pub(super) fn with_slow_syncs(dir: &Path) -> Vec<(String, String)> {
    let [source, library, delay] =
        ["syncs.c", "syncs.so", SYNC_DELAY_FILE].map(|name| dir.join(name).display().to_string());
    fs::write(&source, SLOW_SYNCS).expect("a file can be written");
    let built = Command::new("cc").args(["-shared", "-fPIC", "-o", &library, &source]).status();
    assert!(built.is_ok_and(|status| status.success()), "cc cannot build {source}");
    vec![("LD_PRELOAD".to_owned(), library), ("SYNC_DELAY".to_owned(), delay)]
}

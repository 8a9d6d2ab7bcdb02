//! Gives each node a wall clock of its own, with the library libfaketime.

use std::{
    fs,
    path::{Path, PathBuf},
};

/// The path of libfaketime, which shifts the time that a process sees.
const FAKETIME: &str = "/usr/lib/x86_64-linux-gnu/faketime/libfaketime.so.1";

/// Checks whether the library is installed.
pub(crate) fn ready() -> Result<(), String> {
    match Path::new(FAKETIME).exists() {
        true => Ok(()),
        false => Err(format!("{FAKETIME} is missing: install the package libfaketime")),
    }
}

/// The environment for a process that reads its clock offset from this file, which may change at any time.
pub(crate) fn faked(clock: &Path) -> Vec<(String, String)> {
    let clock = clock.display().to_string();
    environment(&[("FAKETIME_TIMESTAMP_FILE", &clock), ("FAKETIME_NO_CACHE", "1")])
}

/// The environment for a process whose clock has a fixed offset. This is faster than a file, which the process reads
/// whenever it needs the time.
pub(crate) fn ahead(seconds: i64) -> Vec<(String, String)> {
    environment(&[("FAKETIME", &format!("{seconds:+}"))])
}

fn environment(time: &[(&str, &str)]) -> Vec<(String, String)> {
    let always = [("LD_PRELOAD", FAKETIME), ("FAKETIME_DONT_FAKE_MONOTONIC", "1"), ("DONT_FAKE_MONOTONIC", "1")];
    always.iter().chain(time).map(|&(name, value)| (name.to_owned(), value.to_owned())).collect()
}

/// The file with a node's clock. It is not on the node's disk, because that disk may fail.
pub(crate) fn of(dir: &Path, node: usize) -> PathBuf {
    dir.join(format!("node{}.clock", node + 1))
}

/// Sets a clock some seconds ahead. The file is replaced in one step, because a process may read it at any time.
pub(crate) fn set(clock: &Path, ahead: i64) {
    let new = clock.with_extension("new");
    fs::write(&new, format!("{ahead:+}")).expect("the file of a clock can be written");
    fs::rename(&new, clock).expect("the file of a clock can be replaced");
}

//! Finds the product's binaries.

use std::{
    collections::BTreeSet,
    env, fs,
    path::PathBuf,
    sync::{Mutex, PoisonError},
};

use hodei_test_support::programs;

/// The path of the binary `name`: in `HODEI_BIN_DIR` if that is set, otherwise where cargo puts
/// the workspace's binaries.
///
/// # Panics
/// If the binary is missing. The message says how to build it.
pub fn locate(name: &str) -> PathBuf {
    find(name).unwrap_or_else(|why| panic!("{why}"))
}

/// Like [`locate`], but returns an error.
///
/// # Errors
/// If the binary is missing. The text says how to build it.
pub fn find(name: &str) -> Result<PathBuf, String> {
    let dir = env::var_os("HODEI_BIN_DIR").map_or_else(programs::directory, PathBuf::from);
    let path = dir.join(name);
    if path.is_file() { Ok(path) } else { Err(format!("{} is missing: {BUILD_HINT}", path.display())) }
}

const BUILD_HINT: &str = "run `cargo build --workspace --bins`, or set HODEI_BIN_DIR";

/// The path of the binary `name`, which must have been built with failpoints.
///
/// # Panics
/// If the binary is missing or has no failpoints. The message says how to build it.
pub fn with_failpoints(name: &str) -> PathBuf {
    find_with_failpoints(name).unwrap_or_else(|why| panic!("{why}"))
}

/// Like [`with_failpoints`], but returns an error.
///
/// # Errors
/// If the binary is missing or has no failpoints. The text says how to build it.
pub fn find_with_failpoints(name: &str) -> Result<PathBuf, String> {
    static CHECKED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());
    let path = find(name)?;
    let mut checked = CHECKED.lock().unwrap_or_else(PoisonError::into_inner);
    if !checked.contains(&path) {
        let binary = fs::read(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        // Only binaries with failpoints contain the name of this variable.
        if memchr::memmem::find(&binary, b"FAILPOINTS_FILE").is_none() {
            return Err(format!("{} has no failpoints: {BUILD_HINT}", path.display()));
        }
        checked.insert(path.clone());
    }
    Ok(path)
}

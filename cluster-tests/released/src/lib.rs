//! What each release offered, and the check that this build still offers it.
//!
//! Each release has a folder here, named after its commit:
//!
//! ```text
//! hodei-node.txt, hodei-agent.txt    commands and flags ([`commands`])
//! hodei-node.uses, hodei-agent.uses  command lines that use each flag that takes a value
//! wire.binpb                         the descriptor set of the .proto files ([`wire`])
//! golden/                            bytes of log entries, rows and messages between nodes
//! one.tar.gz, three.tar.gz           data directories of one node and of three, and what that release answered about them
//! snapshot.tar.gz, backup.tar.gz     the same data as snapshots and as a backup: from 0.8.0 on, and of the first release that had each
//! ```
//!
//! Protocol and commands are described as text, one fact a line. A later build may add lines but not lose any.
//! `cluster-tests/released/keep.sh` adds the folder of a new release. Existing folders never change.

pub mod commands;
pub mod wire;

use std::{collections::BTreeSet, env, fs, path::PathBuf};

/// The environment variable that names the folder of a new release. While it is set, tests write to that folder what
/// they compare otherwise.
const KEEP: &str = "HODEI_KEEP_RELEASE";

/// The folders of all releases.
///
/// # Panics
/// If there is none.
pub fn releases() -> Vec<PathBuf> {
    let entries = fs::read_dir(env!("CARGO_MANIFEST_DIR")).expect("this crate's directory can be read");
    let folders = entries.flatten().map(|entry| entry.path()).filter(|path| path.join("wire.binpb").exists());
    let mut folders: Vec<_> = folders.collect();
    folders.sort();
    assert!(!folders.is_empty(), "no release is stored in {}", env!("CARGO_MANIFEST_DIR"));
    folders
}

/// The folder of a new release, if one is being made.
pub fn kept_folder() -> Option<PathBuf> {
    env::var_os(KEEP).map(PathBuf::from)
}

/// Compares what this build offers with the file `name` of each release.
///
/// # Panics
/// If a release offered more.
pub fn require(name: &str, now: &str) {
    if let Some(folder) = kept_folder() {
        fs::write(folder.join(name), now).expect("the folder of the new release is writable");
        return;
    }
    for release in releases() {
        let file = release.join(name);
        let released = fs::read_to_string(&file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let lost = lost(&released, now);
        assert!(lost.is_empty(), "{} offered this, and this build does not:\n{}", file.display(), lost.join("\n"));
    }
}

/// The lines of `released` that `now` does not have.
pub fn lost<'a>(released: &'a str, now: &str) -> Vec<&'a str> {
    let now: BTreeSet<_> = now.lines().collect();
    released.lines().filter(|line| !now.contains(line)).collect()
}

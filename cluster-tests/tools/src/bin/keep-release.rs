//! Stores data directories, snapshots and a backup of a release; `cluster-tests/released/keep.sh` calls it.
//!
//! The release is that of the binaries beside this one, or of those in `HODEI_BIN_DIR`.

use std::{env, path::Path, process::ExitCode};

use cluster_tests::{netns::Net, release};

/// `snapshot` is made from `three`, and `backup` from `one`.
const ARCHIVES: [&str; 4] = ["one", "three", "snapshot", "backup"];

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let arguments: Vec<_> = env::args().skip(1).collect();
    let is_known = |name: &String| ARCHIVES.contains(&name.as_str());
    let Some((folder, names)) = arguments.split_first().filter(|(_, names)| names.iter().all(is_known)) else {
        eprintln!("usage: keep-release FOLDER [{}]…", ARCHIVES.join("|"));
        return ExitCode::from(2);
    };
    let folder = Path::new(folder);
    let is_wanted = |archive: &&str| names.is_empty() || names.iter().any(|name| name == archive);

    // Workers of a pool reach their node at 127.0.0.1, where another cluster of this machine may listen.
    let _network = Net::new();
    for archive in ARCHIVES.into_iter().filter(is_wanted) {
        match archive {
            "one" => release::keep(1, archive, folder).await,
            "three" => release::keep(3, archive, folder).await,
            "snapshot" => release::keep_snapshot(folder).await,
            _ => release::keep_backup(folder).await,
        }
    }
    ExitCode::SUCCESS
}

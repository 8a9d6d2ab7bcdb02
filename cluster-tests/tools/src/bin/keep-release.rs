//! Stores data directories of a release; `cluster-tests/released/keep.sh` calls it.
//!
//! The release is that of the binaries beside this one, or of those in `HODEI_BIN_DIR`.

use std::{path::PathBuf, process::ExitCode};

use cluster_tests::{netns::Net, release};

#[tokio::main(flavor = "current_thread")]
async fn main() -> ExitCode {
    let Some(folder) = std::env::args_os().nth(1).map(PathBuf::from) else {
        eprintln!("usage: keep-release FOLDER");
        return ExitCode::from(2);
    };
    // Workers of a pool reach their node at 127.0.0.1, where another cluster of this machine may listen.
    let _network = Net::new();
    release::keep(1, "one", &folder).await;
    release::keep(3, "three", &folder).await;
    ExitCode::SUCCESS
}

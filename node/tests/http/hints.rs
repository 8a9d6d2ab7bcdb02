//! An error suggests the command that was meant, if only the cluster can tell which one that is.

use std::process::Command;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_and_a_pipeline_that_are_mistaken_for_each_other_are_pointed_out() {
    let Started { secure, node, root, .. } = start();
    let home = tempfile::tempdir().unwrap();
    let cli = |line: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_hodei-node"));
        command.env("HOME", home.path()).env("HODEI_IDENTITY", root.path().join("admin"));
        command.args(["--server", &secure.to_string(), "--request-timeout", "60s"]);
        command.args(line.split(' ')).output().unwrap()
    };
    for line in ["pipeline create release", "job submit --name train -- true"] {
        assert!(cli(line).status.success(), "{line}");
    }

    for (line, ending) in [
        ("job get release", "that is a pipeline: use `hodei-node pipeline`, or --pipeline if the command has it"),
        ("pipeline get train", "that is a job: use `hodei-node job`"),
        ("job get other", "no job \"other\""),
        ("pipeline get other", "no pipeline \"other\""),
    ] {
        let output = cli(line);
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && message.trim_end().ends_with(ending), "{line}: {message}");
    }
    node.abort();
}

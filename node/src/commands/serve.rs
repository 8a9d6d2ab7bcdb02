//! Runs the node, as the last step of `init`, `join` and `run`.

use std::{future, process};

use hodei_cli::{exit::CommandResult, output};
pub use hodei_server::startup::opened::{Listen, Node};
use hodei_server::{
    data_dir::Identity,
    startup::{
        app::{self, Ready},
        disk_space,
    },
};
use tokio::signal::unix::{SignalKind, signal};

/// Runs the node. With `prepare_only`, only reports that its data directory is prepared.
pub async fn run_unless_prepare_only(
    node: Node,
    identity: Identity,
    prepare_only: bool,
    ready: Ready,
) -> CommandResult {
    if prepare_only {
        output::note(format_args!(
            "node {} of cluster {} is prepared in {}",
            identity.node_id,
            identity.cluster_id,
            node.dir.path().display()
        ));
        return Ok(0);
    }
    run(node, identity, ready).await
}

/// Waits for free disk space, and then runs the node until a signal stops it.
pub async fn run(node: Node, identity: Identity, ready: Ready) -> CommandResult {
    tokio::select! {
        () = disk_space::wait(node.dir.path()) => {}
        () = sigterm_as_pid_1() => return Ok(0),
    }
    app::serve(node, identity, ready, hodei_http::router).await
}

/// Resolves on SIGTERM if this process is PID 1, as in a container, because the kernel ignores unhandled signals for
/// PID 1. Otherwise it never resolves, and the signal's default action terminates the process.
pub async fn sigterm_as_pid_1() {
    if process::id() == 1
        && let Ok(mut terminate) = signal(SignalKind::terminate())
    {
        terminate.recv().await;
    } else {
        future::pending::<()>().await;
    }
}

//! The common end of `init`, `join` and `run`: serving.

use hodei_cli::{exit::CommandResult, output};
pub use hodei_server::startup::opened::{Listen, Node};
use hodei_server::{
    data_dir::Identity,
    startup::app::{self, Ready},
};

/// Serves until a signal comes. With `prepare_only`, returns at once.
pub async fn or_stop(node: Node, identity: Identity, prepare_only: bool, ready: Ready) -> CommandResult {
    if prepare_only {
        output::note(format_args!(
            "node {} of cluster {} is prepared in {}",
            identity.node_id,
            identity.cluster_id,
            node.dir.path().display()
        ));
        return Ok(0);
    }
    app::serve(node, identity, ready, hodei_http::router).await
}

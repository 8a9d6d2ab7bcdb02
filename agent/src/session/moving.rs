//! Moves the session to another node if its gateway has too many workers.
//!
//! The agent connects to the new node while it serves the old stream, so it loses nothing if it cannot reach that node.
//! The old stream stays open until the new one has replaced it, so the cluster never sees the worker disconnected.
//! Terminals and transfers of files have connections of their own, and stay where they are.

use std::{future::pending, sync::Arc};

use hodei_proto::v1::{NodeMessage, WorkerMessage, node_message::Kind};
use tokio::{sync::mpsc, time::timeout};
use tonic::{Streaming, transport::Channel};
use tracing::Instrument as _;

use super::{LARGE_CLUSTER_ATTACH_TIMEOUT, Session};
use crate::link::Dial;

impl<D: Dial> Session<D> {
    /// Connects to the first of these nodes that answers, and makes it the current node. Never returns if the agent
    /// cannot move to any of them.
    pub(super) async fn move_to(&self, addresses: Vec<String>) -> Channel {
        for address in addresses {
            match self.dial(&address).await {
                Ok(channel) if self.may_move() && self.servers.lock().move_to(&address) => return channel,
                Ok(_) => {}
                Err(error) => tracing::info!(address, %error, "cannot move to this node"),
            }
        }
        pending().await
    }

    fn may_move(&self) -> bool {
        !self.shared.roster.is_draining() && self.has_long_leases()
    }

    /// Keeps the old stream to `server` open until that node closes it. Only requests for terminals are still handled,
    /// because the new node repeats all other orders.
    pub(super) fn leave(
        &self,
        server: String,
        open: mpsc::Sender<WorkerMessage>,
        mut incoming: Streaming<NodeMessage>,
    ) {
        let dialer = Arc::clone(&self.dialer);
        let shared = Arc::clone(&self.shared);

        let reading = async move {
            let _open = open;
            while let Ok(Some(message)) = incoming.message().await {
                if let Some(Kind::OpenTerminal(order)) = message.kind {
                    shared.open_terminal(Arc::clone(&dialer), server.clone(), order);
                }
            }
        };
        self.shared.tasks.spawn(timeout(LARGE_CLUSTER_ATTACH_TIMEOUT, reading).in_current_span());
    }
}

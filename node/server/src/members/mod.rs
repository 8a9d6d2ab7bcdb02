//! The other nodes: membership, their addresses, detection of cloned nodes, and the finalization of upgrades.

pub mod membership;
pub mod peers;
pub mod reach;
pub mod twin;
pub mod upgrade;

use std::time::Duration;

use hodei_raft::Dialer;
use hodei_state::ids::NodeId;
use tonic::transport::Channel;

use self::peers::Peers;

/// Channels to the other members, and their health.
pub trait Members: Dialer {
    /// A channel for large transfers, which must not hold up Raft.
    fn bulk_channel(&self, node: NodeId) -> Option<Channel>;
    /// A channel with a dedicated connection. Unread streams would exhaust the HTTP/2 window of a shared connection.
    fn dedicated_channel(&self, node: NodeId) -> Option<Channel>;
    /// The time since the last contact with a member.
    fn silent_for(&self, node: NodeId) -> Duration;
    /// The time since a member was last seen [healthy](Peers::is_healthy).
    fn unhealthy_for(&self, node: NodeId) -> Duration;
}

impl Members for Peers {
    fn bulk_channel(&self, node: NodeId) -> Option<Channel> {
        self.bulk_channel_to(node)
    }

    fn dedicated_channel(&self, node: NodeId) -> Option<Channel> {
        self.dedicated_channel_to(node)
    }

    fn silent_for(&self, node: NodeId) -> Duration {
        self.silent_since(node).elapsed()
    }

    fn unhealthy_for(&self, node: NodeId) -> Duration {
        self.last_healthy(node).elapsed()
    }
}

//! The second copy of each log, so that output survives the loss of a node.
//!
//! ```text
//! gateway ─ LogFile ─ send ══ CopyLogs ══► receive ─ LogFile ─ partner
//!                       ◄── how far it is written, and its checksum ──
//! ```
//!
//! Each node has a **partner**: the next member by id ([`partner`]), or a substitute while that member is full or
//! unhealthy ([`working_partner`]). The gateway of an attempt sends its file to its partner ([`send`]), and lets the
//! agent forget the attempt only when both copies match (`Attempt::acknowledgement` in the gateway). If the partner
//! leaves entries unconfirmed for ten seconds, the gateway stops waiting for it.
//!
//! Small logs are sent after the gateway's sync, and confirmed after the partner's. So all small logs of one sync
//! interval share one write to the connection in each direction.
//!
//! [`repair`] fills the remaining gaps and replaces the copies of a lost node: each node fetches the logs that it
//! should have. The state does not record second copies, so readers ask the recorded holders first, then all others.

pub mod receive;
pub mod repair;
pub mod send;

use std::time::Duration;

use hodei_state::{
    State,
    ids::{Millis, NodeId},
};
use tokio::time::Instant;

use crate::hub::Hub;

/// A member that was silent for this long gets no more copies, and other members take over its share.
pub const MEMBER_SILENCE_TIMEOUT: Duration = Duration::from_secs(600);
/// New copies go to another member if the partner is unhealthy for this long. The delay avoids resending all running
/// logs after a brief hiccup.
pub const PARTNER_FAILOVER_DELAY: Duration = Duration::from_secs(3);

/// The node that keeps the second copies of node `of`: the next member by id, wrapping around, that `skips` does not
/// exclude.
pub fn partner(state: &State, of: NodeId, skips: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    partners(state, of).find(|id| !skips(*id))
}

/// The node to send copies to now. Prefers healthy members, then those whose last rejection of a copy is oldest, then
/// partner order. Skips members that have been silent for too long.
pub fn working_partner(hub: &Hub, state: &State, refused_at: impl Fn(NodeId) -> Option<Instant>) -> Option<NodeId> {
    let upstream = hub.upstream();
    partners(state, hub.node())
        .filter(|&node| upstream.silent_for(node) <= MEMBER_SILENCE_TIMEOUT)
        .min_by_key(|&node| (upstream.unhealthy_for(node) > PARTNER_FAILOVER_DELAY, refused_at(node)))
}

/// All other members, in the order in which they become the partner of `of`.
pub fn partners(state: &State, of: NodeId) -> impl Iterator<Item = NodeId> {
    let members = || state.members().filter(|member| member.removed_at.is_none()).map(|member| member.id);
    members().filter(move |id| *id > of).chain(members().filter(move |id| *id < of))
}

/// The nodes that should have the log of an ended attempt, if `last` is its last holder.
pub fn expected_holders(state: &State, last: NodeId, is_gone: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
    let is_there = state.is_member(last) && !is_gone(last);
    let first = if is_there { Some(last) } else { partner(state, last, &is_gone) };
    let second = first.and_then(|first| partner(state, first, |node| is_gone(node) || node == last));
    first.into_iter().chain(second).collect()
}

/// When a member last joined or was removed, which may have changed where copies belong.
pub fn members_changed_at(state: &State) -> Millis {
    state.members().map(|member| member.removed_at.unwrap_or(member.joined_at)).max().unwrap_or_default()
}

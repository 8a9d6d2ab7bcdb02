//! The second copy of each log, so that output survives the loss of a node.
//!
//! ```text
//! gateway ─ LogFile ─ send ══ CopyLogs ══► receive ─ LogFile ─ partner
//!                       ◄── how far it is written, and its checksum ──
//! ```
//!
//! Each node has a **partner**: the next member by id ([`partner`]), or while that is full or not healthy a stand-in
//! ([`working_partner`]). The gateway of an attempt sends its own file there
//! ([`send`]), and tells the agent to forget the attempt only when both copies are the same
//! (`Attempt::acknowledgement` in the gateway). Nobody waits long for that: a partner that
//! leaves something unconfirmed for ten seconds is not waited for.
//!
//! Small logs are sent after their sync, and confirmed after the partner's. So all that came in one interval share one write to the
//! connection in each direction.
//!
//! What is missing then, and the logs of a node that is gone, come from [`repair`]: each node looks for logs that it should have
//! and fetches them. The state does not name second copies. Readers ask the holders in the state first, and then all others.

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

/// A member that was silent for so long has no copies made for it, and others take over its part.
pub const MEMBER_SILENCE_TIMEOUT: Duration = Duration::from_secs(600);
/// New copies go elsewhere if a member is not healthy for so long. A moment is not worth sending each running job's log again.
pub const STAND_IN_DELAY: Duration = Duration::from_secs(3);

/// The node that keeps the second copies of `of`: the next member by id, and after the last one the first. Those for which `skips`
/// holds are passed over.
#[must_use]
pub fn partner(state: &State, of: NodeId, skips: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    partners(state, of).find(|id| !skips(*id))
}

/// The node to send copies to now: the first healthy partner, or else the first that is not gone. Within each of these groups, those
/// that have refused copies come last, and take turns.
#[must_use]
pub fn working_partner(hub: &Hub, state: &State, refused_at: impl Fn(NodeId) -> Option<Instant>) -> Option<NodeId> {
    let upstream = hub.upstream();
    partners(state, hub.node())
        .filter(|&node| upstream.silent_for(node) <= MEMBER_SILENCE_TIMEOUT)
        .min_by_key(|&node| (upstream.unhealthy_for(node) > STAND_IN_DELAY, refused_at(node)))
}

/// All other members, in the order in which they become the partner of `of`.
pub fn partners(state: &State, of: NodeId) -> impl Iterator<Item = NodeId> {
    let members = || state.members().filter(|member| member.removed_at.is_none()).map(|member| member.id);
    members().filter(move |id| *id > of).chain(members().filter(move |id| *id < of))
}

/// The nodes that should have the log of an ended attempt, if `last` is its last holder.
#[must_use]
pub fn homes(state: &State, last: NodeId, is_gone: impl Fn(NodeId) -> bool) -> Vec<NodeId> {
    let is_there = state.is_member(last) && !is_gone(last);
    let first = if is_there { Some(last) } else { partner(state, last, &is_gone) };
    let second = first.and_then(|first| partner(state, first, |node| is_gone(node) || node == last));
    first.into_iter().chain(second).collect()
}

/// When a member last joined or was removed. Copies may belong on other nodes since then.
#[must_use]
pub fn members_changed_at(state: &State) -> Millis {
    state.members().map(|member| member.removed_at.unwrap_or(member.joined_at)).max().unwrap_or_default()
}

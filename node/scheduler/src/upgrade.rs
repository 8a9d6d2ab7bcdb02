//! Upgrades that can be undone until they are finalized: what a node does next.
//!
//! A node of a new release keeps advertising the feature level of the cluster, so that every node can return to the
//! previous release. **Finalization** ends that. It has three steps, and each follows from the state and from what the
//! members say in their Hellos:
//!
//! 1. One node begins: every member was heard just now and speaks the new level, and either all of them agree or an
//!    administrator asks for it. The node writes the new level into its data directory, which the previous release
//!    refuses from then on, and says the new level.
//! 2. The Hello is committed, so that all members see it. Each of them writes and says the new level as well. It does
//!    not matter who leads, or whether the first node is still there.
//! 3. Once all members say the new level, the leader raises the level of the cluster.
//!
//! A member that is off or old keeps step 1 from happening. If it disappears later, step 3 waits for it.
//!
//! ```text
//!            node 1   node 2   node 3   cluster
//! upgraded   says 1   says 1   says 1   1        every node may return to the previous release
//! step 1     says 2   says 1   says 1   1        node 1 may not
//! step 2     says 2   says 2   says 2   1        no node may
//! step 3     says 2   says 2   says 2   2        commands of level 2 are proposed
//! ```

use std::collections::BTreeMap;

use hodei_state::{State, ids::NodeId};

/// What a node says about upgrades in its Hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Upgraded {
    /// The highest feature level that its build reads and writes.
    pub speaks: u32,
    /// How long until it agrees that finalization begins by itself; `None`: never.
    pub agrees_in_ms: Option<u64>,
}

/// The members that were heard just now, the node itself included.
pub type Heard = BTreeMap<NodeId, Upgraded>;

/// An upgrade that is not finalized.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Pending {
    /// The feature level of the cluster after finalization.
    pub level: u32,
    /// A member says that level already: finalization has begun, and goes on by itself.
    pub begun: bool,
    /// Members that finalization waits for because they were not heard just now.
    pub off: Vec<NodeId>,
    /// Members that finalization waits for because they run an older release.
    pub old: Vec<NodeId>,
    /// Members that let finalization begin only if an administrator asks for it.
    pub never: Vec<NodeId>,
    /// How long until all members agree, if none of them is in a list above.
    pub due_in_ms: Option<u64>,
}

/// What a node does next about its feature level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Step {
    /// Nothing: no member speaks a higher level than the cluster.
    Rest,
    /// Nothing now.
    Wait(Pending),
    /// Write this level into the data directory, then say it.
    Say(u32),
    /// Every member says this level: if this node leads, it raises the level of the cluster.
    Raise(u32),
}

/// The upgrade that is not finalized yet, if there is one. `says` is the feature level that this node says.
#[must_use]
pub fn pending(state: &State, says: u32, heard: &Heard) -> Option<Pending> {
    let speaks = heard.values().map(|member| member.speaks).max()?;
    let level = speaks.max(highest(state));
    if state.cluster().is_none() || level <= state.feature_level() {
        return None;
    }
    // The Hello with this node's new level may not be committed yet.
    let begun = highest(state).max(says) == level;
    let mut pending = Pending { level, begun, off: vec![], old: vec![], never: vec![], due_in_ms: Some(0) };
    for member in present(state).filter(|member| member.feature_level < level) {
        match heard.get(&member.id) {
            None => pending.off.push(member.id),
            Some(upgraded) if upgraded.speaks < level => pending.old.push(member.id),
            Some(Upgraded { agrees_in_ms: None, .. }) => pending.never.push(member.id),
            Some(Upgraded { agrees_in_ms: Some(ms), .. }) => {
                pending.due_in_ms = pending.due_in_ms.map(|due| due.max(*ms));
            }
        }
    }
    if ![&pending.off, &pending.old, &pending.never].iter().all(|nodes| nodes.is_empty()) {
        pending.due_in_ms = None;
    }
    Some(pending)
}

/// The next step of the node `me`, which says the feature level `says`. `asked`: an administrator wants finalization to
/// begin now.
#[must_use]
pub fn next(state: &State, me: NodeId, says: u32, heard: &Heard, asked: bool) -> Step {
    let own = heard.get(&me).map_or(says, |own| own.speaks);
    let highest = highest(state);
    if says < highest && highest <= own {
        return Step::Say(highest);
    }
    let lowest = present(state).map(|member| member.feature_level).min().unwrap_or(0);
    if lowest > state.feature_level() {
        return Step::Raise(lowest);
    }
    let Some(pending) = pending(state, says, heard) else { return Step::Rest };
    let ready = pending.off.is_empty() && pending.old.is_empty();
    let agreed = asked || pending.due_in_ms == Some(0);
    if ready && agreed && says < pending.level { Step::Say(pending.level) } else { Step::Wait(pending) }
}

/// The highest level that the cluster has or that a member says.
fn highest(state: &State) -> u32 {
    present(state).map(|member| member.feature_level).fold(state.feature_level(), u32::max)
}

fn present(state: &State) -> impl Iterator<Item = &hodei_state::registry::Member> {
    state.members().filter(|member| member.removed_at.is_none())
}

//! Decides a node's next step in an upgrade. An upgrade can be rolled back until it is finalized.
//!
//! A node of a new release keeps advertising the feature level of the cluster, so that every node can return to the
//! previous release. **Finalization** ends that. It has three steps, and each follows from the state and from what the
//! members advertise in their Hellos:
//!
//! 1. One node begins, once every member is reachable and supports the new level, and either all of them agree or an
//!    administrator requests it. Only an administrator begins if users would lose something. The node writes the new level into its data directory, which the previous release
//!    rejects from then on, and advertises the new level.
//! 2. That Hello is committed, so all members see it. Each of them writes and advertises the new level too. It does not
//!    matter which node leads, or whether the first node is still up.
//! 3. Once all members advertise the new level, the leader raises the level of the cluster.
//!
//! A member that is offline or runs an older release blocks step 1. If a member goes offline later, step 3 waits for
//! it. The advertised levels change as follows:
//!
//! ```text
//!            node 1   node 2   node 3   cluster
//! upgraded   1        1        1        1        every node may return to the previous release
//! step 1     2        1        1        1        node 1 may not
//! step 2     2        2        2        1        no node may
//! step 3     2        2        2        2        commands of level 2 are proposed
//! ```

use std::collections::BTreeMap;

use hodei_state::{State, access::CONFINEMENT_LEVEL, ids::NodeId, tenancy::ConfinementLosses};

/// The upgrade status in a node's Hello.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MemberUpgrade {
    /// The highest feature level that its build reads and writes.
    pub supported_level: u32,
    /// The time until the node agrees to automatic finalization, or `None` if it never does.
    pub agrees_in_ms: Option<u64>,
}

/// The status of each reachable member, including this node.
pub type ReachableMembers = BTreeMap<NodeId, MemberUpgrade>;

/// An upgrade that is not finalized.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UnfinalizedUpgrade {
    /// The feature level of the cluster after finalization.
    pub level: u32,
    /// Whether a member already advertises the new level. If so, finalization continues automatically.
    pub begun: bool,
    /// Members that finalization waits for because they are unreachable.
    pub unreachable: Vec<NodeId>,
    /// Members that finalization waits for because they run an older release.
    pub outdated: Vec<NodeId>,
    /// Members that let finalization begin only if an administrator asks for it.
    pub manual_only: Vec<NodeId>,
    /// What finalization would take from users. If there is anything, it begins only if an administrator asks for it.
    pub losses: ConfinementLosses,
    /// The time until finalization begins by itself, or `None` if a member or a loss prevents that.
    pub due_in_ms: Option<u64>,
}

/// What a node does next about its feature level.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum UpgradeStep {
    /// Do nothing: no member supports a higher level than the cluster uses.
    Idle,
    /// Wait until the upgrade can proceed.
    Wait(UnfinalizedUpgrade),
    /// Write this level into the data directory, then advertise it.
    Advertise(u32),
    /// Raise the cluster to this level if this node leads. Every member advertises it.
    Raise(u32),
}

/// The upgrade that is not finalized yet, if there is one. `advertised` is this node's feature level.
pub fn pending(state: &State, advertised: u32, reachable: &ReachableMembers) -> Option<UnfinalizedUpgrade> {
    let supported = reachable.values().map(|member| member.supported_level).max()?;
    let level = supported.max(highest_level(state));
    if state.cluster().is_none() || level <= state.feature_level() {
        return None;
    }

    // Include `advertised`, because the state shows this node's new level only once its Hello is committed.
    let begun = highest_level(state).max(advertised) == level;
    let mut pending = UnfinalizedUpgrade {
        level,
        begun,
        unreachable: vec![],
        outdated: vec![],
        manual_only: vec![],
        losses: if level >= CONFINEMENT_LEVEL { state.confinement_losses() } else { ConfinementLosses::default() },
        due_in_ms: Some(0),
    };
    for member in current_members(state).filter(|member| member.feature_level < level) {
        match reachable.get(&member.id) {
            None => pending.unreachable.push(member.id),
            Some(status) if status.supported_level < level => pending.outdated.push(member.id),
            Some(MemberUpgrade { agrees_in_ms: None, .. }) => pending.manual_only.push(member.id),
            Some(MemberUpgrade { agrees_in_ms: Some(ms), .. }) => {
                pending.due_in_ms = pending.due_in_ms.map(|due| due.max(*ms));
            }
        }
    }

    let is_blocked =
        [&pending.unreachable, &pending.outdated, &pending.manual_only].iter().any(|nodes| !nodes.is_empty());
    if is_blocked || pending.losses != ConfinementLosses::default() {
        pending.due_in_ms = None;
    }
    Some(pending)
}

/// The next step of the node `node`, whose feature level is `advertised`. `is_requested` means that an administrator
/// has asked to finalize now.
pub fn next(
    state: &State,
    node: NodeId,
    advertised: u32,
    reachable: &ReachableMembers,
    is_requested: bool,
) -> UpgradeStep {
    // Step 2 of the module's documentation: if another member advertises a higher level, advertise it too.
    let supported = reachable.get(&node).map_or(advertised, |own| own.supported_level);
    let highest_level = highest_level(state);
    if advertised < highest_level && highest_level <= supported {
        return UpgradeStep::Advertise(highest_level);
    }

    // Step 3: if all members advertise a higher level, raise the cluster to it.
    let lowest = current_members(state).map(|member| member.feature_level).min().unwrap_or(0);
    if lowest > state.feature_level() {
        return UpgradeStep::Raise(lowest);
    }

    // Step 1: be the first to advertise the new level, if all members are ready.
    let Some(pending) = pending(state, advertised, reachable) else { return UpgradeStep::Idle };
    let ready = pending.unreachable.is_empty() && pending.outdated.is_empty();
    let agreed = is_requested || pending.due_in_ms == Some(0);
    if ready && agreed && advertised < pending.level {
        UpgradeStep::Advertise(pending.level)
    } else {
        UpgradeStep::Wait(pending)
    }
}

/// The highest level that the cluster uses or a member advertises.
fn highest_level(state: &State) -> u32 {
    current_members(state).map(|member| member.feature_level).fold(state.feature_level(), u32::max)
}

fn current_members(state: &State) -> impl Iterator<Item = &hodei_state::registry::Member> {
    state.members().filter(|member| member.removed_at.is_none())
}

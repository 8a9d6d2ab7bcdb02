//! The kinds of fault. Where the runs of real processes have the same kind, it has the same name.

use std::ops::RangeInclusive;

const BRIEF_MS: RangeInclusive<u64> = 1_000..=8_000;
/// A duration that is longer than the seven seconds after which attempts count as lost.
const OUTLASTS_LEASES_MS: RangeInclusive<u64> = 8_000..=11_000;
/// A duration that is longer than the minute for which nodes wait for the rest of a log, or keep an unreferenced
/// bundle.
const OUTLASTS_UPLOAD_TIMEOUTS_MS: RangeInclusive<u64> = 62_000..=70_000;
/// A duration that is longer than the deadline of L4, by which a majority must schedule jobs without the dead nodes.
const LONG_MS: RangeInclusive<u64> = 13_000..=16_000;

#[derive(Debug)]
pub struct Kind {
    pub name: &'static str,
    pub target: Target,
    pub action: Action,
    pub lasts_ms: RangeInclusive<u64>,
    /// How often this kind is chosen, relative to the others.
    pub weight: u32,
    /// Whether no other fault may overlap with this one, so that checkers can attribute its effect.
    pub is_alone: bool,
}

impl Kind {
    /// Whether this kind erases a node's disk.
    pub fn erases(&self) -> bool {
        matches!(self.action, Action::Replace | Action::Reinstall)
    }

    pub fn needs_five_nodes(&self) -> bool {
        matches!(self.action, Action::Ring | Action::Bridge)
    }
}

/// The machines that a fault affects and reserves.
#[derive(Clone, Copy, Debug)]
pub enum Target {
    Leader,
    Follower,
    AnyNode,
    LeaderAndFollower,
    TwoFollowers,
    /// So many followers that the leader has no majority.
    MostFollowers,
    /// The largest minority that includes the leader.
    Minority,
    Majority,
    AllNodes,
    Agent,
    /// The leader and an agent: one that is connected to the leader, if there is one.
    LeaderAndAgent,
    FollowerAndAgent,
    /// The fault reserves no machine, so other faults may affect any machine meanwhile.
    Nobody,
}

/// What a fault does to its targets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Kill,
    /// Like `Kill`, but for so long that the other nodes must schedule jobs meanwhile (L4).
    KillForLong,
    /// Like `Kill`, but peers get no reset: their connections just fall silent.
    Vanish,
    Stop,
    Transfer,
    /// Cuts the targets off from the other nodes.
    Isolate,
    /// Cuts only what the targets send to the other nodes.
    Mute,
    /// Cuts only what the targets receive from the other nodes.
    Deafen,
    /// Cuts the targets off from each other.
    Separate,
    /// Repeatedly drops the first target's messages to the second, and then resets their connections.
    LoseAnswers,
    /// Each of five nodes reaches only its two neighbours.
    Ring,
    /// Splits five nodes into two pairs that cannot reach each other. The fifth node reaches both pairs.
    Bridge,
    Delay,
    SlowDisk,
    /// Steps the clock of each target by its own random amount, and back at the end.
    StepClock,
    /// Steps all clocks by the same amount, and never back.
    CorrectClocks,
    /// An operator removes the node, and it joins again with an empty disk.
    Replace,
    /// The node joins again with an empty disk, without having been removed.
    Reinstall,
    ArchiveDown,
}

const fn kind(name: &'static str, target: Target, action: Action) -> Kind {
    Kind { name, target, action, lasts_ms: BRIEF_MS, weight: 2, is_alone: false }
}

const fn alone(name: &'static str, target: Target, action: Action) -> Kind {
    Kind { lasts_ms: LONG_MS, weight: 1, is_alone: true, ..kind(name, target, action) }
}

const fn erasing(name: &'static str, action: Action) -> Kind {
    Kind { lasts_ms: 0..=2_000, weight: 8, ..kind(name, Target::AnyNode, action) }
}

pub static KINDS: &[Kind] = &[
    Kind { weight: 4, ..kind("kill_leader", Target::Leader, Action::Kill) },
    kind("kill_follower", Target::Follower, Action::Kill),
    kind("kill_majority", Target::Majority, Action::Kill),
    kind("kill_all", Target::AllNodes, Action::Kill),
    Kind { weight: 2, ..alone("outage", Target::AllNodes, Action::Kill) },
    Kind { weight: 2, ..alone("outage_of_followers", Target::MostFollowers, Action::Kill) },
    Kind { lasts_ms: 0..=100, ..kind("blink_leader", Target::Leader, Action::Kill) },
    alone("dead_leader", Target::Leader, Action::KillForLong),
    kind("vanished_leader", Target::Leader, Action::Vanish),
    kind("stop_leader", Target::Leader, Action::Stop),
    kind("stop_follower", Target::Follower, Action::Stop),
    Kind { lasts_ms: 1_000..=1_000, ..kind("transfer_leader", Target::Leader, Action::Transfer) },
    Kind { weight: 5, ..kind("isolate_leader", Target::Leader, Action::Isolate) },
    Kind { weight: 6, ..kind("isolate_follower", Target::Follower, Action::Isolate) },
    kind("halves", Target::Minority, Action::Isolate),
    kind("all_cut", Target::AllNodes, Action::Separate),
    kind("leader_and_follower_apart", Target::LeaderAndFollower, Action::Separate),
    Kind { lasts_ms: 5_000..=8_000, weight: 4, ..kind("lost_answers", Target::LeaderAndFollower, Action::LoseAnswers) },
    kind("followers_apart", Target::TwoFollowers, Action::Separate),
    Kind { weight: 8, ..kind("majorities_ring", Target::AllNodes, Action::Ring) },
    Kind { weight: 8, ..kind("bridge", Target::AllNodes, Action::Bridge) },
    Kind {
        lasts_ms: OUTLASTS_UPLOAD_TIMEOUTS_MS,
        weight: 1,
        ..kind("follower_long_away", Target::Follower, Action::Isolate)
    },
    alone("leader_mute", Target::Leader, Action::Mute),
    alone("leader_deaf", Target::Leader, Action::Deafen),
    alone("follower_mute", Target::Follower, Action::Mute),
    alone("follower_deaf", Target::Follower, Action::Deafen),
    Kind { weight: 4, ..kind("delay", Target::Nobody, Action::Delay) },
    Kind { lasts_ms: 5_000..=12_000, weight: 6, ..kind("slow_disk", Target::AnyNode, Action::SlowDisk) },
    kind("slow_disks", Target::AllNodes, Action::SlowDisk),
    kind("clock_of_leader", Target::Leader, Action::StepClock),
    kind("clock_of_follower", Target::Follower, Action::StepClock),
    kind("clocks_apart", Target::AllNodes, Action::StepClock),
    Kind { lasts_ms: 0..=0, weight: 4, ..kind("clocks_corrected", Target::Nobody, Action::CorrectClocks) },
    Kind { lasts_ms: OUTLASTS_LEASES_MS, ..kind("agent_cut", Target::Agent, Action::Isolate) },
    Kind { lasts_ms: OUTLASTS_LEASES_MS, ..kind("agent_mute", Target::Agent, Action::Mute) },
    Kind { lasts_ms: OUTLASTS_LEASES_MS, ..kind("agent_deaf", Target::Agent, Action::Deafen) },
    Kind { lasts_ms: OUTLASTS_LEASES_MS, ..kind("agents_with_minority", Target::LeaderAndAgent, Action::Isolate) },
    Kind { lasts_ms: OUTLASTS_LEASES_MS, ..kind("agents_with_follower", Target::FollowerAndAgent, Action::Isolate) },
    Kind {
        lasts_ms: OUTLASTS_UPLOAD_TIMEOUTS_MS,
        weight: 1,
        ..kind("agent_long_away", Target::Agent, Action::Isolate)
    },
    kind("agent_and_leader_apart", Target::LeaderAndAgent, Action::Separate),
    kind("agent_and_follower_apart", Target::FollowerAndAgent, Action::Separate),
    erasing("wiped_disk", Action::Replace),
    erasing("reinstalled", Action::Reinstall),
    kind("archive_down", Target::Nobody, Action::ArchiveDown),
];

pub fn named(name: &str) -> Result<&'static Kind, String> {
    let names = || KINDS.iter().map(|kind| kind.name).collect::<Vec<_>>().join(", ");
    KINDS.iter().find(|kind| kind.name == name).ok_or_else(|| format!("expected one of {}", names()))
}

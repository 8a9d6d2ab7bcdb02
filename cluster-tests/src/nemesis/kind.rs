//! A kind of fault: its name, what it needs, and the function that begins it.

use std::ops::RangeInclusive;

use rand::rngs::SmallRng;

use super::active::Active;
use crate::world::World;

pub struct Kind {
    /// The name of this kind in histories and plans.
    pub name: &'static str,
    /// The part of the cluster that this kind affects.
    pub class: Class,
    /// The smallest cluster in which this kind works.
    pub nodes: usize,
    /// Whether no other fault may happen at the same time, because its effect is judged by itself.
    pub alone: bool,
    /// The range from which a plan chooses the duration of the fault.
    pub lasts_ms: RangeInclusive<u64>,
    /// Injects the fault. Returns `None` if no suitable target is free.
    pub(super) begin: fn(&mut World, &mut SmallRng) -> Option<Active>,
}

impl std::fmt::Debug for Kind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name)
    }
}

impl Kind {
    /// Whether a node's process may end because of this fault. Nodes must survive all other kinds.
    pub fn ends_nodes(&self) -> bool {
        let survived: &[&str] = match self.class {
            Class::Network | Class::Agents | Class::Clock | Class::Lasting => return false,
            Class::Process => &["pause", "frozen", "transfer"],
            Class::Storage => &["slow_disk", "stuttering_disk", "stalled_disk"],
            Class::Membership | Class::Damage | Class::Points => &[],
        };
        !survived.iter().any(|name| self.name.starts_with(name))
    }
}

/// The fault that wipes a node as soon as `doctor` exits with 0. Random plans leave it out, because `doctor` may never
/// exit with 0 after other faults.
pub const REINSTALL: &str = "reinstall";

/// How long most faults last, in milliseconds.
pub(super) const BRIEF_MS: RangeInclusive<u64> = 5_000..=8_000;

/// The part of the cluster that a fault affects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Class {
    /// The network links between hosts.
    Network,
    /// The processes of nodes.
    Process,
    /// The disks of nodes.
    Storage,
    /// The agents, their jobs and their links.
    Agents,
    /// The wall clocks of nodes.
    Clock,
    /// The members of the cluster, and their addresses.
    Membership,
    /// The files in the data directories of nodes.
    Damage,
    /// Any process, which dies at a failpoint: a named place in its code.
    Points,
    /// All nodes, with a fault that is never healed.
    Lasting,
}

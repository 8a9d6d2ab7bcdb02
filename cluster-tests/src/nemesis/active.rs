//! A fault in progress: what it has reserved, how to undo it, and its records for the history.

use super::undo::Undo;
use crate::{
    history::{Fault, Phase},
    world::World,
};

/// A fault that has begun and is not undone yet.
#[derive(Debug)]
pub struct Active {
    pub(super) fault: Fault,
    /// The nodes that this fault has reserved, by index.
    pub(super) nodes: Vec<usize>,
    /// The agents that this fault has reserved, by index.
    pub(super) agents: Vec<usize>,
    pub(super) undo: Vec<Undo>,
}

impl Active {
    /// The nodes that this fault leaves without a majority.
    pub fn minority(&self) -> &[u64] {
        &self.fault.minority
    }

    /// Records that another kind of fault was caused, because this machine cannot cause the planned one.
    pub(super) fn instead(mut self, kind: &str) -> Self {
        kind.clone_into(&mut self.fault.instead);
        self
    }

    /// The record for the end of the fault.
    pub fn ended(&self) -> Fault {
        Fault { phase: Phase::End, missed: self.has_struck() == Some(false), ..self.fault.clone() }
    }

    /// Whether the event that ends this fault has happened, such as the death of a process at a failpoint. `None` if
    /// the fault simply lasts for its planned time.
    pub fn has_struck(&self) -> Option<bool> {
        self.undo.iter().find_map(|undo| match undo {
            Undo::Disarm { site, before, controls } => Some(controls.iter().any(|at| at.ended_at(site) > *before)),
            Undo::LiftMemoryLimit(group) => Some(group.is_empty()),
            Undo::AbortTask(task) => Some(task.is_finished()),
            _ => None,
        })
    }

    /// The record for the beginning of the fault.
    pub fn begun(&self) -> Fault {
        self.fault.clone()
    }
}

/// A history record for a fault of these nodes. The caller fills in the details.
pub(super) fn fault_record(world: &World, nodes: &[usize]) -> Fault {
    Fault {
        kind: String::new(),
        phase: Phase::Begin,
        nodes: world.ids(nodes),
        workers: Vec::new(),
        minority: Vec::new(),
        effect: crate::history::Effect::Other,
        permanent: false,
        missed: false,
        may_lose: false,
        instead: String::new(),
        detail: String::new(),
    }
}

//! The nemesis: the faults that a run causes in a cluster.
//!
//! [`KINDS`] lists the kinds of fault. [`begin`] starts one, and [`heal`] undoes it. A fault reserves the nodes and
//! agents that it affects, so no other fault affects them at the same time. If none is free, the fault does not begin.
//! Each fault is recorded as a [`Fault`](crate::history::Fault), because the checkers need to know what was done. The
//! functions here do not wait for the effect of a fault. Clients and polls observe that.
//!
//! Each [`Class`] of fault has a module with a table of its kinds. A kind chooses its `targets`, acts on the [`World`],
//! and returns an [`Active`] fault with the steps that `undo` it.

mod active;
mod agents;
mod clock;
mod damage;
mod depose;
mod kind;
mod lasting;
mod membership;
mod network;
mod points;
mod process;
mod storage;
mod targets;
mod undo;

use rand::rngs::SmallRng;

pub use self::{
    active::Active,
    kind::{Class, Kind, REINSTALL},
};
use crate::world::World;

/// The kinds of fault by class.
pub const KINDS: &[&[Kind]] = &[
    network::KINDS,
    process::KINDS,
    storage::KINDS,
    agents::KINDS,
    clock::KINDS,
    membership::KINDS,
    damage::KINDS,
    points::KINDS,
    lasting::KINDS,
];

pub fn kinds() -> impl Iterator<Item = &'static Kind> {
    KINDS.iter().copied().flatten()
}

/// Whether no other fault may happen while this one is active.
pub fn is_alone(active: &Active) -> bool {
    kinds().any(|kind| kind.alone && kind.name == active.fault.kind)
}

/// Begins a fault, and reserves its nodes and agents. Returns `None` if no suitable target is free.
pub fn begin(world: &mut World, kind: &Kind, rng: &mut SmallRng) -> Option<Active> {
    let mut active = (kind.begin)(world, rng)?;
    active.fault.kind = kind.name.to_owned();
    world.reserve(&active.nodes, &active.agents);
    if !active.fault.minority.is_empty() {
        world.context.record_cut(&active.fault.minority);
    }
    Some(active)
}

/// Undoes the steps of a fault in reverse order, and frees its nodes and agents for other faults.
pub fn heal(world: &mut World, mut active: Active) {
    for undo in active.undo.drain(..).rev() {
        undo.apply(world);
    }
    world.unreserve(&active.nodes, &active.agents);
    if !active.fault.minority.is_empty() {
        world.context.record_heal(&active.fault.minority);
    }
}

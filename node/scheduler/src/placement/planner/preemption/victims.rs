//! The running jobs that a plan may preempt.

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet},
};

use hodei_state::{
    State,
    ids::{AttemptRef, Millis, WorkerId},
    index::LiveKey,
};

use super::{holdings::Holdings, rule::Preemptible};
use crate::placement::{
    order::shares::Shares,
    planner::{Context, reserved::Precedence},
};

/// Maximum number of attempts that one plan considers for their low priority, and again for being on reserved workers.
const MAX_VICTIMS: usize = 2_000;

/// A job that may be preempted. A gang is one victim, because preempting a member stops all of them.
pub(crate) struct Victim {
    /// The job's attempt, or that of one member.
    pub(crate) attempt: AttemptRef,
    pub(crate) job: Preemptible,
    pub(crate) holds: Holdings,
    pub(super) machines: u32,
    pub(super) assigned_at: Millis,
}

impl Victim {
    fn of(state: &State, key @ (_, id, number): LiveKey) -> Option<Self> {
        let job = Preemptible::of(state, id)?;
        let attempt = state.attempt(id, number)?;
        let holds = match state.gang_of(id) {
            Some(gang) => Holdings::of(state, state.round(gang).map(|member| (member.worker, member.id.job, number))),
            None => Holdings::of(state, [key]),
        };
        Some(Self { attempt: attempt.id, job, holds, machines: state.machines(id), assigned_at: attempt.assigned_at })
    }

    pub(crate) fn yields_to(&self, waiting: Precedence, shares: Option<&Shares<'_>>) -> bool {
        self.job.yields_to(waiting, shares, &self.holds.on_all_workers())
    }
}

pub(crate) struct Victims {
    /// In the order of preemption: the lowest priority, then single jobs before gangs, then the newest.
    pub(crate) running: Vec<Victim>,
    /// What all of `running` hold together.
    pub(super) total: Holdings,
    /// What the attempts hold that are already being preempted, by this plan or by earlier ones.
    pub(super) stopping: Holdings,
}

impl Victims {
    pub(crate) fn new(cx: Context<'_>) -> Self {
        let state = cx.state;
        let lowest = state.indexes().preemptible.iter().map(|(_, key)| *key).take(MAX_VICTIMS);

        let mut attempt_by_job = BTreeMap::new();
        for key @ (_, job, _) in lowest.chain(on_reserved_workers(cx).take(MAX_VICTIMS)) {
            attempt_by_job.entry(state.gang_of(job).unwrap_or(job)).or_insert(key);
        }

        let mut running: Vec<_> = attempt_by_job.into_values().filter_map(|key| Victim::of(state, key)).collect();
        running
            .sort_by_key(|victim| (victim.job.priority, victim.machines, Reverse(victim.assigned_at), victim.attempt));

        let mut total = Holdings::default();
        for victim in &running {
            total.add(&victim.holds);
        }
        let stopping = Holdings::of(state, state.indexes().preempted.iter().map(|(_, key)| *key));
        Self { running, total, stopping }
    }

    /// Moves the victims at these indexes from `running` to `stopping`. Returns their attempts and what they hold.
    pub(super) fn take(&mut self, indexes: &BTreeSet<usize>) -> (Vec<AttemptRef>, Holdings) {
        let attempts = indexes.iter().map(|index| self.running[*index].attempt).collect();
        let mut holds = Holdings::default();
        for index in indexes.iter().rev() {
            holds.add(&self.running.remove(*index).holds);
        }

        self.total.remove(&holds);
        self.stopping.add(&holds);
        (attempts, holds)
    }
}

/// The preemptible attempts on the workers that the last plan has reserved. A job counts on preempting the fillers
/// there, so it must find them even if the cluster runs more than [`MAX_VICTIMS`] others.
fn on_reserved_workers(Context { state, memory, .. }: Context<'_>) -> impl Iterator<Item = LiveKey> {
    let on_worker = move |worker: WorkerId| {
        let live = state.indexes().live_on(worker).filter(|(_, live)| live.preemptible.is_some() && !live.must_stop());
        live.map(move |(id, _)| (worker, id.job, id.attempt))
    };
    memory.reservations.iter().flat_map(|reservation| reservation.workers.keys().copied()).flat_map(on_worker)
}

//! Preemption: stops running jobs so that a waiting job can start.
//!
//! There is one [`rule`]: a job that cannot start preempts the preemptible jobs of lower priority that would wait
//! behind it. The job may lack a worker, several workers for a gang, a quota of its queue, user or team, or all of
//! these. Nothing is stopped unless the whole job can then start.
//!
//! 1. [`victims`] lists the running jobs that allow preemption, once per plan.
//! 2. [`selection`] chooses which of them to stop, and the workers on which the job will start.
//! 3. The victims are stopped as for a cancel, and may use their grace period. Meanwhile, the job has a guaranteed
//!    reservation ([`super::reserved`]), which [`stopping`] derives from the state, also after an election.

pub(crate) mod holdings;
pub(crate) mod rule;
mod selection;
pub(super) mod stopping;
pub(crate) mod victims;

use std::collections::BTreeMap;

use hodei_state::{
    State,
    command::Command,
    ids::{JobId, WorkerId},
};

use self::{
    rule::{can_await_victims, may_have_victims},
    selection::Selector,
    victims::Victims,
};
use super::{
    Planner, Request,
    reserved::{Precedence, Reservation},
};
use crate::placement::demand::DemandKey;

/// Maximum number of jobs per call for which attempts are preempted.
const MAX_PREEMPTIONS: u32 = 64;

/// The preemptions of one plan.
#[derive(Default)]
pub(super) struct Preemption {
    victims: Option<Victims>,
    /// The number of jobs for which this plan has preempted.
    served: u32,
    /// For each demand that has found no worker, the last job that has tried.
    unplaced: BTreeMap<DemandKey, Precedence>,
    /// The job that has tried last, if a reservation has kept it from preempting. A shorter job might succeed.
    pub(super) held_back: Option<JobId>,
}

impl Preemption {
    pub(super) fn is_possible(&self, state: &State) -> bool {
        self.served < MAX_PREEMPTIONS && !state.indexes().preemptible.is_empty()
    }

    /// Whether any attempt could be preempted for this job.
    pub(super) fn may_serve(&self, state: &State, precedence: Precedence) -> bool {
        self.is_possible(state) && may_have_victims(state, precedence)
    }

    pub(super) fn record_unplaced(&mut self, state: &State, request: &Request<'_>) {
        if self.is_possible(state) {
            self.unplaced.insert(request.key, request.precedence);
        }
    }

    /// Whether a job could preempt attempts that an earlier job with the same demand could not.
    pub(super) fn may_serve_better(&self, state: &State, key: DemandKey, precedence: Precedence) -> bool {
        let is_stronger = |earlier: &Precedence| {
            precedence.priority() > earlier.priority() || (earlier.is_filler && !precedence.is_filler)
        };
        self.unplaced.get(&key).is_some_and(is_stronger) && self.may_serve(state, precedence)
    }
}

impl Planner<'_> {
    /// Preempts other jobs if that lets this job start, and reserves what it needs. Returns whether it has preempted.
    pub(super) fn preempt(&mut self, request: &Request<'_>) -> bool {
        let cx = self.cx;
        let job = request.job;
        if !self.preemption.may_serve(cx.state, request.precedence) || !can_await_victims(cx.state, job) {
            return false;
        }

        self.waitlist.settle(&self.decisions);
        let victims = self.preemption.victims.get_or_insert_with(|| Victims::new(cx));
        let selector = Selector::new(request, victims, &self.fleet, &self.waitlist.reserved, &self.decisions.limits);
        let selection = selector.select(self.order.shares());
        self.preemption.held_back = (selection.is_none() && selector.has_met_reservation()).then_some(job.id);
        let probes = selector.probes();
        self.fleet.probes += probes;
        let Some(selection) = selection else { return false };

        let (attempts, releasing) = victims.take(&selection.victims);
        let commands = attempts.into_iter().map(|attempt| Command::Preempt { attempt, for_job: job.id });
        self.decisions.commands.extend(commands);
        self.preemption.served += 1;

        if let Some(reservation) = Reservation::guaranteed(cx.state, job, &selection.workers, &releasing) {
            self.waitlist.reserved.put_before_later_jobs(reservation);
        }
        true
    }
}

/// Whether attempts are being preempted for a job.
pub(crate) fn preempts_for(state: &State, job: JobId) -> bool {
    let first = (job, (WorkerId(0), JobId(0), 0));
    state.indexes().preempted.range(first..).next().is_some_and(|(for_job, _)| *for_job == job)
}

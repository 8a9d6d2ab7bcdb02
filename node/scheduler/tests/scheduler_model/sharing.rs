//! Shares, quotas, borrowing, fillers and gangs together, with slow stops and elections:
//!
//! - the team's quota holds, apart from what is borrowed,
//! - only a job of lower priority or a borrower is preempted, and no two jobs preempt each other in turn,
//! - nothing is stopped unless the job can then start, and no victim is unnecessary,
//! - the job starts when its victims have stopped, also under a new leader,
//! - fillers delay other jobs only while they stop, and borrowers use the capacity that others cannot use,
//! - every job that fits a worker and its quota succeeds in the end.

use std::panic::catch_unwind;

use hodei_scheduler::Liveness;
use hodei_state::{
    ids::{Mono, WorkerId},
    invariants,
    job::{Attempt, JobState},
    limit::Group,
};

use super::*;

const SUBMISSIONS: usize = 30;
/// The budget that [`Model::submit`] gives each job.
const PREEMPTION_RETRIES: u32 = 3;
/// With ticks of this length, jobs become overdue.
const LONG_TICK_MS: u64 = 2 * 3_600_000;

/// How often each kind of preemption has happened.
type Coverage = BTreeMap<&'static str, u32>;

struct SharedCluster {
    model: Model,
    tick_ms: u64,
    team_quota: u32,
    allows_borrowing: bool,
    /// The jobs whose newest attempt has borrowed.
    borrowers: BTreeSet<JobId>,
    retries_used: BTreeMap<JobId, u32>,
    /// Pairs of a job and its victim.
    history: BTreeSet<(JobId, JobId)>,
    /// The jobs that must start as soon as no attempt is stopping.
    promised: BTreeSet<JobId>,
    coverage: Coverage,
    /// The jobs after each plan, for the message of a failure.
    trace: Vec<String>,
}

impl SharedCluster {
    fn new(seed: u64) -> Self {
        let mut world = World::with_users(Rights::Owners);
        for (id, &gpu) in (1..).zip([&[2, 2][..], &[4, 4], &[2, 4, 4]][seed as usize % 3]) {
            world.add_worker(id, Capacity { slots: 6, gpu, ..Capacity::default() }, true, None);
        }

        let mut model = Model { world, ..Model::new(seed, &[]) };
        if seed % 2 == 1 {
            for name in [format!("team:{TEAM}"), format!("user:{}", ANA.user().unwrap())] {
                let weight = model.roll(3);
                model.put_limit(name, None, Some(weight));
            }
        }

        let mut cluster = Self {
            tick_ms: if seed % 8 < 4 { TICK_INTERVAL_MS } else { LONG_TICK_MS },
            team_quota: 1 + model.roll(3),
            model,
            allows_borrowing: false,
            borrowers: BTreeSet::new(),
            retries_used: BTreeMap::new(),
            history: BTreeSet::new(),
            promised: BTreeSet::new(),
            coverage: Coverage::new(),
            trace: Vec::new(),
        };
        cluster.set_borrowing(seed % 4 < 2);
        cluster
    }

    fn set_borrowing(&mut self, is_allowed: bool) {
        let extensions = Extensions::default()
            .with(PutLimit::RESOURCES, &[(Measure::Gpus, Some(self.team_quota.into()))].into())
            .with(PutLimit::BORROW, &is_allowed);
        let put = PutLimit { name: format!("team:{TEAM}"), running: None, weight: None, extensions };
        self.model.world.apply(ADMIN, Command::PutLimit(Box::new(put)));
        self.allows_borrowing = is_allowed;
        self.promised.clear();
    }

    fn submit(&mut self) {
        let model = &mut self.model;
        let kinds = [(-2, true), (-1, true), (-1, true), (-3, false), (0, false), (0, true), (1, true), (2, false)];
        let (priority, preemptible) = kinds[model.roll(8) as usize - 1];
        let run_ticks = model.roll(if preemptible { 12 } else { 5 });

        let work = Work {
            user: Some([ANA, BOB][model.roll(2) as usize - 1]),
            is_of_team: model.roll(3) > 1,
            queue: QUEUES[0].to_string(),
            gpu: model.roll(2),
            priority,
            preemptible,
            machines: (model.roll(4) == 1).then_some(2),
            run_ticks: Some(run_ticks),
            timeout_ticks: (self.tick_ms == TICK_INTERVAL_MS && model.roll(2) == 1).then_some(2 * run_ticks),
            waiting: 1,
            ..Work::default()
        };
        model.submit(work);
    }

    fn attempt(&self, id: AttemptRef) -> &Attempt {
        self.model.world.state.attempt(id.job, id.attempt).unwrap()
    }

    fn is_preemptible(&self, id: JobId) -> bool {
        self.model.work[&id].preemptible && self.retries_used.get(&id) != Some(&PREEMPTION_RETRIES)
    }

    fn is_filler(&self, id: JobId) -> bool {
        self.model.work[&id].priority < 0 && self.is_preemptible(id)
    }

    fn would_borrow(&self, id: JobId) -> bool {
        self.allows_borrowing && self.model.work[&id].is_of_team && self.is_filler(id)
    }

    fn is_outranked(&self, victim: JobId, by: JobId) -> bool {
        self.model.work[&victim].priority < self.model.work[&by].priority
            || (self.borrowers.contains(&victim) && !self.is_filler(by))
    }

    fn stopping(&self) -> BTreeSet<JobId> {
        let stopping = self.model.running.iter().filter(|(attempt, _)| self.attempt(**attempt).eviction.is_some());
        stopping.map(|(_, (id, _))| *id).collect()
    }

    fn gpus_of(&self, is_counted: impl Fn(JobId, WorkerId) -> bool) -> u32 {
        let running = self.model.running.iter().map(|(attempt, (id, _))| (*id, self.attempt(*attempt).worker));
        running.filter(|(id, worker)| is_counted(*id, *worker)).map(|(id, _)| self.model.work[&id].gpu).sum()
    }

    fn is_charged(&self, id: JobId) -> bool {
        self.model.work[&id].is_of_team && !self.borrowers.contains(&id)
    }

    fn fits_quota_without(&self, id: JobId, is_gone: impl Fn(JobId) -> bool) -> bool {
        let work = &self.model.work[&id];
        let used = self.gpus_of(|other, _| self.is_charged(other) && !is_gone(other));
        !work.is_of_team || self.would_borrow(id) || used + work.all_gpus() <= self.team_quota
    }

    /// Whether a waiting job could start if some of the running jobs were gone.
    fn fits_without(&self, id: JobId, is_gone: impl Fn(JobId) -> bool) -> bool {
        let work = &self.model.work[&id];
        let has_capacity = |worker: &&Worker| {
            self.gpus_of(|other, on| on == worker.id && !is_gone(other)) + work.gpu <= worker.capacity.gpu
        };
        self.model.world.state.workers().filter(has_capacity).count() >= work.workers()
            && self.fits_quota_without(id, &is_gone)
    }

    /// The waiting jobs that would start in an empty cluster.
    fn waiting(&self) -> Vec<JobId> {
        self.model.waiting().map(|(id, _)| id).filter(|id| self.fits_without(*id, |_| true)).collect()
    }

    fn tick(&mut self) {
        if self.model.work.len() < SUBMISSIONS && self.model.roll(2) == 1 {
            self.submit();
        }
        if self.model.roll(40) == 1 {
            self.set_borrowing(!self.allows_borrowing);
        }
        if self.model.roll(8) == 1 {
            self.trace.push("election".to_string());
            let world = &mut self.model.world;
            world.liveness = Liveness::elected(2, &world.state, Mono(world.now));
            *self.coverage.entry("across an election").or_default() += u32::from(!self.promised.is_empty());
            self.schedule();
        }

        self.model.world.now += self.tick_ms;
        self.end_attempts();
        self.schedule();

        self.check_accounts();
        if self.stopping().is_empty() {
            self.check_waiting_jobs();
        }
    }

    /// Ends the attempts whose time is over, and some of those that are preempted.
    fn end_attempts(&mut self) {
        let stopping = self.stopping();
        for (attempt, (id, until)) in self.model.running.clone() {
            if stopping.contains(&id) && self.model.roll(2) == 1 {
                let reason = Reason::Cancelled { by: NODE, reason: String::new(), exit_code: None, signal: Some(15) };
                self.model.end(attempt, reason);
            } else if !stopping.contains(&id) && until <= self.model.world.now {
                self.model.end(attempt, Reason::Exited { code: 0 });
            }
        }

        for id in &stopping - &self.stopping() {
            self.model.work.get_mut(&id).unwrap().waiting = 1;
            *self.retries_used.entry(id).or_default() += u32::from(!self.borrowers.contains(&id));
        }
    }

    fn schedule(&mut self) {
        self.model.world.hear();
        for _ in 0..100 {
            self.trace.push(self.describe());
            self.trace.dedup();
            let plan = self.model.world.plan();
            if plan.commands.is_empty() && plan.wake_at != Some(self.model.world.now().stamp) {
                return;
            }

            let decisions: Vec<_> = plan.jobs().zip(plan.commands.clone()).collect();
            for of_job in decisions.chunk_by(|a, b| a.0 == b.0) {
                self.apply(of_job[0].0, of_job.iter().map(|(_, command)| command.clone()));
            }
        }
        panic!("seed {}: planning does not end", self.model.seed);
    }

    fn apply(&mut self, id: JobId, commands: impl Iterator<Item = Command>) {
        // A job may take what was freed for a later job, or for a filler.
        let priority = |job: JobId| self.model.work[&job].priority;
        let is_overtaken = |other: JobId| {
            (priority(id), other) >= (priority(other), id) || (self.is_filler(other) && !self.is_filler(id))
        };
        self.promised = self.promised.iter().copied().filter(|other| !is_overtaken(*other)).collect();

        let stopping_before = self.stopping();
        for command in commands {
            if let Outcome::Assigned { attempt } = self.model.world.apply(NODE, command) {
                self.start(id, attempt);
            }
        }

        let victims = &self.stopping() - &stopping_before;
        if !victims.is_empty() {
            self.check_preemption(id, &victims);
            self.record_preemption(id, &victims);
        }
    }

    fn start(&mut self, id: JobId, first: AttemptRef) {
        if self.would_borrow(id) {
            self.borrowers.insert(id);
        } else {
            self.borrowers.remove(&id);
        }

        let until = self.model.world.now + self.tick_ms * u64::from(self.model.work[&id].run_ticks.unwrap());
        for attempt in self.model.world.assigned_with(first) {
            let by = SessionRef { worker: self.attempt(attempt).worker, session: SessionId(1) };
            self.model.world.apply(NODE, Command::JobStarted { attempt, by, part: None });
            self.model.running.insert(attempt, (id, until));
        }
        self.model.work.get_mut(&id).unwrap().waiting = 0;
    }

    fn check_preemption(&self, id: JobId, victims: &BTreeSet<JobId>) {
        let stopping = self.stopping();
        self.check(self.fits_without(id, |other| stopping.contains(&other)), id, "preempts, but cannot start");

        // If other jobs wait, a victim may be necessary because the free capacity is reserved.
        let is_alone = self.waiting() == [id] && stopping == *victims;
        for &victim in victims {
            self.check(self.is_preemptible(victim) && self.is_outranked(victim, id), victim, "may not be preempted");

            // A filler that has used up its retries may reclaim from a borrower, but can never be preempted again.
            let is_mutual = self.history.contains(&(victim, id)) && self.is_preemptible(id);
            self.check(!is_mutual, id, "preempts the job that has preempted it");

            let is_necessary = !self.fits_without(id, |other| other != victim && victims.contains(&other));
            self.check(is_necessary || !is_alone, victim, "is stopped needlessly");
        }
    }

    fn record_preemption(&mut self, id: JobId, victims: &BTreeSet<JobId>) {
        self.history.extend(victims.iter().map(|victim| (id, *victim)));
        self.promised.insert(id);

        let kinds = [
            ("for a gang", self.model.work[&id].machines.is_some()),
            ("for a quota", !self.fits_quota_without(id, |_| false)),
            ("under shares", self.model.has_weights),
            ("of a gang", victims.iter().any(|victim| self.model.work[victim].machines.is_some())),
            ("of a borrower", !victims.is_disjoint(&self.borrowers)),
        ];
        for (kind, applies) in kinds {
            *self.coverage.entry(kind).or_default() += u32::from(applies);
        }
    }

    fn check_accounts(&self) {
        let state = &self.model.world.state;
        let seed = self.model.seed;
        let team = Group::of_limit(&format!("team:{TEAM}")).unwrap();
        let charged = self.gpus_of(|id, _| self.is_charged(id));
        let borrowed = self.gpus_of(|id, _| self.borrowers.contains(&id));

        assert!(charged <= self.team_quota, "seed {seed}: the quota is exceeded");
        assert_eq!(state.counted_in(team, Measure::Gpus), u64::from(charged), "seed {seed}");
        assert_eq!(state.borrowed_in(team, Measure::Gpus), u64::from(borrowed), "seed {seed}");
        for (&id, &used) in &self.retries_used {
            self.check(state.job(id).unwrap().retries.preemption == used, id, "has used another number of retries");
        }
    }

    /// A job may wait behind another that cannot start. But one of the waiting jobs must have a reason of its own.
    fn check_waiting_jobs(&self) {
        for &id in &self.promised {
            self.check(self.model.work[&id].waiting == 0, id, "has preempted in vain");
        }

        let (fillers, others): (Vec<_>, Vec<_>) = self.waiting().into_iter().partition(|id| self.is_filler(*id));
        if let Some(&first) = others.iter().find(|id| self.model.work[id].priority >= 0) {
            let is_blocked =
                |id: &JobId| !self.fits_without(*id, |other| self.is_filler(other) && self.is_outranked(other, *id));
            self.check(others.iter().any(is_blocked), first, "waits for fillers");
        }
        if let Some(&first) = fillers.iter().find(|id| self.would_borrow(**id)) {
            let is_blocked = |id: &JobId| !self.fits_without(*id, |_| false);
            self.check(fillers.iter().any(is_blocked), first, "waits beside idle capacity");
        }
    }

    /// The waiting jobs, and the running ones with their workers.
    fn describe(&self) -> String {
        let stopping = self.stopping();
        let mut jobs = Vec::new();
        for (id, work) in &self.model.work {
            let attempts = self.model.running.iter().filter(|(_, (job, _))| job == id);
            let workers: Vec<_> = attempts.map(|(attempt, _)| self.attempt(*attempt).worker.0).collect();
            if workers.is_empty() && (work.waiting == 0 || !self.fits_without(*id, |_| true)) {
                continue;
            }

            let marks = [
                (work.user == Some(ANA), " ana"),
                (work.is_of_team, " team"),
                (self.is_preemptible(*id), " preemptible"),
                (self.borrowers.contains(id), " borrows"),
                (stopping.contains(id), " stops"),
            ];
            let marks: String = marks.iter().filter(|(applies, _)| *applies).map(|(_, mark)| *mark).collect();
            jobs.push(format!("j{} {}x{} p{}{marks} {workers:?}", id.0 >> 64, work.workers(), work.gpu, work.priority));
        }
        format!("quota {}, borrow {}: {}", self.team_quota, self.allows_borrowing, jobs.join("; "))
    }

    fn check(&self, holds: bool, id: JobId, fault: &str) {
        let recent = &self.trace[self.trace.len().saturating_sub(6)..];
        assert!(holds, "seed {}: j{} {fault}\n{}\n{}", self.model.seed, id.0 >> 64, recent.join("\n"), self.describe());
    }

    fn run(mut self) -> Coverage {
        for tick in 0.. {
            self.tick();
            if self.model.work.len() == SUBMISSIONS && self.model.running.is_empty() && self.waiting().is_empty() {
                break;
            }
            assert!(tick < 1_000, "seed {}: {:?} starve", self.model.seed, self.waiting());
            if tick % 16 == 0 {
                let violations = invariants::check(&self.model.world.state);
                assert!(violations.is_empty(), "seed {}: {violations:?}", self.model.seed);
            }
        }

        for (&id, _) in self.model.work.iter().filter(|(_, work)| work.waiting == 0) {
            self.check(self.model.world.state.job(id).unwrap().state == JobState::Succeeded, id, "has not succeeded");
        }
        self.coverage
    }
}

/// `HODEI_SIM_SEEDS` gives more seeds.
#[test]
#[allow(clippy::disallowed_methods, reason = "only the test reads its environment")]
fn shares_quotas_borrowing_and_gangs_keep_the_promises_of_preemption() {
    let mut total = Coverage::new();
    let mut failed_seeds = Vec::new();
    for seed in 0..std::env::var("HODEI_SIM_SEEDS").map_or(crate::sample::of(64), |seeds| seeds.parse().unwrap()) {
        let Ok(coverage) = catch_unwind(|| SharedCluster::new(seed).run()) else {
            failed_seeds.push(seed);
            continue;
        };
        for (kind, count) in coverage {
            *total.entry(kind).or_default() += count;
        }
    }

    assert!(failed_seeds.is_empty(), "these seeds fail: {failed_seeds:?}");
    assert_eq!(total.values().filter(|count| **count > 0).count(), 6, "a kind of preemption is missing: {total:?}");
}

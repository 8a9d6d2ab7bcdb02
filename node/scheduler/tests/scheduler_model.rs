//! A model of the scheduler's promises. Random workers, sizes, limits, weights, priorities, owners and teams run to the end:
//!
//! - no job runs on a worker of another team, and no job of a user on one that does not isolate,
//! - capacity stays idle only for a waiting job that could start on it,
//! - every job that fits a worker starts, although small jobs keep coming,
//! - a job for which attempts were preempted starts as soon as they have ended,
//! - a quota of GPUs holds, and holds back no job without a GPU,
//! - no GPU is given out beyond its whole, and jobs without GPUs leave none idle ([`gpus`]),
//! - no device has two owners, across restarts and renumbering ([`devices`]),
//! - usage approaches the weights,
//! - a gang starts as a whole, on distinct workers and with a port of its own, and neither starves nor deadlocks,
//! - an exclusive job never runs beside another attempt, and starts in the end,
//! - with true timeouts and no estimates, backfill never delays the reserving job ([`backfill`]),
//! - with wrong estimates or no timeouts, no job starves,
//! - preemption keeps its promises under shares, quotas and borrowing together ([`sharing`]),
//! - a broken worker costs few tasks, and one user's failing jobs take no worker from others ([`broken_workers`]),
//! - `explain` never says that a job starts now if the plan leaves it waiting.
//!
//! The checks know nothing of reservations. They see only what was submitted and what runs.

mod array_preemption;
mod backfill;
mod broken_workers;
mod devices;
mod fraction_preemption;
mod gpus;
mod leaving_gpus;
mod sharing;

use std::collections::{BTreeMap, BTreeSet};

use hodei_scheduler::explain::{Subject, explain};
use hodei_state::{
    access::Rights,
    array::{Array, TaskNumbers, TaskSet},
    command::{Command, PutLimit, SubmitJob, SubmitWithOptions},
    extensions::Extensions,
    ids::{AttemptRef, Caller, JobId, SessionId},
    job::{LogEnd, Reason},
    limit::{Measure, QueueOptions},
    outcome::Outcome,
    registry::{Capacity, SessionRef, Worker},
    spec::{Body, JobSpec, Resources, Retry, defaults},
};

use crate::world::{ADMIN, ANA, BOB, NODE, TEAM, World};

const TICK_INTERVAL_MS: u64 = 3_000;
const QUEUES: [&str; 3] = ["ci", "research", "batch"];
const LIMITS: [&str; 2] = ["a", "b"];

/// A submitted job or array.
#[derive(Clone, Debug, Default)]
struct Work {
    /// `None`: the administrator.
    user: Option<Caller>,
    is_of_team: bool,
    queue: String,
    limits: Vec<&'static str>,
    gpu: u32,
    /// The fraction of its one GPU; 0 for whole GPUs.
    gpu_hundredths: u32,
    cpu_millis: u64,
    priority: i32,
    preemptible: bool,
    is_exclusive: bool,
    /// Set for a gang.
    machines: Option<u32>,
    /// Whether it is an array that runs one task at a time.
    is_capped: bool,
    /// `None`: each attempt runs for one to five ticks.
    run_ticks: Option<u32>,
    timeout_ticks: Option<u32>,
    /// The number of tasks that have not started; 1 for a job.
    waiting: u32,
}

impl Work {
    fn workers(&self) -> usize {
        self.machines.unwrap_or(1) as usize
    }

    fn all_gpus(&self) -> u32 {
        self.gpu * self.machines.unwrap_or(1)
    }

    fn fits(&self, capacity: &Capacity) -> bool {
        capacity.slots > 0 && capacity.gpu >= self.gpu
    }

    fn fits_now(&self, worker: &Worker) -> bool {
        self.fits(&worker.free()) && (!self.is_exclusive || worker.used.slots == 0)
    }
}

struct Model {
    world: World,
    seed: u64,
    random: u64,
    has_weights: bool,
    has_gangs: bool,
    has_exclusive_jobs: bool,
    /// Set if there are users and a team.
    rights: Option<Rights>,
    limits: BTreeMap<&'static str, u32>,
    /// How many GPUs the administrator's jobs may have at once.
    quota: u32,
    work: BTreeMap<JobId, Work>,
    /// Live attempts, with their job or array and the time of their end.
    running: BTreeMap<AttemptRef, (JobId, u64)>,
    /// Attempts that are being preempted, with the job that waits for them.
    preempted: BTreeMap<AttemptRef, JobId>,
}

impl Model {
    fn new(seed: u64, gpus: &[u32]) -> Self {
        let world = World::with_workers(gpus.iter().map(|&gpu| Capacity { slots: 6, gpu, ..Capacity::default() }));
        let (limits, work, running, preempted) = Default::default();
        Self {
            world,
            seed,
            random: seed,
            has_weights: false,
            has_gangs: false,
            has_exclusive_jobs: false,
            rights: None,
            quota: u32::MAX,
            limits,
            work,
            running,
            preempted,
        }
    }

    /// Worker 1 isolates jobs, and worker 2 is the team's.
    fn with_users(seed: u64, gpus: &[u32], rights: Rights) -> Self {
        let mut world = World::with_users(rights);
        for (id, &gpu) in (1..).zip(gpus) {
            world.add_worker(id, Capacity { slots: 6, gpu, ..Capacity::default() }, id == 1, (id == 2).then_some(TEAM));
        }
        Self { world, rights: Some(rights), ..Self::new(seed, &[]) }
    }

    fn may_run(&self, work: &Work, worker: &Worker) -> bool {
        match (self.rights, worker.id.0) {
            (None, _) | (_, 1) => true,
            (_, 2) => work.is_of_team,
            _ => work.user.is_none(),
        }
    }

    /// A random number from 1 to `sides`.
    fn roll(&mut self, sides: u32) -> u32 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        u32::try_from(self.random >> 33).unwrap() % sides + 1
    }

    fn put_limit(&mut self, name: String, running: Option<u32>, weight: Option<u32>) {
        self.has_weights |= weight.is_some();
        let put = PutLimit { name, running: running.map(Some), weight, extensions: Extensions::default() };
        self.world.apply(ADMIN, Command::PutLimit(Box::new(put)));
    }

    fn with_quota(mut self, gpus: u32) -> Self {
        let extensions = Extensions::default().with(PutLimit::RESOURCES, &[(Measure::Gpus, Some(gpus.into()))].into());
        let put = PutLimit { name: format!("user:{}", ADMIN.user().unwrap()), running: None, weight: None, extensions };
        self.world.apply(ADMIN, Command::PutLimit(Box::new(put)));
        Self { quota: gpus, ..self }
    }

    fn gpus_in_use(&self) -> u32 {
        self.running.values().map(|(id, _)| self.work[id].gpu).sum()
    }

    fn submit(&mut self, work: Work) -> JobId {
        let job = JobId((self.work.len() as u128 + 1) << 64);
        let spec = JobSpec {
            priority: work.priority,
            resources: Resources { gpu: work.gpu, cpu_millis: work.cpu_millis, ..Resources::default() },
            preemptible: work.preemptible,
            timeout_ms: work.timeout_ticks.map(|ticks| u64::from(ticks) * TICK_INTERVAL_MS),
            retry: Retry { preemption: 3, backoff_initial_ms: 0, ..Retry::default() },
            lost_after_ms: defaults::LOST_AFTER_MS,
            body: Body::Inline(vec![1]),
            ..JobSpec::default()
        };
        let limits = work.limits.iter().map(ToString::to_string).collect();
        let queuing = QueueOptions { queue: Some(work.queue.clone()), limits, ..QueueOptions::default() };
        let mut extensions = Extensions::default().with(SubmitWithOptions::QUEUING, &queuing);
        if work.waiting > 1 {
            let numbers = vec![TaskNumbers { first: 1, step: 1, count: work.waiting }];
            let tasks = TaskSet { numbers, max_parallel: work.is_capped.into(), max_fails: 0, has_entries: false };
            extensions = extensions.with(SubmitWithOptions::TASKS, &tasks);
        }
        if let Some(machines) = work.machines {
            extensions = extensions.with(SubmitWithOptions::MACHINES, &machines);
        }
        if let Ok(fraction) = work.gpu_hundredths.try_into() {
            extensions = extensions.with(SubmitWithOptions::GPU_FRACTION, &fraction);
        }
        if work.is_exclusive {
            extensions = extensions.with(SubmitWithOptions::EXCLUSIVE, &());
        }
        if work.is_of_team {
            extensions = extensions.with(SubmitWithOptions::TEAM, &TEAM.to_owned());
        }
        let submission = SubmitJob { job, digest: [0; 32], idempotency_key: None, spec };
        let submit = SubmitWithOptions { job: submission, pipeline: None, description: None, hold: false, extensions };
        self.world.apply(work.user.unwrap_or(ADMIN), Command::SubmitWithOptions(Box::new(submit)));
        self.work.insert(job, work);
        job
    }

    /// A job or an array of any size. Some fit no worker.
    fn random_work(&mut self) -> Work {
        let waiting = if self.roll(4) == 1 { 1 + self.roll(4) } else { 1 };
        let (has_users, is_capped) = (self.rights.is_some(), self.has_gangs && waiting > 3);
        Work {
            user: has_users.then(|| [None, Some(ANA), Some(BOB)][self.roll(3) as usize - 1]).flatten(),
            is_of_team: has_users && self.roll(2) == 1,
            queue: QUEUES[self.roll(3) as usize - 1].to_string(),
            limits: LIMITS.into_iter().filter(|_| self.roll(5) <= 2).collect(),
            gpu: self.roll(5) - 1,
            gpu_hundredths: 0,
            cpu_millis: 0,
            priority: i32::try_from(self.roll(3)).unwrap() - 1,
            preemptible: waiting == 1 && self.roll(2) == 1,
            machines: (self.has_gangs && waiting == 1 && self.roll(2) == 1)
                .then(|| [2, 2, 3, 4][self.roll(4) as usize - 1]),
            is_exclusive: self.has_exclusive_jobs && self.roll(2) == 1,
            is_capped,
            run_ticks: None,
            timeout_ticks: (self.roll(2) == 1).then(|| 4 + self.roll(8)),
            waiting: if is_capped { 4 * waiting } else { waiting },
        }
    }

    fn waiting(&self) -> impl Iterator<Item = (JobId, &Work)> {
        self.work.iter().filter(|(_, work)| work.waiting > 0).map(|(id, work)| (*id, work))
    }

    fn fits_a_worker(&self, work: &Work) -> bool {
        let able =
            self.world.state.workers().filter(|worker| work.fits(&worker.capacity) && self.may_run(work, worker));
        work.all_gpus() <= self.quota && able.count() >= work.workers()
    }

    fn is_within_limits(&self, work: &Work) -> bool {
        // The members of a gang have the same fence, and count once.
        let running = |limit| {
            let counted = self.running.iter().filter(|(_, (id, _))| self.work[id].limits.contains(limit));
            counted.map(|(attempt, _)| attempt.fence).collect::<BTreeSet<_>>().len()
        };
        work.limits.iter().all(|limit| running(limit) < self.limits[limit] as usize)
            && self.gpus_in_use() + work.all_gpus() <= self.quota
    }

    /// Lets time pass, ends attempts, and plans until nothing is left to decide.
    fn tick(&mut self) {
        self.world.now += TICK_INTERVAL_MS;
        self.world.hear();
        let served = std::mem::take(&mut self.preempted);
        for (attempt, (id, until)) in self.running.clone() {
            if self.world.state.attempt(attempt.job, attempt.attempt).unwrap().eviction.is_some() {
                let (exit_code, signal) = (None, Some(15));
                self.end(attempt, Reason::Cancelled { by: NODE, reason: String::new(), exit_code, signal });
                self.work.get_mut(&id).unwrap().waiting = 1;
            } else if until <= self.world.now {
                self.end(attempt, Reason::Exited { code: 0 });
            }
        }
        self.world.hear();
        let started = self.schedule();
        assert!(self.gpus_in_use() <= self.quota, "seed {}: the quota is exceeded", self.seed);
        for id in served.values() {
            // Only a job ahead of it may take what was freed. With weights, priorities count within a queue.
            let is_ahead = |other: &JobId| {
                let (work, its) = (&self.work[id], &self.work[other]);
                (its.priority, id) >= (work.priority, other) && (!self.has_weights || its.queue == work.queue)
            };
            let has_started = started.iter().any(is_ahead);
            assert!(has_started, "seed {}: preempted in vain for {:?}", self.seed, self.work[id]);
        }
        self.check_idle_capacity();
    }

    fn end(&mut self, attempt: AttemptRef, reason: Reason) {
        self.running.remove(&attempt);
        let worker = self.world.state.attempt(attempt.job, attempt.attempt).unwrap().worker;
        let by = SessionRef { worker, session: SessionId(1) };
        self.world.apply(NODE, Command::JobResult { attempt, by, reason, log: LogEnd::default(), part: None });
    }

    /// Returns the jobs and arrays that have started.
    fn schedule(&mut self) -> Vec<JobId> {
        let mut started = Vec::new();
        loop {
            let plan = self.world.plan();
            if plan.commands.is_empty() && plan.wake_at != Some(self.world.now().stamp) {
                return started;
            }
            for (id, command) in plan.jobs().zip(plan.commands.clone()) {
                if let Command::Preempt { attempt, .. } = command {
                    self.preempted.insert(attempt, id);
                }
                let Outcome::Assigned { attempt } = self.world.apply(NODE, command) else { continue };
                let attempts = self.world.assigned_with(attempt);
                self.check_round(id, &attempts);
                for attempt in attempts {
                    let state = &self.world.state;
                    let worker = state.worker(state.attempt(attempt.job, attempt.attempt).unwrap().worker).unwrap();
                    assert!(
                        self.may_run(&self.work[&id], worker),
                        "seed {}: {:?} is misplaced",
                        self.seed,
                        self.work[&id]
                    );
                    self.check_exclusive(id, worker);
                    let by = worker.session_ref();
                    self.world.apply(NODE, Command::JobStarted { attempt, by, part: None });
                    let ticks = self.work[&id].run_ticks.unwrap_or_else(|| self.roll(5));
                    let until = self.world.now + TICK_INTERVAL_MS * u64::from(ticks);
                    self.running.insert(attempt, (id, until));
                }
                self.work.get_mut(&id).unwrap().waiting -= 1;
                started.push(id);
            }
        }
    }

    /// Checks a job that starts on a worker against those that run there.
    fn check_exclusive(&self, id: JobId, worker: &Worker) {
        let is_there = |it: &AttemptRef| self.world.state.attempt(it.job, it.attempt).unwrap().worker == worker.id;
        for (_, (other, _)) in self.running.iter().filter(|(attempt, _)| is_there(attempt)) {
            let both = [&self.work[&id], &self.work[other]];
            assert!(both.iter().all(|work| !work.is_exclusive), "seed {}: {both:?} share a worker", self.seed);
        }
    }

    /// Checks the attempts with which a gang starts.
    fn check_round(&self, id: JobId, attempts: &[AttemptRef]) {
        let (state, work, seed) = (&self.world.state, &self.work[&id], self.seed);
        let Some(port) = state.array(id).and_then(Array::port) else { return };
        let workers: BTreeSet<_> =
            attempts.iter().map(|it| state.attempt(it.job, it.attempt).unwrap().worker).collect();
        assert_eq!(workers.len(), work.workers(), "seed {seed}: {work:?} starts on {workers:?}");
        assert!(self.is_within_limits(work), "seed {seed}: {work:?} exceeds a limit");
        let mut ports = self.running.values().filter_map(|(other, _)| state.array(*other)?.port());
        assert!(ports.all(|other| other != port), "seed {seed}: two rounds have port {port}");
    }

    /// A job that could start now waits only for another job that needs the same worker or one of the same limits.
    fn check_idle_capacity(&self) {
        let World { state, liveness, .. } = &self.world;
        let is_at_cap = |id: JobId| self.work[&id].is_capped && self.running.values().any(|(of, _)| *of == id);
        for (id, work) in self.waiting().filter(|(id, work)| self.is_within_limits(work) && !is_at_cap(*id)) {
            let with_room = state.workers().filter(|worker| work.fits_now(worker) && self.may_run(work, worker));
            let with_room: Vec<_> = with_room.collect();
            let is_reserved = |worker: &Worker| {
                let mut others = self.waiting().filter(|(other, _)| *other != id);
                others.any(|(other, its)| {
                    let is_served = self.preempted.values().any(|job| *job == other);
                    let needs_worker = its.fits(&worker.capacity)
                        && self.may_run(its, worker)
                        && if its.machines.is_some() {
                            self.fits_a_worker(its)
                        } else {
                            is_served || !its.fits_now(worker)
                        };
                    let needs_limit = its.limits.iter().any(|limit| work.limits.contains(limit))
                        || (self.quota < u32::MAX && its.gpu > 0 && work.gpu > 0);
                    (needs_worker && self.is_within_limits(its)) || (needs_limit && self.fits_a_worker(its))
                })
            };
            let is_kept = |worker: &Worker| {
                let mut stopping = self.preempted.keys().filter_map(|attempt| state.gang_of(attempt.job));
                stopping.any(|gang| state.round(gang).any(|member| member.worker == worker.id))
            };
            let idle = with_room.iter().filter(|worker| !is_reserved(worker) && !is_kept(worker));
            let idle: Vec<_> = idle.map(|it| it.free()).collect();
            assert!(idle.len() < work.workers(), "seed {}: {idle:?} is idle, and {work:?} waits", self.seed);
            if !with_room.is_empty() {
                let explained = explain(state, Some(liveness.memory()), self.world.now(), Subject::Job(id)).unwrap();
                assert!(explained.blocker.is_some(), "seed {}: no reason why {work:?} waits", self.seed);
            }
        }
    }

    /// Keeps two small jobs of the lowest priority waiting for each limit, and two without a limit.
    fn add_small_jobs(&mut self, queue: &str) {
        for limits in [vec![], vec!["a"], vec!["b"]] {
            let is_alike =
                |work: &Work| (&work.queue[..], &work.limits, work.gpu, work.priority) == (queue, &limits, 1, 0);
            for _ in self.waiting().filter(|(_, work)| is_alike(work)).count()..2 {
                self.submit(Work {
                    queue: queue.to_string(),
                    limits: limits.clone(),
                    gpu: 1,
                    waiting: 1,
                    ..Work::default()
                });
            }
        }
    }
}

/// Runs twelve random submissions to their start.
fn run_random_jobs(seed: u64, has_weights: bool, has_small_jobs: bool) {
    run(Model::new(seed, [&[2][..], &[4], &[1, 3], &[2, 4, 4]][seed as usize % 4]), has_weights, has_small_jobs);
}

fn run(mut model: Model, has_weights: bool, has_small_jobs: bool) {
    const SUBMISSIONS: usize = 12;
    let seed = model.seed;
    for limit in LIMITS {
        let most = model.roll(2);
        model.limits.insert(limit, most);
        model.put_limit(limit.to_string(), Some(most), None);
    }
    for queue in QUEUES.into_iter().filter(|_| has_weights) {
        let weight = model.roll(3);
        model.put_limit(format!("queue:{queue}"), None, Some(weight));
    }
    let mut jobs = Vec::new();
    for tick in 0.. {
        if has_small_jobs {
            model.add_small_jobs(QUEUES[0]);
        }
        if jobs.len() < SUBMISSIONS && model.roll(2) == 1 {
            let work = model.random_work();
            jobs.push(model.submit(work));
        }
        model.tick();
        let mut works = jobs.iter().map(|id| &model.work[id]);
        match works.find(|work| work.waiting > 0 && model.fits_a_worker(work)) {
            Some(work) => assert!(tick < 800, "seed {seed}: {work:?} starves"),
            None if jobs.len() == SUBMISSIONS => break,
            None => {}
        }
    }
}

#[test]
fn nothing_is_wasted_by_priority() {
    (0..crate::sample::of(60)).for_each(|seed| run_random_jobs(seed, false, false));
}

#[test]
fn nothing_is_wasted_by_fair_share() {
    (0..crate::sample::of(60)).for_each(|seed| run_random_jobs(seed, true, false));
}

#[test]
fn no_job_starves_by_priority() {
    (0..8).for_each(|seed| run_random_jobs(seed, false, true));
}

#[test]
fn no_job_starves_by_fair_share() {
    (0..8).for_each(|seed| run_random_jobs(seed, true, true));
}

/// `HODEI_SIM_SEEDS` gives more seeds.
#[test]
#[allow(clippy::disallowed_methods, reason = "only the test reads its environment")]
fn gangs_neither_starve_nor_deadlock() {
    for seed in 0..std::env::var("HODEI_SIM_SEEDS").map_or(crate::sample::of(36), |seeds| seeds.parse().unwrap()) {
        let model = Model::new(seed, [&[4, 4][..], &[2, 4, 4], &[1, 3, 4]][seed as usize % 3]);
        run(Model { has_gangs: true, ..model }, seed % 2 == 1, seed % 36 < 6);
    }
}

#[test]
fn an_exclusive_job_runs_alone_and_does_not_starve() {
    for seed in 0..crate::sample::of(48) {
        let model = Model::new(seed, [&[4][..], &[2, 4, 4], &[1, 3]][seed as usize % 3]);
        run(Model { has_exclusive_jobs: true, has_gangs: seed % 4 < 2, ..model }, seed % 2 == 1, seed < 12);
    }
}

#[test]
fn a_quota_wastes_nothing_and_starves_no_large_job() {
    for seed in 0..crate::sample::of(40) {
        let model = Model::new(seed, [&[4, 4][..], &[2, 4, 4], &[3]][seed as usize % 3]);
        let model = Model { has_gangs: seed % 5 < 2, ..model.with_quota(2 + u32::try_from(seed / 2 % 4).unwrap()) };
        run(model, seed % 2 == 1, seed < 8);
    }
}

#[test]
fn owners_and_teams_keep_to_their_workers() {
    for seed in 0..24 {
        let rights = if seed % 3 == 0 { Rights::Owners } else { Rights::Private };
        run(Model::with_users(seed, [&[2, 4, 4][..], &[4, 1, 3]][seed as usize % 2], rights), false, seed < 2);
    }
}

/// Each queue has an endless array. Its tasks need one GPU or a whole worker.
#[test]
fn usage_approaches_the_weights() {
    for seed in 0..crate::sample::of(8) {
        let gpus = [&[1][..], &[2], &[4], &[2, 2]][seed as usize % 4];
        let mut model = Model::new(seed, gpus);
        let mut queues = BTreeMap::new();
        for queue in QUEUES {
            let (weight, gpu) = (model.roll(5), if model.roll(3) == 1 { gpus[0] } else { 1 });
            model.put_limit(format!("queue:{queue}"), None, Some(weight));
            queues.insert(
                model.submit(Work { queue: queue.to_string(), gpu, waiting: 10_000, ..Work::default() }),
                (weight, 0),
            );
        }
        for _ in 0..300 {
            model.tick();
            model.running.values().for_each(|(id, _)| queues.get_mut(id).unwrap().1 += model.work[id].gpu);
        }
        let (weights, usage) = queues.values().fold((0, 0), |sum, (weight, used)| (sum.0 + weight, sum.1 + used));
        for (weight, used) in queues.values() {
            let (due, got) = (100 * weight / weights, 100 * used / usage);
            assert!(due.abs_diff(got) <= 4, "seed {seed}: a queue got {got}% of the GPUs, and its weight is {due}%");
        }
    }
}

/// There are more queues than one plan compares. A plan that compared each with all others would take minutes.
#[test]
fn a_job_starts_behind_many_queues_that_fit_nowhere() {
    let mut model = Model::new(0, &[0]);
    model.put_limit("queue:0".to_string(), None, Some(2));
    for queue in 0..10_100 {
        model.submit(Work { queue: queue.to_string(), gpu: 1, waiting: 1, ..Work::default() });
    }
    let job = model.submit(Work { queue: "last".to_string(), waiting: 1, ..Work::default() });
    let first = model.world.plan();
    assert_eq!((first.commands.len(), first.wake_at), (0, Some(model.world.now().stamp)), "it continues at once");
    assert_eq!(model.schedule(), [job]);
}

//! The promises of backfill, in a queue that is never empty.

use hodei_state::{command::SchedulerChange, score::Backfill};

use super::*;

/// The longest run time in these tests.
const LONGEST_TICKS: u32 = 40;

impl Model {
    fn with_backfill(mut self, backfill: Backfill) -> Self {
        let change = SchedulerChange { backfill: Some(backfill), ..SchedulerChange::default() };
        self.world.apply(ADMIN, change.into());
        self
    }

    /// Without priorities and weights, the oldest job is the one with the reservation.
    fn first(&self) -> JobId {
        self.waiting().next().unwrap().0
    }

    /// When the timeouts of the running attempts leave room for a job.
    fn room_by_timeouts(&self, work: &Work) -> u64 {
        let state = &self.world.state;
        let held = Vec::from_iter(self.running.iter().map(|(attempt, (id, _))| {
            let attempt = state.attempt(attempt.job, attempt.attempt).unwrap();
            let timeout_ms = u64::from(self.work[id].timeout_ticks.unwrap()) * TICK_INTERVAL_MS;
            (attempt.assigned_at.0 + timeout_ms, attempt.worker, self.work[id].gpu)
        }));
        let fits_at = |at: &u64| {
            let still = || held.iter().filter(|(end, ..)| end > at);
            let has_room = |worker: &&Worker| {
                let used: u32 = still().filter(|(_, on, _)| *on == worker.id).map(|(.., gpu)| gpu).sum();
                used + work.gpu <= worker.capacity.gpu
            };
            state.workers().filter(has_room).count() >= work.workers()
                && still().map(|(.., gpu)| gpu).sum::<u32>() + work.all_gpus() <= self.quota
        };
        held.iter().map(|(end, ..)| *end).chain([self.world.now]).filter(fits_at).min().unwrap()
    }

    /// A job of up to four GPUs on up to three workers.
    fn sized_work(&mut self, run_ticks: u32, timeout_ticks: Option<u32>) -> Work {
        let gpu = [1, 1, 1, 2, 3, 4][self.roll(6) as usize - 1];
        let machines = (self.has_gangs && self.roll(4) == 1).then(|| 1 + self.roll(2));
        let queue = QUEUES[0].to_string();
        Work { queue, gpu, machines, run_ticks: Some(run_ticks), timeout_ticks, waiting: 1, ..Work::default() }
    }
}

/// Either the workers are scarce, or a quota is.
fn model(seed: u64) -> Model {
    match seed % 4 {
        0 => Model::new(seed, &[6]),
        1 => Model::new(seed, &[4; 8]).with_quota(6),
        _ => Model { has_gangs: true, ..Model::new(seed, &[4, 5, 4, 6]) },
    }
}

#[test]
fn with_true_timeouts_and_no_estimates_backfill_never_delays_the_reserving_job() {
    for seed in 0..crate::sample::of(32) {
        let mut model = model(seed).with_backfill(Backfill::Timeouts);
        let mut deadlines = BTreeMap::new();
        let mut overtakings = 0;
        for _ in 0..120 {
            while model.waiting().count() < 8 {
                let run_ticks = model.roll(8);
                let timeout_ticks = run_ticks * model.roll(3);
                let work = model.sized_work(run_ticks, Some(timeout_ticks));
                model.submit(work);
            }
            let first = model.first();
            let room_at = model.room_by_timeouts(&model.work[&first]);
            let deadline = deadlines.entry(first).or_insert(room_at);
            *deadline = room_at.min(*deadline);
            let before = model.waiting().count();
            model.tick();
            if model.work[&first].waiting > 0 {
                assert!(model.world.now < *deadline, "seed {seed}: {:?} is delayed", model.work[&first]);
                overtakings += before - model.waiting().count();
            }
        }
        assert!(overtakings > 0, "seed {seed}: no job has overtaken");
    }
}

/// Most jobs take one tick, so that estimates are short. Those that keep the workers busy take much longer.
#[test]
fn with_wrong_estimates_or_no_timeouts_no_job_starves() {
    for seed in 0..crate::sample::of(32) {
        let mut model = model(seed);
        if seed % 3 == 0 {
            model.put_limit(format!("queue:{}", QUEUES[1]), None, Some(1));
        }
        let has_timeouts = seed % 8 >= 4;
        let mut large: Option<(JobId, u32)> = None;
        let mut served = 0;
        for tick in 0.. {
            while model.waiting().count() < 6 {
                let run_ticks = if model.roll(4) == 1 { model.roll(LONGEST_TICKS) } else { 1 };
                let timeout_ticks = has_timeouts.then_some(1_000);
                let small = model.sized_work(run_ticks, timeout_ticks);
                model.submit(Work { gpu: 1, machines: None, ..small });
            }
            model.tick();
            match large {
                // Attempts that are older than its reservation end, then those that estimates have let in, and it may move twice.
                Some((job, since)) if model.work[&job].waiting > 0 => {
                    assert!(tick < since + 5 * LONGEST_TICKS, "seed {seed}: {:?} starves", model.work[&job]);
                }
                _ if served == 3 => break,
                _ => {
                    let queue = QUEUES[served % 2].to_string();
                    let machines = model.has_gangs.then_some(3);
                    let gpu = if model.has_gangs {
                        4
                    } else {
                        6.min(model.world.state.workers().next().unwrap().capacity.gpu)
                    };
                    large = Some((model.submit(Work { queue, gpu, machines, waiting: 1, ..Work::default() }), tick));
                    served += 1;
                }
            }
        }
    }
}

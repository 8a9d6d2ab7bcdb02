//! Many jobs and workers. No job waits for ever: neither in queues that are too long for one plan, nor among small jobs
//! that keep coming. Leases and explanations stay right.

use std::collections::BTreeMap;

use hodei_scheduler::{
    explain::{StartEstimate, Subject, explain},
    verdict::WorkerVerdict,
};
use hodei_state::{
    command::Command,
    extensions::Extensions,
    ids::{AttemptRef, Millis, Mono, SessionId, WorkerId},
    job::{JobState, LogEnd, Reason},
    registry::{Capacity, SessionRef},
    spec::{Extras, JobSpec, defaults},
};
use proptest::prelude::*;

use crate::world::{ADMIN, NODE, World};

/// The queue has more classes of jobs that fit nowhere than one plan can try.
#[test]
fn jobs_behind_many_that_fit_nowhere_are_assigned() {
    let mut world = World::new(2_000);
    (0..110).for_each(|zone| world.submit_elsewhere(zone));
    let job = world.submit(0, 0, Extras::default());
    let first = world.plan();
    assert_eq!((first.commands.len(), first.wake_at), (0, Some(Millis(world.now))), "it goes on at once");
    // A job that comes to the head of the queue meanwhile does not wait for the others.
    let urgent = world.submit(0, 2, Extras::default());
    let then = world.plan();
    assert_eq!(then.jobs().collect::<Vec<_>>(), [urgent, job]);
    assert_eq!(then.wake_at, None);
}

#[test]
fn workers_are_made_for_jobs_behind_many_that_fit_nowhere() {
    let mut world = World::new(2_000);
    world.make_workers(9);
    (0..110).for_each(|zone| world.submit_elsewhere(zone));
    world.submit_in("debian", 0);
    assert_eq!(world.provision(), (0, Vec::new(), Some(Millis(world.now))), "it goes on at once");
    assert_eq!(world.provision().0, 1);
}

/// One decision makes at most 64 workers. If there are more, it has not looked at all jobs.
#[test]
fn workers_on_their_way_for_other_jobs_stay() {
    let mut world = World::new(0);
    world.make_workers(200);
    let last = world.submit_in("alpine", 0);
    assert_eq!(world.provision().0, 1);
    (0..100).for_each(|_| _ = world.submit_in("debian", 1));
    for made in [64, 36, 0] {
        let (wanted, commands, _) = world.provision();
        assert_eq!((wanted, commands), (made, Vec::new()));
    }
    world.apply(ADMIN, Command::CancelJob { job: last, reason: String::new() });
    let (_, commands, _) = world.provision();
    assert_eq!(commands, [Command::ReleaseWorker { worker: WorkerId(10_001), extensions: Extensions::default() }]);
}

/// The leader finds changed attempts by comparing two copies of an index, which here spans many nodes of its tree. Each
/// entry changes in turn, also the first of each node.
#[test]
fn each_of_many_attempts_has_a_lease_while_others_end_and_begin() {
    let mut world = World::with_workers((0..150).map(|_| Capacity { slots: 1, ..Capacity::default() }));
    (0..150).for_each(|_| _ = world.submit(0, 0, Extras::default()));
    let mut attempts = world.schedule();
    assert_eq!(attempts.len(), 150);
    let is_extended = |world: &mut World, id: AttemptRef| {
        let worker = world.state.attempt(id.job, id.attempt).unwrap().worker;
        let (on, now) = (SessionRef { worker, session: SessionId(1) }, Mono(world.now));
        world.liveness.confirm(&world.state, on, world.now, &[id], now, now).extended == [id]
    };
    for attempt in &mut attempts {
        assert!(is_extended(&mut world, *attempt), "{attempt:?}, after others have ended");
        world.apply(ADMIN, Command::CancelJob { job: attempt.job, reason: String::new() });
        world.apply(NODE, Command::AttemptLost { attempt: *attempt });
        assert!(!is_extended(&mut world, *attempt));
        world.submit(0, 0, Extras::default());
        *attempt = world.schedule()[0];
        assert!(is_extended(&mut world, *attempt), "{attempt:?}, which is new");
    }
    let expired = world.liveness.expire(&world.state, Mono(world.now + 2 * defaults::LOST_AFTER_MS));
    assert_eq!(expired, Vec::from_iter(attempts.into_iter().map(|attempt| Command::AttemptLost { attempt })));
}

#[test]
fn an_explanation_reads_the_timeouts_of_ten_thousand_attempts_at_most() {
    let mut world = World::with_workers((0..11).map(|_| Capacity { slots: 1_000, ..Capacity::default() }));
    let spec = JobSpec { timeout_ms: Some(60_000), ..JobSpec::default() };
    (0..11_000).for_each(|_| _ = world.submit_spec(spec.clone()));
    while !world.schedule().is_empty() {}
    let job = world.submit_spec(spec);
    let found = explain(&world.state, Some(world.liveness.memory()), world.now(), Subject::Job(job)).unwrap();
    let end = Millis(world.now + 60_000);
    assert_eq!(found.start, Some(StartEstimate::ByTimeouts(end)));
    let told = found.workers.iter().map(|(_, verdict)| match verdict {
        WorkerVerdict::NoCapacity { held_by, free_by, .. } => (held_by.len(), *free_by),
        other => panic!("{other:?}"),
    });
    assert_eq!(Vec::from_iter(told), [&[(5, Some(end)); 10][..], &[(5, None)]].concat());
}

/// Returns how long a job that needs a whole worker waits, while small jobs take each part that becomes free.
fn wait_of_large_job(workers: u128, priority: i32, longest_ms: u64, mut seed: u64) -> u64 {
    const TICK_INTERVAL_MS: u64 = 100;
    let mut dice = |sides: u64| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) % sides
    };
    let mut world = World::new(workers);
    let mut running: BTreeMap<AttemptRef, u64> = BTreeMap::new();
    let (begun, mut large, mut passed_at) = (world.now + 5_000, None, None);
    loop {
        world.now += TICK_INTERVAL_MS;
        world.hear();
        if large.is_none() && world.now >= begun {
            large = Some(world.submit(4_000, priority, Extras::default()));
        }
        while world.state.counts().pending < 20 {
            world.submit(1_000, 0, Extras::default());
        }
        let over: Vec<_> = running.iter().filter(|(_, until)| **until <= world.now).map(|(one, _)| *one).collect();
        for attempt in over {
            running.remove(&attempt);
            let worker = world.state.attempt(attempt.job, attempt.attempt).unwrap().worker;
            let by = SessionRef { worker, session: SessionId(1) };
            let reason = Reason::Exited { code: 0 };
            world.apply(NODE, Command::JobResult { attempt, by, reason, log: LogEnd::default(), part: None });
        }
        for attempt in world.schedule() {
            running.insert(attempt, world.now + TICK_INTERVAL_MS + dice(longest_ms));
            // While no part is free, no job can pass the large one.
            passed_at = passed_at.or(large.map(|_| world.now));
        }
        let waited = passed_at.map_or(0, |since| world.now - since);
        if large.is_some_and(|job| world.state.job(job).unwrap().state != JobState::Pending) || waited > 300_000 {
            return waited;
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: crate::sample::of(4) as u32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn small_jobs_do_not_starve_a_large_one(workers in 1_u128..4, longest in 100_u64..5_000, seed in any::<u64>()) {
        // The jobs that are older than its reservation end, and then those that estimates have let in.
        prop_assert!(wait_of_large_job(workers, 1, longest, seed) <= 300 + 2 * longest);
        // Jobs of the same priority that were submitted earlier go first.
        let before = 20 / 4 * longest;
        prop_assert!(wait_of_large_job(workers, 0, longest, seed) <= 300 + before + 2 * longest);
    }
}

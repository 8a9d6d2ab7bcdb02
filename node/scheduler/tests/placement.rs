//! Which workers get a job: by its owner and team, by what machines lack, and by their GPUs.

mod order;
mod waits;

use std::collections::BTreeSet;

use hodei_scheduler::{
    PlannedWorker,
    explain::{Subject, explain},
    provision,
    verdict::Blocker,
};
use hodei_state::{
    access::Rights,
    array::{TaskNumbers, TaskSet},
    codec::encode_execution,
    command::{AccessCommand, Command, Envelope, JobFinished, PutPool, PutProvider, SubmitJob, SubmitWithOptions},
    extensions::Extensions,
    ids::{AttemptRef, Caller, JobId, Millis, WorkerId},
    invariants,
    job::{Eviction, JobState, LogEnd, Reason, StartFailure},
    outcome::Outcome,
    provider::{Pool, Pull},
    registry::Capacity,
    spec::{Action, Body, Constraint, Execution, Extras, JobSpec, Resources, Retry, decode_execution, defaults},
};

use crate::world::{ADMIN, ANA, BOB, NODE, TEAM, World, secret, session};

fn slots(slots: u32) -> Capacity {
    Capacity { slots, ..Capacity::default() }
}

/// A job that runs this program.
fn spec(program: &str) -> JobSpec {
    let action = Action::Exec { cmd: program.into(), args: Vec::new() };
    let body = Body::Inline(encode_execution(&Execution {
        action,
        env: [].into(),
        working_directory: None,
        captured: [].into(),
    }));
    JobSpec { lost_after_ms: defaults::LOST_AFTER_MS, body, ..JobSpec::default() }
}

/// A leader with its agents and providers.
struct Site {
    world: World,
    /// Whether a worker has a program.
    has: fn(u128, &str) -> bool,
    /// A worker that lacks something at present, whatever it has.
    unfit: Option<u128>,
    /// Workers that answer no question.
    silent: BTreeSet<u128>,
    /// What a worker reports that cannot start a job.
    failure: Reason,
    jobs: u128,
    ordered: u128,
    declines: u32,
    running: Vec<AttemptRef>,
}

impl Site {
    fn new(rights: Rights, workers: &[u32], has: fn(u128, &str) -> bool) -> Self {
        let mut world = World::with_users(rights);
        (1..).zip(workers).for_each(|(id, count)| world.add_worker(id, slots(*count), false, None));
        let failure = Reason::CouldNotStart { cause: StartFailure::NotFound, message: "not found".into() };
        Self {
            world,
            has,
            failure,
            unfit: None,
            silent: BTreeSet::new(),
            jobs: 0,
            ordered: 0,
            declines: 0,
            running: Vec::new(),
        }
    }

    fn add_pool(
        &mut self,
        kind: &str,
        settings: &[(&str, &str)],
        (count, jobs_per_worker): (u32, u32),
        team: Option<&str>,
    ) {
        let settings = settings.iter().map(|(key, value)| ((*key).into(), (*value).into())).collect();
        let provider = PutProvider {
            name: kind.into(),
            kind: kind.into(),
            settings,
            node: None,
            extensions: Extensions::default(),
        };
        self.world.apply(ADMIN, Command::PutProvider(Box::new(provider)));
        let pool = PutPool {
            name: kind.into(),
            providers: vec![kind.into()],
            image: Some("debian".into()),
            allowed_images: Vec::new(),
            size: slots(count),
            labels: [].into(),
            max: 10,
            warm: 0,
            idle_ms: 600_000,
            jobs_per_worker,
            pull: Pull::Missing,
            extensions: team
                .map_or_else(Extensions::default, |team| Extensions::default().with(Pool::TEAM, &team.to_owned())),
        };
        self.world.apply(ADMIN, Command::PutPool(Box::new(pool)));
    }

    fn submit(&mut self, program: &str) -> JobId {
        self.submit_as(ADMIN, spec(program), Extensions::default())
    }

    fn submit_as(&mut self, owner: Caller, spec: JobSpec, extensions: Extensions<SubmitWithOptions>) -> JobId {
        self.jobs += 1;
        let job = JobId(self.jobs << 64);
        let submission = SubmitJob { job, digest: [0; 32], idempotency_key: None, spec };
        let submit = SubmitWithOptions { job: submission, pipeline: None, description: None, hold: false, extensions };
        self.world.apply(owner, Command::SubmitWithOptions(Box::new(submit)));
        job
    }

    fn can_start(&self, worker: WorkerId, job: JobId) -> bool {
        let Body::Inline(body) = self.world.state.spec(job).unwrap().body else { unreachable!() };
        let Action::Exec { cmd, .. } = decode_execution(&body).unwrap().action else { unreachable!() };
        (self.has)(worker.0, &cmd) && self.unfit != Some(worker.0)
    }

    /// Runs the leader's rounds for so long. Jobs that start keep running.
    fn run(&mut self, ms: u64) {
        for _ in 0..ms / 100 {
            self.world.now += 100;
            self.world.hear();
            let world = &mut self.world;
            let now = world.now();
            let (questions, failures) = world.liveness.check_starts(&world.state, now);
            failures.into_iter().for_each(|command| _ = world.apply(NODE, command));
            let plan = world.plan();
            let provision = provision(&world.state, world.liveness.memory(), world.now(), &plan);
            for command in plan.commands.into_iter().chain(provision.commands) {
                if let Outcome::Assigned { attempt } = self.world.apply(NODE, command) {
                    self.world.assigned_with(attempt).into_iter().for_each(|attempt| self.start(attempt));
                }
            }
            self.stop_taken_back();
            provision.orders.into_iter().for_each(|want| self.deliver(want));
            for question in questions.into_iter().filter(|question| !self.silent.contains(&question.worker.0)) {
                let can_start = self.can_start(question.worker, question.job);
                self.world.liveness.record_start_answer(question.worker, (question.key, question.round), can_start);
            }
        }
        assert_eq!(invariants::check(&self.world.state), []);
    }

    fn deliver(&mut self, planned: PlannedWorker) {
        self.ordered += 1;
        let worker = WorkerId(10_000 + self.ordered);
        let size = planned.size;
        self.world.apply(NODE, planned.into_command(worker, secret(worker.0)));
        self.world.enrol(worker.0, worker, size, false);
    }

    fn start(&mut self, attempt: AttemptRef) {
        let by = session(self.worker_of(attempt.job));
        if self.can_start(by.worker, attempt.job) {
            self.running.push(attempt);
            self.world.apply(NODE, Command::JobStarted { attempt, by, part: None });
            return;
        }
        self.declines += 1;
        if matches!(self.failure, Reason::CouldNotStart { cause: StartFailure::Declined, .. }) {
            self.world.apply(NODE, Command::JobStarted { attempt, by, part: None });
        }
        let reason = self.failure.clone();
        let (log, extensions) = (LogEnd::default(), Extensions::default().with(JobFinished::UNFIT, &()));
        let finished = JobFinished { attempt, by, reason, log, part: None, values: [].into(), extensions };
        self.world.apply(NODE, Command::JobFinished(Box::new(finished)));
    }

    fn stop_taken_back(&mut self) {
        let stopped = self.world.state.all_live_attempts().filter(|it| it.eviction == Some(Eviction::RoundEnded));
        for (attempt, by) in stopped.map(|it| (it.id, session(it.worker))).collect::<Vec<_>>() {
            self.running.retain(|running| *running != attempt);
            let reason = Reason::Cancelled { by: NODE, reason: String::new(), exit_code: None, signal: Some(15) };
            self.world.apply(NODE, Command::JobResult { attempt, by, reason, log: LogEnd::default(), part: None });
        }
    }

    fn finish_all(&mut self) {
        for attempt in std::mem::take(&mut self.running) {
            let (by, reason) = (session(self.worker_of(attempt.job)), Reason::Exited { code: 0 });
            self.world.apply(NODE, Command::JobResult { attempt, by, reason, log: LogEnd::default(), part: None });
        }
    }

    fn worker_of(&self, job: JobId) -> WorkerId {
        self.world.state.attempts(job).next_back().unwrap().worker
    }

    fn state(&self, job: JobId) -> JobState {
        self.world.state.job(job).unwrap().state
    }

    fn blocker(&self, job: JobId) -> Option<Blocker> {
        let World { state, liveness, .. } = &self.world;
        explain(state, Some(liveness.memory()), self.world.now(), Subject::Job(job)).unwrap().blocker
    }

    fn defects(&self) -> Vec<u128> {
        self.world.liveness.memory().defects().keys().map(|worker| worker.0).collect()
    }
}

fn of_team() -> Extensions<SubmitWithOptions> {
    Extensions::default().with(SubmitWithOptions::TEAM, &TEAM.to_owned())
}

fn tasks(count: u32) -> Extensions<SubmitWithOptions> {
    let numbers = vec![TaskNumbers { first: 1, step: 1, count }];
    Extensions::default()
        .with(SubmitWithOptions::TASKS, &TaskSet { numbers, max_parallel: 0, max_fails: 0, has_entries: false })
}

fn machines(count: u32) -> Extensions<SubmitWithOptions> {
    Extensions::default().with(SubmitWithOptions::MACHINES, &count)
}

#[test]
fn a_gang_leaves_an_unfit_worker_and_fails_only_if_no_worker_is_left() {
    let declined = Reason::CouldNotStart { cause: StartFailure::Declined, message: "no numpy".into() };
    for is_by_process in [false, true] {
        let mut site = Site::new(Rights::Shared, &[4, 4, 4], |worker, program| program != "typo" && worker != 1);
        site.add_pool("process", &[], (1, 0), None);
        site.failure = if is_by_process { declined.clone() } else { site.failure };
        let pair = site.submit_as(ADMIN, spec("train"), machines(2));
        site.run(2_000);
        assert_eq!((site.running.len(), site.declines), (2, 1));
        site.finish_all();
        let typo = site.submit_as(ADMIN, spec("typo"), machines(2));
        let all = site.submit_as(ADMIN, spec("test"), machines(3));
        site.run(10_000);
        assert_eq!([site.state(pair), site.state(typo)], [JobState::Succeeded, JobState::Failed]);
        assert_eq!(site.world.state.job(typo).unwrap().reason.as_deref(), Some(&site.failure));
        assert!(site.declines <= 6 && site.ordered == 0, "{} declines, {} orders", site.declines, site.ordered);
        if is_by_process {
            assert_eq!(site.state(all), JobState::Failed, "only another try could show a repair");
            continue;
        }
        assert_eq!(site.blocker(all), Some(Blocker::Declined));
        site.has = |_, _| true;
        site.run(10_000);
        assert_eq!(site.running.len(), 3);
    }
}

#[test]
fn a_stale_plan_cannot_put_a_job_on_a_barred_worker() {
    let mut site = Site::new(Rights::Shared, &[2], |_, _| true);
    let jobs = [Extensions::default(), tasks(1)].map(|extensions| site.submit_as(ANA, spec("make"), extensions));
    let plan = site.world.plan();
    site.world
        .apply(ADMIN, AccessCommand::SetRights { rights: Rights::Private, extensions: Extensions::default() }.into());
    assert_eq!(plan.commands.len(), 2);
    for command in plan.commands {
        let outcome = site.world.state.clone().apply(1_000, 0, Millis(0), &Envelope { caller: NODE, command });
        assert!(matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
    }
    assert_eq!(jobs.map(|job| site.blocker(job)), [Some(Blocker::Restricted); 2]);
    assert!(!site.world.state.has_worker_for(ANA, None));
}

#[test]
fn each_owner_gets_a_container() {
    let dedicated = [("dedicated", "true")];
    for (rights, kind, settings, ordered) in [
        (Rights::Shared, "docker", &[][..], 1),
        (Rights::Owners, "docker", &[], 3),
        (Rights::Private, "docker", &[], 3),
        (Rights::Private, "custom", &dedicated, 3),
        (Rights::Private, "custom", &[], 1),
        (Rights::Private, "process", &[], 1),
    ] {
        let mut site = Site::new(rights, &[], |_, _| true);
        site.add_pool(kind, settings, (8, 0), None);
        let jobs = [ANA, BOB, ANA, ADMIN].map(|owner| site.submit_as(owner, spec("make"), Extensions::default()));
        site.run(1_000);
        let is_excluded = rights == Rights::Private && ordered == 1;
        assert_eq!((site.ordered, site.running.len()), (ordered, if is_excluded { 1 } else { 4 }), "{kind}");
        assert_eq!(site.world.state.has_worker_for(ANA, None), !is_excluded);
        if ordered == 3 {
            let workers = jobs.map(|job| site.worker_of(job));
            assert_eq!((workers[0], BTreeSet::from(workers).len()), (workers[2], 3));
            // An idle container still belongs to its owner.
            site.finish_all();
            let later = site.submit_as(BOB, spec("make"), Extensions::default());
            site.run(300);
            assert_eq!((site.worker_of(later), site.ordered), (workers[1], 3));
        }
    }
}

#[test]
fn a_team_pool_creates_workers_only_for_its_team() {
    let mut site = Site::new(Rights::Shared, &[1], |_, _| true);
    site.add_pool("process", &[], (4, 0), Some(TEAM));
    let constraints = vec![Constraint { attribute: "team".into(), operator: "=".into(), value: TEAM.into() }];
    let demanding = JobSpec { extras: Some(Box::new(Extras { constraints, ..Extras::default() })), ..spec("make") };
    let own = site.submit_as(ANA, demanding, of_team());
    let others = [ANA, ADMIN].map(|owner| site.submit_as(owner, spec("make"), Extensions::default()));
    site.run(1_000);
    assert_eq!((site.ordered, site.worker_of(own)), (1, WorkerId(10_001)));
    assert_eq!(others.map(|job| site.state(job)), [JobState::Running, JobState::Pending]);
}

#[test]
fn a_team_gets_no_processes_of_a_node_under_private_rights() {
    let mut site = Site::new(Rights::Shared, &[], |_, _| true);
    site.add_pool("process", &[], (4, 0), Some(TEAM));
    let before = site.submit_as(ANA, spec("make"), of_team());
    site.run(1_000);
    site.world
        .apply(ADMIN, AccessCommand::SetRights { rights: Rights::Private, extensions: Extensions::default() }.into());
    let after = site.submit_as(ANA, spec("make"), of_team());
    site.run(1_000);
    assert_eq!([before, after].map(|job| site.state(job)), [JobState::Running, JobState::Pending]);
    assert_eq!((site.ordered, site.world.state.has_worker_for(ANA, Some(TEAM))), (1, false));
}

#[test]
fn no_job_fails_while_one_worker_can_start_it() {
    let mut site = Site::new(Rights::Shared, &[1, 1, 1], |worker, program| worker == 3 || program == "true");
    let mut jobs: Vec<_> = (0..6).map(|_| site.submit("make")).collect();
    jobs.push(site.submit_as(
        ADMIN,
        JobSpec { retry: Retry { max_attempts: 1, ..Retry::default() }, ..spec("make") },
        tasks(6),
    ));
    let other = site.submit("true");
    site.run(70_000);
    assert_eq!((site.state(other), site.defects()), (JobState::Running, vec![1, 2]));
    assert_eq!(site.blocker(jobs[0]), Some(Blocker::NoCapacity));
    for _ in 0..12 {
        site.finish_all();
        site.run(300);
    }
    assert!(jobs.iter().all(|job| site.state(*job) == JobState::Succeeded));
    assert_eq!(site.declines, 2);

    site.has = |_, _| true;
    (0..3).for_each(|_| _ = site.submit("make"));
    site.run(6_000);
    assert_eq!((site.running.len(), site.defects()), (3, Vec::new()));
}

#[test]
fn a_stale_mount_costs_retries_only_if_all_workers_have_it() {
    let mut site = Site::new(Rights::Shared, &[1, 1], |worker, program| worker == 2 && program == "make");
    site.failure = Reason::WorkerLost { message: "stale file handle".into() };
    let jobs = ["make", "make", "other"].map(|program| site.submit(program));
    site.run(12_000);
    let ends = jobs.map(|job| site.world.state.job(job).map(|job| (job.state, job.retries.infrastructure)).unwrap());
    assert_eq!(ends, [(JobState::Pending, 0), (JobState::Running, 0), (JobState::Failed, 3)]);
}

#[test]
fn a_worker_that_declines_many_kinds_of_jobs_is_paused() {
    let mut site = Site::new(Rights::Shared, &[1, 1], |worker, _| worker == 2);
    let jobs: Vec<_> = (0..100).map(|number| site.submit(&format!("/home/{number}/run"))).collect();
    site.run(9_000);
    assert!(site.declines <= 5, "{}", site.declines);
    assert!(jobs.iter().all(|job| site.state(*job) != JobState::Failed));
}

/// Its jobs decline workers themselves, after their start.
fn site_of_choosy_jobs(workers: &[u32], has: fn(u128, &str) -> bool) -> Site {
    let failure = Reason::CouldNotStart { cause: StartFailure::Declined, message: "no numpy".into() };
    Site { failure, ..Site::new(Rights::Shared, workers, has) }
}

#[test]
fn jobs_avoid_a_worker_that_the_process_of_a_like_job_has_declined() {
    let mut site = site_of_choosy_jobs(&[1, 1], |worker, program| worker == 2 || program == "other");
    let array = site.submit_as(ADMIN, spec("python"), tasks(10));
    for _ in 0..12 {
        site.run(200);
        site.finish_all();
    }
    assert_eq!((site.state(array), site.declines, site.defects()), (JobState::Succeeded, 1, Vec::new()));
    let others = [site.submit("other"), site.submit("other")];
    site.run(200);
    assert_eq!(others.map(|job| site.state(job)), [JobState::Running; 2]);
}

#[test]
fn the_declines_of_like_jobs_only_decide_which_worker_is_tried_first() {
    for extensions in [Extensions::default(), tasks(2)] {
        let mut site = site_of_choosy_jobs(&[1, 1], |_, _| true);
        // The second job of each pair begins with the worker that has run the first.
        for unfit in [1, 2, 1, 2] {
            site.unfit = Some(unfit);
            let declines = [(); 2].map(|()| {
                let (job, before) = (site.submit_as(ADMIN, spec("python"), extensions.clone()), site.declines);
                for _ in 0..4 {
                    site.run(200);
                    site.finish_all();
                }
                assert_eq!(site.state(job), JobState::Succeeded);
                site.declines - before
            });
            assert!(matches!(declines, [0 | 1, 0]), "{declines:?}");
        }
        assert!(site.declines >= 3, "{}", site.declines);
    }
}

#[test]
fn a_job_that_declines_every_worker_fails_once_and_stops_its_array() {
    for workers in [&[1][..], &[1, 1, 1]] {
        let mut site = site_of_choosy_jobs(workers, |_, _| false);
        let retry = Retry { failure: 5, ..Retry::default() };
        let job = site.submit_as(ADMIN, JobSpec { retry, ..spec("python") }, Extensions::default());
        site.run(500);
        assert_eq!((site.state(job), site.declines as usize), (JobState::Failed, workers.len()));
        let array = site.submit_as(ADMIN, spec("ruby"), tasks(1_000));
        site.run(1_000);
        assert!(site.declines < 20, "{}", site.declines);
        for id in [job, array] {
            assert_eq!(site.world.state.job(id).unwrap().reason.as_deref(), Some(&site.failure));
        }
    }
}

#[test]
fn a_failure_in_a_warm_process_earns_one_free_cold_attempt() {
    let mut site = Site::new(Rights::Shared, &[1], |_, _| true);
    let array = site.submit_as(ADMIN, spec("python"), tasks(1).with(SubmitWithOptions::WARM, &"key".to_owned()));
    for (key, state) in [(Some("key"), JobState::Pending), (None, JobState::Failed)] {
        site.run(100);
        let attempt = site.running.pop().unwrap();
        assert_eq!(site.world.state.warm_key(attempt.job).as_deref(), key);
        let (log, extensions) = (LogEnd::default(), Extensions::default().with(JobFinished::RETRY_COLD, &()));
        let (by, reason) = (session(WorkerId(1)), Reason::OutOfMemory);
        let finished = JobFinished { attempt, by, reason, log, part: None, values: [].into(), extensions };
        site.world.apply(NODE, Command::JobFinished(Box::new(finished)));
        assert_eq!(site.state(attempt.job), state);
    }
    assert_eq!(site.state(array), JobState::Failed);
}

#[test]
fn a_mistyped_command_fails_although_the_other_workers_are_busy() {
    let mut site = Site::new(Rights::Shared, &[1, 1, 1], |_, program| program != "mkae");
    (0..2).for_each(|_| _ = site.submit("make"));
    let retry = Retry { failure: 5, max_attempts: 2, backoff_initial_ms: 0, ..Retry::default() };
    let jobs = [site.submit("mkae"), site.submit_as(ADMIN, JobSpec { retry, ..spec("mkae") }, Extensions::default())];
    let array = site.submit_as(ADMIN, spec("mkae"), tasks(5));
    site.run(2_000);
    let ends = jobs.map(|job| site.world.state.job(job).map(|job| (job.state, job.attempt)).unwrap());
    assert_eq!((ends, site.state(array)), ([(JobState::Failed, 1), (JobState::Failed, 2)], JobState::Failed));
    let reason = site.world.state.job(jobs[0]).unwrap().reason.as_deref();
    assert!(matches!(reason, Some(Reason::CouldNotStart { cause: StartFailure::NotFound, .. })));
    assert_eq!(site.defects(), [0; 0]);

    site.silent.insert(1);
    let job = site.submit("mkae");
    site.run(2_000);
    assert_eq!(site.blocker(job), Some(Blocker::Checking));
    site.run(4_000);
    assert_eq!(site.state(job), JobState::Failed);
}

#[test]
fn jobs_outlast_a_restart_of_the_only_worker_that_can_start_them() {
    for (comes_back, end) in [(true, JobState::Running), (false, JobState::Failed)] {
        let mut site = Site::new(Rights::Shared, &[1, 1, 1], |worker, _| worker == 1);
        let worker = session(WorkerId(1));
        site.world.apply(NODE, Command::DetachWorker { worker, stream: 1 });
        let job = site.submit("make");
        site.run(50_000);
        assert_eq!(site.state(job), JobState::Pending);
        if comes_back {
            site.world.apply(NODE, Command::AttachWorker { worker, stream: 2, gateway: 1 });
        }
        site.run(20_000);
        assert_eq!(site.state(job), end);
    }
}

#[test]
fn a_removed_member_loses_the_workers_of_the_team() {
    for rights in [Rights::Shared, Rights::Private] {
        let mut site = Site::new(rights, &[], |_, _| true);
        site.world.add_worker(1, slots(2), false, Some(TEAM));
        let jobs = [BOB, ANA].map(|owner| site.submit_as(owner, spec("make"), of_team()));
        let members = vec![ANA.user().unwrap()];
        site.world.apply(
            ADMIN,
            AccessCommand::PutTeam { name: TEAM.into(), members, extensions: Extensions::default() }.into(),
        );
        site.run(1_000);
        assert_eq!(jobs.map(|job| site.state(job)), [JobState::Pending, JobState::Running]);
    }
}

#[test]
fn a_mistyped_command_costs_one_further_machine() {
    for (workers, jobs_per_worker, jobs, ordered) in
        [(&[][..], 1, 1, 2), (&[], 0, 1, 2), (&[8], 1, 5, 1), (&[1, 1], 1, 1, 0)]
    {
        let mut site = Site::new(Rights::Shared, workers, |_, _| false);
        site.add_pool("process", &[], (1, jobs_per_worker), None);
        let jobs: Vec<_> = (0..jobs).map(|_| site.submit("mkae")).collect();
        site.run(2_000);
        assert!(jobs.iter().all(|job| site.state(*job) == JobState::Failed), "{workers:?}");
        assert_eq!(site.ordered, ordered, "{workers:?}");
    }
}

#[test]
fn a_pool_replaces_a_bad_machine_but_not_for_ever() {
    let mut site = Site::new(Rights::Shared, &[], |worker, _| worker != 10_001);
    site.add_pool("process", &[], (1, 1), None);
    let job = site.submit("make");
    site.run(2_000);
    assert_eq!((site.state(job), site.ordered), (JobState::Running, 2));

    let mut site = Site::new(Rights::Shared, &[1], |worker, _| worker == 1);
    site.add_pool("process", &[], (1, 1), None);
    let jobs = [site.submit("make"), site.submit("make")];
    site.run(30_000);
    assert_eq!((jobs.map(|job| site.state(job)), site.ordered), ([JobState::Running, JobState::Pending], 2));
}

#[test]
fn jobs_without_gpus_leave_the_slots_beside_a_free_gpu() {
    let mut site = Site::new(Rights::Shared, &[4], |_, _| true);
    site.world.add_worker(2, Capacity { gpu: 2, ..slots(4) }, false, None);
    let training = JobSpec { resources: Resources { gpu: 1, ..Resources::default() }, ..spec("train") };
    site.submit_as(ADMIN, training, Extensions::default());
    let jobs: Vec<_> = (0..5).map(|_| site.submit("make")).collect();
    site.run(100);
    assert_eq!(jobs.iter().map(|job| site.worker_of(*job).0).collect::<Vec<_>>(), [1, 1, 1, 1, 2]);
}

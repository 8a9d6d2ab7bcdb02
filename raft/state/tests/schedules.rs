//! A model of schedules. Random puts, pauses, manual runs, elections, long runs and clock steps drive the leader's
//! [`step`]. The model keeps its own record of what was due and what runs, and checks:
//!
//! - each due time has one run or one stated reason;
//! - scheduled runs overlap only if that is allowed, and are skipped only beside a live run;
//! - a put keeps a pause, and a time is missed only if the leader was late;
//! - the schedule knows all live runs, and the end of each run in its history.

use std::collections::{BTreeMap, BTreeSet};

use hodei_scheduler::{
    Retention, remove_repeats,
    schedule_step::{Calendar, ScheduleStep, step},
};
use hodei_state::{
    State,
    access::TokenBinding,
    command::{
        AccessCommand, Command, CreateToken, Envelope, Init, OpenSession, PauseSchedule, PutSchedule, PutTemplate,
        RemoveByName, ScheduleFired, SubmitJob, UseToken,
    },
    events::Event,
    extensions::{Extensions, Field, Fields},
    ids::{AttemptRef, Caller, ClusterId, JobId, Millis, Role, SessionId, TokenId, UserId, WallTime, WorkerId},
    invariants,
    job::{JobState, LogEnd, Reason},
    level::FEATURE_LEVEL,
    outcome::Outcome,
    registry::{AgentInfo, Capacity, SessionRef},
    schedule::{
        DueDecision, Health, MissedRuns, Overlap, Run, RunEnd, RunResult, Schedule, TRACKING_LEVEL, Timing, run_id,
    },
    score::Choice,
    spec::{Body, JobSpec, defaults},
};

const NODE: Caller = Caller::Node(1);
const ADMIN: Caller = Caller::Admin(UserId(1));
const USER: Caller = Caller::User(UserId(2));
const WORKER: SessionRef = SessionRef { worker: WorkerId(3), session: SessionId(1) };
const NAME: &str = "sync";
const MINUTE_MS: u64 = 60_000;
const RUN_INTERVAL_MS: u64 = 5 * MINUTE_MS;

struct EveryPeriod;

impl Calendar for EveryPeriod {
    fn after(&self, at: WallTime) -> Option<WallTime> {
        Some(WallTime((at.0 / RUN_INTERVAL_MS + 1) * RUN_INTERVAL_MS))
    }

    fn last(&self, since: WallTime, until: WallTime) -> Option<WallTime> {
        Some(WallTime(until.0 / RUN_INTERVAL_MS * RUN_INTERVAL_MS)).filter(|last| *last > since)
    }
}

/// A cluster with one schedule, and what the model knows about it.
struct World {
    state: State,
    index: u64,
    random: u64,
    /// The wall clock. The stamp of the log is its maximum.
    now: u64,
    overlap: Overlap,
    is_paused: bool,
    /// Times that were due and have neither a run nor a reason yet.
    owed: BTreeSet<u64>,
    /// Times that have a run or a reason.
    answered: BTreeSet<u64>,
    live: BTreeMap<u64, AttemptRef>,
    ended: BTreeMap<u64, RunEnd>,
}

impl World {
    fn new(feature_level: u32, seed: u64) -> Self {
        let mut world = Self {
            state: State::new(),
            index: 0,
            random: seed,
            now: 10_000 * RUN_INTERVAL_MS + 1,
            overlap: Overlap::Skip,
            is_paused: false,
            owed: BTreeSet::new(),
            answered: BTreeSet::new(),
            live: BTreeMap::new(),
            ended: BTreeMap::new(),
        };
        let (address, version, admin) = ("a:1".to_string(), String::new(), (UserId(1), [2; 32]));
        let init = Init { cluster: ClusterId(1), ca: vec![1], address, key: [1; 32], version, feature_level, admin };
        world.apply(NODE, Command::Init(init));
        for (id, role) in [(2, Role::User), (3, Role::Agent)] {
            let (secret, nonce, key, id) = ([id; 32], [id; 16], [id + 10; 32], u128::from(id));
            let token = CreateToken { token: TokenId(id), role, secret, ttl_ms: MINUTE_MS, uses: 1 };
            world.apply(ADMIN, Command::CreateToken(token));
            let (address, version) = (String::new(), String::new());
            let used = UseToken { secret, role, nonce, key, id, address, version, feature_level };
            world.apply(NODE, Command::UseToken(used));
        }
        let info = AgentInfo { capacity: Capacity { slots: 1_000, ..Capacity::default() }, ..AgentInfo::default() };
        let open = OpenSession { on: WORKER, previous: None, info, adopted: Vec::new(), dead: Vec::new() };
        world.apply(Caller::Agent(WORKER.worker), Command::OpenSession(Box::new(open)));
        world.apply(NODE, Command::AttachWorker { worker: WORKER, stream: 1, gateway: 1 });
        world
    }

    /// A number below `bound` (SplitMix64).
    fn below(&mut self, bound: u64) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.random ^ (self.random >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (mixed ^ (mixed >> 31)) % bound
    }

    fn try_apply(&mut self, caller: Caller, command: Command) -> Outcome {
        self.index += 1;
        self.state.apply(self.index, 0, Millis(self.now), &Envelope { caller, command })
    }

    fn apply(&mut self, caller: Caller, command: Command) -> Outcome {
        let outcome = self.try_apply(caller, command);
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        outcome
    }

    fn schedule(&self) -> &Schedule {
        self.state.schedule(NAME).unwrap()
    }

    fn health(&self) -> Health {
        self.state.schedule_health(self.schedule(), WallTime(self.now))
    }

    fn wall_clock<F: Fields>(&self, field: Field<F, WallTime>) -> Extensions<F> {
        let is_tracked = self.state.feature_level() >= TRACKING_LEVEL;
        if is_tracked { Extensions::default().with(field, &WallTime(self.now)) } else { Extensions::default() }
    }

    fn definition(&self, missed: MissedRuns) -> PutSchedule {
        PutSchedule {
            name: NAME.to_string(),
            timing: Timing {
                cron: "*/5 * * * *".to_string(),
                timezone: "UTC".to_string(),
                missed,
                overlap: self.overlap,
            },
            next: EveryPeriod.after(WallTime(self.now)),
            work: Body::Inline(vec![1]),
            extensions: self.wall_clock(PutSchedule::NOW),
        }
    }

    fn put(&mut self, owner: Caller, missed: MissedRuns) {
        self.apply(owner, Command::PutSchedule(Box::new(self.definition(missed))));
    }

    fn pause(&mut self, paused: bool) -> Outcome {
        self.is_paused = paused;
        if paused {
            // The pause is their reason.
            self.owed.clear();
        }
        let (next, extensions) = (EveryPeriod.after(WallTime(self.now)), self.wall_clock(PauseSchedule::NOW));
        self.try_apply(
            ADMIN,
            Command::PauseSchedule(PauseSchedule { name: NAME.to_string(), paused, next, extensions }),
        )
    }

    fn pass(&mut self, ms: u64) {
        let times = (self.now / RUN_INTERVAL_MS + 1..=(self.now + ms) / RUN_INTERVAL_MS).map(|n| n * RUN_INTERVAL_MS);
        self.owed.extend(times.filter(|at| !self.is_paused && !self.answered.contains(at)));
        self.now += ms;
    }

    /// Submits a run and gives it a worker, unless it exists.
    fn submit(&mut self, at: u64) {
        let job = JobId(run_id(NAME, WallTime(at)));
        let spec =
            JobSpec { lost_after_ms: defaults::LOST_AFTER_MS, body: Body::Inline(vec![1]), ..JobSpec::default() };
        let submit = SubmitJob { job, digest: [0; 32], idempotency_key: None, spec };
        if self.apply(ADMIN, Command::SubmitJob(Box::new(submit))) == (Outcome::Submitted { job, existing: false }) {
            self.apply(NODE, Command::Assign { job, attempt: 1, on: WORKER, heartbeat: 1, choice: Choice::default() });
            self.live.insert(at, self.state.attempt(job, 1).unwrap().id);
        }
    }

    fn note(&mut self, at: u64) {
        let (name, result) = (NAME.to_string(), RunResult::Job);
        let fired = ScheduleFired { name, at: WallTime(at), result, problem: None, extensions: Extensions::default() };
        self.apply(NODE, Command::ScheduleFired(Box::new(fired)));
    }

    fn run_by_hand(&mut self) -> u64 {
        self.pass(1);
        let is_free = |at: &u64| {
            !at.is_multiple_of(RUN_INTERVAL_MS) && !self.live.contains_key(at) && !self.ended.contains_key(at)
        };
        let at = (self.now..u64::MAX).find(is_free).unwrap();
        self.submit(at);
        self.note(at);
        at
    }

    /// Starts a run for a past due time.
    fn run_for(&mut self, due: u64) -> u64 {
        self.pass(1);
        let at = self.now;
        self.submit(at);

        let extensions = Extensions::default().with(ScheduleFired::DUE, &WallTime(due));
        let fired = ScheduleFired {
            name: NAME.to_string(),
            at: WallTime(at),
            result: RunResult::Job,
            problem: None,
            extensions,
        };
        self.apply(NODE, Command::ScheduleFired(Box::new(fired)));
        at
    }

    fn end(&mut self, at: u64, code: i32) {
        let attempt = self.live.remove(&at).unwrap();
        let end = match code {
            _ if self.state.job(attempt.job).unwrap().cancel.is_some() => RunEnd::Cancelled,
            0 => RunEnd::Succeeded,
            _ => RunEnd::Failed,
        };
        let (reason, log) = (Reason::Exited { code }, LogEnd::default());
        self.apply(NODE, Command::JobResult { attempt, by: WORKER, reason, log, part: None });
        self.ended.insert(at, end);
    }

    /// Records that the times from `first` to `last` have a run or a reason.
    fn answer(&mut self, first: u64, last: u64) {
        self.owed.retain(|at| !(first..=last).contains(at));
        self.answered.extend((first..=last).step_by(RUN_INTERVAL_MS as usize));
    }

    /// Carries out one step. With `dies`, the leader dies between a submission and its record. Returns whether there
    /// was something to do.
    fn lead(&mut self, dies: bool) -> bool {
        match step(&self.state, self.schedule(), &EveryPeriod, WallTime(self.now)) {
            ScheduleStep::Wait(_) => return false,
            ScheduleStep::Propose(command) => self.propose(&command),
            ScheduleStep::Cancel(runs) => {
                assert_eq!(self.overlap, Overlap::Replace, "a run is cancelled");
                for run in runs {
                    self.apply(ADMIN, Command::CancelJob { job: JobId(run_id(NAME, run.at)), reason: String::new() });
                }
            }
            ScheduleStep::Submit(WallTime(at)) => {
                let is_new = !self.live.contains_key(&at) && !self.ended.contains_key(&at);
                let may_start = self.overlap == Overlap::Allow || self.live.is_empty();
                assert!(!is_new || may_start, "the run for {at} starts beside {:?}", self.live.keys());
                self.submit(at);
                if !dies {
                    self.note(at);
                    self.answer(at, at);
                }
            }
        }
        true
    }

    fn propose(&mut self, command: &Command) {
        self.apply(NODE, command.clone());
        match command {
            Command::ScheduleFired(fired) => {
                assert!(!self.live.is_empty() && self.overlap != Overlap::Allow, "{fired:?} without an overlap");
                self.answer(fired.at.0, fired.at.0);
            }
            Command::FireSchedule(fire) if fire.due == DueDecision::Missed => {
                let last = self.now / RUN_INTERVAL_MS * RUN_INTERVAL_MS;
                let is_late = self.now - last > MINUTE_MS && self.schedule().timing.missed == MissedRuns::Never;
                assert!(is_late || !self.owed.contains(&last), "{last} is missed at {}", self.now);
                assert!(self.schedule().run(fire.at).is_some(), "no reason for {fire:?}");
                self.answer(fire.at.0, last);
            }
            Command::FireSchedule(fire) => {
                let outcomes = self.state.outcomes(self.schedule());
                let stated = self.schedule().due.and_then(|due| Some((*outcomes.missed_since.get(&due)?, due)));
                stated.into_iter().for_each(|(first, due)| self.answer(first.0, due.0 - RUN_INTERVAL_MS));
                assert!(fire.due != DueDecision::Moved || self.owed.is_empty(), "{:?} are dropped", self.owed);
            }
            _ => {}
        }
    }

    /// Lets the leader work until it waits, and compares the schedule with the model.
    fn catch_up(&mut self) {
        assert!((0..20).any(|_| !self.lead(false)), "the leader never rests");
        let schedule = self.schedule();
        assert_eq!(schedule.paused.is_some(), self.is_paused, "the pause");
        let waits = schedule.due.is_some() && self.overlap == Overlap::Replace && !self.live.is_empty();
        assert!(waits || self.owed.is_empty(), "{:?} have neither a run nor a reason", self.owed);
        let live: BTreeSet<_> = self.state.live_runs(schedule).iter().map(|run| run.at.0).collect();
        assert_eq!(live, self.live.keys().copied().collect(), "the live runs");
        let ends = self.state.outcomes(schedule).ends;
        for run in schedule.runs.iter().filter(|run| run.is_started()) {
            assert_eq!(ends.get(&run.at), self.ended.get(&run.at.0), "the end of {run:?}");
        }
    }

    fn random_event(&mut self, has_long_runs: bool) {
        match self.below(40) {
            0 | 1 => {
                self.overlap = [Overlap::Skip, Overlap::Skip, Overlap::Replace, Overlap::Allow][self.below(4) as usize];
                let missed = [MissedRuns::Latest, MissedRuns::Never][self.below(2) as usize];
                self.put(ADMIN, missed);
            }
            2 => drop(self.pause(true)),
            3..=5 => drop(self.pause(false)),
            6 | 7 => drop(self.run_by_hand()),
            8..=15 => {
                // The oldest run goes on for longer than the history reaches.
                let (skipped, code) = (usize::from(has_long_runs) + self.below(2) as usize, self.below(2) as i32);
                self.live.keys().nth(skipped).copied().into_iter().for_each(|at| self.end(at, code));
            }
            // An election: a leader dies after some steps, and the next one has only the rows.
            16..=18 => {
                for _ in 0..self.below(4) {
                    self.lead(true);
                }
                self.state = State::from_rows(self.state.rows()).unwrap();
            }
            // An outage, or a clock that steps forward.
            19 => {
                let ms = self.below(9 * RUN_INTERVAL_MS);
                self.pass(ms);
            }
            // The clock steps back. The stamp stays ahead.
            20 => {
                self.catch_up();
                if self.schedule().due.is_none() {
                    self.now -= self.below(9 * RUN_INTERVAL_MS);
                    self.catch_up();
                }
            }
            21..=24 => self.pass(RUN_INTERVAL_MS - self.now % RUN_INTERVAL_MS),
            _ => {
                let delay = self.below(2 * MINUTE_MS);
                self.catch_up();
                self.pass(RUN_INTERVAL_MS - self.now % RUN_INTERVAL_MS + delay);
                self.catch_up();
            }
        }
    }
}

fn run_model(level: u32, seed: u64) {
    let mut world = World::new(level, seed);
    world.put(ADMIN, MissedRuns::Latest);
    for _ in 0..300 {
        world.random_event(seed.is_multiple_of(2));
    }
    world.catch_up();
    assert_eq!(invariants::check(&world.state), []);
}

#[test]
fn each_due_time_has_one_run_or_one_reason_and_runs_overlap_only_if_allowed() {
    for seed in 0..crate::sample::of(24) {
        println!("seed {seed}");
        run_model(FEATURE_LEVEL, seed);
    }
}

/// Level 3 forgets pauses, due times and long runs, and its log entries still apply that way.
#[test]
#[should_panic(expected = "have neither a run nor a reason")]
fn the_model_catches_the_faults_of_level_3() {
    (0..24).for_each(|seed| run_model(3, seed));
}

#[test]
fn a_failure_outlives_its_job_and_lasts_until_a_success() {
    let mut world = World::new(FEATURE_LEVEL, 0);
    let put = world.definition(MissedRuns::Latest);
    let extensions = put.extensions.clone().with(PutSchedule::EXPECT_SUCCESS_WITHIN, &MINUTE_MS);
    let put = Command::PutSchedule(Box::new(PutSchedule { extensions, ..put }));
    world.apply(ADMIN, put.clone());
    let at = world.run_by_hand();
    world.end(at, 1);
    let failed = Health::Failed(Run { at: WallTime(at), result: RunResult::Job });
    assert_eq!(world.health(), failed, "before it is settled");
    world.catch_up();
    world.apply(ADMIN, Command::RemoveJobs { jobs: vec![JobId(run_id(NAME, WallTime(at)))] });
    world.apply(ADMIN, put.clone());
    assert_eq!(world.health(), failed);

    let at = world.run_by_hand();
    world.pass(2 * MINUTE_MS);
    world.end(at, 0);
    world.catch_up();
    world.pass(MINUTE_MS);
    assert_eq!(world.health(), Health::Ok, "the time counts from the end of the run");
    world.pass(1);
    world.apply(ADMIN, put);
    assert_eq!(world.health(), Health::Overdue, "a put does not restart it");
}

#[test]
fn a_run_that_starts_after_its_time_was_given_up_is_tracked() {
    let mut world = World::new(FEATURE_LEVEL, 0);
    world.put(ADMIN, MissedRuns::Latest);
    world.run_by_hand();
    world.pass(RUN_INTERVAL_MS - world.now % RUN_INTERVAL_MS);
    world.catch_up();
    assert_eq!(world.schedule().run(WallTime(world.now)), Some(RunResult::Overlapped));
    world.submit(world.now);
    world.note(world.now);
    assert_eq!(world.state.live_runs(world.schedule()).len(), 2);
}

#[test]
fn three_runs_that_are_skipped_behind_one_without_a_timeout_block_a_schedule() {
    for timeout_ms in [None, Some(60 * MINUTE_MS)] {
        let mut world = World::new(FEATURE_LEVEL, 0);
        world.put(ADMIN, MissedRuns::Latest);
        let at = world.now;
        let job = JobId(run_id(NAME, WallTime(at)));
        let spec = JobSpec {
            lost_after_ms: defaults::LOST_AFTER_MS,
            timeout_ms,
            body: Body::Inline(vec![1]),
            ..JobSpec::default()
        };
        world.apply(
            ADMIN,
            Command::SubmitJob(Box::new(SubmitJob { job, digest: [0; 32], idempotency_key: None, spec })),
        );
        world.apply(NODE, Command::Assign { job, attempt: 1, on: WORKER, heartbeat: 1, choice: Choice::default() });
        world.live.insert(at, world.state.attempt(job, 1).unwrap().id);
        world.note(at);

        for _ in 0..3 {
            assert_eq!(world.health(), Health::Ok);
            world.pass(RUN_INTERVAL_MS - world.now % RUN_INTERVAL_MS);
            world.catch_up();
        }
        let blocked = Health::Blocked(Run { at: WallTime(at), result: RunResult::Job });
        let expected = if timeout_ms.is_some() { Health::Ok } else { blocked };
        assert_eq!(world.health(), expected);

        let manual = world.run_by_hand();
        world.end(manual, 0);
        assert_eq!(world.health(), expected, "a manual run does not unblock the schedule");

        world.end(at, 0);
        assert_eq!(world.health(), Health::Ok);
    }
}

#[test]
fn replacing_the_keys_of_the_owner_pauses_a_schedule() {
    for (level, replace, expected) in [(9, true, Health::Paused), (9, false, Health::Ok), (8, true, Health::Ok)] {
        let mut world = World::new(level, 0);
        world.put(USER, MissedRuns::Latest);

        let token = CreateToken { token: TokenId(9), role: Role::User, secret: [9; 32], ttl_ms: MINUTE_MS, uses: 1 };
        let binding = TokenBinding::User { user: UserId(2), replace };
        world
            .apply(ADMIN, AccessCommand::CreateBoundToken { token, binding, extensions: Extensions::default() }.into());
        assert_eq!(world.health(), expected, "level {level}");

        world.put(USER, MissedRuns::Latest);
        assert_eq!(world.health(), expected, "a put does not resume it");
        world.pause(false);
        assert_eq!(world.health(), Health::Ok);
    }
}

#[test]
fn a_retry_is_a_live_run_and_its_success_counts() {
    let mut world = World::new(FEATURE_LEVEL, 0);
    world.put(ADMIN, MissedRuns::Latest);
    let at = world.run_by_hand();
    world.end(at, 1);
    world.catch_up();
    let (job, of) = (JobId(77), JobId(run_id(NAME, WallTime(at))));
    world.apply(ADMIN, Command::RetryJob { job, of });
    world.apply(ADMIN, Command::RetryJob { job: JobId(78), of });
    world.apply(ADMIN, Command::CancelJob { job: JobId(78), reason: "one too many".into() });
    assert_eq!(world.state.live_runs(world.schedule()).len(), 1);
    world.apply(NODE, Command::Assign { job, attempt: 1, on: WORKER, heartbeat: 1, choice: Choice::default() });
    world.live.insert(at, world.state.attempt(job, 1).unwrap().id);
    assert!(matches!(world.health(), Health::Failed(_)));
    world.end(at, 0);
    assert_eq!(world.health(), Health::Ok);
}

#[test]
fn the_health_is_that_of_the_newest_due_time() {
    for (level, older_code, newer_code, is_healthy) in
        [(6, 0, 1, false), (6, 1, 0, true), (5, 0, 1, true), (5, 1, 0, false)]
    {
        let mut world = World::new(level, 0);
        world.put(ADMIN, MissedRuns::Latest);
        let older = world.run_by_hand();
        let newer = world.run_by_hand();
        world.end(newer, newer_code);
        world.catch_up();
        world.end(older, older_code);
        assert_eq!(world.health() == Health::Ok, is_healthy, "level {level}, before it is settled");
        world.catch_up();
        assert_eq!(world.health() == Health::Ok, is_healthy, "level {level}");
    }
}

#[test]
fn a_run_from_a_clock_that_was_ahead_does_not_stay_the_newest() {
    let mut world = World::new(FEATURE_LEVEL, 0);
    world.put(ADMIN, MissedRuns::Latest);
    let ahead = world.run_by_hand();
    world.end(ahead, 1);
    world.catch_up();
    world.now -= MINUTE_MS;
    let at = world.run_by_hand();
    world.end(at, 0);
    assert_eq!(world.health(), Health::Ok);
}

#[test]
fn nobody_takes_the_id_of_a_future_run() {
    let mut world = World::new(FEATURE_LEVEL, 0);
    world.put(ADMIN, MissedRuns::Latest);
    let next = world.schedule().next.unwrap().0;
    let spec = JobSpec { lost_after_ms: defaults::LOST_AFTER_MS, body: Body::Inline(vec![1]), ..JobSpec::default() };
    let submit = SubmitJob { job: JobId(run_id(NAME, WallTime(next))), digest: [0; 32], idempotency_key: None, spec };
    let envelope = Envelope { caller: ADMIN, command: Command::SubmitJob(Box::new(submit)) };
    assert!(matches!(world.state.clone().apply(u64::MAX, 0, Millis(0), &envelope), Outcome::Refused(_)));
    world.pass(next - world.now);
    world.catch_up();
    assert!(world.live.contains_key(&next));
}

#[test]
fn a_put_lifts_only_the_pause_of_a_revocation() {
    for paused_on_request in [None, Some("before"), Some("after")] {
        let mut world = World::new(FEATURE_LEVEL, 0);
        world.put(USER, MissedRuns::Latest);
        if paused_on_request == Some("before") {
            world.pause(true);
        }
        world.apply(ADMIN, Command::RevokeUser { user: UserId(2), extensions: Extensions::default() });
        if paused_on_request == Some("after") {
            world.pause(true);
        }
        assert!(matches!(world.pause(false), Outcome::Refused(_)), "its runs would be refused");
        world.put(ADMIN, MissedRuns::Latest);
        assert_eq!(world.schedule().paused.is_some(), paused_on_request.is_some(), "{paused_on_request:?}");
    }
}

impl World {
    fn put_template(&mut self, by: Caller, digest: u8) {
        self.pass(1);
        let (name, file) = (NAME.to_string(), Body::Inline(vec![1]));
        self.apply(
            by,
            Command::PutTemplate(Box::new(PutTemplate {
                name,
                digest: [digest; 32],
                file,
                extensions: Extensions::default(),
            })),
        );
        self.pass(1);
    }

    fn remove_template(&mut self) {
        self.apply(
            USER,
            Command::RemoveTemplate(RemoveByName { name: NAME.to_string(), extensions: Extensions::default() }),
        );
    }

    fn version(&self, pinned: Option<u32>) -> Option<u32> {
        self.state.scheduled_version(self.schedule(), NAME, pinned).map(|version| version.version)
    }
}

#[test]
fn an_administrator_follows_only_versions_of_administrators() {
    // Only shared rights let a user add a version to an administrator's template.
    let mut world = World::new(hodei_state::access::CONFINEMENT_LEVEL - 1, 0);
    world.put_template(ADMIN, 1);
    world.put_template(USER, 2);
    world.put(ADMIN, MissedRuns::Latest);
    assert_eq!((world.version(None), world.version(Some(2))), (Some(1), Some(2)));
    world.put_template(ADMIN, 2);
    assert_eq!(world.version(None), Some(3), "an administrator adopts a file by putting it");
    world.remove_template();
    assert!(world.state.template(NAME).is_none() && world.state.templates().next().is_none());
    world.put_template(USER, 3);
    assert_eq!((world.version(None), world.version(Some(1))), (None, None));
    world.put(USER, MissedRuns::Latest);
    assert_eq!(world.version(None), Some(4), "no version is used twice");
}

#[test]
fn a_schedule_of_level_3_keeps_the_version_that_it_was_put_with() {
    let mut world = World::new(3, 0);
    world.put_template(USER, 1);
    world.put(ADMIN, MissedRuns::Latest);
    world.put_template(USER, 2);
    assert_eq!(world.version(None), Some(1));
    world.remove_template();
    world.put_template(USER, 3);
    assert_eq!((world.version(None), world.version(Some(1))), (None, None), "version 1 is another file now");
}

/// Lets some minutes pass, and runs the schedule to its end with an exit code.
fn run_after(world: &mut World, minutes: u64, code: i32) -> JobId {
    world.pass(minutes * MINUTE_MS);
    world.catch_up();

    let at = world.now / RUN_INTERVAL_MS * RUN_INTERVAL_MS;
    world.end(at, code);
    world.catch_up();
    JobId(run_id(NAME, WallTime(at)))
}

#[test]
fn a_run_is_a_repeat_if_the_next_one_soon_ends_the_same_way() {
    let mut world = World::new(FEATURE_LEVEL, 0);
    world.put(ADMIN, MissedRuns::Latest);
    let manual = world.run_by_hand();
    world.end(manual, 0);

    let runs = [(5, 0), (5, 0), (5, 1), (5, 1), (5, 0), (15, 0), (20, 0)];
    let jobs = runs.map(|(minutes, code)| run_after(&mut world, minutes, code));
    // The newest run is still live.
    world.pass(RUN_INTERVAL_MS);
    world.catch_up();

    assert_eq!(jobs.map(|job| world.state.is_repeat_job(job)), [true, false, true, false, true, false, false]);
    assert!(!world.state.is_repeat(run_id(NAME, WallTime(manual))));
}

/// The events about a job that are not routine.
fn notable_events(state: &State, job: JobId) -> Vec<Event> {
    let mut is_routine = state.routine_predicate();
    let events = state.events_after(state.newest_dropped_event()).unwrap().map(|record| record.event);
    events.filter(|event| event.job() == Some(job) && !is_routine(event)).collect()
}

#[test]
fn soon_after_a_successful_run_only_a_failure_is_notable() {
    let mut world = World::new(FEATURE_LEVEL, 0);
    world.put(ADMIN, MissedRuns::Latest);
    let runs = [(5, 0), (5, 0), (5, 1), (5, 0), (20, 0)];
    let [first, second, failed, recovered, late] = runs.map(|(minutes, code)| run_after(&mut world, minutes, code));
    let manual = JobId(run_id(NAME, WallTime(world.run_by_hand())));

    for job in [first, recovered, late, manual] {
        assert!(matches!(notable_events(&world.state, job)[..], [Event::JobSubmitted { .. }, ..]));
    }
    assert!(notable_events(&world.state, second).is_empty());
    assert!(matches!(notable_events(&world.state, failed)[..], [Event::JobEnded { state: JobState::Failed, .. }]));

    // Retention changes neither verdict.
    world.apply(NODE, Command::RemoveJobs { jobs: vec![second, failed] });
    assert!(world.state.job(second).is_none());
    assert_eq!([second, failed].map(|job| notable_events(&world.state, job).len()), [0, 1]);
}

#[test]
fn repeats_beyond_the_history_are_removed_before_older_work() {
    let mut world = World::new(FEATURE_LEVEL, 0);
    world.put(ADMIN, MissedRuns::Latest);
    let manual = world.run_by_hand();
    world.end(manual, 0);
    run_after(&mut world, 5, 1);
    let polls: Vec<_> = (0..55).map(|_| run_after(&mut world, 5, 0)).collect();

    let keeping = |count| remove_repeats(&world.state, Retention { count, ..Retention::of(&world.state) });
    assert!(keeping(57).is_empty());
    assert_eq!(keeping(55), [Command::RemoveJobs { jobs: polls[..2].to_vec() }]);
    assert_eq!(keeping(1), [Command::RemoveJobs { jobs: polls[..5].to_vec() }]);
}

#[test]
fn runs_for_earlier_times_leave_the_health_alone() {
    for newest_code in [0, 1] {
        let mut world = World::new(FEATURE_LEVEL, 0);
        world.put(ADMIN, MissedRuns::Latest);
        let newest = world.run_by_hand();
        world.end(newest, newest_code);
        world.catch_up();

        // These are more runs than the history holds.
        let runs: Vec<_> = (1..=60).map(|number| world.run_for(newest - number * RUN_INTERVAL_MS)).collect();
        for at in runs {
            world.end(at, 1 - newest_code);
            world.catch_up();
            assert_eq!(world.health() == Health::Ok, newest_code == 0);
        }
        assert_eq!(invariants::check(&world.state), Vec::new());

        let again = world.run_for(newest);
        world.end(again, 1 - newest_code);
        assert_eq!(world.health() == Health::Ok, newest_code == 1, "a run for the newest time counts");
    }
}

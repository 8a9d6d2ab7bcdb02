//! Tells a machine's defect from a job's mistake.
//!
//! A worker that lacks a job's working directory, account or program declines the job. The leader then asks the other
//! workers whether they could start it, which needs no slot. One [`Check`] serves all jobs of a class that need the same.
//!
//! ```text
//! Open ──► Proven    a worker can: such jobs wait for it, and avoid the workers that cannot
//!      ──► Awaited   a worker that may be able to has just gone, perhaps for a restart
//!      ──► Trial     only one worker has said no, and a pool creates another
//!      ──► Refuted   no worker can: the declined jobs fail with the reason of their attempt
//! ```
//!
//! The round of questions is repeated, so a repaired worker gets such jobs again. A job fails only by a round that began
//! after its decline. A new leader begins anew, with the declined jobs of the state.
//!
//! A job's own process can decline its worker too. No agent can answer for that, so such a check asks nobody: it counts as
//! proven while a suitable worker has not declined, and the jobs try that worker. The reason may be a job's entries or data,
//! so that check serves only one job or array. Like jobs only begin with the workers that it has left.

use std::collections::{BTreeMap, BTreeSet};

use hodei_state::{
    State, agent, codec,
    command::Command,
    ids::{Caller, JobId, Millis, WorkerId},
    index::queue::{Class, class_of},
    job::Job,
    more::More,
    pipeline::Terms,
    registry::Worker,
    spec::{Action, Body, JobSpec, decode_execution},
};
use imbl::OrdSet;
use xxhash_rust::xxh3::xxh3_64;

use crate::{demand::Demand, provision::pools};

/// How long a round waits for its answers, and the time between two rounds.
const ROUND_INTERVAL_MS: u64 = 5_000;
const RESEND_INTERVAL_MS: u64 = 1_000;
/// How long a worker's yes counts, and how long a worker that has gone is awaited. It outlasts a restart of the agent.
pub(super) const RESTART_TIMEOUT_MS: u64 = 60_000;
/// How long declined jobs wait for a new machine, or for workers to come back.
const TRIAL_TIMEOUT_MS: u64 = 120_000;
/// How long a check is kept after its last declined job: if it knows a defect, and otherwise.
const DEFECT_RETENTION_MS: u64 = 3_600_000;
const RETENTION_MS: u64 = 10_000;
/// How long jobs avoid a worker that the process of a like job has declined. Only another try shows a repair.
const AVOIDANCE_MS: u64 = 60_000;
/// A worker that has declined so many kinds of an owner's jobs gets no new kind for a while. Each job may have a directory
/// of its own below a missing one.
const PAUSE_AFTER_CHECKS: u32 = 3;
const PAUSE_DURATION_MS: u64 = 10_000;
/// So many machines have to be unfit before the job or their pool is blamed.
const ENOUGH_MACHINES: usize = 2;
/// A job fails that was declined so often, whatever the workers say.
const MAX_DECLINES: usize = 16;
/// Maximum number of checks, and of the declined jobs that one call looks at.
const MAX_CHECKS: usize = 256;
/// Once a call has so many questions, further checks wait for the next one.
const MAX_QUESTIONS: usize = 10_000;

/// Asks a worker whether it could start a job. The answer repeats `key` and `round`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StartQuestion {
    pub worker: WorkerId,
    pub job: JobId,
    pub key: u64,
    pub round: u64,
}

/// What is known not to start a job.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Unfit {
    workers: OrdSet<WorkerId>,
    pub(crate) pools: Vec<String>,
    /// Whether the job may just as well be mistaken.
    pub(crate) is_in_doubt: bool,
    /// Whether the job waits for the answers of the workers.
    pub(crate) withholds: bool,
}

impl Unfit {
    pub(crate) fn has(&self, worker: WorkerId) -> bool {
        self.workers.contains(&worker)
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    #[default]
    Open,
    Proven,
    Awaited,
    Trial,
    /// By the round that began at this time.
    Refuted(Millis),
}

#[derive(Clone, Debug, Default)]
struct Round {
    began: Millis,
    /// Whether all suitable workers are asked, and the verdict is still to come.
    decides: bool,
    unanswered: BTreeSet<WorkerId>,
    resend_at: Millis,
}

#[derive(Clone, Debug)]
struct Check {
    /// The job that workers are asked about.
    job: JobId,
    owner: Caller,
    /// What like jobs have in common: see [`kind_of`].
    kind: u64,
    /// Whether processes have declined, and not agents.
    is_by_process: bool,
    stage: Stage,
    opened_at: Millis,
    /// When a declined job was last seen.
    needed_at: Millis,
    last_decline: (Millis, WorkerId),
    lacking: OrdSet<WorkerId>,
    lacking_pools: Vec<String>,
    /// The newest yes.
    proof: Option<(Millis, WorkerId)>,
    round: Round,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct StartChecks {
    checks: BTreeMap<u64, Check>,
    /// The declined job with which the next call begins.
    go_on: Option<JobId>,
    paused: BTreeMap<Caller, OrdSet<WorkerId>>,
    /// How many declined jobs of each class may be mistaken.
    in_doubt: BTreeMap<Class, u64>,
    /// [`State::stepped_ms`] when the checks began.
    stepped_ms: u64,
}

impl StartChecks {
    pub(crate) fn unfit(&self, state: &State, job: &Job, spec: &JobSpec) -> Unfit {
        let by_process = state.declined(job.id).map(|(.., end)| end.reason.is_own_decline());
        let is_declined = by_process.is_some();
        let Some(check) = self.find(state, job, spec, by_process) else {
            let workers = self.paused.get(&job.owner).cloned().unwrap_or_default();
            return Unfit { workers, withholds: is_declined, ..Unfit::default() };
        };
        // Without a proof, further jobs are tried, so that they fail as soon as the first does.
        if !is_declined && matches!(check.stage, Stage::Trial | Stage::Refuted(_)) {
            return Unfit::default();
        }
        Unfit {
            workers: check.lacking.clone(),
            pools: check.lacking_pools.clone(),
            is_in_doubt: check.stage != Stage::Proven,
            withholds: is_declined && matches!(check.stage, Stage::Open | Stage::Refuted(_)),
        }
    }

    /// The check that a job follows. `by_process` says who has declined it, if it is declined.
    fn find(&self, state: &State, job: &Job, spec: &JobSpec, by_process: Option<bool>) -> Option<&Check> {
        if self.checks.is_empty() {
            return None;
        }
        let of_agents = || self.checks.get(&kind_of(state, job, spec, false).1);
        if by_process == Some(false) {
            return of_agents();
        }
        let kind = kind_of(state, job, spec, true).1;
        let own = self.checks.get(&own_key(state, job, kind));
        if by_process.is_some() {
            return own;
        }
        // The workers of several checks together could leave the job none.
        let alike = self.checks.values().filter(|check| check.kind == kind && check.stage == Stage::Proven);
        own.or_else(of_agents).or_else(|| alike.max_by_key(|check| check.last_decline))
    }

    /// How many jobs of a class need no new worker, unless they are among the [`Self::trials`].
    pub(crate) fn in_doubt(&self, class: Class) -> u64 {
        self.in_doubt.get(&class).copied().unwrap_or_default()
    }

    /// The jobs that get one further machine each. Like jobs share one.
    pub(crate) fn trials<'a>(&'a self, state: &'a State) -> impl Iterator<Item = &'a Job> {
        let trials = self.checks.values().filter(|check| check.stage == Stage::Trial);
        let jobs: BTreeMap<_, _> =
            trials.filter_map(|check| Some((check.kind, state.declined(check.job)?.0))).collect();
        jobs.into_values()
    }

    /// The workers that cannot start what others can, each with one such job.
    pub(crate) fn defects(&self) -> BTreeMap<WorkerId, JobId> {
        let proven = self.checks.values().filter(|check| check.knows_defect());
        proven.flat_map(|check| check.lacking.iter().map(|worker| (*worker, check.job))).collect()
    }

    pub(crate) fn is_idle(&self, state: &State) -> bool {
        self.checks.is_empty() && state.indexes().declined.is_empty()
    }

    pub(crate) fn answer(&mut self, worker: WorkerId, (key, round): (u64, u64), can_start: bool) {
        let Some(check) = self.checks.get_mut(&key).filter(|check| check.round.began.0 == round) else { return };
        if !check.round.unanswered.remove(&worker) {
            return;
        }
        if can_start {
            check.lacking.remove(&worker);
            check.proof = Some((check.round.began, worker));
        } else {
            check.lacking.insert(worker);
        }
    }

    /// Takes new declines and answers into account. Returns the questions to send, and the command for jobs that fail.
    /// `was_heard`: whether a worker has sent a heartbeat within [`RESTART_TIMEOUT_MS`].
    pub(crate) fn advance(
        &mut self,
        state: &State,
        now: Millis,
        was_heard: &dyn Fn(WorkerId) -> bool,
    ) -> (Vec<StartQuestion>, Option<Command>) {
        // After a step of the stamp, the checks and their timeouts begin anew, as after an election.
        if self.stepped_ms != state.stepped_ms() {
            *self = Self { stepped_ms: state.stepped_ms(), ..Self::default() };
        }
        let mut ids = state.indexes().declined.range(self.go_on.unwrap_or(JobId(0))..).copied();
        let declined: Vec<_> = ids.by_ref().take(MAX_CHECKS).filter_map(|id| self.note(state, id, now)).collect();
        self.go_on = ids.next();
        let mut questions = Vec::new();
        self.checks.retain(|key, check| {
            let Some(job) = state.job(check.job).filter(|_| check.is_needed(now)) else { return false };
            check.advance(state, job, now, was_heard);
            if now >= check.round.resend_at && questions.len() < MAX_QUESTIONS {
                let job = check.job;
                let key = *key;
                let round = check.round.began.0;
                questions.extend(check.round.unanswered.iter().map(|&worker| StartQuestion {
                    worker,
                    job,
                    key,
                    round,
                }));
                check.round.resend_at = now.plus(RESEND_INTERVAL_MS);
            }
            true
        });
        self.pause(now);
        self.in_doubt.clear();
        let mut jobs = Vec::new();
        for (job, (class, key), at) in declined {
            let stage = self.checks.get(&key).map(|check| check.stage);
            if stage != Some(Stage::Proven) {
                *self.in_doubt.entry(class).or_default() += 1;
            }
            let declines = state.attempts(job).filter(|attempt| attempt.was_unfit()).count();
            if matches!(stage, Some(Stage::Refuted(began)) if at <= began) || declines >= MAX_DECLINES {
                jobs.push(job);
            }
        }
        let more = More::default().with(Command::ALL_UNFIT, &());
        (questions, (!jobs.is_empty()).then_some(Command::FailJobs { jobs, message: String::new(), more }))
    }

    /// Adds a declined job to its check. Returns the job, its keys and the time of its decline.
    fn note(&mut self, state: &State, id: JobId, now: Millis) -> Option<(JobId, (Class, u64), Millis)> {
        let (job, attempt, end) = state.declined(id).filter(|(job, ..)| state.hold(job).is_none())?;
        let is_by_process = end.reason.is_own_decline();
        let (class, kind) = kind_of(state, job, &state.spec(id)?, is_by_process);
        let key = if is_by_process { own_key(state, job, kind) } else { kind };
        if self.checks.len() >= MAX_CHECKS && !self.checks.contains_key(&key) {
            let decided = self.checks.iter().filter(|(_, check)| check.stage != Stage::Open && check.needed_at < now);
            let oldest = decided.min_by_key(|(_, check)| check.needed_at).map(|(key, _)| *key)?;
            self.checks.remove(&oldest);
        }
        let check = self.checks.entry(key).or_insert_with(|| Check {
            job: id,
            owner: job.owner,
            kind,
            is_by_process,
            stage: Stage::Open,
            opened_at: now,
            needed_at: now,
            last_decline: (end.at, attempt.worker),
            lacking: OrdSet::new(),
            lacking_pools: Vec::new(),
            proof: None,
            round: Round::default(),
        });
        check.needed_at = now;
        if end.at > check.round.began || is_by_process {
            check.last_decline = check.last_decline.max((end.at, attempt.worker));
            check.lacking.insert(attempt.worker);
        }
        if is_by_process {
            // The check may be newer than the job's earlier declines.
            let declines = state.attempts(id).rev().take_while(|attempt| attempt.was_unfit());
            let own = declines.filter(|attempt| attempt.end.as_ref().is_some_and(|end| end.reason.is_own_decline()));
            check.lacking.extend(own.map(|attempt| attempt.worker));
        }
        if state.job(check.job).is_none_or(|job| job.state.is_terminal()) {
            check.count_start(state);
            check.job = id;
        }
        Some((id, (class, key), end.at))
    }

    fn pause(&mut self, now: Millis) {
        let mut declines = BTreeMap::<_, (u32, Millis)>::new();
        for check in self.checks.values().filter(|check| check.knows_defect()) {
            let (at, worker) = check.last_decline;
            if check.lacking.contains(&worker) {
                let (count, newest) = declines.entry((check.owner, worker)).or_default();
                (*count, *newest) = (*count + 1, at.max(*newest));
            }
        }
        self.paused.clear();
        for ((owner, worker), (count, newest)) in declines {
            if count >= PAUSE_AFTER_CHECKS && now < newest.plus(PAUSE_DURATION_MS) {
                self.paused.entry(owner).or_default().insert(worker);
            }
        }
    }
}

impl Check {
    fn knows_defect(&self) -> bool {
        self.stage == Stage::Proven && !self.lacking.is_empty() && !self.is_by_process
    }

    fn is_needed(&self, now: Millis) -> bool {
        let retention = match self.stage {
            _ if self.knows_defect() => DEFECT_RETENTION_MS,
            Stage::Proven if self.is_by_process => AVOIDANCE_MS,
            _ => RETENTION_MS,
        };
        now < self.needed_at.plus(retention)
    }

    /// A process of the job is a proof too. Its worker may be gone before it is asked.
    fn count_start(&mut self, state: &State) {
        let newest = state.attempts(self.job).next_back().filter(|_| !self.is_by_process);
        self.proof = self.proof.max(newest.and_then(|attempt| Some((attempt.started_at?, attempt.worker))));
    }

    fn advance(&mut self, state: &State, job: &Job, now: Millis, was_heard: &dyn Fn(WorkerId) -> bool) {
        if self.is_by_process {
            return self.advance_by_tries(state, job, now, was_heard);
        }
        self.count_start(state);
        self.proof =
            self.proof.filter(|(at, worker)| now < at.plus(RESTART_TIMEOUT_MS) && !self.lacking.contains(worker));
        if self.proof.is_some() {
            self.stage = Stage::Proven;
        } else if self.stage == Stage::Proven || (self.stage == Stage::Trial && self.lacking.len() >= ENOUGH_MACHINES) {
            (self.stage, self.opened_at) = (Stage::Open, now);
        }
        self.lacking_pools = self.find_lacking_pools(state);
        let is_due = now >= self.round.began.plus(ROUND_INTERVAL_MS);
        if !is_due && !self.round.unanswered.is_empty() {
            return;
        }
        self.decide(state, job, now, was_heard);
        if is_due || self.stage == Stage::Open || (self.proof.is_none() && self.last_decline.0 > self.round.began) {
            self.begin_round(state, job, now);
            if self.round.unanswered.is_empty() {
                self.decide(state, job, now, was_heard);
            }
        }
    }

    fn advance_by_tries(&mut self, state: &State, job: &Job, now: Millis, was_heard: &dyn Fn(WorkerId) -> bool) {
        self.lacking_pools = self.find_lacking_pools(state);
        let demand = Demand::of(state, job);
        let is_untried = |worker: &Worker| {
            worker.gateway.is_some()
                && !self.lacking.contains(&worker.id)
                && demand.as_ref().is_some_and(|demand| demand.accepts(state, worker, now))
        };
        let machines = state.machines(job.id) as usize;
        if state.known_workers().filter(|worker| is_untried(worker)).take(machines).count() == machines {
            (self.stage, self.opened_at) = (Stage::Proven, now);
        } else {
            self.round = Round { began: now, decides: true, ..Round::default() };
            self.decide(state, job, now, was_heard);
        }
    }

    /// The pools of which several machines cannot start the job, and none is known to.
    fn find_lacking_pools(&self, state: &State) -> Vec<String> {
        let mut machines = BTreeMap::<&String, usize>::new();
        for made in self.lacking.iter().filter_map(|worker| state.made_worker(*worker)) {
            *machines.entry(&made.pool).or_default() += 1;
        }
        let able = self.proof.and_then(|(_, worker)| state.made_worker(worker)).map(|made| &made.pool);
        machines.retain(|pool, count| *count >= ENOUGH_MACHINES && Some(*pool) != able);
        machines.into_keys().cloned().collect()
    }

    fn decide(&mut self, state: &State, job: &Job, now: Millis, was_heard: &dyn Fn(WorkerId) -> bool) {
        if !std::mem::take(&mut self.round.decides) || self.proof.is_some() {
            return;
        }
        let demand = Demand::of(state, job);
        // A provider's worker does not come back.
        let is_awaited = |worker: &Worker| {
            (worker.gateway.is_none() && worker.removed_at.is_none() && worker.provider.is_none())
                && (was_heard(worker.id) && !self.lacking.contains(&worker.id))
                && demand.as_ref().is_some_and(|demand| demand.accepts(state, worker, now))
        };
        let may_wait = now < self.opened_at.plus(TRIAL_TIMEOUT_MS);
        self.stage = if may_wait
            && self.lacking.len() < ENOUGH_MACHINES
            && demand.as_ref().is_some_and(|demand| pools::may_serve(state, demand, now))
        {
            Stage::Trial
        } else if may_wait && state.workers().any(is_awaited) {
            Stage::Awaited
        } else {
            Stage::Refuted(self.round.began)
        };
    }

    /// While one worker keeps saying yes, only it and those that have said no are asked.
    fn begin_round(&mut self, state: &State, job: &Job, now: Millis) {
        self.lacking = self.lacking.iter().copied().filter(|worker| state.worker(*worker).is_some()).collect();
        let witness = self.proof.filter(|(at, _)| *at >= self.round.began).map(|(_, worker)| worker);
        let workers: Vec<_> = match witness {
            Some(witness) => self.lacking.iter().chain([&witness]).filter_map(|id| state.worker(*id)).collect(),
            None => state.known_workers().collect(),
        };
        let demand = Demand::of(state, job);
        let asked = workers.into_iter().filter(|worker| {
            worker.gateway.is_some()
                && agent::version(&worker.labels) >= agent::START_CHECKS
                && demand.as_ref().is_some_and(|demand| demand.accepts(state, worker, now))
        });
        let unanswered = asked.map(|worker| worker.id).collect();
        self.round = Round { began: now, decides: witness.is_none(), unanswered, resend_at: now };
    }
}

/// The key of the check for the declines of a job's process, which the tasks of an array share.
fn own_key(state: &State, job: &Job, kind: u64) -> u64 {
    xxh3_64(&codec::encode(&(kind, state.whole(job.id))))
}

/// A job's class, and a hash of that and of what its start needs of a machine. The core cannot read a body in a payload
/// file, so such a job shares its check only with jobs of the same body. What a process needs may depend on its whole body and its
/// uploads; of a warm job, the key and the first upload stand for those.
fn kind_of(state: &State, job: &Job, spec: &JobSpec, is_by_process: bool) -> (Class, u64) {
    let class = class_of(spec, job.owner, state.terms(job.id));
    let user = spec.extras.as_ref().and_then(|extras| extras.user.as_ref());
    if is_by_process {
        let warm = state.terms(state.whole(job.id)).and_then(Terms::warm);
        let mut uploads = state.job_files(job.id).unwrap_or_default().bundles;
        uploads.truncate(if warm.is_some() { 1 } else { usize::MAX });
        return (class, xxh3_64(&codec::encode(&(class, user, &spec.body, warm, uploads))));
    }
    let (execution, digest) = match &spec.body {
        Body::Inline(bytes) => (decode_execution(bytes).ok(), None),
        Body::Payload { digest, .. } => (None, Some(digest)),
    };
    let needs = execution.as_ref().map(|execution| {
        let program = match &execution.action {
            Action::Exec { cmd, .. } => Some(cmd.as_str()),
            Action::Script { interpreter, content } => {
                interpreter.as_deref().or_else(|| content.lines().next().filter(|line| line.starts_with("#!")))
            }
        };
        (program, &execution.working_directory, execution.env.get("PATH"))
    });
    (class, xxh3_64(&codec::encode(&(class, user, digest, needs))))
}

//! Runs jobs through the core on simulated time. It plays the leader's loop, the users, and agents that never fail.
//!
//! Time jumps from one event to the next: a submission, the end of a job, or the time at which the last plan asked to
//! be woken. At each, the scheduler plans until it has nothing more to propose.

use std::{collections::BTreeSet, ops::ControlFlow};

use hodei_scheduler::{Liveness, plan};
use hodei_state::{
    FEATURE_LEVEL, Now, State,
    command::{
        Command, CreateToken, Envelope, Init, OpenSession, PutLimit, SchedulerChange, Submission, SubmitJob, UseToken,
    },
    extensions::Extensions,
    ids::{AttemptRef, Caller, ClusterId, JobId, Millis, Mono, Role, SessionId, TokenId, UserId, WorkerId},
    job::{LogEnd, Reason},
    outcome::Outcome,
    registry::{AgentInfo, Capacity, SessionRef},
    score::Backfill,
    spec::{Body, JobSpec, Resources, defaults},
    usage::DAY_MS,
};

use super::workload::{Cluster, Job};

const NODE: Caller = Caller::Node(1);
const ADMIN: UserId = UserId(1);
/// The stamp of the log's second 0.
const EPOCH_MS: u64 = 1_700_000_000_000;
/// Without a submission or an end, plans are at least this far apart. A log covers months.
const MIN_WAKE_INTERVAL_MS: u64 = 60_000;
/// The core accepts no longer timeout. A longer limit means "unlimited".
const MAX_TIMEOUT_MS: u64 = 366 * DAY_MS;
/// A scheduler that leaves the whole cluster idle for this long while jobs wait has a bug.
const MAX_IDLE_MS: u64 = DAY_MS;
/// So has one that asks for more plans at one instant.
const MAX_PLANS_AT_ONCE: usize = 100_000;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    pub no_timeouts: bool,
    pub equal_weights: bool,
    pub backfill: Backfill,
}

/// The start of each job, in seconds.
pub fn starts(jobs: &[Job], cluster: Cluster, settings: Settings) -> Result<Vec<u64>, String> {
    let mut simulation = Simulation::new(jobs, cluster, settings)?;
    while simulation.step()?.is_continue() {}
    simulation.starts.into_iter().collect::<Option<_>>().ok_or("a job never started".to_string())
}

pub struct Simulation<'a> {
    jobs: &'a [Job],
    settings: Settings,
    /// How many of the jobs are submitted.
    submitted: usize,
    /// Since when jobs have been waiting on an idle cluster, if they are.
    last_busy: u64,
    replica: Replica,
    liveness: Liveness,
    workers: Vec<WorkerId>,
    /// By the stamp of their end.
    running: BTreeSet<(u64, AttemptRef, WorkerId)>,
    starts: Vec<Option<u64>>,
}

impl<'a> Simulation<'a> {
    pub fn new(jobs: &'a [Job], cluster: Cluster, settings: Settings) -> Result<Self, String> {
        let mut replica = Replica::new()?;
        let change = SchedulerChange { backfill: Some(settings.backfill), ..SchedulerChange::default() };
        replica.apply(Caller::Admin(ADMIN), change.into())?;
        let workers: Vec<_> = (1..=cluster.workers as u128).map(WorkerId).collect();
        for worker in &workers {
            replica.add_worker(*worker, cluster.cores)?;
        }
        for user in jobs.iter().map(|job| user_id(job.user)).collect::<BTreeSet<_>>() {
            replica.enroll(user.0, Role::User)?;
            if settings.equal_weights {
                let put = PutLimit {
                    name: format!("user:{user}"),
                    running: None,
                    weight: Some(1),
                    extensions: Extensions::default(),
                };
                replica.apply(Caller::Admin(ADMIN), Command::PutLimit(Box::new(put)))?;
            }
        }
        let liveness = Liveness::elected(1, &replica.state, Mono(replica.now));
        Ok(Self {
            jobs,
            settings,
            submitted: 0,
            last_busy: EPOCH_MS,
            replica,
            liveness,
            workers,
            running: BTreeSet::new(),
            starts: vec![None; jobs.len()],
        })
    }

    /// Handles the current event, and moves the time to the next one. Breaks when all jobs have started.
    pub fn step(&mut self) -> Result<ControlFlow<()>, String> {
        let now = self.replica.now;
        self.end_attempts()?;
        while let Some(job) = self.jobs.get(self.submitted).filter(|job| stamp(job.submit) <= now) {
            self.replica.apply(Caller::User(user_id(job.user)), submission(self.submitted, job, self.settings))?;
            self.submitted += 1;
        }
        let wake = self.schedule()?;

        let next_arrival = self.jobs.get(self.submitted).map(|job| stamp(job.submit));
        let next_end = self.running.first().map(|(end, ..)| *end);
        let has_waiting = self.replica.state.pending().next().is_some();
        if next_arrival.is_none() && !has_waiting {
            return Ok(ControlFlow::Break(()));
        }

        let next = [next_arrival, next_end, wake.map(|at| at.0.max(now + MIN_WAKE_INTERVAL_MS))];
        let next = next.into_iter().flatten().min().unwrap_or(u64::MAX);
        if next_end.is_some() || !has_waiting {
            self.last_busy = next;
        } else if next - self.last_busy > MAX_IDLE_MS {
            return Err(format!("jobs wait on an idle cluster from second {}", second(self.last_busy)));
        }
        self.replica.now = next;
        Ok(ControlFlow::Continue(()))
    }

    fn end_attempts(&mut self) -> Result<(), String> {
        while let Some(&(end, attempt, worker)) = self.running.first()
            && end <= self.replica.now
        {
            self.running.pop_first();
            let reason = Reason::Exited { code: 0 };
            let result =
                Command::JobResult { attempt, by: session(worker), reason, log: LogEnd::default(), part: None };
            self.replica.apply(NODE, result)?;
        }
        Ok(())
    }

    /// Plans until nothing is left to do now. Returns when the scheduler wants to plan again.
    fn schedule(&mut self) -> Result<Option<Millis>, String> {
        let now = Now { mono: Mono(self.replica.now), stamp: Millis(self.replica.now) };
        // Only workers with a recent heartbeat get jobs. No lease expires, because nothing calls `Liveness::expire`.
        for worker in &self.workers {
            self.liveness.confirm(&self.replica.state, session(*worker), now.stamp.0, &[], now.mono, now.mono);
        }
        for _ in 0..MAX_PLANS_AT_ONCE {
            let planned = plan(&self.replica.state, &self.liveness, now);
            self.liveness.record_plan(&self.replica.state, &planned, now.mono);
            if planned.commands.is_empty() && planned.wake_at != Some(now.stamp) {
                return Ok(planned.wake_at);
            }
            for command in planned.commands {
                if let Outcome::Assigned { attempt } = self.replica.apply(NODE, command)? {
                    self.start(attempt)?;
                }
            }
        }
        Err(format!("the scheduler does not stop planning at second {}", second(now.stamp.0)))
    }

    /// Starts an assigned attempt, or all members of its gang.
    fn start(&mut self, assigned: AttemptRef) -> Result<(), String> {
        let state = &self.replica.state;
        let gang = state.gang_of(assigned.job);
        let members: Vec<_> = match gang {
            Some(gang) => state.round(gang).map(|it| (it.id, it.worker)).collect(),
            None => state.attempt(assigned.job, assigned.attempt).map(|it| (it.id, it.worker)).into_iter().collect(),
        };
        let index = index_of(gang.unwrap_or(assigned.job));
        if self.starts[index].replace(second(self.replica.now)).is_some() {
            return Err(format!("a job started again at second {}", second(self.replica.now)));
        }
        let end = self.replica.now + self.jobs[index].run_time * 1_000;
        for (attempt, worker) in members {
            self.replica.apply(NODE, Command::JobStarted { attempt, by: session(worker), part: None })?;
            self.running.insert((end, attempt, worker));
        }
        Ok(())
    }
}

/// The state of a cluster of one node, with the index and the stamp of its log.
struct Replica {
    state: State,
    index: u64,
    now: u64,
}

impl Replica {
    fn new() -> Result<Self, String> {
        let mut replica = Self { state: State::new(), index: 0, now: EPOCH_MS };
        let init = Init {
            cluster: ClusterId(1),
            ca: vec![1],
            address: "127.0.0.1:50051".to_string(),
            key: [1; 32],
            version: String::new(),
            feature_level: FEATURE_LEVEL,
            admin: (ADMIN, [2; 32]),
        };
        replica.apply(NODE, Command::Init(init))?;
        Ok(replica)
    }

    fn apply(&mut self, caller: Caller, command: Command) -> Result<Outcome, String> {
        self.index += 1;
        let envelope = Envelope { caller, command };
        let outcome = self.state.apply(self.index, 0, Millis(self.now), &envelope);
        self.state.take_changes();
        match outcome {
            Outcome::Refused(refusal) => Err(format!("the core refused {:?}: {refusal:?}", envelope.command)),
            outcome => Ok(outcome),
        }
    }

    fn enroll(&mut self, id: u128, role: Role) -> Result<(), String> {
        let nonce = id.to_be_bytes();
        let mut key = [3; 32];
        key[..nonce.len()].copy_from_slice(&nonce);
        let create = CreateToken { token: TokenId(id), role, secret: key, ttl_ms: DAY_MS, uses: 1 };
        self.apply(Caller::Admin(ADMIN), Command::CreateToken(create))?;
        let join = UseToken {
            secret: key,
            role,
            nonce,
            key,
            id,
            address: String::new(),
            version: String::new(),
            feature_level: FEATURE_LEVEL,
        };
        self.apply(NODE, Command::UseToken(join)).map(drop)
    }

    fn add_worker(&mut self, worker: WorkerId, cores: usize) -> Result<(), String> {
        self.enroll(worker.0, Role::Agent)?;
        let capacity = Capacity { slots: cores as u32, cpu_millis: cores as u64 * 1_000, ..Capacity::default() };
        let labels = [("hodei.isolate".to_owned(), "users".to_owned())].into();
        let info = AgentInfo { capacity, labels, ..AgentInfo::default() };
        let open = OpenSession { on: session(worker), previous: None, info, adopted: Vec::new(), dead: Vec::new() };
        self.apply(Caller::Agent(worker), Command::OpenSession(Box::new(open)))?;
        self.apply(NODE, Command::AttachWorker { worker: session(worker), stream: 1, gateway: 1 }).map(drop)
    }
}

fn submission(index: usize, job: &Job, settings: Settings) -> Command {
    let spec = JobSpec {
        resources: Resources { cpu_millis: job.cores as u64 * 1_000, ..Resources::default() },
        timeout_ms: Some(job.limit * 1_000).filter(|timeout| !settings.no_timeouts && *timeout <= MAX_TIMEOUT_MS),
        lost_after_ms: defaults::LOST_AFTER_MS,
        body: Body::Inline(vec![1]),
        ..JobSpec::default()
    };
    let machines = (job.machines > 1).then_some(job.machines as u32);
    let job = SubmitJob { job: job_id(index), digest: [0; 32], idempotency_key: None, spec };
    Submission { job, machines, ..Submission::default() }.into_command()
}

/// The low bits stay free for the ids of a gang's members.
fn job_id(index: usize) -> JobId {
    JobId((index as u128 + 1) << 64)
}

fn index_of(job: JobId) -> usize {
    (job.0 >> 64) as usize - 1
}

/// Above the ids of the administrator and the workers, because each id also names a token.
fn user_id(user: u32) -> UserId {
    UserId((1 << 64) + u128::from(user))
}

fn session(worker: WorkerId) -> SessionRef {
    SessionRef { worker, session: SessionId(1) }
}

fn stamp(second: u64) -> u64 {
    EPOCH_MS + second * 1_000
}

fn second(stamp: u64) -> u64 {
    (stamp - EPOCH_MS) / 1_000
}

//! A replicated state with its scheduler and one worker, which has many slots and two GPUs. Commands are applied
//! directly.

use hodei_scheduler::{Liveness, Plan, plan};
use hodei_state::{
    Now, State,
    command::{
        Command, CreateToken, Envelope, Init, JobFinished, MarkJob, NodeHello, OpenSession, StartPipeline, UseToken,
    },
    extensions::Extensions,
    ids::{AttemptRef, Caller, ClusterId, JobId, Millis, Mono, PipelineId, Role, SessionId, TokenId, UserId, WorkerId},
    job::{LogEnd, Reason},
    level::FEATURE_LEVEL,
    mark::Mark,
    outcome::Outcome,
    registry::{AgentInfo, Capacity, SessionRef},
    score::Choice,
    spec::Body,
};

use crate::pipelinefile::Run;

pub const NODE: Caller = Caller::Node(1);
pub const ADMIN: Caller = Caller::Admin(UserId(1));
const WORKER: SessionRef = SessionRef { worker: WorkerId(1), session: SessionId(1) };

pub struct Cluster {
    pub state: State,
    /// Whether the leader leaves pipelines to the next command, as that of release 0.4.0 does.
    pub has_old_leader: bool,
    liveness: Liveness,
    index: u64,
    now: u64,
}

impl Cluster {
    pub fn new(feature_level: u32) -> Self {
        let liveness = Liveness::elected(1, &State::new(), Mono(0));
        let mut cluster = Self { state: State::new(), has_old_leader: false, liveness, index: 0, now: 1 };
        let address = "a:1".to_owned();
        let version = String::new();
        let admin = (UserId(1), [2; 32]);
        let init = Init { cluster: ClusterId(1), ca: vec![1], address, key: [1; 32], version, feature_level, admin };
        cluster.apply(NODE, Command::Init(init));
        let secret = [3; 32];
        let role = Role::Agent;
        let token = CreateToken { token: TokenId(1), role, secret, ttl_ms: 3_600_000, uses: 1 };
        cluster.apply(ADMIN, Command::CreateToken(token));
        let address = String::new();
        let version = String::new();
        let used = UseToken { secret, role, nonce: [1; 16], key: [9; 32], id: 1, address, version, feature_level };
        cluster.apply(NODE, Command::UseToken(used));
        let capacity = Capacity { slots: 100, gpu: 2, ..Capacity::default() };
        let labels = [("hodei.agent".into(), "4".into())].into();
        let info = AgentInfo { capacity, labels, ..AgentInfo::default() };
        let open = OpenSession { on: WORKER, previous: None, info, adopted: Vec::new(), dead: Vec::new() };
        cluster.apply(Caller::Agent(WORKER.worker), Command::OpenSession(Box::new(open)));
        cluster.apply(NODE, Command::AttachWorker { worker: WORKER, stream: 1, gateway: 1 });
        cluster
    }

    pub fn apply(&mut self, caller: Caller, command: Command) -> Outcome {
        self.index += 1;
        let outcome = self.state.apply(self.index, 0, Millis(self.now), &Envelope { caller, command });
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        outcome
    }

    /// Upgrades the cluster to this build's feature level.
    pub fn finalize(&mut self) {
        let address = "a:1".to_owned();
        let hello =
            NodeHello { node: 1, address, start_counter: 9, version: String::new(), feature_level: FEATURE_LEVEL };
        self.apply(NODE, Command::NodeHello(hello));
        self.apply(ADMIN, Command::SetFeatureLevel { level: FEATURE_LEVEL });
    }

    pub fn submit(&mut self, pipeline: PipelineId, run: &Run) {
        let level = self.state.feature_level();
        self.apply(ADMIN, Command::CreatePipeline(Box::new(run.create_command(pipeline, None, [0; 32], level))));
        for submission in run.submissions(pipeline, level).unwrap() {
            self.apply(ADMIN, submission.into_command());
        }
        let jobs = run.plan.jobs.len().try_into().unwrap();
        let start = StartPipeline { pipeline, jobs, file: Body::Inline(vec![1]), extensions: Extensions::default() };
        self.apply(ADMIN, Command::StartPipeline(Box::new(start)));
    }

    fn plan(&self, now: Now) -> Plan {
        let mut plan = plan(&self.state, &self.liveness, now);
        // The old leader proposes it only for more needs than these files have.
        plan.commands.retain(|command| !(self.has_old_leader && matches!(command, Command::SettleDependencies { .. })));
        plan
    }

    /// Lets ten seconds pass, and applies the scheduler's plans until they are empty. Returns the attempts that have
    /// started.
    pub fn schedule(&mut self) -> Vec<AttemptRef> {
        self.now += 10_000;
        let now = Now { stamp: Millis(self.now), mono: Mono(self.now) };
        let mut started = Vec::new();
        self.liveness.confirm(&self.state, WORKER, self.now, &[], now.mono, now.mono);
        for _ in 0..1_000 {
            let plan = self.plan(now);
            self.liveness.record_plan(&self.state, &plan, now.mono);
            if plan.commands.is_empty() && plan.wake_at != Some(now.stamp) {
                return started;
            }
            for command in plan.commands {
                if let Outcome::Assigned { attempt } = self.apply(NODE, command) {
                    started.push(attempt);
                }
            }
        }
        panic!("the scheduler does not come to rest");
    }

    /// Applies the scheduler's plans as if their assignments were lost.
    pub fn settle(&mut self) {
        let now = Now { stamp: Millis(self.now), mono: Mono(self.now) };
        loop {
            let mut commands = self.plan(now).commands;
            commands.retain(|command| !matches!(command, Command::Assign { .. } | Command::StartTask { .. }));
            if commands.is_empty() {
                return;
            }
            for command in commands {
                self.apply(NODE, command);
            }
        }
    }

    /// Starts a job, or all tasks of an array.
    pub fn start(&mut self, job: JobId) {
        let on = WORKER;
        let heartbeat = 1;
        let choice = Choice::default();
        if self.state.array(job).is_none() {
            self.apply(NODE, Command::Assign { job, attempt: 1, on, heartbeat, choice });
        }
        while self.state.array(job).is_some_and(|array| array.startable() > 0) {
            let extensions = Extensions::default();
            self.apply(NODE, Command::StartTask { array: job, on, heartbeat, choice, ahead: false, extensions });
        }
    }

    pub fn exit(&mut self, job: JobId, is_success: bool, writes: bool) {
        self.apply(NODE, Command::JobFinished(Box::new(self.result(job, is_success, writes))));
    }

    pub fn mark(&mut self, job: JobId, mark: Mark) {
        let mark = MarkJob { job, mark, reason: String::new(), extensions: Extensions::default() };
        self.apply(ADMIN, Command::MarkJob(Box::new(mark)));
    }

    pub fn result(&self, job: JobId, is_success: bool, writes: bool) -> JobFinished {
        JobFinished {
            attempt: self.state.attempt(job, 1).unwrap().id,
            by: WORKER,
            reason: Reason::Exited { code: i32::from(!is_success) },
            log: LogEnd::default(),
            part: None,
            values: writes.then(|| ("v".to_owned(), "yes".to_owned())).into_iter().collect(),
            extensions: Extensions::default(),
        }
    }
}

//! A replicated state with one large worker, to which commands are applied directly.

use hodei_state::{
    State,
    command::{Command, CreateToken, Envelope, Init, JobFinished, OpenSession, StartPipeline, UseToken},
    ids::{Caller, ClusterId, JobId, Millis, PipelineId, Role, SessionId, TokenId, UserId, WorkerId},
    job::{LogEnd, Reason},
    more::More,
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
    index: u64,
}

impl Cluster {
    pub fn new(feature_level: u32) -> Self {
        let mut cluster = Self { state: State::new(), index: 0 };
        let (address, version, admin) = ("a:1".to_owned(), String::new(), (UserId(1), [2; 32]));
        let init = Init { cluster: ClusterId(1), ca: vec![1], address, key: [1; 32], version, feature_level, admin };
        cluster.apply(NODE, Command::Init(init));
        let (secret, role) = ([3; 32], Role::Agent);
        let token = CreateToken { token: TokenId(1), role, secret, ttl_ms: 3_600_000, uses: 1 };
        cluster.apply(ADMIN, Command::CreateToken(token));
        let (address, version) = (String::new(), String::new());
        let used = UseToken { secret, role, nonce: [1; 16], key: [9; 32], id: 1, address, version, feature_level };
        cluster.apply(NODE, Command::UseToken(used));
        let (capacity, labels) =
            (Capacity { slots: 100, ..Capacity::default() }, [("hodei.agent".into(), "3".into())].into());
        let info = AgentInfo { capacity, labels, ..AgentInfo::default() };
        let open = OpenSession { on: WORKER, previous: None, info, adopted: Vec::new(), dead: Vec::new() };
        cluster.apply(Caller::Agent(WORKER.worker), Command::OpenSession(Box::new(open)));
        cluster.apply(NODE, Command::AttachWorker { worker: WORKER, stream: 1, gateway: 1 });
        cluster
    }

    pub fn apply(&mut self, caller: Caller, command: Command) -> Outcome {
        self.index += 1;
        let outcome = self.state.apply(self.index, 0, Millis(self.index), &Envelope { caller, command });
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        outcome
    }

    pub fn submit(&mut self, pipeline: PipelineId, run: &Run) {
        let level = self.state.feature_level();
        self.apply(ADMIN, Command::CreatePipeline(Box::new(run.creation(pipeline, None, [0; 32], level))));
        for submission in run.submissions(pipeline, level).unwrap() {
            self.apply(ADMIN, submission.into_command());
        }
        let jobs = run.plan.jobs.len().try_into().unwrap();
        let start = StartPipeline { pipeline, jobs, file: Body::Inline(vec![1]), more: More::default() };
        self.apply(ADMIN, Command::StartPipeline(Box::new(start)));
    }

    /// Does what the leader does besides assigning jobs.
    pub fn settle(&mut self) {
        for array in self.state.arrays().filter(|array| array.stopped).map(|array| array.job).collect::<Vec<_>>() {
            self.apply(NODE, Command::CancelTasks { array, more: More::default() });
        }
        self.apply(NODE, Command::SettleNeeds { more: More::default() });
    }

    /// Starts a job, or all tasks of an array. Returns the numbers of these.
    pub fn start(&mut self, job: JobId) -> Vec<u32> {
        let (on, heartbeat, choice) = (WORKER, 1, Choice::default());
        if self.state.array(job).is_none() {
            self.apply(NODE, Command::Assign { job, attempt: 1, on, heartbeat, choice });
        }
        let mut numbers = Vec::new();
        while let Some(array) = self.state.array(job).filter(|array| array.startable() > 0) {
            numbers.extend(array.number(array.next));
            let more = More::default();
            self.apply(NODE, Command::StartTask { array: job, on, heartbeat, choice, ahead: false, more });
        }
        numbers
    }

    pub fn exit(&mut self, job: JobId, is_success: bool, writes: bool) {
        self.apply(NODE, Command::JobFinished(Box::new(self.result(job, is_success, writes))));
    }

    pub fn result(&self, job: JobId, is_success: bool, writes: bool) -> JobFinished {
        JobFinished {
            attempt: self.state.attempt(job, 1).unwrap().id,
            by: WORKER,
            reason: Reason::Exited { code: i32::from(!is_success) },
            log: LogEnd::default(),
            part: None,
            values: writes.then(|| ("v".to_owned(), "yes".to_owned())).into_iter().collect(),
            more: More::default(),
        }
    }
}

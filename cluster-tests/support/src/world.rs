//! [`World`]: a state with its leader, for tests that drive the core and the scheduler together.

use hodei_scheduler::{Liveness, Plan, plan, provision};
use hodei_state::{
    Now, State,
    access::{CONFINEMENT_LEVEL, Rights, TokenBinding},
    agent,
    command::{
        AccessCommand, Command, CreateToken, Envelope, Init, OpenSession, PutPool, PutProvider, SubmitJob, UseToken,
    },
    extensions::Extensions,
    ids::{AttemptRef, Caller, ClusterId, JobId, Millis, Mono, Role, SessionId, TokenId, UserId, WorkerId},
    level::FEATURE_LEVEL,
    outcome::Outcome,
    provider::Pull,
    registry::{AgentInfo, Capacity, SessionRef},
    spec::{Body, Constraint, Extras, JobSpec, Resources, defaults},
};

pub const NODE: Caller = Caller::Node(1);
pub const ADMIN: Caller = Caller::Admin(UserId(1));
pub const ANA: Caller = Caller::User(UserId(101));
pub const BOB: Caller = Caller::User(UserId(102));
pub const TEAM: &str = "web";

/// A cluster and its leader.
pub struct World {
    pub state: State,
    pub liveness: Liveness,
    index: u64,
    pub now: u64,
    jobs: u128,
    wanted: u128,
}

impl World {
    pub fn with_workers(capacities: impl IntoIterator<Item = Capacity>) -> Self {
        Self::at_level(FEATURE_LEVEL, capacities)
    }

    pub fn at_level(feature_level: u32, capacities: impl IntoIterator<Item = Capacity>) -> Self {
        let state = State::new();
        let liveness = Liveness::elected(1, &state, Mono(0));
        let mut world = Self { state, liveness, index: 0, now: 1_000_000, jobs: 0, wanted: 0 };
        world.apply(
            NODE,
            Command::Init(Init {
                cluster: ClusterId(1),
                ca: vec![1],
                address: "a:1".to_string(),
                key: [1; 32],
                version: String::new(),
                feature_level,
                admin: (UserId(1), [2; 32]),
            }),
        );
        let (secret, ttl_ms, uses) = ([3; 32], 3_600_000, 10_000);
        let token = CreateToken { token: TokenId(1), role: Role::Agent, secret, ttl_ms, uses };
        world.apply(ADMIN, Command::CreateToken(token));
        for (id, capacity) in (1_u128..).zip(capacities) {
            let (nonce, mut key) = (id.to_be_bytes(), [9; 32]);
            key[..16].copy_from_slice(&nonce);
            let (role, address, version) = (Role::Agent, String::new(), String::new());
            let used = UseToken { secret, role, nonce, key, id, address, version, feature_level: 1 };
            world.apply(NODE, Command::UseToken(used));
            let info = AgentInfo { capacity, labels: [isolates_users()].into(), ..AgentInfo::default() };
            let on = SessionRef { worker: WorkerId(id), session: SessionId(1) };
            let open = OpenSession { on, previous: None, info, adopted: Vec::new(), dead: Vec::new() };
            world.apply(Caller::Agent(on.worker), Command::OpenSession(Box::new(open)));
            world.apply(NODE, Command::AttachWorker { worker: on, stream: 1, gateway: 1 });
        }
        world.hear();
        world
    }

    pub fn apply(&mut self, caller: Caller, command: Command) -> Outcome {
        let outcome = self.try_apply(caller, command);
        assert!(!matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
        outcome
    }

    pub fn try_apply(&mut self, caller: Caller, command: Command) -> Outcome {
        self.index += 1;
        self.state.apply(self.index, 0, Millis(self.now), &Envelope { caller, command })
    }

    /// An attempt that was just assigned, or for a member, its whole round.
    pub fn assigned_with(&self, attempt: AttemptRef) -> Vec<AttemptRef> {
        let round = |gang| self.state.round(gang).map(|attempt| attempt.id).collect();
        self.state.gang_of(attempt.job).map_or_else(|| vec![attempt], round)
    }

    /// Confirms a heartbeat of each worker.
    pub fn hear(&mut self) {
        let now = Mono(self.now);
        for worker in
            self.state.workers().filter(|worker| worker.gateway.is_some()).map(|worker| worker.id).collect::<Vec<_>>()
        {
            let on = SessionRef { worker, session: SessionId(1) };
            self.liveness.confirm(&self.state, on, self.now, &[], now, now);
        }
    }

    pub fn now(&self) -> Now {
        Now { mono: Mono(self.now), stamp: Millis(self.now) }
    }

    pub fn plan(&mut self) -> Plan {
        let planned = plan(&self.state, &self.liveness, self.now());
        self.liveness.record_plan(&self.state, &planned, Mono(self.now));
        planned
    }

    /// A cluster without workers, with two users who are both in the team. With shared rights, it has the last level
    /// that knows them.
    pub fn with_users(rights: Rights) -> Self {
        let level = if rights == Rights::Shared { CONFINEMENT_LEVEL - 1 } else { FEATURE_LEVEL };
        let mut world = Self::at_level(level, []);
        let members: Vec<_> = [ANA, BOB].into_iter().filter_map(Caller::user).collect();
        for user in &members {
            world.create_token(user.0, Role::User, None);
            world.use_token(user.0, Role::User);
        }
        world.apply(
            ADMIN,
            AccessCommand::PutTeam { name: TEAM.into(), members, extensions: Extensions::default() }.into(),
        );
        world.apply(ADMIN, AccessCommand::SetRights { rights, extensions: Extensions::default() }.into());
        world
    }

    pub fn add_worker(&mut self, id: u128, capacity: Capacity, isolates: bool, team: Option<&str>) {
        self.create_token(id + 1_000, Role::Agent, team);
        self.enrol(id + 1_000, WorkerId(id), capacity, isolates);
    }

    /// Adds a worker with an agent of this release, which runs as root.
    pub fn add_agent(&mut self, worker: WorkerId, mut info: AgentInfo) {
        self.create_token(worker.0 + 1_000, Role::Agent, None);
        self.use_token_as(worker.0 + 1_000, Role::Agent, worker.0);

        info.labels.insert("hodei.agent".into(), agent::NEWEST.to_string());
        info.labels.extend([isolates_users()]);
        self.connect(worker, info);
    }

    pub fn create_token(&mut self, id: u128, role: Role, team: Option<&str>) {
        let token = CreateToken { token: TokenId(id), role, secret: secret(id), ttl_ms: 60_000, uses: 1 };
        let command = match team {
            Some(team) => {
                let binding = TokenBinding::Team(team.into());
                AccessCommand::CreateBoundToken { token, binding, extensions: Extensions::default() }.into()
            }
            None => Command::CreateToken(token),
        };
        self.apply(ADMIN, command);
    }

    fn use_token(&mut self, id: u128, role: Role) {
        self.use_token_as(id, role, id);
    }

    pub fn use_token_as(&mut self, token: u128, role: Role, id: u128) {
        let (secret, nonce, address, version) = (secret(token), id.to_be_bytes(), String::new(), String::new());
        let used = UseToken { secret, role, nonce, key: secret, id, address, version, feature_level: 1 };
        self.apply(NODE, Command::UseToken(used));
    }

    pub fn enrol(&mut self, token: u128, worker: WorkerId, capacity: Capacity, isolates: bool) {
        self.use_token_as(token, Role::Agent, worker.0);
        let labels =
            [("hodei.agent".into(), agent::NEWEST.to_string()), ("hodei.isolate".into(), isolates.to_string())].into();
        self.connect(worker, AgentInfo { capacity, labels, ..AgentInfo::default() });
    }

    fn connect(&mut self, worker: WorkerId, info: AgentInfo) {
        let on = session(worker);
        let open = OpenSession { on, previous: None, info, adopted: Vec::new(), dead: Vec::new() };
        self.apply(Caller::Agent(worker), Command::OpenSession(Box::new(open)));
        self.apply(NODE, Command::AttachWorker { worker: on, stream: 1, gateway: 1 });
        self.hear();
    }

    /// Starts a cluster whose workers have four slots and four cores each.
    pub fn new(workers: u128) -> Self {
        Self::with_workers((0..workers).map(|_| Capacity { slots: 4, cpu_millis: 4_000, ..Capacity::default() }))
    }

    pub fn submit(&mut self, cpu_millis: u64, priority: i32, extras: Extras) -> JobId {
        let resources = Resources { cpu_millis, ..Resources::default() };
        let extras = (extras != Extras::default()).then(|| Box::new(extras));
        self.submit_spec(JobSpec { priority, resources, extras, ..JobSpec::default() })
    }

    pub fn submit_spec(&mut self, spec: JobSpec) -> JobId {
        self.jobs += 1;
        let spec = JobSpec { lost_after_ms: defaults::LOST_AFTER_MS, body: Body::Inline(vec![1]), ..spec };
        let (job, digest) = (JobId(self.jobs), [0; 32]);
        self.apply(ADMIN, Command::SubmitJob(Box::new(SubmitJob { job, digest, idempotency_key: None, spec })));
        job
    }

    /// Submits a job that only workers in this zone can run. There are none.
    pub fn submit_elsewhere(&mut self, zone: usize) {
        let constraint =
            Constraint { attribute: "label.zone".to_string(), operator: "=".to_string(), value: zone.to_string() };
        self.submit(0, 1, Extras { constraints: vec![constraint], ..Extras::default() });
    }

    /// Creates a pool with this maximum of workers, each for one job.
    pub fn make_workers(&mut self, max: u32) {
        let (name, kind) = ("docker".to_string(), "docker".to_string());
        let provider =
            PutProvider { name, kind, settings: [].into(), node: Some(1), extensions: Extensions::default() };
        self.apply(ADMIN, Command::PutProvider(Box::new(provider)));
        let pool = PutPool {
            name: "builders".to_string(),
            providers: vec!["docker".to_string()],
            image: None,
            allowed_images: Vec::new(),
            size: Capacity { slots: 1, ..Capacity::default() },
            labels: [].into(),
            max,
            warm: 0,
            idle_ms: 60_000,
            jobs_per_worker: 1,
            pull: Pull::Missing,
            extensions: Extensions::default(),
        };
        self.apply(ADMIN, Command::PutPool(Box::new(pool)));
    }

    /// Decides about workers, as the leader does. Applies the wants, and returns the other commands.
    pub fn provision(&mut self) -> (usize, Vec<Command>, Option<Millis>) {
        let decided = provision(&self.state, self.liveness.memory(), self.now(), &Plan::default());
        self.liveness.record_provision(&decided);
        let wants = decided.orders.len();
        for planned in decided.orders {
            self.wanted += 1;
            let (worker, mut secret) = (WorkerId(10_000 + self.wanted), [5; 32]);
            secret[..16].copy_from_slice(&worker.0.to_be_bytes());
            self.apply(NODE, planned.into_command(worker, secret));
        }
        (wants, decided.commands, decided.wake_at)
    }

    pub fn submit_in(&mut self, image: &str, priority: i32) -> JobId {
        self.submit(0, priority, Extras { image: Some(image.to_string()), ..Extras::default() })
    }

    /// Applies a plan, and returns the new attempts.
    pub fn schedule(&mut self) -> Vec<AttemptRef> {
        let commands = self.plan().commands;
        let outcomes = commands.into_iter().map(|command| self.apply(NODE, command));
        let assigned = outcomes.filter_map(|outcome| match outcome {
            Outcome::Assigned { attempt } => Some(attempt),
            _ => None,
        });
        assigned.collect()
    }
}

pub fn secret(id: u128) -> [u8; 32] {
    let mut secret = [5; 32];
    secret[..16].copy_from_slice(&id.to_be_bytes());
    secret
}

pub fn session(worker: WorkerId) -> SessionRef {
    SessionRef { worker, session: SessionId(1) }
}

/// The label of an agent that runs as root.
pub fn isolates_users() -> (String, String) {
    ("hodei.isolate".into(), "users".into())
}

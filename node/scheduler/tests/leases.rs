//! Two attempts of a job never run at the same time. The test checks this with random delays, lost messages, elections,
//! outages, restarts of agents and slow clocks. Neither do two rounds of a gang.
//!
//! The leader's side is production code: `Liveness`, `plan` and `apply`. The agents are a model. An agent starts an
//! attempt, and lets it run, only until `lost_after` has passed since it sent the newest heartbeat that extended the
//! lease. It is frozen then, until a later heartbeat is granted or refused.

use std::collections::{BTreeMap, BTreeSet};

use hodei_scheduler::{Liveness, plan};
use hodei_state::{
    Now, State,
    command::{Command, Envelope, OpenSession, Submission, SubmitJob},
    ids::{AttemptRef, Caller, JobId, Millis, Mono, SessionId, WorkerId},
    invariants,
    job::{LogEnd, Reason},
    registry::{AgentInfo, Capacity, SessionRef},
    spec::{Body, JobSpec, Retry},
};
use proptest::prelude::*;

use crate::random;

const NODE: Caller = Caller::Node(1);
const LEASE_DURATION_MS: u64 = 6_000;
const TICK_INTERVAL_MS: u64 = 50;
const JOBS: u128 = 3;

/// A message that will arrive.
#[derive(Clone, Debug)]
enum Message {
    Heartbeat {
        on: SessionRef,
        sequence: u64,
        attempts: Vec<AttemptRef>,
        received: Option<u64>,
    },
    Granted {
        on: SessionRef,
        sequence: u64,
        extended: Vec<AttemptRef>,
        refused: Vec<AttemptRef>,
    },
    Run {
        on: SessionRef,
        attempt: AttemptRef,
        heartbeat: u64,
    },
    /// A command from an agent or a client. Its sender repeats it until it is done, so it is never lost here.
    Propose(Envelope),
    /// A decision of the leader of this term. It is dropped if the leadership ends before it is in the log.
    Decide {
        term: u64,
        command: Command,
    },
}

/// The agent processes of one worker, one after the other. Attempts of an earlier process run on until their deadlines.
struct Agent {
    on: SessionRef,
    sequence: u64,
    /// Send times of this session's heartbeats.
    sent: Vec<u64>,
    /// The running and frozen attempts of this worker and their deadlines, whichever session started them.
    running: BTreeMap<AttemptRef, u64>,
    /// The attempts that this session has started or adopted.
    owned: Vec<AttemptRef>,
    /// All attempts that were ever started here. An agent starts no attempt twice.
    seen: BTreeSet<AttemptRef>,
    /// How slow the agent's clock is: a lease lasts this many thousandths longer.
    drift: u64,
}

#[derive(Default)]
struct Tally {
    started: u32,
    lost: u32,
    finished: u32,
    adopted: u32,
    dead: u32,
    rounds: u32,
    thawed: u32,
}

struct World {
    state: State,
    liveness: Liveness,
    term: u64,
    index: u64,
    now: u64,
    /// Until then the leader has no majority.
    outage_end: u64,
    seed: u64,
    agents: Vec<Agent>,
    under_way: Vec<(u64, Message)>,
    tally: Tally,
}

impl World {
    /// With `has_gangs`, all jobs but the first run on two workers.
    fn new(seed: u64, has_gangs: bool) -> Self {
        let mut state = State::new();
        let mut index = 0;
        for mut envelope in random::setup().into_iter().chain([random::never_set_aside()]) {
            if let (Command::Init(init), true) = (&mut envelope.command, has_gangs) {
                init.feature_level = hodei_state::FEATURE_LEVEL;
            }
            index += 1;
            state.apply(index, 0, Millis(0), &envelope);
        }
        let liveness = Liveness::elected(1, &state, Mono(0));
        let (term, now, under_way, tally) = (1, 0, Vec::new(), Tally::default());
        let mut world =
            Self { state, liveness, term, index, now, outage_end: 0, seed, agents: Vec::new(), under_way, tally };
        for id in 1..=3 {
            let on = SessionRef { worker: WorkerId(id), session: SessionId(1) };
            let (running, owned, seen, drift) = (BTreeMap::new(), Vec::new(), BTreeSet::new(), world.dice(60));
            world.agents.push(Agent { on, sequence: 0, sent: vec![0], running, owned, seen, drift });
        }
        for job in 1..=JOBS {
            world.submit(job, (has_gangs && job > 1).then_some(2));
        }
        world
    }

    fn dice(&mut self, sides: u64) -> u64 {
        self.seed = self.seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (self.seed >> 33) % sides
    }

    /// A delay that is mostly short and sometimes long.
    fn delay(&mut self) -> u64 {
        match self.dice(12) {
            0 => self.dice(9_000),
            1 | 2 => self.dice(1_500),
            _ => self.dice(100),
        }
    }

    fn send(&mut self, message: Message) {
        let at = self.now + self.delay();
        self.under_way.push((at, message));
    }

    /// Sends a message that may be lost.
    fn send_if_lucky(&mut self, message: Message) {
        if self.dice(8) > 0 {
            self.send(message);
        }
    }

    fn submit(&mut self, job: u128, machines: Option<u32>) {
        let spec = JobSpec {
            lost_after_ms: LEASE_DURATION_MS,
            retry: Retry { infrastructure: 1_000, backoff_initial_ms: 0, ..Retry::default() },
            body: Body::Inline(vec![1]),
            ..JobSpec::default()
        };
        let submission = SubmitJob { job: JobId(job), digest: [0; 32], idempotency_key: None, spec };
        let command = Submission { job: submission, machines, ..Submission::default() }.into_command();
        self.apply(&Envelope { caller: random::ADMIN, command });
    }

    fn apply(&mut self, envelope: &Envelope) {
        self.index += 1;
        self.state.apply(self.index, 0, Millis(self.now), envelope);
        if let Command::Assign { job, attempt, on, heartbeat, .. } = envelope.command {
            let attempt = AttemptRef { job, attempt, fence: self.index };
            if self.state.attempt(job, attempt.attempt).is_some_and(|known| known.id == attempt) {
                // The gateway repeats the command. Once or twice is enough here.
                self.send(Message::Run { on, attempt, heartbeat });
                self.send_if_lucky(Message::Run { on, attempt, heartbeat });
            }
        }
        if let Command::StartRound { gang, members, .. } = &envelope.command {
            let round: Vec<_> = self.state.round(*gang).map(|it| it.id).filter(|it| it.fence == self.index).collect();
            assert!(round.is_empty() || round.len() == members.len(), "only {round:?} were assigned");
            self.tally.rounds += u32::from(!round.is_empty());
            for (attempt, member) in round.into_iter().zip(members) {
                self.send(Message::Run { on: member.session, attempt, heartbeat: member.heartbeat });
            }
        }
        if let Command::AttemptLost { .. } = envelope.command {
            self.tally.lost += 1;
        }
    }

    fn tick(&mut self) {
        self.now += TICK_INTERVAL_MS;
        if self.dice(1_500) == 0 {
            self.outage_end = self.now + self.dice(4 * LEASE_DURATION_MS);
        }

        // Without a majority, only the messages that the leader has already sent arrive.
        let has_majority = self.now >= self.outage_end;
        if !has_majority {
            self.liveness.count_afresh(&self.state, Mono(self.now));
        }
        let is_due = |(at, message): &(u64, Message)| {
            *at <= self.now && (has_majority || matches!(message, Message::Granted { .. } | Message::Run { .. }))
        };
        let (due, later): (Vec<_>, Vec<_>) = std::mem::take(&mut self.under_way).into_iter().partition(is_due);
        self.under_way = later;
        for (_, message) in due {
            self.deliver(message);
        }
        for at in 0..self.agents.len() {
            self.agent(at);
        }
        if self.dice(400) == 0 {
            self.elect();
        }
        self.lead();
        self.check();
    }

    fn deliver(&mut self, message: Message) {
        match message {
            // The heartbeat arrives at the leader, which then takes a read index.
            Message::Heartbeat { on, sequence, attempts, received: None } => {
                let received = Some(self.now);
                self.send_if_lucky(Message::Heartbeat { on, sequence, attempts, received });
            }
            Message::Heartbeat { on, sequence, attempts, received: Some(received) } => {
                let (received, now) = (Mono(received), Mono(self.now));
                let grants = self.liveness.confirm(&self.state, on, sequence, &attempts, received, now);
                self.send_if_lucky(Message::Granted {
                    on,
                    sequence,
                    extended: grants.extended,
                    refused: grants.refused,
                });
            }
            Message::Granted { on, sequence, extended, refused } => self.granted(on, sequence, &extended, &refused),
            Message::Run { on, attempt, heartbeat } => self.start(on, attempt, heartbeat),
            Message::Propose(envelope) => self.apply(&envelope),
            Message::Decide { term, command } if term == self.term => self.apply(&Envelope { caller: NODE, command }),
            Message::Decide { .. } => {}
        }
    }

    fn agent_of(&mut self, on: SessionRef) -> Option<&mut Agent> {
        self.agents.iter_mut().find(|agent| agent.on == on)
    }

    fn granted(&mut self, on: SessionRef, sequence: u64, extended: &[AttemptRef], refused: &[AttemptRef]) {
        let now = self.now;
        let Some(agent) = self.agent_of(on) else { return };
        let deadline = agent.deadline(sequence);
        agent.running.retain(|attempt, until| *until > now || !refused.contains(attempt));

        let mut thawed = 0;
        for (_, until) in agent.running.iter_mut().filter(|(attempt, _)| extended.contains(attempt)) {
            thawed += u32::from(*until <= now && now < deadline);
            *until = deadline.max(*until);
        }
        self.tally.thawed += thawed;
    }

    fn start(&mut self, on: SessionRef, attempt: AttemptRef, heartbeat: u64) {
        let now = self.now;
        let Some(agent) = self.agent_of(on) else { return };
        let deadline = agent.deadline(heartbeat);
        if deadline > now && agent.seen.insert(attempt) {
            agent.running.insert(attempt, deadline);
            agent.owned.push(attempt);
            self.tally.started += 1;
        }
    }

    /// Lets an agent act by itself.
    fn agent(&mut self, at: usize) {
        let now = self.now;
        if self.dice(20) == 0 {
            let agent = &mut self.agents[at];
            agent.sequence += 1;
            agent.sent.push(now);
            let (on, sequence, attempts) = (agent.on, agent.sequence, agent.owned.clone());
            self.send_if_lucky(Message::Heartbeat { on, sequence, attempts, received: None });
        }
        if self.dice(300) == 0 {
            self.finish(at);
        }
        if self.dice(500) == 0 {
            self.restart(at);
        }
    }

    /// Ends a process by itself. Its agent reports that.
    fn finish(&mut self, at: usize) {
        let agent = &mut self.agents[at];
        let on = agent.on;
        let owned = agent.owned.iter().position(|attempt| agent.running.contains_key(attempt));
        let Some(attempt) = owned.map(|owned| agent.owned.remove(owned)) else { return };
        agent.running.remove(&attempt);
        self.tally.finished += 1;
        // Report the process as lost, so that the job is retried. Only the times at which attempts run matter here.
        let reason = Reason::WorkerLost { message: "again".to_string() };
        let result = Command::JobResult { attempt, by: on, reason, log: LogEnd::default(), part: None };
        self.send(Message::Propose(Envelope { caller: NODE, command: result }));
    }

    /// Kills the agent's process and starts another one. For each running attempt, the new process adopts it, or kills
    /// it and reports it dead, or does not know whether anything is left and does not name it. Its report may arrive
    /// late, after that of a newer session.
    fn restart(&mut self, at: usize) {
        let choice = self.dice(3);
        let agent = &mut self.agents[at];
        let previous = Some(agent.on.session);
        let running: Vec<_> = agent.running.keys().copied().collect();
        agent.on.session = SessionId(agent.on.session.0 + 1);
        (agent.sequence, agent.sent) = (0, vec![self.now]);
        agent.owned = if choice == 0 { running.clone() } else { Vec::new() };
        if choice == 1 {
            agent.running.clear();
        }
        let on = agent.on;
        let capacity = Capacity { slots: 2, ..Capacity::default() };
        let info = AgentInfo { capacity, ..AgentInfo::default() };
        let (adopted, dead) = match choice {
            0 => (running, Vec::new()),
            1 => (Vec::new(), running),
            _ => Default::default(),
        };
        self.tally.adopted += adopted.len() as u32;
        self.tally.dead += dead.len() as u32;
        let open = Command::OpenSession(Box::new(OpenSession { on, previous, info, adopted, dead }));
        self.send(Message::Propose(Envelope { caller: Caller::Agent(on.worker), command: open }));
        for stream in 1..=3 {
            let attach = Command::AttachWorker { worker: on, stream, gateway: 1 };
            self.send(Message::Propose(Envelope { caller: NODE, command: attach }));
        }
    }

    /// Begins a new term. The decisions of the old leader are either in the log and applied before the new term begins,
    /// or they are lost.
    fn elect(&mut self) {
        let (decided, other): (Vec<_>, Vec<_>) =
            self.under_way.drain(..).partition(|(_, message)| matches!(message, Message::Decide { .. }));
        self.under_way = other;
        for (_, message) in decided {
            if self.dice(2) == 0 {
                self.deliver(message);
            }
        }
        self.term += 1;
        self.liveness = Liveness::elected(self.term, &self.state, Mono(self.now));
    }

    /// Lets the leader act by itself, sometimes late.
    fn lead(&mut self) {
        if self.dice(3) > 0 {
            return;
        }
        let verdicts = self.liveness.expire(&self.state, Mono(self.now));
        let planned = plan(&self.state, &self.liveness, Now { mono: Mono(self.now), stamp: Millis(self.now) });
        self.liveness.record_plan(&self.state, &planned, Mono(self.now));
        for command in verdicts.into_iter().chain(planned.commands) {
            let term = self.term;
            self.send(Message::Decide { term, command });
        }
    }

    fn check(&self) {
        let now = self.now;
        let mut running: BTreeMap<JobId, AttemptRef> = BTreeMap::new();
        for agent in &self.agents {
            for attempt in agent.running.iter().filter(|(_, until)| **until > now).map(|(attempt, _)| *attempt) {
                let is_freed = self.state.attempt(attempt.job, attempt.attempt).is_none_or(|row| !row.is_live());
                assert!(!is_freed, "at {now} ms {attempt:?} runs, although it was freed");
                if let Some(other) = running.insert(attempt.job, attempt) {
                    panic!("at {now} ms {attempt:?} and {other:?} run both");
                }
                if let Some(other) = self.state.gang_of(attempt.job).and_then(|gang| running.insert(gang, attempt)) {
                    assert_eq!(attempt.fence, other.fence, "at {now} ms two rounds run: {attempt:?} and {other:?}");
                }
            }
        }
    }
}

impl Agent {
    /// The real time until which an attempt may run after this heartbeat has extended its lease.
    fn deadline(&self, sequence: u64) -> u64 {
        let sent = usize::try_from(sequence).ok().and_then(|at| self.sent.get(at)).copied();
        sent.map_or(0, |sent| sent + LEASE_DURATION_MS + LEASE_DURATION_MS * self.drift / 1000)
    }
}

fn run(seed: u64, has_gangs: bool) -> Tally {
    let mut world = World::new(seed, has_gangs);
    for _ in 0..4_000 {
        world.tick();
    }
    assert_eq!(invariants::check(&world.state), []);
    world.tally
}

proptest! {
    #![proptest_config(ProptestConfig { cases: crate::sample::of(40) as u32, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn attempts_never_overlap(seed in any::<u64>()) {
        run(seed, false);
    }
}

#[test]
fn a_leader_without_a_majority_closes_no_lease() {
    let mut world = World::new(1, false);
    while world.state.counts().live_attempts == 0 {
        world.tick();
    }

    let back = world.now + 10 * LEASE_DURATION_MS;
    world.liveness.count_afresh(&world.state, Mono(back));
    assert_eq!(world.liveness.expire(&world.state, Mono(back + LEASE_DURATION_MS)), []);
    assert_ne!(world.liveness.expire(&world.state, Mono(back + 2 * LEASE_DURATION_MS)), []);
}

#[test]
fn rounds_never_overlap() {
    let rounds: u32 = (0..8).map(|seed| run(seed, true).rounds).sum();
    assert!(rounds > 100, "{rounds}");
}

/// Enough happens in these random worlds: attempts start, end, are lost and are adopted.
#[test]
fn enough_happens_in_the_random_worlds() {
    let mut total = Tally::default();
    for seed in 0..10 {
        let Tally { started, lost, finished, adopted, dead, thawed, .. } = run(seed, false);
        total.thawed += thawed;
        total.started += started;
        total.lost += lost;
        total.finished += finished;
        total.adopted += adopted;
        total.dead += dead;
    }
    assert!(total.thawed > 10, "{} attempts were thawed", total.thawed);

    let Tally { started, lost, finished, adopted, dead, .. } = total;
    let eventful = started > 100 && lost > 50 && finished > 20 && adopted > 5 && dead > 5;
    assert!(eventful, "{started} {lost} {finished} {adopted} {dead}");
}

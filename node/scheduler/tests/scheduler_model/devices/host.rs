//! A worker: its machine, its agent's session, and the messages that are on their way.

use std::collections::VecDeque;

use hodei_agent::store::intent::{GpuShare, ResourceRequest};
use hodei_api_types::convert::gpus;
use hodei_proto::v1;
use hodei_state::{
    State, agent,
    command::{Command, GpuCommand, OpenSession},
    extensions::Extensions,
    gpus::GpuReport,
    ids::{AttemptRef, Caller, Role, SessionId, WorkerId},
    registry::{AgentInfo, Capacity, SessionRef},
};
use uuid::Uuid;

use super::machine::{Machine, Start};
use crate::world::{NODE, World, isolates_users};

enum Order {
    Withhold(Vec<v1::WithheldGpu>),
    Run(AttemptRef, ResourceRequest),
}

pub(super) struct Host {
    pub(super) name: String,
    pub(super) on: SessionRef,
    pub(super) machine: Machine,
    orders: VecDeque<Order>,
    reports: VecDeque<GpuReport>,
    /// The attempts that the agent has received, and has no GPUs for.
    waiting: Vec<(AttemptRef, ResourceRequest)>,
    /// The list that the current stream has carried last.
    withheld: Option<Vec<v1::WithheldGpu>>,
}

impl Host {
    pub(super) fn enrol(world: &mut World, id: u128, machine: Machine) -> Self {
        world.create_token(id, Role::Agent, None);
        world.use_token_as(id, Role::Agent, id);

        let mut host = Self {
            name: format!("gpu{id}"),
            on: SessionRef { worker: WorkerId(id), session: SessionId(0) },
            machine,
            orders: VecDeque::new(),
            reports: VecDeque::new(),
            waiting: Vec::new(),
            withheld: None,
        };
        host.restart_agent(world);
        host
    }

    /// The next agent adopts the processes. Messages and waiting attempts are lost.
    pub(super) fn restart_agent(&mut self, world: &mut World) {
        self.machine.restart_agent();
        self.orders.clear();
        self.reports.clear();
        self.waiting.clear();
        self.withheld = None;
        self.on.session.0 += 1;

        let info = AgentInfo {
            capacity: Capacity { slots: 12, gpu: self.machine.gpu_count(), ..Capacity::default() },
            labels: [("hodei.agent".to_owned(), agent::NEWEST.to_string()), isolates_users()].into(),
            hostname: self.name.clone(),
            ..AgentInfo::default()
        };
        let live = world.state.live_attempts(self.on.worker).map(|attempt| attempt.id);
        let (adopted, dead) = live.partition(|id| self.machine.processes.iter().any(|process| process.attempt == *id));

        let open = OpenSession { on: self.on, previous: None, info, adopted, dead };
        world.apply(Caller::Agent(self.on.worker), Command::OpenSession(Box::new(open)));
        world.apply(NODE, Command::AttachWorker { worker: self.on, stream: 1, gateway: 1 });
    }

    /// Sends the list of withheld GPUs if it has changed, as the gateway does.
    pub(super) fn send_withheld(&mut self, state: &State) {
        let withheld = gpus::withheld(state, state.worker(self.on.worker).unwrap());
        if self.withheld.as_ref() != Some(&withheld) {
            self.orders.push_back(Order::Withhold(withheld.clone()));
            self.withheld = Some(withheld);
        }
    }

    pub(super) fn send_attempt(&mut self, state: &State, attempt: AttemptRef) {
        let job = attempt.job;
        let owner = Uuid::from_u128(state.job(job).unwrap().owner.user().unwrap().0);
        let share = state.gpu_group(job).zip(state.gpu_fraction(job));
        let request = ResourceRequest {
            gpu: state.spec(job).unwrap().resources.gpu as usize,
            gpu_share: share.map(|(group, fraction)| GpuShare { group, hundredths: fraction.hundredths(), owner }),
            ..ResourceRequest::default()
        };

        self.send_withheld(state);
        self.orders.push_back(Order::Run(attempt, request));
    }

    /// The agent receives one order. Returns whether there was one.
    pub(super) fn receive_order(&mut self) -> bool {
        match self.orders.pop_front() {
            Some(Order::Withhold(gpus)) => self.machine.withhold(gpus),
            Some(Order::Run(attempt, request)) => self.waiting.push((attempt, request)),
            None => return false,
        }
        true
    }

    /// Returns the attempts that have started.
    pub(super) fn start_waiting(&mut self, world: &mut World) -> Vec<AttemptRef> {
        let by = self.on;
        let mut started = Vec::new();
        for (attempt, request) in std::mem::take(&mut self.waiting) {
            match self.machine.start(attempt, request) {
                Start::Running => {
                    world.apply(NODE, Command::JobStarted { attempt, by, part: None });
                    started.push(attempt);
                }
                Start::AwaitsGpus => self.waiting.push((attempt, request)),
                Start::Rejected => {
                    world.apply(NODE, Command::JobRejected { attempt, by, extensions: Extensions::default() });
                }
            }
        }
        started
    }

    pub(super) fn send_report(&mut self) {
        self.reports.push_back(gpus::report(self.machine.report()).unwrap());
    }

    /// The gateway receives one report, and proposes it if it is news.
    pub(super) fn receive_report(&mut self, world: &mut World) {
        let on = self.on;
        let Some(report) = self.reports.pop_front() else { return };
        if world.state.is_changed_by(on.worker, &report) {
            let command = GpuCommand::Report { on, report: report.clone(), extensions: Extensions::default() };
            world.apply(Caller::Agent(on.worker), Command::Gpus(Box::new(command)));
            assert!(!world.state.is_changed_by(on.worker, &report), "each heartbeat would cost a log entry");
        }
    }
}

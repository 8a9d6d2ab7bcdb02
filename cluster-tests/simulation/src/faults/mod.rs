//! Begins and heals the faults of a run, and records them as the runs of real processes do.
//!
//! A fault reserves the nodes and agents that it affects. It is skipped if no suitable target becomes free in time.

mod actions;

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    time::Duration,
};

use cluster_tests::{
    context::{RunContext, within},
    history::{DRIVER, Effect, Fault, Note, Phase},
};
use futures::future::join_all;
use hodei_proto::v1::ListFindingsRequest;
use rand::{
    RngExt as _,
    seq::{IteratorRandom as _, SliceRandom as _},
};
use tokio::time::{sleep, timeout};

use crate::{
    kinds::{Action, Kind, Target},
    machine::Machine,
    plan::{Chain, Step},
    world::{POLL_INTERVAL, World},
};

/// The lease of every job in the workloads.
const LEASE: Duration = Duration::from_secs(5);
/// The time without faults between two rounds. It is longer than every time bound of the promises.
const CALM_PERIOD: Duration = Duration::from_secs(12);
/// How long a fault waits for a free target before it is skipped.
const TARGET_TIMEOUT: Duration = Duration::from_secs(2);
const DOCTOR_INTERVAL: Duration = Duration::from_millis(300);
const DOCTOR_TIMEOUT: Duration = Duration::from_secs(25);

/// Begins and heals the faults of the plan.
pub async fn drive(world: &World) {
    let nemesis = Nemesis { world, reserved: RefCell::default(), erased: Cell::new(0) };
    for (number, round) in world.plan.rounds.iter().enumerate() {
        if number > 0 {
            sleep(CALM_PERIOD).await;
        }
        join_all(round.iter().map(|chain| nemesis.run_chain(chain))).await;
    }
}

struct Nemesis<'a> {
    world: &'a World,
    reserved: RefCell<BTreeSet<Machine>>,
    /// How many disks have been erased in this run.
    erased: Cell<u32>,
}

impl Nemesis<'_> {
    async fn run_chain(&self, chain: &Chain) {
        for step in chain {
            sleep(step.pause).await;
            let targets = if step.kind.erases() {
                timeout(DOCTOR_TIMEOUT, self.wait_for_disk()).await
            } else {
                timeout(TARGET_TIMEOUT, self.wait_for(step.kind.target)).await
            };
            if let Ok(targets) = targets {
                self.run(step, targets).await;
            }
        }
    }

    /// Waits until another disk may be erased, and chooses its node. The first disk may be erased at any time, and each
    /// further one only when `doctor` finds no problem.
    async fn wait_for_disk(&self) -> Vec<Machine> {
        loop {
            let before = self.erased.get();
            let is_safe = before == 0 || self.is_doctor_clean().await && self.erased.get() == before;
            if is_safe && let Some(targets) = self.choose(Target::AnyNode) {
                self.erased.set(before + 1);
                return targets;
            }
            sleep(DOCTOR_INTERVAL).await;
        }
    }

    async fn is_doctor_clean(&self) -> bool {
        let endpoint = self.world.endpoint(rand::rng().random_range(0..self.world.nodes.len()));
        let mut client = self.world.context.client(endpoint, DRIVER).cluster();
        let Ok(answer) = within(client.list_findings(RunContext::ask(ListFindingsRequest {}))).await else {
            return false;
        };
        let problem = answer.into_inner().findings.into_iter().find(|finding| finding.severity != "notice");
        if let Some(problem) = &problem {
            tracing::info!("doctor: {}", problem.message);
        }
        problem.is_none()
    }

    async fn wait_for(&self, target: Target) -> Vec<Machine> {
        loop {
            match self.choose(target) {
                Some(targets) => return targets,
                None => sleep(POLL_INTERVAL).await,
            }
        }
    }

    async fn run(&self, &Step { kind, lasts, .. }: &Step, targets: Vec<Machine>) {
        let minority = self.left_without_majority(kind, &targets);
        let affected: Vec<_> = targets.iter().chain(&minority).copied().collect();
        let fault = self.describe(kind, &targets, &minority);
        let context = &self.world.context;
        let key = context.process().0.to_string();

        self.reserved.borrow_mut().extend(&affected);
        context.record_cut(&fault.minority);
        context.history().note(DRIVER, &key, Note::Fault(fault.clone()));
        tracing::info!("{} begins: {targets:?}", kind.name);

        // Separated workers still reach other nodes, so they keep their leases.
        let cut_off = if kind.action == Action::Separate { &[] } else { &fault.workers[..] };
        tokio::join!(actions::inflict(self.world, kind.action, &targets, lasts), self.check_leases_end(cut_off));

        tracing::info!("{} ends", kind.name);
        self.reserved.borrow_mut().retain(|machine| !affected.contains(machine));
        context.record_heal(&fault.minority);
        context.history().note(DRIVER, &key, Note::Fault(Fault { phase: Phase::End, ..fault }));
    }

    /// Checks that workers which are cut off from the majority have frozen their attempts when the lease ends.
    async fn check_leases_end(&self, workers: &[String]) {
        if workers.is_empty() {
            return;
        }
        sleep(LEASE + POLL_INTERVAL).await;
        for process in self.world.programs().unfrozen_processes().iter().filter(|process| workers.contains(&process.id))
        {
            self.world.context.violation(format!("S3: attempt {} has outlived its lease", process.owner));
        }
    }

    /// Chooses unreserved machines for a target. Returns `None` if there are not enough.
    fn choose(&self, target: Target) -> Option<Vec<Machine>> {
        let is_free = |machine: &Machine| !self.reserved.borrow().contains(machine);

        // Collect the free machines. Followers and agents are shuffled, so the first of each is a random choice.
        let leads = |node: &Machine| self.id(*node) == self.world.context.leader();
        let leader = self.world.node_machines().filter(leads).find(is_free);
        let mut followers: Vec<_> = self.world.node_machines().filter(|node| !leads(node) && is_free(node)).collect();
        followers.shuffle(&mut rand::rng());
        let mut agents: Vec<_> = (0..self.world.plan.agents).filter(|it| is_free(&Machine::Agent(*it))).collect();
        agents.shuffle(&mut rand::rng());

        // Pairs a node with a free agent, preferably one that is connected to that node.
        let with_agent = |node: Machine| {
            let gateway = Some(node.address().to_string());
            let is_connected = |agent: &&usize| self.world.agents.borrow()[**agent].tally.borrow().gateway == gateway;
            let agent = agents.iter().find(is_connected).or(agents.first())?;
            Some(vec![node, Machine::Agent(*agent)])
        };

        // A fault that needs the leader and several followers waits until all nodes are free.
        let node_count = self.world.nodes.len();
        let leader_with_followers = |follower_count: usize| {
            let all_are_free = followers.len() + 1 == node_count;
            if !all_are_free {
                return None;
            }
            Some([&[leader?], &followers[..follower_count]].concat())
        };

        match target {
            Target::Leader => Some(vec![leader?]),
            Target::Follower => Some(vec![*followers.first()?]),
            Target::AnyNode => Some(vec![self.world.node_machines().filter(is_free).choose(&mut rand::rng())?]),
            Target::LeaderAndFollower => Some(vec![leader?, *followers.first()?]),
            Target::TwoFollowers => Some(followers.get(..2)?.to_vec()),
            Target::MostFollowers => Some(leader_with_followers(node_count / 2 + 1)?.split_off(1)),
            Target::Minority => leader_with_followers(node_count / 2 - 1),
            Target::Majority => leader_with_followers(node_count / 2),
            Target::AllNodes => leader_with_followers(node_count - 1),
            Target::Agent => Some(vec![Machine::Agent(*agents.first()?)]),
            Target::LeaderAndAgent => with_agent(leader?),
            Target::FollowerAndAgent => with_agent(*followers.first()?),
            Target::Nobody => Some(Vec::new()),
        }
    }

    /// The machines that keep running during the fault, but certainly cannot reach a majority of the nodes.
    fn left_without_majority(&self, kind: &Kind, targets: &[Machine]) -> Vec<Machine> {
        match (kind.action, kind.target) {
            (Action::Isolate, _) | (Action::Separate, Target::AllNodes) => targets.to_vec(),
            (Action::Kill, Target::Majority | Target::MostFollowers) => self.world.other_nodes(targets),
            _ => Vec::new(),
        }
    }

    fn id(&self, machine: Machine) -> Option<u64> {
        if let Machine::Node(index) = machine { Some(self.world.nodes[index].id.get()) } else { None }
    }

    /// Builds the history record for the start of a fault.
    fn describe(&self, kind: &Kind, targets: &[Machine], minority: &[Machine]) -> Fault {
        let ids = |machines: &[Machine]| machines.iter().filter_map(|machine| self.id(*machine)).collect::<Vec<_>>();
        let worker = |machine: &Machine| match machine {
            Machine::Agent(index) => Some(self.world.agents.borrow()[*index].worker.clone()),
            _ => None,
        };
        // A delay has no targets, but affects every node.
        let nodes = if kind.action == Action::Delay { ids(&self.world.other_nodes(&[])) } else { ids(targets) };

        Fault {
            kind: kind.name.to_owned(),
            instead: String::new(),
            phase: Phase::Begin,
            effect: match kind.action {
                Action::Mute | Action::Deafen if !nodes.is_empty() => Effect::OneWay,
                Action::Vanish => Effect::Unplugged,
                Action::Delay => Effect::Delayed,
                _ => Effect::Other,
            },
            nodes,
            workers: targets.iter().filter_map(worker).collect(),
            minority: ids(minority),
            permanent: kind.action == Action::KillForLong,
            missed: false,
            may_lose: false,
            detail: String::new(),
        }
    }
}

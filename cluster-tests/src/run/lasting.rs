//! A run under faults that are never healed. Flows must run under them, and again after the plan's other faults and the death of the
//! leader. Then all flows are read once more, while that node stays dead.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};

use super::{
    clients::CLIENT_STOP_TIMEOUT,
    driver::{POLL_INTERVAL, begin_fault, drive, heal_fault},
};
use crate::{
    context::task::Task,
    history::now_ns,
    nemesis::Active,
    schedule::{Plan, Step},
    workload::{
        flows::{self, Flows},
        polls, printer, probes,
    },
    world::World,
};

/// How long a flow may take, and how long a fault may wait for a leader.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
const SUBMITTERS: usize = 2;

/// Runs a plan with lasting faults. Returns early if flows make no progress, because every later step would time out
/// too. The checker reports the lack of progress.
pub(super) async fn run_plan(world: &mut World, plan: &Plan, flows: &Arc<Flows>) {
    let context = world.context.clone();
    let polls: Vec<_> = (0..plan.nodes).map(|node| Task::spawn("a poll", polls::poll(context.clone(), node))).collect();

    // Start a job that prints. If space is scarce, it also prints a burst, unless the links are too slow for that.
    let burst_bytes = if plan.has_little_space() && !plan.has_lasting("thin_links") { printer::BURST_BYTES } else { 0 };
    printer::start(&world.cluster, burst_bytes).await;

    // Begin the lasting faults, and wait for a first complete flow.
    for kind in &plan.lasting {
        start(world, kind, plan.seed).await;
    }
    let begun_ns = now_ns();
    let submitters: Vec<_> = (0..SUBMITTERS).map(|_| Task::spawn("a submitter", flows.clone().submit())).collect();
    let operator = Task::spawn("the operator", flows.clone().operate());
    if !until(world, |_| flows.has_progressed(begun_ns)).await {
        return;
    }

    // Add the transient faults.
    let probes: Vec<_> = probes::start(&context).collect();
    drive(world, &plan.steps).await;

    // Kill the leader. Another flow must then complete.
    let mut leader_kill = start(world, "kill_leader", plan.seed).await;
    let died_ns = now_ns();
    let is_down = |node: &usize| !world.cluster.nodes[*node].is_started();

    // If a lasting partition separates the only two survivors, a majority needs the killed node. So restart it.
    let are_survivors_apart = world.nodes.len() == 3 && world.apart.is_some_and(|pair| !pair.iter().any(is_down));
    if are_survivors_apart && let Some(fault) = leader_kill.take() {
        heal_fault(world, "kill_leader", fault);
    }
    if !until(world, |_| flows.has_progressed(died_ns)).await {
        return;
    }

    // Stop the clients, and read all flows once more.
    operator.joined(&context, PROGRESS_TIMEOUT).await;
    context.quieten();
    for client in submitters.into_iter().chain(probes) {
        client.joined(&context, flows::STOP_TIMEOUT).await;
    }
    flows.pause_schedule().await;
    flows.record_scheduled().await;
    flows.audit().await;

    context.end();
    for poll in polls {
        poll.joined(&context, CLIENT_STOP_TIMEOUT).await;
    }
    if let Some(fault) = leader_kill {
        heal_fault(world, "kill_leader", fault);
    }
}

/// Begins a fault as soon as it finds something to affect.
async fn start(world: &mut World, kind: &str, seed: u64) -> Option<Active> {
    let step = Step { kind: kind.to_owned(), at_ms: 0, for_ms: 0, seed };
    let mut active = None;
    let has_begun = |world: &mut World| {
        active = begin_fault(world, kind, &step, true);
        active.is_some()
    };
    until(world, has_begun).await;
    active
}

/// Supervises the processes until the condition holds. Returns `false` after a timeout.
async fn until(world: &mut World, mut holds: impl FnMut(&mut World) -> bool) -> bool {
    let deadline = Instant::now() + PROGRESS_TIMEOUT;
    while !holds(world) {
        if Instant::now() > deadline {
            return false;
        }
        world.supervise();
        sleep(POLL_INTERVAL).await;
    }
    true
}

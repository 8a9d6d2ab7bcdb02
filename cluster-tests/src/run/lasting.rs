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

/// How long a flow may take, or a fault to find a leader.
const PROGRESS_TIMEOUT: Duration = Duration::from_secs(120);
const SUBMITTERS: usize = 2;

/// Ends early if flows stand still. The checker reports that, and each further step would only wait for its deadline.
pub(super) async fn run_plan(world: &mut World, plan: &Plan, flows: &Arc<Flows>) {
    let context = world.context.clone();
    let polls: Vec<_> = (0..plan.nodes).map(|node| Task::spawn("a poll", polls::poll(context.clone(), node))).collect();
    let burst_bytes = if plan.has_little_space() && !plan.has_lasting("thin_links") { printer::BURST_BYTES } else { 0 };
    printer::start(&world.cluster, burst_bytes).await;
    for kind in &plan.lasting {
        start(world, kind, plan.seed).await;
    }
    let begun_ns = now_ns();
    let submitters: Vec<_> = (0..SUBMITTERS).map(|_| Task::spawn("a submitter", flows.clone().submit())).collect();
    let operator = Task::spawn("the operator", flows.clone().operate());
    if !until(world, |_| flows.has_progressed(begun_ns)).await {
        return;
    }
    let probes: Vec<_> = probes::start(&context).collect();
    drive(world, &plan.steps).await;

    let mut death = start(world, "kill_leader", plan.seed).await;
    let died_ns = now_ns();
    let is_down = |node: &usize| !world.cluster.nodes[*node].is_started();
    if world.nodes.len() == 3 && world.apart.is_some_and(|ends| !ends.iter().any(is_down)) {
        // The other two do not reach each other.
        death.take().into_iter().for_each(|death| heal_fault(world, "kill_leader", death));
    }
    if !until(world, |_| flows.has_progressed(died_ns)).await {
        return;
    }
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
    death.into_iter().for_each(|death| heal_fault(world, "kill_leader", death));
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

/// Returns whether the condition came true in time.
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

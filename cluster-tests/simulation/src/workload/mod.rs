//! The clients of a simulated run, and the final reads after its faults.

mod backfill;
pub mod flows;
mod preemptions;
mod reads;
mod requests;
mod updates;

use std::{sync::Arc, time::Duration};

use cluster_tests::{
    check::{CHECKERS, Checker},
    context::{RunContext, task::Task},
    history::{DRIVER, Inventory, InventoryItem, Note},
    run::clients::{self, Clients, Readers},
    workload::probes,
};
use hodei_proto::v1::SetRetentionRequest;
use tokio::time::{sleep, sleep_until};

use self::{flows::Flows, requests::retry_until_ok};
use crate::{faults, plan::Workload, world::World};

const WARM_UP_PERIOD: Duration = Duration::from_secs(3);
/// How long clients may take to finish after they are told to start no new work.
const END_TIMEOUT: Duration = Duration::from_secs(45);
/// The minimum time for which nodes are polled after the last fault. It is longer than the bound of L1.
const POLL_PERIOD: Duration = Duration::from_millis(3_500);
/// How many users run flows at the same time in [`Workload::Batch`].
const FLOW_USERS: usize = 3;

/// The checkers that can judge the history of this workload.
pub fn checkers(workload: Workload) -> impl Iterator<Item = &'static Checker> {
    // These checkers tolerate retention. All others require that no job is removed.
    let with_retention = ["order", "raft", "hash", "flows", "checkpoints", "liveness", "coverage"];
    CHECKERS.iter().filter(move |checker| workload == Workload::Jobs || with_retention.contains(&checker.name))
}

/// The promises for which each run of this workload must produce enough evidence.
pub fn promises(workload: Workload) -> &'static str {
    match workload {
        Workload::Jobs => "S1 S2 S3 S5 S6 S7 S9 S10 S11 S12 S13 S14 S15 S18 S19 S20 L1 L2 L3 L5",
        Workload::Batch => "S11 S12 S19 S20 L1 L3",
    }
}

/// Runs the clients and the faults.
pub async fn run(world: &World) {
    match world.plan.workload {
        Workload::Jobs => run_jobs(world).await,
        Workload::Batch => run_batch(world).await,
    }
}

async fn run_jobs(world: &World) {
    let context = &world.context;
    let flows = Flows::prepare(context, &world.plan).await;
    let mut clients = Clients::start(context);
    let users = start_flows(&flows, 1).chain([Task::spawn("the reader of old states", reads::stale(context.clone()))]);
    let users: Vec<_> = users.chain(probes::start(context)).collect();

    sleep(WARM_UP_PERIOD).await;
    note_inventory(world, Vec::new(), true);
    faults::drive(world).await;

    let healed = clients::recover(context, async {}, Some(0)).await;
    clients.stop_submitters().await;
    join(context, users).await;

    let found = clients::jobs_end(context).await;
    let readers = clients.audit(healed, &found, &[]).await;
    note_inventory(world, clients::live_attempts(&found), false);
    readers.stop().await;

    if world.plan.has_archive {
        set_retention(context, 1_000).await;
        flows.wait_for_removal().await;
    }
    flows.audit().await;
}

async fn run_batch(world: &World) {
    let context = &world.context;
    let flows = Flows::prepare(context, &world.plan).await;
    let readers = Readers::polling(context);
    if let Some(age_ms) = world.plan.retention_ms {
        set_retention(context, age_ms).await;
    }

    let workers = world.agents.borrow().iter().map(|agent| agent.worker.clone()).collect();
    let others = [
        Task::spawn("the owner of wide jobs", backfill::submit(context.clone(), backfill::WIDE)),
        Task::spawn("the owner of updated jobs", updates::run(context.clone())),
        Task::spawn("the owner of narrow jobs", backfill::submit(context.clone(), backfill::NARROW)),
        Task::spawn("the owner of the training", preemptions::run(context.clone(), workers)),
    ];
    let users: Vec<_> = start_flows(&flows, FLOW_USERS).chain(others).chain(probes::start(context)).collect();

    sleep(WARM_UP_PERIOD).await;
    faults::drive(world).await;

    let healed = clients::recover(context, async {}, None).await;
    join(context, users).await;
    sleep_until(healed + POLL_PERIOD).await;
    readers.stop().await;
    flows.audit().await;
}

fn start_flows(flows: &Arc<Flows>, users: usize) -> impl Iterator<Item = Task<()>> {
    let submitters = (0..users).map(|user| Task::spawn(format!("submitter {user} of flows"), flows.clone().submit()));
    submitters.chain([Task::spawn("the reader of earlier flows", flows.clone().reread())])
}

async fn join(context: &RunContext, users: Vec<Task<()>>) {
    futures::future::join_all(users.into_iter().map(|user| user.joined(context, END_TIMEOUT))).await;
}

/// Records an inventory of the running attempts. The final inventory (`busy` is false) also lists a leftover directory
/// for each agent that still holds an attempt.
fn note_inventory(world: &World, live: Vec<String>, busy: bool) {
    let mut found = world.programs().processes();
    for agent in world.agents.borrow().iter().filter(|agent| !busy && agent.tally.borrow().held > 0) {
        found.push(InventoryItem { what: "directory".to_owned(), id: agent.worker.clone(), owner: String::new() });
    }
    world.context.history().note(DRIVER, "", Note::Inventory(Inventory { found, live, busy }));
}

async fn set_retention(context: &RunContext, age_ms: u64) {
    let request = &SetRetentionRequest { age_ms: Some(age_ms), ..SetRetentionRequest::default() };
    retry_until_ok(
        context,
        |client| async move { client.cluster().set_retention(RunContext::ask(request.clone())).await },
    )
    .await;
}

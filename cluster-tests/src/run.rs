//! A run: a cluster on its own hosts and disks, clients that use it, planned faults, and a verdict.
//!
//! 1. [`World::new`] starts nodes and agents. Clients begin, and have at least three seconds to warm up.
//! 2. `drive` begins and heals the plan's faults at their times. Processes that end are started again, as an init
//!    system does.
//! 3. `settle` waits for the cluster to recover. Clients use every node once more and then begin nothing new. Jobs end,
//!    readers read what they still lack, and an inventory shows what is left on the machine. Flows are read
//!    once more. If there is an archive, that comes last, after retention has removed all jobs.
//! 4. The plan, the history and the marks of witnesses are written to a folder. [`check`] judges the folder, now and
//!    whenever it is read again.
//!
//! A plan with lasting faults has steps 1 to 3 of its own, in `lasting`.
//!
//! If a node does not come back, a client does not end or anything panics, that is recorded as a violation. The folder
//! is written and judged all the same.

pub mod clients;
mod driver;
mod folder;
mod inspect;
mod inventory;
mod lasting;
mod ready;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use futures::FutureExt as _;
use tokio::{
    signal::unix::{SignalKind, signal},
    time::{Instant, sleep},
};

use self::{
    clients::Clients,
    driver::{POLL_INTERVAL, drive},
};
use crate::{
    check::{self, Checker, Reports},
    context::{
        self, RunContext,
        task::{Task, caught},
    },
    history::{DRIVER, Evidence, InventoryItem, Note, Run},
    schedule::Plan,
    workload::flows::{self, Flows},
    world::World,
};

pub use self::ready::ready;

const WARM_UP_PERIOD: Duration = Duration::from_secs(3);
/// How long to wait until an inventory shows running jobs.
const INVENTORY_TIMEOUT: Duration = Duration::from_secs(10);
/// How often [`first_violation`] checks the history.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Runs a plan in a new cluster. The folder of the run is written to `keep`. Without `keep`, it is kept in the
/// temporary directory if the run is not valid.
///
/// # Panics
/// If the process is not root, or the cluster does not start.
pub async fn run(plan: &Plan, keep: Option<&Path>) -> RunResult {
    run_in(World::new(&plan.setup()).await, plan, keep).await
}

/// Runs a plan in a cluster that has already started.
///
/// # Panics
/// If the folder cannot be written, or a checker panics. What was written is kept then.
pub async fn run_in(mut world: World, plan: &Plan, keep: Option<&Path>) -> RunResult {
    let context = world.context.clone();
    context.history().note(DRIVER, "", Note::Run(describe(plan)));

    if let Err(message) = caught(run_plan(&mut world, plan)).await {
        context.violation(format!("the run panicked: {message}"));
    }
    inspect::check_processes(&mut world);

    // Stop the clients that a panic may have left running.
    context.quieten();
    context.end();

    // Keep the directory until there is a verdict, in case a checker panics.
    world.keep(true);
    let folder = keep.map_or_else(|| world.dir().join("run"), Path::to_path_buf);
    folder::write(&folder, plan, context.history(), [Path::new(&context.witnesses().dir), world.cluster.dir()])
        .expect("the folder of the run can be written");

    let evidence =
        Evidence::read(&folder).unwrap_or_else(|e| panic!("the folder that was written has no valid history: {e}"));
    let reports = check::check_all(&evidence);
    world.keep(reports.verdict() != check::Verdict::Valid && keep.is_none());
    RunResult { evidence, reports, folder }
}

/// Watches a run until `checker` finds a violation. Returns `None` at once if the checker needs the whole run.
///
/// # Panics
/// If the history cannot be read, or the checker panics.
pub async fn first_violation(context: RunContext, checker: &'static Checker) -> Option<(Evidence, Reports)> {
    if !checker.can_judge_early() {
        return None;
    }

    loop {
        sleep(CHECK_INTERVAL).await;
        let context = context.clone();
        let check = move || {
            let marks = Path::new(&context.witnesses().dir);
            let evidence = folder::snapshot(context.history(), marks).expect("the history can be read");
            checker.early_violation(&evidence).map(|reports| (evidence, reports))
        };
        if let Some(violation) = tokio::task::spawn_blocking(check).await.expect("a checker does not panic") {
            return Some(violation);
        }
    }
}

/// Waits for Ctrl-C or SIGTERM, and returns the signal's name.
///
/// # Panics
/// If the runtime cannot handle signals.
pub async fn interrupted() -> &'static str {
    let mut terminate = signal(SignalKind::terminate()).expect("signals can be waited for");
    let mut interrupt = signal(SignalKind::interrupt()).expect("signals can be waited for");
    tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    }
}

/// Runs the clients and the faults of the plan.
async fn run_plan(world: &mut World, plan: &Plan) {
    let flows =
        Flows::prepare(world.context.clone(), world.cluster.cli(), world.cluster.dir(), plan.flow_settings()).await;
    if !plan.lasting.is_empty() {
        return lasting::run_plan(world, plan, &flows).await;
    }

    let mut clients = Clients::with_load(&world.context, plan.load);
    if plan.needs_long_job() {
        clients.add_long_job();
    }
    let flow_clients = [
        Task::spawn("the submitter of flows", flows.clone().submit()),
        Task::spawn("the operator", flows.clone().operate()),
    ];

    warm_up(world).await;
    drive(world, &plan.steps).await;
    settle(world, plan, clients, flow_clients, &flows).await;
    if plan.has_archive() {
        flows.expire().await;
    }
}

/// Waits for the warm-up period, and tries to record an inventory of running jobs. The checker `residue` reports a run
/// that lacks this inventory.
async fn warm_up(world: &World) {
    let begun = Instant::now();
    let mut has_inventory = false;
    while begun.elapsed() < WARM_UP_PERIOD || !has_inventory && begun.elapsed() < INVENTORY_TIMEOUT {
        has_inventory = has_inventory || inspect::record_busy_inventory(world);
        sleep(POLL_INTERVAL).await;
    }
}

/// A run that has ended, with its verdict.
#[derive(Debug)]
pub struct RunResult {
    pub evidence: Evidence,
    pub reports: Reports,
    /// The folder of the run. It exists if the caller wanted to keep it or the run is not valid.
    pub folder: PathBuf,
}

impl RunResult {
    /// Whether all promises were kept.
    pub fn is_valid(&self) -> bool {
        self.reports.verdict() == check::Verdict::Valid
    }
}

/// The description of the run for its history.
fn describe(plan: &Plan) -> Run {
    let mut least_faults: Vec<String> =
        plan.steps.iter().map(|step| step.kind.clone()).chain(plan.lasting.clone()).collect();
    least_faults.sort();
    least_faults.dedup();
    Run {
        scenario: plan.scenario.clone(),
        seed: plan.seed,
        promises: plan.promises().map(str::to_owned).collect(),
        deadline_ms: u64::try_from(context::REQUEST_TIMEOUT.as_millis()).unwrap_or(u64::MAX),
        least_operations: plan.least_operations(),
        least_faults,
        hits_leader: plan.hits_leader(),
        changes_leader: plan.changes_leader(),
        inventories: InventoryItem::KINDS.into_iter().filter(|_| plan.lasting.is_empty()).map(str::to_owned).collect(),
        sealed: true,
        ..Run::default()
    }
}

/// Waits until the cluster has recovered from the last fault, and records its final state for the checkers.
async fn settle(world: &mut World, plan: &Plan, mut clients: Clients, flow_clients: [Task<()>; 2], flows: &Flows) {
    let context = world.context.clone();

    // Continue even if a node has not recovered, because failed requests to it are evidence for the checkers.
    let healed = clients::recover(&context, world.wait_for_nodes().map(drop), Some(0)).await;
    clients.stop_submitters().await;
    for client in flow_clients {
        client.joined(&context, flows::STOP_TIMEOUT).await;
    }

    // Let all jobs end, and record those that the schedule and the arrays created.
    flows.pause_schedule().await;
    let found = clients::jobs_end(&context).await;
    flows.record_scheduled().await;
    flows.record_remaining_tasks().await;

    // Read the results once more, and record what is left on the machine.
    if !plan.has_archive() {
        flows.audit().await;
    }
    let readers = clients.audit(healed, &found, &world.removed).await;
    if plan.small_logs {
        inspect::require_snapshots(world);
    }
    inspect::record_inventory(world, &found.keys().map(String::as_str).collect(), clients::live_attempts(&found));
    readers.stop().await;
}

//! One run: steps the machines until the workload has ended, and judges the history.

use std::{fs, path::Path, rc::Rc, thread, time::Duration};

use anyhow::Context as _;
use cluster_tests::{
    check::{self, Checker, Reports, token},
    context::REQUEST_TIMEOUT,
    history::{DRIVER, Evidence, Note, Run},
};
use turmoil::{Builder, Sim};
use xxhash_rust::xxh3::Xxh3;

use crate::{
    log,
    machine::{self, Machine, clock, entropy},
    options::Options,
    plan::Plan,
    workload,
    world::World,
};

/// The simulated time after which a run counts as hung.
const RUN_TIMEOUT: Duration = Duration::from_secs(600);
/// How often `--until-violation` checks the history, in simulated time.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
const STACK_BYTES: usize = 64 << 20;

pub struct Outcome {
    pub reports: Reports,
    /// A hash of the history, with all its times, ids and hashes of states.
    pub trace: u64,
    pub simulated: Duration,
    /// How many tokens were used at the same time on both sides of a cut.
    pub raced_tokens: usize,
}

/// Simulates a plan. Call it only once in a process, because it replaces the clocks and the randomness of the process.
pub fn run(plan: Plan, options: &Options) -> anyhow::Result<Outcome> {
    // Prefer tmpfs: its syncs cost nothing, and it lists directories in the same order on every machine.
    let dir = tempfile::tempdir_in("/dev/shm").or_else(|_| tempfile::tempdir())?;
    entropy::seed(plan.seed);
    thread::scope(|scope| {
        let simulate = || simulate(plan, dir.path(), options);
        let simulating = thread::Builder::new().stack_size(STACK_BYTES).spawn_scoped(scope, simulate)?;
        simulating.join().ok().context("the simulation panicked")?
    })
}

fn simulate(plan: Plan, dir: &Path, options: &Options) -> anyhow::Result<Outcome> {
    machine::install(plan.stall_one_in);
    hodei_client::install_crypto();
    let mut sim = Builder::new()
        .simulation_duration(RUN_TIMEOUT)
        .tick_duration(plan.tick)
        .min_message_latency(Duration::ZERO)
        .max_message_latency(plan.latency)
        .tcp_capacity(1 << 16)
        .rng_seed(plan.seed)
        .enable_random_order()
        .build();

    let world = World::new(plan, dir, &mut sim);
    let context = &world.context;
    log::start(context, options.log.as_deref().unwrap_or("off"));
    context.history().note(DRIVER, "", Note::Run(describe(&world.plan)));
    sim.client(Machine::Users.ip(), drive(Rc::clone(&world)));

    let early_violation = match step_to_end(&mut sim, &world, options.until_violation) {
        Ok(reports) => reports,
        Err(error) => {
            context.violation(error.to_string());
            None
        }
    };

    // Any thread besides the main thread and this one would break determinism. Tokio keeps idle threads for ten real
    // seconds, so a check at the end still finds them.
    if fs::read_dir("/proc/self/task")?.count() > 2 {
        context.violation("a node has started a thread: use hodei_common::blocking".to_owned());
    }

    // Save and judge the history.
    if let Some(file) = &options.history {
        context.history().write(file)?;
    }
    let evidence = context.history().evidence()?;
    let reports =
        early_violation.unwrap_or_else(|| check::check_with(&evidence, workload::checkers(world.plan.workload)));
    let simulated = sim.elapsed();
    // Leak the simulation, because its tasks may only be dropped within a step.
    std::mem::forget(sim);
    Ok(Outcome { reports, trace: trace(&evidence), simulated, raced_tokens: token::raced_across_cuts(&evidence) })
}

async fn drive(world: Rc<World>) -> turmoil::Result {
    Machine::Users.boot();
    world.found().await?;
    workload::run(&world).await;
    Ok(())
}

/// Steps the simulation until the workload ends, or until `checker` finds a violation. Returns the checker's report in
/// the second case.
fn step_to_end(sim: &mut Sim<'static>, world: &World, checker: Option<&Checker>) -> turmoil::Result<Option<Reports>> {
    let suits_workload = |name| workload::checkers(world.plan.workload).any(|other| other.name == name);
    let checker = checker.filter(|checker| checker.can_judge_early() && suits_workload(checker.name));
    let mut next_check = CHECK_INTERVAL;

    while !sim.step()? {
        clock::set(u64::try_from(sim.elapsed().as_millis())?);
        world.take_orders().into_iter().for_each(|order| order(sim));

        if let Some(checker) = checker
            && sim.elapsed() >= next_check
        {
            next_check += CHECK_INTERVAL;
            if let Some(reports) = checker.early_violation(&world.context.history().evidence()?) {
                return Ok(Some(reports));
            }
        }
    }
    Ok(None)
}

fn describe(plan: &Plan) -> Run {
    Run {
        scenario: plan.to_string(),
        seed: plan.seed,
        promises: workload::promises(plan.workload).split(' ').map(str::to_owned).collect(),
        deadline_ms: u64::try_from(REQUEST_TIMEOUT.as_millis()).unwrap_or(u64::MAX),
        least_faults: plan.required.clone(),
        inventories: vec!["process".to_owned()],
        ..Run::default()
    }
}

fn trace(evidence: &Evidence) -> u64 {
    let mut hash = Xxh3::new();
    evidence.records().for_each(|(_, record)| hash.update(format!("{record:?}").as_bytes()));
    hash.digest()
}

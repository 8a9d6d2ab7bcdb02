//! The driver begins and heals the faults of a plan at their times, and records them in the history.

use std::time::Duration;

use rand::{SeedableRng as _, rngs::SmallRng};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::{
    context,
    history::{Body, DRIVER, Note, Record, now_ns},
    nemesis::{self, Active, Class},
    schedule::Step,
    world::World,
};

/// How often the driver checks its faults and processes.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a fault waits until there is a node or an agent that it can affect.
const FAULT_TARGET_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a fault may be extended while a node in its minority is starting. With slow syncs, a start takes 10 s.
const MAX_FAULT_EXTENSION: Duration = Duration::from_secs(20);
/// How long a reinstallation waits for `doctor`.
const DOCTOR_TIMEOUT: Duration = Duration::from_secs(120);

/// How many times a failpoint is armed at most.
const MAX_TRIES: u32 = 3;
/// The time for jobs to start before the next try.
const RETRY_DELAY: Duration = Duration::from_secs(3);

/// A step of the plan, and when to begin its fault.
#[derive(Clone, Copy)]
struct Scheduled<'a> {
    number: usize,
    step: &'a Step,
    start: Instant,
    tries: u32,
}

/// An active fault, and when to heal it.
struct TimedFault<'a> {
    scheduled: Scheduled<'a>,
    fault: Active,
    begun: Instant,
    extension: Duration,
}

impl<'a> TimedFault<'a> {
    /// Extends the fault while a node in its minority is still starting. L7 judges that node's responses, so the
    /// planned duration begins only when the node listens and earlier requests have timed out.
    fn extend_while_minority_starts(&mut self, world: &World, now: Instant) {
        if self.fault.minority().iter().any(|node| world.context.is_starting(*node)) {
            self.extension = (now - self.begun + context::REQUEST_TIMEOUT).min(MAX_FAULT_EXTENSION);
        }
    }

    fn is_over(&self, now: Instant) -> bool {
        let duration = Duration::from_millis(self.scheduled.step.for_ms);
        self.begun + self.extension + duration <= now || self.fault.has_struck() == Some(true)
    }

    /// The next try, if no process has reached the fault's failpoint. A trigger can miss: for example, there may be no
    /// watchdog to kill at that moment.
    fn retry(&self, now: Instant) -> Option<Scheduled<'a>> {
        let Scheduled { step, tries, .. } = self.scheduled;
        let is_failpoint = nemesis::kinds().any(|kind| kind.name == step.kind && kind.class == Class::Points);
        let has_missed = is_failpoint && self.fault.has_struck() == Some(false);
        let retry = Scheduled { start: now + RETRY_DELAY, tries: tries + 1, ..self.scheduled };
        (has_missed && tries < MAX_TRIES).then_some(retry)
    }
}

/// Begins and heals each fault at its time. A fault that finds nothing to affect yet waits for other faults to end.
pub(super) async fn drive(world: &mut World, steps: &[Step]) {
    let begun = Instant::now();
    let start_of = |step: &Step| begun + Duration::from_millis(step.at_ms);
    let schedule = |(number, step)| Scheduled { number, step, start: start_of(step), tries: 1 };
    let mut active: Vec<TimedFault<'_>> = Vec::new();
    let mut last_fault_at = begun;
    let mut waiting: Vec<Scheduled<'_>> = steps.iter().enumerate().map(schedule).collect();

    while !waiting.is_empty() || !active.is_empty() {
        let now = Instant::now();
        if !active.is_empty() {
            last_fault_at = now;
        }

        // If a node does not come back, the rest of the plan is abandoned.
        if !heal_due_faults(world, &mut active, &mut waiting, now).await {
            waiting.clear();
        }

        // A reinstallation erases a disk, so `doctor` must first find the cluster healthy.
        let is_reinstall_due = waiting.iter().any(|next| next.step.kind == nemesis::REINSTALL && next.start <= now);
        if active.is_empty() && is_reinstall_due && !wait_for_doctor(world).await {
            waiting.clear();
        }

        // Begin the faults that are due. A step stays in `waiting` until its fault begins or its timeout expires.
        waiting.retain(|&scheduled| {
            let Scheduled { number, step, start, .. } = scheduled;
            let is_blocked = active.iter().any(|timed| nemesis::is_alone(&timed.fault));
            if now < start || is_blocked {
                return true;
            }

            let Some(fault) = begin_fault(world, &number.to_string(), step, active.is_empty()) else {
                // The timeout runs only while no other fault is active, because that fault may hold the target.
                let give_up_at = start.max(last_fault_at) + FAULT_TARGET_TIMEOUT;
                return now < give_up_at;
            };
            active.push(TimedFault { scheduled, fault, begun: now, extension: Duration::ZERO });
            false
        });

        world.supervise();
        sleep(POLL_INTERVAL).await;
    }
}

/// Heals the faults whose time is over, and adds their retries to `waiting`. Returns `false` if a node does not come
/// back afterwards.
async fn heal_due_faults<'a>(
    world: &mut World,
    active: &mut Vec<TimedFault<'a>>,
    waiting: &mut Vec<Scheduled<'a>>,
    now: Instant,
) -> bool {
    for timed in active.iter_mut() {
        timed.extend_while_minority_starts(world, now);
    }

    let due: Vec<_> = active.extract_if(.., |timed| timed.is_over(now)).collect();
    let mut are_nodes_back = true;
    for timed in due {
        waiting.extend(timed.retry(now));

        let was_alone = nemesis::is_alone(&timed.fault);
        heal_fault(world, &timed.scheduled.number.to_string(), timed.fault);
        // A fault that runs alone may give a node a new id. Learn the ids before the next fault begins.
        if was_alone {
            are_nodes_back &= world.wait_for_nodes().await;
        }
    }
    are_nodes_back
}

/// Waits until `doctor` exits with 0, or warns only of the slowness that a busy machine causes. If it does not, this records a
/// violation and returns `false`.
async fn wait_for_doctor(world: &mut World) -> bool {
    let deadline = Instant::now() + DOCTOR_TIMEOUT;
    loop {
        let doctor = world.cluster.cli().run(&["doctor", "--output", "json"]).await;
        let is_harmless = |found: &Value| {
            found["severity"] == "notice" || found["code"] == "long_round_trip" || found["code"] == "slow_disk"
        };
        if serde_json::from_slice::<Vec<Value>>(&doctor.stdout).is_ok_and(|found| found.iter().all(is_harmless)) {
            return true;
        }
        if Instant::now() > deadline {
            world.context.violation(format!("`doctor` has not exited with 0: {}{}", doctor.text(), doctor.stderr));
            return false;
        }
        world.supervise();
        sleep(POLL_INTERVAL).await;
    }
}

/// Begins a fault and records it. Returns `None` if it has no target yet, or must happen alone while another fault is
/// active.
pub(super) fn begin_fault(world: &mut World, key: &str, step: &Step, is_only_fault: bool) -> Option<Active> {
    let kind = nemesis::kinds().find(|kind| kind.name == step.kind).filter(|kind| is_only_fault || !kind.alone)?;
    // Take the time first, because a fault may have effects before it is fully injected.
    let begun_ns = now_ns();
    let fault = nemesis::begin(world, kind, &mut SmallRng::seed_from_u64(step.seed))?;
    world.context.history().extend([Record::new(begun_ns, DRIVER, key, Body::Note(Note::Fault(fault.begun())))]);
    Some(fault)
}

/// Heals a fault and records its end.
pub(super) fn heal_fault(world: &mut World, key: &str, fault: Active) {
    let ended = fault.ended();
    nemesis::heal(world, fault);
    world.supervise();
    world.context.history().note(DRIVER, key, Note::Fault(ended));
}

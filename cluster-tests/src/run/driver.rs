//! The driver begins and heals the faults of a plan at their times, and records them in the history.

use std::time::Duration;

use rand::{SeedableRng as _, rngs::SmallRng};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::{
    context::{self, RunContext},
    history::{Body, DRIVER, Note, Record, Stall, now_ns},
    nemesis::{self, Active},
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

/// A shorter stall cannot hide an answer, because nodes answer a tenth of the timeout before the deadline.
const MIN_STALL: Duration = Duration::from_millis(context::REQUEST_TIMEOUT.as_millis() as u64 / 10);

/// An active fault, and when to heal it.
struct TimedFault {
    key: String,
    fault: Active,
    begun: Instant,
    duration: Duration,
    extension: Duration,
}

impl TimedFault {
    /// Extends the fault while a node in its minority is still starting. L7 judges that node's responses, so the
    /// planned duration begins only when the node listens and earlier requests have timed out.
    fn extend_while_minority_starts(&mut self, world: &World, now: Instant) {
        if self.fault.minority().iter().any(|node| world.context.is_starting(*node)) {
            self.extension = (now - self.begun + context::REQUEST_TIMEOUT).min(MAX_FAULT_EXTENSION);
        }
    }

    fn is_over(&self, now: Instant) -> bool {
        self.begun + self.extension + self.duration <= now || self.fault.has_struck() == Some(true)
    }
}

/// Begins and heals each fault at its time. A fault that finds nothing to affect yet waits for other faults to end.
pub(super) async fn drive(world: &mut World, steps: &[Step]) {
    let begun = Instant::now();
    let start_of = |step: &Step| begun + Duration::from_millis(step.at_ms);
    let mut active: Vec<TimedFault> = Vec::new();
    let mut last_fault_at = begun;
    let mut waiting: Vec<(usize, &Step)> = steps.iter().enumerate().collect();

    while !waiting.is_empty() || !active.is_empty() {
        let now = Instant::now();
        if !active.is_empty() {
            last_fault_at = now;
        }

        // If a node does not come back, the rest of the plan is abandoned.
        if !heal_due_faults(world, &mut active, now).await {
            waiting.clear();
        }

        // A reinstallation erases a disk, so `doctor` must first find the cluster healthy.
        let is_reinstall_due = waiting.iter().any(|(_, step)| step.kind == nemesis::REINSTALL && start_of(step) <= now);
        if active.is_empty() && is_reinstall_due && !wait_for_doctor(world).await {
            waiting.clear();
        }

        // Begin the faults that are due. A step stays in `waiting` until its fault begins or its timeout expires.
        waiting.retain(|(number, step)| {
            let start = start_of(step);
            let is_blocked = active.iter().any(|timed| nemesis::is_alone(&timed.fault));
            if now < start || is_blocked {
                return true;
            }

            let key = number.to_string();
            let Some(fault) = begin_fault(world, &key, step, active.is_empty()) else {
                // The timeout runs only while no other fault is active, because that fault may hold the target.
                let give_up_at = start.max(last_fault_at) + FAULT_TARGET_TIMEOUT;
                return now < give_up_at;
            };
            let duration = Duration::from_millis(step.for_ms);
            active.push(TimedFault { key, fault, begun: now, duration, extension: Duration::ZERO });
            false
        });

        world.supervise();
        sleep(POLL_INTERVAL).await;
    }
}

/// Records when the clients could not run. Faults block their thread, for example to mount a disk. Never returns.
pub(super) async fn record_stalls(context: RunContext) {
    loop {
        let from_ns = now_ns();
        sleep(POLL_INTERVAL).await;
        if Duration::from_nanos(now_ns() - from_ns) >= MIN_STALL {
            context.history().note(DRIVER, "", Note::Stall(Stall { from_ns }));
        }
    }
}

/// Heals the faults whose time is over. Returns `false` if a node does not come back afterwards.
async fn heal_due_faults(world: &mut World, active: &mut Vec<TimedFault>, now: Instant) -> bool {
    for timed in active.iter_mut() {
        timed.extend_while_minority_starts(world, now);
    }

    let due: Vec<_> = active.extract_if(.., |timed| timed.is_over(now)).collect();
    let mut are_nodes_back = true;
    for TimedFault { key, fault, .. } in due {
        let was_alone = nemesis::is_alone(&fault);
        heal_fault(world, &key, fault);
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

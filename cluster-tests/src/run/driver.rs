//! The driver begins and heals the faults of a plan at their times, and records them in the history.

use std::time::Duration;

use rand::{SeedableRng as _, rngs::SmallRng};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::{
    context,
    history::{Body, DRIVER, Note, Record, now_ns},
    nemesis::{self, Active},
    schedule::Step,
    world::World,
};

/// How often the driver looks for something to do.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long a fault waits until there is a node or an agent that it can affect.
const FAULT_TARGET_TIMEOUT: Duration = Duration::from_secs(30);
/// How much longer a fault lasts at most while a node of its minority starts. With slow syncs, a start takes 10 s.
const MAX_FAULT_EXTENSION: Duration = Duration::from_secs(20);
/// How long a reinstallation waits for `doctor`.
const DOCTOR_TIMEOUT: Duration = Duration::from_secs(120);

/// An active fault, and when to heal it.
struct TimedFault {
    key: String,
    fault: Active,
    begun: Instant,
    duration: Duration,
    extension: Duration,
}

impl TimedFault {
    /// L7 judges the answers of the minority, so the fault's duration counts only once those nodes listen, and the
    /// requests that clients sent before have timed out.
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
    let mut active: Vec<TimedFault> = Vec::new();
    let mut busy_until = begun;
    let mut waiting: Vec<(usize, &Step)> = steps.iter().enumerate().collect();
    while !waiting.is_empty() || !active.is_empty() {
        let now = Instant::now();
        if !active.is_empty() {
            busy_until = now;
        }

        for timed in &mut active {
            timed.extend_while_minority_starts(world, now);
        }
        let over: Vec<_> = active.extract_if(.., |timed| timed.is_over(now)).collect();
        for TimedFault { key, fault, .. } in over {
            let was_alone = nemesis::is_alone(&fault);
            heal_fault(world, &key, fault);
            // A node may have a new id now, which the next fault must know. If a node does not come back, the rest of
            // the plan makes no sense.
            if was_alone && !world.wait_for_nodes().await {
                waiting.clear();
            }
        }
        let is_due = |step: &Step| step.kind == nemesis::REINSTALL && begun + Duration::from_millis(step.at_ms) <= now;
        let may_wipe = active.is_empty() && waiting.iter().any(|(_, step)| is_due(step));
        if may_wipe && !wait_for_doctor(world).await {
            waiting.clear();
        }
        waiting.retain(|(number, step)| {
            let at = begun + Duration::from_millis(step.at_ms);
            if now < at || active.iter().any(|timed| nemesis::is_alone(&timed.fault)) {
                return true;
            }
            let key = number.to_string();
            let Some(fault) = begin_fault(world, &key, step, active.is_empty()) else {
                return now < at.max(busy_until) + FAULT_TARGET_TIMEOUT;
            };
            let duration = Duration::from_millis(step.for_ms);
            active.push(TimedFault { key, fault, begun: now, duration, extension: Duration::ZERO });
            false
        });
        world.supervise();
        sleep(POLL_INTERVAL).await;
    }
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

/// Begins a fault and records that. `None` if it finds nothing to affect yet, or needs to be alone and is not.
pub(super) fn begin_fault(world: &mut World, key: &str, step: &Step, is_only_fault: bool) -> Option<Active> {
    let kind = nemesis::kinds().find(|kind| kind.name == step.kind).filter(|kind| is_only_fault || !kind.alone)?;
    // Beginning a fault may take a while, and it may have effects from the first moment on.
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

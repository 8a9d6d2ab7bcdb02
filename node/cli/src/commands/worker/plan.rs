//! Tells the administrator what a drain or an undrain has done to a worker's planned drain.

use hodei_proto::v1::{Worker, update_worker_status_request::Wish};

use crate::output;

/// Compares the worker before and after `wish`. Returns `None` if no plan was involved.
pub fn change_text(wish: &Wish, before: &Worker, after: &Worker) -> Option<String> {
    let worker = output::label(&after.hostname, &after.id);
    let is_plan_kept = after.drains_at_ms == before.drains_at_ms;

    let text = match (wish, plan_text(before)) {
        (Wish::Drain(drain), Some(plan)) if drain.at_ms.is_some() && !is_plan_kept => {
            format!("{worker}: this plan replaces {plan}")
        }
        (Wish::Drain(drain), Some(plan)) if drain.at_ms.is_none() && is_plan_kept => {
            format!("{worker}: {plan} stays; `worker undrain` ends only this repair")
        }
        (Wish::Drain(_), Some(plan)) if !is_plan_kept => {
            format!("{worker}: this drain replaces {plan}")
        }
        (Wish::Undrain(_), Some(plan)) if is_plan_kept => {
            format!("{worker}: the repair has ended, and {plan} stays; another `worker undrain` cancels it")
        }
        (Wish::Undrain(_), Some(plan)) => format!("{worker}: cancelled {plan}"),
        (Wish::Undrain(_), None) if after.drain.is_some() && after.drain == before.drain => format!(
            "{worker}: the repair has ended, but the planned drain has begun; another `worker undrain` ends that too"
        ),
        _ => return None,
    };
    Some(text)
}

/// Names the worker's plan, such as `the drain planned for 2027-02-01T08:00:00Z (power cut)`.
fn plan_text(worker: &Worker) -> Option<String> {
    let time = output::time_text(worker.drains_at_ms)?;
    // While the worker is drained, `drain_reason` may be about that drain.
    let reason = if worker.drain.is_some() { &worker.plan_reason } else { &worker.drain_reason };

    let reason = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
    Some(format!("the drain planned for {time}{reason}"))
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::{DrainGpus, DrainWorker, UndrainWorker, WorkerDrain};

    use super::*;

    const PLANNED_AT_MS: i64 = 1_800_000_000_000;
    const UNDRAIN: Wish = Wish::Undrain(UndrainWorker {});

    fn ready() -> Worker {
        Worker { id: "5399412b".into(), hostname: "gpu7".into(), ..Worker::default() }
    }

    fn drained() -> Worker {
        Worker { drain: Some(WorkerDrain::default()), drain_reason: "fan".into(), ..ready() }
    }

    fn planned() -> Worker {
        Worker { drains_at_ms: PLANNED_AT_MS, drain_reason: "power cut".into(), ..ready() }
    }

    fn in_repair() -> Worker {
        Worker { drains_at_ms: PLANNED_AT_MS, plan_reason: "power cut".into(), ..drained() }
    }

    /// The note, with `PLAN` for the description of the plan.
    fn note(wish: &Wish, before: &Worker, after: &Worker) -> String {
        let plan = format!("the drain planned for {} (power cut)", output::time_text(PLANNED_AT_MS).unwrap());
        change_text(wish, before, after).unwrap_or_default().replace(&plan, "PLAN")
    }

    #[test]
    fn the_end_of_a_plan_is_reported() {
        let drain = Wish::Drain(DrainWorker { no_plan: true, ..DrainWorker::default() });
        let postpone = Wish::Drain(DrainWorker { at_ms: Some(PLANNED_AT_MS + 1), ..DrainWorker::default() });
        let postponed = Worker { drains_at_ms: PLANNED_AT_MS + 1, ..planned() };

        assert_eq!(note(&drain, &planned(), &drained()), "gpu7 (5399412b): this drain replaces PLAN");
        assert_eq!(note(&postpone, &planned(), &postponed), "gpu7 (5399412b): this plan replaces PLAN");
        assert_eq!(note(&UNDRAIN, &planned(), &ready()), "gpu7 (5399412b): cancelled PLAN");
    }

    #[test]
    fn a_repair_says_that_the_plan_stays() {
        let repair = Wish::Drain(DrainWorker::default());

        assert!(note(&repair, &planned(), &in_repair()).contains(": PLAN stays;"));
        assert!(note(&UNDRAIN, &in_repair(), &planned()).contains("the repair has ended, and PLAN stays;"));
        assert!(note(&UNDRAIN, &drained(), &drained()).contains("the planned drain has begun"));
    }

    #[test]
    fn a_change_that_touches_no_plan_has_no_note() {
        assert_eq!(note(&Wish::Drain(DrainWorker::default()), &ready(), &drained()), "");
        assert_eq!(note(&UNDRAIN, &drained(), &ready()), "");
        assert_eq!(note(&Wish::DrainGpus(DrainGpus::default()), &planned(), &planned()), "");
    }
}

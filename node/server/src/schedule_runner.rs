//! Starts the runs of schedules when they are due.
//!
//! ```text
//! the next run's time has come ─► commit Fire: the run is due ─► submit it as the owner ─► commit Fired
//! ```
//!
//! The scheduler's [`step()`] decides, and this loop carries it out. If the leader dies midway, the next leader finds
//! the run still due and submits it again, which is idempotent.
//!
//! Schedules follow the majority's wall clock instead of the log's stamp. The stamp never goes back, so after a clock
//! was briefly a year ahead, all schedules would stall for a year.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use hodei_api_types::cron::CronSchedule;
use hodei_raft::{Handle, Topic};
use hodei_scheduler::schedule_step::{Calendar, ScheduleStep, step};
use hodei_state::{
    State,
    ids::WallTime,
    schedule::{Run, RunResult, Schedule},
};
use parking_lot::Mutex;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout_at},
};
use tokio_util::sync::CancellationToken;

use crate::{
    api::{Call, workflows::schedules::Schedules},
    error, leader,
};

/// How often live runs are checked for their end.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
const CLOCK_INTERVAL: Duration = Duration::from_secs(60);
/// The delay after the majority's clock could not be read or a run could not be submitted.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
const SUBMIT_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum number of concurrent submissions and cancellations.
const MAX_CONCURRENT_TASKS: usize = 16;

/// A schedule's parsed cron expression. It was validated when it was stored, so `None` does not occur.
struct Cron(Option<CronSchedule>);

impl Calendar for Cron {
    fn after(&self, at: WallTime) -> Option<WallTime> {
        self.0.as_ref()?.next_after(at)
    }

    fn last(&self, since: WallTime, until: WallTime) -> Option<WallTime> {
        self.0.as_ref()?.last_between(since, until)
    }
}

/// The majority's wall clock, extrapolated from its last reading.
struct Clock {
    read: Option<(WallTime, Instant)>,
}

impl Clock {
    /// The current time. Refreshes the reading every [`CLOCK_INTERVAL`], and returns `None` if no majority answers.
    async fn now(&mut self, handle: &Handle) -> Option<WallTime> {
        if self.read.is_none_or(|(_, at)| at.elapsed() >= CLOCK_INTERVAL) {
            self.read = handle.majority_clock().await.map(|now| (now, Instant::now()));
        }
        let (then, at) = self.read?;
        Some(then.plus(u64::try_from(at.elapsed().as_millis()).unwrap_or(u64::MAX)))
    }
}

/// Runs the loop whenever this node leads, until `stop`.
pub async fn supervise(handle: Handle, schedules: Schedules, stop: CancellationToken) {
    leader::while_leading(&handle, &stop, |term| run(handle.clone(), schedules.clone(), term), || ()).await;
}

/// The loop for one term of leadership: takes a step for each schedule, and then sleeps until the next is due.
async fn run(handle: Handle, schedules: Schedules, term: u64) {
    let mut changes = handle.subscribe(Topic::Schedules);
    let mut clock = Clock { read: None };
    let mut tasks = Tasks { schedules, running: JoinSet::new(), busy_schedules: Arc::default() };

    loop {
        changes.borrow_and_update();
        while tasks.running.try_join_next().is_some() {}
        let (wait, live) = match clock.now(&handle).await {
            None => (RETRY_DELAY, Vec::new()),
            Some(now) => tasks.step_all(&handle, term, now).await,
        };

        // A change of a schedule, or the end of a run, ends the wait early.
        let until = Instant::now() + wait;
        let has_ended = |state: &State| live.iter().any(|(name, run)| state.run_end(name, *run).is_some());
        loop {
            let wake_at = if live.is_empty() { until } else { until.min(Instant::now() + POLL_INTERVAL) };
            let has_changed = timeout_at(wake_at, changes.changed()).await.is_ok();
            if has_changed || wake_at == until || has_ended(&handle.view().state) {
                break;
            }
        }
    }
}

/// The submissions and cancellations that are under way, at most one for each schedule.
struct Tasks {
    schedules: Schedules,
    running: JoinSet<()>,
    busy_schedules: Arc<Mutex<BTreeSet<String>>>,
}

impl Tasks {
    /// Takes one step for each schedule. Returns how long to wait before the next call, and the runs that have not
    /// ended, each with its schedule's name.
    async fn step_all(&mut self, handle: &Handle, term: u64, now: WallTime) -> (Duration, Vec<(String, Run)>) {
        let state = handle.view().state;
        let mut next_due = None;
        let mut commands = Vec::new();
        let mut live = Vec::new();

        for schedule in state.schedules() {
            live.extend(state.live_runs(schedule).into_iter().map(|run| (schedule.name.clone(), run)));
            let cron = Cron(CronSchedule::new(&schedule.timing.cron, &schedule.timing.timezone).ok());
            let schedules = self.schedules.clone();
            let name = schedule.name.clone();
            let call = Call::new(schedule.owner, Instant::now() + SUBMIT_TIMEOUT);

            match step(&state, schedule, &cron, now) {
                ScheduleStep::Wait(at) => next_due = next_due.into_iter().chain(at).min(),
                ScheduleStep::Propose(command) => commands.push(command),
                ScheduleStep::Submit(at) => self.spawn(schedule, submit(schedules, call, state.clone(), name, at)),
                ScheduleStep::Cancel(runs) => self.spawn(schedule, cancel(schedules, call, state.clone(), name, runs)),
            }
        }

        // While commands or submissions are under way, check again soon, so that failed ones are retried.
        let is_busy = !commands.is_empty() || !self.running.is_empty();
        if !commands.is_empty() {
            let proposed = handle.propose_in_term(term, commands, handle.deadline(PROPOSE_TIMEOUT)).await;
            if let Err(error) = proposed {
                tracing::debug!(%error, "cannot advance schedules yet");
            }
        }

        let until_next =
            next_due.map_or(CLOCK_INTERVAL, |due: WallTime| Duration::from_millis(due.0.saturating_sub(now.0)));
        let max_wait = if is_busy { RETRY_DELAY } else { CLOCK_INTERVAL };
        (until_next.min(max_wait), live)
    }

    fn spawn(&mut self, schedule: &Schedule, task: impl Future<Output = ()> + Send + 'static) {
        let name = schedule.name.clone();
        let busy_schedules = self.busy_schedules.clone();
        if self.running.len() < MAX_CONCURRENT_TASKS && busy_schedules.lock().insert(name.clone()) {
            self.running.spawn(async move {
                task.await;
                busy_schedules.lock().remove(&name);
            });
        }
    }
}

/// Submits a run as the schedule's owner, and records the outcome. After a transient error, the run stays due.
async fn submit(schedules: Schedules, call: Call, state: State, name: String, at: WallTime) {
    hodei_state::failpoint!("schedule::before-submit");
    let (result, problem) = match schedules.start(call, &state, &name, at, at).await {
        Ok(result) => (result, None),
        Err(status) if error::is_permanent(&status) => (RunResult::Refused, Some(status.message().to_owned())),
        Err(status) => {
            tracing::warn!(schedule = name, %status, "cannot submit a scheduled run yet");
            return sleep(RETRY_DELAY).await;
        }
    };

    if let Err(error) = schedules.record_run(call, &name, Run { at, result }, problem).await {
        tracing::warn!(schedule = name, %error, "cannot record the outcome of a scheduled run yet");
        sleep(RETRY_DELAY).await;
    }
}

/// Cancels a schedule's earlier `runs` to make way for the run that is due. If the due run would be refused, records
/// that refusal instead, and lets the earlier runs continue.
async fn cancel(schedules: Schedules, call: Call, state: State, name: String, runs: Vec<Run>) {
    let Some(at) = state.schedule(&name).and_then(|schedule| schedule.due) else { return };
    if let Err(status) = schedules.check_run(call, &state, &name, at).await {
        if error::is_permanent(&status) {
            let refused = Run { at, result: RunResult::Refused };
            // If this fails, the run is still due.
            let _ = schedules.record_run(call, &name, refused, Some(status.message().to_owned())).await;
        }
        return sleep(RETRY_DELAY).await;
    }

    for run in runs {
        if let Err(error) = schedules.cancel(call, &name, run).await {
            tracing::warn!(schedule = name, %error, "cannot cancel an earlier run yet");
            return sleep(RETRY_DELAY).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use hodei_state::{
        command::Command,
        extensions::Extensions,
        ids::Caller,
        schedule::{DueDecision, MissedRuns, Overlap, Timing},
    };

    use super::*;

    const MINUTE: u64 = 60_000;

    /// A schedule for each hour, due next at this minute after an hour.
    fn hourly(next: u64) -> Schedule {
        Schedule {
            name: "hourly".to_owned(),
            owner: Caller::Node(1),
            put_at: hodei_state::ids::Millis(0),
            timing: Timing {
                cron: "0 * * * *".to_owned(),
                timezone: "UTC".to_owned(),
                missed: MissedRuns::Latest,
                overlap: Overlap::Skip,
            },
            paused: None,
            next: Some(WallTime(next * MINUTE)),
            due: None,
            since: WallTime(1),
            runs: Vec::new(),
            problem: None,
            extensions: Extensions::default(),
        }
    }

    fn step(schedule: &Schedule, now: WallTime) -> ScheduleStep {
        super::step(
            &State::new(),
            schedule,
            &Cron(CronSchedule::new(&schedule.timing.cron, &schedule.timing.timezone).ok()),
            now,
        )
    }

    fn fire(schedule: &Schedule, now: u64) -> (DueDecision, Option<u64>) {
        match step(schedule, WallTime(now * MINUTE)) {
            ScheduleStep::Propose(Command::FireSchedule(fire)) => {
                assert_eq!(Some(fire.at), schedule.next);
                (fire.due, fire.next.map(|next| next.0 / MINUTE))
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_schedule_is_due_at_its_time() {
        assert_eq!(step(&hourly(60), WallTime(59 * MINUTE)), ScheduleStep::Wait(Some(WallTime(60 * MINUTE))));
        assert_eq!(fire(&hourly(60), 60), (DueDecision::Run(WallTime(60 * MINUTE)), Some(120)));
        let due = Schedule { due: Some(WallTime(60 * MINUTE)), ..hourly(120) };
        assert_eq!(step(&due, WallTime(61 * MINUTE)), ScheduleStep::Submit(WallTime(60 * MINUTE)));
        let paused = Schedule { paused: Some(Caller::Node(1)), ..hourly(60) };
        assert_eq!(step(&paused, WallTime(61 * MINUTE)), ScheduleStep::Wait(None));
    }

    #[test]
    fn only_the_last_missed_run_is_made_up_for() {
        assert_eq!(fire(&hourly(60), 310), (DueDecision::Run(WallTime(300 * MINUTE)), Some(360)));
        let mut never = hourly(60);
        never.timing.missed = MissedRuns::Never;
        assert_eq!(fire(&never, 310), (DueDecision::Missed, Some(360)));
        // After a recovery or a pause, nothing from before counts.
        let recovered = Schedule { since: WallTime(305 * MINUTE), ..hourly(60) };
        assert_eq!(fire(&recovered, 310), (DueDecision::Missed, Some(360)));
        let has_run = Run { at: WallTime(300 * MINUTE), result: RunResult::Job };
        assert_eq!(fire(&Schedule { runs: vec![has_run], ..hourly(60) }, 310), (DueDecision::Missed, Some(360)));
    }

    #[test]
    fn a_clock_that_was_a_year_ahead_holds_nothing_up() {
        let year = 366 * 24 * 60;
        let stamped = Schedule { since: WallTime(year * MINUTE), ..hourly(60) };
        assert_eq!(fire(&stamped, 60), (DueDecision::Run(WallTime(60 * MINUTE)), Some(120)));
        assert_eq!(fire(&hourly(year), 61), (DueDecision::Moved, Some(120)));
    }
}

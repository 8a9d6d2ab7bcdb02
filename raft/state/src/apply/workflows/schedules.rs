//! Commands for schedules.

use super::templates::check_file;
use crate::{
    apply::{Context, Result, attempts::scheduling::out_of_date},
    command::{FireSchedule, PauseSchedule, PutSchedule, RemoveByName, ScheduleFired, SettleRuns},
    format::{
        extensions::{Extensions, Field, Fields},
        invalid::{InvalidField, check, truncate},
    },
    model::{
        events::Event,
        ids::WallTime,
        outcome::{Outcome, Refusal},
        retention::RETENTION_LEVEL,
        schedule::{
            DueDecision, Expectation, MAX_PROBLEM_BYTES, MAX_SCHEDULES, NEWEST_RUN_LEVEL, Run, RunEnd, RunResult,
            Schedule, ScheduledWork, TRACKING_LEVEL, check_name,
        },
        team::HANDOVER_LEVEL,
    },
    state::State,
};

impl State {
    /// Adds a schedule, or replaces it. A replaced schedule keeps its history of runs. From [`TRACKING_LEVEL`] on, it
    /// also stays paused if it was, and still starts a run that is already overdue.
    pub(in crate::apply) fn put_schedule(&mut self, context: Context, put: &PutSchedule) -> Result {
        check_name(&put.name)?;
        put.timing.check()?;
        check_file(&put.work)?;
        let known = self.schedule(&put.name).cloned();
        check(known.is_some() || self.schedules.len() < MAX_SCHEDULES, "name", "at most 10,000 schedules")?;

        let now = self.wall_clock(&put.extensions, PutSchedule::NOW)?;
        let within_ms = put.extensions.get(PutSchedule::EXPECT_SUCCESS_WITHIN)?;
        let bundles = put.extensions.get(PutSchedule::BUNDLES)?.unwrap_or_default();
        self.check_bundles(&bundles)?;
        let fixed_team = known.as_ref().map(|known| ("schedule", known.team()));
        let team = self.checked_team(put.extensions.get(PutSchedule::TEAM)?, fixed_team)?;

        let (due, runs) = known.as_ref().map_or((None, Vec::new()), |known| (known.due, known.runs.clone()));
        let mut schedule = Schedule {
            name: put.name.clone(),
            owner: context.caller,
            put_at: self.stamp(),
            timing: put.timing.clone(),
            paused: None,
            next: put.next,
            due,
            since: now,
            runs,
            problem: None,
            extensions: Extensions::default(),
        };

        if self.feature_level() >= TRACKING_LEVEL {
            if let Some(known) = known {
                self.carry_over(known, &mut schedule, now);
            }
            // Replacing a schedule does not restart the period within which a successful run is expected.
            let since = schedule.expectation().map_or(now, |expected| expected.since);
            let expectation = within_ms.map(|within_ms| Expectation { within_ms, since });
            schedule.extensions.set(Schedule::EXPECTATION, &expectation);
        }

        // A schedule that was transferred from another user waits for its new owner's review. Replacing the schedule
        // counts as that review, so clear the flag.
        let cleared_flag = schedule.is_transferred().then_some(false);
        self.write_schedule(schedule.with(Schedule::TEAM, &team).with(Schedule::TRANSFERRED, &cleared_flag));

        let dialect = put.extensions.has(PutSchedule::CURRENT_DIALECT).then_some(());
        let work = ScheduledWork::new(put.work.clone(), &bundles)
            .with(ScheduledWork::CURRENT_DIALECT, &dialect)
            .with(ScheduledWork::SECOND_VERSION, &put.extensions.has(PutSchedule::SECOND_VERSION).then_some(()));
        self.write_work(&put.name, work);
        if self.feature_level() >= RETENTION_LEVEL {
            for digest in &bundles {
                self.claim_upload(digest);
            }
        }
        self.emit(&Event::SchedulePut { name: put.name.clone(), by: context.caller });
        Ok(Outcome::Done)
    }

    /// Copies the runtime state of a schedule from its old row to the new one.
    fn carry_over(&self, old: Schedule, new: &mut Schedule, now: WallTime) {
        new.paused = old.paused.filter(|_| self.keeps_pause(&old));
        if old.paused.is_none() && old.next.is_some_and(|next| next <= now) {
            new.next = old.next;
            new.since = old.since;
        }
        new.extensions = old.extensions;
    }

    /// Reads the wall-clock time from a command. Commands of feature level 3 have none, so the log entry's time is
    /// used.
    fn wall_clock<F: Fields>(
        &self,
        extensions: &Extensions<F>,
        field: Field<F, WallTime>,
    ) -> std::result::Result<WallTime, InvalidField> {
        Ok(extensions.get(field)?.unwrap_or(WallTime(self.stamp().0)))
    }

    pub(in crate::apply) fn remove_schedule(
        &mut self,
        context: Context,
        RemoveByName { name, extensions: _ }: &RemoveByName,
    ) -> Result {
        self.known_schedule(name)?;
        self.delete_schedule(name);
        self.emit(&Event::ScheduleRemoved { name: name.clone(), by: context.caller });
        Ok(Outcome::Done)
    }

    /// Pauses or resumes a schedule. Runs that were due during the pause are not caught up.
    pub(in crate::apply) fn pause_schedule(&mut self, context: Context, pause: &PauseSchedule) -> Result {
        let mut schedule = self.known_schedule(&pause.name)?.clone();
        let is_tracked = self.feature_level() >= TRACKING_LEVEL;
        // A schedule that is paused only because its owner was revoked or changed can still be paused explicitly.
        let is_paused =
            if is_tracked && pause.paused { self.keeps_pause(&schedule) } else { schedule.paused.is_some() };
        if is_paused == pause.paused {
            return Ok(Outcome::Unchanged);
        }

        let now = self.wall_clock(&pause.extensions, PauseSchedule::NOW)?;
        if is_tracked {
            let resumes = !pause.paused;
            if resumes {
                check(!self.is_revoked(schedule.owner), "name", "a schedule whose owner is not revoked")?;
            }
            if resumes && schedule.is_transferred() {
                check(self.feature_level() >= HANDOVER_LEVEL, "name", "a schedule that its new owner has put")?;
                check(context.caller == schedule.owner, "name", "a schedule that its new owner has resumed")?;
                schedule.extensions.set(Schedule::TRANSFERRED, &false);
            }
            schedule.extensions.set(Schedule::PAUSED_ON_REQUEST, &pause.paused);
            schedule.restart_expectation(now);
        }

        if pause.paused {
            schedule.paused = Some(context.caller);
        } else {
            schedule.paused = None;
            schedule.next = pause.next;
            schedule.since = now;
        }
        self.write_schedule(schedule);
        self.emit(&Event::SchedulePaused { name: pause.name.clone(), paused: pause.paused, by: context.caller });
        Ok(Outcome::Done)
    }

    /// Advances a schedule to its next time, and records the current one as due or missed. Each time is accepted only
    /// once, even if several leaders propose it.
    pub(in crate::apply) fn fire(&mut self, fire: &FireSchedule) -> Result {
        let mut schedule = self.known_schedule(&fire.name)?.clone();
        if schedule.paused.is_some() {
            return Err(out_of_date("the schedule is paused"));
        }
        if schedule.next != Some(fire.at) {
            return Err(out_of_date("the schedule is next due at a different time"));
        }
        if matches!(fire.due, DueDecision::Run(_)) && schedule.due.is_some() {
            return Err(out_of_date("the last run is not submitted yet"));
        }

        if self.feature_level() >= TRACKING_LEVEL {
            track_fire(&mut schedule, fire);
        }
        match fire.due {
            DueDecision::Run(at) if schedule.run(at).is_none() || crate::armed!("bug::time-runs-twice") => {
                schedule.due = Some(at);
            }
            DueDecision::Missed => {
                self.add_run_to_history(&mut schedule, Run { at: fire.at, result: RunResult::Missed });
            }
            DueDecision::Run(_) | DueDecision::Moved => {}
        }

        schedule.next = fire.next;
        self.write_schedule(schedule);
        Ok(Outcome::Done)
    }

    /// Records the result of submitting a run.
    pub(in crate::apply) fn fired(&mut self, fired: &ScheduleFired) -> Result {
        let ScheduleFired { name, at, result, problem, extensions } = fired;
        let chosen_due_time = extensions.get(ScheduleFired::DUE)?;
        let mut schedule = self.known_schedule(name)?.clone();

        if self.feature_level() >= TRACKING_LEVEL && (Run { at: *at, result: *result }).is_started() {
            // A slow submission may succeed after its run was recorded as not started. Drop that record.
            schedule.runs.retain(|run| run.at != *at || run.is_started());
        }
        if schedule.due != Some(*at) && schedule.run(*at).is_some() {
            return Ok(Outcome::Unchanged);
        }

        schedule.due = schedule.due.filter(|due| due != at);
        self.add_run_to_history(&mut schedule, Run { at: *at, result: *result });
        if let Some(due) = chosen_due_time.filter(|_| schedule.run(*at).is_some()) {
            let mut times = schedule.chosen_due_times().unwrap_or_default();
            times.insert(*at, due);
            schedule.extensions.set(Schedule::CHOSEN_DUE_TIMES, &times);
        }

        // A run for a past time does not make up for a later one that was refused.
        let is_later_refusal =
            |run: &Run| run.result == RunResult::Refused && chosen_due_time.is_some_and(|due| due < run.at);
        if !schedule.runs.iter().any(is_later_refusal) {
            schedule.problem = problem.as_ref().map(|problem| truncate(problem, MAX_PROBLEM_BYTES));
        }
        self.write_schedule(schedule);
        self.emit(&Event::ScheduleRan { name: name.clone(), at: *at, result: *result });
        Ok(Outcome::Done)
    }

    /// Records the results of a schedule's runs that have ended since the last such command.
    pub(in crate::apply) fn settle_runs(&mut self, SettleRuns { name, now, extensions: _ }: &SettleRuns) -> Result {
        let mut schedule = self.known_schedule(name)?.clone();
        let ended = self.unsettled_runs(&schedule);
        if ended.is_empty() {
            return Ok(Outcome::Unchanged);
        }

        let outcomes = self.outcomes(&schedule);
        schedule.extensions.set(Schedule::SETTLED, &outcomes);
        self.refresh_due_times(&mut schedule);

        let counts = |run: Run| self.feature_level() < NEWEST_RUN_LEVEL || outcomes.last_success == Some(run);
        if let Some((run, _)) = ended.iter().find(|(run, end)| *end == RunEnd::Succeeded && counts(*run)) {
            // A run for a past time counts as a success at that time.
            let chosen = self.chosen_due_time(&schedule, *run).zip(schedule.expectation());
            schedule.restart_expectation(chosen.map_or(*now, |(due, expected)| due.max(expected.since)));
        }

        for (run, _) in ended {
            self.delete_open_run(name, run.at);
        }
        self.write_schedule(schedule);
        Ok(Outcome::Done)
    }

    fn known_schedule(&self, name: &str) -> Result<&Schedule> {
        self.schedule(name).ok_or_else(|| Refusal::Unknown { object: format!("schedule {name}") })
    }
}

/// Updates a schedule's bookkeeping when it fires. If the run makes up for missed times, this records the first of
/// them. It also resets any of the schedule's times that lie in the future because a clock was ahead.
fn track_fire(schedule: &mut Schedule, fire: &FireSchedule) {
    if let DueDecision::Run(at) = fire.due {
        schedule.runs.retain(|run| *run != Run { at, result: RunResult::Missed });
        if at != fire.at && schedule.run(at).is_none() {
            let mut outcomes = schedule.settled_outcomes();
            outcomes.missed_since.retain(|at, _| schedule.run(*at).is_some());
            outcomes.missed_since.insert(at, fire.at);
            schedule.extensions.set(Schedule::SETTLED, &outcomes);
        }
    }

    let Some(next) = fire.next else { return };
    if schedule.since >= next {
        schedule.since = WallTime(0);
    }
    if schedule.expectation().is_some_and(|expected| expected.since > next) {
        schedule.restart_expectation(next);
    }
}

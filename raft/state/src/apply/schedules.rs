//! Commands for schedules and templates.

use super::{Context, Result};
use crate::{
    command::{Fire, Fired, Named, PauseSchedule, PutSchedule, PutTemplate, SettleRuns},
    events::Event,
    ids::WallTime,
    invalid::check,
    more::More,
    outcome::{Outcome, Refusal},
    provider::name_key,
    schedule::{
        Due, Expectation, LONGEST_PROBLEM, MAX_SCHEDULES, Run, RunEnd, RunResult, Schedule, ScheduledWork,
        TRACKING_LEVEL, check_name, check_times,
    },
    spec::Body,
    state::State,
    template::{MAX_TEMPLATES, MAX_VERSIONS, Template, TemplateVersion},
    validate::{shorten, stored_body},
};

/// The size limit of a file, in bytes.
const LONGEST_FILE: u64 = 3 << 19;

impl State {
    /// Adds a schedule, or replaces it. Its runs stay, and from [`TRACKING_LEVEL`] on also its pause and a time that is due.
    pub(super) fn put_schedule(&mut self, context: Context, put: &PutSchedule) -> Result {
        check_name(&put.name)?;
        check_times(&put.cron, &put.timezone)?;
        check_file(&put.work)?;
        let known = self.schedule(&put.name).cloned();
        check(known.is_some() || self.schedules.len() < MAX_SCHEDULES, "name", "at most 10,000 schedules")?;
        let now = self.wall_clock(&put.more, PutSchedule::NOW);
        let (due, runs) = known.as_ref().map_or((None, Vec::new()), |known| (known.due, known.runs.clone()));
        let mut schedule = Schedule {
            name: put.name.clone(),
            owner: context.caller,
            put_at: self.stamp(),
            cron: put.cron.clone(),
            timezone: put.timezone.clone(),
            missed: put.missed,
            overlap: put.overlap,
            paused: None,
            next: put.next,
            due,
            since: now,
            runs,
            problem: None,
            more: More::default(),
        };
        if self.feature_level() >= TRACKING_LEVEL {
            if let Some(known) = known {
                self.carry_over(known, &mut schedule, now);
            }
            let since = schedule.expectation().map_or(now, |expected| expected.since);
            let within_ms = put.more.get(PutSchedule::EXPECT_SUCCESS_WITHIN).ok().flatten();
            schedule.set_expectation(within_ms.map(|within_ms| Expectation { within_ms, since }));
        }
        self.write_schedule(schedule);
        self.write_work(&put.name, ScheduledWork { body: put.work.clone(), more: More::default() });
        self.emit(&Event::SchedulePut { name: put.name.clone(), by: context.caller });
        Ok(Outcome::Done)
    }

    /// Copies what is not part of the definition from the old row of a schedule to the new one.
    fn carry_over(&self, old: Schedule, new: &mut Schedule, now: WallTime) {
        new.paused = old.paused.filter(|_| self.keeps_pause(&old));
        if old.paused.is_none() && old.next.is_some_and(|next| next <= now) {
            (new.next, new.since) = (old.next, old.since);
        }
        new.more = old.more;
    }

    /// The wall-clock time in a command. Commands of level 3 have none, and use the stamp.
    fn wall_clock<const KNOWN: u16>(&self, more: &More<KNOWN>, field: u16) -> WallTime {
        more.get(field).ok().flatten().unwrap_or(WallTime(self.stamp().0))
    }

    pub(super) fn remove_schedule(&mut self, context: Context, Named { name, more: _ }: &Named) -> Result {
        self.known_schedule(name)?;
        self.delete_schedule(name);
        self.emit(&Event::ScheduleRemoved { name: name.clone(), by: context.caller });
        Ok(Outcome::Done)
    }

    /// Pauses a schedule, or lets it go on. What was due in between is not made up for.
    pub(super) fn pause_schedule(&mut self, context: Context, pause: &PauseSchedule) -> Result {
        let mut schedule = self.known_schedule(&pause.name)?.clone();
        let is_tracked = self.feature_level() >= TRACKING_LEVEL;
        let is_paused =
            if is_tracked && pause.paused { self.keeps_pause(&schedule) } else { schedule.paused.is_some() };
        if is_paused == pause.paused {
            return Ok(Outcome::Unchanged);
        }
        let now = self.wall_clock(&pause.more, PauseSchedule::NOW);
        if is_tracked {
            check(pause.paused || !self.is_revoked(schedule.owner), "name", "a schedule whose owner is not revoked")?;
            schedule.set_paused_on_request(pause.paused);
            schedule.restart_expectation(now);
        }
        self.write_schedule(if pause.paused {
            Schedule { paused: Some(context.caller), ..schedule }
        } else {
            Schedule { paused: None, next: pause.next, since: now, ..schedule }
        });
        let (name, paused, by) = (pause.name.clone(), pause.paused, context.caller);
        self.emit(&Event::SchedulePaused { name, paused, by });
        Ok(Outcome::Done)
    }

    /// A schedule is due. Only one leader can say so for each time.
    pub(super) fn fire(&mut self, fire: &Fire) -> Result {
        let mut schedule = self.known_schedule(&fire.name)?.clone();
        let out_of_date = |why: &str| Err(Refusal::OutOfDate { why: why.to_string() });
        if schedule.paused.is_some() {
            return out_of_date("the schedule is paused");
        }
        if schedule.next != Some(fire.at) {
            return out_of_date("another time is next");
        }
        if matches!(fire.due, Due::Run(_)) && schedule.due.is_some() {
            return out_of_date("the last run is not submitted yet");
        }
        if self.feature_level() >= TRACKING_LEVEL {
            track_fire(&mut schedule, fire);
        }
        match fire.due {
            Due::Run(at) if schedule.run(at).is_none() || crate::armed!("bug::time-runs-twice") => {
                schedule.due = Some(at);
            }
            Due::Missed => self.remember_run(&mut schedule, Run { at: fire.at, result: RunResult::Missed }),
            Due::Run(_) | Due::Moved => {}
        }
        schedule.next = fire.next;
        self.write_schedule(schedule);
        Ok(Outcome::Done)
    }

    /// Notes what became of a run.
    pub(super) fn fired(&mut self, fired: &Fired) -> Result {
        let Fired { name, at, result, problem, more: _ } = fired;
        let mut schedule = self.known_schedule(name)?.clone();
        if self.feature_level() >= TRACKING_LEVEL && (Run { at: *at, result: *result }).is_started() {
            // A submission that was under way may succeed after its time was given up.
            schedule.runs.retain(|run| run.at != *at || run.is_started());
        }
        if schedule.due != Some(*at) && schedule.run(*at).is_some() {
            return Ok(Outcome::Unchanged);
        }
        schedule.due = schedule.due.filter(|due| due != at);
        self.remember_run(&mut schedule, Run { at: *at, result: *result });
        schedule.problem = problem.as_ref().map(|problem| shorten(problem, LONGEST_PROBLEM));
        self.write_schedule(schedule);
        self.emit(&Event::ScheduleRan { name: name.clone(), at: *at, result: *result });
        Ok(Outcome::Done)
    }

    /// Records the ends of the open runs that have ended.
    pub(super) fn settle_runs(&mut self, SettleRuns { name, now, more: _ }: &SettleRuns) -> Result {
        let mut schedule = self.known_schedule(name)?.clone();
        let ended = self.unsettled_runs(&schedule);
        if ended.is_empty() {
            return Ok(Outcome::Unchanged);
        }
        schedule.set_settled(&self.outcomes(&schedule));
        if ended.iter().any(|(_, end)| *end == RunEnd::Succeeded) {
            schedule.restart_expectation(*now);
        }
        for (run, _) in ended {
            self.delete_open_run(name, run.at);
        }
        self.write_schedule(schedule);
        Ok(Outcome::Done)
    }

    fn known_schedule(&self, name: &str) -> std::result::Result<&Schedule, Refusal> {
        self.schedule(name).ok_or_else(|| Refusal::Unknown { what: format!("schedule {name}") })
    }

    /// Adds a version of a template, unless the newest one is the same.
    pub(super) fn put_template(&mut self, context: Context, put: &PutTemplate) -> Result {
        check_name(&put.name)?;
        check_file(&put.file)?;
        let newest = self.templates.get(&name_key(&put.name)).map_or(0, |template| template.newest);
        let has_capacity = || self.templates.len() < MAX_TEMPLATES || self.templates().count() < MAX_TEMPLATES;
        check(self.template(&put.name).is_some() || has_capacity(), "name", "at most 10,000 templates")?;
        // An administrator adopts the file of a user by putting it again.
        let last = self.template_versions(&put.name).next_back();
        let is_followed = || self.version_for(context.caller, &put.name, None).is_some_and(|it| it.version == newest);
        if last.is_some_and(|last| last.digest == put.digest)
            && (self.feature_level() < TRACKING_LEVEL || is_followed())
        {
            return Ok(Outcome::TemplatePut { version: newest, existing: true });
        }
        let version = newest.saturating_add(1);
        let file = TemplateVersion {
            version,
            by: context.caller,
            at: self.stamp(),
            digest: put.digest,
            file: put.file.clone(),
            more: More::default(),
        };
        self.write_template(Template { name: put.name.clone(), newest: version, more: More::default() }, file);
        if let Some(old) = version.checked_sub(MAX_VERSIONS) {
            self.delete_version(&put.name, old);
        }
        self.emit(&Event::TemplatePut { name: put.name.clone(), version, by: context.caller });
        Ok(Outcome::TemplatePut { version, existing: false })
    }

    pub(super) fn remove_template(&mut self, context: Context, Named { name, more: _ }: &Named) -> Result {
        if self.template(name).is_none() {
            return Err(Refusal::Unknown { what: format!("template {name}") });
        }
        self.delete_template(name);
        self.emit(&Event::TemplateRemoved { name: name.clone(), by: context.caller });
        Ok(Outcome::Done)
    }
}

/// Records which times a run makes up for, and corrects what a clock that was ahead left in the schedule.
fn track_fire(schedule: &mut Schedule, fire: &Fire) {
    if let Due::Run(at) = fire.due {
        schedule.runs.retain(|run| *run != Run { at, result: RunResult::Missed });
        if at != fire.at && schedule.run(at).is_none() {
            let mut outcomes = schedule.settled();
            outcomes.missed_since.retain(|at, _| schedule.run(*at).is_some());
            outcomes.missed_since.insert(at, fire.at);
            schedule.set_settled(&outcomes);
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

fn check_file(file: &Body) -> std::result::Result<(), Refusal> {
    stored_body(file, "file")?;
    let len = match file {
        Body::Inline(bytes) => bytes.len() as u64,
        Body::Payload { len, .. } => *len,
    };
    Ok(check((1..=LONGEST_FILE).contains(&len), "file", "1 byte to 1.5 MiB")?)
}

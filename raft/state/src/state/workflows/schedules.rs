//! Reads and writes the rows of schedules.

use super::runs::due_time;
use crate::model::{
    ids::{Caller, JobId, PipelineId},
    provider::name_key,
    schedule::{NAME_VARIABLE, Schedule, ScheduledWork, TRACKING_LEVEL, run_id},
    spec::{Body, decode_execution},
    template::Edition,
};
use crate::state::{State, index::BundleUse};

pub(in crate::state) const MINUTE_MS: u64 = 60_000;

impl State {
    /// The rules by which a schedule's own file is read.
    pub fn schedule_edition(&self, schedule: &str) -> Edition {
        let mark = |field| self.scheduled_work.get(&name_key(schedule))?.extensions.stored(field);
        Edition::from_marks(mark(ScheduledWork::CURRENT_DIALECT), mark(ScheduledWork::SECOND_VERSION))
    }

    pub fn schedule(&self, name: &str) -> Option<&Schedule> {
        self.schedules.get(&name_key(name))
    }

    /// All schedules, in no particular order.
    pub fn schedules(&self) -> impl Iterator<Item = &Schedule> {
        self.schedules.iter().map(|(_, schedule)| schedule)
    }

    /// The job or pipeline that a schedule starts, as encoded by the node.
    pub fn scheduled_work(&self, name: &str) -> Option<&Body> {
        self.scheduled_work.get(&name_key(name)).map(|work| &work.body)
    }

    /// Whether a schedule has submitted the job or its pipeline, without a user asking for that run.
    pub(in crate::state) fn is_scheduled_job(&self, job: JobId) -> bool {
        let pipeline = self.job_options(job).and_then(|options| options.pipeline);
        self.schedule_of_due_run(pipeline.map_or(job.0, |pipeline| pipeline.0), job).is_some()
    }

    pub(in crate::state) fn is_scheduled_pipeline(&self, pipeline: PipelineId) -> bool {
        self.pipeline_jobs(pipeline, None)
            .next()
            .is_some_and(|job| self.schedule_of_due_run(pipeline.0, job.id).is_some())
    }

    /// The name of the schedule that started the run with this id at a cron time. `job` is any job of that run.
    pub(in crate::state) fn schedule_of_due_run(&self, run: u128, job: JobId) -> Option<String> {
        // Cron times are whole minutes, whereas `schedule run` uses the current millisecond.
        let at = due_time(run);
        if !at.0.is_multiple_of(MINUTE_MS) {
            return None;
        }

        // Try the schedule name in the job's environment first, which works even if the schedule was removed.
        let is_run_of = |schedule: &str| run_id(schedule, at) == run;
        let from_env = self.schedule_in_env(job).filter(|name| is_run_of(name));
        from_env.or_else(|| self.schedules().map(|schedule| &schedule.name).find(|name| is_run_of(name)).cloned())
    }

    fn schedule_in_env(&self, job: JobId) -> Option<String> {
        let Body::Inline(bytes) = self.spec(job)?.body else { return None };
        decode_execution(&bytes).ok()?.env.remove(NAME_VARIABLE)
    }

    pub(crate) fn write_schedule(&mut self, schedule: Schedule) {
        self.schedules.put(name_key(&schedule.name), schedule, &mut self.dirty);
    }

    pub(crate) fn write_work(&mut self, schedule: &str, work: ScheduledWork) {
        self.remove_uses(&self.schedule_bundles(schedule), BundleUse::Upload);
        self.add_uses(&work.bundles(), BundleUse::Upload);
        self.scheduled_work.put(name_key(schedule), work, &mut self.dirty);
    }

    pub(crate) fn delete_schedule(&mut self, name: &str) {
        for run in self.older_open_runs(name).collect::<Vec<_>>() {
            self.delete_open_run(name, run.at);
        }
        self.schedules.remove(&name_key(name), &mut self.dirty);
        self.remove_uses(&self.schedule_bundles(name), BundleUse::Upload);
        self.scheduled_work.remove(&name_key(name), &mut self.dirty);
    }

    /// Pauses the schedules of a user who is revoked, or whose keys are replaced.
    pub(crate) fn pause_schedules_of(&mut self, owner: Caller, by: Caller) {
        let own = self.schedules().filter(|schedule| schedule.owner == owner);
        for mut schedule in own.cloned().collect::<Vec<_>>() {
            if schedule.paused.is_none() {
                self.write_schedule(Schedule { paused: Some(by), ..schedule });
            } else if self.feature_level() >= TRACKING_LEVEL {
                // A user has already paused this schedule. Pauses from older releases lack the flag, so set it now.
                // Otherwise the pause would look like a result of the revocation.
                schedule.extensions.set(Schedule::PAUSED_ON_REQUEST, &true);
                self.write_schedule(schedule);
            }
        }
    }

    /// Prevents all schedules from catching up on the runs that they have missed so far.
    pub(crate) fn skip_missed_runs(&mut self) {
        let since = crate::model::ids::WallTime(self.stamp().0);
        for schedule in self.schedules().cloned().collect::<Vec<_>>() {
            self.write_schedule(Schedule { since, due: None, ..schedule });
        }
    }

    /// A hash of everything that the validity of stored schedules and templates depends on, apart from the versions
    /// of templates. All of them need to be validated again when it changes.
    pub fn definitions_hash(&self) -> u128 {
        let of_admins = self.schedules().filter(|schedule| matches!(schedule.owner, Caller::Admin(_)));
        let schedules = of_admins.map(|schedule| name_key(&schedule.name));
        let pools = self.pools().map(|pool| name_key(&pool.name).rotate_left(1));
        let providers = self.providers().map(|provider| name_key(&provider.kind).rotate_left(2));
        let times = self.schedules().map(|schedule| u128::from(schedule.put_at.0));
        let transferred = self.schedules().filter(|schedule| schedule.is_transferred());
        let schedules = schedules.chain(transferred.map(|schedule| name_key(&schedule.name).rotate_left(3)));

        let tables = [self.scheduled_work.hash(), self.secrets.hash(), self.rights_hash()];
        schedules.chain(pools).chain(providers).chain(times).chain(tables).fold(0, u128::wrapping_add)
    }
}

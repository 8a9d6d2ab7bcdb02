//! Reads and writes the rows of limits, schedules and templates.

use super::State;
use crate::{
    ids::{Caller, JobId, UserId},
    job::Job,
    limit::{FullLimit, Group, Limit},
    provider::name_key,
    schedule::{Schedule, ScheduledWork, TRACKING_LEVEL},
    spec::{Body, JobSpec},
    template::{Template, TemplateVersion},
};

impl State {
    /// A limit that was set.
    #[must_use]
    pub fn limit(&self, name: &str) -> Option<&Limit> {
        self.limits.get(&name_key(name))
    }

    /// The names of the rows that limit a user, in key order: the last one counts. Before feature level 4, a user can
    /// have a row for each spelling of the id.
    #[must_use]
    pub fn limits_of_user(&self, user: UserId) -> Vec<String> {
        let own = self.limits().filter(|limit| Group::of_limit(&limit.name) == Ok(Group::User(user)));
        own.map(|limit| limit.name.clone()).collect()
    }

    /// The limits that were set, in key order.
    pub fn limits(&self) -> impl Iterator<Item = &Limit> {
        self.limits.iter().map(|(_, limit)| limit)
    }

    /// How many jobs that a limit counts have a worker.
    #[must_use]
    pub fn running_in(&self, group: Group) -> u32 {
        self.indexes.groups.running(group)
    }

    /// The limit that keeps a job from starting.
    #[must_use]
    pub fn limit_in_the_way(&self, job: JobId) -> Option<FullLimit> {
        self.full_limit(self.job(job)?)
    }

    /// Whether the time is over in which a job had to start, and it has not.
    pub(crate) fn had_to_start(&self, job: &Job) -> bool {
        let by = self.terms(job.id).and_then(|terms| terms.start_by).filter(|by| *by <= self.stamp());
        by.is_some_and(|by| self.indexes.start_by.contains(&(by, job.id)))
    }

    pub(crate) fn put_limit_row(&mut self, group: Group, limit: Limit) {
        self.indexes.groups.set_limit(group, Some(&limit));
        self.limits.put(name_key(&limit.name), limit, &mut self.dirty);
    }

    pub(crate) fn delete_limit(&mut self, group: Group, name: &str) {
        self.indexes.groups.set_limit(group, None);
        self.limits.remove(&name_key(name), &mut self.dirty);
    }

    /// A schedule.
    #[must_use]
    pub fn schedule(&self, name: &str) -> Option<&Schedule> {
        self.schedules.get(&name_key(name))
    }

    /// All schedules, in no particular order.
    pub fn schedules(&self) -> impl Iterator<Item = &Schedule> {
        self.schedules.iter().map(|(_, schedule)| schedule)
    }

    /// What a schedule starts, as the node wrote it.
    #[must_use]
    pub fn scheduled_work(&self, name: &str) -> Option<&Body> {
        self.scheduled_work.get(&name_key(name)).map(|work| &work.body)
    }

    pub(crate) fn write_schedule(&mut self, schedule: Schedule) {
        self.schedules.put(name_key(&schedule.name), schedule, &mut self.dirty);
    }

    pub(crate) fn write_work(&mut self, schedule: &str, work: ScheduledWork) {
        self.scheduled_work.put(name_key(schedule), work, &mut self.dirty);
    }

    pub(crate) fn delete_schedule(&mut self, name: &str) {
        for run in self.older_open_runs(name).collect::<Vec<_>>() {
            self.delete_open_run(name, run.at);
        }
        self.schedules.remove(&name_key(name), &mut self.dirty);
        self.scheduled_work.remove(&name_key(name), &mut self.dirty);
    }

    /// Pauses the schedules of a person, whose runs would be refused.
    pub(crate) fn pause_schedules_of(&mut self, owner: Caller, by: Caller) {
        let own = self.schedules().filter(|schedule| schedule.owner == owner);
        for mut schedule in own.cloned().collect::<Vec<_>>() {
            if schedule.paused.is_none() {
                self.write_schedule(Schedule { paused: Some(by), ..schedule });
            } else if self.feature_level() >= TRACKING_LEVEL {
                // A pause from before that level has no mark yet.
                schedule.set_paused_on_request(true);
                self.write_schedule(schedule);
            }
        }
    }

    /// What was missed until now is not made up for.
    pub(crate) fn forget_missed_runs(&mut self) {
        let since = crate::ids::WallTime(self.stamp().0);
        for schedule in self.schedules().cloned().collect::<Vec<_>>() {
            self.write_schedule(Schedule { since, due: None, ..schedule });
        }
    }

    /// A template.
    #[must_use]
    pub fn template(&self, name: &str) -> Option<&Template> {
        self.templates.get(&name_key(name)).filter(|_| self.template_versions(name).next().is_some())
    }

    /// All templates, in no particular order.
    pub fn templates(&self) -> impl Iterator<Item = &Template> {
        self.templates.iter().filter_map(|(_, template)| self.template(&template.name))
    }

    /// The versions of a template that are kept, oldest first.
    pub fn template_versions(&self, name: &str) -> impl DoubleEndedIterator<Item = &TemplateVersion> {
        let key = name_key(name);
        self.template_versions.range((key, 0)..=(key, u32::MAX)).map(|(_, version)| version)
    }

    /// Changes whenever the result of validating the stored schedules and templates may change.
    #[must_use]
    pub fn definitions_hash(&self) -> u128 {
        let admins = self.schedules().filter(|schedule| matches!(schedule.owner, Caller::Admin(_)));
        let schedules = admins.map(|schedule| name_key(&schedule.name));
        let pools = self.pools().map(|pool| name_key(&pool.name).rotate_left(1));
        let providers = self.providers().map(|provider| name_key(&provider.kind).rotate_left(2));
        let times = self.schedules().map(|schedule| u128::from(schedule.put_at.0));
        let tables = [self.scheduled_work.hash(), self.template_versions.hash(), self.secrets.hash()];
        schedules.chain(pools).chain(providers).chain(times).chain(tables).fold(0, u128::wrapping_add)
    }

    pub(crate) fn write_template(&mut self, template: Template, version: TemplateVersion) {
        let key = name_key(&template.name);
        self.template_versions.put((key, version.version), version, &mut self.dirty);
        self.templates.put(key, template, &mut self.dirty);
    }

    pub(crate) fn delete_template(&mut self, name: &str) {
        let versions: Vec<_> = self.template_versions(name).map(|version| version.version).collect();
        versions.into_iter().for_each(|version| self.delete_version(name, version));
        // The row remembers the last version, so that no number is used twice.
        if self.feature_level() < TRACKING_LEVEL {
            self.templates.remove(&name_key(name), &mut self.dirty);
        }
    }

    pub(crate) fn delete_version(&mut self, name: &str, version: u32) {
        self.template_versions.remove(&(name_key(name), version), &mut self.dirty);
    }
}

/// A spec with the priority that a job has now.
pub(super) fn with_priority(spec: JobSpec, priority: Option<i32>) -> JobSpec {
    JobSpec { priority: priority.unwrap_or(spec.priority), ..spec }
}

//! Reads and writes the queue of undelivered notifications ([`crate::model::notification`]).

use std::ops::Bound::{Excluded, Unbounded};

use crate::format::extensions::RowExtensions;
use crate::model::{
    access::Profile,
    events::EndReason,
    ids::{Caller, JobId, Millis, PipelineId},
    notification::{
        DROP_REPORT_PERIOD_MS, DeliveryResult, EndedWork, MAX_NOTIFICATIONS, Notification, NotificationCounters,
        NotifyOn, RETRY_PERIOD_MS,
    },
    outcome::Outcome,
};
use crate::state::State;

impl State {
    /// The address that an administrator has set for a user.
    pub fn email_of(&self, user: Caller) -> Option<String> {
        self.profile(user).and_then(Profile::email)
    }

    pub fn notification(&self, number: u64) -> Option<&Notification> {
        self.notifications.get(&number)
    }

    /// The numbers of the undelivered notifications after `number`, oldest first. Numbers start at 1.
    pub fn notifications_after(&self, number: u64) -> impl Iterator<Item = u64> {
        self.notifications.range((Excluded(number), Unbounded)).map(|(number, _)| *number)
    }

    /// Whether a delivery that fails at `now` was the notification's last one.
    pub fn is_notification_expired(&self, number: u64, now: Millis) -> bool {
        self.notification(number).is_some_and(|waiting| self.as_timer(waiting.ended_at).plus(RETRY_PERIOD_MS) <= now)
    }

    /// How many notifications were dropped lately; 0 after [`DROP_REPORT_PERIOD_MS`] without a drop.
    pub fn dropped_notifications(&self, now: Millis) -> u64 {
        let NotificationCounters { dropped, last_dropped_at, .. } = self.notification_counts();
        if now < last_dropped_at.plus(DROP_REPORT_PERIOD_MS) { dropped } else { 0 }
    }

    fn notification_counts(&self) -> NotificationCounters {
        self.notification_counters.get(&()).cloned().unwrap_or_default()
    }

    /// Queues the notification for a job or an array that has just ended.
    pub(in crate::state) fn notify_of_job(&mut self, id: JobId, on: NotifyOn) {
        let Some(job) = self.job(id) else { return };
        let owner = job.owner;
        let work = match self.array(id).filter(|array| !array.is_gang()) {
            Some(array) => EndedWork::Array { id, state: job.state, tasks: array.tasks },
            None => EndedWork::Job { id, state: job.state, reason: job.reason.as_deref().map(EndReason::from) },
        };

        let name = self.spec(id).and_then(|spec| spec.name);
        self.queue_notification(on, work, name, owner);
    }

    /// Queues the notification for a pipeline that has just ended, if it asks for one.
    pub(crate) fn notify_of_pipeline(&mut self, id: PipelineId) {
        // An abandoned pipeline has never started, and its submitter has got an error.
        let Some(pipeline) = self.pipeline(id).filter(|pipeline| !pipeline.is_abandoned()) else { return };
        let Some(on) = pipeline.notify() else { return };

        let work = EndedWork::Pipeline { id, state: self.pipeline_state(pipeline), jobs: pipeline.jobs };
        let name = pipeline.name.clone();
        let owner = pipeline.owner;
        self.queue_notification(on, work, Some(name), owner);
    }

    /// Queues the notification that a job or an array cannot save checkpoints.
    pub(crate) fn notify_of_failing_saves(&mut self, id: JobId) {
        let Some(job) = self.job(id) else { return };
        let work = EndedWork::Job { id, state: job.state, reason: None };
        let notification = self.new_notification(work, self.spec(id).and_then(|spec| spec.name), job.owner);
        self.push_notification(notification.with(Notification::SAVES_FAIL, &()));
    }

    fn queue_notification(&mut self, on: NotifyOn, work: EndedWork, name: Option<String>, owner: Caller) {
        if on == NotifyOn::Always || !work.has_succeeded() {
            self.push_notification(self.new_notification(work, name, owner));
        }
    }

    fn new_notification(&self, work: EndedWork, name: Option<String>, owner: Caller) -> Notification {
        Notification { work, name, owner, ended_at: self.stamp(), extensions: RowExtensions::default() }
    }

    fn push_notification(&mut self, notification: Notification) {
        if self.is_revoked(notification.owner) {
            return;
        }

        // The oldest notification has failed for the longest time, so it is the least likely to arrive.
        if self.notifications.len() >= MAX_NOTIFICATIONS {
            let oldest = self.notifications_after(0).next().unwrap_or_default();
            self.remove_notification(oldest, DeliveryResult::Dropped);
        }

        let mut counters = self.notification_counts();
        counters.newest += 1;
        self.notifications.put(counters.newest, notification, &mut self.dirty);
        self.notification_counters.put((), counters, &mut self.dirty);
    }

    pub(crate) fn remove_notification(&mut self, number: u64, result: DeliveryResult) -> Outcome {
        if !self.notifications.contains(&number) {
            return Outcome::Unchanged;
        }
        self.notifications.remove(&number, &mut self.dirty);

        if result == DeliveryResult::Dropped {
            let now = self.stamp();
            let dropped = self.dropped_notifications(now) + 1;
            let counters = NotificationCounters { dropped, last_dropped_at: now, ..self.notification_counts() };
            self.notification_counters.put((), counters, &mut self.dirty);
        }
        Outcome::Done
    }
}

//! Wakes subscribers when something that they wait for changes. A topic has a sender only while it has subscribers.

use std::collections::HashMap;

use hodei_state::{
    RowKey,
    ids::{JobId, WorkerId},
};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::job_watch::JobWatchers;

/// A subject to subscribe to. The value is the applied index of its last change; several changes may cause one wake-up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Topic {
    /// One job: its state, attempts and log parts.
    Job(JobId),
    /// One worker: its state and its assigned jobs.
    Worker(WorkerId),
    /// Everything that the scheduler needs: jobs, attempts and workers.
    Queue,
    /// Members, identities, tokens and the cluster itself.
    Members,
    /// Any changed row.
    Any,
    /// New events.
    Events,
    /// Providers, pools and provisioned workers.
    Providers,
    /// Schedules.
    Schedules,
    /// Secrets and secrets keys.
    Secrets,
}

#[derive(Default)]
pub(crate) struct Topics {
    senders: Mutex<Senders>,
    pub(crate) jobs: JobWatchers,
}

#[derive(Default)]
struct Senders {
    by_topic: HashMap<Topic, watch::Sender<u64>>,
    /// When the map has this many topics, those without subscribers are removed.
    sweep_at: usize,
}

impl Topics {
    pub(crate) fn subscribe(&self, topic: Topic, applied: u64) -> watch::Receiver<u64> {
        let mut senders = self.senders.lock();
        if senders.by_topic.len() >= senders.sweep_at.max(64) {
            senders.by_topic.retain(|_, sender| sender.receiver_count() > 0);
            senders.sweep_at = senders.by_topic.len() * 2;
        }
        senders.by_topic.entry(topic).or_insert_with(|| watch::channel(applied).0).subscribe()
    }

    /// Wakes the subscribers of the changed rows.
    pub(super) fn notify(&self, index: u64, keys: &[RowKey]) {
        let mut senders = self.senders.lock();
        let mut queue = false;
        let mut members = false;
        let mut events = false;
        let mut providers = false;
        let mut schedules = false;
        let mut secrets = false;

        // Wake the topics of single jobs and workers at once, and note which shared topics are affected.
        for key in keys {
            match changed_item(key) {
                ChangedItem::Job(job) => {
                    queue = true;
                    wake(&mut senders.by_topic, Topic::Job(job), index);
                    self.jobs.wake(job);
                }
                ChangedItem::Worker(worker) => {
                    queue = true;
                    wake(&mut senders.by_topic, Topic::Worker(worker), index);
                }
                ChangedItem::Members => members = true,
                ChangedItem::Events => events = true,
                ChangedItem::ProvisionedWorker(worker) => {
                    queue = true;
                    providers = true;
                    wake(&mut senders.by_topic, Topic::Worker(worker), index);
                }
                ChangedItem::Providers => {
                    queue = true;
                    providers = true;
                }
                ChangedItem::Queue => queue = true,
                ChangedItem::Schedules => schedules = true,
                ChangedItem::Secrets => secrets = true,
                ChangedItem::Nothing => {}
            }
        }

        // Wake each shared topic only once.
        let shared = [
            (queue, Topic::Queue),
            (members, Topic::Members),
            (!keys.is_empty(), Topic::Any),
            (events, Topic::Events),
            (providers, Topic::Providers),
            (schedules, Topic::Schedules),
            (secrets, Topic::Secrets),
        ];
        for (touched, topic) in shared {
            if touched {
                wake(&mut senders.by_topic, topic, index);
            }
        }
    }

    pub(super) fn notify_all(&self, index: u64) {
        self.senders.lock().by_topic.retain(|_, sender| sender.send(index).is_ok());
        self.jobs.wake_all();
    }
}

enum ChangedItem {
    Job(JobId),
    Worker(WorkerId),
    Members,
    Events,
    ProvisionedWorker(WorkerId),
    Providers,
    Queue,
    Schedules,
    Secrets,
    Nothing,
}

fn changed_item(key: &RowKey) -> ChangedItem {
    match key {
        RowKey::Job(job)
        | RowKey::Spec(job)
        | RowKey::Attempt(job, _)
        | RowKey::AttemptUsage(job, _)
        | RowKey::LogPart(job, _, _)
        | RowKey::JobOptions(job)
        | RowKey::Array(job)
        | RowKey::TaskStates(job, _)
        | RowKey::Entries(job, _)
        | RowKey::Dependency(_, job)
        | RowKey::Values(job)
        | RowKey::JobFiles(job, _)
        | RowKey::Uploading(job, _)
        | RowKey::AttemptOutputs(job)
        | RowKey::Progress(job)
        | RowKey::JobServices(job)
        | RowKey::CheckpointOptions(job)
        | RowKey::Checkpoints(job, _)
        | RowKey::Tombstone(job) => ChangedItem::Job(*job),
        RowKey::Worker(worker) | RowKey::WorkerGpu(worker, _) => ChangedItem::Worker(*worker),
        RowKey::Cluster
        | RowKey::Ca(_)
        | RowKey::CaIssuer(..)
        | RowKey::CaRequest
        | RowKey::Member(_)
        | RowKey::Token(_)
        | RowKey::TokenUse(..)
        | RowKey::Identity(_)
        | RowKey::UserKey(_)
        | RowKey::ApiKey(_) => ChangedItem::Members,
        RowKey::Meta
        | RowKey::SecretPart(..)
        | RowKey::SecretLink(_)
        | RowKey::SecretUse(..)
        | RowKey::PipelineFile(_)
        | RowKey::Bundle(_)
        | RowKey::PartList(..)
        | RowKey::Outputs(_)
        | RowKey::OutputBundle(..)
        | RowKey::RunOutputs(_)
        | RowKey::User(_)
        | RowKey::UserName(_)
        | RowKey::Profile(_)
        | RowKey::Notification(_)
        | RowKey::NotificationCounters
        | RowKey::RequestOutcome(..)
        | RowKey::AttemptHistory(..)
        | RowKey::WorkerPast(_)
        | RowKey::SavedShares(_)
        | RowKey::WorkerServices(_)
        | RowKey::ServiceOutput(..)
        | RowKey::ArchiveMark
        | RowKey::Retention
        | RowKey::ClockSteps
        | RowKey::UsageClock
        | RowKey::Usage(..)
        | RowKey::Template(_)
        | RowKey::TemplateVersion(..) => ChangedItem::Nothing,
        RowKey::Limit(_) | RowKey::Pipeline(_) | RowKey::Rights | RowKey::Team(_) | RowKey::SecretUsers(_) => {
            ChangedItem::Queue
        }
        RowKey::Schedule(_) | RowKey::ScheduledWork(_) | RowKey::OpenRun(..) => ChangedItem::Schedules,
        RowKey::Secret(_) | RowKey::SecretsKey(_) => ChangedItem::Secrets,
        RowKey::Events(..) => ChangedItem::Events,
        RowKey::ProvisionedWorker(worker) | RowKey::GpuClaim(worker) => ChangedItem::ProvisionedWorker(*worker),
        RowKey::Provider(_) | RowKey::Pool(_) => ChangedItem::Providers,
    }
}

fn wake(senders: &mut HashMap<Topic, watch::Sender<u64>>, topic: Topic, index: u64) {
    if let Some(sender) = senders.get(&topic)
        && sender.send(index).is_err()
    {
        senders.remove(&topic);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_wakes_its_subscribers_and_unused_topics_are_removed() {
        let topics = Topics::default();
        let job = topics.subscribe(Topic::Job(JobId(1)), 5);
        let other = topics.subscribe(Topic::Job(JobId(2)), 5);
        let queue = topics.subscribe(Topic::Queue, 5);
        let members = topics.subscribe(Topic::Members, 5);
        topics.notify(6, &[RowKey::Attempt(JobId(1), 1)]);
        assert!(job.has_changed().unwrap() && queue.has_changed().unwrap());
        assert!(!other.has_changed().unwrap() && !members.has_changed().unwrap());
        assert_eq!(*job.borrow(), 6);
        topics.notify_all(9);
        assert_eq!((*other.borrow(), *members.borrow()), (9, 9));
        drop((job, other, queue));
        topics.notify(10, &[RowKey::Job(JobId(1)), RowKey::Job(JobId(2))]);
        assert_eq!(topics.senders.lock().by_topic.len(), 1);
    }

    #[test]
    fn unused_topics_are_removed_without_a_change() {
        let topics = Topics::default();
        for job in 0..10_000 {
            drop(topics.subscribe(Topic::Job(JobId(job)), 0));
        }
        assert!(topics.senders.lock().by_topic.len() <= 64);
    }
}

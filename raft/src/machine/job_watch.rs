//! One subscription to many jobs. A node may watch all attempts of thousands of workers, and a [`Topic`](super::Topic)
//! for each job would take five times the memory.

use std::{
    collections::{BTreeSet, HashMap, hash_map::Entry},
    sync::Arc,
};

use hodei_state::ids::JobId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The subscribers of each watched job. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct JobWatchers(Arc<Mutex<HashMap<JobId, Vec<Arc<Inbox>>>>>);

/// The changed jobs that one subscriber has not yet received.
#[derive(Default)]
struct Inbox {
    changed: Mutex<BTreeSet<JobId>>,
    wakeup: Notify,
}

impl Inbox {
    fn put(&self, job: JobId) {
        if self.changed.lock().insert(job) {
            self.wakeup.notify_one();
        }
    }
}

impl JobWatchers {
    pub(crate) fn subscribe(&self) -> JobWatch {
        JobWatch { watchers: self.clone(), jobs: BTreeSet::new(), inbox: Arc::default() }
    }

    pub(super) fn wake(&self, job: JobId) {
        if let Some(inboxes) = self.0.lock().get(&job) {
            for inbox in inboxes {
                inbox.put(job);
            }
        }
    }

    pub(super) fn wake_all(&self) {
        for (job, inboxes) in &*self.0.lock() {
            for inbox in inboxes {
                inbox.put(*job);
            }
        }
    }
}

/// A subscription to a set of jobs. It reports the same changes as [`Topic::Job`](super::Topic::Job).
pub struct JobWatch {
    watchers: JobWatchers,
    jobs: BTreeSet<JobId>,
    inbox: Arc<Inbox>,
}

impl JobWatch {
    /// Starts watching `job`. Earlier changes are not reported, so read the job after this call.
    pub fn add(&mut self, job: JobId) {
        if self.jobs.insert(job) {
            self.watchers.0.lock().entry(job).or_insert_with(|| Vec::with_capacity(1)).push(Arc::clone(&self.inbox));
        }
    }

    pub fn remove(&mut self, job: JobId) {
        if self.jobs.remove(&job)
            && let Entry::Occupied(mut inboxes) = self.watchers.0.lock().entry(job)
        {
            inboxes.get_mut().retain(|inbox| !Arc::ptr_eq(inbox, &self.inbox));
            if inboxes.get().is_empty() {
                inboxes.remove();
            }
            self.inbox.changed.lock().remove(&job);
        }
    }

    /// Waits for the jobs that have changed since the last call. Cancel safe.
    pub async fn changed(&self) -> BTreeSet<JobId> {
        loop {
            self.inbox.wakeup.notified().await;
            let changed = std::mem::take(&mut *self.inbox.changed.lock());
            if !changed.is_empty() {
                return changed;
            }
        }
    }
}

impl Drop for JobWatch {
    fn drop(&mut self) {
        while let Some(&job) = self.jobs.first() {
            self.remove(job);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;

    #[test]
    fn each_watch_gets_exactly_the_changes_of_its_jobs() {
        for seed in 0..100 {
            let mut random = StdRng::seed_from_u64(seed);
            let watchers = JobWatchers::default();
            // With the jobs that it watches, and those that it must report.
            let fresh = || (watchers.subscribe(), BTreeSet::new(), BTreeSet::new());
            let mut all = [fresh(), fresh(), fresh()];
            for _ in 0..200 {
                let job = JobId(random.random_range(0..5));
                let one = &mut all[random.random_range(0..3)];
                match random.random_range(0..20) {
                    0 => *one = fresh(),
                    1 => {
                        watchers.wake_all();
                        all.iter_mut().for_each(|(_, jobs, due)| due.clone_from(jobs));
                    }
                    2..5 => {
                        one.0.remove(job);
                        one.1.remove(&job);
                        one.2.remove(&job);
                    }
                    5..10 => {
                        one.0.add(job);
                        one.1.insert(job);
                    }
                    10..15 => {
                        watchers.wake(job);
                        all.iter_mut().for_each(|(_, jobs, due)| due.extend(jobs.get(&job)));
                    }
                    _ => {
                        let due = Some(std::mem::take(&mut one.2)).filter(|due| !due.is_empty());
                        assert_eq!(one.0.changed().now_or_never(), due, "seed {seed}");
                    }
                }
            }
            drop(all);
            assert!(watchers.0.lock().is_empty(), "seed {seed}");
        }
    }
}

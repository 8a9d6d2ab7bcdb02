//! Keeps the leases of this process: tells each watchdog when its job's lease was extended, and kills jobs that have
//! lost their lease.
//!
//! At the deadline, each watchdog freezes its job by itself. The keeper kills the jobs that the leader has refused,
//! because only the agent knows of the refusal, and the jobs that a stopped or stuck watchdog has not frozen. It is a
//! thread outside the async runtime, so that a stuck runtime cannot keep a job running after its deadline.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    thread::{self, JoinHandle},
    time::Duration,
};

use hodei_proto::v1::{LeaseExtended, WorkerHeartbeat};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::lease::{LeaseTable, NotAdmitted};
use crate::{
    host::{cgroup::Cgroup, clock::BootTime},
    store::key::AttemptKey,
    watchdog::{
        freezer,
        handle::OrderSender,
        suspension::FREEZE_TIMEOUT,
        wire::{Cause, Order},
    },
};

/// The longest time between two reads of the boot-time clock. The thread must poll, because its wait timeout does not
/// advance while the machine is suspended.
const CLOCK_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before a job's processes are killed again if they have not all exited.
const KILL_RETRY_DELAY: Duration = Duration::from_millis(50);

/// The process tree of an attempt. The agent reaches it through the watchdog, and also through the cgroup,
/// because the watchdog may be stopped.
pub struct TreeHandle {
    watchdog: OrderSender,
    cgroup: Option<Cgroup>,
    has_ended: Mutex<bool>,
}

impl TreeHandle {
    pub fn new(watchdog: OrderSender, cgroup: Option<Cgroup>) -> Self {
        Self { watchdog, cgroup, has_ended: Mutex::new(false) }
    }

    /// Tells the watchdog that the leader has extended the lease.
    pub fn extend(&self, to: BootTime) {
        self.watchdog.extend(to);
    }

    /// Whether the job's cgroup has a process that runs. Without a cgroup, only the watchdog can tell or act.
    fn is_running(&self) -> bool {
        let has_running_process = |group: &Cgroup| !group.processes().into_iter().all(freezer::is_stopped);
        self.cgroup.as_ref().is_some_and(|group| !group.is_frozen() && has_running_process(group))
    }

    /// Disables [`TreeHandle::kill`] once no process is left, because the next attempt may reuse the cgroup.
    pub fn mark_ended(&self) {
        *self.has_ended.lock() = true;
    }

    /// Kills the whole tree. May be repeated.
    pub fn kill(&self, cause: Cause) {
        let has_ended = self.has_ended.lock();
        if *has_ended {
            return;
        }

        // Tell the watchdog first, so that it knows the cause.
        self.watchdog.send(&Order::Kill(cause));
        if let Some(cgroup) = &self.cgroup {
            cgroup.kill();
        }
    }
}

#[derive(Default)]
struct State {
    table: LeaseTable,
    trees: BTreeMap<AttemptKey, Arc<TreeHandle>>,
    /// Since when each job has been seen to run with an expired lease.
    overrunning: BTreeMap<AttemptKey, BootTime>,
    checked_at: BootTime,
    /// When the thread next checks the table, unless it is woken earlier.
    next_check: BootTime,
    stop: bool,
}

impl State {
    /// Ends the expired leases whose jobs are not frozen in time. The lock keeps a grant from thawing one meanwhile.
    fn refuse_overrunning(&mut self, now: BootTime) {
        let is_running = |key: &AttemptKey| self.trees.get(key).is_some_and(|tree| tree.is_running());
        let since = |key| self.overrunning.get(&key).copied().unwrap_or(now);
        self.overrunning = self.table.expired(now).filter(is_running).map(|key| (key, since(key))).collect();
        self.checked_at = now;

        for (key, since) in &self.overrunning {
            if now >= since.plus(FREEZE_TIMEOUT) {
                self.table.refuse(*key);
            }
        }
    }
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    changed: Condvar,
}

/// A handle to the leases of this process. Cheap to clone.
#[derive(Clone)]
pub struct Leases {
    shared: Arc<Shared>,
}

/// The thread that enforces the leases. Dropping this value stops the thread.
pub struct LeaseKeeper {
    leases: Leases,
    thread: Option<JoinHandle<()>>,
}

impl LeaseKeeper {
    pub fn start() -> io::Result<Self> {
        let leases = Leases { shared: Arc::default() };
        let shared = Arc::clone(&leases.shared);
        let thread = thread::Builder::new().name("keeper".into()).spawn(move || enforce_leases(&shared))?;
        Ok(Self { leases, thread: Some(thread) })
    }

    pub fn leases(&self) -> Leases {
        self.leases.clone()
    }
}

impl Drop for LeaseKeeper {
    fn drop(&mut self) {
        self.leases.shared.state.lock().stop = true;
        self.leases.shared.changed.notify_all();
        if let Some(thread) = self.thread.take() {
            // A panic of the thread has already been reported by its hook; there is nothing to add here.
            let _ = thread.join();
        }
    }
}

impl Leases {
    /// See [`LeaseTable::new_stream`].
    pub fn new_stream(&self) {
        self.shared.state.lock().table.new_stream();
    }

    /// See [`LeaseTable::fill_heartbeat`]; the clock is read here.
    pub fn fill_heartbeat(&self, heartbeat: &mut WorkerHeartbeat, attempts: &[AttemptKey]) {
        self.shared.state.lock().table.fill_heartbeat(heartbeat, attempts, BootTime::now());
    }

    /// See [`LeaseTable::admit`].
    pub fn admit(&self, key: AttemptKey, sequence: u64, lost_after: Duration) -> Result<BootTime, NotAdmitted> {
        self.update(|state| state.table.admit(key, sequence, lost_after, BootTime::now()))
    }

    /// Applies the leader's answer to a heartbeat.
    pub fn answered(&self, answer: &LeaseExtended) {
        self.update(|state| {
            for (key, to) in state.table.answered(answer, BootTime::now()) {
                if let Some(tree) = state.trees.get(&key) {
                    tree.extend(to);
                }
            }
        });
    }

    /// See [`LeaseTable::adopt`].
    pub fn adopt(&self, key: AttemptKey, lost_after: Duration, deadline: BootTime) {
        self.update(|state| state.table.adopt(key, lost_after, deadline));
    }

    /// Revokes the lease of `key`. If the attempt is running, it is killed.
    pub fn refuse(&self, key: AttemptKey) {
        self.update(|state| state.table.refuse(key));
    }

    /// See [`LeaseTable::refuse_expired`]. Their frozen jobs are killed.
    pub fn refuse_expired(&self) {
        self.update(|state| state.table.refuse_expired(BootTime::now()));
    }

    /// Until when `key` may run; `None` if it may not run, or not any more.
    pub fn deadline(&self, key: AttemptKey) -> Option<BootTime> {
        self.shared.state.lock().table.deadline(key, BootTime::now())
    }

    /// Registers the process tree of `key`, so that its watchdog receives lease extensions. If the current deadline
    /// differs from `known_deadline`, it is sent at once.
    pub fn watch(&self, key: AttemptKey, tree: Arc<TreeHandle>, known_deadline: Option<BootTime>) {
        self.update(|state| {
            if let Some(to) = state.table.deadline(key, BootTime::now()).filter(|to| Some(*to) != known_deadline) {
                tree.extend(to);
            }
            state.trees.insert(key, tree);
        });
    }

    /// Unregisters the process tree of an attempt that was not started, so that another attempt can reuse the cgroup.
    /// The lease is kept.
    pub fn unwatch(&self, key: AttemptKey) {
        if let Some(tree) = self.update(|state| state.trees.remove(&key)) {
            tree.mark_ended();
        }
    }

    /// Records that no process of `key` is left, or that there never was one. Returns whether the lease had been lost
    /// before.
    pub fn mark_ended(&self, key: AttemptKey) -> bool {
        let (tree, was_lost) = self.update(|state| (state.trees.remove(&key), state.table.mark_ended(key)));
        if let Some(tree) = tree {
            tree.mark_ended();
        }
        was_lost
    }

    pub fn forget(&self, key: AttemptKey) {
        self.update(|state| state.table.forget(key));
    }

    /// Kills every process tree at once, because the agent exits.
    pub fn kill_all(&self) {
        let trees: Vec<_> = self.shared.state.lock().trees.values().cloned().collect();
        for tree in &trees {
            tree.kill(Cause::HandedBack);
        }
    }

    /// See [`LeaseTable::shortest`].
    pub fn shortest(&self) -> Option<Duration> {
        self.shared.state.lock().table.shortest()
    }

    /// See [`LeaseTable::longest`].
    pub fn longest(&self) -> Option<Duration> {
        self.shared.state.lock().table.longest()
    }

    /// Modifies the state. Wakes the thread only if a lease is lost, or would expire before the thread's next check.
    fn update<T>(&self, modify: impl FnOnce(&mut State) -> T) -> T {
        let mut state = self.shared.state.lock();
        let result = modify(&mut state);

        let is_due = state.table.next_deadline(state.checked_at).is_some_and(|deadline| deadline < state.next_check)
            || (state.next_check == BootTime::MAX && state.table.expired(state.checked_at).next().is_some());
        if is_due || state.table.lost().next().is_some() {
            self.shared.changed.notify_all();
        }
        result
    }
}

/// The keeper's thread: kills the jobs whose lease is lost, and otherwise sleeps until the next deadline.
fn enforce_leases(shared: &Shared) {
    let mut state = shared.state.lock();
    let mut killed = BTreeSet::new();
    while !state.stop {
        state.refuse_overrunning(BootTime::now());
        let to_kill: Vec<_> =
            state.table.lost().filter_map(|key| Some((key, Arc::clone(state.trees.get(&key)?)))).collect();
        let killed_before = std::mem::replace(&mut killed, to_kill.iter().map(|(key, _)| *key).collect());

        if to_kill.is_empty() {
            wait_for_next_deadline(&shared.changed, &mut state);
            continue;
        }

        drop(state);
        for (key, tree) in to_kill {
            if !killed_before.contains(&key) {
                tracing::warn!(parent: &key.span(), "lease lost, killing the process tree");
            }
            tree.kill(Cause::LeaseLost);
        }
        thread::sleep(KILL_RETRY_DELAY);
        state = shared.state.lock();
    }
}

/// Sleeps until the next lease deadline, but for at most [`CLOCK_POLL_INTERVAL`]. Without a lease, there is no time
/// limit. A notification of `changed` ends the sleep early.
fn wait_for_next_deadline(changed: &Condvar, state: &mut MutexGuard<'_, State>) {
    let now = state.checked_at;
    let recheck = state.table.expired(now).next().map(|_| BootTime::MAX);
    match state.table.next_deadline(now).or(recheck) {
        Some(deadline) => {
            let wait = deadline.duration_since(now).min(CLOCK_POLL_INTERVAL);
            state.next_check = now.plus(wait);
            changed.wait_for(state, wait);
        }
        None => {
            state.next_check = BootTime::MAX;
            changed.wait(state);
        }
    }
}

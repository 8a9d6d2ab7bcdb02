//! The resources of a job that was sent to a watchdog, and their cleanup after the job has ended.

use std::{sync::Arc, time::Duration};

use hodei_proto::v1::JobResult;
use tokio::task::spawn_blocking;

use super::slots::{Slot, Workspace, scratch_name};
use crate::{
    attempts::{attempt::StopRequest, files::checkpoint::saver::Saver},
    host::{blocking_queue::blocking, job_dir},
    process::timeout_file,
    store::{
        data_dir::{AttemptDirs, discard},
        intent::Intent,
    },
    watchdog::{
        final_report::AttemptOutcome,
        handle::{OrderSender, WatchdogHandle},
        wire::Order,
    },
};

/// A job that was sent to a watchdog, with the state needed to supervise it.
pub(super) struct SupervisedJob {
    pub dirs: AttemptDirs,
    pub intent: Intent,
    pub supervisor: Supervisor,
    pub orders: OrderSender,
    /// Whether the job's cgroup must not be reused, because the cgroup may have limits or was killed.
    pub cgroup_is_dirty: bool,
    /// Whether the job's files have been removed from its private directory.
    pub is_cleared: bool,
    /// Whether the job's warm process is frozen, and can be reused.
    pub is_frozen: bool,
    /// Set between the end of a job with checkpoints and its last save.
    pub saver: Option<Box<Saver>>,
}

pub(super) enum Supervisor {
    /// This process started the job in one of its slots.
    Own(Arc<Slot>, Box<Workspace>),
    /// An earlier agent process started the job.
    Inherited(WatchdogHandle),
}

impl SupervisedJob {
    pub(super) fn watchdog(&self) -> &WatchdogHandle {
        match &self.supervisor {
            Supervisor::Own(slot, _) => &slot.watchdog,
            Supervisor::Inherited(watchdog) => watchdog,
        }
    }

    /// Forwards a stop request to the watchdog.
    pub(super) fn request_stop(&self, stop: StopRequest) {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        match stop {
            StopRequest::No => {}
            StopRequest::Cancel { reason, grace } => {
                self.orders.send(&Order::Terminate { reason, grace_ms: millis(grace) });
            }
            StopRequest::HandBack { within, .. } => self.orders.send(&Order::HandBack { within_ms: millis(within) }),
        }
    }

    /// Passes a new timeout to the watchdog, and to the agent's helpers inside the job.
    pub(super) async fn set_timeout(&self, timeout: Option<Duration>) {
        self.orders.send(&Order::SetTimeout(timeout));

        let private = self.dirs.private.clone();
        if let Err(error) = blocking(move || timeout_file::write(&private, timeout)).await {
            tracing::warn!(%error, "cannot write the new timeout into the job's directory");
        }
    }

    /// Whether the attempt reuses a warm process whose watchdog is suspended. That watchdog has no other job, so it can
    /// be killed at once.
    pub(super) fn awaits_stopped_watchdog(&self) -> bool {
        let Supervisor::Own(slot, workspace) = &self.supervisor else { return false };
        workspace.warm_state.as_ref().is_some_and(|warm_state| warm_state.is_reused) && slot.watchdog.is_stopped()
    }

    /// Records whether the job's warm process is frozen. If not, closes the slot so that no attempt waits for the
    /// process.
    pub(super) fn update_warm_state(&mut self, outcome: Option<&AttemptOutcome>) {
        let Supervisor::Own(slot, workspace) = &mut self.supervisor else { return };
        let Some(warm_state) = &mut workspace.warm_state else { return };

        match outcome {
            Some(AttemptOutcome::Ended(end)) if end.warm.stays => {
                self.is_frozen = true;
                warm_state.keep(&end.warm.keep_files);
                warm_state.takes_task_file = end.warm.takes_task_file;
                slot.set_idle_memory_mb(end.usage.peak_memory_kib >> 10);
            }
            _ => {
                warm_state.keep(&[]);
                let _ = slot.close();
            }
        }
    }

    /// Removes what the job has left in its private directory. Blocking.
    pub(super) fn clear(&mut self) {
        let private = &self.dirs.private;
        let is_kept = match &mut self.supervisor {
            Supervisor::Own(_, workspace) if !self.is_cleared => workspace.clear(private),
            Supervisor::Own(..) => true,
            Supervisor::Inherited(_) => {
                if let Some(slot) = self.intent.slot() {
                    discard(&job_dir::work_dir_of(private).join(scratch_name(slot)));
                }
                self.is_cleared
            }
        };

        // If the job has uploads, the directory must vanish at once: after a crash, the next agent would pack its remains.
        let is_done = is_kept || (!self.intent.has_uploads() && job_dir::JobDir::remove_unused(private).is_ok());
        if !is_done {
            discard(private);
        }
        self.is_cleared = true;
    }

    /// Releases a job whose `result` is on disk, and decides whether its warm process is kept.
    pub(super) async fn release_after_result(mut self, result: &JobResult) {
        // Reuse a warm process only if the result is the exit code that the process reported. With any other result,
        // the job may run again elsewhere, so the frozen process must never resume.
        self.is_frozen &= result.reason.as_ref().is_some_and(|reason| reason.kind == "exited");

        if self.cgroup_is_dirty && !self.is_frozen {
            // Removing a cgroup is slow.
            blocking(move || self.release()).await;
        } else {
            self.release();
        }
    }

    /// Lets the watchdog forget the attempt, and frees the workspace for the next job. The outcome must be recorded
    /// first.
    pub(super) fn release(mut self) {
        self.clear();
        self.orders.send(&Order::Forget);

        match self.supervisor {
            Supervisor::Own(slot, mut workspace) => {
                match &mut workspace.warm_state {
                    // The warm process stays frozen for its next attempt.
                    Some(warm_state) if self.is_frozen => warm_state.is_reused = true,
                    // The warm process cannot be reused, so kill it and close its slot.
                    Some(_) => {
                        slot.evict();
                        let _ = slot.close();
                    }
                    None => {
                        self.intent.remove_limits();
                        workspace.discard_cgroup_if_dirty(self.cgroup_is_dirty);
                    }
                }

                let must_shut_down = slot.release(*workspace);
                if must_shut_down {
                    shut_down_in_background(slot);
                }
            }
            Supervisor::Inherited(watchdog) => {
                watchdog.shut_down();
                self.intent.remove_cgroups();
            }
        }
    }

    /// Leaves the job's cleanup to the next agent process. When the agent disconnects from the watchdog, the watchdog
    /// saves the job's outcome on disk for that process.
    pub(super) fn abandon(self) {
        match self.supervisor {
            Supervisor::Own(slot, _) => {
                let must_shut_down = slot.abandon();
                if must_shut_down {
                    shut_down_in_background(slot);
                }
            }
            Supervisor::Inherited(watchdog) => watchdog.shut_down(),
        }
    }
}

/// Shuts a slot down in the background, because a suspended guardian would block the caller.
fn shut_down_in_background(slot: Arc<Slot>) {
    drop(spawn_blocking(move || slot.shut_down()));
}

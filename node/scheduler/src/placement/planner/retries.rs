//! Keeps a retry away from the workers on which its job has failed quickly. A broken worker is always free, so the job
//! would otherwise spend all its retries there while the healthy workers are busy.
//!
//! Most failures are the job's own, so only the first one delays it, and briefly. But while the worker is a
//! [suspect](crate::placement::suspects), the last retry waits much longer. Meanwhile the job reserves, preempts and
//! orders workers like any other.

use std::collections::{BTreeMap, BTreeSet};

use hodei_state::{
    ids::{Millis, WorkerId},
    job::Job,
    provider::ProvisionedWorker,
    registry::Worker,
    spec::Retry,
};

use super::{Context, backfill::forecast::is_eligible};
use crate::placement::demand::Demand;

const FIRST_FAILURE_TIMEOUT_MS: u64 = 60_000;
/// Ends the wait if the other workers run jobs that never end.
const LAST_RETRY_TIMEOUT_MS: u64 = 12 * 3_600_000;
/// How many of a job's newest attempts are searched for quick failures.
const MAX_ATTEMPTS: usize = 16;

impl Context<'_> {
    /// A job's demand. It excludes the workers that a retry avoids, provided that another one could run it.
    pub(crate) fn demand(self, job: &Job) -> Option<Demand> {
        let mut demand = self.memory.demand(self.state, job)?;
        if job.retries.failure == 0 {
            return Some(demand);
        }

        let avoided = avoided_workers(self, job, &demand.spec.retry);
        let is_alternative = |worker: &Worker| !avoided.contains_key(&worker.id) && may_serve(self, &demand, worker);
        if !avoided.is_empty() && self.state.known_workers().any(is_alternative) {
            demand.unfit.avoided_until = avoided;
        }
        Some(demand)
    }
}

/// The workers that a job avoids now, and until when. Only its newest attempt on each worker counts.
fn avoided_workers(cx: Context<'_>, job: &Job, retry: &Retry) -> BTreeMap<WorkerId, Millis> {
    let attempts = || cx.state.attempts(job.id).rev().take(MAX_ATTEMPTS).filter(|attempt| !attempt.was_declined());
    let is_first_failure = attempts().filter_map(|attempt| attempt.quick_failure_at(retry)).count() == 1;
    let is_last_attempt = retry.max_attempts > 0 && job.attempt >= retry.max_attempts - 1;
    let is_last_retry = is_last_attempt || job.retries.failure >= retry.failure;

    let mut seen = BTreeSet::new();
    let mut avoided = BTreeMap::new();
    for attempt in attempts().filter(|attempt| seen.insert(attempt.worker)) {
        let Some(failed_at) = attempt.quick_failure_at(retry) else { continue };
        let timeout_ms = if is_last_retry && cx.memory.suspects.contains(attempt.worker, job.owner) {
            LAST_RETRY_TIMEOUT_MS
        } else if is_first_failure {
            FIRST_FAILURE_TIMEOUT_MS
        } else {
            continue;
        };

        let until = cx.state.as_timer(failed_at).plus(timeout_ms);
        if cx.now.stamp < until {
            avoided.insert(attempt.worker, until);
        }
    }
    avoided
}

/// Whether a worker is worth waiting for. A busy one is as long as its leases last, even if it is disconnected.
/// Otherwise the restart of a node would send all retries to the worker that reconnects first.
fn may_serve(cx: Context<'_>, demand: &Demand, worker: &Worker) -> bool {
    if worker.used.slots == 0 {
        return is_eligible(cx, demand, worker);
    }
    worker.drain.is_none()
        && cx.memory.shortage(worker.session_ref()).is_none()
        && cx.state.provisioned_worker(worker.id).is_none_or(ProvisionedWorker::takes_jobs)
        && demand.accepts(cx.state, worker, cx.now.stamp)
}

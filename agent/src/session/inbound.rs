//! Handles the node's messages, with one function per message. None of them blocks.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use hodei_proto::v1::{
    Ack, CancelAttempt, LeaseExtended, LogWanted, Release, RunJob, SetTimeout, UploadOutputs, node_message::Kind,
};
use tokio::time::Instant;
use tracing::Instrument as _;

use super::{Shared, start_checks};
use crate::{
    attempts::{
        attempt::{Phase, StopRequest},
        executor::{
            plan::{DEFAULT_GRACE_PERIOD, Job},
            secrets::Secrets,
            slots::{SLOT_IDLE_TIMEOUT, Slot},
            warm,
        },
        files,
        roster::{Admission, CANCELLED_BEFORE_START, Decline, HeartbeatTrigger},
    },
    slurm,
    store::{
        data_dir::discard,
        intent::{GpuShare, ResourceRequest},
        key::AttemptKey,
    },
};

/// The lease duration of an attempt if `RunJob` does not set `lost_after_ms`.
const DEFAULT_LEASE_DURATION: Duration = Duration::from_secs(120);

/// Handles a message of the current stream.
pub fn handle_message(shared: &Arc<Shared>, kind: Kind) {
    match kind {
        Kind::RunJob(run) => run_job(shared, run),
        Kind::Cancel(cancel) => cancel_attempt(shared, cancel),
        Kind::SetTimeout(order) => set_timeout(shared, &order),
        Kind::Ack(ack) => acknowledged(shared, &ack),
        Kind::KeepAlive(_) => shared.roster.schedule_heartbeat(HeartbeatTrigger::Requested),
        Kind::LeaseExtended(grants) => lease_extended(shared, &grants),
        Kind::Drain(drain) if drain.exit => shared.dismissal.notify_one(),
        Kind::Drain(_) => shared.roster.drain(),
        Kind::LogWanted(wanted) => log_wanted(shared, &wanted),
        Kind::UploadOutputs(order) => upload_outputs(shared, &order),
        Kind::Release(Release { attempt: None, .. }) => {
            end_slots(shared, shared.executor.warm.remove_idle(Duration::ZERO));
        }
        Kind::Release(release) => released(shared, &release),
        Kind::CheckStart(check) => start_checks::check(shared, check),
        Kind::WithholdGpus(order) => {
            shared.reports_gpus.store(true, Ordering::Relaxed);
            shared.roster.change_gpus(|gpus| gpus.set_withheld(order.gpus));
        }
        // `Session` handles these itself.
        Kind::Attached(_) | Kind::OpenTerminal(_) | Kind::Spread(_) => {}
    }
}

/// Starts an attempt. Ignores requests for another session.
fn run_job(shared: &Arc<Shared>, run: RunJob) {
    let Some(key) = AttemptKey::from_wire(run.attempt.as_ref()) else { return };
    if run.session_id != shared.id() && !crate::armed!("bug::other-sessions-run-obeyed") {
        return;
    }

    // Admit the attempt to the roster, unless it is already known.
    crate::failpoint!("agent::before-admit");
    let resources = run.spec.as_ref().and_then(|spec| spec.resources.as_ref());
    let requested = ResourceRequest { gpu_share: GpuShare::of(&run), ..ResourceRequest::of(resources) };
    let has_secrets = run.spec.as_ref().is_some_and(|spec| !spec.secrets.is_empty());
    let has_inputs = run.spec.as_ref().is_some_and(files::has_inputs);
    let warm = run.spec.as_ref().and_then(|spec| warm::hash(spec, run.owner.as_ref()));
    let request = ResourceRequest {
        warm,
        memory_limit_mb: run.memory_limit_mb,
        awaits_check: run.was_excused,
        ..requested.with_secrets(has_secrets).with_inputs(has_inputs)
    };
    let Admission::New(attempt) = shared.roster.admit(key, request) else { return };
    let Some(mut spec) = run.spec else {
        return shared.roster.decline(key, "the request contains no job");
    };

    // Decline a job that could outlast this worker. The scheduler normally prevents that, but the leader may run an
    // older release or have a wrong clock.
    if Duration::from_millis(spec.timeout_ms) > shared.lifetime.remaining() {
        return shared.roster.decline(key, "the worker ends before the job's timeout would pass");
    }

    // Start the attempt's lease.
    let lost_after = duration_or(run.lost_after_ms, DEFAULT_LEASE_DURATION);
    if let Err(reason) = shared.leases.admit(key, run.heartbeat, lost_after) {
        return shared.roster.decline(key, reason.to_string());
    }
    // The lease counts from a heartbeat that the leader has just confirmed, so the agent still reaches the leader.
    *shared.last_leader_reply.lock() = Instant::now();

    crate::failpoint!("agent::after-admit");
    // Record an attempt that has to wait, so that the next agent process can decline it after a crash.
    if attempt.phase() != Phase::Starting {
        shared.dir.journal().write_waiting(key);
    }

    // Hand the attempt to the executor.
    let executor = Arc::clone(&shared.executor);
    executor.files.nodes.takes_small_outputs.store(run.takes_small_outputs, Ordering::Relaxed);
    for bundle in run.bundles {
        executor.files.cache.offer(bundle);
    }

    let secrets = Secrets::new(run.secrets, run.missing_secret);
    slurm::sync_time_limit(&mut spec);
    if run.memory_limit_mb > 0 {
        spec.resources.get_or_insert_default().memory_mb = run.memory_limit_mb;
    }
    let job = Job {
        spec,
        requested,
        owner: run.owner,
        secrets,
        cannot_start: run.cannot_start,
        lost_after,
        resume_from: run.resume_from,
        is_fallback: run.is_fallback,
        keeps_unconfirmed: run.keeps_unconfirmed,
        saves_changes: run.saves_changes,
        always_uploads: run.keeps_all_outputs,
        was_excused: run.was_excused,
    };
    shared.tasks.spawn(async move { executor.run(attempt, job).await }.instrument(key.span()));
}

fn cancel_attempt(shared: &Shared, cancel: CancelAttempt) {
    let Some(key) = AttemptKey::from_wire(cancel.attempt.as_ref()) else { return };
    if cancel.session_id != shared.id() {
        return;
    }

    if shared.roster.decline_waiting(key, CANCELLED_BEFORE_START) {
        return;
    }
    match shared.roster.get(key) {
        Some(attempt) => {
            let grace = duration_or(cancel.grace_period_ms, DEFAULT_GRACE_PERIOD);
            attempt.stop(StopRequest::Cancel { reason: cancel.reason, grace });
        }
        // `RunJob` may still arrive, and must then be declined too.
        None => shared.roster.decline_unseen(key, CANCELLED_BEFORE_START),
    }
}

fn set_timeout(shared: &Shared, order: &SetTimeout) {
    if let Some(attempt) = AttemptKey::from_wire(order.attempt.as_ref()).and_then(|key| shared.roster.get(key)) {
        attempt.set_timeout((order.timeout_ms > 0).then(|| Duration::from_millis(order.timeout_ms)));
    }
}

fn acknowledged(shared: &Shared, ack: &Ack) {
    let Some(attempt) = AttemptKey::from_wire(ack.attempt.as_ref()).and_then(|key| shared.roster.get(key)) else {
        return;
    };

    attempt.log.acknowledge(ack.received, ack.durable);
    if ack.started {
        attempt.acknowledge_start();
    }

    if (ack.ended && attempt.has_result()) || attempt.can_be_forgotten() {
        forget(shared, attempt.key);
    } else {
        shared.roster.mark_ready(&attempt);
    }
}

fn lease_extended(shared: &Shared, grants: &LeaseExtended) {
    *shared.last_leader_reply.lock() = Instant::now();
    crate::failpoint!("agent::before-extend");
    shared.leases.answered(grants);
    for key in grants.refused.iter().filter_map(|wire| AttemptKey::from_wire(Some(wire))) {
        shared.roster.decline_waiting(key, "its lease was refused");
    }
}

fn upload_outputs(shared: &Shared, order: &UploadOutputs) {
    if let Some(attempt) = AttemptKey::from_wire(order.attempt.as_ref()).and_then(|key| shared.roster.get(key))
        && let Some(result) = attempt.take_result()
    {
        let executor = Arc::clone(&shared.executor);
        let span = attempt.key.span();
        shared.tasks.spawn(async move { executor.upload_outputs(attempt, result).await }.instrument(span));
    }
}

fn log_wanted(shared: &Shared, wanted: &LogWanted) {
    if let Some(attempt) = AttemptKey::from_wire(wanted.attempt.as_ref()).and_then(|key| shared.roster.get(key)) {
        attempt.log.send_from(wanted.from_sequence);
        shared.roster.mark_ready(&attempt);
    }
}

/// Handles the message that the cluster no longer needs an attempt. If the attempt still runs, the lease keeper kills
/// it. Its remaining log lines are still delivered.
fn released(shared: &Shared, release: &Release) {
    let Some(key) = AttemptKey::from_wire(release.attempt.as_ref()) else { return };
    shared.leases.refuse(key);
    if shared.roster.decline_waiting(key, "released before it started") {
        return;
    }

    if let Some(attempt) = shared.roster.get(key) {
        tracing::info!(parent: &key.span(), reason = release.reason, "released");
        attempt.release();
        if attempt.can_be_forgotten() {
            forget(shared, key);
        }
    }
}

/// Periodic cleanup: closes idle slots, declines attempts whose lease expired while they waited for capacity, and
/// forgets released attempts that have nothing left to deliver.
pub fn sweep(shared: &Shared) {
    end_slots(shared, shared.executor.slots.remove_idle(SLOT_IDLE_TIMEOUT));
    let idle_timeout = if shared.roster.is_draining() { Duration::ZERO } else { warm::IDLE_TIMEOUT };
    end_slots(shared, shared.executor.warm.remove_idle(idle_timeout));

    for key in shared.roster.waiting() {
        if shared.leases.deadline(key).is_none() {
            shared.roster.decline_waiting(key, Decline::no_capacity());
        }
    }

    for attempt in shared.roster.all() {
        if attempt.can_be_forgotten() {
            forget(shared, attempt.key);
        }
    }
}

fn end_slots(shared: &Shared, unused: Vec<Arc<Slot>>) {
    if !unused.is_empty() {
        shared.tasks.spawn_blocking(move || unused.iter().for_each(|slot| slot.shut_down()));
    }
}

fn forget(shared: &Shared, key: AttemptKey) {
    crate::failpoint!("agent::before-forget");
    if let Some(attempt) = shared.roster.forget(key) {
        shared.leases.forget(key);
        shared.dir.journal().forget(key);
        if attempt.has_record() {
            let record = shared.dir.attempt_dirs(key).record;
            shared.tasks.spawn_blocking(move || discard(&record));
        }
    }
}

fn duration_or(ms: u64, default: Duration) -> Duration {
    if ms == 0 { default } else { Duration::from_millis(ms) }
}

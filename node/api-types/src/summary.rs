//! The summary of a job, which `job list`, `job get` and the dashboard show: why it waits or has failed, where and how
//! long it runs, what it requested and what it uses.
//!
//! ```text
//! core's Wait ── wait ──► v1::JobWait ─┐
//!                  host, clock, agent ─┴► Context ─┬ summarize ──► v1::JobSummary
//!                                        v1::Job ──┘
//! ```

use hodei_proto::v1::{self, JobState};
use hodei_scheduler::{misfit::Misfit, verdict::Shortage, waits::Wait};
use hodei_state::State;

pub use crate::amounts::{amount_text, size_text};
use crate::{
    amounts::tenths,
    convert::{checkpoints, explanation, limits, to_proto},
    internal::constraint_text,
    jobfile::Gpus,
    json,
    reason::{array_limit_text, blocker_text, full_reason_text},
};

/// What a summary needs besides the job itself. A caller leaves the fields that it does not know at their defaults.
#[derive(Clone, Debug, Default)]
pub struct Context {
    pub wait: Option<v1::JobWait>,
    pub host: String,
    pub now_ms: i64,
    pub live: Option<v1::LiveUsage>,
}

pub fn summarize(job: &v1::Job, Context { wait, host, now_ms, live }: Context) -> v1::JobSummary {
    let wait = wait.filter(|_| job.state() == JobState::Pending);
    let total = job.attempts.last().and_then(|attempt| attempt.usage);
    let is_skipped = job.reason.as_ref().is_some_and(|reason| reason.kind == "skipped");

    v1::JobSummary {
        state: state_label(json::state(job.state()), job.hold.is_some(), is_skipped).to_owned(),
        fits_nothing: wait.as_ref().is_some_and(|wait| wait.fits_nothing),
        reason: match wait {
            Some(wait) if job.redacted => blocker_text(&wait.blocker).to_owned(),
            Some(wait) if wait.blocker == "tasks_run" => array_limit(job).unwrap_or(wait.reason),
            Some(wait) => wait.reason,
            None => end_text(job),
        },
        host: match job.spec.as_ref().map_or(0, |spec| spec.machines) {
            machines @ 2.. if job.task.is_none() && job.started_at_ms > 0 => format!("{machines} machines"),
            _ if job.state() == JobState::Pending => String::new(),
            _ => host,
        },
        duration_ms: duration_ms(job, now_ms),
        checkpoint: checkpoint_text(job, now_ms).unwrap_or_default(),
        time_left_ms: (job.times_out_at_ms > 0).then(|| u64::try_from(job.times_out_at_ms - now_ms).unwrap_or(0)),
        requested: job.spec.as_ref().map_or_default(|spec| requested_text(spec, job.task.is_some())),
        used: live.as_ref().map(live_text).or_else(|| total.map(total_text)).unwrap_or_default(),
        live,
    }
}

/// The label of a job in this [state](json::state). The dashboard uses the same labels
/// (`node/dashboard/page/lib/status.js`).
pub fn state_label(state: &str, is_held: bool, is_skipped: bool) -> &str {
    match state {
        _ if is_skipped => "Skipped",
        _ if is_held => "Held",
        state => state,
    }
}

/// Describes the checkpoint from which the job would resume; `None` if the job has no checkpoint directory.
fn checkpoint_text(job: &v1::Job, now_ms: i64) -> Option<String> {
    let spec = job.spec.as_ref()?;
    let directories = json::text(&checkpoints::directories(spec.files.as_ref()?).join(" and "))?;
    let age_and_size = |checkpoint: &v1::Checkpoint| {
        let age_ms = u64::try_from(now_ms - checkpoint.saved_at_ms).unwrap_or(0);
        let size = match checkpoint.bundle.as_ref().map_or(0, |bundle| bundle.unpacked) {
            bytes if bytes < (1 << 10) => format!("{bytes} B"),
            bytes if bytes < (1 << 20) => format!("{} KiB", bytes >> 10),
            bytes => size_text(bytes.div_ceil(1 << 20)),
        };
        format!("{} ago ({size})", duration_text(age_ms))
    };

    let status = match job.checkpoints.iter().find(|checkpoint| !checkpoint.lost) {
        Some(checkpoint) => format!("saved {}", age_and_size(checkpoint)),
        None if spec.array.is_some() => "one for each task".to_owned(),
        None if job.checkpoints.is_empty() && job.attempt > 1 => {
            format!("not saved; see the log of attempt {}", job.attempt - 1)
        }
        None if job.checkpoints.is_empty() => "not saved".to_owned(),
        None => "lost".to_owned(),
    };
    let unconfirmed = job.unconfirmed_checkpoint.as_ref().filter(|checkpoint| !checkpoint.lost);
    let unconfirmed = unconfirmed.map(|checkpoint| format!("; an unconfirmed one from {}", age_and_size(checkpoint)));

    let has_resumed = job.attempt > 1 || !job.retry_of.is_empty();
    let previous =
        job.checkpoints.get(1).filter(|previous| !previous.lost && has_resumed && job.state() == JobState::Failed);
    let hint = previous.map_or_default(|previous| {
        format!("; if it is broken, `job retry --resume previous` takes the one from {}", age_and_size(previous))
    });
    Some(format!("{directories}, {status}{hint}{}", unconfirmed.unwrap_or_default()))
}

fn array_limit(job: &v1::Job) -> Option<String> {
    let max_parallel = job.spec.as_ref()?.array.as_ref()?.max_parallel;
    array_limit_text(max_parallel, job.array.as_ref()?.open)
}

fn end_text(job: &v1::Job) -> String {
    let Some(reason) = &job.reason else { return String::new() };
    if reason.kind == "exited" && job.state() == JobState::Succeeded && reason.message.is_empty() {
        return String::new();
    }

    // Archives and nodes of older releases have the user's name only in the request to cancel.
    let by_name = job.cancel.as_ref().map_or(&reason.by_name, |cancel| &cancel.by_name).clone();
    full_reason_text(&v1::Reason { by_name, ..reason.clone() })
}

fn duration_ms(job: &v1::Job, now_ms: i64) -> Option<u64> {
    // A requeued job still has the start time of its previous attempt.
    if job.started_at_ms == 0 || matches!(job.state(), JobState::Pending | JobState::Scheduled) {
        return None;
    }

    let end_ms = if job.finished_at_ms > 0 { job.finished_at_ms } else { now_ms };
    Some(u64::try_from(end_ms - job.started_at_ms).unwrap_or(0))
}

fn requested_text(spec: &v1::JobSpec, is_task: bool) -> String {
    let resources = spec.resources.clone().unwrap_or_default();
    let v1::Resources { cpu_millis, memory_mb, storage_mb, .. } = resources;
    let (gpu, fraction) = match Gpus::of(&resources) {
        Gpus::Whole(count) => (count, None),
        Gpus::Fraction(fraction) => (0, Some(format!("{fraction} GPUs"))),
    };

    let amounts =
        [("cpu_millis", cpu_millis), ("memory_mb", memory_mb), ("storage_mb", storage_mb), ("gpu", gpu.into())];
    let amounts = amounts.into_iter().filter(|(_, amount)| *amount > 0).map(|(what, amount)| amount_text(what, amount));
    let parts: Vec<_> =
        spec.exclusive.then(|| "a whole worker".to_owned()).into_iter().chain(amounts).chain(fraction).collect();

    match spec.machines {
        machines @ 2.. if !is_task && parts.is_empty() => format!("{machines} machines"),
        machines @ 2.. if !is_task => format!("{machines} x ({})", parts.join(", ")),
        _ => parts.join(", "),
    }
}

fn total_text(usage: v1::AttemptUsage) -> String {
    format!("{} CPU, {} peak", duration_text(usage.cpu_ms), size_text(usage.peak_memory_kib.div_ceil(1_024)))
}

fn live_text(live: &v1::LiveUsage) -> String {
    let [memory, peak] = [live.memory_kib, live.peak_memory_kib].map(|kib| size_text(kib.div_ceil(1_024)));
    let cpu_and_memory = format!("{} cores, {memory} (peak {peak})", tenths(live.cpu_millis, 1_000));

    let mut parts = vec![cpu_and_memory];
    parts.extend(live.gpus.iter().filter_map(gpu_text));
    if !live.gpu_error.is_empty() {
        parts.push(format!("GPU unknown ({})", live.gpu_error));
    }
    parts.join(", ")
}

fn gpu_text(gpu: &v1::GpuUsage) -> Option<String> {
    let busy = gpu.utilization_percent.map(|percent| format!(" {percent}% busy"));
    let memory = gpu.memory_mb.zip(gpu.total_memory_mb);
    let memory = memory.map(|(used, total)| format!(" with {} of {}", size_text(used.into()), size_text(total.into())));
    (busy.is_some() || memory.is_some())
        .then(|| format!("GPU{}{}", busy.unwrap_or_default(), memory.unwrap_or_default()))
}

/// Describes why a pending job waits.
pub fn describe_wait(state: &State, wait: &Wait) -> v1::JobWait {
    let blocker = explanation::blocker(wait.blocker);
    let reason = match (&wait.misfit, &wait.limit) {
        (Some(misfit), _) => format!("fits no worker: {}", misfit_text(misfit)),
        (None, Some(limit)) => limits::blocking_limit_text(state, limit),
        (None, None) => blocker_text(blocker).to_owned(),
    };
    let fits_nothing =
        wait.misfit.is_some() || wait.limit.as_ref().is_some_and(hodei_state::limit::BlockingLimit::never_fits);
    v1::JobWait { blocker: blocker.to_owned(), reason, fits_nothing }
}

/// The warning for the submitter of a job that fits no worker or pool.
pub fn misfit_warning(misfit: &Misfit) -> String {
    format!("the job fits no worker or pool: {}. It waits for a worker that fits", misfit_text(misfit))
}

fn misfit_text(misfit: &Misfit) -> String {
    match misfit {
        Misfit::TooSmall(shortages) if shortages.is_empty() => "none has all the requested resources".to_owned(),
        Misfit::TooSmall(shortages) => shortages.iter().map(shortage_text).collect::<Vec<_>>().join("; "),
        Misfit::TooFewWorkers { needed, available } => {
            format!("it needs {needed} machines, and only {available} could run it")
        }
        Misfit::EndTooSoon => "the workers drain or shut down before its timeout would expire".to_owned(),
        Misfit::Restricted => "the suitable workers are restricted; `job explain` shows how".to_owned(),
        Misfit::NoServices => "its services need a pool on Kubernetes, or on Docker without host networking".to_owned(),
        Misfit::ServiceForbidden { image } => format!("the pool's --allow-image excludes {image}, a service's image"),
        Misfit::NoneSuits(Some(constraint)) => {
            format!("it needs {}", constraint_text(&to_proto::constraint(constraint)))
        }
        Misfit::NoneSuits(None) => "none is large enough and meets its constraints".to_owned(),
    }
}

fn shortage_text(&Shortage { resource, needed, available }: &Shortage) -> String {
    let [needed_text, available_text] = [needed, available].map(|amount| amount_text(resource, amount));
    match resource {
        // Rounding can hide the difference: a machine with 16 GiB offers slightly less than 16 GiB.
        "memory_mb" if needed_text == available_text => {
            format!("it needs {needed} MiB of memory, and the largest has {available} MiB")
        }
        "memory_mb" => format!("it needs {needed_text} of memory, and the largest has {available_text}"),
        _ if available == 0 => format!("it needs {needed_text}, and they have none"),
        _ => format!("it needs {needed_text}, and the largest has {available_text}"),
    }
}

/// A duration with at most two units, as the dashboard writes it (`node/dashboard/page/lib/format.js`).
pub fn duration_text(ms: u64) -> String {
    let seconds = ms / 1_000;
    let minutes = seconds / 60;
    let hours = minutes / 60;
    match seconds {
        0 => format!("{ms}ms"),
        1..10 => format!("{seconds}.{}s", ms % 1_000 / 100),
        10..60 => format!("{seconds}s"),
        _ if minutes < 60 => format!("{minutes}m {:02}s", seconds % 60),
        _ if hours < 48 => format!("{hours}h {:02}m", minutes % 60),
        _ => format!("{}d {:02}h", hours / 24, hours % 24),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn job(state: JobState) -> v1::Job {
        let resources = v1::Resources { cpu_millis: 2_500, memory_mb: 10_240, gpu: 1, ..Default::default() };
        let spec = v1::JobSpec { resources: Some(resources), ..Default::default() };
        v1::Job { state: state.into(), started_at_ms: 1_000, spec: Some(spec), ..Default::default() }
    }

    #[test]
    fn a_running_job_shows_its_usage_beside_its_request() {
        let gpu = v1::GpuUsage { utilization_percent: Some(87), memory_mb: Some(512), total_memory_mb: Some(81_920) };
        let gpus = vec![gpu, v1::GpuUsage::default()];
        let live = v1::LiveUsage {
            cpu_millis: 1_960,
            memory_kib: 1_536 << 10,
            peak_memory_kib: 2 << 20,
            gpus,
            ..Default::default()
        };
        let context = Context { host: "gpu-1".into(), now_ms: 66_000, live: Some(live), wait: None };
        let summary = summarize(&job(JobState::Running), context);
        assert_eq!(summary.requested, "2.5 cores, 10 GiB, 1 GPU");
        assert_eq!(summary.used, "2.0 cores, 1.5 GiB (peak 2 GiB), GPU 87% busy with 512 MiB of 80 GiB");
        assert_eq!(summary.duration_ms.map(duration_text).as_deref(), Some("1m 05s"));
        assert_eq!(summary.host, "gpu-1");
    }

    #[test]
    fn the_reason_of_a_private_job_names_none_of_its_constraints() {
        let wait =
            v1::JobWait { blocker: "none_suits".into(), reason: "it needs label.x=y".into(), fits_nothing: true };
        let context = Context { wait: Some(wait), host: "of-its-last-attempt".into(), ..Context::default() };
        let cpu_and_memory = summarize(&job(JobState::Pending), context.clone());
        assert_eq!(cpu_and_memory.reason, "it needs label.x=y");
        assert!(cpu_and_memory.host.is_empty() && cpu_and_memory.duration_ms.is_none(), "it does not run");
        let foreign = summarize(&v1::Job { redacted: true, ..job(JobState::Pending) }, context);
        assert_eq!(foreign.reason, "no worker meets its constraints");
    }

    #[test]
    fn amounts_that_round_alike_are_given_exactly() {
        let text = |needed, there| shortage_text(&Shortage { resource: "memory_mb", needed, available: there });
        assert_eq!(text(65_536, 16_000), "it needs 64 GiB of memory, and the largest has 15.6 GiB");
        assert_eq!(text(16_384, 16_380), "it needs 16384 MiB of memory, and the largest has 16380 MiB");
    }
}

//! Measures the resource usage of running attempts, for their peaks, their [histories](super::history) and requests.
//!
//! The kernel keeps only the peak memory of single processes, so the agent samples their sum. The watchdog does not,
//! because reading another process's memory map may block.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use hodei_proto::v1::LiveUsage;
use nix::time::{ClockId, clock_gettime};
use tokio::time::sleep;

use super::{
    attempt::{Attempt, Phase},
    history::recorder::ProcessSample,
    roster::Roster,
};
use crate::host::{blocking_queue::blocking, gpu_usage, job_processes::JobProcesses};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(500);
const MAX_SAMPLE_INTERVAL: Duration = Duration::from_secs(30);
/// The sampler sleeps this many times as long as the CPU time that its last pass took, which bounds its overhead.
const INTERVAL_PER_CPU_TIME: u32 = 30;
/// The period over which CPU usage is measured. The kernel counts in steps of 10 ms.
const CPU_WINDOW: Duration = Duration::from_millis(300);
/// Each sample of the GPUs starts `nvidia-smi`.
const GPU_SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Samples the GPUs of the attempts that have some.
pub async fn sample_gpus(roster: &Roster) -> ! {
    loop {
        sleep(GPU_SAMPLE_INTERVAL).await;
        let mut attempts = roster.running();
        attempts.retain(|attempt| attempt.phase() == Phase::Running && !attempt.gpus().is_empty());

        let ids: Vec<_> = attempts.iter().flat_map(|attempt| attempt.gpus()).cloned().collect();
        let mut readings = gpu_usage::read(&ids).await.into_iter();
        for attempt in attempts {
            let own: Vec<_> = readings.by_ref().take(attempt.gpus().len()).collect();
            // A mean over only some of the GPUs would mislead.
            let gpus: Vec<_> = own.into_iter().collect::<Result<_, _>>().unwrap_or_default();
            if attempt.phase() == Phase::Running {
                attempt.record_history(|recorder, elapsed_ms| recorder.record_gpus(elapsed_ms, &gpus));
            }
        }
    }
}

/// Samples the CPU time and the memory of all running attempts.
pub async fn sample_processes(roster: &Roster) -> ! {
    let mut interval = SAMPLE_INTERVAL;
    loop {
        sleep(interval).await;
        let attempts = roster.running();
        let cost = if attempts.is_empty() { Duration::ZERO } else { blocking(move || sample_all(&attempts)).await };
        interval = (cost * INTERVAL_PER_CPU_TIME).clamp(SAMPLE_INTERVAL, MAX_SAMPLE_INTERVAL);
    }
}

/// Samples all attempts, and returns the CPU time spent. Wall-clock time would overstate the cost when jobs keep all
/// cores busy.
fn sample_all(attempts: &[Arc<Attempt>]) -> Duration {
    let cpu_time = || clock_gettime(ClockId::CLOCK_THREAD_CPUTIME_ID).map_or_default(Duration::from);
    let before = cpu_time();
    for attempt in attempts {
        sample(attempt);
    }
    cpu_time().saturating_sub(before)
}

fn sample(attempt: &Attempt) {
    let Some(processes) = processes_of(attempt) else { return };
    let memory_kib = processes.memory_kib();
    if processes.has_multiple() {
        attempt.record_memory(memory_kib);
    }

    // Processes without memory have exited.
    if memory_kib > 0 {
        let sample =
            ProcessSample { cpu_ms: processes.cpu_ms, memory_kib, kernel_peak_kib: processes.largest_peak_kib() };
        attempt.record_history(|recorder, elapsed_ms| recorder.record_processes(elapsed_ms, sample));
    }
}

fn processes_of(attempt: &Attempt) -> Option<JobProcesses> {
    attempt.pid().filter(|_| attempt.phase() == Phase::Running).map(JobProcesses::of)
}

/// Measures an attempt's current usage; `None` if it is not running.
pub async fn measure(attempt: Arc<Attempt>) -> Option<LiveUsage> {
    let ids = attempt.gpus().to_vec();
    let (usage, gpus) = tokio::join!(blocking(move || measure_processes(&attempt)), gpu_usage::read(&ids));

    let mut usage = usage?;
    for gpu in gpus {
        match gpu {
            Ok(gpu) => usage.gpus.push(gpu),
            Err(error) => usage.gpu_error = error,
        }
    }
    Some(usage)
}

fn measure_processes(attempt: &Attempt) -> Option<LiveUsage> {
    let started_at = Instant::now();
    let before = processes_of(attempt)?;
    std::thread::sleep(CPU_WINDOW);
    let window_ms = u64::try_from(started_at.elapsed().as_millis()).ok()?;
    let processes = processes_of(attempt)?;

    let memory_kib = processes.memory_kib();
    attempt.record_memory(memory_kib);
    Some(LiveUsage {
        cpu_millis: processes.cpu_ms.saturating_sub(before.cpu_ms) * 1_000 / window_ms,
        memory_kib,
        peak_memory_kib: attempt.peak_memory_kib().max(processes.largest_peak_kib()),
        ..LiveUsage::default()
    })
}

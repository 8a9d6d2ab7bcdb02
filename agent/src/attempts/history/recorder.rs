//! Collects the samples of an attempt in a bounded number of steps. Pure: the caller passes the time.
//!
//! A sample stands for the whole time since the previous one. When the steps run out, each two neighbours become one:
//!
//! ```text
//! memory, step 1 s    100  900  200  200        cores    1  3  2  2
//! memory, step 2 s    900       200             cores    2     2
//! ```

use std::ops::Range;

use hodei_proto::{
    history::{FIRST_STEP_MS, MAX_GPU_ID_BYTES, MAX_GPUS, MAX_STEPS, UNMEASURED, phases},
    v1::{GpuPhase, GpuUsage, UsageHistory},
};

/// One reading of an attempt's processes.
#[derive(Clone, Copy, Debug)]
pub struct ProcessSample {
    /// The total CPU time so far.
    pub cpu_ms: u64,
    pub memory_kib: u64,
    /// The highest peak that the kernel has recorded for a single process.
    pub kernel_peak_kib: u64,
}

#[derive(Debug)]
pub struct Recorder {
    step_ms: u64,
    steps: Vec<Step>,
    /// The time since the start of the process that the steps cover.
    duration_ms: u64,
    /// The time up to which the processes, and the GPUs, were sampled.
    processes_until_ms: u64,
    gpus_until_ms: u64,
    previous: Option<ProcessSample>,
    gpu_total_memory_mb: Option<u32>,
}

#[derive(Clone, Debug, Default)]
struct Step {
    cpu_millis: Mean,
    memory_mb: Option<u64>,
    /// The utilization of each GPU. Empty if no reading falls into the step.
    gpu_percents: Vec<Mean>,
    gpu_memory_mb: Option<u64>,
    has_checkpoint: bool,
}

/// A mean in which each value counts for as long as it has held.
#[derive(Clone, Copy, Debug, Default)]
struct Mean {
    weighted_sum: u64,
    weight_ms: u64,
}

impl Recorder {
    /// A recorder that begins `elapsed_ms` after the start of the process. The time before stays unmeasured.
    pub fn new(elapsed_ms: u64) -> Self {
        Self {
            step_ms: FIRST_STEP_MS,
            steps: Vec::new(),
            duration_ms: 0,
            processes_until_ms: elapsed_ms,
            gpus_until_ms: elapsed_ms,
            previous: None,
            gpu_total_memory_mb: None,
        }
    }

    pub fn duration_ms(&self) -> u64 {
        self.duration_ms
    }

    pub fn record_processes(&mut self, elapsed_ms: u64, sample: ProcessSample) {
        let period = self.processes_until_ms..elapsed_ms;
        if period.is_empty() {
            return;
        }
        self.processes_until_ms = elapsed_ms;

        // The first sample is only a baseline for the counters, because a warm process has served earlier attempts.
        let previous = self.previous.replace(sample);
        let used_ms = previous.map(|previous| sample.cpu_ms.saturating_sub(previous.cpu_ms));
        let cpu_millis = used_ms.map(|used_ms| used_ms * 1_000 / (period.end - period.start));

        // If the kernel's peak has risen, it was reached since the previous sample.
        let has_new_peak = previous.is_some_and(|previous| sample.kernel_peak_kib > previous.kernel_peak_kib);
        let peak_kib = if has_new_peak { sample.memory_kib.max(sample.kernel_peak_kib) } else { sample.memory_kib };

        self.update(period, |step, overlap_ms| {
            step.cpu_millis.add(cpu_millis, overlap_ms);
            step.memory_mb = step.memory_mb.max(Some(peak_kib.div_ceil(1_024)));
        });
    }

    /// Records a reading of all of the attempt's GPUs. An empty reading leaves its period unmeasured.
    pub fn record_gpus(&mut self, elapsed_ms: u64, gpus: &[GpuUsage]) {
        let period = self.gpus_until_ms..elapsed_ms;
        self.gpus_until_ms = self.gpus_until_ms.max(elapsed_ms);
        if period.is_empty() || gpus.is_empty() {
            return;
        }

        let sum = |value: fn(&GpuUsage) -> Option<u32>| gpus.iter().map(|gpu| value(gpu).map(u64::from)).sum();
        let memory_mb: Option<u64> = sum(|gpu| gpu.memory_mb);
        let total_memory_mb = sum(|gpu| gpu.total_memory_mb).and_then(|total| u32::try_from(total).ok());
        self.gpu_total_memory_mb = total_memory_mb.or(self.gpu_total_memory_mb);

        self.update(period, |step, overlap_ms| {
            step.gpu_percents.resize(gpus.len(), Mean::default());
            for (mean, gpu) in step.gpu_percents.iter_mut().zip(gpus) {
                mean.add(gpu.utilization_percent.map(|percent| percent.min(100).into()), overlap_ms);
            }
            step.gpu_memory_mb = step.gpu_memory_mb.max(memory_mb);
        });
    }

    /// Marks the newest step. The last checkpoint of an attempt is stored after its processes have exited.
    pub fn record_checkpoint(&mut self) {
        if let Some(step) = self.steps.last_mut() {
            step.has_checkpoint = true;
            // A longer history replaces the stored one.
            self.extend_to(self.duration_ms + 1);
        }
    }

    /// Records the end of the processes. `fatal_peak_kib` is their peak memory if they have died of it. No other peak
    /// that the samples have missed is recorded, because its time is unknown.
    pub fn finish(&mut self, elapsed_ms: u64, fatal_peak_kib: Option<u64>) {
        let sampled_peak_mb = self.steps.iter().filter_map(|step| step.memory_mb).max();
        let final_peak_mb = fatal_peak_kib.map(|kib| kib.div_ceil(1_024)).filter(|mb| Some(*mb) > sampled_peak_mb);

        let period = self.processes_until_ms..elapsed_ms.max(self.processes_until_ms + 1);
        self.processes_until_ms = period.end;
        self.update(period, |step, _| step.memory_mb = step.memory_mb.max(final_peak_mb));
    }

    /// The history so far, of an attempt with these GPUs.
    pub fn history(&self, gpus: &[String]) -> UsageHistory {
        let series = |value: fn(&Step) -> Option<u64>| -> Vec<i32> {
            let encode = |value: u64| i32::try_from(value).unwrap_or(i32::MAX);
            self.steps.iter().map(|step| value(step).map_or(UNMEASURED, encode)).collect()
        };
        let gpus: Vec<_> = gpus.iter().take_while(|id| id.len() <= MAX_GPU_ID_BYTES).take(MAX_GPUS).cloned().collect();
        let gpu_series = |value| if gpus.is_empty() { Vec::new() } else { series(value) };

        UsageHistory {
            duration_ms: self.duration_ms,
            step_ms: self.step_ms,
            cpu_millis: series(|step| step.cpu_millis.value()),
            memory_mb: series(|step| step.memory_mb),
            gpu_percent: gpu_series(Step::gpu_percent),
            gpu_memory_mb: gpu_series(|step| step.gpu_memory_mb),
            gpu_total_memory_mb: self.gpu_total_memory_mb,
            checkpoint_steps: (0..).zip(&self.steps).filter(|(_, step)| step.has_checkpoint).map(|(n, _)| n).collect(),
            gpu_phases: self.gpu_phases(gpus.len()),
            gpus,
            ..UsageHistory::default()
        }
    }

    fn gpu_phases(&self, gpu_count: usize) -> Vec<GpuPhase> {
        let mut measured = Vec::new();
        for (number, step) in (0..).zip(&self.steps) {
            let from_ms = number * self.step_ms;
            let to_ms = self.duration_ms.min(from_ms + self.step_ms);
            for (gpu, mean) in (0..).zip(&step.gpu_percents) {
                let percent = mean.value().and_then(|percent| u32::try_from(percent).ok());
                measured.extend(percent.map(|percent| GpuPhase { gpu, from_ms, to_ms, percent }));
            }
        }
        phases::simplify(&measured, gpu_count)
    }

    /// Calls `change` with each step that a period overlaps, and with the length of the overlap.
    fn update(&mut self, period: Range<u64>, mut change: impl FnMut(&mut Step, u64)) {
        self.extend_to(period.end);

        let step_ms = self.step_ms;
        for number in period.start / step_ms..period.end.div_ceil(step_ms) {
            let overlap_ms = period.end.min((number + 1) * step_ms) - period.start.max(number * step_ms);
            change(&mut self.steps[number as usize], overlap_ms);
        }
    }

    fn extend_to(&mut self, elapsed_ms: u64) {
        self.duration_ms = self.duration_ms.max(elapsed_ms);
        while self.duration_ms.div_ceil(self.step_ms) > MAX_STEPS as u64 {
            self.steps = self.steps.chunks(2).map(|pair| pair.iter().fold(Step::default(), Step::merge)).collect();
            self.step_ms *= 2;
        }
        self.steps.resize(self.duration_ms.div_ceil(self.step_ms) as usize, Step::default());
    }
}

impl Step {
    /// The mean over all GPUs. A mean over only some of them would mislead.
    fn gpu_percent(&self) -> Option<u64> {
        let total: Option<u64> = self.gpu_percents.iter().map(|mean| mean.value()).sum();
        total?.checked_div(self.gpu_percents.len() as u64)
    }

    fn merge(self, other: &Self) -> Self {
        let mut gpu_percents = self.gpu_percents;
        gpu_percents.resize(gpu_percents.len().max(other.gpu_percents.len()), Mean::default());
        for (own, other) in gpu_percents.iter_mut().zip(&other.gpu_percents) {
            *own = own.merge(*other);
        }

        Self {
            cpu_millis: self.cpu_millis.merge(other.cpu_millis),
            memory_mb: self.memory_mb.max(other.memory_mb),
            gpu_percents,
            gpu_memory_mb: self.gpu_memory_mb.max(other.gpu_memory_mb),
            has_checkpoint: self.has_checkpoint || other.has_checkpoint,
        }
    }
}

impl Mean {
    fn add(&mut self, value: Option<u64>, weight_ms: u64) {
        if let Some(value) = value {
            *self = self.merge(Self { weighted_sum: value.saturating_mul(weight_ms), weight_ms });
        }
    }

    fn merge(self, other: Self) -> Self {
        let weighted_sum = self.weighted_sum.saturating_add(other.weighted_sum);
        Self { weighted_sum, weight_ms: self.weight_ms + other.weight_ms }
    }

    fn value(self) -> Option<u64> {
        self.weighted_sum.saturating_add(self.weight_ms / 2).checked_div(self.weight_ms)
    }
}

#[cfg(test)]
mod tests {
    use hodei_proto::history::{mean, peak};
    use prost::Message as _;

    use super::*;

    fn sample(cpu_ms: u64, memory_mb: u64) -> ProcessSample {
        ProcessSample { cpu_ms, memory_kib: memory_mb << 10, kernel_peak_kib: 0 }
    }

    fn gpu(percent: u32, memory_mb: u32) -> GpuUsage {
        GpuUsage { utilization_percent: Some(percent), memory_mb: Some(memory_mb), total_memory_mb: Some(1_000) }
    }

    #[test]
    fn a_month_keeps_the_mean_of_the_cores_and_one_spike_of_memory() {
        let mut recorder = Recorder::new(0);
        for second in (30..=30 * 86_400).step_by(30) {
            let memory_mb = if second == 90 { 9_000 } else { 100 };
            recorder.record_processes(second * 1_000, sample(second * 2_500, memory_mb));
        }

        let history = recorder.history(&[]);
        assert_eq!(history.check(), Ok(()));
        assert_eq!(history.step_ms, 8_192_000);
        assert_eq!(mean(&history.cpu_millis), Some(2_500));
        assert_eq!(history.memory_mb[0], 9_000);
        assert_eq!(peak(&history.memory_mb[1..]), Some(100));
    }

    #[test]
    fn the_largest_history_has_less_than_15_kib() {
        let mut recorder = Recorder::new(0);
        let gpus = vec!["x".repeat(MAX_GPU_ID_BYTES); MAX_GPUS + 1];
        for second in 1..=MAX_STEPS as u64 {
            let elapsed_ms = (second * 1_000) << 12;
            let percent = if second % 171 < 85 { 100 } else { 0 };
            recorder.record_processes(elapsed_ms, sample(second << 50, 1 << 40));
            recorder.record_gpus(elapsed_ms - 1, &[gpu(percent, u32::MAX); MAX_GPUS]);
            recorder.steps.last_mut().unwrap().has_checkpoint = true;
        }

        let history = recorder.history(&gpus);
        assert_eq!(history.check(), Ok(()));
        assert_eq!(history.memory_mb.len(), MAX_STEPS);
        assert!(history.gpu_phases.len() >= 2 * MAX_GPUS);
        assert!(history.encoded_len() < 15 << 10, "{}", history.encoded_len());
    }

    #[test]
    fn peaks_between_samples_and_before_a_kill_are_kept() {
        let mut recorder = Recorder::new(0);
        let with_kernel_peak = |mb: u64| ProcessSample { kernel_peak_kib: mb << 10, ..sample(0, 10) };
        // The first peak is that of an earlier attempt in the same warm process.
        recorder.record_processes(1_000, with_kernel_peak(50));
        recorder.record_processes(2_000, with_kernel_peak(70));
        recorder.record_processes(3_000, with_kernel_peak(70));
        recorder.finish(3_400, Some(512 << 10));

        assert_eq!(recorder.history(&[]).memory_mb, [10, 70, 10, 512]);
    }

    #[test]
    fn time_before_an_adoption_and_failed_readings_of_gpus_are_not_measured() {
        let mut recorder = Recorder::new(1_000);
        recorder.record_gpus(2_000, &[gpu(100, 300), gpu(50, 200)]);
        recorder.record_gpus(3_000, &[]);
        recorder.record_gpus(4_000, &[gpu(0, 1), GpuUsage { utilization_percent: None, ..gpu(0, 1) }]);
        recorder.record_processes(4_000, sample(0, 10));

        let history = recorder.history(&["0".to_owned(), "1".to_owned()]);
        assert_eq!(history.gpu_percent, [UNMEASURED, 75, UNMEASURED, UNMEASURED]);
        assert_eq!(history.gpu_memory_mb, [UNMEASURED, 500, UNMEASURED, 2]);
        assert_eq!(history.gpu_total_memory_mb, Some(2_000));
        assert_eq!(history.memory_mb, [UNMEASURED, 10, 10, 10]);
        assert!(history.lacks_beginning());

        let percents: Vec<_> = history.gpu_phases.iter().map(|phase| (phase.gpu, phase.percent)).collect();
        assert_eq!(percents, [(0, 50), (1, 50)]);
    }
}

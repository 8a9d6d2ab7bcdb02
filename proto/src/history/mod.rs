//! The rules of a [`UsageHistory`] that agents and nodes share: its bounds, and how two parts of one are joined.

pub mod phases;

use crate::v1::{GpuPhase, UsageHistory};

/// The value of a step that was not measured.
pub const UNMEASURED: i32 = -1;
/// The maximum length of a series. With four series, this keeps a history below 16 KiB.
pub const MAX_STEPS: usize = 512;
/// The step of a new history. It doubles whenever the series would exceed [`MAX_STEPS`].
pub const FIRST_STEP_MS: u64 = 1_000;
pub const MAX_GPUS: usize = 32;
/// Enough for the UUID of a GPU or of a MIG device.
pub const MAX_GPU_ID_BYTES: usize = 48;

impl UsageHistory {
    /// Checks the bounds. The error has the name of the invalid field, and what was expected.
    pub fn check(&self) -> Result<(), (&'static str, &'static str)> {
        if !self.step_ms.is_multiple_of(FIRST_STEP_MS) || !(self.step_ms / FIRST_STEP_MS).is_power_of_two() {
            return Err(("step_ms", "1,000 times a power of two"));
        }

        let steps = self.memory_mb.len();
        if steps > MAX_STEPS || steps as u64 != self.duration_ms.div_ceil(self.step_ms) {
            return Err(("memory_mb", "a value for each step of the duration, and at most 512"));
        }
        if self.cpu_millis.len() != steps {
            return Err(("cpu_millis", "as many values as `memory_mb`"));
        }

        let gpu_steps = if self.gpus.is_empty() { 0 } else { steps };
        if self.gpu_percent.len() != gpu_steps || self.gpu_memory_mb.len() != gpu_steps {
            return Err(("gpu_percent", "a value for each step if there are GPUs, and otherwise none"));
        }
        if self.gpus.len() > MAX_GPUS || self.gpus.iter().any(|id| id.len() > MAX_GPU_ID_BYTES) {
            return Err(("gpus", "at most 32 ids of at most 48 bytes"));
        }

        let is_valid = |phase: &GpuPhase| {
            let is_within = phase.from_ms < phase.to_ms && phase.to_ms <= self.duration_ms;
            is_within && (phase.gpu as usize) < self.gpus.len() && phase.percent <= 100
        };
        if self.gpu_phases.len() > phases::MAX_PHASES || !self.gpu_phases.iter().all(is_valid) {
            return Err(("gpu_phases", "at most 96 phases of its GPUs, within its duration"));
        }

        let is_ascending = self.checkpoint_steps.is_sorted_by(|a, b| a < b);
        if !is_ascending || self.checkpoint_steps.last().is_some_and(|last| *last as usize >= steps) {
            return Err(("checkpoint_steps", "ascending steps of the history"));
        }
        Ok(())
    }

    /// Whether the first step is not measured. An agent process that has adopted an attempt lacks its beginning.
    pub fn lacks_beginning(&self) -> bool {
        self.memory_mb.first().is_none_or(|first| *first == UNMEASURED)
    }

    /// Fills the steps that are not measured from an earlier history of the same attempt. Both must pass
    /// [`Self::check`].
    pub fn fill_from(&mut self, earlier: &Self) {
        // A history's step only grows, so each step of `self` covers whole steps of `earlier`.
        let Ok(factor @ 1..) = usize::try_from(self.step_ms / earlier.step_ms) else { return };

        fill(&mut self.cpu_millis, &earlier.cpu_millis, factor, mean);
        fill(&mut self.memory_mb, &earlier.memory_mb, factor, peak);
        fill(&mut self.gpu_percent, &earlier.gpu_percent, factor, mean);
        fill(&mut self.gpu_memory_mb, &earlier.gpu_memory_mb, factor, peak);
        self.gpu_total_memory_mb = self.gpu_total_memory_mb.or(earlier.gpu_total_memory_mb);
        self.fill_gpu_phases_from(earlier);

        let steps = self.memory_mb.len();
        let earlier_steps = earlier.checkpoint_steps.iter().map(|step| *step as usize / factor);
        let earlier_steps = earlier_steps.filter(|step| *step < steps).filter_map(|step| u32::try_from(step).ok());
        self.checkpoint_steps.extend(earlier_steps);
        self.checkpoint_steps.sort_unstable();
        self.checkpoint_steps.dedup();
    }

    fn fill_gpu_phases_from(&mut self, earlier: &Self) {
        let own_start_ms = self.gpu_phases.iter().map(|phase| phase.from_ms).min().unwrap_or(self.duration_ms);
        let before = earlier.gpu_phases.iter().filter(|phase| phase.from_ms < own_start_ms);
        self.gpu_phases.extend(before.map(|phase| GpuPhase { to_ms: phase.to_ms.min(own_start_ms), ..*phase }));
        self.gpu_phases = phases::simplify(&self.gpu_phases, self.gpus.len());
    }
}

fn fill(series: &mut [i32], earlier: &[i32], factor: usize, combine: fn(&[i32]) -> Option<u32>) {
    for (value, earlier_values) in series.iter_mut().zip(earlier.chunks(factor)) {
        if *value == UNMEASURED {
            *value = combine(earlier_values).map_or(UNMEASURED, u32::cast_signed);
        }
    }
}

/// A value of a series; `None` if its step was not measured.
pub fn measured(value: i32) -> Option<u32> {
    u32::try_from(value).ok()
}

/// The mean of the measured values.
pub fn mean(series: &[i32]) -> Option<u32> {
    let values = || series.iter().copied().filter_map(measured).map(u64::from);
    let count = values().count() as u64;
    let rounded = (values().sum::<u64>() + count / 2).checked_div(count)?;
    u32::try_from(rounded).ok()
}

/// The largest measured value.
pub fn peak(series: &[i32]) -> Option<u32> {
    series.iter().copied().filter_map(measured).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn history(step_ms: u64, values: &[i32], checkpoint_steps: &[u32]) -> UsageHistory {
        UsageHistory {
            duration_ms: step_ms * values.len() as u64,
            step_ms,
            cpu_millis: values.to_vec(),
            memory_mb: values.to_vec(),
            checkpoint_steps: checkpoint_steps.to_vec(),
            ..UsageHistory::default()
        }
    }

    #[test]
    fn an_earlier_history_fills_the_beginning_and_leaves_the_gap_of_a_restart() {
        let earlier = history(1_000, &[10, 30, 5], &[1, 2]);
        let mut later = history(2_000, &[UNMEASURED, UNMEASURED, UNMEASURED, 7], &[3]);
        assert!(later.lacks_beginning());

        later.fill_from(&earlier);

        assert_eq!(later.cpu_millis, [20, 5, UNMEASURED, 7]);
        assert_eq!(later.memory_mb, [30, 5, UNMEASURED, 7]);
        assert_eq!(later.checkpoint_steps, [0, 1, 3]);
        assert_eq!(later.check(), Ok(()));
    }

    #[test]
    fn an_invalid_history_names_its_field() {
        let valid = history(1_000, &[1, 2], &[1]);
        let invalid_field = |history: UsageHistory| history.check().unwrap_err().0;

        assert_eq!(invalid_field(UsageHistory { step_ms: 0, ..valid.clone() }), "step_ms");
        assert_eq!(invalid_field(UsageHistory { step_ms: 3_000, ..valid.clone() }), "step_ms");
        assert_eq!(invalid_field(UsageHistory { duration_ms: 2_001, ..valid.clone() }), "memory_mb");
        assert_eq!(invalid_field(history(1_000, &[1; MAX_STEPS + 1], &[])), "memory_mb");
        assert_eq!(invalid_field(UsageHistory { cpu_millis: vec![], ..valid.clone() }), "cpu_millis");
        assert_eq!(invalid_field(UsageHistory { gpus: vec!["0".to_owned()], ..valid.clone() }), "gpu_percent");
        let gpu_phases = vec![GpuPhase { gpu: 0, from_ms: 0, to_ms: 1_000, percent: 5 }];
        assert_eq!(invalid_field(UsageHistory { gpu_phases, ..valid.clone() }), "gpu_phases");
        assert_eq!(invalid_field(UsageHistory { checkpoint_steps: vec![2], ..valid }), "checkpoint_steps");
    }
}

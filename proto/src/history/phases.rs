//! Reduces the utilization of each GPU to a few phases, in which it is either idle or in use:
//!
//! ```text
//! samples   90 95  0 90 85  0  0  1  0  0
//! phases    ├──── 72 ────┤ ├───── 0 ─────┤
//! ```

use crate::v1::GpuPhase;

/// A GPU whose mean utilization is below this counts as idle.
pub const IDLE_PERCENT: u32 = 10;
/// The GPUs of an attempt share this bound equally.
pub const MAX_PHASES: usize = 96;
const MAX_PHASES_PER_GPU: usize = 16;
/// A shorter phase becomes part of a neighbour, and a shorter gap between two phases is ignored.
const MIN_PHASE_MS: u64 = 30_000;

/// A phase with its exact mean, so that repeated merging adds no rounding errors.
#[derive(Clone, Copy)]
struct Stretch {
    from_ms: u64,
    to_ms: u64,
    measured_ms: u128,
    /// The sum of each utilization times its duration.
    work: u128,
}

/// Merges the phases of an attempt with `gpu_count` GPUs until they fit [`MAX_PHASES`]. No phase may be empty.
pub fn simplify(phases: &[GpuPhase], gpu_count: usize) -> Vec<GpuPhase> {
    let max_count = (MAX_PHASES / gpu_count.max(1)).min(MAX_PHASES_PER_GPU);

    let mut simplified = Vec::new();
    for gpu in (0..).take(gpu_count) {
        let mut stretches: Vec<_> = phases.iter().filter(|phase| phase.gpu == gpu).map(Stretch::of).collect();
        stretches.sort_by_key(|stretch| stretch.from_ms);
        reduce(&mut stretches, max_count);
        simplified.extend(stretches.iter().map(|stretch| stretch.phase(gpu)));
    }
    simplified
}

fn reduce(stretches: &mut Vec<Stretch>, max_count: usize) {
    join_alike(stretches);
    while let Some((first, shorter_ms)) = pair_with_shortest(stretches) {
        if shorter_ms >= MIN_PHASE_MS && stretches.len() <= max_count {
            return;
        }
        let second = stretches.remove(first + 1);
        stretches[first].absorb(&second);
        join_alike(stretches);
    }

    // Only gaps separate the stretches now. The oldest ones become unmeasured time.
    stretches.drain(..stretches.len().saturating_sub(max_count));
}

/// Merges neighbours that are both idle, or both in use.
fn join_alike(stretches: &mut Vec<Stretch>) {
    stretches.dedup_by(|later, earlier| {
        let is_alike = earlier.touches(later) && earlier.is_idle() == later.is_idle();
        if is_alike {
            earlier.absorb(later);
        }
        is_alike
    });
}

/// Of all neighbours without a gap, finds the pair with the shortest stretch. Returns the index of the pair's first
/// stretch, and the length of its shorter one.
fn pair_with_shortest(stretches: &[Stretch]) -> Option<(usize, u64)> {
    let pairs = stretches.windows(2).enumerate().filter(|(_, pair)| pair[0].touches(&pair[1]));
    let lengths = pairs.map(|(index, pair)| (index, pair[0].length_ms(), pair[1].length_ms()));
    let (index, first_ms, second_ms) = lengths.min_by_key(|&(_, a, b)| (a.min(b), a.max(b)))?;
    Some((index, first_ms.min(second_ms)))
}

impl Stretch {
    fn of(phase: &GpuPhase) -> Self {
        let measured_ms = u128::from(phase.to_ms - phase.from_ms);
        Self { from_ms: phase.from_ms, to_ms: phase.to_ms, measured_ms, work: measured_ms * u128::from(phase.percent) }
    }

    fn phase(&self, gpu: u32) -> GpuPhase {
        GpuPhase { gpu, from_ms: self.from_ms, to_ms: self.to_ms, percent: self.percent() }
    }

    fn length_ms(&self) -> u64 {
        self.to_ms - self.from_ms
    }

    fn percent(&self) -> u32 {
        u32::try_from((self.work + self.measured_ms / 2) / self.measured_ms).unwrap_or(u32::MAX)
    }

    fn is_idle(&self) -> bool {
        self.percent() < IDLE_PERCENT
    }

    fn touches(&self, later: &Self) -> bool {
        later.from_ms.saturating_sub(self.to_ms) < MIN_PHASE_MS
    }

    fn absorb(&mut self, later: &Self) {
        self.to_ms = self.to_ms.max(later.to_ms);
        self.measured_ms += later.measured_ms;
        self.work += later.work;
    }
}

/// The mean utilization of one GPU; `None` if it has no phase.
pub fn mean_percent(phases: &[GpuPhase], gpu: u32) -> Option<u32> {
    let mut stretches = phases.iter().filter(|phase| phase.gpu == gpu && phase.from_ms < phase.to_ms).map(Stretch::of);
    let mut whole = stretches.next()?;
    stretches.for_each(|stretch| whole.absorb(&stretch));
    Some(whole.percent())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One sample for each ten seconds. A negative one was not measured.
    fn samples(gpu: u32, percents: impl IntoIterator<Item = i32>) -> Vec<GpuPhase> {
        let phase = |(n, percent): (u64, i32)| {
            Some(GpuPhase { gpu, from_ms: n * 10_000, to_ms: (n + 1) * 10_000, percent: percent.try_into().ok()? })
        };
        (0..).zip(percents).filter_map(phase).collect()
    }

    fn outline(phases: &[GpuPhase]) -> Vec<(u32, u64, u64, u32)> {
        phases.iter().map(|phase| (phase.gpu, phase.from_ms / 1_000, phase.to_ms / 1_000, phase.percent)).collect()
    }

    #[test]
    fn a_hang_and_an_unused_gpu_get_phases_of_their_own_but_a_short_pause_does_not() {
        let hanging = samples(0, [90, 95, 0, 90, 85, 0, 0, 1, 0, 0]);
        let unused = samples(1, [0; 10]);

        let phases = simplify(&[hanging, unused].concat(), 2);

        assert_eq!(outline(&phases), [(0, 0, 50, 72), (0, 50, 100, 0), (1, 0, 100, 0)]);
        assert_eq!((mean_percent(&phases, 0), mean_percent(&phases, 2)), (Some(36), None));
    }

    #[test]
    fn unmeasured_time_stays_a_gap() {
        let phases = simplify(&samples(0, [80, -1, 80, -1, -1, -1, 80]), 1);

        assert_eq!(outline(&phases), [(0, 0, 30, 80), (0, 60, 70, 80)]);
    }

    #[test]
    fn a_long_idle_phase_survives_among_many_short_ones() {
        let alternating = (0..400).map(|n| if n / 4 % 2 == 0 { 100 } else { 0 });

        let phases = simplify(&samples(0, alternating.chain([0; 112])), 1);

        assert!(phases.len() <= MAX_PHASES_PER_GPU, "{phases:?}");
        assert_eq!(outline(&phases).last(), Some(&(0, 3_960, 5_120, 0)));
        assert_eq!(mean_percent(&phases, 0), Some(39));
    }
}

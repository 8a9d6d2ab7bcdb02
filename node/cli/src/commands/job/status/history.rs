//! Draws the usage history of a job's newest attempt for `job get`, one line for each resource:
//!
//! ```text
//! cores      ▁▃▇▇▇▇▇▇▇▇▁▁▁▇▇▇  mean 3.1, peak 3.9 of 4
//! memory     ▁▁▂▂▃▃▄▄▅▅▆▆▇▇██  peak 2 GiB of 2 GiB
//! ```

use hodei_api_types::amounts::size_text;
use hodei_proto::{
    history::{mean, peak, phases::mean_percent},
    v1::{GetJobHistoryRequest, Job, Resources, UsageHistory},
};

use crate::{client::Client, commands::job::selector, output};

const BARS: [char; 8] = ['▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];
const MAX_BARS: usize = 32;
/// Fewer steps show nothing that the current usage does not.
const MIN_STEPS: usize = 5;
const NAME_WIDTH: usize = 11;

/// The lines for a job; `None` if its newest attempt has no history, or the node cannot give one.
pub async fn lines(client: &Client, job: &Job) -> Option<String> {
    if job.attempt == 0 || job.redacted {
        return None;
    }

    let mut response = client.read(&GetJobHistoryRequest { job: selector(&job.id) }).await.ok()?;
    let history = response.attempts.pop().filter(|history| history.attempt == job.attempt)?;
    let requested = job.spec.as_ref().and_then(|spec| spec.resources.clone()).unwrap_or_default();
    (history.memory_mb.len() >= MIN_STEPS).then(|| draw(&history, &requested))
}

fn draw(history: &UsageHistory, requested: &Resources) -> String {
    let cores = |millis: u64| format!("{}", (millis as f64 / 100.0).round() / 10.0);
    let percent = |percent: u64| format!("{percent} %");
    let gpu_memory_mb = history.gpu_total_memory_mb.unwrap_or(0).into();

    let lines = [
        ("cores", line(&history.cpu_millis, Aggregate::Mean, requested.cpu_millis, &cores)),
        ("memory", line(&history.memory_mb, Aggregate::Peak, requested.memory_mb, &size_text)),
        ("GPU use", line(&history.gpu_percent, Aggregate::Mean, 100, &percent)),
        ("each GPU", mean_of_each_gpu(history)),
        ("GPU memory", line(&history.gpu_memory_mb, Aggregate::Peak, gpu_memory_mb, &size_text)),
    ];
    output::fields(NAME_WIDTH, lines.map(|(name, line)| (name, line.unwrap_or_default())))
}

/// Such as `0: 96 %, 1: 0 %`; `None` unless the attempt has several GPUs.
fn mean_of_each_gpu(history: &UsageHistory) -> Option<String> {
    let describe = |(gpu, id)| Some(format!("{id}: {} %", mean_percent(&history.gpu_phases, gpu)?));
    let means: Vec<_> = (0..).zip(&history.gpus).filter_map(describe).collect();
    (history.gpus.len() > 1).then(|| means.join(", "))
}

/// How several steps become one bar.
#[derive(Clone, Copy, PartialEq)]
enum Aggregate {
    Mean,
    Peak,
}

/// The bars of a series, and its figures. A full bar is `limit`, or the peak if that is higher. An unmeasured step is a
/// dot. `None` if no step was measured.
fn line(series: &[i32], aggregate: Aggregate, limit: u64, text: &dyn Fn(u64) -> String) -> Option<String> {
    let highest = u64::from(peak(series)?);
    let top = highest.max(limit).max(1);
    let bar = |steps: &[i32]| {
        let value = if aggregate == Aggregate::Mean { mean(steps) } else { peak(steps) };
        value.map_or('·', |value| BARS[((u64::from(value) * 7 + top / 2) / top) as usize])
    };
    let bars: String = series.chunks(series.len().div_ceil(MAX_BARS)).map(bar).collect();

    let mean_text =
        mean(series).filter(|_| aggregate == Aggregate::Mean).map(|mean| format!("mean {}, ", text(mean.into())));
    let limit_text = (limit > 0).then(|| format!(" of {}", text(limit)));
    Some(format!("{bars}  {}peak {}{}", mean_text.unwrap_or_default(), text(highest), limit_text.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use hodei_proto::{history::UNMEASURED, v1::GpuPhase};

    use super::*;

    #[test]
    fn each_measured_resource_is_drawn_against_its_request() {
        let history = UsageHistory {
            cpu_millis: vec![UNMEASURED, 0, 2_000, 4_000],
            memory_mb: vec![10, 256, 512, 768],
            ..UsageHistory::default()
        };
        let requested = Resources { cpu_millis: 4_000, ..Resources::default() };

        assert_eq!(draw(&history, &requested), "cores      ·▁▅█  mean 2, peak 4 of 4\nmemory     ▁▃▆█  peak 768 MiB");
    }

    #[test]
    fn an_unused_gpu_among_several_is_named() {
        let phase = |gpu, percent| GpuPhase { gpu, from_ms: 0, to_ms: 60_000, percent };
        let history = UsageHistory {
            gpus: vec!["2".to_owned(), "3".to_owned()],
            gpu_phases: vec![phase(0, 96), phase(1, 0)],
            ..UsageHistory::default()
        };

        assert_eq!(draw(&history, &Resources::default()), "each GPU   2: 96 %, 3: 0 %");
    }

    #[test]
    fn a_long_history_keeps_a_peak_in_its_few_bars() {
        let mut series = vec![0; 512];
        series[511] = 100;

        let drawn = line(&series, Aggregate::Peak, 0, &|value| value.to_string()).unwrap();

        assert_eq!(drawn, format!("{}█  peak 100", "▁".repeat(MAX_BARS - 1)));
    }
}

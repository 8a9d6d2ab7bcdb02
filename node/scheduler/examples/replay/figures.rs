//! What a schedule costs its users, as rows of a Markdown table.

#![allow(clippy::disallowed_types, reason = "means and ratios are fractions")]

use super::workload::Job;

pub const HEADER: &str = "\
|               |  mean wait | mean bounded slowdown | longest wait |
| ------------- | ---------: | --------------------: | -----------: |";

/// A shorter job counts as this long, or the shortest jobs would decide the mean slowdown.
const SLOWDOWN_BOUND_S: u64 = 10;
const HOUR_S: f64 = 3_600.0;

/// Waits are in seconds.
#[derive(Debug)]
pub struct Figures {
    pub mean_wait: f64,
    pub mean_slowdown: f64,
    pub longest_wait: f64,
}

impl Figures {
    pub fn new(jobs: &[Job], starts: &[u64]) -> Self {
        let waits = || jobs.iter().zip(starts).map(|(job, start)| (start - job.submit) as f64);
        let slowdown =
            |(job, wait): (&Job, f64)| (wait + job.run_time as f64) / job.run_time.max(SLOWDOWN_BOUND_S) as f64;
        let slowdowns = jobs.iter().zip(waits()).map(slowdown).map(|slowdown| slowdown.max(1.0));
        Self {
            mean_wait: waits().sum::<f64>() / jobs.len() as f64,
            mean_slowdown: slowdowns.sum::<f64>() / jobs.len() as f64,
            longest_wait: waits().fold(0.0, f64::max),
        }
    }

    pub fn row(&self, name: &str) -> String {
        let mean_wait = format!("{:.2} h", self.mean_wait / HOUR_S);
        let longest_wait = format!("{:.1} h", self.longest_wait / HOUR_S);
        row(name, &mean_wait, &format!("{:.1}", self.mean_slowdown), &longest_wait)
    }

    pub fn ratio_row(&self, name: &str, baseline: &Self) -> String {
        let ratio = |figure: fn(&Self) -> f64| match figure(baseline) {
            0.0 => "-".to_string(),
            divisor => format!("{:.2}", figure(self) / divisor),
        };
        row(name, &ratio(|it| it.mean_wait), &ratio(|it| it.mean_slowdown), &ratio(|it| it.longest_wait))
    }
}

fn row(name: &str, mean_wait: &str, mean_slowdown: &str, longest_wait: &str) -> String {
    format!("| {name:13} | {mean_wait:>10} | {mean_slowdown:>21} | {longest_wait:>12} |")
}

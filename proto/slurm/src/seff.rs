//! `seff`: how much of its cores and memory a job has used, on all its machines together.

use crate::{
    CLUSTER,
    clock::duration,
    row::{Row, State},
};

/// Renders the report of one job or task. `now` is in Unix seconds.
pub fn render(row: &Row, now: i64) -> String {
    let mut lines = vec![format!("Job ID: {}", row.number)];
    if row.array.is_some() {
        lines.push(format!("Array Job ID: {}", row.id()));
    }
    lines.push(format!("Cluster: {CLUSTER}"));
    // Hodei records no group.
    lines.push(format!("User/Group: {}/", row.user));

    let exit = if row.state.has_ended() { format!(" (exit code {})", row.exit_code) } else { String::new() };
    lines.push(format!("State: {}{exit}", row.state.name()));
    if row.cpus == 1 {
        lines.push("Cores: 1".to_owned());
    } else {
        lines.push(format!("Nodes: {}", row.nodes));
        lines.push(format!("Cores per node: {}", row.cpus / row.nodes.max(1)));
    }

    match (row.total_cpu_ms(), row.total_peak_memory_kib()) {
        (Some(cpu_ms), Some(peak_kib)) => lines.extend(efficiency(row, row.elapsed(now), cpu_ms, peak_kib)),
        _ if row.state.has_ended() => lines.push("Efficiency not available: no usage was recorded.".to_owned()),
        _ => lines.push(format!("Efficiency not available for jobs in the {} state.", row.state.name())),
    }
    if row.state == State::Running {
        lines.push(format!("sstat -j {} shows its memory.", row.id()));
    }
    lines.join("\n") + "\n"
}

fn efficiency(row: &Row, elapsed_seconds: u64, cpu_ms: u64, peak_kib: u64) -> [String; 5] {
    let core_seconds = elapsed_seconds * row.cpus;
    let requested_kib = row.memory_mb.saturating_mul(1_024 * row.nodes);
    [
        format!("CPU Utilized: {}", duration(cpu_ms / 1_000)),
        format!(
            "CPU Efficiency: {} of {} core-walltime",
            percent(cpu_ms, core_seconds * 1_000),
            duration(core_seconds)
        ),
        format!("Job Wall-clock time: {}", duration(elapsed_seconds)),
        format!("Memory Utilized: {}", size(peak_kib)),
        format!("Memory Efficiency: {} of {}", percent(peak_kib, requested_kib), size(requested_kib)),
    ]
}

fn percent(part: u64, whole: u64) -> String {
    let share = if whole == 0 { 0.0 } else { part as f64 / whole as f64 };
    format!("{:.2}%", share * 100.0)
}

/// Like Slurm's `seff`, this writes binary units with decimal names.
fn size(kib: u64) -> String {
    let (unit, name) =
        [(1 << 30, "TB"), (1 << 20, "GB")].into_iter().find(|(unit, _)| kib >= *unit).unwrap_or((1 << 10, "MB"));
    format!("{:.2} {name}", kib as f64 / unit as f64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row::tests::examples;

    #[test]
    fn efficiency_covers_all_machines() {
        let row = Row {
            nodes: 2,
            cpus: 4,
            cpu_ms: Some(300_000),
            other_nodes_cpu_ms: 400_000,
            peak_memory_kib: Some(512 << 10),
            other_nodes_memory_kib: 1 << 20,
            ..examples().remove(1)
        };
        let expected = [
            "State: FAILED (exit code 3)",
            "Nodes: 2",
            "Cores per node: 2",
            "CPU Utilized: 00:11:40",
            "CPU Efficiency: 25.00% of 00:46:40 core-walltime",
            "Job Wall-clock time: 00:11:40",
            "Memory Utilized: 1.50 GB",
            "Memory Efficiency: 37.50% of 4.00 GB",
        ];
        assert_eq!(render(&row, 1_000).lines().skip(3).collect::<Vec<_>>(), expected);
    }

    #[test]
    fn a_job_without_recorded_usage_gets_no_figures() {
        for row in examples() {
            let report = render(&row, 1_000);
            assert!(report.contains("Efficiency not available") && !report.contains("Utilized"), "{report}");
        }
    }
}

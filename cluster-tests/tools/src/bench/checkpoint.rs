//! Saving a file as a checkpoint, beside returning the same file as an output.
//!
//! The job links the file into its directory and exits, so its time is that of packing and uploading. Each measurement
//! has a new cluster, because a cluster does not take a file twice, and because peak memory never falls.

use std::{fs, path::Path, thread, time::Duration};

use super::{
    files::{peak_mib, start, time, write_random},
    median, table,
};

const FLAGS: [&str; 2] = ["--checkpoint", "--output-file"];
/// The nodes are sorted by memory, because any two of them may get the file.
const PROCESSES: [&str; 5] = ["smallest node", "middle node", "largest node", "agent", "its largest helper"];
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);

struct Measurement {
    seconds: f64,
    /// The peak resident set of each of the [`PROCESSES`].
    peaks_mib: Vec<u64>,
}

/// Returns a table of medians.
///
/// # Panics
/// If a command fails.
pub async fn run(mib: u32, rounds: usize) -> String {
    let dir = tempfile::tempdir().expect("a directory can be created");
    let file = dir.path().join("model");
    write_random(&file, u64::from(mib) << 20);
    fs::File::open(&file).and_then(|file| file.sync_all()).expect("the file can be synced");

    let mut measurements = [Vec::new(), Vec::new()];
    for round in 0..rounds {
        for index in [round % 2, 1 - round % 2] {
            measurements[index].push(measure(FLAGS[index], &file).await);
        }
    }
    let medians = |get: &dyn Fn(&Measurement) -> f64| {
        measurements.each_ref().map(|rounds| median(&rounds.iter().map(get).collect::<Vec<_>>()))
    };

    let [checkpoint, output] = medians(&|measured| measured.seconds);
    let ratio = format!("{:.2} times", checkpoint / output);
    let mut rows = vec![vec!["seconds".to_owned(), format!("{checkpoint:.2}"), format!("{output:.2}"), ratio]];
    for (index, process) in PROCESSES.into_iter().enumerate() {
        let [checkpoint, output] = medians(&|measured| measured.peaks_mib[index] as f64);
        let difference = format!("{:+.0}", checkpoint - output);
        rows.push(vec![format!("peak MiB, {process}"), format!("{checkpoint:.0}"), format!("{output:.0}"), difference]);
    }
    table::render(&["", "checkpoint", "output", "compared"], &rows)
}

async fn measure(flag: &str, file: &Path) -> Measurement {
    let mut cluster = start().await;
    let agent = cluster.agents[0].process().pid().to_string();
    let script = format!("mkdir -p ckpt && ln '{}' ckpt/model", file.display());
    let submit = cluster.cli().command(&["job", "submit", "--name", "save", flag, "ckpt", "--", "sh", "-c", &script]);
    let wait = cluster.cli().command(&["job", "wait", "save"]);

    // A helper exits when it has packed, so its memory must be sampled.
    let job = thread::spawn(|| time(submit) + time(wait));
    let mut helper_mib = 0;
    while !job.is_finished() {
        helper_mib = helper_mib.max(largest_child_mib(&agent));
        tokio::time::sleep(SAMPLE_INTERVAL).await;
    }
    let seconds = job.join().expect("the job succeeds");

    let mut peaks_mib: Vec<_> = cluster.nodes.iter_mut().map(|node| peak_mib(node.process().pid())).collect();
    peaks_mib.sort_unstable();
    peaks_mib.extend([peak_mib(&agent), helper_mib]);

    // A job also succeeds if its checkpoint is not saved.
    if flag == "--checkpoint" {
        time(cluster.cli().command(&["job", "download", "save", flag]));
    }
    Measurement { seconds, peaks_mib }
}

fn largest_child_mib(pid: &str) -> u64 {
    let threads = fs::read_dir(format!("/proc/{pid}/task")).expect("the agent runs").flatten();
    let children: String = threads.filter_map(|task| fs::read_to_string(task.path().join("children")).ok()).collect();
    children.split_whitespace().map(peak_mib).max().unwrap_or(0)
}

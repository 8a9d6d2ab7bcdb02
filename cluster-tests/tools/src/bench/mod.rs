//! The bench: Hodei and etcd on one machine, in one run, with persistent clients.
//!
//! - [`submit`]: durable single writes per second of etcd, of Hodei by single calls, and of Hodei by streams. A client
//!   is one connection with one request in flight. All systems have three members and get the same number of clients,
//!   the same size of value and the same duration. Clients are spread evenly over the members; those with a stream
//!   connect to the leader. The systems take turns on fresh clusters for several rounds, in changing order, and only
//!   one runs at a time. The table shows medians over the rounds. etcd speaks plain HTTP/2, Hodei uses mutual TLS as
//!   always.
//! - [`started`]: the time from the submission of a job to the first instruction of its `main`, one job at a time on an
//!   idle cluster. Both times are from CLOCK_REALTIME of this machine, because the job is this program. The same
//!   process is also started directly, for comparison.
//! - [`noop`]: jobs that do nothing, through one agent with two slots, compared with the rate at which this machine can
//!   start processes at all, and with HyperQueue if it is installed.
//! - [`nomad`]: one job from its submission to its result, and short tasks per second, compared with Nomad.
//! - [`failover`]: the time from `kill -9` of the leader to the first answer to a later write.
//! - [`images`]: jobs in images compared with `docker run` on the same engine.
//! - [`http`]: the HTTP API compared with gRPC, a page of a long list, and logs as event streams.
//! - [`logs`]: lines per second compared with a pipe, and the delay of a line and of a key's echo.
//! - [`files`]: files in and out of jobs, compared with `rsync` and with tasks that print.
//! - [`checkpoint`]: time and memory to save a large checkpoint, compared with the same file as an output.
//! - [`squeue`]: Slurm's commands that list many jobs.
//! - [`backup`]: a backup of many jobs, submissions meanwhile, and the restore.
//! - [`fleet`]: thousands of real and simulated workers, a million running jobs, and the death of their leader.
//! - [`cpu`]: the processor time of servers and clients. Other load on the machine changes it far less than it changes
//!   rates.
//! - [`machine`]: the hardware, and how busy the machine was.

pub mod backup;
mod changes;
pub mod checkpoint;
pub mod cpu;
pub mod etcd;
pub mod failover;
pub mod files;
pub mod fleet;
pub mod http;
pub mod hyperqueue;
pub mod images;
pub mod load;
pub mod logs;
pub mod machine;
pub mod nomad;
pub mod noop;
pub mod squeue;
pub mod started;
pub mod submit;
pub mod table;

/// The median of some values; 0 if there are none.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    match (sorted.len(), sorted.len() / 2) {
        (0, _) => 0.0,
        (n, half) if n % 2 == 1 => sorted[half],
        (_, half) => f64::midpoint(sorted[half - 1], sorted[half]),
    }
}

#[cfg(test)]
mod tests {
    use super::median;

    #[test]
    fn the_median_is_the_middle_or_between_the_two_middles() {
        assert!((median(&[3.0, 1.0, 2.0]) - 2.0).abs() < f64::EPSILON);
        assert!((median(&[4.0, 1.0, 2.0, 3.0]) - 2.5).abs() < f64::EPSILON);
        assert!(median(&[]).abs() < f64::EPSILON);
    }
}

//! Turns the records of a log into jobs for a cluster of equal workers.

use std::{collections::BTreeMap, fmt};

use hodei_state::gang::MAX_MACHINES;

use super::swf::Record;

/// A worker has a slot for each core, and the core accepts no more slots.
const MAX_CORES: usize = 100_000;
const MAX_WORKERS: usize = 100_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Cluster {
    pub workers: usize,
    /// Of each worker.
    pub cores: usize,
}

impl Cluster {
    /// What the options leave open follows from the log's number of processors, rounded up so that every job fits.
    pub fn new(workers: Option<usize>, cores: Option<usize>, processors: Option<usize>) -> Result<Self, String> {
        let divided_by = |divisor: usize| {
            let quotient = processors.map(|all| all.div_ceil(divisor));
            quotient.ok_or("the log has no MaxProcs header; pass both --workers and --cores")
        };
        let workers = workers.map_or_else(|| divided_by(cores.unwrap_or(MAX_CORES)), Ok)?;
        let cores = cores.map_or_else(|| divided_by(workers), Ok)?;
        if workers > MAX_WORKERS {
            return Err(format!("--workers: expected at most {MAX_WORKERS}, found {workers}"));
        }
        if cores > MAX_CORES {
            return Err(format!("--cores: expected at most {MAX_CORES}, found {cores}"));
        }
        Ok(Self { workers, cores })
    }
}

/// Times are in seconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Job {
    pub submit: u64,
    /// At least 1, and at most `limit`.
    pub run_time: u64,
    pub limit: u64,
    /// More than 1 for a gang.
    pub machines: usize,
    /// On each machine.
    pub cores: usize,
    pub user: u32,
}

/// Why a record is not replayed as it stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Remark {
    NoSubmitTime,
    NoRunTime,
    NoProcessors,
    WiderThanCluster,
    WiderThanGang,
    NoRequestedTime,
    Overran,
}

/// Its `Display` says what is replayed, and what was skipped or changed.
#[derive(Debug)]
pub struct Workload {
    /// In the order of submission. Each fits the empty cluster.
    pub jobs: Vec<Job>,
    cluster: Cluster,
    remarks: BTreeMap<Remark, usize>,
}

impl Workload {
    pub fn new(records: &[Record], cluster: Cluster) -> Self {
        let mut workload = Self { jobs: Vec::new(), cluster, remarks: BTreeMap::new() };
        for record in records {
            let remark = match job(record, cluster) {
                Ok(job) => {
                    workload.jobs.push(job);
                    change(record)
                }
                Err(skipped) => Some(skipped),
            };
            if let Some(remark) = remark {
                *workload.remarks.entry(remark).or_default() += 1;
            }
        }
        workload
    }
}

fn job(record: &Record, cluster: Cluster) -> Result<Job, Remark> {
    let submit = record.submit.ok_or(Remark::NoSubmitTime)?;
    let run_time = record.run_time.ok_or(Remark::NoRunTime)?;
    let processors = record.processors.ok_or(Remark::NoProcessors)? as usize;
    let machines = processors.div_ceil(cluster.cores);
    if machines > cluster.workers {
        return Err(Remark::WiderThanCluster);
    }
    if machines > MAX_MACHINES as usize {
        return Err(Remark::WiderThanGang);
    }
    let limit = record.requested_time.unwrap_or(run_time);
    Ok(Job {
        submit: submit.into(),
        run_time: run_time.min(limit).into(),
        limit: limit.into(),
        machines,
        cores: processors.min(cluster.cores),
        user: record.user.unwrap_or_default(),
    })
}

fn change(record: &Record) -> Option<Remark> {
    match record.requested_time {
        None => Some(Remark::NoRequestedTime),
        limit => (record.run_time > limit).then_some(Remark::Overran),
    }
}

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let workers = counted(self.cluster.workers, "worker");
        writeln!(f, "{} on {workers} with {}", counted(self.jobs.len(), "job"), counted(self.cluster.cores, "core"))?;
        for (remark, count) in &self.remarks {
            let jobs = counted(*count, "job");
            match remark {
                Remark::NoSubmitTime => writeln!(f, "skipped {jobs} without a submit time"),
                Remark::NoRunTime => writeln!(f, "skipped {jobs} without a run time"),
                Remark::NoProcessors => writeln!(f, "skipped {jobs} without processors"),
                Remark::WiderThanCluster => writeln!(f, "skipped {jobs} wider than the cluster"),
                Remark::WiderThanGang => {
                    writeln!(f, "skipped {jobs} wider than a gang's {MAX_MACHINES} workers; raise --cores to keep them")
                }
                Remark::NoRequestedTime => {
                    writeln!(f, "used the run time as the limit of {jobs} without a requested time")
                }
                Remark::Overran => writeln!(f, "cut the run time of {jobs} to the requested time"),
            }?;
        }
        Ok(())
    }
}

fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

//! A job with a usage history that is replaced, and a job that is removed from its worker's past.

use hodei_state::{
    command::{Command, SaveHistory},
    extensions::Extensions,
    files::{BundleInfo, StoredBundle},
    history::{GpuPhase, HistorySummary},
    ids::{AttemptRef, Caller, JobId},
    job::{LogEnd, Reason},
    score::Choice,
};

use crate::samples::{History, NEXT, NODE, level_3::submit};

pub const KEPT: JobId = JobId(0x8f0);
pub const REMOVED: JobId = JobId(0x8f1);

pub(super) fn add(history: &mut History) {
    let removed = run(history, REMOVED);
    history.push(Caller::Agent(NEXT.worker), save(removed, 1));

    let kept = run(history, KEPT);
    history.push(Caller::Agent(NEXT.worker), save(kept, 2));
    history.push(Caller::Agent(NEXT.worker), save(kept, 3));

    history.push(NODE, Command::RemoveJobs { jobs: vec![REMOVED] });
}

fn run(history: &mut History, job: JobId) -> AttemptRef {
    submit(history, job.0, None, Extensions::default());
    let assign = Command::Assign { job, attempt: 1, on: NEXT, heartbeat: 1, choice: Choice::default() };
    let attempt = AttemptRef { job, attempt: 1, fence: history.push(NODE, assign) };

    let reason = Reason::Exited { code: 0 };
    history.push(NODE, Command::JobResult { attempt, by: NEXT, reason, log: LogEnd::default(), part: None });
    attempt
}

/// The history of so many minutes, in the bundle with the digest `0x90 + minutes`.
pub fn save(attempt: AttemptRef, minutes: u8) -> Command {
    let info = BundleInfo { digest: [0x90 + minutes; 32], size: 700, unpacked: 600, files: 1 };
    let gpus = vec!["2".to_owned(), "3".to_owned()];
    let gpu_phases = vec![GpuPhase { gpu: 1, from_seconds: 5, to_seconds: 60, percent: 87 }];
    Command::SaveHistory(Box::new(SaveHistory {
        attempt,
        worker: NEXT.worker,
        bundle: StoredBundle { info, holders: vec![1, 2] },
        summary: HistorySummary { duration_ms: u64::from(minutes) * 60_000, gpus, gpu_phases },
        extensions: Extensions::default(),
    }))
}

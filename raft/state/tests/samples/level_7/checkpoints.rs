//! A job that saves two checkpoints and leaves the outputs of a failed attempt, and two retries of it.

use hodei_state::{
    checkpoint::{CheckpointOptions, Resume},
    command::{Command, JobFinished, SaveCheckpoint, StartJob, Submission, SubmitJob},
    extensions::Extensions,
    files::{BundleInfo, JobFiles, Output},
    ids::{AttemptRef, Caller, JobId},
    job::{LogEnd, Reason},
    score::Choice,
    spec::{Body, JobSpec, Retry},
};

use crate::samples::{ADMIN, History, NEXT, NODE};

pub(super) fn add(history: &mut History) {
    let job = JobId(0x7c0);
    history.push(ADMIN, submission(job).into_command());
    let fence =
        history.push(NODE, Command::Assign { job, attempt: 1, on: NEXT, heartbeat: 1, choice: Choice::default() });
    let attempt = AttemptRef { job, attempt: 1, fence };

    for (sequence, digest) in [(1, [1; 32]), (2, [2; 32])] {
        let info = BundleInfo { digest, size: 900, unpacked: 3 << 20, files: 2 };
        history.push(NODE, Command::AddBundle { info, holders: vec![1], extensions: Extensions::default() });
        let save = SaveCheckpoint {
            attempt,
            worker: NEXT.worker,
            sequence,
            digest: Some(digest),
            error: Some("a file is open".to_string()),
            extensions: Extensions::default(),
        };
        history.push(Caller::Agent(NEXT.worker), Command::SaveCheckpoint(Box::new(save)));
    }

    let finished = JobFinished {
        attempt,
        by: NEXT,
        reason: Reason::Exited { code: 1 },
        log: LogEnd::default(),
        part: None,
        values: [].into(),
        extensions: Extensions::default().with(JobFinished::OUTPUTS, &[1; 32]),
    };
    history.push(NODE, Command::JobFinished(Box::new(finished)));
    history.push(ADMIN, Command::CancelJob { job, reason: String::new() });

    let start = StartJob {
        job,
        request: JobId(0x7c1),
        rerun_if_ended: true,
        spec: None,
        constraints: Vec::new(),
        extensions: Extensions::default().with(StartJob::RESUME, &Resume::Previous),
    };
    history.push(ADMIN, Command::StartJob(Box::new(start)));
    let retry = Submission { resume_from: Some((job, Resume::None)), ..submission(JobId(0x7c2)) };
    history.push(ADMIN, retry.into_command());
}

fn submission(job: JobId) -> Submission {
    let retry = Retry { failure: 1, ..Retry::default() };
    let spec = JobSpec { lost_after_ms: 120_000, retry, body: Body::Inline(vec![1]), ..JobSpec::default() };
    let outputs = vec![Output { path: "model".to_string(), optional: true }];
    Submission {
        job: SubmitJob { job, digest: [7; 32], idempotency_key: None, spec },
        files: Some(JobFiles { outputs, ..JobFiles::default() }),
        checkpoint: Some(CheckpointOptions {
            directory: "ckpt".to_string(),
            interval_ms: 60_000,
            extensions: Extensions::default(),
        }),
        ..Submission::default()
    }
}

//! A job with two checkpoint directories that falls back from a checkpoint on probation, and a retry of it.

use hodei_state::{
    checkpoint::{CheckpointOptions, Doubt, Resume},
    command::{Command, SaveCheckpoint, StartJob, Submission, SubmitJob},
    extensions::Extensions,
    files::BundleInfo,
    ids::{AttemptRef, Caller, JobId},
    job::{LogEnd, Reason},
    notification::NotifyOn,
    score::Choice,
    spec::{Body, JobSpec, Retry},
};

use crate::samples::{ADMIN, History, NEXT, NODE};

const JOB: JobId = JobId(0x8e0);

pub(in crate::samples) fn submit(history: &mut History) {
    let retry = Retry { failure: 1, ..Retry::default() };
    let spec = JobSpec { lost_after_ms: 120_000, retry, body: Body::Inline(vec![1]), ..JobSpec::default() };
    let submission = Submission {
        job: SubmitJob { job: JOB, digest: [8; 32], idempotency_key: None, spec },
        checkpoint: Some(CheckpointOptions::new("ckpt".to_string(), &["logs".to_string()], 60_000)),
        notify: Some(NotifyOn::Failure),
        ..Submission::default()
    };
    history.push(ADMIN, submission.into_command());
}

pub(super) fn add(history: &mut History) {
    submit(history);

    let first = assign(history, 1);
    let doubt = |doubt| Extensions::default().with(SaveCheckpoint::DOUBT, &doubt);
    save(history, first, 1, Extensions::default());
    save(history, first, 2, doubt(Doubt::OnProbation));
    save(history, first, 3, doubt(Doubt::OnProbation));
    save(history, first, 4, doubt(Doubt::Unconfirmed).with(SaveCheckpoint::FAILING, &()));
    fail(history, first);

    let second = assign(history, 2);
    fail(history, second);
    history.push(ADMIN, Command::CancelJob { job: JOB, reason: String::new() });

    let start = StartJob {
        job: JOB,
        request: JobId(0x8e1),
        rerun_if_ended: true,
        spec: None,
        constraints: Vec::new(),
        extensions: Extensions::default().with(StartJob::RESUME, &Resume::Unconfirmed),
    };
    history.push(ADMIN, Command::StartJob(Box::new(start)));
}

pub(in crate::samples) fn assign(history: &mut History, attempt: u32) -> AttemptRef {
    let assign = Command::Assign { job: JOB, attempt, on: NEXT, heartbeat: 1, choice: Choice::default() };
    AttemptRef { job: JOB, attempt, fence: history.push(NODE, assign) }
}

pub(in crate::samples) fn save(
    history: &mut History,
    attempt: AttemptRef,
    number: u8,
    extensions: Extensions<SaveCheckpoint>,
) {
    let digest = [0x80 + number; 32];
    let info = BundleInfo { digest, size: 900, unpacked: 1_000, files: 2 };
    history.push(NODE, Command::AddBundle { info, holders: vec![1], extensions: Extensions::default() });

    let error = Some("the disk is full".to_string());
    let save = SaveCheckpoint {
        attempt,
        worker: NEXT.worker,
        sequence: number.into(),
        digest: Some(digest),
        error,
        extensions,
    };
    history.push(Caller::Agent(NEXT.worker), Command::SaveCheckpoint(Box::new(save)));
}

fn fail(history: &mut History, attempt: AttemptRef) {
    let reason = Reason::Exited { code: 1 };
    history.push(NODE, Command::JobResult { attempt, by: NEXT, reason, log: LogEnd::default(), part: None });
}

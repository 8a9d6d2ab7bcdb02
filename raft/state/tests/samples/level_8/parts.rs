//! A bundle of two parts, a part that is released, and a stray one of a running attempt.

use hodei_state::{
    command::{Command, PartsCommand, SubmitJob},
    extensions::Extensions,
    files::BundleInfo,
    ids::{JobId, UserId},
    score::Choice,
    spec::{Body, JobSpec},
};

use crate::samples::{ADMIN, History, NEXT, NODE};

const JOB: JobId = JobId(0x9d0);
const OWNER: UserId = UserId(9);

pub(super) fn add(history: &mut History) {
    let spec = JobSpec { lost_after_ms: 120_000, body: Body::Inline(vec![1]), ..JobSpec::default() };
    let submit = SubmitJob { job: JOB, digest: [9; 32], idempotency_key: None, spec };
    history.push(ADMIN, Command::SubmitJob(Box::new(submit)));
    history.push(NODE, Command::Assign { job: JOB, attempt: 1, on: NEXT, heartbeat: 1, choice: Choice::default() });

    let mut push = |command| history.push(NODE, Command::Parts(Box::new(command)));
    let extensions = Extensions::default;
    for (number, attempt) in [(0xd1, None), (0xd2, None), (0xd3, None), (0xd4, Some((JOB, 1)))] {
        let digest = [number; 32];
        push(PartsCommand::Store {
            digest,
            size: 70,
            holders: vec![1],
            owner: OWNER,
            attempt,
            extensions: extensions(),
        });
    }

    let info = BundleInfo { digest: [0xd0; 32], size: 140, unpacked: 9 << 20, files: 1 };
    let parts = vec![[0xd1; 32], [0xd2; 32]];
    push(PartsCommand::Join { info, parts, owner: OWNER, uploader: Some(OWNER), extensions: extensions() });
    push(PartsCommand::Release { parts: vec![[0xd3; 32]], extensions: extensions() });
}

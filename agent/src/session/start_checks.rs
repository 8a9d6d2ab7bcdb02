//! Checks whether this machine could start a job that another worker has declined. Heartbeats carry the answers.

use std::{sync::Arc, time::Duration};

use hodei_proto::v1::{CheckStart, RunJob, StartChecked};
use parking_lot::Mutex;
use tokio::{sync::Semaphore, task::spawn_blocking};

use super::Shared;
use crate::{
    attempts::{
        executor::{plan::Job, secrets::Secrets},
        roster::HeartbeatTrigger,
    },
    store::intent::ResourceRequest,
};

/// Limits concurrent checks, because each can hang on a file system. Excess requests are dropped; the leader retries.
const MAX_RUNNING: usize = 32;
const MAX_ANSWERS: usize = 256;

pub struct StartChecks {
    running: Arc<Semaphore>,
    answers: Mutex<Vec<StartChecked>>,
}

impl Default for StartChecks {
    fn default() -> Self {
        Self { running: Arc::new(Semaphore::new(MAX_RUNNING)), answers: Mutex::default() }
    }
}

impl StartChecks {
    pub(super) fn take_answers(&self) -> Vec<StartChecked> {
        std::mem::take(&mut self.answers.lock())
    }
}

pub(super) fn check(shared: &Arc<Shared>, CheckStart { key, round, job }: CheckStart) {
    let Some(RunJob { spec: Some(spec), owner, secrets, missing_secret, cannot_start, .. }) = job else { return };
    let requested = ResourceRequest::of(spec.resources.as_ref());
    let secrets = Secrets::new(secrets, missing_secret);
    let job = Job {
        spec,
        requested,
        owner,
        secrets,
        cannot_start,
        lost_after: Duration::ZERO,
        resume_from: Vec::new(),
        saves_changes: false,
        was_excused: false,
        is_fallback: false,
        keeps_unconfirmed: false,
        always_uploads: false,
    };

    let Ok(permit) = Arc::clone(&shared.start_checks.running).try_acquire_owned() else { return };
    let shared = Arc::clone(shared);
    drop(spawn_blocking(move || {
        let can_start = shared.executor.can_start(job);
        drop(permit);

        let mut answers = shared.start_checks.answers.lock();
        if answers.len() < MAX_ANSWERS {
            answers.push(StartChecked { key, round, can_start });
        }
        drop(answers);

        shared.roster.schedule_heartbeat(HeartbeatTrigger::Requested);
    }));
}

//! Random commands about jobs that have services, save checkpoints and histories, and notify their owners.

use hodei_state::{
    State,
    checkpoint::{CheckpointOptions, DEFAULT_INTERVAL_MS, Doubt, LeftBy, NO_FALLBACK_LEVEL, PROBATION_LEVEL},
    command::{Command, Envelope, SaveCheckpoint, SaveHistory, SaveServiceOutput, Submission},
    extensions::Extensions,
    files::{BundleInfo, StoredBundle},
    history::{HISTORY_LEVEL, HistorySummary},
    ids::{Caller, JobId},
    notification::{DeliveryResult, NotifyOn},
    service::{SERVICES_LEVEL, Service},
};

use super::{ADMIN, Dice};

impl Dice {
    pub fn long_job(&self, state: &State) -> Envelope {
        let node = Caller::Node(1);
        let job = JobId(1 + u128::from(self.a % 12));
        let (caller, command) = match self.kind % 13 {
            0 => (ADMIN, self.submit_long_job(state, job)),
            1 | 2 => (node, self.assign(state, job)),
            3..=5 => self.save_checkpoint(state, job),
            6 => (node, Command::AttemptLost { attempt: self.attempt(state, job) }),
            7 => (ADMIN, Command::RetryJob { job: JobId(1 + u128::from(self.c % 12)), of: job }),
            8 => (node, Command::RemoveJobs { jobs: vec![job] }),
            9 => (node, self.remove_notification(state)),
            11 if state.feature_level() >= SERVICES_LEVEL => (node, self.save_service_output(state, job)),
            12 if state.feature_level() >= HISTORY_LEVEL => self.save_history(state, job),
            // Only the commands about bundles and results, which submit nothing.
            _ => Self { b: self.b % 9, ..self.clone() }.files(state, job),
        };
        Envelope { caller, command }
    }

    fn submit_long_job(&self, state: &State, job: JobId) -> Command {
        let Command::SubmitJob(submitted) = self.submit(job) else { unreachable!("it is a submission") };
        let checkpoint = Some(CheckpointOptions {
            directory: "ckpt".to_string(),
            interval_ms: DEFAULT_INTERVAL_MS,
            extensions: Extensions::default(),
        });
        let notify = Some(if self.x.is_multiple_of(3) { NotifyOn::Failure } else { NotifyOn::Always });
        let service =
            Service { name: "db".to_owned(), image: "db".to_owned(), port: 1, memory_mb: 64, ..Service::default() };
        let has_service = state.feature_level() >= SERVICES_LEVEL && self.x.is_multiple_of(2);
        let services = if has_service { vec![service] } else { Vec::new() };
        Submission { job: *submitted, checkpoint, notify, services, ..Submission::default() }.into_command()
    }

    fn save_checkpoint(&self, state: &State, job: JobId) -> (Caller, Command) {
        let attempt = self.attempt(state, job);
        let worker = self.owner(state, attempt).worker;
        let digest = state.bundles().nth(usize::from(self.c % 4)).map(|bundle| bundle.info.digest);
        let extensions = match self.x % 5 {
            _ if state.feature_level() < PROBATION_LEVEL => Extensions::default(),
            0 if state.feature_level() >= NO_FALLBACK_LEVEL => {
                Extensions::default().with(SaveCheckpoint::LEFT_BY, &LeftBy::Failure)
            }
            0 | 1 => Extensions::default().with(SaveCheckpoint::DOUBT, &Doubt::OnProbation),
            2 => Extensions::default().with(SaveCheckpoint::DOUBT, &Doubt::Unconfirmed),
            3 => Extensions::default().with(SaveCheckpoint::FAILING, &()),
            _ => Extensions::default(),
        };
        let save = SaveCheckpoint {
            attempt,
            worker,
            sequence: self.number(500).saturating_add(state.stamp().0),
            digest,
            error: digest.is_none().then(|| "é".repeat(usize::from(self.c) * 4)),
            extensions,
        };
        (Caller::Agent(worker), Command::SaveCheckpoint(Box::new(save)))
    }

    fn save_history(&self, state: &State, job: JobId) -> (Caller, Command) {
        let attempt = self.attempt(state, job);
        let worker = self.owner(state, attempt).worker;
        let bundle = self.small_bundle();
        let summary =
            HistorySummary { duration_ms: self.number(500), gpus: vec!["0".to_owned()], gpu_phases: Vec::new() };

        let save = SaveHistory { attempt, worker, bundle, summary, extensions: Extensions::default() };
        (Caller::Agent(worker), Command::SaveHistory(Box::new(save)))
    }

    fn save_service_output(&self, state: &State, job: JobId) -> Command {
        let worker = self.owner(state, self.attempt(state, job)).worker;
        let jobs = vec![job, JobId(1 + u128::from(self.b % 12))];
        let save = SaveServiceOutput { worker, jobs, bundle: self.small_bundle(), extensions: Extensions::default() };
        Command::SaveServiceOutput(Box::new(save))
    }

    /// Few digests, so that attempts share their bundles.
    fn small_bundle(&self) -> StoredBundle {
        let info = BundleInfo { digest: [0xf0 + self.c % 3; 32], size: 300, unpacked: 200, files: 1 };
        StoredBundle { info, holders: vec![1 + u64::from(self.b % 4)] }
    }

    fn remove_notification(&self, state: &State) -> Command {
        let number = state.notifications_after(0).nth(usize::from(self.b % 2)).unwrap_or_default();
        let result = if self.c.is_multiple_of(2) { DeliveryResult::Delivered } else { DeliveryResult::Dropped };
        Command::RemoveNotification { number, result, extensions: Extensions::default() }
    }
}

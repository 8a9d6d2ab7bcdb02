//! The secrets that a job gets in addition to its spec.
//!
//! Stored secrets are decrypted for each `RunJob` order. A linked secret has its value in an external source, such as
//! Vault. A separate task reads those values, and the order waits for the task. The attempt's lease is not extended
//! until the agent has the order, so the task may take only a part of the lease's duration.
//!
//! If a source stays unavailable, the gateway tells the agent to cancel the attempt. The agent declines it, which
//! requeues the job. The gateway cannot requeue the job itself: another gateway may already have delivered the
//! attempt, and only the agent knows whether that has happened.

use std::{collections::BTreeMap, time::Duration};

use hodei_proto::v1::SecretValue;
use hodei_providers::Secret;
use hodei_state::{
    State,
    ids::{AttemptRef, SecretId},
    spec::{JobSpec, SecretRef},
};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{ReportedPhase, Session, SessionEnd};
use crate::{
    gateway::attempt::span,
    secret_sources::{Recipient, SourceError},
};

/// The maximum time for reading linked secrets, however long the lease is.
const MAX_READ_TIME: Duration = Duration::from_secs(60);

/// The progress of reading an attempt's linked secrets. Values are kept only until the agent has the attempt.
#[derive(Default)]
pub enum LinkedSecrets {
    #[default]
    Unread,
    Reading {
        /// Cancels the task when the attempt is dropped.
        _task: DropGuard,
    },
    Read(BTreeMap<SecretId, Secret>),
    /// The source has refused to return the secret `name`.
    Refused {
        name: String,
        message: String,
    },
    Unavailable(String),
}

impl LinkedSecrets {
    /// The error of an unavailable source, which is the reason for requeueing the job.
    pub fn source_error(&self) -> Option<&String> {
        if let Self::Unavailable(error) = self { Some(error) } else { None }
    }
}

/// The fields of RunJob that concern secrets.
#[derive(Default)]
pub(super) struct JobSecrets {
    pub values: Vec<SecretValue>,
    /// The name of a secret that the job does not get.
    pub missing: String,
    /// Why the job cannot start. Empty if it can, or if the secret in `missing` simply does not exist.
    pub cannot_start: String,
}

/// Why RunJob cannot be sent.
pub(super) enum NotReady {
    Reading,
    Unavailable(String),
}

impl Session {
    /// The current values of a job's secrets. Their use was recorded in the state when the attempt was assigned.
    ///
    /// Returns `Ok` if `RunJob` can be sent, even if it only tells the agent that a secret is missing or refused.
    /// Returns `Err` while linked secrets are being read, which this function starts, or if a source is unavailable.
    pub(super) fn secrets(&mut self, state: &State, id: AttemptRef, spec: &JobSpec) -> Result<JobSecrets, NotReady> {
        let (Some(extras), Some(job), Some(attempt)) = (&spec.extras, state.job(id.job), self.attempts.get(&id)) else {
            return Ok(JobSecrets::default());
        };
        if let Err(refusal) = state.check_secret_recipient(spec, job.owner) {
            return Ok(JobSecrets { cannot_start: refusal.to_string(), ..JobSecrets::default() });
        }

        let mut values = Vec::new();
        for secret_ref in &extras.secrets {
            let missing = || JobSecrets { missing: secret_ref.name.clone(), ..JobSecrets::default() };
            let Some(secret) = state.secret_named(&secret_ref.name) else { return Ok(missing()) };
            let value = if !secret.is_linked() {
                self.open(state, secret)
            } else if attempt.reported_phase != ReportedPhase::Nothing {
                // The agent already has the attempt and its secrets, and ignores the content of a repeated RunJob.
                None
            } else {
                match &attempt.linked {
                    LinkedSecrets::Read(linked_values) if linked_values.contains_key(&secret.id) => {
                        linked_values.get(&secret.id).map(|value| value.reveal().to_owned())
                    }
                    LinkedSecrets::Unread | LinkedSecrets::Read(_) => {
                        self.read_linked(state, (id, job.owner), &extras.secrets, read_time(state, id, spec));
                        return Err(NotReady::Reading);
                    }
                    LinkedSecrets::Reading { .. } => return Err(NotReady::Reading),
                    LinkedSecrets::Unavailable(error) => return Err(NotReady::Unavailable(error.clone())),
                    LinkedSecrets::Refused { name, message } => {
                        return Ok(JobSecrets {
                            missing: name.clone(),
                            cannot_start: message.clone(),
                            values: Vec::new(),
                        });
                    }
                }
            };

            let Some(value) = value else { return Ok(missing()) };
            values.push(SecretValue {
                name: secret_ref.name.clone(),
                env: secret_ref.env.clone().unwrap_or_default(),
                value,
            });
        }
        Ok(JobSecrets { values, ..JobSecrets::default() })
    }

    fn open(&self, state: &State, secret: &hodei_state::secret::Secret) -> Option<String> {
        let opened = self.gateway.key_ring.open(state, secret).inspect_err(|error| {
            tracing::error!(secret = secret.name, version = secret.version, %error, "cannot decrypt a secret");
        });
        // The value was checked to be text when it was stored.
        String::from_utf8(opened.ok()?.to_vec()).ok()
    }

    /// Starts the task that reads all linked secrets of an attempt.
    fn read_linked(&mut self, state: &State, recipient: Recipient, named: &[SecretRef], within: Duration) {
        let (id, _owner) = recipient;
        let sources = self.gateway.sources.clone();
        let end_by = Instant::now() + within;

        let secrets = named.iter().filter_map(|named| state.secret_named(&named.name));
        let mut names = BTreeMap::new();
        let mut links = BTreeMap::new();
        for secret in secrets {
            let Some(link) = state.secret_link(secret.id) else { continue };
            names.insert(secret.id, secret.name.clone());
            links.insert(secret.id, link.clone());
        }

        let read = async move {
            let (secret, error) = match sources.read_for(recipient, &links, end_by).await {
                Ok(values) => return (id, LinkedSecrets::Read(values)),
                Err(failed) => failed,
            };

            let name = names.remove(&secret).unwrap_or_default();
            tracing::info!(parent: &span(id), secret = name, %error, "cannot read a linked secret");
            let message = format!("secret {name}: {error}");
            match error {
                SourceError::Refused(_) => (id, LinkedSecrets::Refused { name, message }),
                SourceError::Busy(_) | SourceError::Unavailable(_) => (id, LinkedSecrets::Unavailable(message)),
            }
        };

        let Some(attempt) = self.attempts.get_mut(&id) else { return };
        let task = CancellationToken::new();
        self.reads.spawn(task.clone().run_until_cancelled_owned(read));
        attempt.linked = LinkedSecrets::Reading { _task: task.drop_guard() };
    }

    /// Stores the result of [`Self::read_linked`], and sends the order that was waiting for it.
    pub(super) async fn handle_linked_secrets(
        &mut self,
        read: Option<(AttemptRef, LinkedSecrets)>,
    ) -> Result<(), SessionEnd> {
        let Some((id, linked)) = read else { return Ok(()) };
        let Some(attempt) = self.attempts.get_mut(&id) else { return Ok(()) };
        attempt.linked = linked;
        attempt.sent_orders.run = None;
        self.reconcile_attempts(vec![id]).await
    }
}

/// The time left for reading linked secrets. Reading may take a third of the lease's duration. Another third may have
/// passed before the assignment, and the last third is left for the agent.
fn read_time(state: &State, id: AttemptRef, spec: &JobSpec) -> Duration {
    let passed_ms =
        state.attempt(id.job, id.attempt).map_or(0, |attempt| state.stamp().0.saturating_sub(attempt.assigned_at.0));
    MAX_READ_TIME.min(Duration::from_millis((spec.lost_after_ms / 3).saturating_sub(passed_ms)))
}

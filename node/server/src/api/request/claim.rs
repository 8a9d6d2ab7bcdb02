//! Refuses a request id or an idempotency key that returns with another request ([`hodei_state::request`]).
//!
//! The first try pins its [`Fingerprint`] and its time under the id or key, and each try compares its own with that.
//! [`Call::propose`] does so before a change. Submissions need no claim, because the core compares their content.

use hodei_raft::{Deduplication, Handle};
use hodei_state::{
    State,
    command::{Command, Envelope},
    extensions::Extensions,
    ids::RequestId,
    outcome::{Outcome, Refusal},
    request::PIN_LEVEL,
};
use sha2::{Digest as _, Sha256};
use tonic::{Code, Status};

use crate::{
    api::{Call, Services},
    error,
};

/// A hash of a request's operation and content.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fingerprint([u8; 8]);

impl Fingerprint {
    pub fn new(operation: &str, content: &[u8]) -> Self {
        let digest = Sha256::new().chain_update(operation).chain_update([0]).chain_update(content).finalize();
        Self(std::array::from_fn(|at| digest[at]))
    }

    /// The form that the state keeps. It is salted, because a request may contain a secret.
    fn salted(self, id: RequestId) -> String {
        format!("{:016x}", u64::from_be_bytes(Self::new(&id.to_string(), &self.0).0))
    }
}

impl Call {
    /// Whether the request must claim its id before it proposes `command`.
    pub(super) fn needs_claim(self, command: &Command) -> bool {
        let is_submission = matches!(
            command,
            Command::SubmitJob(_)
                | Command::SubmitWithOptions(_)
                | Command::AddEntries(_)
                | Command::PrepareTask { .. }
                | Command::CreatePipeline(_)
                | Command::StartPipeline(_)
                | Command::AddBundle { .. }
                | Command::Parts(_)
                | Command::PinSelector { .. }
        );
        self.id_to_claim.is_some() && !is_submission
    }

    /// Claims `key` or, without one, the request's id. Returns the Unix time of the first try in milliseconds, or `None`
    /// if there is nothing to claim or the cluster's feature level is too low.
    ///
    /// # Errors
    /// Another request has used the key or the id, no quorum.
    pub async fn claim(self, handle: &Handle, key: Option<&str>) -> Result<Option<i64>, Status> {
        let id = key.map(RequestId::of_key).or(self.id_to_claim.map(|id| RequestId(u128::from_be_bytes(id))));
        let is_possible = self.caller.user().is_some() && handle.inspect(State::feature_level) >= PIN_LEVEL;
        let Some((id, fingerprint)) = id.zip(self.fingerprint).filter(|_| is_possible) else { return Ok(None) };

        let own = fingerprint.salted(id);
        let first = match handle.inspect(|state| state.pinned_selector(self.caller, id).map(str::to_owned)) {
            Some(first) => first,
            None => self.pin_claim(handle, id, key, format!("{own} {}", crate::metrics::unix_ms())).await?,
        };

        match first.split_once(' ') {
            Some((fingerprint, time)) if fingerprint == own => Ok(time.parse().ok()),
            _ if key.is_some() => Err(error::refusal(&Refusal::KeyReused)),
            _ => Err(error::refused(
                Code::AlreadyExists,
                error::code::PAYLOAD_MISMATCH,
                "the request id was used for another request; send a new id with each change",
            )),
        }
    }

    /// Returns the selector of the first try, which may still be under way.
    async fn pin_claim(
        self,
        handle: &Handle,
        id: RequestId,
        key: Option<&str>,
        selector: String,
    ) -> Result<String, Status> {
        let mut extensions = Extensions::default();
        if let Some(key) = key {
            extensions = extensions.with(Command::IDEMPOTENCY_KEY, &key.to_owned());
        }

        let envelope = Envelope { caller: self.caller, command: Command::PinSelector { selector, extensions } };
        let reply = handle.propose_with(envelope, Deduplication::Request(id), self.deadline).await;
        match reply.map_err(error::propose)?.outcome {
            Outcome::Pinned { selector } => Ok(selector),
            Outcome::Refused(refusal) => Err(error::refusal(&refusal)),
            other => Err(error::internal(format!("unexpected outcome of claiming a request: {other:?}"))),
        }
    }
}

impl Services {
    /// [`Call::claim`] for the header `Idempotency-Key`.
    pub async fn claim(&self, call: Call, key: &str) -> Result<(), Status> {
        call.claim(&self.jobs.handle, Some(key)).await.map(drop)
    }
}

//! A request's caller and deadline, and how a handler reads and changes the state for this caller.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt as _, TryFutureExt as _};
use hodei_client::net::REQUEST_ID_KEY;
use hodei_proto::v1::Position;
use hodei_raft::{Deduplication, Handle, View};
use hodei_state::{
    State,
    access::OwnedObject,
    command::{Command, Envelope},
    ids::{Caller, RequestId},
    key::Scope,
    outcome::Outcome,
    team::Viewer,
};
use http::HeaderMap;
use tokio::time::Instant;
use tonic::Status;
use uuid::Uuid;

use super::claim::Fingerprint;
use crate::{audit, describe, error};

/// What a handler knows of a request besides its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    pub caller: Caller,
    /// The user who has sent the request, if it acts [on behalf of](Call::on_behalf_of) `caller`.
    pub sender: Option<Caller>,
    /// The time by which the request must be answered.
    pub deadline: Instant,
    /// The scope of the request's API key, if it is narrower than the caller's role.
    pub key_scope: Option<Scope>,
    /// Which tries of the request count as one change.
    pub deduplication: Deduplication,
    /// The request's id as the client has sent it, which [`Call::for_step`] does not change.
    pub id_to_claim: Option<[u8; 16]>,
    /// Set for a change that has a request id or an idempotency key.
    pub fingerprint: Option<Fingerprint>,
}

/// The timeout for each later step of a long-lived request, such as a stream.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

impl Call {
    /// A request with all rights of the caller's role.
    pub fn new(caller: Caller, by: Instant) -> Self {
        Self {
            caller,
            sender: None,
            deadline: by,
            key_scope: None,
            deduplication: Deduplication::OwnRetries,
            id_to_claim: None,
            fingerprint: None,
        }
    }

    /// Takes the request's id from its header `Hodei-Request-Id`, if it has one.
    pub fn with_request_id(self, headers: &HeaderMap) -> Result<Self, Status> {
        let Some(value) = headers.get(REQUEST_ID_KEY) else { return Ok(self) };
        let id = Uuid::try_parse_ascii(value.as_bytes())
            .map_err(|_| error::invalid("Hodei-Request-Id", "a random UUID, or 32 hex digits"))?;
        Ok(Self {
            deduplication: Deduplication::Request(RequestId(id.as_u128())),
            id_to_claim: Some(id.into_bytes()),
            ..self
        })
    }

    /// The id that all tries of the request share, if the client has sent one.
    pub fn request_id(self) -> Option<RequestId> {
        match self.deduplication {
            Deduplication::Request(id) => Some(id),
            Deduplication::OwnRetries | Deduplication::Off => None,
        }
    }

    /// The call for one of several unsafe commands of the same kind. Without a step of its own, the second command
    /// would count as a repeat of the first.
    #[must_use]
    pub fn for_step(self, step: &str) -> Self {
        let Deduplication::Request(id) = self.deduplication else { return self };
        Self { deduplication: Deduplication::Request(id.for_step(step)), ..self }
    }

    /// The call for a loop that changes any number of jobs. The state keeps no outcome for them.
    #[must_use]
    pub fn for_batch(self) -> Self {
        Self { deduplication: Deduplication::Off, id_to_claim: None, ..self }
    }

    /// Renews the deadline, for the next step of a long-lived request.
    #[must_use]
    pub fn with_new_deadline(self) -> Self {
        Self { deadline: Instant::now() + STEP_TIMEOUT, ..self }
    }

    /// Whether the caller may see what only administrators see.
    pub fn is_admin(self) -> bool {
        matches!(self.caller, Caller::Admin(_)) && self.key_scope.is_none()
    }

    pub fn viewer(self) -> Viewer {
        Viewer { caller: self.caller, is_admin: self.is_admin() }
    }

    /// The user whose captured environment the response may show. That environment has the variables that were copied
    /// from the user's shell at submission. They may hold a credential that allows writes, so a read-only API key gets
    /// `None`.
    pub fn env_reader(self) -> Option<Caller> {
        (self.key_scope != Some(Scope::Read)).then_some(self.caller)
    }

    /// Acts as `owner`, to rerun that user's pipeline or schedule.
    #[must_use]
    pub fn on_behalf_of(self, owner: Caller) -> Self {
        if owner == self.caller {
            return self;
        }
        Self { caller: owner, sender: Some(self.caller), key_scope: None, id_to_claim: None, ..self }
    }

    /// Checks that the caller may change an object.
    ///
    /// # Errors
    /// The object belongs to another user, and the caller does not act as an administrator.
    pub fn check_owner(self, state: &State, object: OwnedObject<'_>) -> Result<(), Status> {
        if self.is_admin() {
            return Ok(());
        }
        state.check_owner(self.caller, object).map_err(|refusal| error::refusal(&refusal))
    }

    /// Reads the state linearizably. If `stale`, returns the local state instead, which may lag.
    ///
    /// # Errors
    /// No quorum, unless `stale`.
    pub async fn view(self, handle: &Handle, stale: bool) -> Result<View, Status> {
        if stale { Ok(handle.view()) } else { handle.read(self.deadline).await.map_err(error::read) }
    }

    /// Commits a command for the caller. The outcome may be a refusal.
    ///
    /// # Errors
    /// The command was not committed, or its outcome is unknown. A full cluster rejects new work.
    pub fn propose(
        self,
        handle: &Handle,
        command: Command,
    ) -> impl Future<Output = Result<(Outcome, Position), Status>> + Send {
        audit::record_command(handle, &command);
        let envelope = Envelope { caller: self.caller, command };
        let propose =
            move |envelope| handle.propose_with(envelope, self.deduplication, self.deadline).map_err(error::propose);

        // A log entry does not carry the API key's scope, so `apply` would grant an administrator's restricted key full
        // rights. Check ownership here instead. A plain submission with any other key needs no such check.
        let is_submission = matches!(envelope.command, Command::SubmitJob(_));
        let is_restricted = matches!(self.caller, Caller::Admin(_)) && !self.is_admin();
        let checks_owner = self.key_scope.is_some() && (!is_submission || is_restricted);
        // Set if the cluster is full and the command would add work.
        let full = handle.full().filter(|_| handle.inspect(|state| state.adds_work(&envelope)));
        let needs_claim = self.needs_claim(&envelope.command);

        // Most submissions need no check, and are proposed directly.
        let reply = if checks_owner || full.is_some() || needs_claim {
            let check_and_propose = async move {
                if checks_owner || full.is_some() {
                    let state = self.view(handle, false).await?.state;
                    if checks_owner {
                        state
                            .check_user(self.viewer(), &envelope.command)
                            .map_err(|refusal| error::refusal(&refusal))?;
                    }

                    // Recheck on the latest state, which may show that the request is a retry and adds no work.
                    if let Some(full) = full.filter(|_| state.adds_work(&envelope)) {
                        return Err(error::full(&full));
                    }
                }
                if needs_claim {
                    self.claim(handle, None).await?;
                }
                propose(envelope).await
            };
            check_and_propose.boxed().left_future()
        } else {
            propose(envelope).right_future()
        };

        reply.map(|reply| {
            let reply = reply?;
            audit::record_outcome(&reply.outcome);
            Ok((reply.outcome, describe::position(reply.position)))
        })
    }

    /// As [`Call::propose`], but a refusal is an error.
    pub async fn commit(self, handle: &Handle, command: Command) -> Result<(Outcome, Position), Status> {
        match self.propose(handle, command).await? {
            (Outcome::Refused(refusal), _) => Err(error::refusal(&refusal)),
            done => Ok(done),
        }
    }

    /// Waits until this node has applied a change that the request has committed. The error says that the outcome is
    /// unknown: it must not claim that nothing happened.
    pub async fn wait_applied(self, handle: &Handle, committed: Position) -> Result<(), Status> {
        handle.wait_applied(committed.index, self.deadline).await.map_err(error::outcome_unknown)
    }
}

/// A request extension that rechecks the caller of an open stream. The server authorizes a stream only when it opens,
/// so the handler calls [`AccessCheck::check`] for each message.
#[derive(Clone)]
pub struct AccessCheck(Arc<dyn Fn() -> Result<(), Status> + Send + Sync>);

impl AccessCheck {
    /// `check` fails once the caller has lost access.
    pub fn new(check: impl Fn() -> Result<(), Status> + Send + Sync + 'static) -> Self {
        Self(Arc::new(check))
    }

    /// Checks the caller again.
    ///
    /// # Errors
    /// The caller or its API key was revoked, or the certificate has expired.
    pub fn check(&self) -> Result<(), Status> {
        (self.0)()
    }
}

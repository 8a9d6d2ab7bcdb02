//! A request's caller and deadline, and how a handler reads and changes the state for this caller.

use std::{sync::Arc, time::Duration};

use futures::{FutureExt as _, TryFutureExt as _};
use hodei_proto::v1::Position;
use hodei_raft::{Handle, View};
use hodei_state::{
    State,
    access::Owned,
    command::{Command, Envelope},
    ids::Caller,
    key::Scope,
    outcome::Outcome,
    team::Viewer,
};
use tokio::time::Instant;
use tonic::Status;

use crate::{audit, describe, error};

/// What a handler knows of a request besides its message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call {
    pub caller: Caller,
    /// The time by which the request must be answered.
    pub by: Instant,
    /// The scope of the request's API key, if it gives the caller less than its role does.
    pub limited_to: Option<Scope>,
}

/// The time for a further step of a request that may take any time, such as a stream.
const STEP_TIMEOUT: Duration = Duration::from_secs(10);

impl Call {
    /// A request with all rights of the caller's role.
    #[must_use]
    pub fn new(caller: Caller, by: Instant) -> Self {
        Self { caller, by, limited_to: None }
    }

    /// The same caller with a new deadline, for a further step of a stream.
    #[must_use]
    pub fn again(self) -> Self {
        Self { by: Instant::now() + STEP_TIMEOUT, ..self }
    }

    /// Whether the caller may see what only administrators see.
    #[must_use]
    pub fn is_admin(self) -> bool {
        matches!(self.caller, Caller::Admin(_)) && self.limited_to.is_none()
    }

    #[must_use]
    pub fn viewer(self) -> Viewer {
        Viewer { caller: self.caller, is_admin: self.is_admin() }
    }

    /// The user whose captured values the answer may have. A key of scope `read` gets none: a captured token could give its
    /// holder more than read access.
    #[must_use]
    pub fn env_reader(self) -> Option<Caller> {
        (self.limited_to != Some(Scope::Read)).then_some(self.caller)
    }

    /// The same request for the owner of what it runs again.
    #[must_use]
    pub fn on_behalf_of(self, owner: Caller) -> Self {
        if owner == self.caller { self } else { Self::new(owner, self.by) }
    }

    /// Checks that the caller may change an object.
    ///
    /// # Errors
    /// It belongs to another user, and the caller does not act as an administrator.
    pub fn check_owner(self, state: &State, object: Owned<'_>) -> Result<(), Status> {
        if self.is_admin() {
            return Ok(());
        }
        state.check_owner(self.caller, object).map_err(|refusal| error::refusal(&refusal))
    }

    /// The newest state. If `stale`, the state as this node has it, which may be behind.
    ///
    /// # Errors
    /// No quorum, unless `stale`.
    pub async fn view(self, handle: &Handle, stale: bool) -> Result<View, Status> {
        if stale { Ok(handle.view()) } else { handle.read(self.by).await.map_err(error::read) }
    }

    /// Commits a command for the caller. The outcome may be a refusal.
    ///
    /// # Errors
    /// The command was not committed, or it is not known whether it was. A full cluster takes no new work.
    pub fn propose(
        self,
        handle: &Handle,
        command: Command,
    ) -> impl Future<Output = Result<(Outcome, Position), Status>> + Send {
        audit::asks(handle, &command);
        let envelope = Envelope { caller: self.caller, command };
        let propose = move |envelope| handle.propose(envelope, self.by).map_err(error::propose);
        // The log does not say that an API key limits an administrator, so `apply` would let the command change anything.
        let checks_owner = self.limited_to.is_some()
            && (!matches!(envelope.command, Command::SubmitJob(_)) || handle.inspect(State::is_private));
        let full = handle.full().filter(|_| handle.inspect(|state| state.adds_work(&envelope)));
        let reply = if checks_owner || full.is_some() {
            let checked = async move {
                let state = self.view(handle, false).await?.state;
                if checks_owner {
                    state.check_user(self.viewer(), &envelope.command).map_err(|refusal| error::refusal(&refusal))?;
                }
                // This node may not have known yet that the request is a repetition.
                if let Some(full) = full.filter(|_| state.adds_work(&envelope)) {
                    return Err(error::full(&full));
                }
                drop(state);
                propose(envelope).await
            };
            checked.boxed().left_future()
        } else {
            propose(envelope).right_future()
        };
        reply.map(|reply| {
            let reply = reply?;
            audit::made(&reply.outcome);
            Ok((reply.outcome, describe::position(reply.position)))
        })
    }

    /// As [`Call::propose`], but a refusal is an error.
    ///
    /// # Errors
    /// As [`Call::propose`], or why the state refuses the command.
    pub async fn commit(self, handle: &Handle, command: Command) -> Result<(Outcome, Position), Status> {
        match self.propose(handle, command).await? {
            (Outcome::Refused(refusal), _) => Err(error::refusal(&refusal)),
            done => Ok(done),
        }
    }
}

/// Says whether the caller of an open stream may still use it. A handler that takes requests from a stream asks for each
/// of them, because the caller was checked only when the stream began. In the request's extensions.
#[derive(Clone)]
pub struct Rights(Arc<dyn Fn() -> Result<(), Status> + Send + Sync>);

impl Rights {
    /// `check` returns why the caller may do nothing more.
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

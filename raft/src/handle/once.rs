//! Proposes an unsafe command so that it takes effect at most once, however often it is repeated
//! ([`hodei_state::request`]).

use std::time::Duration;

use hodei_state::{
    command::{Command, Envelope},
    ids::RequestId,
    request::{ONCE_LEVEL, REPEAT_PERIOD_MS},
};
use tokio::time::Instant;

use super::{Handle, Reply};
use crate::error::{NotDone, ProposeError};

/// Which tries of an unsafe command count as one change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Deduplication {
    /// All tries with this id, on any node.
    Request(RequestId),
    /// Only the retries within one proposal, because the client has sent no id.
    OwnRetries,
    /// None, so the state keeps no outcome. This is for loops over many jobs.
    Off,
}

impl Deduplication {
    /// The id under which `command` is applied at most once, or `None` if it is proposed as it is.
    pub(super) fn request_id(self, command: &Command) -> Option<RequestId> {
        match self {
            _ if command.is_repeatable() => None,
            Self::Request(id) => Some(id),
            Self::OwnRetries => Some(RequestId(rand::random())),
            Self::Off => None,
        }
    }
}

impl Handle {
    pub(super) async fn propose_once(
        &self,
        mut envelope: Envelope,
        request: RequestId,
        deadline: Instant,
    ) -> Result<Reply, ProposeError> {
        let deadline = deadline.min(Instant::now() + Duration::from_millis(REPEAT_PERIOD_MS));

        // A stale level is not enough to decide: another node may have proposed an earlier try at the new level.
        match self.check_level_linearizable(ONCE_LEVEL, deadline).await {
            Ok(()) => envelope.command = envelope.command.at_most_once(request),
            Err(NotDone::FeatureLevel { .. }) => {}
            Err(reason) => return Err(reason.into()),
        }
        self.propose_as_is(envelope, deadline).await
    }
}

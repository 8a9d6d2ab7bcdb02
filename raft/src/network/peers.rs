//! Calls to peers: the channel from the dialer, the envelope around every message, and a deadline for every call.

use std::{future::Future, sync::Arc, time::Duration};

use bytes::Bytes;
use hodei_proto::{
    MAX_MESSAGE_BYTES,
    v1::{RaftMessage, raft_service_client::RaftServiceClient},
};
use hodei_state::ids::NodeId;
use openraft::errors::{NetworkError, RPCError, Unreachable};
use serde::{Serialize, de::DeserializeOwned};
use tonic::{Code, Request, Response, Status, transport::Channel};

use crate::{
    codec,
    config::{Config, Dialer, FoundingId},
    timing::Timeouts,
    types::TypeConfig,
};

#[derive(Debug, thiserror::Error)]
pub(crate) enum CallError {
    #[error("the address of node {0} is not known")]
    NoAddress(NodeId),
    #[error("no answer within {0:?}")]
    Timeout(Duration),
    #[error("{}: {}", .0.code(), .0.message())]
    Status(#[from] Box<Status>),
    #[error(transparent)]
    Decode(#[from] codec::DecodeError),
}

/// Converts an error for openraft, which backs off after `Unreachable` but retries at once after `Network`.
pub(super) fn rpc_error(error: CallError) -> RPCError<TypeConfig> {
    match error {
        CallError::NoAddress(_) | CallError::Timeout(_) => RPCError::Unreachable(Unreachable::from_string(error)),
        CallError::Status(status) if status.code() == Code::Unavailable => {
            RPCError::Unreachable(Unreachable::from_string(status))
        }
        CallError::Status(status) => RPCError::Network(NetworkError::from_string(status)),
        CallError::Decode(error) => RPCError::Network(NetworkError::new(&error)),
    }
}

#[derive(Clone)]
pub(crate) struct Peers {
    pub(crate) me: NodeId,
    pub(crate) timeouts: Timeouts,
    cluster: Arc<str>,
    founding: FoundingId,
    dialer: Arc<dyn Dialer>,
}

impl Peers {
    pub(crate) fn new(config: &Config, dialer: Arc<dyn Dialer>, timeouts: Timeouts) -> Self {
        let cluster = config.cluster_id.to_string().into();
        Self { me: config.node_id, timeouts, cluster, founding: config.founding, dialer }
    }

    /// Creates a client for the peer's channel. Does not connect yet.
    pub(crate) fn client(&self, to: NodeId) -> Result<RaftServiceClient<Channel>, CallError> {
        let channel = self.dialer.channel(to).ok_or(CallError::NoAddress(to))?;
        Ok(RaftServiceClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
            .max_encoding_message_size(MAX_MESSAGE_BYTES))
    }

    /// Creates the envelope of a single call, or of the first message in a stream.
    pub(crate) fn envelope(&self, to: NodeId, payload: Bytes) -> RaftMessage {
        RaftMessage { cluster_id: self.cluster.to_string(), founding: self.founding.0, from: self.me, to, payload }
    }

    /// Sends one request and returns the response. Fails after `timeout` plus the [slack](Timeouts::slack).
    pub(crate) async fn call<Q, A, F, R>(
        &self,
        to: NodeId,
        timeout: Duration,
        message: &Q,
        method: F,
    ) -> Result<A, CallError>
    where
        Q: Serialize,
        A: DeserializeOwned,
        F: FnOnce(RaftServiceClient<Channel>, Request<RaftMessage>) -> R,
        R: Future<Output = Result<Response<RaftMessage>, Status>>,
    {
        let timeout = timeout + self.timeouts.slack();
        let mut request = Request::new(self.envelope(to, codec::encode(message).into()));
        request.set_timeout(timeout);

        let response = tokio::time::timeout(timeout, method(self.client(to)?, request))
            .await
            .map_err(|_| CallError::Timeout(timeout))?
            .map_err(Box::new)?;
        Ok(codec::decode(&response.into_inner().payload)?)
    }

    /// Checks that a message is for this node of this cluster, and returns its sender.
    pub(crate) fn check(&self, message: &RaftMessage) -> Result<NodeId, Box<Status>> {
        if *message.cluster_id != *self.cluster {
            return Err(Box::new(Status::failed_precondition(format!(
                "this node belongs to cluster {}, not {}",
                self.cluster, message.cluster_id
            ))));
        }
        if self.founding.differs_from(FoundingId(message.founding)) {
            return Err(Box::new(Status::failed_precondition("this node belongs to another founding of the cluster")));
        }
        if message.to != self.me {
            return Err(Box::new(Status::failed_precondition(format!(
                "this is node {}, the message is for node {}",
                self.me, message.to
            ))));
        }
        Ok(message.from)
    }
}

/// Creates a message without an envelope. In a stream, only the first request needs one.
pub(crate) fn bare_message(payload: Bytes) -> RaftMessage {
    RaftMessage { payload, ..RaftMessage::default() }
}

//! The client side of openraft's network.

use std::{future::Future, time::Duration};

use futures::{FutureExt, Stream, stream::BoxStream};
use hodei_state::ids::NodeId;
use openraft::{
    OptionalSend, RaftNetworkFactory, RaftNetworkV2,
    alias::{SnapshotOf, VoteOf},
    base::BoxFuture,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError},
    network::{Backoff, RPCOption},
    raft::{
        AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderError, TransferLeaderRequest,
        TransferLeaderResponse, VoteRequest, VoteResponse,
    },
};

use super::{
    append,
    peers::{Peers, rpc_error},
    transfer,
    wire::{TransferRequestV1, TransferResponseV1, VoteRequestV1, VoteResponseV1},
};
use crate::{machine::SnapshotFile, types::TypeConfig};

pub(crate) struct Factory(pub(crate) Peers);

impl RaftNetworkFactory<TypeConfig> for Factory {
    type Network = Network;

    async fn new_client(&mut self, target: NodeId, _node: &()) -> Network {
        Network { peers: self.0.clone(), target }
    }
}

/// The connection to one peer. Heartbeats, entries and snapshots share one HTTP/2 channel.
pub(crate) struct Network {
    peers: Peers,
    target: NodeId,
}

impl RaftNetworkV2<TypeConfig> for Network {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        use futures::StreamExt;
        let requests = futures::stream::iter([rpc]);
        let mut responses = self.stream_append(requests, option).await?;
        match responses.next().await {
            Some(result) => result,
            None => Err(RPCError::Network(NetworkError::from_string("the follower did not answer"))),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>, RPCError<TypeConfig>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        async move { append::stream(&self.peers, self.target, input, option.soft_ttl()).await }.boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let to = self.target;
        let message = vote_request(&rpc);
        let response = self
            .peers
            .call(to, option.soft_ttl(), &message, |mut client, request| async move { client.vote(request).await });
        self.peers.timeouts.measure(response).await.map(vote_response).map_err(rpc_error)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let to = self.target;
        let message = vote_request(&rpc);
        let response = self
            .peers
            .call(to, option.soft_ttl(), &message, |mut client, request| async move { client.pre_vote(request).await });
        self.peers.timeouts.measure(response).await.map(vote_response).map_err(rpc_error)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        snapshot: SnapshotOf<TypeConfig, SnapshotFile>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let sent = transfer::send(&self.peers, self.target, vote, snapshot, option.hard_ttl());
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = sent => sent,
        }
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let message = TransferRequestV1::Stand {
            from: (*req.from_leader()).into(),
            to: *req.to_node_id(),
            last: req.last_log_id().copied().map(Into::into),
        };
        let response = self
            .peers
            .call(self.target, option.hard_ttl(), &message, |mut client, request| async move {
                client.transfer_leader(request).await
            })
            .await
            .map_err(rpc_error)?;

        match response {
            TransferResponseV1::Accepted => Ok(Ok(())),
            TransferResponseV1::VoteChanged { expected, actual } => {
                Ok(Err(TransferLeaderError::VoteChanged { expected: expected.into(), actual: actual.into() }))
            }
            TransferResponseV1::LogNotFlushed { expected, actual } => Ok(Err(TransferLeaderError::LogNotFlushed {
                expected: expected.map(Into::into),
                actual: actual.map(Into::into),
            })),
            TransferResponseV1::NotLeader { .. } | TransferResponseV1::Refused(_) => {
                Err(RPCError::Network(NetworkError::from_string("unexpected response to a leadership transfer")))
            }
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        // The first delays are short, so that a restarted peer is reached again within an election timeout.
        let millis = [20, 50, 100, 200, 400].into_iter().chain(std::iter::repeat(500));
        Some(Backoff::new(millis.map(Duration::from_millis)))
    }
}

fn vote_request(rpc: &VoteRequest<TypeConfig>) -> VoteRequestV1 {
    VoteRequestV1 {
        vote: rpc.vote.into(),
        last: rpc.last_log_id.map(Into::into),
        transfer: rpc.leadership_transfer_from.is_some(),
    }
}

fn vote_response(response: VoteResponseV1) -> VoteResponse<TypeConfig> {
    VoteResponse::new(openraft::Vote::from(response.vote), response.last.map(Into::into), response.granted)
}

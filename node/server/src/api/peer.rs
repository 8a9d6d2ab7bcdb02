//! `PeerService`: the calls between nodes that do not belong to Raft.

use std::{collections::BTreeMap, sync::Arc};

use futures::Stream;
use hodei_api_types::convert::from_proto;
use hodei_common::background::Background;
use hodei_logs::{bulk, bundles::Bundles, copies::receive, hub::Hub, pull};
use hodei_proto::v1::{
    CopyLogsRequest, CopyLogsResponse, CopySmallBundlesRequest, CopySmallBundlesResponse, ExplainForUserRequest,
    FindReservationRequest, FindReservationResponse, FlushArchiveRequest, FlushArchiveResponse,
    GetProviderHealthRequest, GetQueueStatusRequest, GetQueueStatusResponse, GetSchedulingDecisionRequest,
    GetSchedulingDecisionResponse, GetSharesRequest, GetSharesResponse, GetTimeSeriesMetricsRequest, HelloRequest,
    HelloResponse, LivenessRequest, LivenessResponse, MeasureLogsRequest, MeasureLogsResponse, MetricPartsResponse,
    PullBundlesResponse, PullLogRequest, PullLogResponse, PullSmallLogsRequest, PullSmallLogsResponse,
    QueryEngineRequest, QueryEngineResponse, ReadBundlesRequest, RegisterProviderResponse, StreamMetricsRequest,
    StreamMetricsResponse, TerminalInput, TerminalOutput, UndeliveredLogsRequest, UndeliveredLogsResponse,
    UploadRequest, UploadResponse, WaitsRequest, WaitsResponse,
};
use hodei_raft::Handle;
use hodei_state::{
    State,
    command::NodeHello,
    ids::{Caller, NodeId},
};
use tonic::Status;

use super::{
    Call, ResponseStream, metrics, scheduling::explain::Explainer, storage::log_census::LogCensus, terminals::Terminals,
};
use crate::{
    archive::Flusher,
    error,
    leader::client::LeaderClient,
    members::peers::{
        Peers,
        hello::{self, Inbox, LocalNode},
    },
    metrics::{Metrics, query::Query, unix_ms},
    provisioning::Inspector,
};

const OTHER_FOUNDING: &str = "two clusters were created from the same bootstrap files, and these nodes belong to different \
    ones. Keep the cluster with the data that you need, and let the other nodes join it with empty data directories";

/// Answers other nodes.
#[derive(Clone)]
pub struct Peer {
    myself: Arc<LocalNode>,
    handle: Handle,
    peers: Arc<Peers>,
    inbox: Inbox,
    jobs: JobParts,
    metrics: Arc<Metrics>,
    inspector: Inspector,
}

/// The components that serve job-related calls.
#[derive(Clone)]
pub struct JobParts {
    pub hub: Hub,
    pub bundles: Bundles,
    pub census: LogCensus,
    pub flusher: Flusher,
    /// Receives heartbeats while this node leads.
    pub leader: LeaderClient,
    pub explainer: Explainer,
    pub terminals: Terminals,
    pub background: Background,
}

impl Peer {
    /// `inbox` receives each `Hello` that should change the state.
    pub fn new(
        myself: Arc<LocalNode>,
        handle: Handle,
        peers: Arc<Peers>,
        inbox: Inbox,
        jobs: JobParts,
        metrics: Arc<Metrics>,
        inspector: Inspector,
    ) -> Self {
        Self { myself, handle, peers, inbox, jobs, metrics, inspector }
    }

    /// Passes the heartbeats of the calling gateway's workers to the leader's loop, and its answers back.
    ///
    /// # Errors
    /// The caller is not a node, or this node does not lead.
    pub async fn liveness(
        &self,
        call: Call,
        requests: impl Stream<Item = Result<LivenessRequest, Status>> + Send + Unpin + 'static,
    ) -> Result<ResponseStream<LivenessResponse>, Status> {
        let Caller::Node(from) = call.caller else { return Err(error::not_allowed("nodes only")) };
        self.jobs.leader.serve(&self.jobs.background, from, requests).await
    }

    /// Explains to another node why a job waits or runs where it does.
    ///
    /// # Errors
    /// This node does not lead, or the job is unknown.
    pub async fn explain(
        &self,
        call: Call,
        request: GetSchedulingDecisionRequest,
    ) -> Result<GetSchedulingDecisionResponse, Status> {
        self.jobs.explainer.answer_peer(request, None, call.deadline).await
    }

    /// As [`Self::explain`], for the spec of a user who may use only some workers, because jobs are private.
    ///
    /// # Errors
    /// Bad input, or this node does not lead.
    pub async fn explain_for_user(
        &self,
        call: Call,
        ExplainForUserRequest { request, user_id }: ExplainForUserRequest,
    ) -> Result<GetSchedulingDecisionResponse, Status> {
        let owner = Caller::User(from_proto::id(&user_id, "user_id")?);
        self.jobs.explainer.answer_peer(request.unwrap_or_default(), Some(owner), call.deadline).await
    }

    /// Tells a follower which waiting job has reserved what a running job holds.
    ///
    /// # Errors
    /// Bad input, or this node does not lead.
    pub async fn find_reservation(
        &self,
        call: Call,
        request: FindReservationRequest,
    ) -> Result<FindReservationResponse, Status> {
        let running = from_proto::id(&request.job_id, "job_id")?;
        let waiting = self.jobs.explainer.reserving_job_as_leader(running, call.deadline).await?;
        Ok(FindReservationResponse { waiting_job_id: waiting.map_or_default(|job| job.to_string()) })
    }

    /// Returns the queue status to a follower.
    ///
    /// # Errors
    /// This node does not lead.
    pub async fn queue_status(&self, call: Call, _: GetQueueStatusRequest) -> Result<GetQueueStatusResponse, Status> {
        self.jobs.explainer.queue_for_peer(call.deadline).await
    }

    /// Returns the shares to a follower.
    ///
    /// # Errors
    /// This node does not lead.
    pub async fn shares(&self, call: Call, _: GetSharesRequest) -> Result<GetSharesResponse, Status> {
        self.jobs.explainer.shares_for_peer(call.deadline).await
    }

    /// Returns the wait reasons of jobs to a follower.
    ///
    /// # Errors
    /// This node does not lead.
    pub async fn waits(&self, _: Call, request: WaitsRequest) -> Result<WaitsResponse, Status> {
        self.jobs.explainer.waits_for_peer(request).await
    }

    /// Sends this node's copy of a log.
    ///
    /// # Errors
    /// The request names no log.
    pub async fn pull_log(&self, _: Call, request: PullLogRequest) -> Result<ResponseStream<PullLogResponse>, Status> {
        pull::serve(&self.jobs.hub, &request).await
    }

    /// This node's copies of many small logs.
    pub async fn pull_small_logs(
        &self,
        _: Call,
        request: PullSmallLogsRequest,
    ) -> Result<PullSmallLogsResponse, Status> {
        bulk::serve(&self.jobs.hub, request).await
    }

    /// Reports the length of this node's copy of each log.
    pub async fn measure_logs(&self, _: Call, request: MeasureLogsRequest) -> Result<MeasureLogsResponse, Status> {
        self.jobs.census.measure_here(request).await
    }

    /// Reports which logs a worker has yet to deliver.
    ///
    /// # Errors
    /// The worker is not connected to this node.
    pub async fn undelivered_logs(
        &self,
        _: Call,
        request: UndeliveredLogsRequest,
    ) -> Result<UndeliveredLogsResponse, Status> {
        self.jobs.census.undelivered_here(request).await
    }

    /// Archives a batch of ended jobs now.
    ///
    /// # Errors
    /// This node does not lead, or the batch takes too long.
    pub async fn flush_archive(
        &self,
        call: Call,
        request: FlushArchiveRequest,
    ) -> Result<FlushArchiveResponse, Status> {
        self.jobs.flusher.flush_here(request, call.deadline).await
    }

    /// Opens a terminal in a job whose agent is connected to this node.
    ///
    /// # Errors
    /// The worker is not connected to this node.
    pub async fn open_terminal(
        &self,
        _: Call,
        inputs: impl Stream<Item = Result<TerminalInput, Status>> + Send + 'static,
    ) -> Result<ResponseStream<TerminalOutput>, Status> {
        self.jobs.terminals.open_for_peer(inputs).await
    }

    /// Stores second copies of the calling node's logs.
    pub async fn copy_logs(
        &self,
        _: Call,
        requests: impl Stream<Item = Result<CopyLogsRequest, Status>> + Send + Unpin + 'static,
    ) -> Result<ResponseStream<CopyLogsResponse>, Status> {
        Ok(receive::serve(&self.jobs.hub, requests))
    }

    /// Stores a copy of a large bundle.
    ///
    /// # Errors
    /// Errors are reported on the response stream.
    pub async fn copy_bundle(
        &self,
        _: Call,
        requests: impl Stream<Item = Result<UploadRequest, Status>> + Send + Unpin + 'static,
    ) -> Result<ResponseStream<UploadResponse>, Status> {
        Ok(self.jobs.bundles.store_copy(requests))
    }

    /// Stores copies of small bundles.
    pub async fn copy_small_bundles(
        &self,
        _: Call,
        request: CopySmallBundlesRequest,
    ) -> Result<CopySmallBundlesResponse, Status> {
        self.jobs.bundles.store_small_copies(request).await.map(|()| CopySmallBundlesResponse {})
    }

    /// Ranges of this node's copies of bundles.
    pub async fn pull_bundles(&self, _: Call, request: ReadBundlesRequest) -> Result<PullBundlesResponse, Status> {
        self.jobs.bundles.serve(request).await
    }

    /// The newest values of this node's metrics.
    pub async fn current_metrics(
        &self,
        _: Call,
        request: StreamMetricsRequest,
    ) -> Result<StreamMetricsResponse, Status> {
        let values = self.metrics.values(&metrics::find(&request)?).await;
        Ok(StreamMetricsResponse { at_ms: unix_ms(), values, silent_nodes: Vec::new() })
    }

    /// This node's partial aggregates for a time series.
    pub async fn metric_parts(
        &self,
        _: Call,
        request: GetTimeSeriesMetricsRequest,
    ) -> Result<MetricPartsResponse, Status> {
        let query = Query::with_steps(request.query, request.step_ms, unix_ms())?;
        Ok(MetricPartsResponse { parts: self.metrics.parts(&query) })
    }

    /// Probes a provider's engine on this node's machine.
    pub async fn inspect_provider(
        &self,
        call: Call,
        request: GetProviderHealthRequest,
    ) -> Result<RegisterProviderResponse, Status> {
        let view = self.handle.read(call.deadline).await.map_err(error::read)?;
        Ok(self.inspector.inspect_locally(&view.state, &request.name).await.unwrap_or_default())
    }

    /// Asks an engine on this node's machine for its capabilities, or for a worker's output.
    pub async fn query_engine(&self, call: Call, request: QueryEngineRequest) -> Result<QueryEngineResponse, Status> {
        let view = self.handle.read(call.deadline).await.map_err(error::read)?;
        self.inspector.query_for_peer(&view.state, &request).await
    }

    /// Records the calling member's address, and answers with the addresses of all members.
    ///
    /// # Errors
    /// The caller belongs to another cluster, or uses another node's id.
    pub async fn hello(&self, call: Call, hello: HelloRequest) -> Result<HelloResponse, Status> {
        let Call { caller, .. } = call;
        if hello.cluster_id != self.myself.cluster.to_string() {
            return Err(error::failed_precondition(format!("this node belongs to cluster {}", self.myself.cluster)));
        }
        if self.myself.founding.differs_from(hodei_raft::FoundingId(hello.founding)) {
            return Err(error::refused(tonic::Code::FailedPrecondition, error::code::OTHER_FOUNDING, OTHER_FOUNDING));
        }
        if caller != Caller::Node(hello.node_id) {
            return Err(error::not_allowed(format!("{caller} claims to be node {}", hello.node_id)));
        }

        let node = hello.node_id;
        let view = self.handle.view();
        // A second process with this node's identity must not overwrite this node's address.
        if node != self.myself.node {
            self.record_hello(&view.state, hello);
        }

        let status = self.handle.status();
        let (members, start_counters) = self.members(&view.state, node);
        let own = self.myself.announcer.upgrade_status();
        Ok(HelloResponse {
            members,
            node_id: self.myself.node,
            version: env!("CARGO_PKG_VERSION").to_owned(),
            applied_index: view.position.index,
            term: status.term,
            leader: status.leader,
            start_counters,
            warnings: Some(self.peers.warnings.local_report()),
            speaks_level: own.supported_level,
            finalize_in_ms: own.agrees_in_ms,
            unreachable: self.peers.unreachable(node).unwrap_or_default(),
            process: self.myself.announcer.process,
        })
    }

    /// Records another member's address, version and warnings.
    fn record_hello(&self, state: &State, hello: HelloRequest) {
        self.peers.learn(hello.node_id, &hello.address, hello.start_counter);
        let upgraded = hello::upgrade_status(hello.speaks_level, hello.finalize_in_ms);
        self.peers.record_contact(hello.node_id, hello.applied_index, &hello.version, upgraded);
        self.peers.warnings.record_node_report(hello.node_id, hello.warnings);

        let hello = NodeHello {
            node: hello.node_id,
            address: hello.address,
            start_counter: hello.start_counter,
            version: hello.version,
            feature_level: hello.feature_level,
        };
        if hello::is_newer_than_state(state, &hello) {
            // If the inbox is full, the next `Hello` repeats the information.
            let _ = self.inbox.try_send(hello);
        }
    }

    /// Returns two maps by node id: each member's address, and how often that member has started. The caller's entry
    /// comes from the state, so that all nodes give the same answer when two processes claim one identity.
    fn members(&self, state: &State, caller: NodeId) -> (BTreeMap<u64, String>, BTreeMap<u64, u64>) {
        let me = self.myself.node;
        let own = self.myself.announcer.announcement();
        let mut members = BTreeMap::from([(me, own.address)]);
        let mut counters = BTreeMap::from([(me, own.start_counter)]);

        for (node, address, counter) in self.peers.book().borrow().entries() {
            members.insert(node, address.to_owned());
            counters.insert(node, counter);
        }

        if let Some(member) = state.member(caller).filter(|_| caller != me) {
            members.insert(caller, member.address.clone());
            counters.insert(caller, member.start_counter);
        }
        (members, counters)
    }
}

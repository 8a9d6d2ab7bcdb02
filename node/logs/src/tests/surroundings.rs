//! What a hub finds around it: the replicated state, and other nodes.

use hodei_api_types::error;
use hodei_state::outcome::Outcome;

use super::*;
use crate::bundles::{BundlePeers, Bundles, UploadResponses};

/// A replica, and the feature level that it claims.
impl Ledger for (Replica, u32) {
    fn feature_level(&self) -> u32 {
        self.1
    }

    fn state(&self) -> State {
        self.0.state()
    }

    fn watch_job(&self, _: JobId) -> watch::Receiver<u64> {
        self.0.watch()
    }

    fn watch_worker(&self, _: WorkerId) -> watch::Receiver<u64> {
        self.0.watch()
    }

    fn reaches_majority(&self, _: Instant) -> BoxFuture<'_, bool> {
        async { !self.0.is_alone.load(Ordering::Relaxed) }.boxed()
    }

    fn commit(&self, command: Command, _: Instant) -> BoxFuture<'_, Result<(), Status>> {
        async move {
            match self.0.apply(Caller::Node(1), command) {
                Outcome::Refused(refusal) => Err(error::refusal(&refusal)),
                _ => Ok(()),
            }
        }
        .boxed()
    }

    fn describe(&self, job: JobId) -> BoxFuture<'_, Option<v1::JobEnd>> {
        let state = self.0.state();
        let job = state.job(job).map(|row| to_proto::job(row, state.attempts(job), None));
        async move { Some(v1::JobEnd { job, position: None }) }.boxed()
    }
}

/// The other nodes: each has a log plane of its own over the same state. A dead one refuses and breaks its streams, a
/// frozen one does not answer, a hanging one begins to, a slow one takes half a second for each message.
#[derive(Clone, Default)]
pub struct Others {
    pub frozen: Arc<Mutex<HashSet<NodeId>>>,
    pub hanging: Arc<Mutex<HashSet<NodeId>>>,
    pub slow: Arc<Mutex<HashSet<NodeId>>>,
    /// Nodes of an earlier release, which cannot search.
    pub earlier: Arc<Mutex<HashSet<NodeId>>>,
    pub nodes: Arc<Mutex<HashMap<NodeId, (Hub, CancellationToken)>>>,
    pub small_pulls: Arc<Mutex<Vec<NodeId>>>,
    pub pulls: Arc<Mutex<Vec<(NodeId, u64)>>>,
    pub bundles: Arc<Mutex<HashMap<NodeId, Bundles>>>,
    pub bundle_calls: Arc<Mutex<usize>>,
}

impl Others {
    async fn bundles_of(&self, node: NodeId) -> Result<(Bundles, CancellationToken), Status> {
        *self.bundle_calls.lock() += 1;
        if self.frozen.lock().contains(&node) {
            return std::future::pending().await;
        }
        let (_, dead) = self.nodes.lock().get(&node).cloned().ok_or_else(|| Status::unavailable("dead"))?;
        Ok((self.bundles.lock()[&node].clone(), dead))
    }
}

impl BundlePeers for Others {
    fn copy_bundle(
        &self,
        node: NodeId,
        requests: mpsc::Receiver<v1::UploadRequest>,
    ) -> BoxFuture<'_, Result<UploadResponses, Status>> {
        async move {
            let (bundles, dead) = self.bundles_of(node).await?;
            let answers = ReceiverStream::new(bundles.store_copy(ReceiverStream::new(requests).map(Ok)));
            Ok(answers.take_until(dead.cancelled_owned()).boxed())
        }
        .boxed()
    }

    fn copy_small_bundles(
        &self,
        node: NodeId,
        request: v1::CopySmallBundlesRequest,
    ) -> BoxFuture<'_, Result<(), Status>> {
        async move { self.bundles_of(node).await?.0.store_small_copies(request).await }.boxed()
    }

    fn pull_bundles(
        &self,
        node: NodeId,
        request: v1::ReadBundlesRequest,
    ) -> BoxFuture<'_, Result<v1::PullBundlesResponse, Status>> {
        async move { self.bundles_of(node).await?.0.serve(request).await }.boxed()
    }
}

impl Upstream for Others {
    fn copy_logs(
        &self,
        partner: NodeId,
        requests: mpsc::Receiver<v1::CopyLogsRequest>,
    ) -> BoxFuture<'_, Result<CopyResponses, Status>> {
        let node = self.nodes.lock().get(&partner).cloned();
        async move {
            let (hub, dead) = node.ok_or_else(|| Status::unavailable("dead"))?;
            let answers = ReceiverStream::new(receive::serve(&hub, ReceiverStream::new(requests).map(Ok)));
            Ok(answers.take_until(dead.cancelled_owned()).boxed())
        }
        .boxed()
    }

    fn pull_small(
        &self,
        holder: NodeId,
        request: v1::PullSmallLogsRequest,
    ) -> BoxFuture<'_, Result<v1::PullSmallLogsResponse, Status>> {
        self.small_pulls.lock().push(holder);
        let node = self.nodes.lock().get(&holder).cloned().filter(|_| !self.earlier.lock().contains(&holder));
        let is_frozen = self.frozen.lock().contains(&holder);
        async move {
            if is_frozen {
                return std::future::pending().await;
            }
            bulk::serve(&node.ok_or_else(|| Status::unavailable("dead"))?.0, request).await
        }
        .boxed()
    }

    fn silent_for(&self, _: NodeId) -> Duration {
        Duration::ZERO
    }

    fn pull(&self, holder: NodeId, request: v1::PullLogRequest) -> BoxFuture<'_, Result<PullResponses, Status>> {
        self.pulls.lock().push((holder, request.from_sequence));
        let request = if self.earlier.lock().contains(&holder) {
            v1::PullLogRequest { grep: String::new(), stream: 0, ..request }
        } else {
            request
        };
        let node = self.nodes.lock().get(&holder).cloned();
        let [is_frozen, is_hanging] = [&self.frozen, &self.hanging].map(|these| these.lock().contains(&holder));
        let is_slow = self.slow.lock().contains(&holder);
        async move {
            if is_frozen {
                return std::future::pending().await;
            }
            if is_hanging {
                return Ok(futures::stream::pending().boxed());
            }
            let (hub, dead) = node.ok_or_else(|| Status::unavailable("dead"))?;
            let answers = ReceiverStream::new(pull::serve(&hub, &request).await?).then(move |answer| async move {
                if is_slow {
                    tokio::time::sleep(Duration::from_millis(500)).await;
                }
                answer
            });
            Ok(answers.take_until(dead.cancelled_owned()).boxed())
        }
        .boxed()
    }
}

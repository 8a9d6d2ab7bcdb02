//! Builds the part of a node that runs jobs: the log plane, the gateway, the leader's loops, and their services.
//!
//! [`start`] builds it on a running replica. [`Work::shutdown`] ends it, before the replica is shut down. The caller
//! makes the services reachable, behind the authorization table.

use std::{io, path::Path, sync::Arc, time::Duration};

use futures::{
    FutureExt as _, StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use hodei_common::background::Background;
use hodei_logs::{
    bundles::{self, BundlePeers, Bundles, UploadResponses},
    copies::{repair, send::Copies},
    hub::{CopyResponses, Hub, PullResponses, Upstream},
    ledger::Ledger,
};
use hodei_proto::v1::{
    CopyLogsRequest, CopySmallBundlesRequest, JobEnd, PullBundlesResponse, PullLogRequest, PullSmallLogsRequest,
    PullSmallLogsResponse, ReadBundlesRequest, UploadRequest, peer_service_client::PeerServiceClient,
};
use hodei_raft::{Dialer, Handle, Topic};
use hodei_state::{
    State,
    command::{Command, Envelope},
    ids::{Caller, JobId, NodeId, WorkerId},
    outcome::Outcome,
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming, transport::Channel};

use crate::{
    api::{
        fleet::workers::Workers,
        jobs::{Jobs, Summaries},
        peer::JobParts,
        scheduling::{explain::Explainer, scheduler::Scheduler},
        storage::{files::Files, log_census::LogCensus, logs::Logs},
        terminals::Terminals,
        workflows::{pipelines::Pipelines, schedules::Schedules},
    },
    archive::{Archive, Archiver, Flusher},
    describe, error,
    gateway::{
        self, Relay,
        session::{Gateway, Redirects, Spread, Turnstile},
    },
    leader::{self, client::LeaderClient},
    members::{Members, peers::warnings::Warnings},
    schedule_runner,
    secret_sources::Sources,
    secrets::KeyRing,
};

/// How long streams may take to end. After that they are cut off with their connection.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

pub struct Work {
    pub files: Files,
    pub jobs: Jobs,
    pub pipelines: Pipelines,
    pub logs: Logs,
    pub scheduler: Scheduler,
    pub workers: Workers,
    /// Serves the job-related requests of other nodes.
    pub peer: JobParts,
    pub sources: Sources,
    background: Background,
}

/// Starts all parts, which run until `stop` is cancelled. They keep logs and bundles in the data directory `dir`, and
/// decrypt secrets with `key_ring`. Needs a tokio runtime.
pub fn start(
    handle: Handle,
    members: Arc<dyn Members>,
    dir: &Path,
    key_ring: Arc<KeyRing>,
    warnings: Arc<Warnings>,
    archive: Option<Archive>,
    stop: CancellationToken,
) -> io::Result<Work> {
    let ledger = Arc::new(ReplicaLedger { handle: handle.clone() });
    let upstream = Arc::new(PeerUpstream { members: members.clone() });
    let gateway_terminals = gateway::terminals::Terminals::default();
    let terminals = Terminals {
        handle: handle.clone(),
        gateway: gateway_terminals.clone(),
        members: members.clone(),
        background: Background::new(stop.clone()),
    };

    // Open the storage for logs and bundles.
    let dialer: Arc<dyn Dialer> = members.clone();
    let background = Background::new(stop.clone());
    let hub = Hub::start(handle.node_id(), &dir.join("logs"), ledger, upstream.clone(), background.clone())?;
    let census = LogCensus { hub: hub.clone(), members, agents: gateway_terminals.clone() };
    let bundles = Bundles::start(&hub, upstream)?;
    bundles.spawn(bundles::repair::run(bundles.clone()));

    if let Some(archive) = &archive {
        bundles.use_archive(Arc::new(archive.clone()));
    }
    warnings.set_archive_settings(archive.as_ref().map_or(0, Archive::fingerprint));
    let archiver = Archiver {
        handle: handle.clone(),
        archive: archive.clone(),
        hub: hub.clone(),
        bundles: bundles.clone(),
        warnings: warnings.clone(),
    };
    background.spawn(archiver.run(stop.clone()));
    let flusher = Flusher { handle: handle.clone(), dialer: dialer.clone(), archive: archive.clone() };

    // Build the parts that reach the leader and the secret sources from any node.
    let leader = LeaderClient::default();
    let (relay, relaying) = Relay::new(&handle, dialer.clone(), leader.clone(), stop.clone());
    let sources = Sources::new(handle.clone(), dialer.clone(), warnings.clone(), dir)?;
    background.spawn(stop.clone().run_until_cancelled_owned(sources.clone().monitor()).map(drop));
    let explainer = Explainer::new(handle.clone(), leader.clone(), dialer);
    background.spawn(relaying);

    // Start the loops that run while this node leads.
    let files = Files::new(handle.clone(), bundles.clone(), archive.clone(), flusher.clone());
    let pipelines = Pipelines::new(files.clone(), warnings.clone());
    let schedules = Schedules::new(handle.clone(), pipelines.clone());
    background.spawn(schedule_runner::supervise(handle.clone(), schedules, stop.clone()));
    background.spawn(leader::supervise(
        handle.clone(),
        leader.clone(),
        key_ring.clone(),
        warnings.clone(),
        stop.clone(),
    ));

    // Keep a second copy of each log.
    let repairing = stop.run_until_cancelled_owned(repair::run(hub.clone(), warnings.missing_logs.clone()));
    background.spawn(repairing.map(drop));
    let copies = Copies::start(&hub);
    warnings.set_backlog(copies.backlog.clone());

    let gateway = Gateway {
        handle: handle.clone(),
        hub: hub.clone(),
        bundles: bundles.clone(),
        background: background.clone(),
        copies,
        terminals: gateway_terminals,
        relay,
        key_ring,
        warnings: warnings.clone(),
        sources: sources.clone(),
        redirects: Redirects::default(),
        spread: Spread::default(),
        turnstile: Turnstile::default(),
    };

    let summaries = Summaries { explainer: explainer.clone(), terminals: terminals.clone() };
    let jobs = Jobs::new(files.clone(), summaries, warnings.clone(), background.clone());
    Ok(Work {
        jobs: jobs.clone(),
        pipelines,
        files,
        logs: Logs::new(handle.clone(), hub.clone(), archive, warnings.clone(), background.clone()),
        scheduler: Scheduler::new(handle, jobs, explainer.clone(), census.clone(), warnings, background.clone()),
        workers: Workers::new(gateway, census.clone()),
        peer: JobParts { hub, bundles, census, flusher, leader, explainer, terminals, background: background.clone() },
        sources,
        background,
    })
}

impl Work {
    /// Ends all streams and loops, and waits up to [`SHUTDOWN_TIMEOUT`] for them.
    pub async fn shutdown(&self) {
        if timeout(SHUTDOWN_TIMEOUT, self.background.shut_down()).await.is_err() {
            tracing::warn!("timed out waiting for streams to close");
        }
    }
}

struct ReplicaLedger {
    handle: Handle,
}

impl Ledger for ReplicaLedger {
    fn state(&self) -> State {
        self.handle.view().state
    }

    fn feature_level(&self) -> u32 {
        self.handle.inspect(State::feature_level)
    }

    fn watch_job(&self, job: JobId) -> watch::Receiver<u64> {
        self.handle.subscribe(Topic::Job(job))
    }

    fn watch_worker(&self, worker: WorkerId) -> watch::Receiver<u64> {
        self.handle.subscribe(Topic::Worker(worker))
    }

    fn reaches_majority(&self, by: Instant) -> BoxFuture<'_, bool> {
        self.handle.read(by).map(|read| read.is_ok()).boxed()
    }

    fn slack(&self) -> Duration {
        self.handle.slack()
    }

    fn disk_hangs(&self) -> bool {
        matches!(self.handle.unhealthy(), Some((hodei_raft::Unhealthy::DiskHangs, _)))
    }

    fn commit(&self, command: Command, by: Instant) -> BoxFuture<'_, Result<(), Status>> {
        let proposal = self.handle.propose(Envelope { caller: Caller::Node(self.handle.node_id()), command }, by);
        async move {
            match proposal.await.map_err(error::propose)?.outcome {
                Outcome::Refused(refusal) => Err(error::refusal(&refusal)),
                _ => Ok(()),
            }
        }
        .boxed()
    }

    fn describe(&self, job: JobId) -> BoxFuture<'_, Option<JobEnd>> {
        describe::job_end(&self.handle, job).boxed()
    }
}

struct PeerUpstream {
    members: Arc<dyn Members>,
}

impl PeerUpstream {
    fn client(&self, node: NodeId) -> Result<PeerServiceClient<Channel>, Status> {
        let unknown = || error::unavailable(format!("the address of node {node} is not known"));
        let channel = self.members.bulk_channel(node).ok_or_else(unknown)?;
        Ok(PeerServiceClient::new(channel).max_decoding_message_size(hodei_proto::MAX_MESSAGE_BYTES))
    }
}

/// The messages of a stream until its end or an error.
fn messages<T: Send + 'static>(answers: Streaming<T>) -> BoxStream<'static, Result<T, Status>> {
    let answers = stream::unfold(Some(answers), |answers| async move {
        let mut answers = answers?;
        match answers.message().await {
            Ok(Some(answer)) => Some((Ok(answer), Some(answers))),
            Ok(None) => None,
            Err(status) => Some((Err(status), None)),
        }
    });
    answers.boxed()
}

impl Upstream for PeerUpstream {
    fn pull(&self, holder: NodeId, request: PullLogRequest) -> BoxFuture<'_, Result<PullResponses, Status>> {
        async move { Ok(messages(self.client(holder)?.pull_log(request).await?.into_inner())) }.boxed()
    }

    fn pull_small(
        &self,
        holder: NodeId,
        request: PullSmallLogsRequest,
    ) -> BoxFuture<'_, Result<PullSmallLogsResponse, Status>> {
        async move { Ok(self.client(holder)?.pull_small_logs(request).await?.into_inner()) }.boxed()
    }

    fn copy_logs(
        &self,
        partner: NodeId,
        requests: mpsc::Receiver<CopyLogsRequest>,
    ) -> BoxFuture<'_, Result<CopyResponses, Status>> {
        let requests = ReceiverStream::new(requests);
        async move { Ok(messages(self.client(partner)?.copy_logs(requests).await?.into_inner())) }.boxed()
    }

    fn silent_for(&self, node: NodeId) -> Duration {
        self.members.silent_for(node)
    }

    fn unhealthy_for(&self, node: NodeId) -> Duration {
        self.members.unhealthy_for(node)
    }
}

impl BundlePeers for PeerUpstream {
    fn copy_bundle(
        &self,
        node: NodeId,
        requests: mpsc::Receiver<UploadRequest>,
    ) -> BoxFuture<'_, Result<UploadResponses, Status>> {
        let requests = ReceiverStream::new(requests);
        async move { Ok(messages(self.client(node)?.copy_bundle(requests).await?.into_inner())) }.boxed()
    }

    fn copy_small_bundles(&self, node: NodeId, request: CopySmallBundlesRequest) -> BoxFuture<'_, Result<(), Status>> {
        async move { self.client(node)?.copy_small_bundles(request).await.map(drop) }.boxed()
    }

    fn pull_bundles(
        &self,
        node: NodeId,
        request: ReadBundlesRequest,
    ) -> BoxFuture<'_, Result<PullBundlesResponse, Status>> {
        async move { Ok(self.client(node)?.pull_bundles(request).await?.into_inner()) }.boxed()
    }
}

#[cfg(test)]
mod tests;

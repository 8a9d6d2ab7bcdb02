//! Reads linked secrets from their sources, such as Vault.
//!
//! Each node checks the sources that links name, and sends the results with each Hello ([`mod@health`]).
//! [`Sources::read`] calls a source on this node or, if it fails here, on a node where it works. So a source is down
//! only if it works on no node. The leader then assigns no jobs that need it ([`outages`]). A source may also fail for
//! a single reference, so the same checks and rules apply to each reference whose read has failed.
//!
//! An attempt calls a source once for all its references with the same path ([`mod@attempt`]). Throttling is not a
//! failure: the read backs off and retries.
//!
//! The value of a linked secret is never in the state or on disk. The gateway reads it from its source before it sends
//! `RunJob`. Only the values that providers use are cached in memory ([`LinkedValues`]).

mod attempt;
mod cache;
mod health;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf, absolute},
    sync::Arc,
    time::Duration,
};

use hodei_api_types::convert::secrets::check_value;
use hodei_common::retry::Backoff;
use hodei_proto::v1::{
    self, FetchLinkedSecretRequest, fetch_linked_secret_response::Result as Fetched,
    secret_service_client::SecretServiceClient,
};
pub use hodei_providers::secret_source::SourceError;
use hodei_providers::{
    Secret,
    secret_source::{self, CALL_TIMEOUT, CallingNode, GetRequest, SourceValues},
};
use hodei_raft::{Dialer, Handle};
use hodei_state::{
    ids::{AttemptRef, Caller, NodeId},
    secret_link::SecretLink,
};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore},
    time::{Instant, sleep, timeout_at},
};

use self::health::SuspectGuard;
pub use self::{
    cache::LinkedValues,
    health::{health, outages},
};
use crate::members::peers::warnings::Warnings;

/// The maximum number of concurrent calls per source and node.
const MAX_CALLS: usize = 16;
/// The delay before a read is retried. It gives the leader time to learn of an outage, so that a freed slot does not
/// go to another job that needs the same source.
const RETRY_DELAY: Duration = Duration::from_secs(3);
const THROTTLE_BACKOFF: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(4));

/// The attempt that a value is for, and the owner of its job.
pub type Recipient = (AttemptRef, Caller);

/// The secret sources as this node reaches them. Cheap to clone.
#[derive(Clone)]
pub struct Sources(Arc<Shared>);

struct Shared {
    handle: Handle,
    dialer: Arc<dyn Dialer>,
    warnings: Arc<Warnings>,
    directory: PathBuf,
    /// The directory with the node's certificate and key.
    pki: PathBuf,
    /// Limits concurrent calls per source, so that a hanging source does not block the others.
    permits: Mutex<BTreeMap<String, Arc<Semaphore>>>,
    /// Source and reference of each read that has failed here, until a read succeeds.
    suspects: Mutex<BTreeSet<(String, String)>>,
    /// Triggers an early check of the sources.
    check_now: Notify,
}

/// The deadlines of a read: its call to the source must start by `start_by` and finish by `end_by`. Without `start_by`,
/// each call in a long queue would start just before `end_by`, and none would finish.
#[derive(Clone, Copy, Debug)]
struct Deadline {
    start_by: Instant,
    end_by: Instant,
}

impl Deadline {
    fn at(end_by: Instant) -> Self {
        let for_call = CALL_TIMEOUT.min(end_by.saturating_duration_since(Instant::now()) / 2);
        Self { start_by: end_by - for_call, end_by }
    }
}

impl Sources {
    /// `data_dir` holds the certificate that sources may log in with. The caller must spawn [`Sources::monitor`].
    pub fn new(handle: Handle, dialer: Arc<dyn Dialer>, warnings: Arc<Warnings>, data_dir: &Path) -> io::Result<Self> {
        // Use absolute paths, because a source's executable runs in another working directory.
        let directory = absolute(secret_source::directory())?;
        let pki = absolute(data_dir.join("pki"))?;
        Ok(Self(Arc::new(Shared {
            handle,
            dialer,
            warnings,
            directory,
            pki,
            permits: Mutex::default(),
            suspects: Mutex::default(),
            check_now: Notify::new(),
        })))
    }

    /// Reads a value. Tries once on each node where the source is not known to fail.
    ///
    /// # Errors
    /// The source refuses, or no node has read the value in time.
    pub async fn read(&self, link: &SecretLink, end_by: Instant) -> Result<Secret, SourceError> {
        let nodes = self.candidates(link).map_err(SourceError::Unavailable)?;
        Ok(self.try_nodes(nodes, &request(link), Deadline::at(end_by)).await?.value)
    }

    /// Tests whether a new link can be read. Tries every node, because health checks cover only the sources of stored
    /// links, so it may be unknown where this source works.
    ///
    /// # Errors
    /// [`SourceError::Busy`] if there is no result by `end_by`. Any other error means that the link fails.
    pub async fn test_link(&self, link: &SecretLink, end_by: Instant) -> Result<(), SourceError> {
        let candidates = self.candidates(link);
        let mut nodes = candidates.clone().unwrap_or_else(|_| vec![self.0.handle.node_id()]);
        let others: Vec<_> = self.0.handle.inspect(|state| {
            let members = state.members().filter(|member| member.removed_at.is_none());
            members.map(|member| member.id).filter(|node| !nodes.contains(node)).collect()
        });
        nodes.extend(others);

        match (self.try_nodes(nodes, &request(link), Deadline::at(end_by)).await, candidates) {
            (Err(SourceError::Busy(_)), Err(outage)) => Err(SourceError::Unavailable(outage)),
            (read, _) => read.map(drop),
        }
    }

    /// Calls the source on this node for another node.
    pub async fn read_for_peer(
        &self,
        request: &FetchLinkedSecretRequest,
        start_by: Instant,
    ) -> Result<SourceValues, SourceError> {
        self.call(request, start_by).await
    }

    /// Tries the nodes in order until the source returns a value or refuses. If all fail, returns the first error.
    async fn try_nodes(
        &self,
        nodes: Vec<NodeId>,
        request: &FetchLinkedSecretRequest,
        deadline: Deadline,
    ) -> Result<SourceValues, SourceError> {
        let source = request.link.as_ref().map_or("", |link| &link.source);
        let mut first_error = None;
        for node in nodes {
            let read = timeout_at(deadline.end_by, self.read_on(node, request, deadline)).await;
            let on_node = |reason| format!("source {source} on node {node}: {reason}");
            let error = match read.unwrap_or_else(|_| Err(timed_out())) {
                Ok(values) => return Ok(values),
                Err(SourceError::Refused(reason)) => {
                    return Err(SourceError::Refused(format!("source {source}: {reason}")));
                }
                Err(SourceError::Busy(reason)) => SourceError::Busy(on_node(reason)),
                Err(SourceError::Unavailable(reason)) => SourceError::Unavailable(on_node(reason)),
            };
            first_error.get_or_insert(error);

            if Instant::now() >= deadline.start_by {
                break;
            }
        }
        Err(first_error.unwrap_or_else(|| unavailable("no node can read it")))
    }

    /// Reads on one node, and waits while the source throttles.
    async fn read_on(
        &self,
        node: NodeId,
        request: &FetchLinkedSecretRequest,
        deadline: Deadline,
    ) -> Result<SourceValues, SourceError> {
        let mut backoff = THROTTLE_BACKOFF;
        loop {
            let read = if node == self.0.handle.node_id() {
                self.call(request, deadline.start_by).await
            } else {
                self.call_remote(node, request, deadline).await
            };

            let delay = backoff.next_jittered(0.5);
            match read {
                Err(SourceError::Busy(_)) if Instant::now() + delay < deadline.start_by => sleep(delay).await,
                read => return read,
            }
        }
    }

    /// Runs the source's executable on this node, and validates the values that it returns. Fails with `Busy` if the
    /// concurrency limit keeps the call from starting by `start_by`.
    async fn call(&self, request: &FetchLinkedSecretRequest, start_by: Instant) -> Result<SourceValues, SourceError> {
        let v1::SecretLink { source, reference } = request.link.clone().unwrap_or_default();
        let command = self.0.directory.join(&source);
        let permits = Arc::clone(
            self.0.permits.lock().entry(source.clone()).or_insert_with(|| Arc::new(Semaphore::new(MAX_CALLS))),
        );
        let _permit = timeout_at(start_by, permits.acquire())
            .await
            .map_err(|_| SourceError::Busy("too many calls are waiting".to_owned()))?;

        let get = GetRequest {
            reference: &reference,
            job: Some(request.job_id.as_str()).filter(|job| !job.is_empty()),
            attempt: Some(request.attempt).filter(|attempt| *attempt > 0),
            owner: Some(request.owner.as_str()).filter(|owner| !owner.is_empty()),
        };
        let guard = SuspectGuard::new(self, source, reference.clone());
        let read = secret_source::get(&command, &self.calling_node(), get).await;
        guard.finish(&read);

        let SourceValues { value, mut others } = read?;
        check_value(value.reveal().as_bytes()).map_err(|error| SourceError::Refused(error.to_string()))?;
        others.retain(|reference, value| {
            request.others.contains(reference) && check_value(value.reveal().as_bytes()).is_ok()
        });
        Ok(SourceValues { value, others })
    }

    /// Asks another node to call the source.
    async fn call_remote(
        &self,
        node: NodeId,
        request: &FetchLinkedSecretRequest,
        deadline: Deadline,
    ) -> Result<SourceValues, SourceError> {
        let channel = self.0.dialer.channel(node).ok_or_else(|| unavailable("its address is not known"))?;
        // Cap the timeout, so that a hanging node leaves time to try the next one.
        let within = deadline.end_by.saturating_duration_since(Instant::now()).min(CALL_TIMEOUT + RETRY_DELAY);
        let mut request = tonic::Request::new(request.clone());
        request.set_timeout(within);

        let response = SecretServiceClient::new(channel).fetch_linked_secret(request).await;
        let response = match response {
            Ok(response) => response.into_inner(),
            // The read's own deadline has passed, which does not show that the source is unavailable.
            Err(_) if Instant::now() >= deadline.end_by => return Err(timed_out()),
            Err(status) => return Err(unavailable(status.message())),
        };

        let others = response.others.into_iter().map(|other| (other.name, other.value.into())).collect();
        match response.result {
            Some(Fetched::Value(fetched)) => Ok(SourceValues { value: fetched.value.into(), others }),
            Some(Fetched::Refused(reason)) => Err(SourceError::Refused(reason)),
            Some(Fetched::Unavailable(reason)) => Err(SourceError::failed(reason)),
            None => Err(unavailable("empty response")),
        }
    }

    fn calling_node(&self) -> CallingNode {
        let Shared { handle, pki, .. } = &*self.0;
        CallingNode {
            cluster: handle.inspect(|state| state.cluster().map(|cluster| cluster.id.to_string())).unwrap_or_default(),
            node: handle.node_id(),
            certificate_file: pki.join("node.pem"),
            key_file: pki.join("node.key"),
        }
    }
}

/// Builds a request without a job's details.
fn request(SecretLink { source, reference, .. }: &SecretLink) -> FetchLinkedSecretRequest {
    let link = v1::SecretLink { source: source.clone(), reference: reference.clone() };
    FetchLinkedSecretRequest { link: Some(link), ..FetchLinkedSecretRequest::default() }
}

fn timed_out() -> SourceError {
    SourceError::Busy("timed out".to_owned())
}

fn unavailable(reason: &str) -> SourceError {
    SourceError::Unavailable(reason.to_owned())
}

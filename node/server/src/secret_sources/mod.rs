//! Reads linked secrets from their sources, such as Vault.
//!
//! Each node checks the sources that links name, and tells the others with each Hello ([`mod@health`]). [`Sources::read`] calls a source on
//! this node or, if it does not work here, on a node where it does. So a source is down only if it works on no node. Then the leader
//! assigns no jobs that need it ([`outages`]). A source may also fail for only one reference. So a node checks each reference whose read
//! has failed, until it works again, and the same rules hold for it.
//!
//! Values are never written anywhere. Only providers keep theirs in memory ([`LinkedValues`]).

mod cache;
mod health;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    path::{Path, PathBuf, absolute},
    sync::Arc,
    time::Duration,
};

use hodei_objects::convert::secrets::check_value;
use hodei_proto::v1::{
    self, FetchLinkedSecretRequest, fetch_linked_secret_response::Result as Fetched,
    secret_service_client::SecretServiceClient,
};
pub use hodei_providers::secret_source::SourceError;
use hodei_providers::{
    Secret,
    secret_source::{self, CALL_TIMEOUT, CallingNode, Get},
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

use self::health::Suspicion;
pub use self::{
    cache::LinkedValues,
    health::{health, outages},
};
use crate::members::peers::warnings::Warnings;

/// Most calls of one source that run on a node at once.
const MAX_CALLS: usize = 16;
/// The time between two tries. It is longer than the leader needs to learn of an outage, so that a slot that is given back does not go
/// to the next job that needs the same source.
const RETRY_DELAY: Duration = Duration::from_secs(3);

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
    /// By source, so that one that hangs does not hold up the others.
    permits: Mutex<BTreeMap<String, Arc<Semaphore>>>,
    /// Source and reference of each read that has failed here, until a read succeeds.
    suspects: Mutex<BTreeSet<(String, String)>>,
    /// Has the sources checked before their time.
    check_now: Notify,
}

/// When a read has to end. No call starts after `start_by`: in a long queue, each call would start just before its deadline, and none
/// would finish.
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
    /// `data_dir` has the certificate with which sources may authenticate. Spawn [`Sources::monitor`].
    ///
    /// # Errors
    /// The working directory is unknown.
    pub fn new(handle: Handle, dialer: Arc<dyn Dialer>, warnings: Arc<Warnings>, data_dir: &Path) -> io::Result<Self> {
        // Sources run in another working directory.
        let (directory, pki) = (absolute(secret_source::directory())?, absolute(data_dir.join("pki"))?);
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
        self.try_nodes(link, None, Deadline::at(end_by)).await
    }

    /// Reads a value for an attempt. Tries again until `end_by`, or until the source is known to be down.
    ///
    /// # Errors
    /// As [`Sources::read`].
    pub async fn read_for(
        &self,
        recipient: Recipient,
        link: &SecretLink,
        end_by: Instant,
    ) -> Result<Secret, SourceError> {
        let deadline = Deadline::at(end_by);
        let is_down = || self.candidates(link).is_err();
        loop {
            let was_down = is_down();
            let error = match self.try_nodes(link, Some(recipient), deadline).await {
                Err(error @ SourceError::Unavailable(_)) if Instant::now() + RETRY_DELAY < deadline.start_by => error,
                read => return read,
            };
            sleep(RETRY_DELAY).await;
            if was_down && is_down() {
                return Err(error);
            }
        }
    }

    /// Calls the source on this node for another node.
    ///
    /// # Errors
    /// As [`Sources::read`].
    pub async fn read_for_peer(
        &self,
        request: &FetchLinkedSecretRequest,
        start_by: Instant,
    ) -> Result<Secret, SourceError> {
        self.call(request, start_by).await
    }

    async fn try_nodes(
        &self,
        link: &SecretLink,
        recipient: Option<Recipient>,
        deadline: Deadline,
    ) -> Result<Secret, SourceError> {
        let SecretLink { source, reference, .. } = link;
        let request = FetchLinkedSecretRequest {
            link: Some(v1::SecretLink { source: source.clone(), reference: reference.clone() }),
            job_id: recipient.map(|(attempt, _)| attempt.job.to_string()).unwrap_or_default(),
            attempt: recipient.map_or(0, |(attempt, _)| attempt.attempt),
            owner: recipient.map(|(_, owner)| owner.to_string()).unwrap_or_default(),
        };
        let mut first_error = None;
        for node in self.candidates(link).map_err(SourceError::Unavailable)? {
            let read = async {
                if node == self.0.handle.node_id() {
                    self.call(&request, deadline.start_by).await
                } else {
                    self.ask(node, &request, deadline).await
                }
            };
            match timeout_at(deadline.end_by, read).await.unwrap_or_else(|_| Err(unavailable("timed out"))) {
                Ok(value) => return Ok(value),
                Err(SourceError::Refused(why)) => return Err(SourceError::Refused(format!("source {source}: {why}"))),
                Err(SourceError::Unavailable(why)) => {
                    first_error.get_or_insert_with(|| format!("source {source} on node {node}: {why}"))
                }
            };
            if Instant::now() >= deadline.start_by {
                break;
            }
        }
        Err(SourceError::Unavailable(first_error.unwrap_or_default()))
    }

    async fn call(&self, request: &FetchLinkedSecretRequest, start_by: Instant) -> Result<Secret, SourceError> {
        let v1::SecretLink { source, reference } = request.link.clone().unwrap_or_default();
        let command = self.0.directory.join(&source);
        let permits = Arc::clone(
            self.0.permits.lock().entry(source.clone()).or_insert_with(|| Arc::new(Semaphore::new(MAX_CALLS))),
        );
        let _permit =
            timeout_at(start_by, permits.acquire()).await.map_err(|_| unavailable("too many calls are waiting"))?;
        let get = Get {
            reference: &reference,
            job: Some(request.job_id.as_str()).filter(|job| !job.is_empty()),
            attempt: Some(request.attempt).filter(|attempt| *attempt > 0),
            owner: Some(request.owner.as_str()).filter(|owner| !owner.is_empty()),
        };
        let suspicion = Suspicion::new(self, source, reference.clone());
        let read = secret_source::get(&command, &self.calling_node(), get).await;
        suspicion.judge(&read);
        let value = read?;
        check_value(value.reveal().as_bytes()).map_err(|bad| SourceError::Refused(bad.to_string()))?;
        Ok(value)
    }

    async fn ask(
        &self,
        node: NodeId,
        request: &FetchLinkedSecretRequest,
        deadline: Deadline,
    ) -> Result<Secret, SourceError> {
        let channel = self.0.dialer.channel(node).ok_or_else(|| unavailable("its address is not known"))?;
        // A node that hangs must leave time for the next one.
        let within = deadline.end_by.saturating_duration_since(Instant::now()).min(CALL_TIMEOUT + RETRY_DELAY);
        let mut request = tonic::Request::new(request.clone());
        request.set_timeout(within);
        let response = SecretServiceClient::new(channel).fetch_linked_secret(request).await;
        match response.map_err(|status| unavailable(status.message()))?.into_inner().result {
            Some(Fetched::Value(fetched)) => Ok(fetched.value.into()),
            Some(Fetched::Refused(why)) => Err(SourceError::Refused(why)),
            Some(Fetched::Unavailable(why)) => Err(SourceError::Unavailable(why)),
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

fn unavailable(why: &str) -> SourceError {
    SourceError::Unavailable(why.to_owned())
}

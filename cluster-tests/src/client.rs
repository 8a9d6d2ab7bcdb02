//! Persistent gRPC clients with mutual TLS, as applications use them.

use std::{error::Error, fmt::Display, fs, io, path::Path, time::Duration};

use hodei_common::net;
use hodei_proto::v1::{
    self as wire, JobSelector, JobSpec, LogEvent, QueueJobRequest, Shell, SubscribeLogsRequest,
    cluster_service_client::ClusterServiceClient, job_execution_service_client::JobExecutionServiceClient,
    log_event::Kind, log_stream_service_client::LogStreamServiceClient,
};
use hyper_util::rt::TokioIo;
use tokio::time::timeout;
use tonic::{
    Request, Status, Streaming,
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity},
};
use tower::service_fn;
use uuid::Uuid;

/// The name under which clients connect to every node.
const SERVER_NAME: &str = "node.hodei.internal";
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// A connection to one node. It is opened at its first use and again after it has broken. Clones share the connection.
#[derive(Clone, Debug)]
pub struct Client {
    channel: Channel,
}

impl Client {
    /// A client of the node at `address`, with the identity in `dir` (ca.pem, cert.pem, key.pem).
    pub fn new(address: impl Display, dir: &Path) -> Result<Self, Box<dyn Error>> {
        Self::with_identity(address, read(dir, "ca.pem")?, read(dir, "cert.pem")?, read(dir, "key.pem")?)
    }

    /// A client of the node at `address` that trusts `ca` and shows `certificate`. All arguments are PEM.
    pub fn with_identity(
        address: impl Display,
        ca: impl AsRef<[u8]>,
        certificate: impl AsRef<[u8]>,
        key: impl AsRef<[u8]>,
    ) -> Result<Self, Box<dyn Error>> {
        Self::lazy(address, trust(ca).identity(Identity::from_pem(certificate, key)))
    }

    /// A client that trusts the CA in `dir` and shows no certificate.
    pub fn without_identity(address: impl Display, dir: &Path) -> Result<Self, Box<dyn Error>> {
        Self::lazy(address, trust(read(dir, "ca.pem")?))
    }

    fn lazy(address: impl Display, tls: ClientTlsConfig) -> Result<Self, Box<dyn Error>> {
        let address = address.to_string();
        let endpoint = Endpoint::from_shared(format!("https://{address}"))?.tls_config(tls)?;
        let connect = service_fn(move |_| {
            let address = address.clone();
            async move { timeout(CONNECT_TIMEOUT, net::connect(&address)).await?.map(TokioIo::new) }
        });
        Ok(Self { channel: endpoint.connect_with_connector_lazy(connect) })
    }

    /// The connection, for services that have no method here.
    pub fn channel(&self) -> Channel {
        self.channel.clone()
    }

    pub fn jobs(&self) -> JobExecutionServiceClient<Channel> {
        JobExecutionServiceClient::new(self.channel.clone())
    }

    #[must_use]
    pub fn logs(&self) -> LogStreamServiceClient<Channel> {
        LogStreamServiceClient::new(self.channel.clone()).max_decoding_message_size(64 << 20)
    }

    pub fn cluster(&self) -> ClusterServiceClient<Channel> {
        ClusterServiceClient::new(self.channel.clone())
    }

    /// Submits `spec` under a new id. `within` is the request's timeout.
    pub async fn submit(&self, spec: JobSpec, within: Duration) -> Result<String, Status> {
        self.submit_as(&Uuid::now_v7().to_string(), spec, within).await
    }

    /// Submits `spec` under `id`. `within` is the request's timeout.
    pub async fn submit_as(&self, id: &str, spec: JobSpec, within: Duration) -> Result<String, Status> {
        let message = QueueJobRequest { id: id.to_owned(), spec: Some(spec), idempotency_key: String::new() };
        let mut request = Request::new(message);
        request.set_timeout(within);
        Ok(self.jobs().queue_job(request).await?.into_inner().id)
    }

    /// Follows the job's log from its first entry until the job ends.
    ///
    /// # Errors
    /// The node's error, or a broken stream.
    pub async fn follow(&self, job: &str) -> Result<Log, Status> {
        let request = SubscribeLogsRequest {
            job: Some(JobSelector { text: job.to_owned() }),
            follow: true,
            ..SubscribeLogsRequest::default()
        };
        Log::collect(self.logs().subscribe_logs(request).await?.into_inner()).await
    }
}

fn trust(ca: impl AsRef<[u8]>) -> ClientTlsConfig {
    ClientTlsConfig::new().domain_name(SERVER_NAME).ca_certificate(Certificate::from_pem(ca))
}

fn read(dir: &Path, name: &str) -> io::Result<Vec<u8>> {
    let path = dir.join(name);
    fs::read(&path).map_err(|e| io::Error::new(e.kind(), format!("{}: {e}", path.display())))
}

/// A job that executes `cmd args`, with defaults for everything else.
pub fn shell(cmd: &str, args: &[&str]) -> JobSpec {
    let args = args.iter().map(|&arg| arg.to_owned()).collect();
    let kind = wire::command::Kind::Shell(Shell { cmd: cmd.to_owned(), args });
    JobSpec { command: Some(wire::Command { kind: Some(kind) }), ..JobSpec::default() }
}

/// `LogBatch.kinds`: standard output.
pub const STDOUT: u32 = 1;
/// `LogBatch.kinds`: standard error.
pub const STDERR: u32 = 2;
/// `LogBatch.kinds`: lines were lost.
pub const GAP: u32 = 3;

/// One entry of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// The number of the attempt: 1, 2, 3 …
    pub attempt: u32,
    /// The sequence number across both streams, starting with 1.
    pub sequence: u64,
    /// [`STDOUT`], [`STDERR`] or [`GAP`].
    pub kind: u32,
    pub data: Vec<u8>,
}

/// A log as a client has received it.
#[derive(Clone, Debug, Default)]
pub struct Log {
    /// The entries in the order of arrival.
    pub entries: Vec<Entry>,
    /// The end-of-log events that the stream has sent for the job's attempts.
    pub ends: Vec<wire::AttemptLogEnd>,
    /// The job in its final state, if the stream included a `JobEnd` event.
    pub job: Option<wire::Job>,
}

impl Log {
    async fn collect(mut stream: Streaming<LogEvent>) -> Result<Self, Status> {
        let mut log = Self::default();
        while let Some(event) = stream.message().await? {
            match event.kind {
                Some(Kind::Batch(batch)) => log.push(&batch),
                Some(Kind::AttemptEnd(end)) => log.ends.push(end),
                Some(Kind::JobEnd(end)) => log.job = end.job,
                Some(Kind::Notice(_)) | None => {}
            }
        }
        Ok(log)
    }

    fn push(&mut self, batch: &wire::LogBatch) {
        let attempt = batch.attempt.as_ref().map_or(0, |attempt| attempt.attempt);
        let mut at = 0;
        for (i, (&len, &kind)) in batch.lens.iter().zip(&batch.kinds).enumerate() {
            let end = at + len as usize;
            let data = batch.data[at..end].to_vec();
            self.entries.push(Entry { attempt, sequence: batch.first_sequence + i as u64, kind, data });
            at = end;
        }
    }

    /// The bytes of one stream, of all attempts in order.
    pub fn bytes(&self, kind: u32) -> Vec<u8> {
        self.entries.iter().filter(|entry| entry.kind == kind).flat_map(|entry| entry.data.clone()).collect()
    }

    /// Whether the sequence of every attempt is 1, 2, 3 … without a gap, a repetition or a gap record.
    pub fn is_contiguous(&self) -> bool {
        let mut attempt = 0;
        let mut next_sequence = 1;
        for entry in &self.entries {
            if entry.attempt != attempt {
                attempt = entry.attempt;
                next_sequence = 1;
            }
            if entry.sequence != next_sequence || entry.kind == GAP {
                return false;
            }
            next_sequence += 1;
        }
        true
    }
}

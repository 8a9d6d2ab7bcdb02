//! The connection to a node that all attempts share. They use it to transfer files, and to reach rank 0 of a gang. This
//! module also has the retry policy of transfers.
//!
//! The connection goes to the session's gateway, because other nodes may not know yet which attempts this agent has.
//! After a failure it goes to the next node. All calls pass [encoded](crate::link::rpc) messages.

use std::{
    io,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use bytes::Bytes;
use futures::future::BoxFuture;
use hodei_common::retry::Backoff;
use hodei_proto::v1::ErrorDetail;
use parking_lot::Mutex;
use prost::Message;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Status, Streaming, client::Grpc, codegen::http::uri::PathAndQuery, transport::Channel};

use super::TransferError;
use crate::{
    attempts::attempt::{Attempt, StopRequest},
    link::{
        Dial,
        rpc::{Encoded, decode},
        servers::{MIN_DELAY_SHARE, RECONNECT_BACKOFF, Servers},
    },
};

/// How long a call may go without sending or receiving a message.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// The total [`cost`] of failures after which a transfer gives up. Progress resets the count. Most retries are 1 to 2 s
/// apart.
const RETRY_BUDGET: u32 = 1_800;
/// How long outputs wait on this machine while the nodes have no space.
const NO_SPACE_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
/// [`NO_SPACE_TIMEOUT`] for a cancelled job, so that its owner can cut the wait short.
const CANCELLED_NO_SPACE_TIMEOUT: Duration = Duration::from_secs(600);
/// How long a periodic checkpoint is retried without progress. The job's owner is then told, and a newer one follows.
const PERIODIC_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(30);
/// How long the last checkpoint of an attempt is retried without progress. The outputs and the result wait for it.
const FINAL_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(300);
/// The metadata key under which a status carries its `ErrorDetail`.
const DETAIL_KEY: &str = "hodei-error-bin";

type Dialer = Box<dyn Fn(String) -> BoxFuture<'static, io::Result<Channel>> + Send + Sync>;

pub struct Nodes {
    dial: Dialer,
    route: Mutex<Route>,
    /// Held while connecting, so that concurrent attempts share one connection.
    dialing: tokio::sync::Mutex<()>,
    /// Whether the cluster accepts small outputs inline with a result, according to the latest `RunJob`.
    pub takes_small_outputs: AtomicBool,
}

struct Route {
    servers: Servers,
    channel: Option<Channel>,
    /// Incremented whenever the node changes, so that calls that fail together cause only one failover.
    generation: u64,
}

/// What a transfer carries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// Inputs or outputs.
    Files,
    PeriodicCheckpoint,
    FinalCheckpoint,
}

impl Purpose {
    /// What users see while an upload runs.
    pub(super) fn action(self) -> &'static str {
        if self == Self::Files { "uploading outputs" } else { "uploading the checkpoint" }
    }
}

/// The retry state of one transfer.
pub struct RetryState<'a> {
    nodes: &'a Nodes,
    pub attempt: &'a Attempt,
    pub(super) purpose: Purpose,
    /// The [`Route::generation`] of the last call.
    generation: u64,
    furthest_position: u64,
    /// The used part of the [`RETRY_BUDGET`].
    spent_budget: u32,
    /// When the transfer started, or last made progress.
    advanced_at: Instant,
    backoff: Backoff,
}

impl Nodes {
    pub fn new<D: Dial>(dialer: Arc<D>, servers: Servers) -> Self {
        let dial: Dialer = Box::new(move |server| {
            let dialer = Arc::clone(&dialer);
            Box::pin(async move { dialer.dial_for_files(&server).await })
        });
        Self {
            dial,
            route: Mutex::new(Route { servers, channel: None, generation: 0 }),
            dialing: tokio::sync::Mutex::default(),
            takes_small_outputs: AtomicBool::new(false),
        }
    }

    /// Sends new calls to the current one of `servers`, which is the session's new gateway. Calls in progress are not
    /// affected.
    pub fn follow(&self, servers: Servers) {
        let mut route = self.route.lock();
        *route = Route { servers, channel: None, generation: route.generation + 1 };
    }

    pub fn retry_state<'a>(&'a self, attempt: &'a Attempt) -> RetryState<'a> {
        RetryState {
            nodes: self,
            attempt,
            purpose: Purpose::Files,
            generation: 0,
            furthest_position: 0,
            spent_budget: 0,
            advanced_at: Instant::now(),
            backoff: RECONNECT_BACKOFF,
        }
    }
}

impl RetryState<'_> {
    pub(super) fn with_purpose(self, purpose: Purpose) -> Self {
        Self { purpose, ..self }
    }

    /// Shows the transfer's status to users, unless that would hide the progress of a running job.
    pub(super) fn show(&self, status: String) {
        if self.purpose != Purpose::PeriodicCheckpoint {
            self.attempt.set_transfer(Some(status));
        }
    }

    /// Calls a method, and waits for the node to accept the call.
    pub async fn call(
        &mut self,
        path: &'static str,
        requests: mpsc::Receiver<Bytes>,
    ) -> Result<Streaming<Bytes>, Status> {
        let mut client = Grpc::new(self.channel().await?);
        let calling = async {
            client.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
            client
                .streaming(Request::new(ReceiverStream::new(requests)), PathAndQuery::from_static(path), Encoded)
                .await
        };
        Ok(timeout(STALL_TIMEOUT, calling).await.map_err(|_| stalled())??.into_inner())
    }

    /// Calls a method with one request, and waits for its response.
    pub async fn call_unary(&mut self, path: &'static str, request: &impl Message) -> Result<(), Status> {
        self.ask::<()>(path, request).await
    }

    /// Like [`Self::call_unary`], and returns the response.
    pub(super) async fn ask<T: Message + Default>(
        &mut self,
        path: &'static str,
        request: &impl Message,
    ) -> Result<T, Status> {
        let (_, requests) = requests(request);
        let mut responses = self.call(path, requests).await?;
        let response = next(&mut responses).await?.ok_or_else(stalled)?;

        // Read the end of the stream. Dropping it earlier would reset it, and nodes close connections with many resets.
        let _ = next(&mut responses).await;
        decode(response)
    }

    /// Returns the shared connection to the current node, and opens it if there is none.
    async fn channel(&mut self) -> Result<Channel, Status> {
        let _dial_guard = self.nodes.dialing.lock().await;
        let server = {
            let route = self.nodes.route.lock();
            self.generation = route.generation;
            if let Some(channel) = &route.channel {
                return Ok(channel.clone());
            }
            route.servers.current().unwrap_or_default()
        };

        match (self.nodes.dial)(server).await {
            Ok(channel) => {
                // Share the connection only if the current node has not changed while connecting.
                let mut route = self.nodes.route.lock();
                if route.generation == self.generation {
                    route.channel = Some(channel.clone());
                }
                Ok(channel)
            }
            Err(error) => {
                // Fail over while the lock is held, so that waiting calls do not try the same node.
                self.fail_over();
                Err(Status::unavailable(error.to_string()))
            }
        }
    }

    /// Switches to the next node, unless another call has already done so.
    pub fn fail_over(&self) {
        let mut route = self.nodes.route.lock();
        if route.generation == self.generation {
            route.servers.record_failure();
            route.channel = None;
            route.generation = self.generation + 1;
        }
    }

    /// Records the transfer's position. New progress resets the retry budget and the backoff.
    pub fn record_progress(&mut self, position: u64) {
        if position > self.furthest_position {
            self.furthest_position = position;
            self.spent_budget = 0;
            self.backoff = RECONNECT_BACKOFF;
            self.advanced_at = Instant::now();
        }
    }

    /// Handles a failed call: switches to another node, and sleeps before the retry.
    ///
    /// # Errors
    /// The retry budget is used up.
    pub async fn back_off(&mut self, status: &Status) -> Result<(), TransferError> {
        let code = status.code();
        let message = status.message();
        tracing::info!(?code, why = message, "a file transfer failed");
        self.fail_over();

        // A `no_space` error names a field if the bundle can never fit. Otherwise the node is only full for now.
        let space_error = no_space(status);
        let is_too_large = space_error.as_ref().is_some_and(|detail| !detail.field.is_empty());
        if space_error.is_some() && !is_too_large {
            // Retention or an operator may free space, so retry until a timeout. Until then, the retry budget is
            // reset, including the part that failures of other nodes have used.
            let is_cancelled = matches!(*self.attempt.stop_requests().borrow(), StopRequest::Cancel { .. });
            let limit = if is_cancelled { CANCELLED_NO_SPACE_TIMEOUT } else { NO_SPACE_TIMEOUT };
            self.spent_budget = if self.advanced_at.elapsed() < limit { 0 } else { RETRY_BUDGET };
        } else {
            self.spent_budget += cost(status);
        }

        let has_timed_out = match self.purpose {
            Purpose::Files => false,
            Purpose::PeriodicCheckpoint => self.advanced_at.elapsed() >= PERIODIC_CHECKPOINT_TIMEOUT,
            Purpose::FinalCheckpoint => self.advanced_at.elapsed() >= FINAL_CHECKPOINT_TIMEOUT,
        };
        if has_timed_out || self.spent_budget >= RETRY_BUDGET {
            let message = message.to_owned();
            return Err(match code {
                _ if is_too_large => TransferError::TooLarge(message),
                Code::NotFound | Code::DataLoss | Code::InvalidArgument => TransferError::Permanent(message),
                _ => TransferError::Transient(message),
            });
        }

        self.show(format!("waiting for a node to transfer files: {message}"));
        sleep(self.backoff.next_jittered(MIN_DELAY_SHARE)).await;
        Ok(())
    }
}

/// How much of the [`RETRY_BUDGET`] a failure uses.
fn cost(status: &Status) -> u32 {
    match status.code() {
        // Retry a few times, because one node may lag behind or have a bad copy.
        Code::NotFound
        | Code::DataLoss
        | Code::InvalidArgument
        | Code::OutOfRange
        | Code::PermissionDenied
        | Code::FailedPrecondition
        | Code::Unimplemented => RETRY_BUDGET / 6,
        // The bundle is larger than all of that node's space.
        _ if no_space(status).is_some() => RETRY_BUDGET / 6,
        // Retry for about 45 minutes: the cluster, or the node that holds the bundle, may come back.
        _ => 1,
    }
}

fn no_space(status: &Status) -> Option<ErrorDetail> {
    let detail = decode::<ErrorDetail>(status.metadata().get_bin(DETAIL_KEY)?.to_bytes().ok()?).ok();
    detail.filter(|detail| detail.code == "no_space")
}

/// Creates a request stream that starts with `first`. The stream ends when the sender is dropped.
pub fn requests(first: &impl Message) -> (mpsc::Sender<Bytes>, mpsc::Receiver<Bytes>) {
    let (sender, receiver) = mpsc::channel(1);
    sender.try_send(first.encode_to_vec().into()).expect("a new channel has capacity");
    (sender, receiver)
}

/// The next response of a call; `None` after the last one.
pub(super) async fn next(responses: &mut Streaming<Bytes>) -> Result<Option<Bytes>, Status> {
    timeout(STALL_TIMEOUT, responses.message()).await.map_err(|_| stalled())?
}

pub(super) fn stalled() -> Status {
    Status::deadline_exceeded("the node does not answer")
}

#[cfg(test)]
mod tests {
    use tonic::metadata::MetadataValue;

    use super::*;
    use crate::{log::Log, store::key::AttemptKey};

    #[tokio::test(start_paused = true)]
    async fn only_the_outputs_of_a_job_that_is_not_cancelled_wait_a_day_for_space() {
        let nodes = Nodes {
            dial: Box::new(|_| unreachable!("no call is made")),
            route: Mutex::new(Route { servers: Servers::new(vec!["a".into()], &[]), channel: None, generation: 0 }),
            dialing: tokio::sync::Mutex::default(),
            takes_small_outputs: AtomicBool::new(false),
        };
        let detail = ErrorDetail { code: "no_space".to_owned(), ..ErrorDetail::default() };
        let mut full = Status::unavailable("full");
        full.metadata_mut().insert_bin(DETAIL_KEY, MetadataValue::from_bytes(&detail.encode_to_vec()));
        let cancel = StopRequest::Cancel { reason: String::new(), grace: Duration::ZERO };
        for (stop, purpose, minutes) in [
            (StopRequest::No, Purpose::Files, 24 * 60),
            (cancel, Purpose::Files, 10),
            (StopRequest::No, Purpose::FinalCheckpoint, 5),
            (StopRequest::No, Purpose::PeriodicCheckpoint, 0),
        ] {
            let key = AttemptKey { job: uuid::Uuid::nil(), attempt: 1, fence: 1 };
            let attempt = Attempt::recovered(key, Log::new(), None);
            attempt.stop(stop);
            let begun = Instant::now();
            let mut tries = nodes.retry_state(&attempt).with_purpose(purpose);
            while tries.back_off(&full).await.is_ok() {}
            assert_eq!(begun.elapsed().as_secs() / 60, minutes);
        }
    }
}

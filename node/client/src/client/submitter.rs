//! Submits many jobs over one stream.
//!
//! ```text
//! submit ─ queue ─ Driver ─ QueueJobs on one server ─ answer to each caller
//!                    │ the stream breaks, or its server is unavailable: fail over to the next server
//!                    └ a response names another node as leader: switch to that node, if it is reachable
//! ```
//!
//! A submission without a definite response is resent to the next server with the same id, until the client's request
//! timeout has passed. The failures are those of [`Client::write`].

use std::{collections::BTreeMap, time::Duration};

use futures::{
    FutureExt as _,
    future::{BoxFuture, Fuse, FusedFuture as _},
};
use hodei_api_types::error;
use hodei_proto::v1::{
    Leader, QueueJobRequest, QueueJobResponse, QueueJobsRequest, QueueJobsResponse,
    job_execution_service_client::JobExecutionServiceClient, queue_jobs_response::Result as Answer,
};
use prost::Message as _;
use tokio::{
    sync::{mpsc, oneshot},
    time::{Instant, sleep_until},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Streaming, transport::Channel};

use super::{
    Client, FailedTries, MIN_TRY_TIMEOUT, RequestKind, TryError,
    call::{downcast, erased},
    classify, server_timeout,
};
use crate::{
    failure::Failure,
    net::connector::{self, Traffic},
};

/// The maximum number of submissions in flight. Nodes have the same limit per stream.
pub const MAX_IN_FLIGHT: usize = 1_024;
/// Sending pauses while the submissions in flight exceed this size.
const MAX_IN_FLIGHT_BYTES: usize = 8 << 20;

/// Submits jobs. Clones share the stream.
#[derive(Clone)]
pub struct Submitter {
    queue: mpsc::Sender<Submission>,
    timeout: Duration,
}

struct Submission {
    request: QueueJobRequest,
    deadline: Instant,
    answer: oneshot::Sender<Result<QueueJobResponse, Failure>>,
}

impl Submitter {
    /// Returns a submitter and the future that drives it. The future ends when all clones of the submitter are dropped.
    pub fn new(client: &Client) -> (Self, BoxFuture<'_, ()>) {
        let (queue, submissions) = mpsc::channel(1);
        let driver = Driver {
            client,
            submissions: Some(submissions),
            pending: BTreeMap::new(),
            encoded_bytes: 0,
            last_number: 0,
            tried_leader: None,
            has_responded: false,
        };
        (Self { queue, timeout: client.request_timeout }, driver.run().boxed())
    }

    /// Waits for space in the queue, and submits a job. All tries use the request's id, so only one job is created.
    pub async fn submit(&self, request: QueueJobRequest) -> Result<QueueJobResponse, Failure> {
        let ended = || Failure::other("the submission stream is closed");
        let (answer, answered) = oneshot::channel();
        let permit = self.queue.reserve().await.map_err(|_| ended())?;
        permit.send(Submission { request, deadline: Instant::now() + self.timeout, answer });
        answered.await.map_err(|_| ended())?
    }
}

/// A submission without a definite answer.
struct PendingSubmission {
    submission: Submission,
    encoded_bytes: usize,
    tries: FailedTries,
    /// The deadline for the current server's response; `None` if that server does not have the submission.
    response_deadline: Option<Instant>,
}

struct Driver<'a> {
    client: &'a Client,
    /// `None` once all submitters are dropped.
    submissions: Option<mpsc::Receiver<Submission>>,
    /// The unanswered submissions by their number, so the first entry is the oldest and has the earliest deadline.
    pending: BTreeMap<u64, PendingSubmission>,
    encoded_bytes: usize,
    /// The number of the newest submission.
    last_number: u64,
    /// The leader that the client last switched to, or failed to reach. Further redirects to this leader are ignored.
    tried_leader: Option<Leader>,
    /// Whether the current stream has given any definite response.
    has_responded: bool,
}

/// A stream to one server.
struct Stream {
    server: String,
    requests: mpsc::Sender<QueueJobsRequest>,
    responses: Streaming<QueueJobsResponse>,
}

/// Why a stream is not used any more.
enum StreamEnd {
    /// There is nothing left to do.
    Finished,
    /// Another server leads and can be reached.
    Leader(Leader, Channel),
    /// The stream broke, or its server is unavailable.
    Failed(TryError),
}

impl Driver<'_> {
    /// Sends submissions over one stream at a time, and fails over when it breaks, until all submitters are dropped.
    async fn run(mut self) {
        // Consecutive streams that have failed, and consecutive servers that have refused the submissions.
        let mut failed_streams = 0;
        let mut refusals = 0;
        while self.wait_for_work().await {
            let end = match self.open().await {
                Ok(stream) => self.serve(stream).await,
                Err(reason) => StreamEnd::Failed(reason),
            };
            if std::mem::take(&mut self.has_responded) {
                failed_streams = 0;
                refusals = 0;
            }

            match end {
                StreamEnd::Finished => return,
                StreamEnd::Leader(leader, channel) => {
                    self.client.switch_to(&leader.address, channel);
                    self.tried_leader = Some(leader);
                    continue;
                }
                StreamEnd::Failed(TryError::Definite(failure)) => self.fail_all(&failure),
                StreamEnd::Failed(TryError::AskAnother(failure)) => {
                    refusals += 1;
                    if refusals >= self.client.server_count() {
                        self.fail_all(&failure);
                    }
                    self.record_failed_try(true, None, &failure.message);
                }
                StreamEnd::Failed(TryError::Retryable { sent, code, reason }) => {
                    refusals = 0;
                    *self.client.last_error.lock() = Some(reason.clone());
                    self.record_failed_try(sent, code.as_deref(), &reason);
                }
            }

            failed_streams += 1;
            self.client.fail_over(failed_streams).await;
        }
    }

    /// Fails expired submissions, then waits until there is one to send. Returns false if no more can arrive.
    async fn wait_for_work(&mut self) -> bool {
        while let Some(oldest) = self.pending.first_entry() {
            if oldest.get().submission.deadline > Instant::now() {
                return true;
            }
            let expired = oldest.remove();
            self.encoded_bytes -= expired.encoded_bytes;
            let _ = expired.submission.answer.send(Err(expired.tries.failure(RequestKind::Write)));
        }

        let Some(submissions) = &mut self.submissions else { return false };
        let Some(submission) = submissions.recv().await else { return false };
        self.add(submission);
        true
    }

    fn add(&mut self, submission: Submission) -> u64 {
        let encoded_bytes = submission.request.encoded_len();
        self.encoded_bytes += encoded_bytes;
        self.last_number += 1;
        self.pending.insert(
            self.last_number,
            PendingSubmission { submission, encoded_bytes, tries: FailedTries::default(), response_deadline: None },
        );
        self.last_number
    }

    /// Opens a stream on the current server.
    async fn open(&self) -> Result<Stream, TryError> {
        let deadline = self.pending.first_key_value().map(|(_, oldest)| oldest.submission.deadline);
        let remaining = deadline.map_or(MIN_TRY_TIMEOUT, |deadline| deadline.saturating_duration_since(Instant::now()));

        let (requests, sent) = mpsc::channel(MAX_IN_FLIGHT);
        let mut sent = Some(ReceiverStream::new(sent));
        let mut call = erased(move |conn| {
            let sent = sent.take().expect("a try makes one call");
            async move { JobExecutionServiceClient::new(conn.channel).queue_jobs(sent).await }
        });

        let responses = downcast(self.client.try_once(self.client.try_timeout(remaining), None, &mut call).await?);
        // Connecting may have switched servers, so read the address afterwards.
        Ok(Stream { server: self.client.server(), requests, responses })
    }

    /// Resends the pending submissions, then sends new ones and handles responses. Returns when the stream fails, when
    /// it is time to switch to the leader, or when all work is done.
    async fn serve(&mut self, mut stream: Stream) -> StreamEnd {
        let mut unsent: Vec<_> = self.pending.keys().copied().collect();
        let mut leader = LeaderConnection::default();
        loop {
            for number in unsent.drain(..) {
                let is_sent = self.send(&stream, number);
                if !is_sent {
                    return stream.no_response();
                }
            }

            // With nothing in flight, the driver can switch to the leader or exit.
            let response_deadline = self.pending.first_key_value().and_then(|(_, oldest)| oldest.response_deadline);
            if response_deadline.is_none() {
                if let Some((new_leader, channel)) = leader.connected.take() {
                    return StreamEnd::Leader(new_leader, channel);
                }
                if self.submissions.is_none() {
                    return StreamEnd::Finished;
                }
            }

            // Once the leader is connected, accept no new submissions, so that this stream drains before the switch.
            let has_capacity = leader.connected.is_none()
                && self.pending.len() < MAX_IN_FLIGHT
                && self.encoded_bytes < MAX_IN_FLIGHT_BYTES;

            tokio::select! {
                answer = stream.responses.message() => match answer {
                    Ok(Some(mut answer)) => {
                        let redirect = answer.leader.take().filter(|redirect| redirect.address != stream.server);
                        if let Err(reason) = self.handle_response(&stream.server, answer) {
                            return StreamEnd::Failed(reason);
                        }
                        if let Some(redirect) = redirect.filter(|redirect| self.tried_leader.as_ref() != Some(redirect)) {
                            leader.start(self.client, redirect);
                        }
                    }
                    Ok(None) => return stream.no_response(),
                    Err(status) => return StreamEnd::Failed(classify(&stream.server, &status)),
                },
                submission = next_submission(&mut self.submissions), if has_capacity && self.submissions.is_some() => match submission {
                    Some(submission) => unsent.push(self.add(submission)),
                    None => self.submissions = None,
                },
                reached = &mut leader.connecting => match reached {
                    Ok(connected) => leader.connected = Some(connected),
                    Err(unreachable) => self.tried_leader = Some(unreachable),
                },
                () = sleep_until(response_deadline.unwrap_or_else(Instant::now)), if response_deadline.is_some() => return stream.no_response(),
            }
        }
    }

    /// Sends a pending submission. Returns false if the stream is closed or full.
    fn send(&mut self, stream: &Stream, number: u64) -> bool {
        let Some(pending_job) = self.pending.get_mut(&number) else { return true };

        let now = Instant::now();
        let timeout = self.client.try_timeout(pending_job.submission.deadline.saturating_duration_since(now));
        pending_job.response_deadline = Some(now + timeout);

        let timeout_ms = u64::try_from(server_timeout(timeout).as_millis()).unwrap_or(u64::MAX).max(1);
        let request = QueueJobsRequest { number, job: Some(pending_job.submission.request.clone()), timeout_ms };
        stream.requests.try_send(request).is_ok()
    }

    /// Delivers a definite response to its caller. Any other response is returned as an error, which ends the stream.
    fn handle_response(
        &mut self,
        server: &str,
        QueueJobsResponse { number, result, .. }: QueueJobsResponse,
    ) -> Result<(), TryError> {
        let Some(pending_job) = self.pending.get_mut(&number) else { return Ok(()) };
        let answer = match result {
            Some(Answer::Job(job)) => Ok(job),
            Some(Answer::Error(error)) => match classify(server, &error::from_request_error(error)) {
                TryError::Definite(failure) => Err(failure),
                TryError::AskAnother(failure) => {
                    pending_job.response_deadline = None;
                    return Err(TryError::AskAnother(failure));
                }
                TryError::Retryable { sent, code, reason } => {
                    pending_job.response_deadline = None;
                    pending_job.tries.add(sent, code.clone(), reason.clone());
                    // Set `sent: true` even if this submission had no effect. The error applies to all submissions in
                    // flight, and the others may have taken effect.
                    return Err(TryError::Retryable { sent: true, code, reason });
                }
            },
            None => Err(Failure::other(format!("{server} runs a newer version and sent an unknown response"))),
        };

        self.has_responded = true;
        *self.client.last_error.lock() = None;
        if let Some(pending_job) = self.pending.remove(&number) {
            self.encoded_bytes -= pending_job.encoded_bytes;
            // The caller may have stopped waiting.
            let _ = pending_job.submission.answer.send(answer);
        }
        Ok(())
    }

    /// Records a failed try for all pending submissions. `sent` says whether the try may have had an effect. It applies
    /// only to the submissions that were sent to the current server.
    fn record_failed_try(&mut self, sent: bool, code: Option<&str>, reason: &str) {
        for pending_job in self.pending.values_mut() {
            let sent = pending_job.response_deadline.take().is_some() && sent;
            pending_job.tries.add(sent, code.map(str::to_owned), reason.to_owned());
        }
    }

    /// Fails all pending submissions. Those that may have taken effect get "outcome unknown".
    fn fail_all(&mut self, failure: &Failure) {
        self.encoded_bytes = 0;
        for (_, pending_job) in std::mem::take(&mut self.pending) {
            let may_be_done = pending_job.response_deadline.is_some() || pending_job.tries.may_have_had_effect;
            let failure = match may_be_done {
                true => Failure::unknown(format!("outcome unknown: {failure}")),
                false => failure.clone(),
            };
            let _ = pending_job.submission.answer.send(Err(failure));
        }
    }
}

impl Stream {
    fn no_response(&self) -> StreamEnd {
        StreamEnd::Failed(TryError::Retryable {
            sent: true,
            code: None,
            reason: format!("{}: no answer in time", self.server),
        })
    }
}

async fn next_submission(submissions: &mut Option<mpsc::Receiver<Submission>>) -> Option<Submission> {
    submissions.as_mut()?.recv().await
}

/// A background connection to the leader that a response has named.
struct LeaderConnection {
    connecting: Fuse<BoxFuture<'static, Result<(Leader, Channel), Leader>>>,
    connected: Option<(Leader, Channel)>,
}

impl Default for LeaderConnection {
    fn default() -> Self {
        Self { connecting: Fuse::terminated(), connected: None }
    }
}

impl LeaderConnection {
    /// Starts connecting to the leader, unless a connection exists or is being opened.
    fn start(&mut self, client: &Client, leader: Leader) {
        if self.connected.is_some() || !self.connecting.is_terminated() {
            return;
        }
        let tls = client.tls.clone();
        let connecting = async move {
            match connector::connect_client(&leader.address, tls, Traffic::Resumable).await {
                Ok(channel) => Ok((leader, channel)),
                Err(_) => Err(leader),
            }
        };
        self.connecting = connecting.boxed().fuse();
    }
}

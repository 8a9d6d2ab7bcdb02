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
    Client, FailedTries, Kind, MIN_TRY_TIMEOUT, TryError,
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
            under_way: BTreeMap::new(),
            bytes: 0,
            last: 0,
            visited: None,
            is_useful: false,
        };
        (Self { queue, timeout: client.request_timeout }, driver.run().boxed())
    }

    /// Waits for space in the queue, and submits a job. All tries use the request's id, so only one job is created.
    ///
    /// # Errors
    /// As [`Client::write`].
    pub async fn submit(&self, request: QueueJobRequest) -> Result<QueueJobResponse, Failure> {
        let ended = || Failure::other("the submission stream is closed");
        let (answer, answered) = oneshot::channel();
        let room = self.queue.reserve().await.map_err(|_| ended())?;
        room.send(Submission { request, deadline: Instant::now() + self.timeout, answer });
        answered.await.map_err(|_| ended())?
    }
}

/// A submission without a definite answer.
struct PendingSubmission {
    submission: Submission,
    bytes: usize,
    tries: FailedTries,
    /// The deadline for the current server's response; `None` if that server does not have the submission.
    due: Option<Instant>,
}

struct Driver<'a> {
    client: &'a Client,
    /// `None` once all submitters are dropped.
    submissions: Option<mpsc::Receiver<Submission>>,
    /// Keyed by submission number, so the first entry is the oldest and has the earliest deadline.
    under_way: BTreeMap<u64, PendingSubmission>,
    bytes: usize,
    /// The number of the newest submission.
    last: u64,
    /// The leader that the client last switched to, or failed to reach. Further redirects to this leader are ignored.
    visited: Option<Leader>,
    /// Whether the current stream has given any definite response.
    is_useful: bool,
}

/// A stream to one server.
struct Stream {
    server: String,
    requests: mpsc::Sender<QueueJobsRequest>,
    answers: Streaming<QueueJobsResponse>,
}

/// Why a stream is not used any more.
enum StreamEnd {
    /// There is nothing left to do.
    Done,
    /// Another server leads and can be reached.
    Leader(Leader, Channel),
    /// The stream broke, or its server is unavailable.
    Failed(TryError),
}

impl Driver<'_> {
    async fn run(mut self) {
        let mut failed = 0;
        let mut refused = 0;
        while self.has_work().await {
            let end = match self.open().await {
                Ok(stream) => self.serve(stream).await,
                Err(why) => StreamEnd::Failed(why),
            };
            if std::mem::take(&mut self.is_useful) {
                failed = 0;
                refused = 0;
            }

            match end {
                StreamEnd::Done => return,
                StreamEnd::Leader(leader, channel) => {
                    self.client.stay_with(&leader.address, channel);
                    self.visited = Some(leader);
                    continue;
                }
                StreamEnd::Failed(TryError::Definite(failure)) => self.refuse_all(&failure),
                StreamEnd::Failed(TryError::AskAnother(failure)) => {
                    refused += 1;
                    if refused >= self.client.count() {
                        self.refuse_all(&failure);
                    }
                    self.note(true, None, &failure.message);
                }
                StreamEnd::Failed(TryError::Retryable { sent, code, why }) => {
                    refused = 0;
                    *self.client.trouble.lock() = Some(why.clone());
                    self.note(sent, code.as_deref(), &why);
                }
            }

            failed += 1;
            self.client.fail_over(failed).await;
        }
    }

    /// Fails expired submissions, then waits until there is one to send. Returns false if no more can arrive.
    async fn has_work(&mut self) -> bool {
        while let Some(oldest) = self.under_way.first_entry() {
            if oldest.get().submission.deadline > Instant::now() {
                return true;
            }
            let late = oldest.remove();
            self.bytes -= late.bytes;
            let _ = late.submission.answer.send(Err(late.tries.failure(Kind::Write)));
        }

        let Some(submissions) = &mut self.submissions else { return false };
        let Some(submission) = submissions.recv().await else { return false };
        self.add(submission);
        true
    }

    fn add(&mut self, submission: Submission) -> u64 {
        let bytes = submission.request.encoded_len();
        self.bytes += bytes;
        self.last += 1;
        self.under_way
            .insert(self.last, PendingSubmission { submission, bytes, tries: FailedTries::default(), due: None });
        self.last
    }

    /// Opens a stream on the current server.
    async fn open(&self) -> Result<Stream, TryError> {
        let deadline = self.under_way.first_key_value().map(|(_, oldest)| oldest.submission.deadline);
        let left = deadline.map_or(MIN_TRY_TIMEOUT, |deadline| deadline.saturating_duration_since(Instant::now()));

        let (requests, sent) = mpsc::channel(MAX_IN_FLIGHT);
        let mut sent = Some(ReceiverStream::new(sent));
        let mut call = erased(move |conn| {
            let sent = sent.take().expect("a try makes one call");
            async move { JobExecutionServiceClient::new(conn.channel).queue_jobs(sent).await }
        });

        let answers = downcast(self.client.attempt(self.client.share(left), &mut call).await?);
        // Connecting may have switched servers, so read the address afterwards.
        Ok(Stream { server: self.client.server(), requests, answers })
    }

    /// Resends the pending submissions, then sends new ones and handles responses until the stream fails or is left.
    async fn serve(&mut self, mut stream: Stream) -> StreamEnd {
        let mut unsent: Vec<_> = self.under_way.keys().copied().collect();
        let mut leader = LeaderConnection::default();
        loop {
            for number in unsent.drain(..) {
                if !self.send(&stream, number) {
                    return stream.is_silent();
                }
            }

            // With nothing in flight, the driver can switch to the leader or exit.
            let due = self.under_way.first_key_value().and_then(|(_, oldest)| oldest.due);
            if due.is_none() {
                match leader.found.take() {
                    Some((leader, channel)) => return StreamEnd::Leader(leader, channel),
                    None if self.submissions.is_none() => return StreamEnd::Done,
                    None => {}
                }
            }

            // Once the leader is connected, accept no new submissions, so that this stream drains before the switch.
            let has_room =
                leader.found.is_none() && self.under_way.len() < MAX_IN_FLIGHT && self.bytes < MAX_IN_FLIGHT_BYTES;

            tokio::select! {
                answer = stream.answers.message() => match answer {
                    Ok(Some(mut answer)) => {
                        let named = answer.leader.take().filter(|named| named.address != stream.server);
                        if let Err(why) = self.settle(&stream.server, answer) {
                            return StreamEnd::Failed(why);
                        }
                        if let Some(named) = named.filter(|named| self.visited.as_ref() != Some(named)) {
                            leader.begin(self.client, named);
                        }
                    }
                    Ok(None) => return stream.is_silent(),
                    Err(status) => return StreamEnd::Failed(classify(&stream.server, &status)),
                },
                submission = next(&mut self.submissions), if has_room && self.submissions.is_some() => match submission {
                    Some(submission) => unsent.push(self.add(submission)),
                    None => self.submissions = None,
                },
                reached = &mut leader.connecting => match reached {
                    Ok(found) => leader.found = Some(found),
                    Err(unreachable) => self.visited = Some(unreachable),
                },
                () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => return stream.is_silent(),
            }
        }
    }

    /// Sends a pending submission. Returns false if the stream is closed or full.
    fn send(&mut self, stream: &Stream, number: u64) -> bool {
        let Some(one) = self.under_way.get_mut(&number) else { return true };

        let now = Instant::now();
        let timeout = self.client.share(one.submission.deadline.saturating_duration_since(now));
        one.due = Some(now + timeout);

        let timeout_ms = u64::try_from(server_timeout(timeout).as_millis()).unwrap_or(u64::MAX).max(1);
        let request = QueueJobsRequest { number, job: Some(one.submission.request.clone()), timeout_ms };
        stream.requests.try_send(request).is_ok()
    }

    /// Delivers a definite response to its caller. Any other response is returned as an error, which ends the stream.
    fn settle(
        &mut self,
        server: &str,
        QueueJobsResponse { number, result, .. }: QueueJobsResponse,
    ) -> Result<(), TryError> {
        let Some(one) = self.under_way.get_mut(&number) else { return Ok(()) };
        let answer = match result {
            Some(Answer::Job(job)) => Ok(job),
            Some(Answer::Error(error)) => match classify(server, &error::status(error)) {
                TryError::Definite(failure) => Err(failure),
                TryError::AskAnother(failure) => {
                    one.due = None;
                    return Err(TryError::AskAnother(failure));
                }
                TryError::Retryable { sent, code, why } => {
                    one.due = None;
                    one.tries.add(sent, code.clone(), why.clone());
                    return Err(TryError::Retryable { sent: true, code, why });
                }
            },
            None => Err(Failure::other(format!("{server} runs a newer version and sent an unknown response"))),
        };

        self.is_useful = true;
        *self.client.trouble.lock() = None;
        if let Some(one) = self.under_way.remove(&number) {
            self.bytes -= one.bytes;
            // The caller may have stopped waiting.
            let _ = one.submission.answer.send(answer);
        }
        Ok(())
    }

    /// Records a failed try for all pending submissions. `sent` says whether those that the server received may have
    /// taken effect.
    fn note(&mut self, sent: bool, code: Option<&str>, why: &str) {
        for one in self.under_way.values_mut() {
            let sent = one.due.take().is_some() && sent;
            one.tries.add(sent, code.map(str::to_owned), why.to_owned());
        }
    }

    /// Fails all pending submissions. Those that may have taken effect get "outcome unknown".
    fn refuse_all(&mut self, failure: &Failure) {
        self.bytes = 0;
        for (_, one) in std::mem::take(&mut self.under_way) {
            let may_be_done = one.due.is_some() || one.tries.may_have_had_effect;
            let failure = match may_be_done {
                true => Failure::unknown(format!("outcome unknown: {failure}")),
                false => failure.clone(),
            };
            let _ = one.submission.answer.send(Err(failure));
        }
    }
}

impl Stream {
    fn is_silent(&self) -> StreamEnd {
        StreamEnd::Failed(TryError::Retryable {
            sent: true,
            code: None,
            why: format!("{}: no answer in time", self.server),
        })
    }
}

async fn next(submissions: &mut Option<mpsc::Receiver<Submission>>) -> Option<Submission> {
    submissions.as_mut()?.recv().await
}

/// A background connection to the leader that a response has named.
struct LeaderConnection {
    connecting: Fuse<BoxFuture<'static, Result<(Leader, Channel), Leader>>>,
    found: Option<(Leader, Channel)>,
}

impl Default for LeaderConnection {
    fn default() -> Self {
        Self { connecting: Fuse::terminated(), found: None }
    }
}

impl LeaderConnection {
    /// Starts connecting to the leader, unless a connection exists or is being opened.
    fn begin(&mut self, client: &Client, leader: Leader) {
        if self.found.is_some() || !self.connecting.is_terminated() {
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

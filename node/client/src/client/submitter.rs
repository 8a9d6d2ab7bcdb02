//! Submits many jobs over one stream.
//!
//! ```text
//! submit ─ queue ─ Driver ─ QueueJobs on one server ─ answer to each caller
//!                    │ the stream breaks, or its server cannot do it now: on to the next server
//!                    └ an answer names another node as leader: on to that node, if it can be reached
//! ```
//!
//! What has no definite answer is sent again, with the same id, to the next server. This goes on until the deadline of the
//! submission, which is the client's request timeout. The failures are those of [`Client::write`].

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
    classify,
};
use crate::{
    failure::Failure,
    net::connector::{self, Traffic},
};

/// The most submissions under way. A node takes as many from one stream.
pub const MAX_IN_FLIGHT: usize = 1_024;
/// Nothing more is sent while the submissions under way have more bytes than this.
const MAX_IN_FLIGHT_BYTES: usize = 8 << 20;

/// A server's deadline is earlier than the client's by at most this, so that its response arrives in time.
const MAX_RESPONSE_MARGIN: Duration = Duration::from_millis(250);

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
    /// A submitter, and the work behind it. The work ends when all clones of the submitter are gone.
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

    /// Submits a job, once there is room for it. All tries have the id of the request, so that there is only one job.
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
    /// The tries that came to nothing.
    tries: FailedTries,
    /// When the present server should have answered; `None` if it does not have the submission.
    due: Option<Instant>,
}

struct Driver<'a> {
    client: &'a Client,
    /// `None` when there will be no more.
    submissions: Option<mpsc::Receiver<Submission>>,
    /// By number. The first one is the oldest, and has the first deadline.
    under_way: BTreeMap<u64, PendingSubmission>,
    bytes: usize,
    /// The newest number.
    last: u64,
    /// The leader to which this client went last, or tried to go. It does not go there again: the stream broke.
    visited: Option<Leader>,
    /// Whether the present stream has committed anything.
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
    /// The stream broke, or its server cannot do it now.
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
                (failed, refused) = (0, 0);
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

    /// Waits for something to submit. False: there will be nothing more.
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

    /// Opens a stream on the present server.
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
        // Only now is it known which server has accepted the connection.
        Ok(Stream { server: self.client.server(), requests, answers })
    }

    /// Sends what is under way and whatever comes, until the stream is of no use any more.
    async fn serve(&mut self, mut stream: Stream) -> StreamEnd {
        let mut unsent: Vec<_> = self.under_way.keys().copied().collect();
        let mut leader = LeaderConnection::default();
        loop {
            if !unsent.drain(..).all(|number| self.send(&stream, number)) {
                return stream.is_silent();
            }
            let due = self.under_way.first_key_value().and_then(|(_, oldest)| oldest.due);
            if due.is_none() {
                match leader.found.take() {
                    Some((leader, channel)) => return StreamEnd::Leader(leader, channel),
                    None if self.submissions.is_none() => return StreamEnd::Done,
                    None => {}
                }
            }
            // The answers to what is under way still come from this server, before the next one gets anything.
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

    /// False: the server takes nothing any more.
    fn send(&mut self, stream: &Stream, number: u64) -> bool {
        let now = Instant::now();
        let Some(left) = self.under_way.get(&number).map(|one| one.submission.deadline.saturating_duration_since(now))
        else {
            return true;
        };
        let share = self.client.share(left);
        // The node answers a little earlier than this side stops listening.
        let timeout = share - (share / 10).min(MAX_RESPONSE_MARGIN);
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX).max(1);
        let Some(one) = self.under_way.get_mut(&number) else { return true };
        one.due = Some(now + share);
        let request = QueueJobsRequest { number, job: Some(one.submission.request.clone()), timeout_ms };
        stream.requests.try_send(request).is_ok()
    }

    /// Passes a definite answer on. Another one ends the use of the stream.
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
            // Whoever does not wait any more does not need to know.
            let _ = one.submission.answer.send(answer);
        }
        Ok(())
    }

    /// Notes a try of everything that is under way. `sent` says whether it may have had an effect on what the server had.
    fn note(&mut self, sent: bool, code: Option<&str>, why: &str) {
        for one in self.under_way.values_mut() {
            let sent = one.due.take().is_some() && sent;
            one.tries.add(sent, code.map(str::to_owned), why.to_owned());
        }
    }

    /// Ends everything that is under way with a definite refusal of the caller.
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

/// The way to a leader that an answer has named.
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
    /// Connects to the leader, unless this is done already.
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

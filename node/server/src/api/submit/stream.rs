//! `QueueJobs`: submits each job of a request stream, and responds once the job is committed.
//!
//! ```text
//! requests ─ recheck the caller's rights ─ Jobs::queue_job, with bounded concurrency ─ responses, in any order
//! ```
//!
//! [`Submissions`] is the response stream, and makes progress only while it is polled. HTTP/2 polls it only while the
//! client's flow control window is open. This gives backpressure: if a client reads no responses, its requests stall.
//!
//! When the node stops, the stream accepts no more requests, answers those in flight, and ends.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use futures::{FutureExt as _, Stream, StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use hodei_proto::v1::{
    Leader, QueueJobRequest, QueueJobResponse, QueueJobsRequest, QueueJobsResponse,
    queue_jobs_response::Result as Answer,
};
use hodei_raft::{Handle, Leadership};
use prost::Message as _;
use tokio::{
    task::unconstrained,
    time::{Sleep, sleep},
};
use tonic::Status;

use crate::{
    api::{AccessCheck, Call, jobs::Jobs, request::deadline},
    audit, error,
};

/// Maximum number of in-flight submissions of one stream. This many fit into one log entry.
const MAX_IN_FLIGHT: usize = 1_024;
/// No request is read while the in-flight submissions have at least this many bytes.
const MAX_IN_FLIGHT_BYTES: usize = 8 << 20;
/// How long in-flight submissions may take once the node stops. Must leave time to send the remaining responses before
/// the node's own shutdown timeout for streams.
const STOP_GRACE_PERIOD: Duration = Duration::from_millis(1_500);

/// Commits one submission.
type Submit = Box<dyn Fn(Call, QueueJobRequest) -> BoxFuture<'static, Result<QueueJobResponse, Status>> + Send>;

/// The answers to a stream of submissions.
pub struct Submissions<R> {
    /// `None` once the stream accepts no more requests.
    requests: Option<R>,
    /// Why the stream ends, if the client did not end it.
    end: Option<Status>,
    call: Call,
    rights: AccessCheck,
    submit: Submit,
    leader: Box<dyn Fn() -> Option<Leader> + Send>,
    in_flight: FuturesUnordered<PendingSubmission>,
    bytes: usize,
    stopping: BoxFuture<'static, ()>,
    /// The grace period, which starts when the node stops.
    stop_timer: Option<Pin<Box<Sleep>>>,
    /// The numbers of the submissions that were still in flight when the grace period ended.
    abandoned: Vec<u64>,
}

struct PendingSubmission {
    number: u64,
    bytes: usize,
    outcome: BoxFuture<'static, Result<QueueJobResponse, Status>>,
}

impl Future for PendingSubmission {
    type Output = (u64, usize, Result<QueueJobResponse, Status>);

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let outcome = ready!(self.outcome.poll_unpin(context));
        Poll::Ready((self.number, self.bytes, outcome))
    }
}

impl<R> Submissions<R> {
    /// Submits `requests` as the caller of `call`, and rechecks `rights` for each one.
    pub(super) fn new(jobs: Jobs, call: Call, rights: AccessCheck, requests: R) -> Self {
        let handle = jobs.handle.clone();
        let stop = jobs.background.stop_token().clone();
        let submit: Submit = Box::new(move |call, request| {
            let jobs = jobs.clone();
            async move { jobs.queue_job(call, request).await }.boxed()
        });

        Self {
            requests: Some(requests),
            end: None,
            call,
            rights,
            submit,
            leader: Box::new(move || leader(&handle)),
            in_flight: FuturesUnordered::new(),
            bytes: 0,
            stopping: stop.cancelled_owned().boxed(),
            stop_timer: None,
            abandoned: Vec::new(),
        }
    }

    fn is_full(&self) -> bool {
        self.in_flight.len() >= MAX_IN_FLIGHT || self.bytes >= MAX_IN_FLIGHT_BYTES
    }

    /// Starts a submission, unless its caller has lost access.
    fn start_submission(&mut self, request: QueueJobsRequest) -> Result<(), Status> {
        let QueueJobsRequest { number, job, timeout_ms } = request;
        self.rights.check()?;
        let job = job.ok_or_else(|| error::invalid("job", "a job"))?;
        let timeout = (timeout_ms > 0).then(|| Duration::from_millis(timeout_ms));
        let call = Call { deadline: deadline::after(timeout), ..self.call };
        let bytes = job.encoded_len();
        self.bytes += bytes;

        // Exempt the submission from tokio's cooperative budget, which all submissions of this task would share. After
        // the budget ran out, the remaining submissions would be polled without progress, and could starve for seconds.
        let outcome = unconstrained((self.submit)(call, job)).boxed();
        self.in_flight.push(PendingSubmission { number, bytes, outcome });
        Ok(())
    }

    fn answer(&self, number: u64, outcome: Result<QueueJobResponse, Status>) -> QueueJobsResponse {
        let result = match outcome {
            Ok(job) => Answer::Job(job),
            Err(status) => {
                audit::item_failed(&status);
                Answer::Error(error::to_request_error(&status))
            }
        };
        QueueJobsResponse { number, result: Some(result), leader: (self.leader)() }
    }

    /// Stops accepting requests when the node stops, and abandons in-flight submissions after the grace period.
    fn poll_stop(&mut self, context: &mut Context<'_>) {
        if self.stop_timer.is_none() && self.stopping.poll_unpin(context).is_ready() {
            self.requests = None;
            self.end = Some(error::unavailable("the node is stopping"));
            self.stop_timer = Some(Box::pin(sleep(STOP_GRACE_PERIOD)));
        }

        if !self.in_flight.is_empty()
            && self.stop_timer.as_mut().is_some_and(|stop_timer| stop_timer.poll_unpin(context).is_ready())
        {
            self.abandoned.extend(std::mem::take(&mut self.in_flight).into_iter().map(|late| late.number));
        }
    }
}

impl<R: Stream<Item = Result<QueueJobsRequest, Status>> + Unpin> Submissions<R> {
    /// Starts all requests that are ready. Returns early with the error response to one that cannot start.
    fn start_ready_requests(&mut self, context: &mut Context<'_>) -> Option<QueueJobsResponse> {
        while !self.is_full()
            && let Some(requests) = &mut self.requests
            && let Poll::Ready(next) = requests.poll_next_unpin(context)
        {
            match next {
                Some(Ok(request)) => {
                    let number = request.number;
                    if let Err(status) = self.start_submission(request) {
                        return Some(self.answer(number, Err(status)));
                    }
                }
                Some(Err(status)) => {
                    self.requests = None;
                    self.end = Some(status);
                }
                None => self.requests = None,
            }
        }
        None
    }
}

impl<R: Stream<Item = Result<QueueJobsRequest, Status>> + Unpin> Stream for Submissions<R> {
    type Item = Result<QueueJobsResponse, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let this = self.get_mut();
        this.poll_stop(context);
        if let Some(refusal) = this.start_ready_requests(context) {
            return Poll::Ready(Some(Ok(refusal)));
        }

        if let Poll::Ready(Some((number, bytes, outcome))) = this.in_flight.poll_next_unpin(context) {
            this.bytes -= bytes;
            return Poll::Ready(Some(Ok(this.answer(number, outcome))));
        }
        if let Some(number) = this.abandoned.pop() {
            let unknown = error::outcome_unknown("the node stopped before it knew the outcome");
            return Poll::Ready(Some(Ok(this.answer(number, Err(unknown)))));
        }

        if this.requests.is_some() || !this.in_flight.is_empty() {
            return Poll::Pending;
        }
        Poll::Ready(this.end.take().map(Err))
    }
}

fn leader(handle: &Handle) -> Option<Leader> {
    let node_id = match *handle.leadership().borrow() {
        Leadership::Leading { .. } | Leadership::Preparing { .. } => handle.node_id(),
        Leadership::Following { leader } => leader?,
    };
    let address = handle.inspect(|state| state.member(node_id).map(|member| member.address.clone()))?;
    Some(Leader { node_id, address })
}

#[cfg(test)]
mod tests;

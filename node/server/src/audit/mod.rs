//! The audit log: a line for each change requested from this node, and for each refused request.
//!
//! ```text
//! ports::auth ─ audit: caller, endpoint ─ api::Call: object ─ response: result ─┐
//!       └─ record_refusal ──────────────────────────────────────────────────────┴─ fold ─ writer ─ DATE.jsonl
//! ```
//!
//! A request's entry is task-local, so that no handler has to pass it on. Its line is written when the response begins.
//! Only uploads and streams of submissions are logged at their end, the latter with the number of jobs. No line
//! contains a value, an argument or a variable. Requests never wait for the log: if its queue is full, lines are
//! dropped and counted.
//!
//! Reads, and the calls of agents and nodes, have an entry too, but their line is written only if they are refused.
//!
//! [`scan`] reads the files back.

mod fold;
mod line;
mod object;
pub mod scan;
mod writer;

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    task::{Context, Poll},
};

use hodei_api_types::error;
use hodei_raft::Handle;
use hodei_state::{command::Command, outcome::Outcome};
use hodei_web::error::ErrorCode;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tonic::{Status, body::Body};

pub use self::{
    line::{Actor, Endpoint, Line},
    writer::Writer,
};
use crate::operations::DrainsOnShutdown;

/// The directory of the files, below the data directory.
pub const DIRECTORY: &str = "audit";
/// The error codes of failed authentication or authorization.
const REFUSAL_CODES: [&str; 4] =
    [error::code::NOT_ALLOWED, error::code::UNAUTHENTICATED, error::code::EXPIRED, error::code::REVOKED];
/// The maximum number of lines waiting to be written.
const QUEUE_CAPACITY: usize = 8_192;

tokio::task_local! {
    /// The entry of the request that the current task is handling.
    static CURRENT_ENTRY: Arc<Entry>;
}

/// Queues lines for the [`Writer`]. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Log {
    lines: mpsc::Sender<Line>,
    missed: Arc<AtomicU64>,
}

impl Log {
    pub fn new() -> (Self, Lines) {
        let (lines, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let missed = Arc::<AtomicU64>::default();
        (Self { lines, missed: missed.clone() }, Lines { receiver, missed })
    }

    /// Logs a request that was rejected before reaching a handler, if authentication or authorization was the cause.
    pub fn record_refusal<T>(&self, actor: Actor, request: &http::Request<T>, answer: &http::Response<Body>) {
        if let (Some((endpoint, _)), Some(reason)) = (Endpoint::of(request), failure(answer))
            && REFUSAL_CODES.contains(&reason.as_str())
        {
            self.put(Line { result: reason, is_foldable: true, ..Line::new(actor, endpoint) });
        }
    }

    /// Runs a request's handler, and logs the request only if it fails authentication or authorization.
    pub async fn audit_if_refused(
        &self,
        actor: Actor,
        endpoint: Endpoint,
        handler: impl Future<Output = Result<http::Response<Body>, !>>,
    ) -> Result<http::Response<Body>, !> {
        let entry = self.entry(Line::new(actor, endpoint), Recorded::IfRefused);
        let response = CURRENT_ENTRY.scope(entry.clone(), handler).await?;
        entry.end(failure(&response));

        Ok(match endpoint {
            // A gRPC stream may be refused in its trailers.
            Endpoint::Rpc(_) => response.map(|inner| Body::new(AuditedBody { inner, entry })),
            Endpoint::Route(..) => response,
        })
    }

    /// Answers a request that changes something, and logs its result.
    pub async fn audit(
        &self,
        actor: Actor,
        endpoint: Endpoint,
        handler: impl Future<Output = Result<http::Response<Body>, !>>,
    ) -> Result<http::Response<Body>, !> {
        let entry = self.entry(Line::new(actor, endpoint), Recorded::Always);
        let response = CURRENT_ENTRY.scope(entry.clone(), handler).await?;
        let failure = failure(&response);

        // The response to a gRPC upload begins before the bytes have arrived, so the result is not known yet. For an
        // upload, and for a stream of submissions, `AuditedBody` takes the final result from the trailers.
        let is_open =
            failure.is_none() && matches!(endpoint, Endpoint::Rpc(_)) && entry.is_upload.load(Ordering::Relaxed);
        if !is_open {
            entry.end(failure);
            if response.extensions().get::<DrainsOnShutdown>().is_none() {
                return Ok(response);
            }
        }
        Ok(response.map(|inner| Body::new(AuditedBody { inner, entry })))
    }

    fn entry(&self, line: Line, recorded: Recorded) -> Arc<Entry> {
        Arc::new(Entry { log: self.clone(), line: Mutex::new(Some(line)), recorded, is_upload: AtomicBool::new(false) })
    }

    fn put(&self, line: Line) {
        if self.lines.try_send(line).is_err() {
            self.missed.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The lines of a [`Log`] that are not written yet.
pub struct Lines {
    receiver: mpsc::Receiver<Line>,
    missed: Arc<AtomicU64>,
}

/// The line of a request in progress. It is queued for writing when the entry is dropped.
struct Entry {
    log: Log,
    line: Mutex<Option<Line>>,
    recorded: Recorded,
    is_upload: AtomicBool,
}

/// When an [`Entry`] is written to the log.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recorded {
    Always,
    IfRefused,
}

impl Entry {
    fn change(&self, change: impl FnOnce(&mut Line)) {
        if let Some(line) = self.line.lock().as_mut() {
            change(line);
        }
    }

    fn end(&self, failure: Option<String>) {
        self.change(|line| line.result = failure.unwrap_or_else(|| "done".to_owned()));
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        let Some(line) = self.line.lock().take() else { return };
        if REFUSAL_CODES.contains(&line.result.as_str()) {
            self.log.put(Line { is_foldable: true, ..line });
        } else if self.recorded == Recorded::Always {
            self.log.put(line);
        }
    }
}

/// Records the object of the current request, unless it is already set. Does nothing outside of a request.
pub fn record_object(object: impl FnOnce() -> Option<String>) {
    let _ = CURRENT_ENTRY.try_with(|entry| {
        entry.change(|line| {
            if line.object.is_none() {
                line.object = object();
            }
        });
    });
}

/// Records that one item of the current stream has failed while the stream continues. A refusal gets its own line.
pub fn item_failed(status: &Status) {
    let result = error_code(status);
    if !REFUSAL_CODES.contains(&result.as_str()) {
        return;
    }

    let _ = CURRENT_ENTRY.try_with(|entry| {
        if let Some(stream) = entry.line.lock().as_ref() {
            entry.log.put(Line { result, is_foldable: true, ..Line::new(stream.actor, stream.endpoint) });
        }
    });
}

/// Omits the current request from the audit log.
pub fn omit() {
    let _ = CURRENT_ENTRY.try_with(|entry| entry.line.lock().take());
}

/// Records that the current request uploads a bundle. Each submission may have an upload, so repeated lines are
/// folded into one to keep them from flooding the audit log.
pub fn record_upload(digest: impl std::fmt::Display) {
    let _ = CURRENT_ENTRY.try_with(|entry| {
        entry.is_upload.store(true, Ordering::Relaxed);
        entry.change(|line| {
            line.object = Some(digest.to_string());
            line.is_foldable = true;
        });
    });
}

/// Records the object and action of a command of the current request. Call this before proposing the command, which
/// may remove the object from the state.
pub fn record_command(handle: &Handle, command: &Command) {
    record_object(|| handle.inspect(|state| object::of(state, command)));
    if let Some(action) = object::action(command) {
        let _ = CURRENT_ENTRY.try_with(|entry| entry.change(|line| line.action = Some(action)));
    }
}

/// Records the job or identity that a command of the current request has created.
pub fn record_outcome(outcome: &Outcome) {
    let _ = CURRENT_ENTRY.try_with(|entry| {
        entry.change(|line| match outcome {
            Outcome::Submitted { job, .. } => {
                line.is_foldable = true;
                line.submitted += 1;
                line.object.get_or_insert_with(|| job.to_string());
            }
            Outcome::Enrolled { issued, .. } => line.object = Some(issued.to_string()),
            _ => {}
        });
    });
}

/// Records the id of a job or pipeline that the current request has created from an existing object, for example by
/// retrying a job or running a schedule. The line then names both: `OLD, as NEW`.
pub fn record_created(id: &str) {
    let _ = CURRENT_ENTRY.try_with(|entry| {
        entry.change(|line| {
            if let Some(on) = line.object.as_mut().filter(|on| !id.is_empty() && on.as_str() != id) {
                *on = [on.as_str(), object::CREATED_AS, id].concat();
            }
        });
    });
}

/// Wraps a response body, and copies the gRPC status from its trailers to the audit entry. It also sets
/// [`CURRENT_ENTRY`] while it is polled, because the handler of a stream of submissions runs during those polls.
struct AuditedBody {
    inner: Body,
    entry: Arc<Entry>,
}

impl HttpBody for AuditedBody {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        let entry = self.entry.clone();
        let frame = CURRENT_ENTRY.sync_scope(entry.clone(), || Pin::new(&mut self.inner).poll_frame(context));
        if let Poll::Ready(Some(Ok(frame))) = &frame
            && let Some(trailers) = frame.trailers_ref()
        {
            entry.end(status(trailers));
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// The code of the error that a client gets; `None` if there is none.
fn failure(response: &http::Response<Body>) -> Option<String> {
    response.extensions().get::<ErrorCode>().map(|code| code.0.clone()).or_else(|| status(response.headers()))
}

/// The error code of the gRPC status in headers or trailers; `None` on success.
fn status(headers: &http::HeaderMap) -> Option<String> {
    let status = Status::from_header_map(headers).filter(|status| status.code() != tonic::Code::Ok)?;
    Some(error_code(&status))
}

fn error_code(status: &Status) -> String {
    let code = error::detail(status).map(|detail| detail.code).filter(|code| !code.is_empty());
    code.unwrap_or_else(|| format!("{:?}", status.code()).to_lowercase())
}

#[cfg(test)]
mod tests;

//! Limits for visitors: connections that have presented neither a certificate nor an API key.
//!
//! A visitor can only enroll, load the dashboard or probe readiness. It has a few seconds to send each request, and its
//! connection lasts no longer than the longest possible request. The number of visitors is limited too. At the limit, a
//! new visitor evicts the oldest idle one, so idle connections cannot lock out a client that is about to send its key.
//!
//! Once a request has presented a valid API key, the connection is treated like one with a certificate.

use std::{
    future::Future as _,
    io,
    pin::Pin,
    sync::{Arc, Weak},
    task::{Context, Poll},
    time::Duration,
};

use futures::task::AtomicWaker;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep, sleep},
};
use tonic::{Status, body::Body, transport::server::Connected};

use crate::api::request::deadline;

/// The longest time from the connection to the first request.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long an unauthenticated connection may be idle after a response. This includes the time that the end of the
/// response takes to reach the client.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_VISITORS: usize = 128;

/// The unauthenticated connections of a port, oldest first.
#[derive(Clone, Debug, Default)]
pub struct Visitors(Arc<Mutex<Vec<Weak<Visit>>>>);

impl Visitors {
    /// Admits a new connection. At the limit, this evicts the oldest idle visitor, or the oldest one if none is idle.
    pub fn admit(&self) -> ConnectionActivity {
        let activity = ConnectionActivity::default();
        let mut visits = self.0.lock();
        visits.retain(|visit| visit.upgrade().is_some_and(|visit| !visit.state.lock().has_key));

        if visits.len() >= MAX_VISITORS {
            let is_idle = |visit: &Weak<Visit>| visit.upgrade().is_none_or(|visit| visit.state.lock().requests == 0);
            let victim = visits.iter().position(is_idle).unwrap_or_default();
            if let Some(visit) = visits.remove(victim).upgrade() {
                visit.state.lock().is_evicted = true;
                visit.waker.wake();
            }
        }

        visits.push(Arc::downgrade(&activity.0));
        activity
    }
}

/// Tracks the requests in flight on a connection, and whether it has presented an API key.
#[derive(Clone, Debug, Default)]
pub struct ConnectionActivity(Arc<Visit>);

#[derive(Debug, Default)]
struct Visit {
    state: Mutex<ActivityState>,
    /// Wakes the connection's reader when its deadline has changed.
    waker: AtomicWaker,
}

#[derive(Debug)]
struct ActivityState {
    requests: usize,
    /// When the last request ended, or when the connection was opened.
    idle_since: Instant,
    /// How long the connection may stay idle without an API key.
    idle_timeout: Duration,
    /// Whether a request had a valid API key.
    has_key: bool,
    /// Whether this connection must close to make way for a newer unauthenticated connection.
    is_evicted: bool,
}

impl Default for ActivityState {
    fn default() -> Self {
        Self {
            requests: 0,
            idle_since: Instant::now(),
            idle_timeout: FIRST_REQUEST_TIMEOUT,
            has_key: false,
            is_evicted: false,
        }
    }
}

impl ConnectionActivity {
    /// Counts a request as in flight until the guard is dropped.
    #[must_use]
    pub fn begin(&self) -> RequestGuard {
        self.0.state.lock().requests += 1;
        RequestGuard(self.0.clone())
    }

    /// Records that a request had a valid API key. The limits for visitors no longer apply to the connection.
    pub fn mark_authenticated(&self) {
        self.0.state.lock().has_key = true;
    }
}

#[derive(Debug)]
pub struct RequestGuard(Arc<Visit>);

impl RequestGuard {
    /// Keeps the request in flight until the body of its response has been sent.
    pub fn until_sent(self, response: http::Response<Body>) -> http::Response<Body> {
        if response.body().is_end_stream() {
            return response;
        }
        response.map(|inner| Body::new(TrackedBody { inner, _request: self }))
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.requests -= 1;
        state.idle_since = Instant::now();
        state.idle_timeout = IDLE_TIMEOUT;
        drop(state);

        self.0.waker.wake();
    }
}

/// A response body that keeps its request in flight.
struct TrackedBody {
    inner: Body,
    _request: RequestGuard,
}

impl HttpBody for TrackedBody {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        Pin::new(&mut self.inner).poll_frame(cx)
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

/// A connection that has deadlines while it is unauthenticated. After a deadline, reads fail, which closes it.
pub struct Limited<S> {
    stream: S,
    limit: Option<Limit>,
}

struct Limit {
    activity: ConnectionActivity,
    timer: Pin<Box<Sleep>>,
    /// When the connection is closed even if it is busy, unless it has presented an API key.
    hard_deadline: Instant,
    /// The idle timeout after a request has presented an API key.
    keyed_idle_timeout: Option<Duration>,
}

impl<S> Limited<S> {
    /// Wraps a connection. `activity` is `None` if the client has presented a certificate, and then no deadlines apply.
    pub fn new(stream: S, activity: Option<ConnectionActivity>) -> Self {
        let hard_deadline = Instant::now() + FIRST_REQUEST_TIMEOUT + deadline::MAX_TIMEOUT;
        let limit = activity.map(|activity| Limit {
            activity,
            timer: Box::pin(sleep(FIRST_REQUEST_TIMEOUT)),
            hard_deadline,
            keyed_idle_timeout: None,
        });
        Self { stream, limit }
    }

    /// Wraps a visitor's connection for a server that has no idle timeout of its own. `keyed_idle_timeout` applies
    /// after the visitor has presented an API key.
    pub fn with_idle_timeout(stream: S, activity: ConnectionActivity, keyed_idle_timeout: Duration) -> Self {
        let mut connection = Self::new(stream, Some(activity));
        if let Some(limit) = &mut connection.limit {
            limit.keyed_idle_timeout = Some(keyed_idle_timeout);
        }
        connection
    }
}

impl Limit {
    /// Ready when the connection must be closed.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let visit = &self.activity.0;
        visit.waker.register(context.waker());

        let deadline = match *visit.state.lock() {
            ActivityState { has_key: true, requests: 0, idle_since, .. } => match self.keyed_idle_timeout {
                Some(timeout) => idle_since + timeout,
                None => return Poll::Pending,
            },
            ActivityState { has_key: true, .. } => return Poll::Pending,
            ActivityState { is_evicted: true, .. } => return Poll::Ready(()),
            ActivityState { requests: 0, idle_since, idle_timeout, .. } => {
                self.hard_deadline.min(idle_since + idle_timeout)
            }
            ActivityState { .. } => self.hard_deadline,
        };

        if self.timer.deadline() != deadline {
            self.timer.as_mut().reset(deadline);
        }
        self.timer.as_mut().poll(context)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Limited<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.limit.as_mut().is_some_and(|limit| limit.poll(cx).is_ready()) {
            let reason = "an unauthenticated connection timed out or was evicted";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, reason)));
        }
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Limited<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}

impl<S: Connected> Connected for Limited<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> S::ConnectInfo {
        self.stream.connect_info()
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, DuplexStream, duplex},
        time::timeout,
    };

    use super::*;

    /// A connection, and the client's end of it.
    fn connect(activity: Option<&ConnectionActivity>) -> (Limited<DuplexStream>, DuplexStream) {
        let (near, far) = duplex(64);
        (Limited::new(near, activity.cloned()), far)
    }

    /// How many seconds a connection lives whose client says nothing more.
    async fn lives((mut connection, _far): (Limited<DuplexStream>, DuplexStream)) -> u64 {
        let begun = Instant::now();
        let read = timeout(Duration::from_secs(3_600), connection.read_u8()).await;
        assert!(read.is_err() || read.unwrap().unwrap_err().kind() == io::ErrorKind::TimedOut);
        begun.elapsed().as_secs()
    }

    #[tokio::test(start_paused = true)]
    async fn only_silence_without_a_key_ends_a_connection() {
        assert_eq!(lives(connect(None)).await, 3_600, "it has a certificate");
        let activity = ConnectionActivity::default();
        assert_eq!(lives(connect(Some(&activity))).await, 5);
        let request = activity.begin();
        let connection = connect(Some(&activity));
        let living = tokio::spawn(lives(connection));
        sleep(Duration::from_secs(60)).await;
        drop(request);
        assert_eq!(living.await.unwrap(), 70, "the deadline begins anew after each response");
        let _endless = activity.begin();
        assert_eq!(lives(connect(Some(&activity))).await, 305);
        activity.mark_authenticated();
        assert_eq!(lives(connect(Some(&activity))).await, 3_600, "it has an API key");
        let (keyed, (near, far)) = (ConnectionActivity::default(), duplex(64));
        keyed.mark_authenticated();
        assert_eq!(lives((Limited::with_idle_timeout(near, keyed, Duration::from_secs(60)), far)).await, 60);
    }

    #[tokio::test(start_paused = true)]
    async fn visitors_keep_nobody_out() {
        let visitors = Visitors::default();
        let busy = visitors.admit();
        let request = busy.begin();
        let keyed = visitors.admit();
        keyed.mark_authenticated();
        let idle: Vec<_> = (0..MAX_VISITORS).map(|_| visitors.admit()).collect();
        assert_eq!(lives(connect(Some(&idle[0]))).await, 0, "it has been idle for the longest time");
        assert_eq!(lives(connect(Some(&idle[1]))).await, 5);
        assert_eq!(lives(connect(Some(&keyed))).await, 3_600);
        assert_eq!(lives(connect(Some(&busy))).await, 305);
        drop((idle, request));
        assert_eq!(visitors.0.lock().iter().filter(|visit| visit.upgrade().is_some()).count(), 1);
    }
}

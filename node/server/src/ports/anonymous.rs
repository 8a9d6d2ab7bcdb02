//! Limits of connections that have shown neither a certificate nor an API key: visitors.
//!
//! A visitor can only enrol, load the page or ask whether the node is ready. It has a few seconds for each next request. The
//! node closes its connection when the longest possible request must have ended. Only a few visitors have a place at a time:
//! a new one takes the place of the one that has been there for the longest time without a request under way. So nobody can
//! keep out those who are about to show a key.
//!
//! Once a request has shown a valid API key, the connection counts as one with a certificate.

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

use crate::api::deadline;

/// The longest time from the connection to the first request.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time from a response to the next request. The end of the response may still be on its way.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The most visitors at once.
const MOST: usize = 128;

/// The visitors of a port, in the order in which they came.
#[derive(Clone, Debug, Default)]
pub struct Visitors(Arc<Mutex<Vec<Weak<Visit>>>>);

impl Visitors {
    /// A new connection takes a place. If there is none, the first visitor without a request under way loses its
    /// connection or, if all have one, the first of all.
    #[must_use]
    pub fn enter(&self) -> ConnectionActivity {
        let asked = ConnectionActivity::default();
        let mut all = self.0.lock();
        all.retain(|visit| visit.upgrade().is_some_and(|visit| !visit.now.lock().has_key));
        if all.len() >= MOST {
            let is_idle = |visit: &Weak<Visit>| visit.upgrade().is_none_or(|visit| visit.now.lock().requests == 0);
            let first = all.iter().position(is_idle).unwrap_or_default();
            if let Some(visit) = all.remove(first).upgrade() {
                visit.now.lock().is_over = true;
                visit.waker.wake();
            }
        }
        all.push(Arc::downgrade(&asked.0));
        asked
    }
}

/// What a connection has asked for.
#[derive(Clone, Debug, Default)]
pub struct ConnectionActivity(Arc<Visit>);

#[derive(Debug, Default)]
struct Visit {
    now: Mutex<ActivityState>,
    /// Wakes the connection's reader when its deadline has changed.
    waker: AtomicWaker,
}

#[derive(Debug)]
struct ActivityState {
    requests: usize,
    /// Since when there has been none, and how long this may last without a key.
    idle: (Instant, Duration),
    /// Whether a request had a valid API key.
    has_key: bool,
    /// Whether another visitor has taken its place.
    is_over: bool,
}

impl Default for ActivityState {
    fn default() -> Self {
        Self { requests: 0, idle: (Instant::now(), FIRST_REQUEST_TIMEOUT), has_key: false, is_over: false }
    }
}

impl ConnectionActivity {
    /// Notes that a request is under way, until the returned value is dropped.
    #[must_use]
    pub fn begin(&self) -> RequestGuard {
        self.0.now.lock().requests += 1;
        RequestGuard(self.0.clone())
    }

    /// Notes that a request had a valid API key. The connection gives its place back, and has no such deadlines any more.
    pub fn note_key(&self) {
        self.0.now.lock().has_key = true;
    }
}

#[derive(Debug)]
pub struct RequestGuard(Arc<Visit>);

impl RequestGuard {
    /// Lets the request last until its response was sent.
    #[must_use]
    pub fn until_sent(self, response: http::Response<Body>) -> http::Response<Body> {
        if response.body().is_end_stream() {
            return response;
        }
        response.map(|inner| Body::new(TrackedBody { inner, _request: self }))
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        let mut now = self.0.now.lock();
        now.requests -= 1;
        now.idle = (Instant::now(), IDLE_TIMEOUT);
        drop(now);
        self.0.waker.wake();
    }
}

/// A body that keeps its request under way.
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

/// A connection, with deadlines if it is a visitor's. After a deadline, reading fails, which closes the connection.
pub struct Limited<S> {
    stream: S,
    limit: Option<Limit>,
}

struct Limit {
    asked: ConnectionActivity,
    until: Pin<Box<Sleep>>,
    last: Instant,
    /// The longest time between two requests once one has shown an API key.
    with_key: Option<Duration>,
}

impl<S> Limited<S> {
    /// `asked` is present only for a visitor.
    pub fn new(stream: S, asked: Option<ConnectionActivity>) -> Self {
        let last = Instant::now() + FIRST_REQUEST_TIMEOUT + deadline::MAX_TIMEOUT;
        let limit =
            asked.map(|asked| Limit { asked, until: Box::pin(sleep(FIRST_REQUEST_TIMEOUT)), last, with_key: None });
        Self { stream, limit }
    }

    /// A visitor's connection to a server that does not itself end idle connections. With a key, this is their limit.
    pub fn idle_for(stream: S, asked: ConnectionActivity, with_key: Duration) -> Self {
        let mut connection = Self::new(stream, Some(asked));
        if let Some(limit) = &mut connection.limit {
            limit.with_key = Some(with_key);
        }
        connection
    }
}

impl Limit {
    /// Ready when the connection has to end.
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let visit = &self.asked.0;
        visit.waker.register(context.waker());
        let until = match *visit.now.lock() {
            ActivityState { has_key: true, requests: 0, idle: (since, _), .. } => match self.with_key {
                Some(with_key) => since + with_key,
                None => return Poll::Pending,
            },
            ActivityState { has_key: true, .. } => return Poll::Pending,
            ActivityState { is_over: true, .. } => return Poll::Ready(()),
            ActivityState { requests: 0, idle: (since, longest), .. } => self.last.min(since + longest),
            ActivityState { .. } => self.last,
        };
        if self.until.deadline() != until {
            self.until.as_mut().reset(until);
        }
        self.until.as_mut().poll(context)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Limited<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.limit.as_mut().is_some_and(|limit| limit.poll(cx).is_ready()) {
            let why = "an unauthenticated connection timed out or was evicted";
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, why)));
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
    fn connect(asked: Option<&ConnectionActivity>) -> (Limited<DuplexStream>, DuplexStream) {
        let (near, far) = duplex(64);
        (Limited::new(near, asked.cloned()), far)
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
        let asked = ConnectionActivity::default();
        assert_eq!(lives(connect(Some(&asked))).await, 5);
        let request = asked.begin();
        let connection = connect(Some(&asked));
        let living = tokio::spawn(lives(connection));
        sleep(Duration::from_secs(60)).await;
        drop(request);
        assert_eq!(living.await.unwrap(), 70, "the deadline begins anew after each response");
        let _endless = asked.begin();
        assert_eq!(lives(connect(Some(&asked))).await, 305);
        asked.note_key();
        assert_eq!(lives(connect(Some(&asked))).await, 3_600, "it has an API key");
        let (keyed, (near, far)) = (ConnectionActivity::default(), duplex(64));
        keyed.note_key();
        assert_eq!(lives((Limited::idle_for(near, keyed, Duration::from_secs(60)), far)).await, 60);
    }

    #[tokio::test(start_paused = true)]
    async fn visitors_keep_nobody_out() {
        let visitors = Visitors::default();
        let busy = visitors.enter();
        let request = busy.begin();
        let keyed = visitors.enter();
        keyed.note_key();
        let idle: Vec<_> = (0..MOST).map(|_| visitors.enter()).collect();
        assert_eq!(lives(connect(Some(&idle[0]))).await, 0, "it has been idle for the longest time");
        assert_eq!(lives(connect(Some(&idle[1]))).await, 5);
        assert_eq!(lives(connect(Some(&keyed))).await, 3_600);
        assert_eq!(lives(connect(Some(&busy))).await, 305);
        drop((idle, request));
        assert_eq!(visitors.0.lock().iter().filter(|visit| visit.upgrade().is_some()).count(), 1);
    }
}

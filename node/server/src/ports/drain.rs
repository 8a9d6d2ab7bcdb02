//! Ends open streams when the node stops, when it has no quorum, or when their caller is revoked. Otherwise a stream
//! could continue forever. The status in a stream's trailers tells the client why it has ended. A unary response is not
//! cut off; it ends with its handler. A download has no trailers, so it is aborted instead: a partial file must never
//! look complete.

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use futures::future::BoxFuture;
use hodei_logs::quorum::{QuorumLoss, QuorumTimer};
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;
use tonic::{Status, body::Body};

use crate::{
    error,
    operations::{DrainsOnShutdown, EndsWithoutQuorum},
};

/// The empty comment that keeps a stream of server-sent events open. A stream that sends only these counts as idle.
pub const SSE_KEEPALIVE: &[u8] = b":\n\n";
/// How long a stream may be idle without a quorum. An election takes much less.
const NO_QUORUM_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval and the timeout of quorum checks.
const QUORUM_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Tells the idle streams of a node, including the readers of logs, since when its linearizable reads have failed.
#[derive(Clone)]
pub struct QuorumWatch {
    pub loss: QuorumLoss,
    /// Returns the time to add to timeouts while the cluster responds slowly.
    pub slack: Arc<dyn Fn() -> Duration + Send + Sync>,
}

impl QuorumWatch {
    /// Checks for a quorum periodically while any stream waits. `read` says whether a linearizable read succeeds before
    /// the given deadline.
    pub async fn monitor<F: Future<Output = bool>>(self, read: impl Fn(Instant) -> F) {
        loop {
            let started_at = Instant::now();
            if self.loss.receiver_count() == 0 {
                // Forget the old result, so that it does not count against the next stream.
                self.loss.send_replace(None);
            } else {
                let has_quorum = read(started_at + QUORUM_CHECK_INTERVAL + (self.slack)()).await;
                self.loss.send_if_modified(|since| {
                    let before = *since;
                    *since = if has_quorum { None } else { before.or(Some(started_at)) };
                    *since != before
                });
            }
            sleep_until(started_at + QUORUM_CHECK_INTERVAL).await;
        }
    }

    /// Resolves once this node has had no quorum for [`NO_QUORUM_TIMEOUT`] plus the slack, counted from the first poll
    /// at the earliest.
    async fn lost(self) -> Status {
        let mut timer = QuorumTimer::new(&self.loss, Instant::now());
        // The first wait may last for days, so the slack is read only after it.
        timer.lost(NO_QUORUM_TIMEOUT).await;
        timer.lost(NO_QUORUM_TIMEOUT + (self.slack)()).await;
        error::unavailable("this node reaches no majority or lags behind it")
    }
}

/// Ends a marked response once it has been idle without a quorum for some seconds. A node that is cut off learns of no
/// changes, so its client would otherwise wait for as long as the partition lasts.
pub fn end_without_quorum(quorum: &QuorumWatch, response: http::Response<Body>) -> http::Response<Body> {
    if response.extensions().get::<EndsWithoutQuorum>().is_none() {
        return response;
    }

    wrap_response(quorum.clone().lost(), Cutoff::WithoutQuorum(quorum.clone()), response)
}

/// Ends a response when `stop` is cancelled. Whatever the response has ready is sent first.
pub fn end_on_stop(stop: &CancellationToken, response: http::Response<Body>) -> http::Response<Body> {
    if response.extensions().get::<DrainsOnShutdown>().is_some() {
        return response;
    }

    let stopped = stop.clone().cancelled_owned();
    let end = async move {
        stopped.await;
        error::unavailable("the node is stopping")
    };
    wrap_response(end, Cutoff::WhenIdle, response)
}

/// Ends a response with the status that `end` returns, even if there is more to send.
pub fn end_when(
    end: impl Future<Output = Status> + Send + 'static,
    response: http::Response<Body>,
) -> http::Response<Body> {
    wrap_response(end, Cutoff::Immediate, response)
}

/// Aborts a body with an error as soon as `end` returns a status.
pub fn abort_when(end: impl Future<Output = Status> + Send + 'static, inner: Body) -> Body {
    if inner.is_end_stream() {
        return inner;
    }
    Body::new(DrainBody { inner, end: Box::pin(end), cutoff: Cutoff::Immediate, aborts: true, ended: false })
}

fn wrap_response(
    end: impl Future<Output = Status> + Send + 'static,
    cutoff: Cutoff,
    response: http::Response<Body>,
) -> http::Response<Body> {
    if response.body().is_end_stream() {
        return response;
    }

    let is_download = response.headers().contains_key(http::header::CONTENT_DISPOSITION);
    response.map(|inner| Body::new(DrainBody { inner, end: Box::pin(end), cutoff, aborts: is_download, ended: false }))
}

/// When a body ends after its `end` future has resolved.
enum Cutoff {
    /// At once, even if there is more to send.
    Immediate,
    /// After the frames that are ready have been sent.
    WhenIdle,
    /// As `WhenIdle`, but each message restarts the wait for the loss of the quorum.
    WithoutQuorum(QuorumWatch),
}

struct DrainBody {
    inner: Body,
    end: BoxFuture<'static, Status>,
    cutoff: Cutoff,
    /// Whether to end with an error in place of trailers.
    aborts: bool,
    ended: bool,
}

impl DrainBody {
    fn record_frame(&mut self, frame: &Frame<bytes::Bytes>) {
        if let Cutoff::WithoutQuorum(quorum) = &self.cutoff
            && frame.data_ref().is_some_and(|data| data[..] != *SSE_KEEPALIVE)
        {
            self.end = Box::pin(quorum.clone().lost());
        }
    }

    /// Ends the body with `status`: as an error if the body aborts, and otherwise as trailers.
    fn finish(&mut self, status: Status) -> Result<Frame<bytes::Bytes>, Status> {
        self.ended = true;
        if self.aborts {
            return Err(status);
        }

        let mut trailers = http::HeaderMap::new();
        status.add_header(&mut trailers)?;
        Ok(Frame::trailers(trailers))
    }
}

impl HttpBody for DrainBody {
    type Data = bytes::Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Self::Data>, Self::Error>>> {
        if self.ended {
            return Poll::Ready(None);
        }

        let is_immediate = matches!(self.cutoff, Cutoff::Immediate);
        if is_immediate && let Poll::Ready(status) = self.end.as_mut().poll(cx) {
            return Poll::Ready(Some(self.finish(status)));
        }

        // Otherwise, frames that are ready go first, so that a response is never cut in two.
        if let Poll::Ready(frame) = Pin::new(&mut self.inner).poll_frame(cx) {
            if let Some(Ok(frame)) = &frame {
                self.record_frame(frame);
            }
            return Poll::Ready(frame);
        }
        if !is_immediate && let Poll::Ready(status) = self.end.as_mut().poll(cx) {
            return Poll::Ready(Some(self.finish(status)));
        }
        Poll::Pending
    }

    fn is_end_stream(&self) -> bool {
        self.ended || self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        // Not exact: the body may end early.
        SizeHint::default()
    }
}

#[cfg(test)]
mod tests {
    use std::{
        future::{poll_fn, ready},
        sync::atomic::{AtomicBool, Ordering},
    };

    use futures::channel::mpsc;
    use tokio::time::timeout;

    use super::*;

    async fn frame(body: &mut Body) -> Option<Frame<bytes::Bytes>> {
        poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await.map(Result::unwrap)
    }

    /// A marked response on a node whose quorum the test controls.
    struct WatchedStream {
        sender: mpsc::UnboundedSender<Result<bytes::Bytes, axum::BoxError>>,
        body: Body,
        has_quorum: Arc<AtomicBool>,
    }

    impl WatchedStream {
        fn open(slack: Duration) -> Self {
            let quorum = QuorumWatch { loss: QuorumLoss::new(None), slack: Arc::new(move || slack) };
            let has_quorum = Arc::new(AtomicBool::new(true));
            let read_succeeds = has_quorum.clone();
            tokio::spawn(quorum.clone().monitor(move |_| ready(read_succeeds.load(Ordering::Relaxed))));

            let (sender, stream) = mpsc::unbounded();
            let mut response = http::Response::new(Body::new(axum::body::Body::from_stream(stream)));
            response.extensions_mut().insert(EndsWithoutQuorum);
            Self { sender, body: end_without_quorum(&quorum, response).into_body(), has_quorum }
        }

        fn set_quorum(&self, has_quorum: bool) {
            self.has_quorum.store(has_quorum, Ordering::Relaxed);
        }

        async fn pass(&mut self, data: &'static [u8]) {
            self.sender.unbounded_send(Ok(data.into())).unwrap();
            assert_eq!(frame(&mut self.body).await.unwrap().into_data().unwrap(), data);
        }

        /// Whether the stream ends with `UNAVAILABLE` within `seconds`.
        async fn ends_within(&mut self, seconds: u64) -> bool {
            let Ok(last) = timeout(Duration::from_secs(seconds), frame(&mut self.body)).await else { return false };
            assert_eq!(last.unwrap().into_trailers().unwrap()["grpc-status"], "14");
            true
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_idle_stream_outlasts_elections_but_not_a_partition() {
        let mut stream = WatchedStream::open(Duration::ZERO);
        assert!(!stream.ends_within(60).await);

        for _ in 0..5 {
            stream.set_quorum(false);
            assert!(!stream.ends_within(3).await);
            stream.set_quorum(true);
            assert!(!stream.ends_within(2).await);
        }

        stream.set_quorum(false);
        assert!(stream.ends_within(7).await);
    }

    #[tokio::test(start_paused = true)]
    async fn messages_keep_a_stream_open_without_a_quorum_but_keepalives_do_not() {
        let mut stream = WatchedStream::open(Duration::ZERO);
        stream.set_quorum(false);
        for _ in 0..5 {
            stream.pass(b"message").await;
            assert!(!stream.ends_within(4).await);
        }

        stream.pass(SSE_KEEPALIVE).await;
        assert!(stream.ends_within(3).await);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_of_a_slow_cluster_waits_longer_for_a_quorum() {
        let mut stream = WatchedStream::open(Duration::from_secs(10));
        stream.set_quorum(false);

        assert!(!stream.ends_within(14).await);
        assert!(stream.ends_within(3).await);
    }

    #[tokio::test]
    async fn a_stream_is_ended_and_told_why() {
        let stop = CancellationToken::new();
        let (mut sender, stream) = mpsc::channel::<Result<bytes::Bytes, axum::BoxError>>(4);
        let body = Body::new(axum::body::Body::from_stream(stream));
        let mut body = end_on_stop(&stop, http::Response::new(body)).into_body();
        sender.try_send(Ok("one".into())).unwrap();
        assert_eq!(frame(&mut body).await.unwrap().into_data().unwrap(), "one");
        sender.try_send(Ok("two".into())).unwrap();
        stop.cancel();
        assert_eq!(frame(&mut body).await.unwrap().into_data().unwrap(), "two", "what is there goes out first");
        let trailers = frame(&mut body).await.unwrap().into_trailers().unwrap();
        assert_eq!(trailers["grpc-status"], "14");
        assert!(frame(&mut body).await.is_none());
    }

    #[tokio::test]
    async fn an_interrupted_download_does_not_look_complete() {
        let stalled = axum::body::Body::from_stream(futures::stream::pending::<Result<bytes::Bytes, axum::BoxError>>());
        let response = http::Response::builder().header("content-disposition", "attachment").body(Body::new(stalled));
        let stop = CancellationToken::new();
        stop.cancel();
        let body = axum::body::Body::new(end_on_stop(&stop, response.unwrap()).into_body());
        assert!(axum::body::to_bytes(body, 100).await.is_err());
    }

    #[tokio::test]
    async fn who_is_revoked_gets_nothing_more() {
        let endless = futures::stream::repeat_with(|| Ok::<_, axum::BoxError>(bytes::Bytes::from("more")));
        let response = http::Response::new(Body::new(axum::body::Body::from_stream(endless)));
        let mut body = end_when(async { error::not_allowed("revoked") }, response).into_body();
        assert_eq!(frame(&mut body).await.unwrap().into_trailers().unwrap()["grpc-status"], "7");
        assert!(frame(&mut body).await.is_none());
    }
}

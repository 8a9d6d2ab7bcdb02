//! Ends open streams when the node stops or when their caller is revoked. Otherwise a stream could continue forever.
//! The status in a stream's trailers tells the client why it has ended. A unary response is not cut off; it ends with
//! its handler. A download has no trailers, so it is aborted instead: a partial file must never look complete.

use std::{
    future::Future,
    pin::Pin,
    task::{Context, Poll},
};

use hyper::body::{Body as HttpBody, Frame, SizeHint};
use tokio_util::sync::CancellationToken;
use tonic::{Status, body::Body};

use crate::{error, operations::DrainsOnShutdown};

/// Ends a response when `stop` is cancelled. Whatever the response has ready is sent first.
#[must_use]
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
#[must_use]
pub fn end_when(
    end: impl Future<Output = Status> + Send + 'static,
    response: http::Response<Body>,
) -> http::Response<Body> {
    wrap_response(end, Cutoff::Immediate, response)
}

/// Aborts a body with an error as soon as `end` returns a status.
#[must_use]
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
#[derive(Clone, Copy, PartialEq, Eq)]
enum Cutoff {
    /// At once, even if there is more to send.
    Immediate,
    /// After the frames that are ready have been sent.
    WhenIdle,
}

struct DrainBody {
    inner: Body,
    end: Pin<Box<dyn Future<Output = Status> + Send>>,
    cutoff: Cutoff,
    /// Whether to end with an error in place of trailers.
    aborts: bool,
    ended: bool,
}

impl DrainBody {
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

        if self.cutoff == Cutoff::Immediate
            && let Poll::Ready(status) = self.end.as_mut().poll(cx)
        {
            return Poll::Ready(Some(self.finish(status)));
        }

        // With `WhenIdle`, frames that are ready go first, so that a response is never cut in two.
        if let Poll::Ready(frame) = Pin::new(&mut self.inner).poll_frame(cx) {
            return Poll::Ready(frame);
        }
        if self.cutoff == Cutoff::WhenIdle
            && let Poll::Ready(status) = self.end.as_mut().poll(cx)
        {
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
    use std::future::poll_fn;

    use super::*;

    async fn frame(body: &mut Body) -> Option<Frame<bytes::Bytes>> {
        poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await.map(Result::unwrap)
    }

    #[tokio::test]
    async fn a_stream_is_ended_and_told_why() {
        let stop = CancellationToken::new();
        let (mut sender, stream) = futures::channel::mpsc::channel::<Result<bytes::Bytes, axum::BoxError>>(4);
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

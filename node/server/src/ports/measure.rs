//! Gives each request a span, and measures the time until its response headers. The rest of a stream is not measured.

use std::{
    future::Future,
    pin::Pin,
    sync::atomic::{AtomicU64, Ordering},
    task::{Context, Poll},
    time::Instant,
};

use tower::{Layer, Service};
use tracing::Instrument as _;

use super::listener::ConnInfo;
use crate::{
    instruments::{Code, OTHER, instruments},
    operations,
};

/// The id for the next request's span. It distinguishes the log lines of concurrent requests.
static NEXT_ID: AtomicU64 = AtomicU64::new(1);

/// Wraps a service so that its requests are measured.
#[derive(Clone, Copy, Debug)]
pub struct Measure;

impl<S> Layer<S> for Measure {
    type Service = Measured<S>;

    fn layer(&self, inner: S) -> Measured<S> {
        Measured(inner)
    }
}

#[derive(Clone, Debug)]
pub struct Measured<S>(S);

impl<S, A, B> Service<http::Request<A>> for Measured<S>
where
    S: Service<http::Request<A>, Response = http::Response<B>> + 'static,
    S::Future: Send,
    A: 'static,
    B: 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<S::Response, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.0.poll_ready(context)
    }

    fn call(&mut self, request: http::Request<A>) -> Self::Future {
        let path = request.uri().path();
        let is_rpc = operations::is_rpc(path);
        let route = operations::label(path).unwrap_or(OTHER);
        let from = request.extensions().get::<ConnInfo>().and_then(|info| info.remote_ip).map(tracing::field::display);
        let span = tracing::error_span!("request", id = NEXT_ID.fetch_add(1, Ordering::Relaxed), route, from);

        let started = Instant::now();
        let answering = self.0.call(request);
        Box::pin(async move {
            let response = answering.instrument(span).await?;
            // gRPC always answers with HTTP 200. A non-gRPC request to the path of an RPC has only an HTTP status.
            let is_rpc = is_rpc && response.status() == http::StatusCode::OK;
            let code = if is_rpc { rpc_code(&response) } else { Code::Http(response.status().as_u16()) };
            instruments().requests.observe(route, code, started.elapsed().as_secs_f64());
            Ok(response)
        })
    }
}

/// The gRPC code in the response headers. A stream that fails later counts as `Ok`.
fn rpc_code<B>(response: &http::Response<B>) -> Code {
    let status = response.headers().get("grpc-status");
    Code::Rpc(status.map_or(tonic::Code::Ok, |code| tonic::Code::from_bytes(code.as_bytes())))
}

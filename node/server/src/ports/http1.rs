//! Serves HTTP/1.1 to clients that do not support HTTP/2. Both protocols use the same service.

use std::time::Duration;

use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{sync::mpsc, task::JoinSet};
use tokio_util::sync::CancellationToken;
use tonic::{body::Body, transport::server::Connected as _};
use tower::{Service, ServiceExt as _};

use super::listener::Incoming;

/// How long a client may take to send the headers of a request. This is also the idle timeout of its connection.
pub const HEADER_READ_TIMEOUT: Duration = Duration::from_secs(60);

/// Serves connections until `stop`, and then finishes the requests in flight.
pub async fn serve<S>(mut connections: mpsc::Receiver<Incoming>, service: S, stop: CancellationToken)
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !> + Clone + Send + 'static,
    S::Future: Send,
{
    let mut open = JoinSet::new();
    loop {
        tokio::select! {
            () = stop.cancelled() => break,
            Some(connection) = connections.recv() => {
                open.spawn(serve_connection(connection, service.clone(), stop.clone()));
            }
            Some(_) = open.join_next() => {}
        }
    }

    while open.join_next().await.is_some() {}
}

async fn serve_connection<S>(connection: Incoming, service: S, stop: CancellationToken)
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !> + Clone + Send + 'static,
    S::Future: Send,
{
    let info = connection.connect_info();
    let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
        let mut request = request.map(Body::new);
        request.extensions_mut().insert(info.clone());
        service.clone().oneshot(request)
    });

    let mut server = http1::Builder::new();
    let serving = server.timer(TokioTimer::new()).header_read_timeout(HEADER_READ_TIMEOUT);
    let mut serving = std::pin::pin!(serving.serve_connection(TokioIo::new(connection), service));
    let result = tokio::select! {
        result = serving.as_mut() => result,
        () = stop.cancelled() => {
            serving.as_mut().graceful_shutdown();
            serving.await
        }
    };

    if let Err(error) = result {
        tracing::debug!(%error, "an HTTP/1.1 connection broke");
    }
}

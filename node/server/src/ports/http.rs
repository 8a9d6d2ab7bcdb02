//! The port for HTTP (8080). The first byte of a connection tells TLS from plain HTTP.
//!
//! TLS connections go to the same servers as those of the other port. Plain HTTP serves the probes to everybody:
//! `/healthz` (the process runs) and `/readyz` (the node can take jobs). They show nothing secret and change nothing.
//! Other routes accept plain HTTP only from loopback, for example from a proxy that terminates TLS. Plain connections
//! have the limits of [`super::anonymous`] until a request presents an API key.

use std::{net::SocketAddr, time::Duration};

use axum::{
    Router,
    extract::{ConnectInfo, Request, connect_info::Connected},
    http::StatusCode,
    middleware::{self, Next},
    response::{IntoResponse as _, Response},
    routing::get,
    serve::{IncomingStream, Listener},
};
use hodei_web::error::HttpError;
use tokio::{
    net::{TcpListener, TcpStream},
    sync::mpsc,
    task::JoinSet,
    time::timeout,
};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tower::{Service, ServiceExt as _};

use super::{
    anonymous::{ConnectionActivity, Limited, Visitors},
    health::ReadinessCheck,
    http1::HEADER_READ_TIMEOUT,
    listener::ConnInfo,
};

/// How long a client may take for its first byte.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(5);
/// The limit for connections that have not sent a byte yet. Further ones wait in the kernel's queue.
const MAX_SILENT: usize = 1_024;
/// The first byte of a TLS handshake.
const TLS_HANDSHAKE_BYTE: u8 = 22;

/// Serves plain HTTP until `stop`, and passes TLS connections on to `tls`. `service` handles all routes but the probes.
///
/// # Errors
/// When the socket breaks.
pub async fn serve<S>(
    listener: TcpListener,
    tls: mpsc::Sender<TcpStream>,
    unready: ReadinessCheck,
    service: S,
    stop: CancellationToken,
) -> std::io::Result<()>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !>,
    S: Clone + Send + Sync + 'static,
    S::Future: Send,
{
    let readyz = move || async move {
        match unready() {
            None => (StatusCode::OK, "ready\n".to_owned()),
            Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
        }
    };
    let other_routes =
        move |ConnectInfo(client): ConnectInfo<Client>, request: Request| serve_loopback(service, client, request);
    let app =
        Router::new().route("/healthz", get(|| async { "ok\n" })).route("/readyz", get(readyz)).fallback(other_routes);
    let app = app.layer(middleware::from_fn(track_request)).into_make_service_with_connect_info::<Client>();

    let listener = PlainListener { listener, tls, silent: JoinSet::new(), visitors: Visitors::default() };
    axum::serve(listener, app).with_graceful_shutdown(stop.cancelled_owned()).await
}

/// Counts a request as in flight, so that its connection is not closed as idle.
async fn track_request(ConnectInfo(client): ConnectInfo<Client>, request: Request, next: Next) -> Response {
    let _in_flight = client.activity.begin();
    next.run(request).await
}

/// Serves a request other than a probe, if it comes from loopback.
async fn serve_loopback<S>(service: S, client: Client, mut request: Request) -> Response
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !>,
{
    let from = client.address.ip().to_canonical();
    if !from.is_loopback() {
        return HttpError::needs_tls().into_response();
    }

    request.extensions_mut().insert(ConnInfo {
        certified: None,
        chain: [].into(),
        remote_ip: Some(from),
        activity: client.activity,
    });
    match service.oneshot(request.map(Body::new)).await {
        Ok(response) => response.map(axum::body::Body::new),
        Err(never) => match never {},
    }
}

#[derive(Clone, Debug)]
struct Client {
    address: SocketAddr,
    activity: ConnectionActivity,
}

impl Connected<IncomingStream<'_, PlainListener>> for Client {
    fn connect_info(stream: IncomingStream<'_, PlainListener>) -> Self {
        stream.remote_addr().clone()
    }
}

/// A connection, classified by its first byte.
enum Classified {
    Tls(TcpStream),
    Plain(TcpStream, SocketAddr),
}

/// Accepts plain connections, and passes TLS connections on to `tls`.
struct PlainListener {
    listener: TcpListener,
    tls: mpsc::Sender<TcpStream>,
    /// Connections that have not sent a byte yet.
    silent: JoinSet<Option<Classified>>,
    visitors: Visitors,
}

impl Listener for PlainListener {
    type Io = Limited<TcpStream>;
    type Addr = Client;

    async fn accept(&mut self) -> (Limited<TcpStream>, Client) {
        loop {
            tokio::select! {
                (stream, client) = Listener::accept(&mut self.listener), if self.silent.len() < MAX_SILENT => {
                    self.silent.spawn(classify(stream, client));
                }
                Some(classified) = self.silent.join_next() => match classified {
                    // If the handshake queue is full, the connection is dropped and the client must retry.
                    Ok(Some(Classified::Tls(stream))) => drop(self.tls.try_send(stream)),
                    Ok(Some(Classified::Plain(stream, address))) => {
                        let activity = self.visitors.admit();
                        let connection = Limited::with_idle_timeout(stream, activity.clone(), HEADER_READ_TIMEOUT);
                        return (connection, Client { address, activity });
                    }
                    Ok(None) | Err(_) => {}
                },
            }
        }
    }

    fn local_addr(&self) -> std::io::Result<Client> {
        Ok(Client { address: self.listener.local_addr()?, activity: ConnectionActivity::default() })
    }
}

/// Peeks at the first byte. `None` if the client disconnects or sends nothing in time.
async fn classify(stream: TcpStream, client: SocketAddr) -> Option<Classified> {
    let mut first = [0];
    let read = timeout(FIRST_BYTE_TIMEOUT, stream.peek(&mut first)).await.ok()?.ok()?;
    if read == 0 {
        return None;
    }
    Some(if first[0] == TLS_HANDSHAKE_BYTE { Classified::Tls(stream) } else { Classified::Plain(stream, client) })
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    /// Without a deadline, this test would never end.
    #[tokio::test(start_paused = true)]
    async fn the_rest_of_a_request_is_not_waited_for_for_ever() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let service =
            tower::service_fn(|_: http::Request<Body>| async { Ok::<_, !>(http::Response::new(Body::empty())) });
        let (tls, _streams) = mpsc::channel(1);
        let serving = tokio::spawn(serve(listener, tls, Arc::new(|| None), service, CancellationToken::new()));
        let mut client = TcpStream::connect(address).await.unwrap();
        client.write_all(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\nGET /healthz HTTP/1.1\r\nHost: ").await.unwrap();
        let mut answers = Vec::new();
        let _ = client.read_to_end(&mut answers).await;
        let answers = String::from_utf8(answers).unwrap();
        assert_eq!(answers.matches("200 OK").count(), 1, "{answers}");
        serving.abort();
    }
}

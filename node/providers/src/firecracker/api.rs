//! Requests to a Firecracker process, over the socket in its jail.

use std::{fs::File, future::poll_fn, os::fd::AsRawFd as _, path::Path, pin::Pin, time::Duration};

use hyper::{
    Request, Response, StatusCode,
    body::{Body as _, Incoming},
    client::conn::http1,
    header::{CONTENT_TYPE, HOST},
};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::{net::UnixStream, time::timeout};

use crate::{Failure, FailureKind, factory::refused};

/// The socket's name in the jail.
pub(super) const SOCKET: &str = "api.socket";
/// Firecracker normally responds immediately.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) async fn is_listening(jail: &Path) -> bool {
    connect(jail).await.is_ok()
}

pub(super) async fn send_action(jail: &Path, action: &str) -> Result<(), Failure> {
    put(jail, "actions", &json!({ "action_type": action })).await
}

pub(super) async fn put(jail: &Path, path: &str, body: &Value) -> Result<(), Failure> {
    let unreachable = |error: hyper::Error| Failure::new(FailureKind::Unreachable, format!("Firecracker: {error}"));
    let call = async {
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(connect(jail).await?)).await.map_err(unreachable)?;
        // The task exits when `sender` is dropped.
        tokio::spawn(connection);

        let request =
            Request::put(format!("/{path}")).header(HOST, "localhost").header(CONTENT_TYPE, "application/json");
        let request =
            request.body(bollard::body_full(body.to_string().into())).map_err(|error| refused(error.to_string()))?;
        let response = sender.send_request(request).await.map_err(unreachable)?;
        if response.status() == StatusCode::NO_CONTENT { Ok(()) } else { Err(fault(path, response).await) }
    };

    let timed_out = |_| Err(Failure::new(FailureKind::Unreachable, format!("Firecracker does not answer {path}")));
    timeout(CALL_TIMEOUT, call).await.unwrap_or_else(timed_out)
}

/// Connects through `/proc/self/fd`, because a socket path is limited to 107 bytes and a jail's path is longer.
async fn connect(jail: &Path) -> Result<UnixStream, Failure> {
    let connected = async {
        let jail = File::open(jail)?;
        UnixStream::connect(format!("/proc/self/fd/{}/{SOCKET}", jail.as_raw_fd())).await
    };
    connected.await.map_err(|error| Failure::new(FailureKind::Unreachable, format!("Firecracker's socket: {error}")))
}

/// Converts Firecracker's error response into a failure.
async fn fault(path: &str, response: Response<Incoming>) -> Failure {
    let (head, mut body) = response.into_parts();
    let mut text = Vec::new();
    while let Some(Ok(frame)) = poll_fn(|context| Pin::new(&mut body).poll_frame(context)).await {
        text.extend_from_slice(frame.data_ref().map_or(&[][..], |data| data));
    }

    let fault: Value = serde_json::from_slice(&text).unwrap_or_default();
    let message =
        fault["fault_message"].as_str().map_or_else(|| String::from_utf8_lossy(&text).into_owned(), str::to_owned);
    refused(format!("Firecracker refuses {path} ({}): {message}", head.status.as_u16()))
}

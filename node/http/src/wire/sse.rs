//! Writes server-sent events, with a comment every 15 seconds so that proxies keep the connection open.

use std::{task::Poll, time::Duration};

use axum::{
    body::{Body, Bytes},
    http::{HeaderName, HeaderValue, header},
    response::{IntoResponse, Response},
};
use futures::{StreamExt as _, stream};
use hodei_server::ports::drain::SSE_KEEPALIVE;
use serde::Serialize;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

/// How often to send an empty SSE comment, so that proxies keep an idle connection open.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// A buffer of encoded events, which are sent together.
#[derive(Debug, Default)]
pub struct Events(Vec<u8>);

impl Events {
    /// Adds an event. `name` is empty for plain messages. A reader can resume only from an event with an `id`.
    pub fn add(&mut self, name: &str, id: Option<&str>, data: &impl Serialize) {
        for (field, value) in [("event", Some(name).filter(|name| !name.is_empty())), ("id", id)] {
            if let Some(value) = value {
                self.0.extend_from_slice(format!("{field}: {value}\n").as_bytes());
            }
        }
        self.0.extend_from_slice(b"data: ");
        // Compact JSON has no line breaks, so it fits on one `data` line.
        serde_json::to_writer(&mut self.0, data).expect("all keys are strings");
        self.0.extend_from_slice(b"\n\n");
    }

    /// Whether there is nothing to send.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

/// Where the events of a stream come from.
pub trait Source: Send + 'static {
    /// The next events; `None` at the end.
    fn next(&mut self) -> impl Future<Output = Option<Events>> + Send;
}

/// The response that sends all events of a source.
pub fn response(source: impl Source) -> Response {
    let mut keepalive = interval_at(Instant::now() + KEEPALIVE_INTERVAL, KEEPALIVE_INTERVAL);
    keepalive.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut events = stream::unfold(source, |mut source| async move {
        let Events(bytes) = source.next().await?;
        Some((Bytes::from(bytes), source))
    })
    .boxed();

    // Start with an empty SSE comment, so that the response's headers are sent before the first event.
    let mut has_started = false;
    let chunks = stream::poll_fn(move |cx| {
        let comment = Some(Bytes::from_static(SSE_KEEPALIVE));
        if !has_started {
            has_started = true;
            return Poll::Ready(comment);
        }
        match events.poll_next_unpin(cx) {
            Poll::Pending => keepalive.poll_tick(cx).map(|_| comment),
            ready => ready,
        }
    })
    .map(Ok::<_, !>);

    let headers = [
        (header::CONTENT_TYPE, HeaderValue::from_static("text/event-stream")),
        (header::CACHE_CONTROL, HeaderValue::from_static("no-cache")),
        (HeaderName::from_static("x-accel-buffering"), HeaderValue::from_static("no")),
    ];
    (headers, Body::from_stream(chunks)).into_response()
}

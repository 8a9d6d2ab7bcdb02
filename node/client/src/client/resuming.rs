//! A stream of responses that continues on another server when it breaks.
//!
//! Only the caller knows its position, and which ends and errors are final. So the caller builds the request each time
//! the stream opens, and calls [`ResumingStream::resume`] to continue.

use std::{marker::PhantomData, time::Duration};

use futures::FutureExt as _;
use hodei_api_types::error;
use hodei_proto::StreamRpc;
use tokio::time::{Instant, sleep};
use tonic::{Status, Streaming};

use super::{
    Client, RequestKind,
    call::{AnyMessage, downcast, streamed},
};
use crate::failure::{Failure, code};

pub const RECONNECT_DELAY: Duration = Duration::from_millis(100);

pub struct ResumingStream<'a, R> {
    /// Whether to keep trying if no server opens the stream within the request timeout.
    pub outlasts_outages: bool,
    pub delay: Duration,
    client: &'a Client,
    stream: Option<Streaming<AnyMessage>>,
    report: fn(&str),
    is_reported: bool,
    /// The deadline for reopening a stream that a network outage may have broken.
    resume_until: Option<Instant>,
    request: PhantomData<R>,
}

pub enum StreamItem<T> {
    Message(T),
    End,
    Broken(Status),
}

impl<'a, R: StreamRpc> ResumingStream<'a, R> {
    /// Creates a stream that opens on first use. `report` is called with the first error of each outage.
    pub fn new(client: &'a Client, outlasts_outages: bool, report: fn(&str)) -> Self {
        let delay = RECONNECT_DELAY;
        let request = PhantomData;
        Self { outlasts_outages, delay, client, stream: None, report, is_reported: false, resume_until: None, request }
    }

    /// Opens the stream if it is closed, and waits for its next item.
    pub async fn next(&mut self, request: impl Fn() -> R) -> Result<StreamItem<R::Response>, Failure> {
        loop {
            if let Some(next) = self.receive().await {
                return Ok(next);
            }

            match self.client.call(RequestKind::Read, self.client.request_timeout, streamed(&request())).await {
                Ok(stream) => self.stream = Some(downcast(stream)),
                Err(failure) if failure.exit == code::UNREACHABLE && self.keeps_trying() => {
                    self.report(&failure.message);
                    sleep(self.delay).await;
                }
                Err(failure) => return Err(failure),
            }
        }
    }

    fn keeps_trying(&self) -> bool {
        self.outlasts_outages || self.resume_until.is_some_and(|until| Instant::now() < until)
    }

    /// Returns the next item if it has already arrived.
    pub fn try_next(&mut self) -> Option<StreamItem<R::Response>> {
        self.receive().now_or_never().flatten()
    }

    async fn receive(&mut self) -> Option<StreamItem<R::Response>> {
        let last = match self.stream.as_mut()?.message().await {
            Ok(Some(message)) => return Some(StreamItem::Message(downcast(message))),
            Ok(None) => StreamItem::End,
            Err(status) => {
                // An error with structured details comes from a node. Any other error may be a network outage, so keep
                // trying to reopen the stream for a while.
                let may_be_outage = error::detail(&status).is_none();
                self.resume_until = may_be_outage.then(|| Instant::now() + self.client.resume_timeout());
                StreamItem::Broken(status)
            }
        };

        self.stream = None;
        Some(last)
    }

    /// Reports an outage, and moves to the next server.
    pub async fn resume(&mut self, reason: &str) {
        self.report(reason);
        self.resume_quietly(self.delay).await;
    }

    pub async fn resume_quietly(&mut self, delay: Duration) {
        self.stream = None;
        self.client.reconnect(delay).await;
    }

    /// Marks the outage as over, so that the next outage is reported.
    pub fn mark_recovered(&mut self) {
        self.is_reported = false;
    }

    fn report(&mut self, reason: &str) {
        if !std::mem::replace(&mut self.is_reported, true) {
            (self.report)(reason);
        }
    }
}

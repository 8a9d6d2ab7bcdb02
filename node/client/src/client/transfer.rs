//! Retries a streaming call as long as it makes progress. A transfer may take hours, so only stalls have a timeout.

use std::{sync::atomic::Ordering, time::Duration};

use futures::future::BoxFuture;
use hodei_api_types::error;
use hodei_proto::{MAX_MESSAGE_BYTES, v1::file_service_client::FileServiceClient};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Response, Status, transport::Channel};

use super::{Client, FailedTries, RETRY_DELAY, RequestKind, TryError, classify, show_notes};
use crate::failure::Failure;

/// How long a started transfer may stall, unless the request timeout is longer. Keepalives detect a dead node sooner.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);
const NO_SPACE_RETRY_DELAY: Duration = Duration::from_millis(250);

/// An upload or a download that remembers its position, so that it can continue after a failed try.
pub(super) trait Transfer: Send {
    /// Continues the transfer on `link` until it is complete.
    fn resume<'a>(&'a mut self, link: &'a mut Link) -> BoxFuture<'a, Result<(), TryError>>;
}

/// The connection to one server during one try of a [`Transfer`].
pub(super) struct Link {
    pub server: String,
    channel: Channel,
    pub stall_timeout: Duration,
    /// Set by a try that got further than all earlier ones. This resets the deadlines, so setting it without real
    /// progress would make the transfer retry forever.
    pub has_advanced: bool,
}

impl Link {
    pub fn service(&self) -> FileServiceClient<Channel> {
        FileServiceClient::new(self.channel.clone()).max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    /// Awaits one step of a call, with the stall timeout.
    pub async fn step<T>(&self, step: impl Future<Output = Result<T, Status>>) -> Result<T, TryError> {
        match timeout(self.stall_timeout, step).await {
            Ok(result) => result.map_err(|status| self.refused(&status)),
            Err(_) => Err(self.broken("the transfer has stalled")),
        }
    }

    /// Like [`Link::step`] for the start of a call. Prints the response's notes for the user.
    pub async fn start<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, TryError> {
        let response = self.step(call).await?;
        show_notes(response.metadata());
        Ok(response.into_inner())
    }

    pub fn refused(&self, status: &Status) -> TryError {
        show_notes(status.metadata());
        match (status.code(), classify(&self.server, status)) {
            (_, TryError::Retryable { code: Some(code), .. }) if code == error::code::NO_SPACE => {
                TryError::AskAnother(Failure::from_status(status))
            }
            // The node gave up waiting for this client, whose disk was slow or whose process was suspended. A retry may
            // succeed.
            (_, TryError::Definite(failure)) if failure.code == error::code::TOO_SLOW => self.broken(&failure.message),
            (Code::Unimplemented, _) => TryError::AskAnother(Failure::other(format!(
                "{} runs a release without files for jobs: upgrade the cluster",
                self.server
            ))),
            (_, other) => other,
        }
    }

    pub fn broken(&self, reason: &str) -> TryError {
        TryError::Retryable { sent: true, code: None, reason: format!("{}: {reason}", self.server) }
    }
}

impl Client {
    /// Runs a transfer, and fails over between servers. Gives up if all servers reject it, or if each has been tried
    /// since the last progress and the deadline has passed.
    pub(super) async fn transfer(&self, transfer: &mut dyn Transfer) -> Result<(), Failure> {
        let stall_timeout = self.request_timeout.max(STALL_TIMEOUT);
        let was_answered = self.was_answered.load(Ordering::Relaxed);

        // `outage_deadline` applies while no node responds, as in a network outage. `answer_deadline` applies once a
        // node has responded with an error.
        let outage_timeout = if was_answered { self.resume_timeout() } else { self.request_timeout };
        let mut outage_deadline = Instant::now() + outage_timeout;
        let mut answer_deadline = Instant::now() + self.request_timeout;

        let mut tries_since_progress = 0;
        let mut refusals_in_a_row = 0;
        let mut last_refusal = None;
        let mut other_errors = FailedTries::default();
        loop {
            let (server, result, has_advanced) = self.try_transfer(transfer, stall_timeout).await;
            match result {
                Ok(()) => {
                    self.was_answered.store(true, Ordering::Relaxed);
                    return Ok(());
                }
                Err(TryError::Definite(failure)) => return Err(failure),
                Err(TryError::AskAnother(failure)) => {
                    refusals_in_a_row += 1;
                    last_refusal = Some(failure);
                }
                Err(TryError::Retryable { code, reason, .. }) => {
                    refusals_in_a_row = 0;
                    other_errors.add(false, code, reason);
                }
            }

            if has_advanced {
                tries_since_progress = 0;
                outage_deadline = Instant::now() + self.resume_timeout();
                answer_deadline = Instant::now() + stall_timeout;
            }
            if has_advanced && refusals_in_a_row == 0 {
                // Retry the same server on a new connection, because it may hold the first part of an upload.
                self.route.lock().channel = None;
                continue;
            }

            // Decide whether to give up or to fail over.
            tries_since_progress += 1;
            let has_response = last_refusal.is_some() || other_errors.code.is_some();
            let give_up_at = if has_response { answer_deadline } else { outage_deadline };
            let all_refused = refusals_in_a_row >= self.server_count();
            let all_tried = tries_since_progress >= self.server_count();
            let is_disk_full = last_refusal
                .as_ref()
                .is_some_and(|failure| failure.code == error::code::NO_SPACE && failure.field.is_none());
            if all_refused && is_disk_full && Instant::now() < answer_deadline {
                // The rejections make the leader free disk space, so try another round.
                refusals_in_a_row = 0;
                sleep(NO_SPACE_RETRY_DELAY).await;
            } else if all_refused || (all_tried && Instant::now() >= give_up_at) {
                self.next_server();
                return Err(last_refusal.unwrap_or_else(|| other_errors.failure(RequestKind::Read)));
            }

            // Transfers that fail together must cause one failover, or they could circle back to the same server.
            if self.server() == server {
                self.next_server();
            }
            if tries_since_progress.is_multiple_of(self.server_count()) {
                sleep(RETRY_DELAY).await;
            }
        }
    }

    /// Makes one try. Returns the server, the result, and whether the transfer has made progress.
    async fn try_transfer(
        &self,
        transfer: &mut dyn Transfer,
        stall_timeout: Duration,
    ) -> (String, Result<(), TryError>, bool) {
        match self.connected(Instant::now() + self.request_timeout).await {
            Ok((server, channel)) => {
                let mut link = Link { server, channel, stall_timeout, has_advanced: false };
                let result = transfer.resume(&mut link).await;
                (link.server, result, link.has_advanced)
            }
            Err(error) => (self.server(), Err(error), false),
        }
    }
}

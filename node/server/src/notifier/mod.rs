//! Delivers notifications ([`hodei_state::notification`]) while this node leads.
//!
//! ```text
//! the state ─► DeliveryQueue ─► the notify command ─► RemoveNotification
//!                    ▲                 │
//!                    └─── a failure ───┴─► this node's report ─► doctor
//! ```
//!
//! Failures are not replicated, so a broken mail server causes no writes. A new leader tries all notifications anew.

mod queue;

use std::{path::PathBuf, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::FuturesUnordered};
use hodei_api_types::convert::notifications::Message;
use hodei_raft::Handle;
use hodei_state::{command::Command, extensions::Extensions, notification::DeliveryResult};
use serde_json::json;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::queue::DeliveryQueue;
use crate::{
    error,
    hook::{self, HookError},
    leader::while_leading,
    members::peers::warnings::Warnings,
};

/// How often the leader looks for new notifications and due retries.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often each node checks that its command can be started.
const INSPECT_INTERVAL: Duration = Duration::from_secs(10);
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
const PROPOSE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Checks that new work may ask for a notification.
///
/// # Errors
/// No node has a notify command.
pub fn check_configured(warnings: &Warnings) -> Result<(), Status> {
    if warnings.has_any_notify_command() {
        return Ok(());
    }
    Err(error::invalid(
        "notify",
        "a cluster that sends notifications: an administrator must set the nodes' [notify] command",
    ))
}

pub struct Notifier {
    handle: Handle,
    command: Option<PathBuf>,
    warnings: Arc<Warnings>,
}

impl Notifier {
    /// Also tells the API and the other nodes whether this node has a command.
    pub fn new(handle: Handle, command: Option<PathBuf>, warnings: Arc<Warnings>) -> Self {
        warnings.notifier.lock().has_command = command.is_some();
        Self { handle, command, warnings }
    }

    /// Runs until `stop`.
    pub async fn run(self, stop: CancellationToken) {
        let resign = || self.warnings.notifier.lock().delivery_error = None;
        tokio::join!(
            while_leading(&self.handle, &stop, |term| self.deliver_all(term), resign),
            stop.run_until_cancelled(self.inspect_command()),
            stop.cancelled(),
        );
    }

    /// Without this check, a follower would notice a missing command only once it leads.
    async fn inspect_command(&self) {
        let Some(command) = &self.command else { return };
        loop {
            let error = hook::inspect(command).await.map(|error| format!("{}: {error}", command.display()));
            self.warnings.notifier.lock().command_error = error;
            sleep(INSPECT_INTERVAL).await;
        }
    }

    /// The loop for one term of leadership.
    async fn deliver_all(&self, term: u64) {
        let next_after = |number: u64| self.handle.inspect(|state| state.notifications_after(number).next());
        let mut queue = DeliveryQueue::default();
        let mut deliveries = FuturesUnordered::new();

        loop {
            queue.forget_before(next_after(0).unwrap_or(u64::MAX));
            while let Some(number) = queue.start(next_after, Instant::now()) {
                deliveries.push(async move { (number, self.deliver(term, number).await) });
            }
            self.warnings.notifier.lock().delivery_error = queue.error();

            tokio::select! {
                biased;
                Some((number, result)) = deliveries.next() => queue.finish(number, result, Instant::now()),
                () = sleep(POLL_INTERVAL) => {}
            }
        }
    }

    /// Tries to deliver one notification. Returns an error if it must be retried.
    async fn deliver(&self, term: u64, number: u64) -> Result<(), String> {
        let message = self.handle.inspect(|state| Some(Message::new(state, state.notification(number)?)));
        let Some(message) = message else { return Ok(()) };

        // Only a failure drops a notification, so it gets a try even if the cluster was down for its whole retry period.
        let result = match self.run_command(&message).await {
            Ok(()) => DeliveryResult::Delivered,
            Err(error) if self.is_expired(number) => {
                tracing::warn!(error, "dropped a notification after a day of failures");
                DeliveryResult::Dropped
            }
            Err(error) => return Err(error),
        };

        // Repeat only the proposal, because the owner may already have the message. The end of the term ends this loop.
        let remove = || vec![Command::RemoveNotification { number, result, extensions: Extensions::default() }];
        while self.handle.propose_in_term(term, remove(), self.handle.deadline(PROPOSE_TIMEOUT)).await.is_err() {
            sleep(PROPOSE_RETRY_DELAY).await;
        }
        Ok(())
    }

    /// The error is for all users to see, so it has neither the address nor the command's stderr.
    async fn run_command(&self, message: &Message) -> Result<(), String> {
        let Some(command) = &self.command else { return Err("its configuration has no [notify]".to_owned()) };
        let input = json!(message);
        let Err(HookError { reason, stderr }) = hook::run(command, &input).await else { return Ok(()) };

        let Message { kind, id, owner, email, .. } = message;
        tracing::warn!(command = %command.display(), why = reason, stderr, id, owner, "the notify command failed");
        let hint = if email.is_none() { ", who has no email address" } else { "" };
        Err(format!("{} failed ({reason}) for {kind} {id} of {owner}{hint}", command.display()))
    }

    fn is_expired(&self, number: u64) -> bool {
        let state = self.handle.view().state;
        self.handle.next_stamp_of(&state).is_some_and(|now| state.is_notification_expired(number, now))
    }
}

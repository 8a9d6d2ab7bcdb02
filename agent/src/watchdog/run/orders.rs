//! Handles the watchdog's connection to the agent, and carries out the agent's orders.

use std::{
    fs::File,
    io::{self, Write as _},
    os::fd::OwnedFd,
    time::Duration,
};

use super::{KilledJob, Phase, Watchdog, send_report};
use crate::{
    host::{clock::BootTime, socket::ReceivedMessage},
    process::start_error::StartError,
    watchdog::{
        checkpoint::Checkpointing,
        ends::EndedAttempt,
        final_report::AttemptOutcome,
        launch::OrderEffect,
        wire::{Addressed, Cause, Order, PROBE_RUNNING, PROBE_STOPPING, Report, split_message},
    },
};

/// How long the reply to [`Order::Adopt`] waits for the final reports of other jobs to be written. After that, the new
/// agent uses the preliminary reports.
const FINAL_REPORTS_TIMEOUT: Duration = Duration::from_millis(300);

impl Watchdog {
    pub(super) fn read_messages(&mut self) {
        while let Some(agent) = &self.agent {
            match agent.receive() {
                Ok(Some(received)) => self.handle_order(received),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Ok(None) | Err(_) => self.handle_agent_disconnect(),
            }
        }
    }

    /// Accepts the connection of a new agent.
    pub(super) fn accept(&mut self) {
        if let Ok(successor) = self.listener.accept() {
            self.handle_agent_disconnect();
            self.agent = Some(successor);
        }
    }

    /// Writes final reports for all ended and queued attempts. The running job is left for the next agent to adopt.
    pub(super) fn handle_agent_disconnect(&mut self) {
        // Keep the connection open until this function returns: a new agent interprets EOF as the watchdog's exit.
        let _connection = self.agent.take();
        self.has_lost_agent = true;
        self.evict();

        while let Some(queued) = self.queue.pop() {
            let groups = queued.groups();
            let lease_deadline = queued.launch.deadline;
            let outcome = AttemptOutcome::NotStarted(StartError::withdrawn());
            self.record_end(EndedAttempt { attempt: queued.attempt, outcome, output: None, groups, lease_deadline });
        }

        self.ends.write_final_reports();
    }

    /// Parses and carries out one message from the agent. Unknown messages are ignored.
    fn handle_order(&mut self, received: ReceivedMessage) {
        let ReceivedMessage { bytes, descriptors } = received;
        let (json, launch) = split_message(&bytes);
        let Ok(Addressed { attempt, message }) = serde_json::from_slice::<Addressed<String, Order>>(json) else {
            return;
        };

        match message {
            Order::Launch => self.enqueue(attempt, launch, descriptors),
            Order::Adopt => self.adoption_deadline = Some(BootTime::now().plus(FINAL_REPORTS_TIMEOUT)),
            Order::Enter => self.phase.enter(descriptors, attempt == self.attempt),
            Order::Probe => self.answer_probe(&attempt, descriptors),
            Order::Pause | Order::Logs(_) | Order::Proceed if attempt == self.attempt => {
                self.apply_checkpoint_order(message, descriptors);
            }
            Order::Forget => self.ends.forget(&attempt),
            Order::Evict => self.evict(),
            // The job is about to start, so there is no need to withdraw it.
            Order::Withdraw if matches!(self.phase, Phase::Idle) && self.queue.is_next(&attempt) => {}
            order => self.route_order(&attempt, order),
        }
    }

    /// Applies an order to a queued job or to the current job. Ignores a late order for an earlier job.
    fn route_order(&mut self, attempt: &str, order: Order) {
        let effect = self.queue.apply(attempt, &order);
        match effect {
            OrderEffect::Removed => self.report(attempt, &Report::NotStarted(StartError::withdrawn())),
            OrderEffect::NotQueued if attempt == self.attempt || crate::armed!("bug::late-order-obeyed") => {
                self.apply_order(order, BootTime::now());
            }
            OrderEffect::NotQueued | OrderEffect::StillQueued => {}
        }
    }

    /// Handles [`Order::Probe`].
    fn answer_probe(&mut self, attempt: &str, mut descriptors: Vec<OwnedFd>) {
        let Phase::Running(job, termination) = &mut self.phase else { return };
        let is_stopping = *termination.cause() != Cause::Exited;
        let is_undisturbed = job.checkpointing.as_ref().map_or(!is_stopping, Checkpointing::is_undisturbed);
        if attempt != self.attempt || self.signals.has_sigterm || !is_undisturbed || job.tree.main_has_ended() {
            return;
        }

        // The socket is empty, so this does not block.
        if let Some(socket) = descriptors.pop() {
            let _ = File::from(socket).write_all(&[if is_stopping { PROBE_STOPPING } else { PROBE_RUNNING }]);
        }
    }

    fn apply_checkpoint_order(&mut self, order: Order, mut descriptors: Vec<OwnedFd>) {
        let is_running = matches!(self.phase, Phase::Running(..));
        let (Phase::Running(job, _) | Phase::Stopping(job, _)) = &mut self.phase else { return };
        let Some(checkpointing) = &mut job.checkpointing else { return };

        match (order, descriptors.pop()) {
            (Order::Pause, Some(socket)) if is_running => checkpointing.accept_pause(socket),
            (Order::Logs(inodes), _) => checkpointing.set_logs(inodes),
            (Order::Proceed, _) => checkpointing.proceed(BootTime::now()),
            _ => {}
        }
    }

    /// Handles [`Order::Launch`].
    fn enqueue(&mut self, attempt: String, encoded: &[u8], descriptors: Vec<OwnedFd>) {
        if let Err(error) = self.queue.add(attempt.clone(), encoded, descriptors) {
            let outcome = AttemptOutcome::NotStarted(StartError::shortage("cannot read the order to start", &error));
            self.report_end(EndedAttempt {
                attempt,
                outcome,
                output: None,
                groups: Vec::new(),
                lease_deadline: BootTime::now(),
            });
        }
    }

    /// Applies an order to the running job.
    fn apply_order(&mut self, order: Order, now: BootTime) {
        if let (Order::Extend(to), Phase::Ending(killed)) = (&order, &mut self.phase) {
            killed.lease_deadline = killed.lease_deadline.max(*to);
        }

        if let Order::SetTimeout(timeout) = &order
            && let Phase::Running(job, termination) | Phase::Suspended(job, termination, _) = &mut self.phase
            && let Some(dialogue) = &mut job.dialogue
        {
            return dialogue.set_timeout(*timeout, termination);
        }

        let Some(termination) = self.phase.termination() else { return };
        match order {
            Order::Extend(to) => termination.extend(to),
            Order::SetTimeout(timeout) => termination.set_timeout(timeout),
            Order::Terminate { reason, grace_ms } => {
                termination.cancel(reason, Duration::from_millis(grace_ms), now);
            }
            Order::HandBack { within_ms } => termination.hand_back(Duration::from_millis(within_ms), now),
            Order::Kill(cause) => termination.kill(cause, now),
            _ => {}
        }
    }

    /// Replies to a new agent that wants to adopt the job. If there is no job, the watchdog exits.
    pub(super) fn answer_adoption(&mut self) {
        let attempt = self.attempt.clone();
        let (job, deadline) = match &mut self.phase {
            Phase::Running(job, termination)
            | Phase::Suspended(job, termination, _)
            | Phase::Stopping(job, termination)
            | Phase::Lingering(job, termination, _) => (job, termination.deadline()),
            Phase::Ending(KilledJob { job, lease_deadline, .. }) => (job, *lease_deadline),
            // The job has just ended. The new agent finds the final report when this process is gone.
            Phase::Idle => return self.handle_agent_disconnect(),
        };

        job.report_at = None;
        let report = Report::Adopted { pid: job.tree.main_pid(), deadline };
        send_report(&mut self.agent, &attempt, &report, &job.output.descriptors());
    }
}

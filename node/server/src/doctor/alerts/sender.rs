//! Runs the alert command, and reports its failure as a finding.

use std::{path::PathBuf, sync::Arc};

use hodei_proto::v1::Finding;
use hodei_state::ids::NodeId;
use parking_lot::Mutex;
use serde_json::json;

use super::Alert;
use crate::{
    doctor::{Severity::Warning, finding},
    hook::{self, HookError},
    members::peers::warnings::Warnings,
};

pub struct AlertSender {
    command: PathBuf,
    node: NodeId,
    warnings: Arc<Warnings>,
    errors: Mutex<CommandErrors>,
}

#[derive(Default)]
struct CommandErrors {
    /// Why the command is not executable. Without this check, a follower would notice only once it becomes leader.
    executable: Option<String>,
    /// Why the last run of the alert command failed.
    delivery: Option<String>,
}

impl AlertSender {
    pub fn new(command: PathBuf, node: NodeId, warnings: Arc<Warnings>) -> Self {
        Self { command, node, warnings, errors: Mutex::default() }
    }

    /// Sends a test alert.
    ///
    /// # Errors
    /// Why the alert was not delivered, with the start of the command's stderr.
    pub async fn test(&self) -> Result<(), String> {
        let message = format!("this is a test alert from node {}", self.node);
        let finding = finding("test", Warning, format!("node/{}", self.node), message, "");
        self.deliver(&Alert { event: "test", finding }, None).await?;
        self.clear_failure();
        Ok(())
    }

    /// Checks that the command can be started.
    pub(super) async fn inspect(&self) {
        let error = hook::inspect(&self.command).await;
        self.report(|errors| errors.executable = error);
    }

    /// Runs the command for one alert. If the alert is about a schedule's failed run, `output` is the end of its log.
    pub(super) async fn deliver(&self, alert: &Alert, output: Option<String>) -> Result<(), String> {
        let Finding { code, severity, about, message, command } = &alert.finding;
        let mut text = json!({
            "event": alert.event, "code": code, "severity": severity, "about": about, "message": message, "command": command,
            "sender": self.node,
        });
        if let Some(output) = output {
            text["output"] = output.into();
        }

        let Err(HookError { reason, stderr }) = hook::run(&self.command, &text).await else {
            return Ok(());
        };

        tracing::warn!(command = %self.command.display(), why = reason, stderr, code, "the alert command failed; retrying");
        // Keep stderr out of the finding: all users see findings, and stderr may contain a secret webhook URL.
        self.report(|errors| errors.delivery = Some(reason.clone()));
        Err(if stderr.is_empty() { reason } else { format!("{reason}: {stderr}") })
    }

    pub(super) fn last_failure(&self) -> Option<Finding> {
        self.errors.lock().delivery.as_deref().map(|reason| self.finding(reason))
    }

    pub(super) fn clear_failure(&self) {
        self.report(|errors| *errors = CommandErrors::default());
    }

    fn report(&self, change: impl FnOnce(&mut CommandErrors)) {
        let mut errors = self.errors.lock();
        change(&mut errors);
        let reason = errors.executable.as_deref().or(errors.delivery.as_deref());
        *self.warnings.alert_failure.lock() = reason.map(|reason| self.finding(reason));
    }

    fn finding(&self, reason: &str) -> Finding {
        let message = format!("the alert command {} fails on node {}: {reason}", self.command.display(), self.node);
        finding("alerts_fail", Warning, format!("node/{}", self.node), message, "hodei-node cluster test-alert")
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt as _, path::Path};

    use super::*;

    fn write_script(path: &Path, script: &str) {
        fs::write(path, format!("#!/bin/sh\n{script}\n")).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(0o700)).unwrap();
    }

    fn reported(courier: &AlertSender) -> Option<String> {
        courier.warnings.findings(2).pop().map(|finding| finding.message)
    }

    /// While another test starts a process, the script may still count as being written.
    async fn unless_busy(run: impl AsyncFn() -> Result<(), String>) -> Result<(), String> {
        loop {
            match run().await {
                Err(reason) if reason.contains("busy") => {}
                result => return result,
            }
        }
    }

    #[tokio::test]
    async fn the_command_gets_the_finding() {
        let dir = tempfile::tempdir().unwrap();
        let [command, got] = ["alert", "got"].map(|name| dir.path().join(name));
        write_script(&command, &format!("cat > {}", got.display()));
        let courier = AlertSender::new(command, 2, Arc::default());
        let alert = Alert { event: "begun", finding: finding("disk", Warning, String::new(), String::new(), "") };
        unless_busy(async || courier.deliver(&alert, Some("disk full\n".to_owned())).await).await.unwrap();
        let got: serde_json::Value = serde_json::from_slice(&fs::read(got).unwrap()).unwrap();
        assert_eq!([&got["event"], &got["code"], &got["output"]], ["begun", "disk", "disk full\n"]);
        assert_eq!(got["sender"], 2);
    }

    #[tokio::test]
    async fn a_command_that_is_missing_or_fails_is_a_finding_until_it_delivers() {
        let dir = tempfile::tempdir().unwrap();
        let command = dir.path().join("alert");
        let courier = AlertSender::new(command.clone(), 2, Arc::default());
        courier.inspect().await;
        assert!(reported(&courier).unwrap().contains("fails on node 2: No such file"));

        write_script(&command, "echo secret address >&2; exit 22");
        courier.inspect().await;
        assert_eq!(reported(&courier), None);
        assert_eq!(unless_busy(async || courier.test().await).await.unwrap_err(), "exit status: 22: secret address");
        courier.inspect().await;
        assert!(reported(&courier).unwrap().ends_with("fails on node 2: exit status: 22"));

        write_script(&command, "true");
        unless_busy(async || courier.test().await).await.unwrap();
        assert_eq!(reported(&courier), None);
    }
}

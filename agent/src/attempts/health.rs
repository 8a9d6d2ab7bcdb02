//! Runs the operator's health check: at the start, periodically, and after each failed job.
//!
//! One loop runs all checks, so they never overlap. Until a check passes, the worker reports a shortage, and so gets no
//! jobs. A job that has failed waits for a check that begins after its end. If that check fails, the job counts as lost.
//!
//! A job is excused in this way only once, because it may be what breaks its workers. Its later attempts start directly
//! after a passed check, so their failures are its own.

use std::{io, process::Stdio, time::Duration};

use hodei_proto::v1::{JobResult, Reason};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use parking_lot::Mutex;
use tokio::{
    io::AsyncReadExt as _,
    process::{Child, ChildStdout, Command},
    sync::{Notify, oneshot},
    time::timeout,
};

use super::executor::outcome;
use crate::{
    host::{blocking_queue::blocking, shortage::ShortageMonitor},
    process::spawn::FORK_LOCK,
    store::intent::Intent,
};

const CHECK_INTERVAL: Duration = Duration::from_secs(30);
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the output of a check may stay open after its processes were killed.
const OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);
/// How much of the end of the output is kept.
const MAX_OUTPUT_BYTES: usize = 4_096;
const MAX_LINE_CHARS: usize = 200;

/// The error is the message for the operator.
type CheckResult = Result<(), String>;

pub struct HealthCheck {
    command: String,
    shortage: ShortageMonitor,
    /// The attempts that wait for the next check.
    waiting: Mutex<Vec<oneshot::Sender<CheckResult>>>,
    requested: Notify,
}

impl HealthCheck {
    pub fn new(command: String, shortage: ShortageMonitor) -> Self {
        shortage.record_health(Err("the first check is still running".to_owned()));
        Self { command, shortage, waiting: Mutex::default(), requested: Notify::new() }
    }

    /// Runs checks until the future is dropped, which kills the current one.
    pub async fn run(&self) -> ! {
        let mut runner = Runner { command: &self.command, timeout: CHECK_TIMEOUT, timed_out: None };
        let mut was_healthy = true;
        loop {
            let waiting = std::mem::take(&mut *self.waiting.lock());
            let result = runner.check().await;
            match &result {
                Err(error) if was_healthy => tracing::warn!(%error, "the health check fails: not accepting jobs"),
                Ok(()) if !was_healthy => tracing::info!("the health check passes again"),
                _ => {}
            }
            was_healthy = result.is_ok();

            // Stop accepting jobs before the results free their slots.
            self.shortage.record_health(result.clone());
            for attempt in waiting {
                let _ = attempt.send(result.clone());
            }
            let _ = timeout(CHECK_INTERVAL, self.requested.notified()).await;
        }
    }

    /// The result of a check that begins after this call; `None` if the checks have stopped.
    pub async fn next_result(&self) -> Option<CheckResult> {
        let (sender, checked) = oneshot::channel();
        self.waiting.lock().push(sender);
        self.requested.notify_one();
        checked.await.ok()
    }

    /// If `result` is a failure of the job's command, waits for a check. If that fails too, turns the result into a
    /// loss, unless the job was excused before.
    pub async fn review(&self, result: &mut JobResult, intent: &Intent) {
        let Some(reason) = result.reason.as_mut().filter(|reason| is_failure(reason)) else { return };
        if let Some(Err(message)) = self.next_result().await
            && !intent.was_excused
        {
            *reason = outcome::lost(format!("{}{message}", hodei_common::EXCUSED_BY_HEALTH_CHECK));
        }
    }
}

fn is_failure(reason: &Reason) -> bool {
    match reason.kind.as_str() {
        "exited" | "signaled" | "out_of_memory" | "timeout" => !outcome::is_success(reason),
        // In a gang, a healthy rank may notice this worker's fault and exit first.
        "cancelled" => reason.message == hodei_proto::ROUND_ENDED,
        _ => false,
    }
}

struct Runner<'a> {
    command: &'a str,
    timeout: Duration,
    /// The output of the last check, if that has timed out. It stays open while a process hangs in a driver.
    timed_out: Option<Output>,
}

impl Runner<'_> {
    async fn check(&mut self) -> CheckResult {
        if let Some(output) = &mut self.timed_out
            && timeout(OUTPUT_TIMEOUT, output.read_to_end()).await.is_err()
        {
            return Err("an earlier check has timed out, and is still running".to_owned());
        }
        self.timed_out = None;

        let script = format!("exec 2>&1\n{}", self.command);
        let spawned = blocking(move || spawn(&script)).await;
        let (mut shell, group, mut output) = spawned.map_err(|error| format!("cannot start sh: {error}"))?;

        // The shell's exit ends the check, even if a process in the background keeps the output open.
        let exit = async {
            tokio::select! {
                status = shell.wait() => status,
                () = output.read_to_end() => shell.wait().await,
            }
        };
        let status = timeout(self.timeout, exit).await;
        drop(group);
        let _ = timeout(OUTPUT_TIMEOUT, output.read_to_end()).await;

        match status {
            Ok(Ok(status)) if status.success() => Ok(()),
            Ok(Ok(status)) => Err(output.last_line().unwrap_or_else(|| status.to_string())),
            Ok(Err(error)) => Err(format!("cannot wait for sh: {error}")),
            Err(_) => {
                let line = output.last_line().map_or_default(|line| format!(": {line}"));
                self.timed_out = Some(output);
                Err(format!("timed out after {} s{line}", self.timeout.as_secs()))
            }
        }
    }
}

/// Starts a shell in a new process group. Blocking.
fn spawn(script: &str) -> io::Result<(Child, ProcessGroup, Output)> {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", script]).env_remove("HODEI_TOKEN").process_group(0);
    command.stdin(Stdio::null()).stdout(Stdio::piped());

    let _no_script_is_written = FORK_LOCK.lock();
    let mut shell = command.spawn()?;
    let pid = shell.id().expect("nobody has waited for the shell");
    let pipe = shell.stdout.take().expect("stdout is piped");
    Ok((shell, ProcessGroup(Pid::from_raw(pid.cast_signed())), Output { pipe, tail: Vec::new() }))
}

/// Kills the processes of a check when it is dropped.
struct ProcessGroup(Pid);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        let _ = killpg(self.0, Signal::SIGKILL);
    }
}

/// The stdout and stderr of a check.
struct Output {
    pipe: ChildStdout,
    tail: Vec<u8>,
}

impl Output {
    async fn read_to_end(&mut self) {
        while let Ok(1..) = self.pipe.read_buf(&mut self.tail).await {
            self.tail.drain(..self.tail.len().saturating_sub(MAX_OUTPUT_BYTES));
        }
    }

    /// The last line that is not empty.
    fn last_line(&self) -> Option<String> {
        let text = String::from_utf8_lossy(&self.tail);
        let line = text.lines().map(str::trim).rfind(|line| !line.is_empty())?;
        Some(line.replace(char::is_control, " ").chars().take(MAX_LINE_CHARS).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rank_that_another_has_stopped_is_checked_but_a_cancelled_job_is_not() {
        let stopped = |message: &str| Reason { kind: "cancelled".into(), message: message.into(), ..Reason::default() };
        assert!(is_failure(&stopped(hodei_proto::ROUND_ENDED)));
        assert!(!is_failure(&stopped("no longer needed")));
    }

    #[tokio::test]
    async fn a_failed_check_reports_its_last_line() {
        for (command, expected) in [
            ("echo fine", Ok(())),
            ("sleep 600 &", Ok(())),
            ("seq 100000; printf 'no\\tfan\\n\\n' >&2; false", Err("no fan")),
            ("exit 3", Err("exit status: 3")),
        ] {
            let mut runner = Runner { command, timeout: CHECK_TIMEOUT, timed_out: None };
            assert_eq!(runner.check().await, expected.map_err(str::to_owned), "{command}");
        }
    }

    #[tokio::test]
    async fn a_slow_check_fails_and_is_killed() {
        let mut runner = Runner { command: "sleep 600; true", timeout: Duration::from_secs(1), timed_out: None };
        assert_eq!(runner.check().await.unwrap_err(), "timed out after 1 s");
        timeout(CHECK_TIMEOUT, runner.timed_out.unwrap().read_to_end()).await.unwrap();
    }

    #[tokio::test]
    async fn no_check_starts_while_an_earlier_one_hangs() {
        let (mut shell, group, output) = spawn("exec sleep 600").unwrap();
        let mut runner = Runner { command: "true", timeout: CHECK_TIMEOUT, timed_out: Some(output) };
        assert!(runner.check().await.unwrap_err().ends_with("is still running"));

        drop(group);
        shell.wait().await.unwrap();
        assert_eq!(runner.check().await, Ok(()));
    }
}

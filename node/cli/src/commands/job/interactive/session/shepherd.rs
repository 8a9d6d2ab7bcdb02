//! Ends a job or a command when the process that has started it is gone, as Slurm does for `srun`.
//!
//! A shepherd is a second process of this program. It waits until its stdin closes, which happens however the first
//! process ends: by a hang-up, another signal or a crash. It then carries out its [`Order`]. The first process dismisses
//! the shepherd if the work has ended, or is meant to continue without it. A broken connection does not concern it.

use std::{
    env, io,
    os::unix::process::CommandExt as _,
    process::{Child, Command, Stdio},
    time::Duration,
};

use hodei_api_types::error::code::UNKNOWN_JOB;
use hodei_common::gap::RESUME_TIMEOUT;
use serde::{Deserialize, Serialize};
use tokio::{
    signal::unix::{SignalKind, signal},
    task::spawn_blocking,
    time::{sleep, timeout},
};

use super::resumable;
use crate::{
    Global,
    client::Client,
    commands::job::{
        control::cancel::cancel,
        status::{ending::has_ended, get::get_with_retries},
    },
    exit::{CommandResult, Failure, code},
};

/// The variable that makes a process a shepherd. It holds an [`Order`] as JSON.
const ORDER_VARIABLE: &str = "HODEI_SHEPHERD";
/// How long to wait for a submission that may still be on its way.
const SUBMISSION_DELAY: Duration = Duration::from_secs(2);
const CANCEL_RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, Serialize, Deserialize)]
pub enum Order {
    Cancel {
        job: String,
    },
    CancelUnlessStarted {
        job: String,
    },
    /// Hangs up a [`resumable`] command.
    HangUp {
        job: String,
        command_id: String,
    },
}

/// Dropping this value has the same effect as the end of this process.
pub struct Shepherd(Child);

impl Shepherd {
    /// Starts this program again with the same arguments, so that it uses the same cluster and identity. The command
    /// that they name must call [`serve_if_ordered`] first.
    pub fn start(order: &Order) -> Result<Self, Failure> {
        let spawn = || {
            let mut arguments = env::args_os();
            let mut command = Command::new(env::current_exe()?);
            command.arg0(arguments.next().unwrap_or_default()).args(arguments);
            command.env(ORDER_VARIABLE, serde_json::to_string(order).expect("strings can be encoded"));
            command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
            // In a group of its own, it gets none of the signals of a terminal or a shell.
            command.process_group(0).spawn()
        };
        spawn().map(Self).map_err(|error| Failure::other(format!("cannot start a helper process: {error}")))
    }

    pub fn dismiss(mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Does the work of a shepherd. Returns `None` at once if this process is not one.
pub async fn serve_if_ordered(global: &Global) -> Option<CommandResult> {
    let order = serde_json::from_str(&env::var(ORDER_VARIABLE).ok()?).ok()?;
    Some(serve(global, order).await)
}

async fn serve(global: &Global, order: Order) -> CommandResult {
    // Survive the signals that go to all processes of a name or of a login. Tokio's handlers stay installed.
    for kind in [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::quit(), SignalKind::terminate()] {
        drop(signal(kind));
    }
    let _ = spawn_blocking(|| io::copy(&mut io::stdin(), &mut io::sink())).await;

    let client = global.client()?;
    let ending = async {
        match &order {
            Order::Cancel { job } | Order::CancelUnlessStarted { job } => cancel_job(&client, job, &order).await,
            Order::HangUp { job, command_id } => resumable::hang_up(&client, job, command_id).await,
        }
    };
    Ok(if timeout(RESUME_TIMEOUT, ending).await.is_ok() { 0 } else { code::UNREACHABLE })
}

/// Cancels a job, and retries through an outage.
async fn cancel_job(client: &Client, id: &str, order: &Order) {
    let mut found = get_with_retries(client, id).await;
    if found.as_ref().is_err_and(|failure| failure.code == UNKNOWN_JOB) {
        sleep(SUBMISSION_DELAY).await;
        found = get_with_retries(client, id).await;
    }

    let Ok(job) = found else { return };
    let has_started = job.attempt > 0 || job.started_at_ms > 0;
    if has_ended(&job) || (has_started && matches!(order, Order::CancelUnlessStarted { .. })) {
        return;
    }

    while let Err(failure) = cancel(client, id, "the command that submitted it has exited").await
        && [code::UNREACHABLE, code::UNKNOWN].contains(&failure.exit)
    {
        sleep(CANCEL_RETRY_DELAY).await;
    }
}

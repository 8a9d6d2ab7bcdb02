//! Relays messages between a client of `job exec` or `job attach` and a [process inside the
//! job](crate::process::terminal). A client of `job forward` gets a connection to a port of the job instead
//! ([`forward`]).
//!
//! The agent opens a separate connection to its node for each client, so that a stalled reader blocks nothing else.

mod connect;
mod forward;
mod oom;
mod port;

use std::{
    io,
    os::fd::{AsFd as _, OwnedFd},
    sync::Arc,
    time::Duration,
};

use futures::{Stream, StreamExt as _};
use hodei_proto::v1::{
    OpenTerminal, TerminalEnd, TerminalInput, TerminalOutput, terminal_input, terminal_output::Kind,
    worker_agent_service_client::WorkerAgentServiceClient,
};
use prost::Message as _;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use self::{
    connect::Listener,
    oom::{GroupOomKillPause, OomKillBaseline},
};
use super::Shared;
use crate::{
    attempts::{
        attempt::{Attempt, Phase},
        usage,
    },
    link::Dial,
    process::terminal::{Connection, NOT_RUN_EXIT_CODE, receive, send},
    store::key::AttemptKey,
};

/// The exit code of a program that was killed.
const KILLED_EXIT_CODE: i32 = 128 + 9;
/// How often the OOM kills in a job are counted while a command runs in it.
const OOM_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long it may take to connect to the node.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the last output may wait for a slow reader.
const FINAL_OUTPUT_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
/// The maximum delay between the death of a job's processes and the attempt being marked as ended.
const JOB_END_TIMEOUT: Duration = Duration::from_secs(1);
/// How often the attempt's phase is polled during that delay.
const JOB_END_POLL_INTERVAL: Duration = Duration::from_millis(20);
const OUTAGE_POLL_INTERVAL: Duration = Duration::from_secs(1);

fn job_has_ended() -> io::Error {
    io::Error::other("the job has ended")
}

/// Serves one client request that the node `server` has passed on: `job exec`, `job attach`, `job forward`, or a
/// measurement of a job's resource usage.
pub async fn serve(dialer: Arc<impl Dial>, server: String, shared: Arc<Shared>, order: OpenTerminal) {
    // Open a stream to the node. The ticket identifies the waiting client.
    let Ok(Ok(channel)) = timeout(CONNECT_TIMEOUT, dialer.dial_for_files(&server)).await else {
        return tracing::warn!("cannot connect to the node for `job exec`, `job attach` or `job forward`");
    };
    let (outputs, body) = mpsc::channel(64);
    let ticket = TerminalOutput { kind: Some(Kind::Ticket(order.ticket.clone())) };
    let _ = outputs.try_send(ticket);
    let mut inputs = match WorkerAgentServiceClient::new(channel).terminal(ReceiverStream::new(body)).await {
        Ok(inputs) => inputs.into_inner(),
        Err(status) => return tracing::warn!(%status, "the node rejected the terminal stream"),
    };

    let attempt = AttemptKey::from_wire(order.attempt.as_ref()).and_then(|key| shared.roster.get(key));
    let is_permitted = shared.allows_exec || order.attach;
    let result = match attempt {
        Some(attempt) if order.measure => measure(attempt, &order, &outputs).await,
        _ if !is_permitted => Err(io::Error::other("this worker does not permit `job exec` or `job forward`")),
        None => Err(job_has_ended()),
        Some(attempt) if order.attach => attach(&shared, attempt, &order, &mut inputs, &outputs).await,
        Some(attempt) => match order.port {
            Some(port) => forward::serve(&attempt, port, &mut inputs, &outputs).await,
            // A node before 0.6.0 drops the port from the order.
            None if order.command.is_empty() && order.resumable.is_none() => {
                Err(io::Error::other("the worker's node runs an older version that cannot forward ports: upgrade it"))
            }
            None => run(&attempt, order, &mut inputs, &outputs).await,
        },
    };

    let end =
        result.unwrap_or_else(|error| TerminalEnd { exit_code: NOT_RUN_EXIT_CODE.into(), message: error.to_string() });
    let _ = outputs.send(TerminalOutput { kind: Some(Kind::End(end)) }).await;
    drop(outputs);

    // Returning closes the connection, so wait until the node has received everything.
    let _ = timeout(FINAL_OUTPUT_TIMEOUT, async { while let Ok(Some(_)) = inputs.message().await {} }).await;
}

async fn measure(
    attempt: Arc<Attempt>,
    order: &OpenTerminal,
    outputs: &mpsc::Sender<TerminalOutput>,
) -> io::Result<TerminalEnd> {
    let encoded = if order.history {
        attempt.history().ok_or_else(job_has_ended)?.encode_to_vec()
    } else {
        usage::measure(attempt).await.ok_or_else(job_has_ended)?.encode_to_vec()
    };

    let _ = outputs.send(TerminalOutput { kind: Some(Kind::Stdout(encoded)) }).await;
    Ok(TerminalEnd::default())
}

async fn attach(
    shared: &Arc<Shared>,
    attempt: Arc<Attempt>,
    order: &OpenTerminal,
    inputs: &mut Streaming<TerminalInput>,
    outputs: &mpsc::Sender<TerminalOutput>,
) -> io::Result<TerminalEnd> {
    let listener = if order.to_program { Listener::Program } else { Listener::MainProcess };
    let job = connect::input(&attempt, listener).await?;
    let socket = job.get_ref().as_fd().try_clone_to_owned()?;

    let mut has_screen = false;
    let inputs = inputs.inspect(|input| {
        has_screen |= matches!(input, Ok(TerminalInput { kind: Some(terminal_input::Kind::Size(_)) }));
    });
    let end = relay(job, inputs, outputs).await;

    // A terminal needs no client, and its output would be throttled for this one.
    if end.is_none() && !has_screen {
        shared.tasks.spawn(hold_during_outage(Arc::clone(shared), attempt, socket));
    }
    Ok(end.unwrap_or_default())
}

/// Keeps a lost client's socket open until the leader answers again. The job gives up on piped input some time after
/// the socket closes, and no client can reconnect during an outage.
async fn hold_during_outage(shared: Arc<Shared>, attempt: Arc<Attempt>, _socket: OwnedFd) {
    // An earlier answer may be the last one before the outage.
    let lost_at = Instant::now() + OUTAGE_POLL_INTERVAL;
    while attempt.phase() == Phase::Running && *shared.last_leader_reply.lock() <= lost_at {
        sleep(OUTAGE_POLL_INTERVAL).await;
    }
}

/// Runs a command of `job exec` inside the job, relays its input and output, and returns how it ended.
async fn run(
    attempt: &Attempt,
    order: OpenTerminal,
    inputs: &mut Streaming<TerminalInput>,
    outputs: &mpsc::Sender<TerminalOutput>,
) -> io::Result<TerminalEnd> {
    let is_running = || attempt.phase() == Phase::Running;
    let pid = attempt.pid().filter(|_| is_running()).ok_or_else(job_has_ended)?;

    // If the command uses up the job's memory, the job itself should neither be killed nor fail.
    let _oom_pause = GroupOomKillPause::job_of(pid);
    let kills = OomKillBaseline::job_of(pid);

    let (mut connection, _own_child) = connect::command(attempt, pid).await?;
    let order = OpenTerminal { ticket: String::new(), ..order };
    send(&mut connection, TerminalInput { kind: Some(terminal_input::Kind::Open(order)) }).await;

    // The job may end while a shell is still open in it, so the kills of the shell's children are excused as they occur.
    let mut had_oom_kills = false;
    let excusing = async {
        loop {
            sleep(OOM_POLL_INTERVAL).await;
            had_oom_kills |= kills.excuse(false);
        }
    };
    let end = tokio::select! {
        end = relay(connection, inputs, outputs) => end,
        () = excusing => None,
    };
    let mut end = end.unwrap_or(TerminalEnd { exit_code: KILLED_EXIT_CODE, message: String::new() });

    // A killed command has either died with its job or run out of memory. Wait briefly to find out which.
    let was_killed = end.exit_code == KILLED_EXIT_CODE;
    if was_killed {
        let job_ended = async {
            while is_running() {
                sleep(JOB_END_POLL_INTERVAL).await;
            }
        };
        let _ = timeout(JOB_END_TIMEOUT, job_ended).await;
    }

    if !is_running() {
        end.message = job_has_ended().to_string();
        return Ok(end);
    }

    had_oom_kills |= kills.excuse(was_killed);
    if had_oom_kills {
        "a process was killed, because the job's memory had run out".clone_into(&mut end.message);
    }
    Ok(end)
}

/// Relays messages between a client and a process inside a job. Returns `None` if either disconnects before `End`.
async fn relay(
    job: Connection,
    mut inputs: impl Stream<Item = Result<TerminalInput, Status>> + Unpin,
    outputs: &mpsc::Sender<TerminalOutput>,
) -> Option<TerminalEnd> {
    let (mut to_job, mut from_job) = job.split();
    let feeding = async {
        while let Some(Ok(input)) = inputs.next().await {
            let is_sent = send(&mut to_job, input).await;
            if !is_sent {
                // The job no longer reads, but its remaining output must still be relayed.
                return std::future::pending().await;
            }
        }
    };

    let reading = async {
        loop {
            match receive::<TerminalOutput>(&mut from_job).await?.kind {
                Some(Kind::End(end)) => return Some(end),
                Some(Kind::Ticket(_)) | None => {}
                kind => drop(outputs.send(TerminalOutput { kind }).await),
            }
        }
    };

    tokio::select! {
        () = feeding => None,
        () = outputs.closed() => None,
        end = reading => end,
    }
}

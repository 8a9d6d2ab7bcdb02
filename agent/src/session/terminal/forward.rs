//! Passes the bytes of one TCP connection between a client of `job forward` and a [port of the job](super::port).
//!
//! Each direction closes independently. A broken connection is reset, so that a partial transfer never looks complete.

use std::{io, time::Duration};

use futures::future::try_join;
use hodei_proto::v1::{
    ForwardedPort, TerminalEnd, TerminalInput, TerminalOutput, terminal_input, terminal_output::Kind,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{
        TcpStream,
        tcp::{ReadHalf, WriteHalf},
    },
    sync::{Semaphore, mpsc},
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tonic::Streaming;

use super::{job_has_ended, port};
use crate::{
    attempts::attempt::{Attempt, Phase},
    process::terminal::NOT_RUN_EXIT_CODE,
};

/// Limits forwarded connections, because each one needs buffers and two of the agent's file descriptors.
static CONNECTIONS: Semaphore = Semaphore::const_new(512);
const CHUNK_BYTES: usize = 16 << 10;
/// How often to check whether the attempt has ended. EOF does not show that, because a warm process keeps its sockets
/// open between attempts.
const JOB_END_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Connects to the job's port, and relays data between the client and the job until both directions are closed.
///
/// With `only_check`, nothing is relayed: the result has exit code 0, and a message if the job does not listen.
pub async fn serve(
    attempt: &Attempt,
    wanted: ForwardedPort,
    inputs: &mut Streaming<TerminalInput>,
    outputs: &mpsc::Sender<TerminalOutput>,
) -> io::Result<TerminalEnd> {
    let busy = |_| io::Error::other("the worker forwards too many connections");
    let _permit = CONNECTIONS.try_acquire().map_err(busy)?;
    let main = attempt.pid().filter(|_| attempt.phase() == Phase::Running).ok_or_else(job_has_ended)?;
    let number = u16::try_from(wanted.number).map_err(io::Error::other)?;

    if wanted.only_check {
        return match spawn_blocking(move || port::check(main, number)).await? {
            Ok(()) => Ok(TerminalEnd::default()),
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => {
                Ok(TerminalEnd { exit_code: 0, message: error.to_string() })
            }
            Err(error) => Err(error),
        };
    }

    let stream = spawn_blocking(move || port::connect(main, number)).await??;
    stream.set_nonblocking(true)?;
    stream.set_nodelay(true)?;
    let mut stream = TcpStream::from_std(stream)?;

    // Copy in both directions.
    let (from_job, to_job) = stream.split();
    let feeding = async {
        tokio::select! {
            fed = feed(inputs, to_job) => fed,
            () = end_of(attempt) => Ok(()),
        }
    };
    let is_complete = tokio::select! {
        both = try_join(feeding, read(attempt, from_job, outputs)) => both.is_ok(),
        () = outputs.closed() => false,
    };
    if is_complete {
        return Ok(TerminalEnd::default());
    }

    // The transfer broke off, so reset the connection to the job. This is common, so the client gets no error message.
    stream.set_zero_linger()?;
    Ok(TerminalEnd { exit_code: NOT_RUN_EXIT_CODE.into(), message: String::new() })
}

/// Forwards the client's data to the job, until the client closes its side.
async fn feed(inputs: &mut Streaming<TerminalInput>, mut to_job: WriteHalf<'_>) -> io::Result<()> {
    loop {
        let input = inputs.message().await.ok().flatten().ok_or(io::ErrorKind::ConnectionAborted)?;
        match input.kind {
            Some(terminal_input::Kind::Data(data)) => {
                let Ok(()) = to_job.write_all(&data).await else {
                    // The server may have answered before it closed, so let the other direction continue.
                    return Ok(());
                };
            }
            Some(terminal_input::Kind::EndOfInput(_)) => {
                let _ = to_job.shutdown().await;
                return Ok(());
            }
            _ => {}
        }
    }
}

async fn end_of(attempt: &Attempt) {
    while attempt.phase() == Phase::Running {
        sleep(JOB_END_POLL_INTERVAL).await;
    }
}

/// Forwards the job's data to the client until EOF, including data that is still buffered when the job exits.
async fn read(attempt: &Attempt, mut from_job: ReadHalf<'_>, outputs: &mpsc::Sender<TerminalOutput>) -> io::Result<()> {
    let mut buffer = vec![0; CHUNK_BYTES];
    loop {
        let len = match timeout(JOB_END_POLL_INTERVAL, from_job.read(&mut buffer)).await {
            Ok(read) => read?,
            Err(_) if attempt.phase() == Phase::Running => continue,
            Err(_) => return Err(job_has_ended()),
        };

        let kind = if len == 0 { Kind::EndOfOutput(true) } else { Kind::Stdout(buffer[..len].to_vec()) };
        let _ = outputs.send(TerminalOutput { kind: Some(kind) }).await;
        if len == 0 {
            return Ok(());
        }
    }
}

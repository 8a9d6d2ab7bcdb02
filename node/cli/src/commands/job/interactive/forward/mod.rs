//! `job forward`: listens on loopback, and gives each connection a [`tunnel`] to a port of the job.

mod tunnel;

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr},
    pin::pin,
};

use axum::serve::Listener as _;
use futures::{StreamExt as _, stream};
use hodei_client::stdio;
use nix::{
    libc,
    sys::socket::{Shutdown, setsockopt, shutdown, sockopt},
};
use tokio::{
    io::AsyncWriteExt as _,
    net::{TcpListener, TcpStream},
    sync::mpsc,
    task::spawn_blocking,
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::io::ReaderStream;

use self::tunnel::{CHUNK_BYTES, Destination};
use crate::{
    Global,
    commands::{
        job::{
            job_help,
            status::{get::get, wait::wait_until_ended},
            task_of,
        },
        same_user::SameUserListener,
        signals::Signals,
    },
    exit::{CommandResult, Failure},
    output,
};

/// How many connections are forwarded at once. Further connections wait in the kernel's accept queue.
const MAX_CONNECTIONS: usize = 200;

/// Forward a local port to a port on which a running job listens.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Listens on loopback, for your Unix user only, until Ctrl-C or the end of the job. Needs the rights of `job exec`.\n\nExample:\n  hodei-node job forward notebook 8888\n  hodei-node job forward training 16006:6006\n  ssh -o ProxyCommand='hodei-node job forward --stdio %h 2222' devbox"
)]
pub struct Args {
    /// Forward one connection over stdin and stdout, for example as ssh's ProxyCommand
    #[arg(long)]
    stdio: bool,
    /// The number of a task, if the job is an array
    #[arg(long, value_name = "N")]
    task: Option<u32>,
    #[arg(value_name = "ID", help = job_help!())]
    job: String,
    /// The job's port. LOCAL is the port on this machine: the same by default, or any free port if it is 0
    #[arg(value_name = "[LOCAL:]PORT", value_parser = parse_ports)]
    ports: Ports,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Ports {
    local: Option<u16>,
    remote: u16,
}

fn parse_ports(text: &str) -> Result<Ports, &'static str> {
    const EXPECTED: &str = "expected a port from 1 to 65535, or two, such as 8888 or 9999:8888";
    let (local, remote) = text.split_once(':').map_or((None, text), |(local, remote)| (Some(local), remote));
    let local = local.map(str::parse).transpose().map_err(|_| EXPECTED)?;
    let remote = remote.parse().ok().filter(|port| *port > 0).ok_or(EXPECTED)?;
    Ok(Ports { local, remote })
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let Ports { local, remote: port } = self.ports;
        if self.stdio && local.is_some() {
            return Err(
                Failure::bad_input("--stdio: expected only the job's port, without LOCAL").with_field("--stdio")
            );
        }

        let client = global.client()?.for_sessions();
        let name = task_of(&self.job, self.task);
        if self.stdio {
            return relay_stdio(Destination { client: &client, job: &name, port }).await;
        }

        // Resolve the name once, because it may later refer to another job.
        let job = get(&client, &name, false).await?;
        let id = job.id.clone();
        let destination = Destination { client: &client, job: &id, port };
        let obstacle = destination.check().await?;

        let (listeners, local) = listen(local.unwrap_or(port), port).await?;
        let mut signals = Signals::listen()?;
        output::line(&format!("Forwarding 127.0.0.1:{local} to port {port} of job {}", output::short(&id)))?;
        if let Some(obstacle) = obstacle {
            output::note(format_args!("hodei: {obstacle}; connections fail until it does"));
        }

        // Serve connections until the job ends or a signal arrives.
        let mut ending = pin!(wait_until_ended(&client, vec![job]));
        let mut connections = accept(listeners).take_until(&mut ending);
        let serving =
            connections.by_ref().for_each_concurrent(MAX_CONNECTIONS, |stream| relay_tcp(destination, stream));
        tokio::select! {
            () = serving => {}
            _ = signals.next() => return Ok(0),
        }

        connections.take_result().transpose()?;
        output::note("hodei: the job has ended");
        Ok(0)
    }
}

/// Listens on both the IPv4 and the IPv6 address of `localhost`, so that no other user can bind one of them and
/// intercept connections. Returns the listeners and their port.
async fn listen(local: u16, remote: u16) -> Result<(Vec<TcpListener>, u16), Failure> {
    let failed = |error: io::Error| {
        Failure::other(format!("cannot listen on local port {local}: {error}; use 0:{remote} to get a free port"))
    };

    let ipv4 = TcpListener::bind((Ipv4Addr::LOCALHOST, local)).await.map_err(failed)?;
    let port = ipv4.local_addr().map_err(failed)?.port();
    match TcpListener::bind((Ipv6Addr::LOCALHOST, port)).await {
        Ok(ipv6) => Ok((vec![ipv4, ipv6], port)),
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => Err(failed(error)),
        // This machine has no IPv6.
        Err(_) => Ok((vec![ipv4], port)),
    }
}

fn accept(listeners: Vec<TcpListener>) -> impl futures::Stream<Item = TcpStream> + Unpin {
    let next = async |mut listener: SameUserListener| Some((listener.accept().await.0, listener));
    stream::select_all(listeners.into_iter().map(|listener| Box::pin(stream::unfold(SameUserListener(listener), next))))
}

async fn relay_tcp(destination: Destination<'_>, mut stream: TcpStream) {
    let _ = stream.set_nodelay(true);
    // With a linger time of zero, closing this socket resets the connection. So if the tunnel breaks, a partial
    // download does not look complete. `write` restores the normal close once the job has sent all its data.
    let _ = stream.set_zero_linger();

    let (reader, mut writer) = stream.split();
    let input = ReaderStream::with_capacity(reader, CHUNK_BYTES).map(|bytes| bytes.map(Vec::from));
    let write = async |bytes: Option<Vec<u8>>| match bytes {
        Some(bytes) => writer.write_all(&bytes).await,
        None => {
            setsockopt(writer.as_ref(), sockopt::Linger, &libc::linger { l_onoff: 0, l_linger: 0 })?;
            writer.shutdown().await
        }
    };

    let relayed = match destination.open_with_retries().await {
        Ok(streams) => tunnel::relay(streams, input, write).await,
        Err(failure) => Err(failure.message),
    };
    if let Some(reason) = relayed.err().filter(|reason| !reason.is_empty()) {
        output::note(format_args!("hodei: {reason}"));
    }
}

async fn relay_stdio(destination: Destination<'_>) -> CommandResult {
    let streams = destination.open().await?;
    let write = async |bytes: Option<Vec<u8>>| {
        spawn_blocking(move || bytes.map_or_else(close_stdout, |bytes| stdio::write(io::stdout(), &bytes))).await?
    };

    match tunnel::relay(streams, ReceiverStream::new(read_stdin()), write).await {
        Ok(()) => Ok(0),
        Err(reason) if reason.is_empty() => Err(Failure::other("the connection was reset")),
        Err(reason) => Err(Failure::other(reason)),
    }
}

/// Reads stdin on a thread. A read cannot be interrupted, so the thread is never joined.
fn read_stdin() -> mpsc::Receiver<io::Result<Vec<u8>>> {
    let (sender, receiver) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut buffer = [0; CHUNK_BYTES];
        loop {
            let read = stdio::read(io::stdin(), &mut buffer).map(|len| buffer[..len].to_vec());
            if read.as_ref().is_ok_and(Vec::is_empty) || sender.blocking_send(read).is_err() {
                return;
            }
        }
    });
    receiver
}

/// Signals EOF on stdout while stdin stays open. This also works if both are the same socket.
fn close_stdout() -> io::Result<()> {
    let _ = shutdown(libc::STDOUT_FILENO, Shutdown::Write);
    Ok(nix::unistd::dup2_stdout(std::fs::File::options().write(true).open("/dev/null")?)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_local_port_is_optional() {
        assert_eq!(parse_ports("8888"), Ok(Ports { local: None, remote: 8888 }));
        assert_eq!(parse_ports("0:22"), Ok(Ports { local: Some(0), remote: 22 }));
        for bad in ["", "0", "1:0", "65536", "65536:1", ":22", "22:", "http", "1:host:2"] {
            assert!(parse_ports(bad).is_err(), "{bad}");
        }
    }
}

//! A Slurm command's connection to the member, the job's main process on this machine. Requests need no timeout,
//! because the member either answers or exits, which ends the job.

use std::{io, os::fd::AsFd as _};

use futures::{SinkExt as _, Stream, StreamExt as _};
use tokio::{net::UnixStream, task::spawn_blocking};

use super::Failure;
use crate::{
    host::socket::Socket,
    process::terminal::{self, framed},
    slurm::{
        directory::Directory,
        protocol::{Frame, Job, Rank, Reply, Request},
    },
};

pub struct Connection(pub terminal::Connection);

impl Connection {
    pub async fn open(directory: &Directory) -> io::Result<Self> {
        let directory = directory.clone();
        // Use a blocking `connect`: if the listener's backlog is full it waits, while a non-blocking one fails.
        let connect = move || directory.with_socket(std::os::unix::net::UnixStream::connect);
        let stream = spawn_blocking(connect)
            .await?
            .map_err(|error| io::Error::other(format!("cannot reach the job: {error}")))?;

        // Pass stdin to the member, which may hand it to a task.
        Socket::inherited(stream.try_clone()?.into()).send(&[0], &[io::stdin().as_fd()]).map_err(|_| gone())?;
        stream.set_nonblocking(true)?;
        Ok(Self(framed(UnixStream::from_std(stream)?)))
    }

    /// Sends a request, and returns its first reply.
    pub async fn ask(&mut self, request: Request) -> Result<Reply, Failure> {
        self.0.send(Frame::from(request).encode()).await.map_err(|_| gone())?;
        Ok(next(&mut self.0).await?.message)
    }

    /// The job, and the rank of this machine.
    pub async fn describe(&mut self) -> Result<(Job, Rank), Failure> {
        match self.ask(Request::Describe).await? {
            Reply::Job(job, rank) => Ok((*job, rank)),
            _ => Err(gone().into()),
        }
    }
}

/// The next reply. A rejection is an error.
pub async fn next(
    replies: &mut (impl Stream<Item = io::Result<bytes::BytesMut>> + Unpin),
) -> Result<Frame<Reply>, Failure> {
    let bytes = replies.next().await.and_then(Result::ok).ok_or_else(gone)?;
    match Frame::decode(&bytes.freeze()).ok_or_else(gone)? {
        Frame { message: Reply::Rejected(reason), .. } => Err(Failure::Error(reason)),
        frame => Ok(frame),
    }
}

fn gone() -> io::Error {
    io::Error::other("the job does not run, or this process is not one of its own")
}

//! Streams the form in which the archive stores a bundle with parts ([`hodei_bundle::dated`]).

use std::io::{self, Write};

use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use hodei_common::blocking::{block_on, spawn_blocking};
use hodei_logs::bundles::BundleReader;
use tokio::{runtime, sync::mpsc};
use tonic::Status;

use crate::error;

/// Converts the bundle on a blocking thread, which exits when the stream is dropped.
pub fn chunks(bundle: BundleReader) -> impl Stream<Item = Result<Bytes, Status>> + Send {
    let (sender, mut receiver) = mpsc::channel(4);
    let writing = spawn_blocking(move || hodei_bundle::dated::write(bundle, &mut ChannelWriter(sender)));

    let failure = stream::once(writing).filter_map(async |written| match written {
        Ok(Ok(())) => None,
        Ok(Err(hodei_bundle::Error::Stream(cause))) => Some(Err(cause.downcast().unwrap_or_else(error::internal))),
        Ok(Err(cause)) => Some(Err(error::unavailable(cause.to_string()))),
        Err(cause) => Some(Err(error::internal(cause))),
    });
    stream::poll_fn(move |cx| receiver.poll_recv(cx)).map(Ok).chain(failure)
}

struct ChannelWriter(mpsc::Sender<Bytes>);

impl Write for ChannelWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        block_on(&runtime::Handle::current(), self.0.send(Bytes::copy_from_slice(bytes)))
            .map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

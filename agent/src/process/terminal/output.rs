//! Reads what a command writes.

use std::time::Duration;

use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    time::sleep,
};
use tokio_util::sync::CancellationToken;

/// How long output may pause after the command's end. A process that has left its session may still have it open.
const OUTPUT_IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// The most output after its end. A pipe holds less.
const LAST_BYTES: usize = 1 << 20;

pub struct Output<'a> {
    from: Box<dyn AsyncRead + Send + Unpin>,
    /// Whether the command has ended. Then little more can come.
    exited: &'a CancellationToken,
    buffer: Vec<u8>,
    rest: usize,
}

impl<'a> Output<'a> {
    /// Reads until the end.
    pub fn new(from: Box<dyn AsyncRead + Send + Unpin>, exited: &'a CancellationToken) -> Self {
        Self { from, exited, buffer: vec![0; 32 << 10], rest: LAST_BYTES }
    }

    /// Drops all further output, so that processes in the background can go on writing.
    pub async fn discard(mut self) {
        let _ = tokio::io::copy(&mut self.from, &mut tokio::io::sink()).await;
    }

    /// The next bytes; `None` at the end. A terminal ends with an error.
    pub async fn next(&mut self) -> Option<&[u8]> {
        let pause = async {
            self.exited.cancelled().await;
            sleep(OUTPUT_IDLE_TIMEOUT).await;
        };
        let read = tokio::select! {
            biased;
            read = self.from.read(&mut self.buffer) => read,
            () = pause => return None,
        };
        let Ok(len @ 1..) = read else { return None };
        if self.exited.is_cancelled() {
            self.rest = self.rest.checked_sub(len)?;
        }
        Some(&self.buffer[..len])
    }
}

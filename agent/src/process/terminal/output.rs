//! Reads the output of a command, and stops soon after the command has exited.

use std::time::Duration;

use tokio::{
    io::{AsyncRead, AsyncReadExt as _},
    time::sleep,
};
use tokio_util::sync::CancellationToken;

/// How long to wait for more output after the command has exited. A daemon may keep the pipe open indefinitely.
const OUTPUT_IDLE_TIMEOUT: Duration = Duration::from_millis(500);
/// The maximum output that is read after the command has exited. This is more than a pipe holds.
const MAX_BYTES_AFTER_EXIT: usize = 1 << 20;

pub struct Output<'a> {
    reader: Box<dyn AsyncRead + Send + Unpin>,
    /// Cancelled when the command has exited.
    exited: &'a CancellationToken,
    buffer: Vec<u8>,
    budget: usize,
}

impl<'a> Output<'a> {
    pub fn new(reader: Box<dyn AsyncRead + Send + Unpin>, exited: &'a CancellationToken) -> Self {
        Self { reader, exited, buffer: vec![0; 32 << 10], budget: MAX_BYTES_AFTER_EXIT }
    }

    /// Discards all further output, so that background processes can keep writing.
    pub async fn discard(mut self) {
        let _ = tokio::io::copy(&mut self.reader, &mut tokio::io::sink()).await;
    }

    /// The next bytes; `None` at the end of the output. A terminal signals its end with an error.
    pub async fn next(&mut self) -> Option<&[u8]> {
        let idle_timeout = async {
            self.exited.cancelled().await;
            sleep(OUTPUT_IDLE_TIMEOUT).await;
        };
        let read = tokio::select! {
            biased;
            read = self.reader.read(&mut self.buffer) => read,
            () = idle_timeout => return None,
        };

        let Ok(len @ 1..) = read else { return None };
        if self.exited.is_cancelled() {
            self.budget = self.budget.checked_sub(len)?;
        }
        Some(&self.buffer[..len])
    }
}

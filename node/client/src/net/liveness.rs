//! Distinguishes a dead node from a slow link.
//!
//! On a slow link, a ping and its reply queue behind data for seconds, so a short ping timeout would close a working
//! connection. [`MonitoredStream`] closes a connection only if a ping is unanswered, nothing at all arrives, and all
//! written data has had time to be transmitted.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::{Instant, Sleep, sleep},
};

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time to send one byte on the slowest supported link (1 Mbit/s), including overhead.
const BYTE_TIME: Duration = Duration::from_micros(10);
/// The longest time that written data can stay queued: the slowest link needs this long for a full flow-control window.
const MAX_BACKLOG: Duration = Duration::from_secs(12);

/// The length of the HTTP/2 connection preface. This and the following constants are from RFC 9113.
const PREFACE_LEN: usize = 24;
const HEADER_LEN: usize = 9;
const PING: u8 = 6;
const ACK: u8 = 1;

/// A client's HTTP/2 connection, which fails if the node is silent. HTTP/2 must be set to send pings.
pub struct MonitoredStream<S> {
    stream: S,
    sent: FrameScanner,
    received: FrameScanner,
    awaits_pong: bool,
    /// Whether the last write would block. This starts the timeout too, because HTTP/2 then can neither ping nor read.
    is_write_blocked: bool,
    /// When the last bytes arrived, or the wait for them began.
    silent_since: Instant,
    /// When the slowest link would have sent all that was written.
    drained_at: Instant,
    timer: Pin<Box<Sleep>>,
}

impl<S> MonitoredStream<S> {
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            sent: FrameScanner { skipped: PREFACE_LEN, ..FrameScanner::default() },
            received: FrameScanner::default(),
            awaits_pong: false,
            is_write_blocked: false,
            silent_since: Instant::now(),
            drained_at: Instant::now(),
            timer: Box::pin(sleep(RESPONSE_TIMEOUT)),
        }
    }

    fn is_waiting(&self) -> bool {
        self.awaits_pong || self.is_write_blocked
    }

    fn start_silence_unless_waiting(&mut self) {
        if !self.is_waiting() {
            self.silent_since = Instant::now();
        }
    }

    fn poll_timeout<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        if !self.is_waiting() {
            return Poll::Pending;
        }

        let deadline = self.silent_since.max(self.drained_at) + RESPONSE_TIMEOUT;
        if self.timer.deadline() != deadline {
            self.timer.as_mut().reset(deadline);
        }
        self.timer.as_mut().poll(cx).map(|()| Err(io::Error::new(io::ErrorKind::TimedOut, "the node does not answer")))
    }

    /// Updates the timeout after a write, flush or shutdown, and fails one that has been blocked for too long.
    fn after_output<T>(&mut self, cx: &mut Context<'_>, result: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        self.start_silence_unless_waiting();
        self.is_write_blocked = result.is_pending();
        if result.is_pending() {
            return self.poll_timeout(cx);
        }

        if self.awaits_pong && self.poll_timeout::<()>(cx).is_ready() {
            // The timeout has passed, but the pong may be waiting in the socket. So do not fail here: wake the task,
            // and `poll_read` fails if there is nothing to read.
            cx.waker().wake_by_ref();
        }
        result
    }

    fn note_written(&mut self, bytes: &[u8]) {
        if self.sent.has_ping(bytes, 0) {
            self.start_silence_unless_waiting();
            self.awaits_pong = true;
        }

        let now = Instant::now();
        let sending = BYTE_TIME * u32::try_from(bytes.len()).unwrap_or(u32::MAX);
        self.drained_at = (self.drained_at.max(now) + sending).min(now + MAX_BACKLOG);
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for MonitoredStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(cx, buffer) else { return self.poll_timeout(cx) };
        self.silent_since = Instant::now();
        if self.received.has_ping(&buffer.filled()[before..], ACK) {
            self.awaits_pong = false;
            self.drained_at = self.silent_since;
        }
        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for MonitoredStream<S> {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, slices);
        if let Poll::Ready(Ok(mut left)) = written {
            for slice in slices {
                let len = left.min(slice.len());
                self.note_written(&slice[..len]);
                left -= len;
            }
        }
        self.after_output(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.after_output(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let closed = Pin::new(&mut self.stream).poll_shutdown(cx);
        self.after_output(cx, closed)
    }
}

/// Tracks the HTTP/2 frame boundaries in one direction.
#[derive(Default)]
struct FrameScanner {
    /// The number of bytes to skip before the next header.
    skipped: usize,
    header: [u8; HEADER_LEN],
    filled: usize,
}

impl FrameScanner {
    /// Consumes the next bytes. Returns whether they complete the header of a PING frame with these flags.
    fn has_ping(&mut self, mut bytes: &[u8], wanted_flags: u8) -> bool {
        let mut is_found = false;
        loop {
            let skipped = self.skipped.min(bytes.len());
            self.skipped -= skipped;
            let Some((byte, rest)) = bytes[skipped..].split_first() else { return is_found };

            bytes = rest;
            self.header[self.filled] = *byte;
            self.filled = (self.filled + 1) % HEADER_LEN;
            if self.filled == 0 {
                let [high, middle, low, kind, flags, ..] = self.header;
                self.skipped = u32::from_be_bytes([0, high, middle, low]) as usize;
                is_found |= kind == PING && flags == wanted_flags;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex},
        time::timeout,
    };

    use super::*;

    const DATA: u8 = 0;
    const HOUR: Duration = Duration::from_secs(3_600);

    fn frame(kind: u8, flags: u8, len: usize) -> Vec<u8> {
        let length = u32::try_from(len).unwrap().to_be_bytes();
        [&length[1..], &[kind, flags, 0, 0, 0, 0], &vec![PING; len]].concat()
    }

    async fn connected() -> (MonitoredStream<DuplexStream>, DuplexStream) {
        let (client, node) = duplex(1 << 20);
        let mut client = MonitoredStream::new(client);
        client.write_all(&[0; PREFACE_LEN]).await.unwrap();
        (client, node)
    }

    /// After how many seconds reading fails; `None` if it does not.
    async fn fails_after(client: &mut MonitoredStream<DuplexStream>) -> Option<u64> {
        let start = Instant::now();
        let read = timeout(HOUR, client.read_to_end(&mut Vec::new())).await.ok()?;
        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut);
        Some(start.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_unanswered_ping_ends_a_silent_connection() {
        let (mut client, mut node) = connected().await;
        client.write_all(&[frame(DATA, 0, 100), frame(PING, ACK, 8)].concat()).await.unwrap();
        assert_eq!(fails_after(&mut client).await, None);
        client.write_all(&frame(PING, 0, 8)).await.unwrap();
        node.write_all(&frame(PING, ACK, 8)).await.unwrap();
        assert_eq!(fails_after(&mut client).await, None);
        client.write_all(&frame(PING, 0, 8)).await.unwrap();
        assert_eq!(fails_after(&mut client).await, Some(3));
    }

    #[tokio::test(start_paused = true)]
    async fn an_answer_may_wait_behind_a_download() {
        let (mut client, mut node) = connected().await;
        client.write_all(&frame(PING, 0, 8)).await.unwrap();
        let trickling = async {
            for byte in [frame(DATA, 0, 30), frame(PING, ACK, 8)].concat() {
                sleep(Duration::from_secs(1)).await;
                node.write_all(&[byte]).await.unwrap();
            }
        };
        assert_eq!(tokio::join!(fails_after(&mut client), trickling).0, None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_ping_may_wait_behind_an_upload() {
        let (mut client, _node) = connected().await;
        client.write_all(&[frame(DATA, 0, 800_000), frame(PING, 0, 8)].concat()).await.unwrap();
        assert_eq!(fails_after(&mut client).await, Some(8 + 3));
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_that_reads_nothing_ends_a_write() {
        let (mut client, _node) = connected().await;
        let written = timeout(MAX_BACKLOG + 2 * RESPONSE_TIMEOUT, client.write_all(&frame(DATA, 0, 4 << 20))).await;
        assert_eq!(written.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
    }
}

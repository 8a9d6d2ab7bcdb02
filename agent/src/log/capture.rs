//! Reads the output of a job into its spool.
//!
//! A job that exits before the first write to the spool, and has printed little, gets no spool: creating and syncing
//! the file would cost more than the job. Its output goes into the [journal](crate::store::journal) with its result.

use std::{
    fs::{self, File},
    io,
    sync::Arc,
    time::Duration,
};

use hodei_proto::v1::{LogBatch, LogEnd};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{
    Log,
    batch::{Batcher, STDERR, STDOUT},
    flush_timer::FlushTimer,
    mask::{self, Mask, Masker},
    output::Output,
    progress::Progress,
    split::Splitter,
    spool::{FramePosition, Writer},
    stream_buffer::StreamBuffer,
};
use crate::host::{blocking_queue::blocking, clock::wall_ms, reserve::DiskReserve};

/// How long a partial line, such as a prompt, is held back before it is sent.
const PARTIAL_LINE_DELAY: Duration = Duration::from_millis(500);
/// How long a partial line is held back on a terminal, where a user waits for the echo.
const TERMINAL_PARTIAL_LINE_DELAY: Duration = Duration::from_millis(2);
/// The delay before a failed write to the spool is retried.
const DISK_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long failed writes are retried after the job has exited. After that, the remaining output is lost.
const DISK_RETRY_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a log that needs no spool, in bytes.
const MAX_SHORT_LOG_BYTES: u64 = 4 << 10;

/// A log whose capture has ended.
#[derive(Debug, Default)]
pub struct CapturedLog {
    /// The totals and the checksum of the log.
    pub end: LogEnd,
    /// The whole log, if it is too short to need a spool. It must not be sent until it is durable: after a crash, the
    /// next agent process would read the output again, and might give the same sequence numbers to other lines.
    pub short: Option<LogBatch>,
}

/// What happens to output when the spool is full.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum WhenFull {
    /// The job waits.
    Block,
    /// Lines are dropped and counted.
    Drop,
}

/// Captures the output of one attempt.
pub struct Capture<F> {
    pub log: Arc<Log>,
    pub writer: Writer,
    pub when_full: WhenFull,
    pub has_terminal: bool,
    /// Called when new batches are ready to be sent to the node.
    pub on_publish: F,
    /// Cancelled when the job's main process has ended. From then on a full spool must not hold up the rest of the
    /// output.
    pub ended: CancellationToken,
    /// Cancelled when a warm process is frozen. Its pipes stay open, and hold the rest of the attempt's output.
    pub frozen: CancellationToken,
    /// Cancelled to stop reading the pipes, even if a process still holds them open.
    pub give_up: CancellationToken,
    /// Reserved disk space for writing the last output of a job that has ended. It is not used while the job runs.
    pub reserve: DiskReserve,
}

/// What happened to the closed batches.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum WriteOutcome {
    /// No batch was closed.
    Nothing,
    /// The batches are in the spool.
    Written,
    /// The batches could not be written.
    Lost,
}

struct Stream {
    kind: u32,
    buffer: StreamBuffer,
    cutter: Cutter,
}

/// Cuts bytes into entries, and masks the secrets in them.
struct Cutter {
    masker: Masker,
    splitter: Splitter,
    /// When the current partial line started.
    partial_since: Option<Instant>,
    /// How long a partial line is held back.
    max_delay: Duration,
}

impl Cutter {
    fn feed(&mut self, chunk: &[u8], emit: impl FnMut(&[u8])) {
        let Self { masker, splitter, partial_since, .. } = self;
        masker.feed(chunk, |bytes| splitter.feed(bytes, emit));
        match memchr::memrchr(b'\n', chunk) {
            Some(last) if last + 1 == chunk.len() => *partial_since = None,
            Some(_) => *partial_since = Some(Instant::now()),
            None => *partial_since = partial_since.or_else(|| Some(Instant::now())),
        }
    }

    /// When the partial line must be sent.
    fn due(&self) -> Option<Instant> {
        self.partial_since.map(|since| since + self.max_delay)
    }

    /// Emits the partial line without waiting for its end.
    fn release(&mut self, mut emit: impl FnMut(&[u8])) {
        let Self { masker, splitter, partial_since, .. } = self;
        *partial_since = None;
        masker.release(|bytes| splitter.feed(bytes, &mut emit));
        splitter.finish(emit);
    }

    fn finish(&mut self, mut emit: impl FnMut(&[u8])) {
        let Self { masker, splitter, .. } = self;
        masker.finish(|bytes| splitter.feed(bytes, &mut emit));
        splitter.finish(emit);
    }
}

impl<F: Fn() + Send> Capture<F> {
    /// Copies the job's stdout and stderr to the spool until both have ended or `give_up` is cancelled, then syncs the
    /// spool. Resumes where an earlier agent process has stopped.
    pub async fn run(mut self, output: Output) -> io::Result<CapturedLog> {
        let Output { pipes: [out_pipe, err_pipe], buffers: [out_file, err_file], progress: progress_file, mask } =
            output;
        let mask = mask::read(&mask)?;
        let progress = Progress::read(&progress_file)?;
        let mut batcher = Batcher::resume(&progress);
        let [out_start, err_start] =
            if crate::armed!("bug::handed-over-lines-doubled") { [0, 0] } else { progress.consumed };

        let out_buffer = StreamBuffer::open(out_pipe, out_file, out_start, self.frozen.clone())?;
        let err_buffer = StreamBuffer::open(err_pipe, err_file, err_start, self.frozen.clone())?;
        let mut out = Stream { kind: STDOUT, buffer: out_buffer, cutter: self.new_cutter(&mask) };
        let mut err = Stream { kind: STDERR, buffer: err_buffer, cutter: self.new_cutter(&mask) };
        let mut timer = FlushTimer::new(self.has_terminal);
        self.push_remarks(&mut batcher);

        while out.buffer.is_open() || err.buffer.is_open() {
            self.wait_for_space().await;

            // Wait for output, or until a partial line or the open batch is due.
            let line_due = out.cutter.due().into_iter().chain(err.cutter.due()).min();
            tokio::select! {
                chunk = out.buffer.next() => self.handle_chunk(&mut batcher, out.kind, &mut out.cutter, chunk),
                chunk = err.buffer.next() => self.handle_chunk(&mut batcher, err.kind, &mut err.cutter, chunk),
                () = tokio::time::sleep_until(line_due.unwrap_or_else(Instant::now)), if line_due.is_some() => {
                    for stream in [&mut out, &mut err] {
                        if stream.cutter.due().is_some_and(|due| due <= Instant::now()) {
                            stream.cutter.release(self.emitter(&mut batcher, stream.kind));
                        }
                    }
                }
                () = tokio::time::sleep_until(timer.due().unwrap_or_else(Instant::now)), if timer.due().is_some() => {
                    batcher.flush(wall_ms());
                }
                () = self.log.remarks.added() => self.push_remarks(&mut batcher),
                () = self.give_up.cancelled() => break,
            }

            // Spool the closed batches, and free the memory of their bytes.
            match self.write(&mut batcher, &progress_file).await? {
                WriteOutcome::Nothing => {}
                WriteOutcome::Written => {
                    timer.batches_sent(Instant::now());
                    let [out_consumed, err_consumed] = batcher.progress().consumed;
                    out.buffer.release_up_to(out_consumed);
                    err.buffer.release_up_to(err_consumed);
                }
                WriteOutcome::Lost => return Ok(self.lose_rest(batcher)),
            }
            if batcher.is_open() {
                timer.lines_added(Instant::now(), self.ended.is_cancelled());
            }
        }

        for stream in [&mut out, &mut err] {
            let kind = stream.kind;
            stream.cutter.finish(|entry| batcher.push(kind, entry, wall_ms()));
        }
        self.push_remarks(&mut batcher);
        self.close(batcher, &progress_file).await
    }

    fn push_remarks(&self, batcher: &mut Batcher) {
        for line in self.log.remarks.take() {
            batcher.push_remark(&line, wall_ms());
        }
    }

    fn new_cutter(&self, mask: &Mask) -> Cutter {
        let max_delay = if self.has_terminal { TERMINAL_PARTIAL_LINE_DELAY } else { PARTIAL_LINE_DELAY };
        Cutter { masker: Masker::new(mask.clone()), splitter: Splitter::default(), partial_since: None, max_delay }
    }

    /// Writes the last entries to the spool and syncs it. A short log is returned in memory instead.
    async fn close(mut self, mut batcher: Batcher, progress: &File) -> io::Result<CapturedLog> {
        batcher.flush(wall_ms());
        let end = batcher.totals();
        if self.ended.is_cancelled()
            && end.bytes <= MAX_SHORT_LOG_BYTES
            && let Some(whole) = batcher.take_whole()
        {
            return Ok(CapturedLog { end, short: Some(whole) });
        }

        if self.write(&mut batcher, progress).await? == WriteOutcome::Lost {
            return Ok(self.lose_rest(batcher));
        }

        crate::failpoint!("spool::before-fsync");
        let mut writer = self.writer;
        blocking(move || writer.sync()).await?;
        Ok(CapturedLog { end, short: None })
    }

    /// Ends a log whose last entries could not be spooled. Its totals claim one more entry than exists, so that the
    /// gateway records a gap.
    fn lose_rest(&self, mut batcher: Batcher) -> CapturedLog {
        batcher.push_unknown_gap(wall_ms());
        let end = batcher.totals();
        self.log.set_final_sequence(end.last_sequence);
        (self.on_publish)();
        CapturedLog { end, short: None }
    }

    async fn wait_for_space(&self) {
        if self.when_full == WhenFull::Block && !self.ended.is_cancelled() && !self.log.has_space() {
            tokio::select! {
                () = self.log.wait_for_space() => {}
                () = self.ended.cancelled() => {}
            }
        }
    }

    fn handle_chunk(&self, batcher: &mut Batcher, kind: u32, cutter: &mut Cutter, chunk: Option<&[u8]>) {
        let emit = self.emitter(batcher, kind);
        match chunk {
            Some(chunk) => cutter.feed(chunk, emit),
            None => cutter.finish(emit),
        }
    }

    fn emitter<'a>(&self, batcher: &'a mut Batcher, kind: u32) -> impl FnMut(&[u8]) + use<'a, F> {
        let now = wall_ms();
        let drops = self.when_full == WhenFull::Drop && !self.log.has_space();
        move |entry| if drops { batcher.drop_entry(kind, entry) } else { batcher.push(kind, entry, now) }
    }

    /// Writes the closed batches to the spool, records the progress, and only then offers the batches for sending. The
    /// order matters: after a crash, the next agent process renumbers all entries beyond the recorded progress, so such
    /// entries must never have reached a node.
    async fn write(&mut self, batcher: &mut Batcher, progress: &File) -> io::Result<WriteOutcome> {
        let batches = batcher.take_closed();
        if batches.is_empty() {
            return Ok(WriteOutcome::Nothing);
        }

        crate::failpoint!("spool::before-write");
        let batches = Arc::new(batches);
        let Some(positions) = self.append_with_retries(&batches).await else { return Ok(WriteOutcome::Lost) };
        let batches = Arc::try_unwrap(batches).expect("the blocking task has dropped its reference");

        crate::failpoint!("spool::after-write");
        batcher.progress().write(progress)?;

        crate::failpoint!("spool::before-publish");
        let obsolete_files = self.log.publish(batches, positions);
        (self.on_publish)();

        if !obsolete_files.is_empty() {
            blocking(move || {
                for path in obsolete_files {
                    let _ = fs::remove_file(path);
                }
            })
            .await;
        }
        Ok(WriteOutcome::Written)
    }

    /// Appends batches to the spool. Retries while the job runs, and for [`DISK_RETRY_TIMEOUT`] after it has exited.
    /// Returns `None` if the batches are lost.
    async fn append_with_retries(&mut self, batches: &Arc<Vec<LogBatch>>) -> Option<Vec<FramePosition>> {
        let mut deadline = None;
        loop {
            let has_ended = self.ended.is_cancelled();
            let reserve = has_ended.then(|| self.reserve.clone());
            let error = match self.append(Arc::clone(batches), reserve).await {
                Ok(positions) => return Some(positions),
                Err(error) => error,
            };

            if has_ended {
                let deadline = *deadline.get_or_insert_with(|| Instant::now() + DISK_RETRY_TIMEOUT);
                if deadline <= Instant::now() {
                    tracing::error!(%error, "cannot write the end of a job's output to disk; it is lost");
                    return None;
                }
            }

            tracing::error!(%error, "cannot write a job's output to disk; retrying");
            tokio::select! {
                () = tokio::time::sleep(DISK_RETRY_DELAY) => {}
                () = self.ended.cancelled(), if !has_ended => {}
            }
        }
    }

    async fn append(
        &mut self,
        batches: Arc<Vec<LogBatch>>,
        reserve: Option<DiskReserve>,
    ) -> io::Result<Vec<FramePosition>> {
        // The blocking task must own the writer, so leave a placeholder until it returns.
        let (placeholder, _) = Writer::new("".as_ref());
        let mut writer = std::mem::replace(&mut self.writer, placeholder);

        let (writer, result) = blocking(move || {
            let result = match reserve {
                Some(reserve) => reserve.retry_when_full(|| writer.append(&batches)),
                None => writer.append(&batches),
            };
            (writer, result)
        })
        .await;

        self.writer = writer;
        result
    }
}

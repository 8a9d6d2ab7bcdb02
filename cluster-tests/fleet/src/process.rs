//! Tasks that stand for the processes of attempts. Each has a watchdog that freezes it without a lease, and a spool in memory.

use std::{cell::RefCell, rc::Rc};

use futures::future::LocalBoxFuture;
use hodei_agent::{
    host::clock::{BootTime, wall_ms},
    store::key::AttemptKey,
};
use hodei_common::checksum;
use hodei_proto::v1::{JobResult, LogBatch, LogEnd, RunJob, SmallBundle};
use tokio::{
    sync::{Notify, watch},
    task::JoinSet,
    time::sleep,
};
use tonic::transport::Channel;

const BATCH_LINES: usize = 64;

/// What a worker runs for each attempt. It is dropped when the attempt is killed or forgotten.
pub type Program = Rc<dyn Fn(Process) -> LocalBoxFuture<'static, ()>>;

/// The connection to the worker's node, while it has one.
pub type Gateway = watch::Receiver<Option<Channel>>;

/// An attempt, as its program sees it.
pub struct Process {
    pub run: RunJob,
    pub gateway: Gateway,
    shared: Rc<Shared>,
}

/// How the outputs of a process come to the cluster.
#[derive(Clone, Default)]
pub enum Outputs {
    #[default]
    None,
    /// The digest of the bundle.
    Uploaded(String),
    WithResult(SmallBundle),
}

struct Shared {
    spool: RefCell<Spool>,
    deadline: watch::Sender<BootTime>,
    upload_wanted: Notify,
    changed: Rc<Notify>,
}

#[derive(Default)]
struct Spool {
    lines: Vec<Line>,
    totals: LogEnd,
    outputs: Outputs,
    has_exited: bool,
    is_exit_untold: bool,
}

struct Line {
    stream: u8,
    text: String,
    at_ms: i64,
}

impl Process {
    /// Prints a line on standard output (1) or standard error (2).
    pub fn print(&self, stream: u8, line: &str) {
        let text = format!("{line}\n");
        let Spool { lines, totals, .. } = &mut *self.shared.spool.borrow_mut();
        totals.last_sequence += 1;
        totals.lines += 1;
        totals.bytes += text.len() as u64;
        totals.checksum = checksum::add(totals.checksum, totals.last_sequence, stream, text.as_bytes());
        lines.push(Line { stream, text, at_ms: wall_ms() });
        self.shared.changed.notify_one();
    }

    /// Reports exit code 0. A further call sends the result again, with other outputs.
    pub fn exit(&self, outputs: Outputs) {
        let mut spool = self.shared.spool.borrow_mut();
        spool.outputs = outputs;
        spool.has_exited = true;
        spool.is_exit_untold = true;
        self.shared.changed.notify_one();
    }

    /// The end of the lease. The process is frozen from then on.
    pub fn deadline(&self) -> watch::Receiver<BootTime> {
        self.shared.deadline.subscribe()
    }

    /// Waits until a node cannot take the outputs that came with the result.
    pub async fn upload_wanted(&self) {
        self.shared.upload_wanted.notified().await;
    }
}

/// Starts the processes of one worker.
pub(crate) struct Launcher {
    pub program: Program,
    pub gateway: Gateway,
    /// Notified when a process has printed or ended.
    pub changed: Rc<Notify>,
}

/// A process, as its worker sees it.
pub(crate) struct Child {
    shared: Rc<Shared>,
    task: JoinSet<()>,
    /// How many lines the gateway has got, or has not asked for.
    sent: usize,
}

impl Launcher {
    pub fn launch(&self, run: RunJob, deadline: BootTime) -> Child {
        let changed = Rc::clone(&self.changed);
        let deadline = watch::Sender::new(deadline);
        let shared = Rc::new(Shared { spool: RefCell::default(), deadline, upload_wanted: Notify::new(), changed });
        let running = (self.program)(Process { run, gateway: self.gateway.clone(), shared: Rc::clone(&shared) });

        let mut task = JoinSet::new();
        task.spawn_local(watchdog(Rc::clone(&shared), running));
        Child { shared, task, sent: 0 }
    }
}

/// Runs the program while it has a lease, or has exited. It also runs for a moment whenever it is thawed.
async fn watchdog(shared: Rc<Shared>, mut running: LocalBoxFuture<'static, ()>) {
    let mut deadline = shared.deadline.subscribe();
    loop {
        let left = deadline.borrow_and_update().duration_since(BootTime::now());
        let has_exited = shared.spool.borrow().has_exited;
        tokio::select! {
            biased;
            _ = deadline.changed() => {}
            () = sleep(left), if !left.is_zero() => {}
            () = &mut running, if !left.is_zero() || has_exited => return,
        }
    }
}

impl Child {
    pub fn extend(&self, deadline: BootTime) {
        self.shared.deadline.send_replace(deadline);
    }

    pub fn kill(&mut self) {
        self.task.abort_all();
    }

    pub fn ask_for_upload(&self) {
        self.shared.upload_wanted.notify_one();
    }

    /// Whether the process has reported an exit since the last call.
    pub fn take_exit(&self) -> bool {
        std::mem::take(&mut self.shared.spool.borrow_mut().is_exit_untold)
    }

    pub fn has_news(&self) -> bool {
        let spool = self.shared.spool.borrow();
        spool.is_exit_untold || self.sent < spool.lines.len()
    }

    pub fn last_sequence(&self) -> u64 {
        self.shared.spool.borrow().totals.last_sequence
    }

    pub fn send_from(&mut self, sequence: u64) {
        self.sent = usize::try_from(sequence.saturating_sub(1)).unwrap_or(usize::MAX);
    }

    pub fn next_batch(&mut self, key: AttemptKey) -> Option<LogBatch> {
        let spool = self.shared.spool.borrow();
        let unsent = spool.lines.get(self.sent..).filter(|lines| !lines.is_empty())?;
        let first_sequence = self.sent as u64 + 1;
        let mut batch = LogBatch { attempt: Some(key.to_wire()), first_sequence, ..LogBatch::default() };
        let mut data = Vec::new();
        let mut before_ms = 0;
        for Line { stream, text, at_ms } in unsent.iter().take(BATCH_LINES) {
            batch.lens.push(u32::try_from(text.len()).expect("a line is short"));
            batch.kinds.push(u32::from(*stream));
            batch.times_ms.push(at_ms - before_ms);
            before_ms = *at_ms;
            data.extend_from_slice(text.as_bytes());
        }
        self.sent += batch.lens.len();
        Some(LogBatch { data: data.into(), ..batch })
    }

    /// Adds the totals of the log, and the outputs.
    pub fn complete(&self, result: &mut JobResult) {
        let spool = self.shared.spool.borrow();
        result.log = Some(spool.totals);

        match spool.outputs.clone() {
            Outputs::None => {}
            Outputs::Uploaded(digest) => result.outputs = digest,
            Outputs::WithResult(small) => {
                result.outputs = small.bundle.as_ref().map_or_default(|bundle| bundle.digest.clone());
                result.bundle = Some(Box::new(small));
            }
        }
    }
}

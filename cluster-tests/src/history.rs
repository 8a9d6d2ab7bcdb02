//! The history of a run: what clients asked, what the cluster answered, and what else happened, with times.
//!
//! A history is a list of [`Record`]s. There are two kinds:
//!
//! - An operation is a [`Request`] of a client (`invoke`) and its end: `ok` (it took effect), `fail` (it certainly took
//!   no effect) or `info` (the outcome is unknown, and it may still take effect later).
//! - A [`Note`] is anything else: the description of the run, faults, polls of nodes, messages of streams, marks of
//!   witnesses, leftovers of jobs.
//!
//! Clients add records to a [`History`], which is written to files. [`Evidence`] reads them again, from the files or
//! from memory, sorts them by time and finds the answer to each request. The checkers in [`check`](crate::check) see
//! nothing but this evidence. So a history gets the same verdict whenever it is checked.
//!
//! A *witness* is a job that records from inside when it runs (`bin/witness.rs`), and its records are *marks*. The
//! *driver* is the code that runs the cluster and its faults.
//!
//! A run is a directory, and every file `*.jsonl` in it is a part of its history: `history.jsonl`, and a file from each
//! witnessed job. Records of all files are sorted by time, which works because all processes run on one machine and
//! read one clock. The last record is a [`Seal`]: it says how many records each file has, so that missing, truncated
//! and added files are detected.

mod evidence;
pub mod limits;
mod note;
mod operation;
mod record;
pub mod seeded;
mod training;

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, BufWriter, Write},
    path::Path,
    sync::{
        Mutex, MutexGuard,
        atomic::{AtomicBool, Ordering},
    },
};

use hodei_proto::v1::{ErrorDetail, Position};
use prost::Message as _;
use tonic::{Code, Status};

pub use self::{
    evidence::{Evidence, Malformed, Op, Outcome, RecordIndex},
    note::*,
    operation::*,
    record::{Body, Kind, Record},
    training::{Content, Training, Version},
};

/// The process number of the driver in histories.
pub const DRIVER: u32 = 0;

/// The time in nanoseconds of `CLOCK_MONOTONIC`.
///
/// # Panics
/// Never: every Linux has this clock.
pub fn now_ns() -> u64 {
    let clock = nix::time::ClockId::CLOCK_MONOTONIC;
    let now = nix::time::clock_gettime(clock).expect("every Linux has a monotonic clock");
    u64::try_from(now.tv_sec()).unwrap_or(0) * 1_000_000_000 + u64::try_from(now.tv_nsec()).unwrap_or(0)
}

/// Collects records of concurrent clients.
#[derive(Debug, Default)]
pub struct History {
    records: Mutex<Vec<Record>>,
    sealed: AtomicBool,
}

/// An operation that is not yet answered. If it is dropped without an answer, its outcome is unknown.
#[derive(Debug)]
#[must_use = "the answer belongs in the history, too"]
pub struct OpenOperation<'a> {
    history: &'a History,
    proc: u32,
    key: String,
    f: &'static str,
}

impl History {
    /// Records that process `proc` sends a request to `node`, and returns the handle that records the answer. `node` is
    /// absent if the caller does not know the node's id, or may try several nodes.
    ///
    /// # Panics
    /// If another client panicked while adding a record.
    pub fn invoke(&self, proc: u32, node: Option<u64>, key: &str, request: Request) -> OpenOperation<'_> {
        let open = OpenOperation { history: self, proc, key: key.to_owned(), f: request.name() };
        self.push(|t_ns| Record { node, ..Record::new(t_ns, proc, key, Body::Invoke(request)) });
        open
    }

    /// Records a note.
    ///
    /// # Panics
    /// If another client panicked while adding a record.
    pub fn note(&self, proc: u32, key: &str, note: Note) {
        self.push(|t_ns| Record::new(t_ns, proc, key, Body::Note(note)));
    }

    /// Adds records that already have a time.
    ///
    /// # Panics
    /// If another client panicked while adding a record.
    pub fn extend(&self, records: impl IntoIterator<Item = Record>) {
        let mut all = self.lock();
        if !self.sealed.load(Ordering::Relaxed) {
            all.extend(records);
        }
    }

    /// Calls `record` with the current time, and appends the result unless the history is sealed.
    ///
    /// # Panics
    /// If another client panicked while adding a record.
    pub fn push(&self, record: impl FnOnce(u64) -> Record) {
        let mut records = self.lock();
        // The time is taken under the lock, so that records are in the order of their times.
        let record = record(now_ns());
        if !self.sealed.load(Ordering::Relaxed) {
            records.push(record);
        }
    }

    /// Adds a last record, which `seal` makes from the number of records so far. Later records are dropped.
    ///
    /// # Panics
    /// If another client panicked while adding a record.
    pub fn seal(&self, seal: impl FnOnce(usize) -> (u32, Note)) {
        let mut records = self.lock();
        let (proc, note) = seal(records.len());
        records.push(Record::new(now_ns(), proc, "", Body::Note(note)));
        self.sealed.store(true, Ordering::Relaxed);
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Record>> {
        self.records.lock().expect("adding a record does not panic")
    }

    /// Keys of the operations named `f` that ended in `kind`.
    ///
    /// # Panics
    /// If a client panicked while adding a record.
    pub fn keys(&self, f: &str, kind: Kind) -> BTreeSet<String> {
        let matches = |record: &&Record| match &record.body {
            Body::Invoke(request) => (kind, f) == (Kind::Invoke, request.name()),
            Body::Ok(reply) => (kind, f) == (Kind::Ok, reply.name()),
            Body::Fail(failure) => (kind, f) == (Kind::Fail, &failure.f),
            Body::Info(failure) => (kind, f) == (Kind::Info, &failure.f),
            Body::Note(_) => false,
        };
        self.lock().iter().filter(matches).map(|record| record.key.clone()).collect()
    }

    /// Everything that was recorded so far.
    ///
    /// # Errors
    /// If an answer has no request.
    ///
    /// # Panics
    /// If a client panicked while adding a record.
    pub fn evidence(&self) -> Result<Evidence, Malformed> {
        Evidence::of(self.lock().clone())
    }

    /// Writes one JSON object per line.
    ///
    /// # Panics
    /// If a client panicked while adding a record.
    pub fn write(&self, to: &Path) -> io::Result<()> {
        let mut to = BufWriter::new(File::create(to)?);
        for record in self.lock().iter() {
            serde_json::to_writer(&mut to, record)?;
            to.write_all(b"\n")?;
        }
        to.flush()
    }
}

impl OpenOperation<'_> {
    /// Records the answer to a gRPC call. `reply` converts a successful answer, and adds the log position that it
    /// names.
    pub fn answer<T>(self, answer: &Result<T, Status>, reply: impl FnOnce(&T) -> (Reply, Option<Position>)) {
        match answer {
            Ok(answer) => {
                let (reply, position) = reply(answer);
                self.ok(reply, position);
            }
            Err(status) => self.failed(status),
        }
    }

    /// Records that the operation took effect.
    pub fn ok(self, reply: Reply, position: Option<Position>) {
        debug_assert_eq!(reply.name(), self.f, "the answer is of another kind than the request");
        let term = position.map(|at| at.term);
        let index = position.map(|at| at.index);
        self.end(Body::Ok(reply), term, index);
    }

    /// Records an error. The status tells whether the operation certainly took no effect.
    pub fn failed(self, status: &Status) {
        let detail = detail(status);
        let not_done = detail.as_ref().map_or_else(|| certainly_not_done(status), |detail| detail.not_done);
        let code = detail.map_or_else(|| format!("{:?}", status.code()), |detail| detail.code);
        let failure = Failure { f: self.f.to_owned(), code, message: status.message().to_owned() };
        self.end(if not_done { Body::Fail(failure) } else { Body::Info(failure) }, None, None);
    }

    /// Records that the product's client has failed after all its retries. The failure's exit code tells whether the
    /// operation certainly took no effect.
    pub fn gave_up(self, failure: hodei_client::failure::Failure) {
        let is_unknown = failure.exit == hodei_client::failure::code::UNKNOWN;
        let failure = Failure { f: self.f.to_owned(), code: failure.code, message: failure.message };
        self.end(if is_unknown { Body::Info(failure) } else { Body::Fail(failure) }, None, None);
    }

    /// Records that the outcome is unknown, whatever the status says. Use this for an error that is not about this
    /// operation, such as the failure of the stream that carried it.
    pub fn unanswered(self, status: &Status) {
        let code = detail(status).map_or_else(|| format!("{:?}", status.code()), |detail| detail.code);
        let failure = Failure { f: self.f.to_owned(), code, message: status.message().to_owned() };
        self.end(Body::Info(failure), None, None);
    }

    /// Records that the cluster refused the operation, so that it took no effect. Use this for a refusal that is not a
    /// gRPC status.
    pub fn refused(self, code: &str, message: &str) {
        let failure = Failure { f: self.f.to_owned(), code: code.to_owned(), message: message.to_owned() };
        self.end(Body::Fail(failure), None, None);
    }

    fn end(self, body: Body, term: Option<u64>, index: Option<u64>) {
        let Self { history, proc, key, .. } = self;
        history.push(|t_ns| Record { term, index, ..Record::new(t_ns, proc, &key, body) });
    }
}

/// The product's own details of an error. Errors of the transport have none.
fn detail(status: &Status) -> Option<ErrorDetail> {
    let bytes = status.metadata().get_bin("hodei-error-bin")?.to_bytes().ok()?;
    ErrorDetail::decode(bytes).ok()
}

/// Whether an error without details means that the request took no effect. After any other error, such as a broken
/// connection, the outcome is unknown.
fn certainly_not_done(status: &Status) -> bool {
    [Code::InvalidArgument, Code::PermissionDenied, Code::Unauthenticated].contains(&status.code())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_written_is_read_again() {
        let history = History::default();
        let open = history.invoke(1, Some(2), "a", Request::Cancel);
        open.ok(Reply::Cancel(CancelAccepted { state: JobState::Cancelled }), Some(Position { term: 3, index: 4 }));
        history.invoke(1, Some(2), "b", Request::Cancel).failed(&Status::unknown("the connection broke"));
        history.invoke(1, Some(2), "c", Request::Cancel).failed(&Status::invalid_argument("no such thing"));
        let file = tempfile::NamedTempFile::new().unwrap();
        history.write(file.path()).unwrap();
        let read: Vec<_> = Evidence::read(file.path()).unwrap().records().map(|(_, record)| record.clone()).collect();
        assert_eq!(read, *history.lock());
        let keys = |kind| history.keys("cancel", kind).into_iter().collect::<String>();
        assert_eq!((keys(Kind::Ok), keys(Kind::Info), keys(Kind::Fail)), ("a".into(), "b".into(), "c".into()));
    }

    #[test]
    fn the_product_says_whether_it_was_done() {
        for not_done in [true, false] {
            let detail = ErrorDetail { code: "some".into(), not_done, ..ErrorDetail::default() };
            let mut status = Status::unavailable("words");
            let value = tonic::metadata::MetadataValue::from_bytes(&detail.encode_to_vec());
            status.metadata_mut().insert_bin("hodei-error-bin", value);
            let history = History::default();
            history.invoke(0, Some(1), "a", Request::Cancel).failed(&status);
            assert_eq!(history.keys("cancel", Kind::Fail).len(), usize::from(not_done));
        }
    }
}

//! The data directory of a stopped agent, for tests that damage its files.
//!
//! Four attempts have directories in the format of version 0.1.0: two ended while the agent ran and were never
//! acknowledged, one ended while no agent ran, and one lost its watchdog. Two more attempts are in the journal: one
//! ended while the agent ran, and one ended just before agent and watchdog were killed.

use std::{
    collections::BTreeMap,
    fs,
    io::Write as _,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::{Child, Command},
    time::Duration,
};

use hodei_agent::{
    attempts::executor::outcome,
    host::disk,
    link::identity::Identity,
    log::{
        batch::{Batcher, STDERR, STDOUT},
        capture::WhenFull,
        output::OutputBuffers,
        spool::Writer,
    },
    process::exit::Usage,
    store::{
        data_dir::{DataDir, KnownCluster},
        intent::{AttemptOptions, INTENT, Intent},
        journal::Journal,
        key::AttemptKey,
    },
    watchdog::{
        final_report::{AttemptOutcome, FinalReport, PreliminaryReport},
        wire::{Cause, JobEnd},
    },
};
use hodei_common::pem::generate_key;
use hodei_proto::v1::{JobResult, LogEnd};
use prost::Message as _;
use rcgen::{CertificateParams, DnType, SanType};

pub const TERMS: AttemptOptions = AttemptOptions {
    lost_after: Duration::from_secs(60),
    when_full: WhenFull::Block,
    has_terminal: false,
    has_secrets: false,
    batch: None,
};

pub fn key(job: u128) -> AttemptKey {
    AttemptKey { job: uuid::Uuid::from_u128(job), attempt: 1, fence: 40 + u64::try_from(job).unwrap() }
}

/// Ended while the agent ran. There is a note of the watchdog.
pub const WITH_NOTE: u128 = 1;
/// Ended while the agent ran. There is no note of the watchdog.
pub const WITHOUT_NOTE: u128 = 2;
/// Ended while no agent ran.
pub const WITHOUT_AGENT: u128 = 3;
/// Has only the file `process`, which names the main process.
pub const ONLY_PROCESS: u128 = 4;
/// Ended just before agent and watchdog were killed. The note is in the watchdog's slot.
pub const NOTE_IN_SLOT: u128 = 5;

/// Ended while the agent ran. The result is in the journal.
pub const IN_JOURNAL: u128 = 6;

/// An attempt of another agent.
pub const FOREIGN_ATTEMPT: u128 = 7;

/// The slot of the watchdog that ran [`NOTE_IN_SLOT`].
pub const SLOT: &str = "5107";

pub struct Victim {
    pub root: tempfile::TempDir,
    /// Earlier contents of the files.
    pub older: BTreeMap<String, Vec<Vec<u8>>>,
    /// A process that belongs to no job. No agent may kill it.
    pub bystander: Child,
}

impl Drop for Victim {
    fn drop(&mut self) {
        let _ = self.bystander.kill();
        let _ = self.bystander.wait();
    }
}

pub fn record(root: &Path, job: u128) -> PathBuf {
    root.join("attempts").join(key(job).dir_name())
}

/// Writes the note about the end of an attempt as version 0.1.0 did: as the file `ended` in the attempt's directory.
pub fn write_old_note(record: &Path, job: u128) {
    PreliminaryReport::numbered(1).write(record, &key(job).dir_name(), &end()).unwrap();
    fs::rename(record.join("note-1"), record.join("ended")).unwrap();
}

/// The content of a note about the end of this attempt, as it is in a slot.
pub fn note_in_slot(job: u128) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    PreliminaryReport::numbered(1).write(dir.path(), &key(job).full_name(), &end()).unwrap();
    fs::read(dir.path().join("note-1")).unwrap()
}

pub fn result(job: u128, log: LogEnd) -> JobResult {
    let AttemptOutcome::Ended(JobEnd { cause, .. }) = end() else { unreachable!() };
    let status = std::os::unix::process::ExitStatusExt::from_raw(3 << 8);
    let reason = Some(outcome::reason(cause, status, false));
    JobResult { attempt: Some(key(job).to_wire()), reason, log: Some(log), ..JobResult::default() }
}

/// The content of the journal without the zeros at its end. Damage to those would change nothing.
pub fn journal_without_zeros(root: &Path) -> Vec<u8> {
    let content = fs::read(root.join("journal")).unwrap();
    let end = content.iter().rposition(|byte| *byte != 0).unwrap() + 1;
    content[..end].to_vec()
}

/// The journal of an agent that had another attempt.
pub fn foreign_journal() -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let journal = Journal::open(dir.path()).unwrap();
    _ = journal.write_intent(&Intent::new(key(FOREIGN_ATTEMPT), "session", TERMS, None, &[])).unwrap();
    _ = journal.write_result(key(FOREIGN_ATTEMPT), &result(FOREIGN_ATTEMPT, LogEnd::default()), None).unwrap();
    journal_without_zeros(dir.path())
}

pub fn end() -> AttemptOutcome {
    AttemptOutcome::Ended(JobEnd {
        cause: Cause::Exited,
        status: 3 << 8,
        out_of_memory: false,
        usage: Usage::default(),
        group_killed: false,
        follows_thaw: false,
        outlived_by: None,
        warm: Default::default(),
        ran_ms: None,
        last_save: Default::default(),
        output: Default::default(),
    })
}

/// Writes some output to a spool of several frames.
pub fn spool(record: &Path, job: u128) -> Batcher {
    let mut batcher = Batcher::default();
    let mut writer = Writer::new(record).0;
    for line in 0..120 {
        batcher.push(if line % 7 == 0 { STDERR } else { STDOUT }, format!("line {line} of job {job}\n").as_bytes(), 1);
        if line % 20 == 19 {
            batcher.flush(1);
            writer.append(&batcher.take_closed()).unwrap();
        }
    }
    batcher
}

impl Victim {
    pub fn new() -> Self {
        let root = tempfile::tempdir().unwrap();
        let dir = DataDir::open(root.path()).unwrap();
        let mut older: BTreeMap<String, Vec<Vec<u8>>> = BTreeMap::new();
        let remember = |peers: &[&str]| {
            let peers = peers.iter().map(|peer| (*peer).to_owned()).collect();
            dir.save_known_cluster(&KnownCluster { peers, ..KnownCluster::default() }).unwrap();
        };
        remember(&["10.0.0.1:1", "10.0.0.2:1"]);
        older.insert("state".into(), vec![fs::read(root.path().join("state")).unwrap()]);
        remember(&["10.0.0.1:1", "10.0.0.3:1", "10.0.0.4:1"]);
        identity(&dir.pki());
        // The content before the agent was enrolled.
        older.insert("place".into(), vec![fs::read(root.path().join("place")).unwrap()]);
        dir.check_worker(&Identity::load(&dir.pki()).unwrap().unwrap().worker_id).unwrap();
        fs::create_dir(dir.slots().join(SLOT)).unwrap();
        fs::write(dir.slots().join(SLOT).join("note-1"), note_in_slot(NOTE_IN_SLOT)).unwrap();
        older.insert(format!("slots/{SLOT}/note-1"), vec![note_in_slot(WITH_NOTE)]);
        let intent = |job| Intent::new(key(job), "session", TERMS, None, &[]);
        dir.journal().mark_registered().unwrap();
        _ = dir.journal().write_intent(&intent(IN_JOURNAL)).unwrap();
        _ = dir.journal().write_intent(&intent(NOTE_IN_SLOT).in_slot(SLOT)).unwrap();
        older.insert("journal".into(), vec![journal_without_zeros(root.path())]);
        fs::create_dir(record(root.path(), IN_JOURNAL)).unwrap();
        let log = spool(&record(root.path(), IN_JOURNAL), IN_JOURNAL).totals();
        _ = dir.journal().write_result(key(IN_JOURNAL), &result(IN_JOURNAL, log), None).unwrap();
        fs::write(root.path().join("journal"), journal_without_zeros(root.path())).unwrap();
        for job in [WITH_NOTE, WITHOUT_NOTE, WITHOUT_AGENT, ONLY_PROCESS] {
            let record = record(root.path(), job);
            fs::create_dir(&record).unwrap();
            disk::write_durably(&record.join(INTENT), &serde_json::to_vec(&intent(job)).unwrap()).unwrap();
            if job == ONLY_PROCESS {
                continue;
            }
            let batcher = spool(&record, job);
            let file = fs::read_dir(&record).unwrap().map(|entry| entry.unwrap().path()).find(|path| is_spool(path));
            let (name, spool) = (relative(root.path(), file.as_ref().unwrap()), fs::read(file.unwrap()).unwrap());
            older.insert(name, vec![spool[..spool.len() / 2].to_vec(), Vec::new()]);
            if job == WITHOUT_AGENT {
                let (mut out, mut err) = (std::io::pipe().unwrap(), std::io::pipe().unwrap());
                let taken = batcher.progress().consumed.map(|taken| vec![b'x'; usize::try_from(taken).unwrap()]);
                out.1.write_all(&[&taken[0], &b"output that no agent has read\n".repeat(5)[..]].concat()).unwrap();
                err.1.write_all(&[&taken[1], &b"unread error\n".repeat(9)[..]].concat()).unwrap();
                drop((out.1, err.1));
                let output = OutputBuffers::new(&[]).unwrap().with_pipes(out.0.into(), err.0.into());
                batcher.progress().write(&output.progress).unwrap();
                write_old_note(&record, job);
                let note = record.join("ended");
                older.insert(relative(root.path(), &note), vec![fs::read(note).unwrap()]);
                FinalReport::write(&record, &end(), Some(&output), false).unwrap();
                continue;
            }
            disk::write_durably(&record.join("result"), &result(job, batcher.totals()).encode_to_vec()).unwrap();
            if job == WITH_NOTE {
                write_old_note(&record, job);
            }
        }
        let bystander = Command::new("sleep").arg("6000").process_group(0).spawn().unwrap();
        // The start time is one tick too late. So the agent must see that this is another process with the same number.
        let mark = format!("{{\"pid\":{},\"started\":{}}}", bystander.id(), start_time(bystander.id()) + 1);
        disk::write_durably(&record(root.path(), ONLY_PROCESS).join("process"), mark.as_bytes()).unwrap();
        Self { root, older, bystander }
    }
}

/// Whether the file belongs to the attempts in the journal.
pub fn is_in_journal(file: &str) -> bool {
    file == "journal" || file.starts_with("slots/")
}

pub fn is_spool(path: &Path) -> bool {
    path.file_name().unwrap().to_str().unwrap().starts_with("spool-")
}

pub fn relative(root: &Path, path: &Path) -> String {
    path.strip_prefix(root).unwrap().to_str().unwrap().to_owned()
}

/// The start time of a process in ticks since boot, as in the file `process`.
pub fn start_time(pid: u32) -> u64 {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    stat.rsplit_once(')').unwrap().1.split_whitespace().nth(19).unwrap().parse().unwrap()
}

pub fn identity(pki: &Path) {
    disk::create_dir(pki, 0o700).unwrap();
    let (key, authority) = (generate_key().unwrap(), generate_key().unwrap());
    let mut its = CertificateParams::default();
    its.distinguished_name.push(DnType::CommonName, format!("authority of {}", pki.display()));
    let ca = its.self_signed(&authority).unwrap();
    let mut params = CertificateParams::default();
    let uri = format!("spiffe://00000000-0000-0000-0000-000000000001/agent/{}", uuid::Uuid::new_v4());
    params.subject_alt_names = vec![SanType::URI(uri.try_into().unwrap())];
    let issuer = rcgen::Issuer::new(its, authority);
    let cert = params.signed_by(&key, &issuer).unwrap();
    for (name, text) in [("ca.pem", ca.pem()), ("cert.pem", cert.pem()), ("key.pem", key.serialize_pem())] {
        disk::write_durably(&pki.join(name), text.as_bytes()).unwrap();
    }
    disk::write_durably(&pki.join("nonce"), &[7; 16]).unwrap();
}

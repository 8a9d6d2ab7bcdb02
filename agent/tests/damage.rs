//! Damages one file of a stopped agent or of one of its watchdogs, and checks what the next agent reports to the
//! cluster.
//!
//! The agent's own code reads the damaged directory. The test compares everything that the agent would report with what
//! it would have reported without the damage.

use std::{collections::BTreeMap, fs, os::unix::fs::MetadataExt as _, path::Path};

use crate::victim::{
    FOREIGN_ATTEMPT, IN_JOURNAL, ONLY_PROCESS, SLOT, Victim, WITH_NOTE, WITHOUT_AGENT, WITHOUT_NOTE, foreign_journal,
    is_in_journal, key, note_in_slot, record, relative,
};
use hodei_agent::{
    attempts::{attempt::NextMessage, recover::recover},
    host::disk,
    link::identity::Identity,
    log::{
        LogTotals,
        batch::{GAP, UNKNOWN_GAP_SIZE},
        entries,
    },
    store::{data_dir::DataDir, key::AttemptKey},
};
use hodei_damage::{
    Case, FILES, FOREIGN, MISSING, Matrix, Of, Row, STALE, Shown, Verdict, WHOLE, cases, copy_dir, directory, harm_dir,
    whole,
};
use hodei_proto::v1::{AttemptRef, LogEnd, Reason, worker_message::Kind};
use rustls_pki_types::CertificateDer;
use uuid::Uuid;

const SHOWN_BY: &str = "agent/tests/damage.rs";

/// What an agent reports about an attempt.
#[derive(Clone, Debug, PartialEq)]
struct Reported {
    attempt: Option<AttemptRef>,
    reason: Option<Reason>,
    figures: Option<LogEnd>,
    /// The entries with sequence and kind.
    log: Vec<(u64, u32, Vec<u8>)>,
    /// The figures of the entries in `log`.
    sum: LogTotals,
}

/// The content of an agent's identity files.
#[derive(Clone, Debug, PartialEq)]
struct IdentityFiles {
    ca: Vec<CertificateDer<'static>>,
    chain: Vec<CertificateDer<'static>>,
    key: Vec<u8>,
    worker_id: String,
}

/// Everything that the next agent reads from a data directory.
#[derive(Clone, Debug, PartialEq)]
struct Contents {
    attempts: BTreeMap<AttemptKey, Reported>,
    adopted: Vec<AttemptRef>,
    dead: Vec<AttemptRef>,
    /// The session of which the agent has listed all attempts that may have had a process.
    previous: Option<Uuid>,
    peers: Vec<String>,
    identity: IdentityFiles,
    nonce: Option<Vec<u8>>,
}

impl Victim {
    /// The files that a row of the table of durable files describes.
    fn files(&self, row: &Row) -> Vec<String> {
        let mut found = Vec::new();
        let mut open = vec![self.root.path().to_owned()];
        while let Some(next) = open.pop() {
            for entry in fs::read_dir(next).unwrap().map(Result::unwrap) {
                if entry.file_type().unwrap().is_dir() {
                    open.push(entry.path());
                } else if hodei_damage::row(Of::Agent, &relative(self.root.path(), &entry.path())) == Some(row) {
                    found.push(relative(self.root.path(), &entry.path()));
                }
            }
        }
        found.sort();
        found
    }

    /// The verdict for damage to the file `place`. This file describes the directory itself, so it is damaged in the
    /// original and not in a copy.
    fn damage_place(&self, case: &Case) -> Verdict {
        let place = self.root.path().join("place");
        let content = fs::read(&place).unwrap();
        case.put(&place);
        let worker = identity_files(self.root.path()).worker_id;
        let opened = DataDir::open(self.root.path()).and_then(|dir| dir.check_worker(&worker));
        let now = fs::read(&place).unwrap();
        fs::write(&place, &content).unwrap();
        match opened {
            Ok(_) if now == content => Verdict::Repaired,
            // Only the last newline is missing.
            Ok(_) if now == content.trim_ascii_end() => Verdict::Harmless,
            Ok(_) => Verdict::Silent("the file has other content".to_owned()),
            Err(exit) if exit.message.contains(place.to_str().unwrap()) => Verdict::Refused,
            Err(exit) => Verdict::Silent(format!("the file is not named: {exit}")),
        }
    }

    /// What the next agent reads from a copy with this file. If the file belongs to an attempt, the copy contains all
    /// files of the attempt.
    fn read_with_damage(&self, file: &str, damaged: Option<&Case>) -> Result<Contents, String> {
        let (root, copy) = (self.root.path(), hodei_damage::scratch());
        copy_dir(&root.join("pki"), &copy.path().join("pki"));
        fs::create_dir(copy.path().join("attempts")).unwrap();
        fs::copy(root.join("state"), copy.path().join("state")).unwrap();
        let (kept, slot) = (format!("attempts/{}", key(IN_JOURNAL).dir_name()), format!("slots/{SLOT}"));
        let in_journal = is_in_journal(file);
        let of_attempt = match file.rsplit_once('/') {
            Some((dir, _)) if dir.starts_with("attempts/") => vec![dir],
            _ if in_journal => vec![&*kept, &*slot],
            _ => Vec::new(),
        };
        if in_journal {
            fs::copy(root.join("journal"), copy.path().join("journal")).unwrap();
        }
        for dir in of_attempt {
            fs::create_dir_all(copy.path().join(dir).parent().unwrap()).unwrap();
            copy_dir(&root.join(dir), &copy.path().join(dir));
        }
        if let Some(case) = damaged {
            case.put(&copy.path().join(file));
        }
        read_contents(copy.path())
    }

    /// What the next agent reads from a copy in which the directory `below` is damaged. `foreign` is the data directory
    /// of another agent.
    fn read_with_damaged_dir(&self, below: &str, how: &str, foreign: &Path) -> Result<Contents, String> {
        let copy = hodei_damage::scratch();
        copy_dir(self.root.path(), copy.path());
        fs::remove_file(copy.path().join("place")).unwrap();
        read_contents(copy.path()).unwrap();
        harm_dir(how, &copy.path().join(below), &foreign.join(below));
        read_contents(copy.path())
    }

    /// The content that another agent or another attempt has in this file.
    fn foreign(&self, other: &Self, file: &str) -> Vec<u8> {
        let dead = "{\"pid\":2147483647,\"started\":1}";
        match file.rsplit_once('/') {
            _ if file == "state" => hodei_common::seal::seal(b"{\"peers\":[\"10.9.0.1:1\"]}"),
            _ if file == "pki/nonce" => hodei_common::seal::seal(&[8; 16]),
            _ if file.ends_with("/note-1") => note_in_slot(WITHOUT_NOTE),
            _ if file == "journal" => foreign_journal(),
            _ if file.ends_with("/process") => hodei_common::seal::seal(dead.as_bytes()),
            Some((attempt, name)) if attempt.starts_with("attempts/") => {
                let has = |job: &u128| *job != WITHOUT_AGENT && !attempt.ends_with(&key(*job).dir_name());
                let job =
                    if name == "ended" { WITH_NOTE } else { [WITHOUT_NOTE, WITH_NOTE].into_iter().find(has).unwrap() };
                let found = fs::read(record(self.root.path(), job).join(name));
                found.unwrap_or_else(|_| hodei_common::seal::seal(b"output of another job\n"))
            }
            _ => fs::read(other.root.path().join(file)).unwrap(),
        }
    }
}

fn identity_files(root: &Path) -> IdentityFiles {
    let Identity { ca, chain, key, worker_id, .. } = Identity::load(&root.join("pki")).unwrap().unwrap();
    IdentityFiles { ca, chain, key: key.secret_der().to_vec(), worker_id }
}

/// Completes the copy of a journal: adds the zeros that [`journal_without_zeros`](crate::victim::journal_without_zeros)
/// removed, and writes the copy's own inode to the first record.
fn complete_journal(journal: &Path) {
    let Ok(mut content) = fs::read(journal) else { return };
    let inode = fs::metadata(journal).unwrap().ino().to_le_bytes();
    if let Some((head, record)) = content.split_at_mut_checked(8)
        && record.len() >= 25
        && head == [&25_u32.to_le_bytes()[..], &crc32c::crc32c(&record[..25]).to_le_bytes()].concat()
    {
        record[17..25].copy_from_slice(&inode);
        head[4..].copy_from_slice(&crc32c::crc32c(&record[..25]).to_le_bytes());
    }
    content.resize(1 << 20, 0);
    fs::write(journal, content).unwrap();
}

fn read_contents(root: &Path) -> Result<Contents, String> {
    complete_journal(&root.join("journal"));
    let dir = DataDir::open(root).map_err(|exit| exit.message)?;
    let identity = Identity::load(&dir.pki()).map_err(|exit| exit.message)?.ok_or("no identity")?;
    dir.check_worker(&identity.worker_id).map_err(|exit| exit.message)?;
    let nonce = disk::read_if_there(&dir.pki().join("nonce")).map_err(|error| error.to_string())?;
    let found = recover(&dir).map_err(|error| error.to_string())?;
    assert!(found.alive.is_empty());
    let mut attempts = BTreeMap::new();
    for attempt in found.ended {
        attempt.resend_all();
        attempt.log.send_from(1);
        let mut reported =
            Reported { attempt: None, reason: None, figures: None, log: Vec::new(), sum: LogTotals::default() };
        loop {
            match attempt.next_message() {
                NextMessage::Nothing => break,
                NextMessage::Read(wanted) => attempt.log.finish_replay(wanted.from, wanted.read().unwrap_or_default()),
                NextMessage::Message(message) => match message.kind.unwrap() {
                    Kind::JobResult(result) => {
                        (reported.attempt, reported.reason, reported.figures) =
                            (result.attempt, result.reason, result.log);
                    }
                    Kind::LogBatch(batch) => {
                        for entry in entries(&batch).unwrap() {
                            reported.sum.add(entry.sequence, entry.kind, &entry.data);
                            reported.log.push((entry.sequence, entry.kind, entry.data.to_vec()));
                        }
                    }
                    Kind::LogResume(_) => {}
                    other => panic!("{other:?}"),
                },
            }
        }
        attempts.insert(attempt.key, reported);
    }
    let (mut adopted, mut dead) = (found.adopted, found.dead);
    adopted.sort_by_key(|attempt| attempt.fence);
    dead.sort_by_key(|attempt| attempt.fence);
    let previous = dir.journal().previous_session().filter(|_| !found.may_have_unknown_processes);
    Ok(Contents {
        attempts,
        adopted,
        dead,
        previous,
        peers: dir.known_cluster().peers,
        identity: identity_files(root),
        nonce,
    })
}

/// The verdict if the next agent reads `found` instead of `intact`.
fn compare(intact: &Contents, found: &Contents, case: &Case) -> Verdict {
    if found == intact {
        return Verdict::Harmless;
    }
    let mut normalized = found.clone();
    let mut verdict = Verdict::Repaired;
    if found.peers != intact.peers {
        // The agent uses the servers of its command line, and the peers that those name.
        if !found.peers.is_empty() && ![STALE, FOREIGN].contains(&case.how) {
            return Verdict::Silent(format!("peers {:?}", found.peers));
        }
        (normalized.peers, verdict) = (intact.peers.clone(), Verdict::Refused);
    }
    if found.nonce != intact.nonce && [MISSING, FOREIGN].contains(&case.how) {
        // The agent sends another enrolment request. If the token has been used, the nodes refuse the request.
        (normalized.nonce, verdict) = (intact.nonce.clone(), Verdict::Refused);
    }
    let unknown = |attempt: &AttemptRef| !intact.attempts.keys().any(|key| key.to_wire() == *attempt);
    if found.adopted.iter().chain(&found.dead).any(unknown) {
        return Verdict::Silent("the agent names an attempt that it never had".to_owned());
    }
    for (key, was) in &intact.attempts {
        let named = found.adopted.iter().chain(&found.dead).any(|attempt| *attempt == key.to_wire());
        if !named && found.previous.is_some() && found.previous == intact.previous {
            return Verdict::Silent(format!("{key} is reported as never started"));
        }
        let Some(now) = normalized.attempts.get(key).cloned() else {
            // The agent does not report the attempt, so the lease runs out.
            verdict = Verdict::Refused;
            continue;
        };
        match compare_attempt(was, &now, case) {
            Ok(true) => {}
            Ok(false) => verdict = Verdict::Refused,
            Err(what) => return Verdict::Silent(format!("{key}: {what}")),
        }
    }
    // An attempt whose result is lost is not reported as adopted either.
    normalized.attempts.clone_from(&intact.attempts);
    (normalized.adopted, normalized.dead, normalized.previous) =
        (intact.adopted.clone(), intact.dead.clone(), intact.previous);
    if normalized == *intact { verdict } else { Verdict::Silent("the agent has read something else".to_owned()) }
}

/// Whether an attempt is reported as before. Returns `Ok(false)` if the agent says that the end or a part of the log is
/// missing.
fn compare_attempt(was: &Reported, now: &Reported, case: &Case) -> Result<bool, String> {
    if now == was {
        return Ok(true);
    }
    if now.attempt.is_some() && now.attempt != was.attempt {
        return Err(format!("the result of {:?}", now.attempt));
    }
    if now.figures.is_some() && now.reason != was.reason {
        return Err(format!("the reported reason is {:?}", now.reason));
    }
    // Output that no agent has read yet gets the time at which it is read. So compare the entries, and not their
    // frames.
    let is_gap = |(_, kind, data): &(u64, u32, Vec<u8>)| *kind == GAP && *data == UNKNOWN_GAP_SIZE;
    let is_whole = |figures: &LogEnd| *figures == now.sum.end && !now.log.last().is_some_and(is_gap);
    // A spool does not name its attempt. But the reader sees that the entries do not match the figures.
    let differs = case.how == FOREIGN && now.figures.as_ref().is_some_and(|figures| !is_whole(figures));
    if !differs && now.log.iter().any(|entry| !was.log.contains(entry) && !is_gap(entry)) {
        return Err("the log has a line that was never written".to_owned());
    }
    match &now.figures {
        Some(figures) if now.log != was.log && is_whole(figures) => {
            Err("the log is not whole, but its figures match".to_owned())
        }
        Some(_) | None => Ok(now.log == was.log && now.figures == was.figures && now.reason == was.reason),
    }
}

/// Whether the attempt has no log entries, although its figures say that it had some.
fn lacks_log(reported: &Reported) -> bool {
    reported.log.is_empty() && reported.figures.as_ref().is_some_and(|figures| *figures != reported.sum.end)
}

#[test]
fn damage_is_repaired_or_refused() {
    let (mut victim, other) = (Victim::new(), Victim::new());
    let mut matrix = Matrix::new(SHOWN_BY);
    for row in FILES.iter().filter(|row| row.of == Of::Agent && row.shown == Shown::By(SHOWN_BY)) {
        // Each of these attempts is there for the damage to one file. Skip its other files.
        let is_skipped = |file: &String| {
            [(WITHOUT_NOTE, "result"), (ONLY_PROCESS, "process"), (IN_JOURNAL, "journal")]
                .iter()
                .any(|(job, name)| file.contains(&key(*job).dir_name()) && !file.ends_with(name))
        };
        for file in victim.files(row).into_iter().filter(|file| !is_skipped(file)) {
            let intact = victim.read_with_damage(&file, None).unwrap();
            let adds_up =
                |reported: &Reported| reported.figures.is_none() || reported.figures == Some(reported.sum.end);
            let of_attempt = usize::from(file.starts_with("attempts/")) + 2 * usize::from(is_in_journal(&file));
            assert_eq!(intact.attempts.len(), of_attempt, "{file}");
            assert!(intact.attempts.values().all(adds_up), "{intact:#?}");
            let content = fs::read(victim.root.path().join(&file)).unwrap();
            let older = victim.older.get(&file).cloned().unwrap_or_default();
            let foreign = [victim.foreign(&other, &file)];
            for case in cases(&content, &older, 7).chain(whole(&content, &foreign)) {
                if file == "place" {
                    matrix.count(row, &case, victim.damage_place(&case));
                    continue;
                }
                let verdict = match victim.read_with_damage(&file, Some(&case)) {
                    Ok(_) if victim.bystander.try_wait().unwrap().is_some() => {
                        Verdict::Silent("the agent killed a process that was not its own".to_owned())
                    }
                    // These are attempts of another worker, so the cluster ignores the reports.
                    Ok(found) if file == "journal" && case.how == FOREIGN => {
                        assert!(found.attempts.keys().eq([&key(FOREIGN_ATTEMPT)]));
                        Verdict::Refused
                    }
                    Ok(found) if row.path.ends_with("process") && found == intact => Verdict::Refused,
                    Ok(found) => compare(&intact, &found, &case),
                    // Without its certificate, the agent asks for a token. With a token, it becomes a new worker.
                    Err(message) if file == "pki/cert.pem" && message == "no identity" => Verdict::Refused,
                    Err(message) if message.contains(file.rsplit('/').next().unwrap()) => Verdict::Refused,
                    Err(message) => Verdict::Silent(format!("the file is not named: {message}")),
                };
                matrix.count(row, &case, verdict);
            }
        }
    }
    for (below, how) in ["pki", "attempts"].into_iter().flat_map(|below| WHOLE.map(|how| (below, how))) {
        let found = victim.read_with_damaged_dir(below, how, other.root.path());
        let verdict = match (below, found) {
            // Without a token, the agent says that it has no identity. With a token, it becomes a new worker.
            ("pki", Err(why)) if how != FOREIGN && why == "no identity" => Verdict::Refused,
            ("pki", Err(why)) if how == FOREIGN && why.contains("mount the right one") => Verdict::Refused,
            // The agent knows its own attempts from the journal, and the figures show that their logs are missing. The
            // leases of the other attempts run out. Attempts of another worker are ignored by the cluster.
            ("attempts", Ok(found)) if how != FOREIGN && found.attempts.values().all(lacks_log) => Verdict::Refused,
            ("attempts", Ok(found)) if how == FOREIGN && found.attempts.len() == 6 => Verdict::Refused,
            (_, found) => Verdict::Silent(format!("{found:?}")),
        };
        matrix.count(directory(Of::Agent, below).unwrap(), &Case { how, at: 0, bytes: Vec::new() }, verdict);
    }
    matrix.finish(Of::Agent);
}

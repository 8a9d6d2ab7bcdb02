//! Takes over what an earlier process of this agent has left.
//!
//! - If a job's watchdog still runs, the job continues in this process.
//! - If a watchdog has left a final report on disk, the report becomes the result of the attempt.
//! - If a job has ended and its outputs are not uploaded, its directory stays, and this process uploads them.
//! - Results and logs on disk are kept until they are delivered.
//! - If an attempt certainly never had a process, the agent declines it.
//! - All other processes of jobs are killed.
//!
//! The [journal](crate::store::journal) names the attempts. Version 0.1.0 had no journal: intent and result of an attempt are
//! files in its record. They are read here and stay as they are until the attempt is forgotten.
//!
//! A damaged file is never trusted. The agent reports what it can prove without that file: it delivers a result whose
//! intent is damaged, it makes a new result from the final report, and it marks a log as incomplete. If nothing can be
//! proven, the agent reports nothing, and the lease of the attempt expires.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    thread,
};

use hodei_proto::v1::{AttemptRef, JobResult};
use prost::Message as _;

use super::{
    attempt::Attempt,
    executor::{
        orphans::{kill_orphans, never_began},
        outcome,
        slots::{group_name, scratch_name},
        transfers::Exit,
    },
    roster::Decline,
};
use crate::{
    host::{
        clock::Boot,
        disk,
        job_dir::{self, gate},
    },
    log::{Log, mask::Mask, progress::Progress, rest, spool},
    process::notes,
    store::{
        data_dir::{DataDir, discard},
        intent::{INTENT, Intent, Outputs, PROCESS},
        journal::Journal,
        key::AttemptKey,
    },
    watchdog::{
        final_report::{AttemptOutcome, FinalReport, Note},
        handle::{self, LiveJob, WatchdogAddress},
        recovery_timeout::RecoveryTimeout,
    },
};

/// The file in which version 0.1.0 has the result of an attempt.
const RESULT: &str = "result";
/// The prefix of the names of records that cannot be read.
const DAMAGED: &str = ".damaged-";
/// The stack of a thread that recovers attempts. It can be small, because files are read in pieces.
const STACK: usize = 256 << 10;
/// Why an attempt is declined that the earlier process did not start.
const UNBEGUN: &str = "its agent was killed before it started the job";

/// What an earlier process has left.
#[derive(Default)]
pub struct Recovered {
    pub ended: Vec<Attempt>,
    /// Attempts whose processes still run.
    pub alive: Vec<LiveAttempt>,
    pub exited: Vec<ExitedAttempt>,
    /// The attempts that this session takes over from the earlier one: they run, have a result, or are declined.
    pub adopted: Vec<AttemptRef>,
    /// The attempts that have no result and of which no process is left: this agent or a guardian has killed them all.
    pub dead: Vec<AttemptRef>,
    /// The attempts that never had a process. Their jobs lose no retries.
    pub declined: Vec<(AttemptKey, Decline)>,
    /// The prefixes of the names of control groups that are not needed: of attempts whose process was never started,
    /// and of the earlier process' slots without a job.
    pub unbegun: Vec<String>,
    /// Whether some attempts may have processes that this agent does not know of: a file cannot be read, a watchdog
    /// cannot be reached, or a watchdog is gone and its job may live.
    pub doubt: bool,
    /// The slots of attempts without a result. Their files may still prove something.
    slots: Vec<String>,
}

/// An attempt whose watchdog lives.
pub struct LiveAttempt {
    pub attempt: Attempt,
    pub live_job: LiveJob,
    /// Until when the attempt may run.
    pub deadline: Boot,
    pub intent: Intent,
}

/// An attempt whose outputs are still to be uploaded.
pub struct ExitedAttempt {
    pub attempt: Attempt,
    pub intent: Intent,
    pub exit: Exit,
}

/// Takes over from an earlier process. Blocking.
pub fn recover(dir: &DataDir) -> io::Result<Recovered> {
    let mut records = Vec::new();
    let mut damaged = Vec::new();
    let mut unbegun = Vec::new();
    let mut found = Recovered::default();
    let mut known = BTreeSet::new();
    for (key, intent, result) in dir.journal().attempts() {
        let record = dir.of(key).record;
        known.insert(record.clone());
        match (intent, result) {
            (Some(intent), Some(result)) if dir.journal().awaits_outputs(key) => {
                found.add(uploads(dir, intent, result)?);
            }
            (_, Some(result)) => {
                let delivered = delivers(&record, key, result)?;
                if let (Some(short), [attempt]) = (dir.journal().output(key), &delivered.ended[..]) {
                    attempt.log.keep(short);
                }
                found.add(delivered);
            }
            (Some(intent), None) => records.push((record, intent)),
            (None, None) => {}
        }
    }
    for key in dir.journal().waited() {
        // A copy of the journal may miss later starts.
        let is_certain = dir.journal().previous().is_some();
        found.add(if is_certain { declines(key, None, UNBEGUN) } else { ends(&dir.of(key).record, key, true)? });
    }
    for entry in fs::read_dir(dir.attempts())? {
        let record = entry?.path();
        if known.contains(&record) {
            continue;
        }
        match Intent::read(&record) {
            // A directory whose removal was interrupted, or a record that cannot be attributed to an attempt.
            _ if is_hidden(&record) => {
                found.doubt |= record.file_name().is_some_and(|name| name.to_string_lossy().starts_with(DAMAGED));
                remove(&record);
            }
            // A new file system contains this directory.
            _ if record.ends_with("lost+found") => {}
            Ok(Some(intent)) if !is_of(&record, intent.key()) => {
                let error = disk::damaged(&record.join(INTENT), &format!("it belongs to attempt {}", intent.key()));
                damaged.push((record, error));
            }
            Ok(Some(intent)) => records.push((record, intent)),
            Ok(None) if has_run(&record)? => {
                let error = disk::damaged(&record.join(INTENT), "it is missing");
                damaged.push((record, error));
            }
            // No process was started, or the attempt is forgotten.
            Ok(None) => {
                unbegun.extend(record.file_name().map(|name| name.to_string_lossy().into_owned()));
                remove(&record);
            }
            Err(error) => damaged.push((record, error)),
        }
    }
    found.unbegun = unbegun;
    found.doubt |= !damaged.is_empty();
    found.add(side_by_side(dir, records)?);
    for (record, error) in damaged {
        tracing::error!(%error, "cannot read the record of an attempt");
        found.add(without_intent(&record)?);
    }
    let intents = found.alive.iter().map(|alive| &alive.intent).chain(found.exited.iter().map(|exited| &exited.intent));
    let scratch = found.alive.iter().filter_map(|alive| alive.intent.slot()).map(scratch_name);
    let in_use: Vec<_> = intents.map(Intent::private).chain(scratch).map(|path| dir.work().join(path)).collect();
    remove_unused(&dir.work(), &in_use)?;
    for entry in fs::read_dir(dir.slots())? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !found.slots.contains(&name) {
            // A watchdog without a job may be about to exit. The next start then removes the rest.
            let _ = fs::remove_dir_all(entry.path());
            found.unbegun.push(group_name(&name));
        }
    }
    Ok(found)
}

/// Removes the directories of jobs from `work` or a gate, but for those in use.
fn remove_unused(dir: &Path, in_use: &[PathBuf]) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let is_needed = path.ends_with("lost+found") || in_use.iter().any(|used| used.starts_with(&path));
        if !is_needed {
            remove(&path);
        } else if gate::is_gate(&path) {
            remove_unused(&path, in_use)?;
        }
    }
    Ok(())
}

/// Recovers the attempts of all watchdogs at the same time, so that healthy jobs do not wait for a stuck watchdog. Each
/// watchdog gets a thread. There are at most as many as the agent has places, plus those with unacknowledged results.
fn side_by_side(dir: &DataDir, records: Vec<(PathBuf, Intent)>) -> io::Result<Recovered> {
    let mut watchdogs: BTreeMap<PathBuf, Vec<UnfinishedAttempt>> = BTreeMap::new();
    for (record, intent) in records {
        let watchdog = intent.watchdog(&dir.slots(), &record);
        watchdogs.entry(watchdog.dir.clone()).or_default().push(UnfinishedAttempt { record, intent, watchdog });
    }
    let patience = RecoveryTimeout::new();
    thread::scope(|scope| {
        let looks: io::Result<Vec<_>> = watchdogs
            .iter()
            .map(|(watchdog, attempts)| {
                let look = || recover_watchdog(dir, watchdog, attempts, &patience);
                thread::Builder::new().name("recover".into()).stack_size(STACK).spawn_scoped(scope, look)
            })
            .collect();
        let mut found = Recovered::default();
        for look in looks? {
            found.add(look.join().map_err(|_| io::Error::other("the thread that recovers an attempt panicked"))??);
        }
        Ok(found)
    })
}

/// An attempt without a result in the journal.
struct UnfinishedAttempt {
    record: PathBuf,
    intent: Intent,
    watchdog: WatchdogAddress,
}

/// Whether the record holds a file that version 0.1.0 has written after the intent.
fn has_run(record: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(record)? {
        let name = entry?.file_name();
        let name = name.to_string_lossy();
        if [RESULT, PROCESS].contains(&&*name) {
            return Ok(true);
        }
    }
    Ok(false)
}

fn is_hidden(dir: &Path) -> bool {
    dir.file_name().is_some_and(|name| name.to_string_lossy().starts_with('.'))
}

/// Recovers an attempt whose intent is missing or damaged. If there is a result, it is delivered. Otherwise nothing is
/// reported, and the record stays until the next start, so that people can look at it.
fn without_intent(record: &Path) -> io::Result<Recovered> {
    let told = read_result(record)?.and_then(|result| Some((AttemptKey::from_wire(result.attempt.as_ref())?, result)));
    if let Some((key, result)) = told {
        return delivers(record, key, result);
    }
    let aside = record.with_file_name(format!("{DAMAGED}{}", record.file_name().unwrap_or_default().display()));
    fs::rename(record, aside)?;
    Ok(Recovered::default())
}

fn is_of(record: &Path, key: AttemptKey) -> bool {
    record.file_name().is_some_and(|name| name.to_string_lossy() == key.dir_name())
}

/// The result in the record; `None` if there is none, or if it is damaged or of another attempt.
fn read_result(record: &Path) -> io::Result<Option<JobResult>> {
    let path = record.join(RESULT);
    let decode = |bytes: Vec<u8>| {
        let result = JobResult::decode(&*bytes).map_err(|error| disk::damaged(&path, &error.to_string()))?;
        let key = AttemptKey::from_wire(result.attempt.as_ref());
        let own = key.is_some_and(|key| is_of(record, key));
        own.then_some(result).ok_or_else(|| disk::damaged(&path, "it belongs to another attempt"))
    };
    match disk::read_if_there(&path).and_then(|bytes| bytes.map(decode).transpose()) {
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            tracing::error!(%error, "cannot read the result of an attempt");
            Ok(None)
        }
        result => result,
    }
}

fn remove(dir: &Path) {
    if !is_hidden(dir) {
        return discard(dir);
    }
    if let Err(error) = job_dir::remove(dir) {
        tracing::warn!(dir = %dir.display(), %error, "cannot remove a directory");
    }
}

/// Recovers the attempts of one watchdog. At most one of them still runs.
fn recover_watchdog(
    dir: &DataDir,
    watchdog: &Path,
    attempts: &[UnfinishedAttempt],
    patience: &RecoveryTimeout,
) -> io::Result<Recovered> {
    let mut found = Recovered::default();
    let mut open = Vec::new();
    for left in attempts {
        match read_result(&left.record)? {
            Some(result) => {
                left.intent.remove_cgroups();
                found.add(delivers(&left.record, left.intent.key(), result)?);
            }
            None => open.push(left),
        }
    }
    if open.is_empty() {
        return Ok(found);
    }
    let state = handle::find(watchdog, open.iter().any(|left| left.watchdog.attempt.is_none()), patience);
    let state = state.and_then(|state| match state {
        handle::FoundWatchdog::Alive(live_job, deadline) => {
            let at = open.iter().position(|left| left.watchdog.attempt == live_job.attempt);
            let at = at.ok_or_else(|| io::Error::other(format!("it has attempt {:?}", live_job.attempt)))?;
            Ok(Some((open.remove(at), live_job, deadline)))
        }
        handle::FoundWatchdog::Gone => Ok(None),
    });
    let lives = matches!(state, Ok(Some(_)));
    match state {
        Ok(Some((left, live_job, deadline))) => found.add(goes_on(&left.record, &left.intent, *live_job, deadline)?),
        Ok(None) => {}
        Err(error) => {
            tracing::error!(dir = %watchdog.display(), %error, "a watchdog cannot be reached");
            for left in open {
                found.add(leaves(&left.record, &left.intent, false)?);
            }
            return Ok(found);
        }
    }
    for left in open {
        found.add(recover_ended(dir, left, lives, patience)?);
    }
    Ok(found)
}

/// Recovers an attempt that does not run any more. With `lives`, its watchdog still runs with another attempt, so no
/// process of this one is left.
fn recover_ended(
    dir: &DataDir,
    left: &UnfinishedAttempt,
    lives: bool,
    patience: &RecoveryTimeout,
) -> io::Result<Recovered> {
    let UnfinishedAttempt { record, intent, watchdog } = left;
    let key = intent.key();
    let _span = key.span().entered();
    // A damaged journal or a copy may miss the result.
    let mut is_traceless = dir.journal().previous().is_some() && !record.exists();
    let noted = || match watchdog.attempt.as_ref().map_or(Ok(None), |attempt| Note::read(&watchdog.dir, attempt)) {
        // Most notes are not synced, so a power cut may tear one.
        Err(error) if error.kind() == io::ErrorKind::InvalidData => {
            tracing::warn!(%error, "cannot read the preliminary report of its watchdog");
            is_traceless = false;
            Ok(None)
        }
        read => read,
    };
    let report = FinalReport::read(record).and_then(|report| report.map_or_else(noted, |report| Ok(Some(report))));
    if let Ok(Some(FinalReport { outcome: AttemptOutcome::NotStarted(why), .. })) = &report
        && let Some(why) = Decline::of(why)
    {
        intent.remove_cgroups();
        return Ok(declines(key, intent.slot(), why));
    }
    let inherited = report.and_then(|report| report.map(|report| inherit(dir, left, &report)).transpose());
    match inherited {
        Ok(Some(result)) => {
            intent.remove_cgroups();
            let awaits_outputs = dir.journal().awaits_outputs(key);
            return if awaits_outputs { uploads(dir, intent.clone(), result) } else { delivers(record, key, result) };
        }
        Ok(None) => {}
        Err(error) => {
            tracing::error!(%error, "cannot read the final report of its watchdog");
            is_traceless = false;
        }
    }
    if lives {
        intent.remove_cgroups();
    }
    let dead = lives || kill_orphans(intent, watchdog, record, patience);
    // A watchdog notes the end of each job before it starts the next one.
    if is_traceless && (lives || never_began(intent, watchdog, record)) {
        return Ok(declines(key, intent.slot(), UNBEGUN));
    }
    leaves(record, intent, dead)
}

/// Makes the result of an attempt that ended without an agent, and writes it durably.
fn inherit(dir: &DataDir, left: &UnfinishedAttempt, final_report: &FinalReport) -> io::Result<JobResult> {
    let record = left.record.as_path();
    let key = left.intent.key();
    crate::failpoint!("recover::before-inherit");
    let complete = |upto| final_report.rest(record).and_then(|rest| rest::complete(record, &upto, rest));
    let whole = final_report.progress.map(complete);
    let log = match whole.transpose() {
        Ok(Some((_, end))) => end,
        Err(error) if error.kind() != io::ErrorKind::InvalidData => return Err(error),
        lacking => {
            if let Err(error) = lacking {
                tracing::error!(%error, "the job's log is incomplete");
            }
            rest::incomplete(record)?.1
        }
    };
    let usage = outcome::usage(&final_report.outcome, 0);
    let reason = match &final_report.outcome {
        AttemptOutcome::Ended(end) => outcome::reason(end.cause.clone(), end.status(), end.out_of_memory),
        AttemptOutcome::NotStarted(why) => outcome::could_not_start(why.clone()),
    };
    let private = dir.work().join(left.intent.private());
    let is_free_of_secrets = !left.intent.terms.has_secrets || final_report.values_checked;
    let values = notes::Values::read(&private, is_free_of_secrets.then(Mask::default).as_ref());
    let mut result =
        JobResult { attempt: Some(key.to_wire()), reason: Some(reason), log: Some(log), usage, ..JobResult::default() };
    if let AttemptOutcome::Ended(end) = &final_report.outcome {
        outcome::add_end(end, &left.intent.terms, &mut result);
    }
    let has_outputs = left.intent.outputs.is_some() && Outputs::are_kept_after(result.reason.as_ref());
    outcome::add_values(values, &mut result);
    let write = if has_outputs { Journal::exited } else { Journal::conclude };
    dir.journal().sync(write(dir.journal(), key, &result, None)?)?;
    Ok(result)
}

impl Recovered {
    fn add(&mut self, other: Self) {
        self.ended.extend(other.ended);
        self.alive.extend(other.alive);
        self.exited.extend(other.exited);
        self.adopted.extend(other.adopted);
        self.dead.extend(other.dead);
        self.declined.extend(other.declined);
        self.slots.extend(other.slots);
        self.doubt |= other.doubt;
    }
}

fn delivers(record: &Path, key: AttemptKey, result: JobResult) -> io::Result<Recovered> {
    let (index, last) = spool::recover(record, u64::MAX)?;
    let promised = result.log.as_ref().map_or(0, |log| log.last_sequence);
    tracing::info!(parent: &key.span(), last, "found an attempt that has ended");
    let ended = vec![Attempt::recovered(key, Log::recovered(index, last, promised), Some(result))];
    Ok(Recovered { ended, adopted: vec![key.to_wire()], ..Recovered::default() })
}

/// An attempt of which the journal has only the exit.
fn uploads(dir: &DataDir, intent: Intent, result: JobResult) -> io::Result<Recovered> {
    let key = intent.key();
    let short = dir.journal().output(intent.key());
    let spooled = if short.is_some() { 0 } else { result.log.unwrap_or_default().last_sequence };
    let (index, last) = spool::recover(&dir.of(key).record, spooled)?;
    tracing::info!(parent: &key.span(), last, "found an attempt whose outputs are not uploaded");
    let attempt = Attempt::exited(key, Log::recovered(index, last, spooled));
    let exited = vec![ExitedAttempt { attempt, intent, exit: Exit { result, short } }];
    Ok(Recovered { exited, adopted: vec![key.to_wire()], ..Recovered::default() })
}

/// Declines an attempt that certainly never had a process. The files that prove this stay until the cluster knows the
/// session, because this agent may be killed, too.
fn declines(key: AttemptKey, slot: Option<&str>, why: impl Into<Decline>) -> Recovered {
    tracing::info!(parent: &key.span(), "found an attempt that never started");
    let slots = slot.map(str::to_owned).into_iter().collect();
    Recovered { declined: vec![(key, why.into())], adopted: vec![key.to_wire()], slots, ..Recovered::default() }
}

fn leaves(record: &Path, intent: &Intent, dead: bool) -> io::Result<Recovered> {
    tracing::warn!(parent: &intent.key().span(), "found an attempt whose watchdog is gone");
    let slots = intent.slot().map(str::to_owned).into_iter().collect();
    Ok(Recovered { slots, ..ends(record, intent.key(), dead)? })
}

/// An attempt without a result. With `dead`, no process of it is left.
fn ends(record: &Path, key: AttemptKey, dead: bool) -> io::Result<Recovered> {
    let (index, last) = spool::recover(record, u64::MAX)?;
    let ended = vec![Attempt::recovered(key, Log::recovered(index, last, 0), None)];
    Ok(Recovered {
        ended,
        dead: dead.then(|| key.to_wire()).into_iter().collect(),
        doubt: !dead,
        ..Recovered::default()
    })
}

fn goes_on(record: &Path, intent: &Intent, live_job: LiveJob, deadline: Boot) -> io::Result<Recovered> {
    crate::failpoint!("recover::before-adopt");
    let key = intent.key();
    let progress = Progress::read(&live_job.output.progress)?;
    let (index, last) = spool::recover(record, progress.last_sequence)?;
    tracing::info!(parent: &key.span(), pid = live_job.pid, last, "adopted a running attempt");
    // The gateway records a gap for the entries that a damaged spool has lost.
    let log = Log::recovered(index, progress.last_sequence, 0);
    let attempt = Attempt::adopted(key, log, live_job.pid, intent.needs, intent.gpus.clone());
    let alive = vec![LiveAttempt { attempt, live_job, deadline, intent: intent.clone() }];
    let slots = intent.slot().map(str::to_owned).into_iter().collect();
    Ok(Recovered { alive, adopted: vec![key.to_wire()], slots, ..Recovered::default() })
}

//! Recovers the attempts of an earlier process of this agent.
//!
//! - If a job's watchdog still runs, the job continues in this process.
//! - If a watchdog has left a final report on disk, the report becomes the result of the attempt.
//! - If a job has ended and its outputs are not uploaded, its directory stays, and this process uploads them.
//! - Results and logs on disk are kept until they are delivered.
//! - If an attempt certainly never had a process, the agent declines it.
//! - All other processes of jobs are killed.
//!
//! The [journal](crate::store::journal) lists the attempts. Version 0.1.0 had no journal, and stored intent and result
//! as files in the attempt's record directory. Such files are read here and kept until the attempt is forgotten.
//!
//! A damaged file is never trusted. The agent reports what it can prove without that file: it delivers a result whose
//! intent is damaged, it rebuilds a result from the final report, and it marks a log as incomplete. If nothing can be
//! proven, the agent reports nothing, and the lease of the attempt expires.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::{Path, PathBuf},
    thread,
};

use hodei_proto::v1::{AttemptRef, JobResult, LogEnd};
use prost::Message as _;

use super::{
    attempt::Attempt,
    executor::{
        orphans::{kill_orphans, never_started},
        outcome, script,
        slots::{group_name, scratch_name},
        transfers::PreliminaryResult,
    },
    roster::Decline,
};
use crate::{
    host::{
        clock::BootTime,
        disk,
        job_dir::{self, gate},
    },
    log::{Log, mask::Mask, progress::Progress, remainder, spool},
    process::notes,
    store::{
        data_dir::{DataDir, discard},
        intent::{INTENT, Intent, PROCESS},
        key::AttemptKey,
    },
    watchdog::{
        final_report::{AttemptOutcome, FinalReport, PreliminaryReport},
        handle::{self, LiveJob, WatchdogAddress},
        recovery_timeout::RecoveryTimeout,
    },
};

/// The file in which version 0.1.0 stored an attempt's result.
const RESULT: &str = "result";
/// The name prefix given to record directories that cannot be read.
const DAMAGED_PREFIX: &str = ".damaged-";
/// The stack size of a recovery thread. It can be small, because files are read in chunks.
const THREAD_STACK_BYTES: usize = 256 << 10;
/// The reason for declining an attempt that the earlier process did not start.
const NEVER_STARTED: &str = "its agent was killed before it started the job";

/// The attempts of an earlier process, grouped by their state.
#[derive(Default)]
pub struct Recovered {
    pub ended: Vec<Attempt>,
    /// Attempts whose processes still run.
    pub alive: Vec<LiveAttempt>,
    pub exited: Vec<ExitedAttempt>,
    /// The attempts that the new session takes over from the previous agent process. Each is still running, has a
    /// result, or is about to be declined.
    pub adopted: Vec<AttemptRef>,
    /// The attempts that have no result and of which no process is left: this agent or a guardian has killed them all.
    pub dead: Vec<AttemptRef>,
    /// The attempts that never had a process. Their jobs lose no retries.
    pub declined: Vec<(AttemptKey, Decline)>,
    /// The name prefixes of cgroups to remove: those of attempts that never started, and those of idle slots.
    pub stale_cgroups: Vec<String>,
    /// Whether some attempts may have processes that this agent does not know of: a file cannot be read, a watchdog
    /// cannot be reached, or a watchdog is gone and its job may be alive.
    pub may_have_unknown_processes: bool,
    /// The ids of the watchdog slots whose directories must be kept. Their files may show what happened to an attempt
    /// that has no result.
    slots: Vec<String>,
}

/// An attempt whose watchdog is still running.
pub struct LiveAttempt {
    pub attempt: Attempt,
    pub live_job: LiveJob,
    /// Until when the attempt may run.
    pub deadline: BootTime,
    pub intent: Intent,
}

/// An attempt whose outputs are still to be uploaded.
pub struct ExitedAttempt {
    pub attempt: Attempt,
    pub intent: Intent,
    pub exit: PreliminaryResult,
}

/// The record directories of attempts that have no known result, with their intents.
type Unfinished = Vec<(PathBuf, Intent)>;

/// Finds the attempts that the previous agent process left in `dir`, and removes files that none of them needs.
/// Blocking.
pub fn recover(dir: &DataDir) -> io::Result<Recovered> {
    let mut recovered = Recovered::default();
    let mut unfinished = Vec::new();
    let known = read_journal(dir, &mut recovered, &mut unfinished)?;
    let damaged = scan_record_dirs(dir, &known, &mut recovered, &mut unfinished)?;

    recovered.merge(recover_in_parallel(dir, unfinished)?);

    recovered.may_have_unknown_processes |= !damaged.is_empty();
    for (record, error) in damaged {
        tracing::error!(%error, "cannot read the record of an attempt");
        recovered.merge(without_intent(&record)?);
    }

    remove_unused(&dir.work(), &recovered.work_dirs_in_use(dir))?;
    remove_unused_slots(dir, &mut recovered)?;
    Ok(recovered)
}

/// Recovers the journal's attempts that have a result or were still waiting, and adds the others to `unfinished`.
/// Returns the record directories of all of them.
fn read_journal(
    dir: &DataDir,
    recovered: &mut Recovered,
    unfinished: &mut Unfinished,
) -> io::Result<BTreeSet<PathBuf>> {
    let mut known = BTreeSet::new();
    for (key, intent, result) in dir.journal().attempts() {
        let record = dir.attempt_dirs(key).record;
        known.insert(record.clone());

        match (intent, result) {
            (Some(intent), Some(result)) if dir.journal().awaits_outputs(key) => {
                recovered.merge(with_pending_outputs(dir, intent, result)?);
            }
            (_, Some(result)) => {
                // A short log is stored in the journal with the result, instead of in spool files.
                let delivered = with_result(&record, key, result)?;
                if let (Some(short), [attempt]) = (dir.journal().short_log(key), &delivered.ended[..]) {
                    attempt.log.publish_short(short);
                }
                recovered.merge(delivered);
            }
            (Some(intent), None) => unfinished.push((record, intent)),
            (None, None) => {}
        }
    }

    for key in dir.journal().waiting_attempts() {
        // There is no previous session if the journal is damaged or is a copy. Such a journal may show an attempt as
        // waiting although the attempt was started later.
        let certainly_never_started = dir.journal().previous_session().is_some();
        if certainly_never_started {
            recovered.merge(as_declined(key, None, NEVER_STARTED));
        } else {
            recovered.merge(without_result(&dir.attempt_dirs(key).record, key, Processes::Gone)?);
        }
    }
    Ok(known)
}

/// Handles the record directories that are not `known` from the journal. Adds those with an intent of version 0.1.0 to
/// `unfinished`, removes obsolete ones, and returns the damaged ones.
fn scan_record_dirs(
    dir: &DataDir,
    known: &BTreeSet<PathBuf>,
    recovered: &mut Recovered,
    unfinished: &mut Unfinished,
) -> io::Result<Vec<(PathBuf, io::Error)>> {
    let mut damaged = Vec::new();
    for entry in fs::read_dir(dir.attempts())? {
        let record = entry?.path();
        if known.contains(&record) {
            continue;
        }

        match Intent::read(&record) {
            // A directory whose removal was interrupted, or a record that cannot be attributed to an attempt.
            _ if is_hidden(&record) => {
                recovered.may_have_unknown_processes |=
                    record.file_name().is_some_and(|name| name.to_string_lossy().starts_with(DAMAGED_PREFIX));
                remove(&record);
            }
            // A new file system contains this directory.
            _ if record.ends_with("lost+found") => {}
            Ok(Some(intent)) if !belongs_to(&record, intent.key()) => {
                let error = disk::damaged(&record.join(INTENT), &format!("it belongs to attempt {}", intent.key()));
                damaged.push((record, error));
            }
            Ok(Some(intent)) => unfinished.push((record, intent)),
            Ok(None) if has_run(&record)? => {
                let error = disk::damaged(&record.join(INTENT), "it is missing");
                damaged.push((record, error));
            }
            // No process was started, or the attempt is forgotten.
            Ok(None) => {
                recovered.stale_cgroups.extend(record.file_name().map(|name| name.to_string_lossy().into_owned()));
                remove(&record);
            }
            Err(error) => damaged.push((record, error)),
        }
    }
    Ok(damaged)
}

/// Removes the directories of slots that no attempt needs, and marks their cgroups for removal.
fn remove_unused_slots(dir: &DataDir, recovered: &mut Recovered) -> io::Result<()> {
    for entry in fs::read_dir(dir.slots())? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !recovered.slots.contains(&name) {
            // This may fail while an idle watchdog is still exiting. The agent's next start then removes the rest.
            let _ = fs::remove_dir_all(entry.path());
            recovered.stale_cgroups.push(group_name(&name));
        }
    }
    Ok(())
}

/// Removes the job directories in `dir` that are not in use. Descends into the per-user [`gate`] directories.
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
/// watchdog gets a thread. There is at most one watchdog per concurrent job, plus those with unacknowledged results.
fn recover_in_parallel(dir: &DataDir, records: Unfinished) -> io::Result<Recovered> {
    let mut watchdogs: BTreeMap<PathBuf, Vec<UnfinishedAttempt>> = BTreeMap::new();
    for (record, intent) in records {
        let watchdog = intent.watchdog(&dir.slots(), &record);
        watchdogs.entry(watchdog.dir.clone()).or_default().push(UnfinishedAttempt { record, intent, watchdog });
    }

    let timeout = RecoveryTimeout::new();
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for (watchdog, attempts) in &watchdogs {
            let builder = thread::Builder::new().name("recover".into()).stack_size(THREAD_STACK_BYTES);
            threads.push(builder.spawn_scoped(scope, || recover_watchdog(dir, watchdog, attempts, &timeout))?);
        }

        let mut recovered = Recovered::default();
        for thread in threads {
            let result = thread.join().map_err(|_| io::Error::other("the thread that recovers an attempt panicked"))?;
            recovered.merge(result?);
        }
        Ok(recovered)
    })
}

/// An attempt without a result in the journal.
struct UnfinishedAttempt {
    record: PathBuf,
    intent: Intent,
    watchdog: WatchdogAddress,
}

/// Whether an attempt without a result may still have processes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Processes {
    Gone,
    MayRemain,
}

/// Whether the record directory holds a result or process file of version 0.1.0. Both are written after the intent
/// file, so they show that the intent file should exist.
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
/// reported, and the record directory is kept until the next start, so that an operator can inspect it.
fn without_intent(record: &Path) -> io::Result<Recovered> {
    if let Some(result) = read_result(record)?
        && let Some(key) = AttemptKey::from_wire(result.attempt.as_ref())
    {
        return with_result(record, key, result);
    }

    let quarantined =
        record.with_file_name(format!("{DAMAGED_PREFIX}{}", record.file_name().unwrap_or_default().display()));
    fs::rename(record, quarantined)?;
    Ok(Recovered::default())
}

fn belongs_to(record: &Path, key: AttemptKey) -> bool {
    record.file_name().is_some_and(|name| name.to_string_lossy() == key.dir_name())
}

/// Reads the result file of version 0.1.0; `None` if it is missing, is damaged or belongs to another attempt.
fn read_result(record: &Path) -> io::Result<Option<JobResult>> {
    let path = record.join(RESULT);
    let decode = |bytes: Vec<u8>| {
        let result = JobResult::decode(&*bytes).map_err(|error| disk::damaged(&path, &error.to_string()))?;
        let key = AttemptKey::from_wire(result.attempt.as_ref());
        let belongs_here = key.is_some_and(|key| belongs_to(record, key));
        belongs_here.then_some(result).ok_or_else(|| disk::damaged(&path, "it belongs to another attempt"))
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
    timeout: &RecoveryTimeout,
) -> io::Result<Recovered> {
    // Take the results that version 0.1.0 has stored in files. The other attempts remain `unresolved`.
    let mut recovered = Recovered::default();
    let mut unresolved = Vec::new();
    for attempt in attempts {
        match read_result(&attempt.record)? {
            Some(result) => {
                attempt.intent.remove_cgroups();
                recovered.merge(with_result(&attempt.record, attempt.intent.key(), result)?);
            }
            None => unresolved.push(attempt),
        }
    }

    if unresolved.is_empty() {
        return Ok(recovered);
    }

    let running = match find_running(watchdog, &mut unresolved, timeout) {
        Ok(running) => running,
        Err(error) => {
            tracing::error!(dir = %watchdog.display(), %error, "a watchdog cannot be reached");
            for attempt in unresolved {
                recovered.merge(without_watchdog(&attempt.record, &attempt.intent, Processes::MayRemain)?);
            }
            return Ok(recovered);
        }
    };

    // Adopt the attempt that the watchdog is running. Its other attempts have ended or never started.
    let watchdog_is_alive = running.is_some();
    if let Some((attempt, live_job, deadline)) = running {
        recovered.merge(adopt_running(&attempt.record, &attempt.intent, live_job, deadline)?);
    }
    for attempt in unresolved {
        recovered.merge(recover_ended(dir, attempt, watchdog_is_alive, timeout)?);
    }
    Ok(recovered)
}

/// Asks a watchdog which attempt it is running, and removes that attempt from `unresolved`. Returns the attempt with
/// its job and lease deadline, or `None` if the watchdog is gone.
fn find_running<'a>(
    watchdog: &Path,
    unresolved: &mut Vec<&'a UnfinishedAttempt>,
    timeout: &RecoveryTimeout,
) -> io::Result<Option<(&'a UnfinishedAttempt, LiveJob, BootTime)>> {
    let is_legacy = unresolved.iter().any(|attempt| attempt.watchdog.attempt.is_none());
    let handle::WatchdogState::Alive(live_job, deadline) = handle::find(watchdog, is_legacy, timeout)? else {
        return Ok(None);
    };

    let index = unresolved.iter().position(|attempt| attempt.watchdog.attempt == live_job.attempt);
    let index = index.ok_or_else(|| io::Error::other(format!("it has attempt {:?}", live_job.attempt)))?;
    Ok(Some((unresolved.remove(index), *live_job, deadline)))
}

/// Recovers an attempt that is no longer running. Depending on what its watchdog has written to disk, the attempt gets
/// a result, is declined because it never started, or remains without a result.
///
/// `watchdog_is_alive` means that the watchdog now runs another attempt, so no process of this attempt is left.
fn recover_ended(
    dir: &DataDir,
    unfinished: &UnfinishedAttempt,
    watchdog_is_alive: bool,
    timeout: &RecoveryTimeout,
) -> io::Result<Recovered> {
    let UnfinishedAttempt { record, intent, watchdog } = unfinished;
    let key = intent.key();
    let _span = key.span().entered();

    // `left_no_trace` stays true as long as nothing on disk suggests that the attempt ever ran. This requires a
    // complete journal. A journal that is damaged or is a copy may lack a result, and it names no previous session.
    let journal_is_complete = dir.journal().previous_session().is_some();
    let mut left_no_trace = journal_is_complete && !record.exists();

    // Read the final report, or else the preliminary one.
    let mut report = FinalReport::read(record);
    if let (Ok(None), Some(name)) = (&report, &watchdog.attempt) {
        report = match PreliminaryReport::read(&watchdog.dir, name) {
            // Most preliminary reports are not synced, so a power cut may tear one.
            Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                tracing::warn!(%error, "cannot read the preliminary report of its watchdog");
                left_no_trace = false;
                Ok(None)
            }
            read => read,
        };
    }

    // Decline the attempt if its start failed for a reason that is not the job's fault.
    if let Ok(Some(FinalReport { outcome: AttemptOutcome::NotStarted(reason), .. })) = &report
        && let Some(decline) = Decline::of(reason)
    {
        intent.remove_cgroups();
        return Ok(as_declined(key, intent.slot(), decline));
    }

    // Any other report becomes the attempt's result.
    let stored_result = match report {
        Ok(Some(report)) => result_from_report(dir, unfinished, &report).map(Some),
        Ok(None) => Ok(None),
        Err(error) => Err(error),
    };
    match stored_result {
        Ok(Some((intent, result))) => {
            intent.remove_cgroups();
            let awaits_outputs = dir.journal().awaits_outputs(key);
            return if awaits_outputs {
                with_pending_outputs(dir, intent, result)
            } else {
                with_result(record, key, result)
            };
        }
        Ok(None) => {}
        Err(error) => {
            tracing::error!(%error, "cannot read the final report of its watchdog");
            left_no_trace = false;
        }
    }

    // There is no usable report. Make sure that no process is left.
    if watchdog_is_alive {
        intent.remove_cgroups();
    }
    let are_gone = watchdog_is_alive || kill_orphans(intent, watchdog, record, timeout);

    // A watchdog writes a report for each job before it starts the next job. So if the watchdog's latest job is a
    // different attempt, and this attempt left no trace, then this attempt never started.
    if left_no_trace && (watchdog_is_alive || never_started(intent, watchdog, record)) {
        return Ok(as_declined(key, intent.slot(), NEVER_STARTED));
    }
    without_watchdog(record, intent, if are_gone { Processes::Gone } else { Processes::MayRemain })
}

/// Builds the result of an attempt that ended without an agent, and writes it durably. Also returns the intent with
/// which to upload its files.
fn result_from_report(
    dir: &DataDir,
    unfinished: &UnfinishedAttempt,
    final_report: &FinalReport,
) -> io::Result<(Intent, JobResult)> {
    let record = unfinished.record.as_path();
    let key = unfinished.intent.key();
    crate::failpoint!("recover::before-inherit");
    let log = finish_log(record, final_report)?;

    let private = dir.work().join(unfinished.intent.private_dir());
    let usage = outcome::usage(&final_report.outcome, 0);
    let reason = match &final_report.outcome {
        AttemptOutcome::Ended(end) => {
            let end = script::reported_end(end.clone(), &private);
            outcome::reason(end.cause.clone(), end.status(), end.out_of_memory)
        }
        AttemptOutcome::NotStarted(reason) => outcome::could_not_start(reason.clone()),
    };

    // The values that the job wrote for later jobs must not contain its secrets. This agent process does not know the
    // secrets, so it accepts the values only if the job had none, or if the watchdog has checked the values.
    let is_free_of_secrets = !unfinished.intent.options.has_secrets || final_report.values_checked;
    let mask = is_free_of_secrets.then(Mask::default);
    let values = notes::Values::read(&private, mask.as_ref())?;

    let mut result =
        JobResult { attempt: Some(key.to_wire()), reason: Some(reason), log: Some(log), usage, ..JobResult::default() };
    let mut has_outputs = false;
    if let AttemptOutcome::Ended(end) = &final_report.outcome {
        outcome::add_end(end, &unfinished.intent.options, &mut result);
        has_outputs = outcome::add_inline_output(end, &unfinished.intent, &mut result);
    }

    let needs_uploads = !has_outputs && outcome::needs_uploads(&unfinished.intent, &result);
    outcome::add_values(values, &mut result);

    let journal = dir.journal();
    let mut intent = unfinished.intent.clone();
    if let (Some(checkpoint), AttemptOutcome::Ended(end)) = (&mut intent.checkpoint, &final_report.outcome) {
        checkpoint.record_end(Some(end));
        journal.sync(journal.write_intent(&intent)?)?;
    }

    let unsynced = if needs_uploads {
        journal.write_preliminary_result(key, &result, None)?
    } else {
        journal.write_result(key, &result, None)?
    };
    journal.sync(unsynced)?;
    Ok((intent, result))
}

/// Appends the output that the watchdog saved to the spool. If that output is missing or damaged, marks the log as
/// incomplete.
fn finish_log(record: &Path, final_report: &FinalReport) -> io::Result<LogEnd> {
    if let Some(progress) = &final_report.progress {
        match final_report
            .unspooled_output(record)
            .and_then(|unspooled| remainder::complete(record, progress, &unspooled))
        {
            Ok((_, end)) => return Ok(end),
            Err(error) if error.kind() != io::ErrorKind::InvalidData => return Err(error),
            Err(error) => tracing::error!(%error, "the job's log is incomplete"),
        }
    }

    let (_, end) = remainder::complete_with_gap(record)?;
    Ok(end)
}

impl Recovered {
    fn merge(&mut self, other: Self) {
        self.ended.extend(other.ended);
        self.alive.extend(other.alive);
        self.exited.extend(other.exited);
        self.adopted.extend(other.adopted);
        self.dead.extend(other.dead);
        self.declined.extend(other.declined);
        self.slots.extend(other.slots);
        self.may_have_unknown_processes |= other.may_have_unknown_processes;
    }

    /// The private and scratch directories of the attempts that are running or still have outputs to upload.
    fn work_dirs_in_use(&self, dir: &DataDir) -> Vec<PathBuf> {
        let running = self.alive.iter().map(|alive| alive.intent.private_dir());
        let uploading = self.exited.iter().map(|exited| exited.intent.private_dir());
        let scratch = self.alive.iter().filter_map(|alive| alive.intent.slot()).map(scratch_name);
        running.chain(uploading).chain(scratch).map(|path| dir.work().join(path)).collect()
    }
}

fn with_result(record: &Path, key: AttemptKey, result: JobResult) -> io::Result<Recovered> {
    let (index, last) = spool::recover(record, u64::MAX)?;
    let expected_last = result.log.as_ref().map_or(0, |log| log.last_sequence);
    tracing::info!(parent: &key.span(), last, "found an attempt that has ended");
    let ended = vec![Attempt::recovered(key, Log::recovered(index, last, expected_last), Some(result))];
    Ok(Recovered { ended, adopted: vec![key.to_wire()], ..Recovered::default() })
}

/// Recovers an attempt that has only a preliminary result, because its outputs are not uploaded yet.
fn with_pending_outputs(dir: &DataDir, intent: Intent, result: JobResult) -> io::Result<Recovered> {
    let key = intent.key();
    let short = dir.journal().short_log(intent.key());
    let spooled = if short.is_some() { 0 } else { result.log.unwrap_or_default().last_sequence };
    let (index, last) = spool::recover(&dir.attempt_dirs(key).record, spooled)?;
    tracing::info!(parent: &key.span(), last, "found an attempt whose outputs are not uploaded");

    let attempt = Attempt::exited(key, Log::recovered(index, last, spooled));
    let exited = vec![ExitedAttempt { attempt, intent, exit: PreliminaryResult { result, short } }];
    Ok(Recovered { exited, adopted: vec![key.to_wire()], ..Recovered::default() })
}

/// Declines an attempt that certainly never had a process. The watchdog's files in `slot` are the evidence for that.
/// They are kept for the next agent process, in case this one is killed before it has registered.
fn as_declined(key: AttemptKey, slot: Option<&str>, reason: impl Into<Decline>) -> Recovered {
    tracing::info!(parent: &key.span(), "found an attempt that never started");
    let slots = slot.map(str::to_owned).into_iter().collect();
    Recovered { declined: vec![(key, reason.into())], adopted: vec![key.to_wire()], slots, ..Recovered::default() }
}

fn without_watchdog(record: &Path, intent: &Intent, processes: Processes) -> io::Result<Recovered> {
    tracing::warn!(parent: &intent.key().span(), "found an attempt whose watchdog is gone");
    let slots = intent.slot().map(str::to_owned).into_iter().collect();
    Ok(Recovered { slots, ..without_result(record, intent.key(), processes)? })
}

fn without_result(record: &Path, key: AttemptKey, processes: Processes) -> io::Result<Recovered> {
    let (index, last) = spool::recover(record, u64::MAX)?;
    let ended = vec![Attempt::recovered(key, Log::recovered(index, last, 0), None)];
    Ok(match processes {
        Processes::Gone => Recovered { ended, dead: vec![key.to_wire()], ..Recovered::default() },
        Processes::MayRemain => Recovered { ended, may_have_unknown_processes: true, ..Recovered::default() },
    })
}

fn adopt_running(record: &Path, intent: &Intent, live_job: LiveJob, deadline: BootTime) -> io::Result<Recovered> {
    crate::failpoint!("recover::before-adopt");
    let key = intent.key();
    let progress = Progress::read(&live_job.output.progress)?;
    let (index, last) = spool::recover(record, progress.last_sequence)?;
    tracing::info!(parent: &key.span(), pid = live_job.pid, last, "adopted a running attempt");

    // The gateway records a gap for the entries that a damaged spool has lost.
    let log = Log::recovered(index, progress.last_sequence, 0);
    let attempt = Attempt::adopted(key, log, live_job.pid, intent.request);
    let alive = vec![LiveAttempt { attempt, live_job, deadline, intent: intent.clone() }];
    let slots = intent.slot().map(str::to_owned).into_iter().collect();
    Ok(Recovered { alive, adopted: vec![key.to_wire()], slots, ..Recovered::default() })
}

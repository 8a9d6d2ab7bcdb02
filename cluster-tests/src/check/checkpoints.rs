//! S20: an attempt resumes from the newest recorded checkpoint, whole, and only the current attempt can record one.
//!
//! ```text
//! attempt 1   saves step 8        ok
//! attempt 2   resumes from step 7 of attempt 1     <- step 8 is lost
//! ```
//!
//! The same two lines in the other order break the rule, too: the cluster has then accepted a save of an attempt that
//! had ended. A [`Version`] counts as recorded if its save was acknowledged, a user has read it, or an attempt has
//! resumed from it.
//!
//! An unconfirmed checkpoint never counts as recorded.

use std::collections::{BTreeMap, BTreeSet};

use super::Judge;
use crate::history::{Content, Evidence, Note, RecordIndex, Training, Version};

/// What the history has shown of one job so far.
#[derive(Default)]
struct Job {
    written: BTreeSet<Version>,
    /// The first record that shows each version as recorded.
    recorded: BTreeMap<Version, RecordIndex>,
    resumes: Vec<Resume>,
    unconfirmed: BTreeSet<Version>,
}

struct Resume {
    at: RecordIndex,
    attempt: u32,
    from: Option<Version>,
}

pub(super) fn check(evidence: &Evidence, judge: &mut Judge<'_>) {
    let mut jobs: BTreeMap<&str, Job> = BTreeMap::new();
    let mut rejected = 0;

    // Replay the notes in order. A checkpoint that is saved, restored or read must have been written earlier.
    for (at, note) in evidence.notes() {
        let Note::Training(step) = note else { continue };
        let job = jobs.entry(&evidence.record(at).key).or_default();
        match step {
            Training::Written(version) => {
                job.written.insert(*version);
            }
            Training::Unconfirmed(version) => {
                job.unconfirmed.insert(*version);
            }
            Training::Saved(version) if job.unconfirmed.contains(version) => {}
            Training::Saved(version) => job.record(judge, at, *version),
            Training::Rejected(_) => rejected += 1,
            Training::Resumed { found: Content::Damaged(how), .. }
            | Training::Read { found: Content::Damaged(how), .. } => {
                judge.judged(1);
                judge.invalid(format!("{}: the checkpoint is damaged: {how}", judge.line(at)));
            }
            Training::Resumed { attempt, found } => {
                job.resume(judge, Resume { at, attempt: *attempt, from: found.version() });
            }
            Training::Read { asked_ns, found } => job.read(judge, at, *asked_ns, found.version()),
        }
    }

    // Resumes are checked last, because a checkpoint that an attempt has missed may be recorded after the resume.
    for job in jobs.values() {
        job.check_resumes(judge);
    }

    let recorded: usize = jobs.values().map(|job| job.recorded.len()).sum();
    let resumed = jobs.values().flat_map(|job| &job.resumes).filter(|resume| resume.from.is_some()).count();
    judge.remark(format!("{recorded} recorded, {resumed} resumed, {rejected} late saves rejected"));
}

impl Job {
    fn record(&mut self, judge: &mut Judge<'_>, at: RecordIndex, version: Version) {
        judge.judged(1);
        if !self.written.contains(&version) {
            judge.invalid(format!("{}: the job has never written {}", judge.line(at), describe(Some(version))));
        }
        if self.unconfirmed.contains(&version) {
            judge.invalid(format!("{}: {} is unconfirmed, but is used", judge.line(at), describe(Some(version))));
        }
        self.recorded.entry(version).or_insert(at);
    }

    fn resume(&mut self, judge: &mut Judge<'_>, resume: Resume) {
        if let Some(version) = resume.from {
            self.record(judge, resume.at, version);
        }
        self.resumes.push(resume);
    }

    /// A read must not return an older checkpoint than the newest one that was recorded when the read began.
    fn read(&mut self, judge: &mut Judge<'_>, at: RecordIndex, asked_ns: u64, found: Option<Version>) {
        let newest =
            self.recorded.iter().rfind(|(_, recorded_at)| judge.evidence.record(**recorded_at).t_ns < asked_ns);
        if let Some((&newest, &recorded_at)) = newest
            && found < Some(newest)
        {
            let lines = judge.lines(recorded_at, at);
            judge.invalid(format!("{lines}: a user reads {} after {}", describe(found), describe(Some(newest))));
        }

        if let Some(version) = found {
            self.record(judge, at, version);
        }
    }

    fn check_resumes(&self, judge: &mut Judge<'_>) {
        for &Resume { at, attempt, from } in &self.resumes {
            let newest = self.recorded.iter().rfind(|(version, _)| version.attempt < attempt);
            let Some((&missed, &recorded_at)) = newest.filter(|(version, _)| from < Some(**version)) else { continue };

            let lines = judge.lines(at, recorded_at);
            let resumed = format!("attempt {attempt} resumes from {}", describe(from));
            let when = if recorded_at < at { "was recorded before" } else { "is recorded afterwards" };
            judge.invalid(format!("{lines}: {resumed}, but {} {when}", describe(Some(missed))));
        }
    }
}

fn describe(version: Option<Version>) -> String {
    match version {
        Some(Version { attempt, step }) => format!("step {step} of attempt {attempt}"),
        None => "no checkpoint".to_owned(),
    }
}

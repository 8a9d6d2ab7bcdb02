//! The ended attempts that the agent has not confirmed yet. Each has a [`Note`] on disk and, if the agent is gone, a
//! final report.

use std::{
    io,
    path::{Path, PathBuf},
    thread::{self, JoinHandle},
    time::Duration,
};

use super::{
    complain,
    final_report::{AttemptOutcome, FinalReport, Note},
    job::KeptOutput,
};
use crate::host::{cgroup::Cgroup, clock::Boot, disk, reserve::Reserve};

/// How long an agent usually needs at most to confirm the end of a job. After this, the note is made durable.
const NOTE_SYNC_DELAY: Duration = Duration::from_secs(1);
/// The pause before the next try if the disk refuses a final report. The watchdog tries until the lease has expired,
/// and for at least [`DISK_RETRY_TIMEOUT`].
const DISK_RETRY_DELAY: Duration = Duration::from_secs(1);
const DISK_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The working directory of this process. The watchdog shares it with the guardian.
const HERE: &str = ".";
/// The agent's data directory, relative to the working directory.
const DATA_DIR: &str = "../..";
/// The records of all attempts, relative to the working directory.
const ATTEMPTS: &str = "../../attempts";

/// An attempt that has ended, with its resources.
pub struct EndedAttempt {
    /// The full name of the attempt.
    pub attempt: String,
    pub outcome: AttemptOutcome,
    /// Its output, if that must be kept because an agent has it or has to get it.
    pub output: Option<KeptOutput>,
    /// Its control groups, which are empty.
    pub groups: Vec<Cgroup>,
    /// Until when the job might have run.
    pub until: Boot,
}

/// The ended attempts that the agent has not confirmed yet.
#[derive(Default)]
pub struct UnconfirmedEnds {
    ends: Vec<UnconfirmedEnd>,
    /// Notes whose files can be overwritten.
    free: Vec<Note>,
    notes: usize,
    /// The threads that write final reports. The next job may already run, and its lease must not wait for a disk.
    writers: Vec<JoinHandle<()>>,
}

struct UnconfirmedEnd {
    attempt: EndedAttempt,
    note: Note,
    /// When the note is to be made durable; `None` if it is.
    sync_at: Option<Boot>,
}

impl UnconfirmedEnds {
    /// Adds an ended attempt and writes its note.
    ///
    /// # Errors
    /// The note was not written. If agent and watchdog are both killed now, the end of the attempt is lost.
    pub fn add(&mut self, end: EndedAttempt, now: Boot) -> io::Result<()> {
        let mut note = self.free.pop().unwrap_or_else(|| {
            self.notes += 1;
            Note::numbered(self.notes)
        });
        let noted = note.write(Path::new(HERE), &end.attempt, &end.outcome);
        self.ends.push(UnconfirmedEnd { attempt: end, note, sync_at: Some(now.plus(NOTE_SYNC_DELAY)) });
        noted
    }

    /// Forgets an attempt, because the agent has its result on disk.
    pub fn forget(&mut self, attempt: &str) {
        if let Some(at) = self.ends.iter().position(|end| end.attempt.attempt == attempt) {
            self.free.push(self.ends.swap_remove(at).note);
        }
    }

    /// Whether the agent has confirmed all ends.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// When [`UnconfirmedEnds::sync`] must be called next.
    #[must_use]
    pub fn next(&self) -> Option<Boot> {
        self.ends.iter().filter_map(|end| end.sync_at).min()
    }

    /// Makes notes durable if the agent takes longer than usual. Call this only while no job runs.
    pub fn sync(&mut self, now: Boot) {
        for end in self.ends.iter_mut().filter(|end| end.sync_at.is_some_and(|at| now >= at)) {
            end.sync_at = None;
            if let Err(error) = end.note.sync(Path::new(HERE)) {
                complain(format_args!("cannot make a preliminary report durable: {error}"));
            }
        }
    }

    /// Writes the final reports in the background, because the agent is gone. The notes stay.
    pub fn leave(&mut self) {
        if self.ends.is_empty() {
            return;
        }
        crate::failpoint!("watchdog::before-leave");
        let ends: Vec<EndedAttempt> = self.ends.drain(..).map(|end| end.attempt).collect();
        match thread::Builder::new().spawn(move || ends.iter().for_each(EndedAttempt::leave)) {
            Ok(writer) => self.writers.push(writer),
            Err(error) => complain(format_args!("cannot write final reports: {error}")),
        }
    }

    /// Whether all final reports are written.
    #[must_use]
    pub fn are_left(&self) -> bool {
        self.writers.iter().all(JoinHandle::is_finished)
    }

    /// Waits until all final reports are written.
    pub fn finish(self) {
        for writer in self.writers {
            // A panic has been reported.
            let _ = writer.join();
        }
    }
}

impl EndedAttempt {
    /// Writes the final report, then removes the control groups, because the report says that they were empty. Gives up
    /// if the data directory is gone, or if the disk refuses the report for so long that nobody needs it any more.
    fn leave(&self) {
        let patience = self.until.max(Boot::now().plus(DISK_RETRY_TIMEOUT));
        let reserve = Reserve::of(Path::new(DATA_DIR));
        // The fence is not part of the name.
        let record: PathBuf = Path::new(ATTEMPTS).join(self.attempt.rsplit_once('-').map_or("", |(name, _)| name));
        let values_checked = self.output.as_ref().is_some_and(KeptOutput::check_values);
        while let Err(error) = reserve.retry_when_full(|| {
            disk::make_dir(&record, 0o700)?;
            FinalReport::leave(&record, &self.outcome, self.output.as_ref().map(|kept| &*kept.output), values_checked)?;
            disk::sync_dir(Path::new(ATTEMPTS))
        }) {
            if error.kind() == io::ErrorKind::NotFound || Boot::now() >= patience {
                complain(format_args!("cannot write the final report, so the job's result is lost: {error}"));
                break;
            }
            thread::sleep(DISK_RETRY_DELAY);
        }
        self.groups.iter().for_each(Cgroup::remove);
    }
}

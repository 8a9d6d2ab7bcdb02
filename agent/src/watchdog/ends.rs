//! The ended attempts whose results the agent has not confirmed as stored yet. Each has a [`PreliminaryReport`] on disk
//! and, if the agent is gone, a [`FinalReport`].

use std::{
    io,
    path::{Path, PathBuf},
    thread::{self, JoinHandle},
    time::Duration,
};

use super::{
    final_report::{AttemptOutcome, FinalReport, PreliminaryReport},
    job::KeptOutput,
    log_error,
};
use crate::host::{cgroup::Cgroup, clock::BootTime, disk, reserve::DiskReserve};

/// How long to wait for the agent to confirm a job's end before the preliminary report is synced.
const REPORT_SYNC_DELAY: Duration = Duration::from_secs(1);
/// The delay before a failed write of a final report is retried. The watchdog retries until the lease has expired, and
/// for at least [`DISK_RETRY_TIMEOUT`].
const DISK_RETRY_DELAY: Duration = Duration::from_secs(1);
const DISK_RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The working directory of this process. The watchdog shares it with the guardian.
const WATCHDOG_DIR: &str = ".";
/// The agent's data directory, relative to the working directory.
const DATA_DIR: &str = "../..";
/// The parent of all record directories, relative to the working directory.
const ATTEMPTS_DIR: &str = "../../attempts";

/// An attempt that has ended, with its resources.
pub struct EndedAttempt {
    /// The full name of the attempt.
    pub attempt: String,
    pub outcome: AttemptOutcome,
    /// The job's output, if it was passed to an agent. It is kept in case that agent dies before storing it.
    pub output: Option<KeptOutput>,
    /// The job's cgroups, which are empty.
    pub groups: Vec<Cgroup>,
    /// The deadline of the job's lease.
    pub lease_deadline: BootTime,
}

/// The ended attempts that the agent has not confirmed yet.
#[derive(Default)]
pub struct UnconfirmedEnds {
    ends: Vec<UnconfirmedEnd>,
    /// Preliminary reports that the agent has confirmed. Their files are reused.
    free_reports: Vec<PreliminaryReport>,
    report_count: usize,
    /// The threads that write final reports. The main thread must not block on the disk, because it may already be
    /// enforcing the lease of the next job.
    writers: Vec<JoinHandle<()>>,
}

struct UnconfirmedEnd {
    attempt: EndedAttempt,
    report: PreliminaryReport,
    /// When to sync the preliminary report; `None` once it is synced.
    sync_at: Option<BootTime>,
}

impl UnconfirmedEnds {
    /// Adds an ended attempt and writes its preliminary report.
    ///
    /// # Errors
    /// The report was not written. If agent and watchdog are both killed now, the attempt's outcome is lost.
    pub fn add(&mut self, end: EndedAttempt, now: BootTime) -> io::Result<()> {
        let mut report = self.free_reports.pop().unwrap_or_else(|| {
            self.report_count += 1;
            PreliminaryReport::numbered(self.report_count)
        });

        let written = report.write(Path::new(WATCHDOG_DIR), &end.attempt, &end.outcome);
        self.ends.push(UnconfirmedEnd { attempt: end, report, sync_at: Some(now.plus(REPORT_SYNC_DELAY)) });
        written
    }

    /// Forgets an attempt, because the agent has its result on disk.
    pub fn forget(&mut self, attempt: &str) {
        if let Some(at) = self.ends.iter().position(|end| end.attempt.attempt == attempt) {
            self.free_reports.push(self.ends.swap_remove(at).report);
        }
    }

    /// Whether the agent has confirmed all ends.
    pub fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// When [`UnconfirmedEnds::sync`] must be called next.
    pub fn next_sync(&self) -> Option<BootTime> {
        self.ends.iter().filter_map(|end| end.sync_at).min()
    }

    /// Syncs the preliminary reports that the agent has not confirmed in time. This blocks, so no job may be running.
    pub fn sync(&mut self, now: BootTime) {
        for end in self.ends.iter_mut().filter(|end| end.sync_at.is_some_and(|at| now >= at)) {
            end.sync_at = None;
            if let Err(error) = end.report.sync(Path::new(WATCHDOG_DIR)) {
                log_error(format_args!("cannot make a preliminary report durable: {error}"));
            }
        }
    }

    /// Writes the final reports in the background, because the agent is gone. The preliminary reports are kept.
    pub fn write_final_reports(&mut self) {
        if self.ends.is_empty() {
            return;
        }

        crate::failpoint!("watchdog::before-leave");
        let ends: Vec<EndedAttempt> = self.ends.drain(..).map(|end| end.attempt).collect();
        match thread::Builder::new().spawn(move || ends.iter().for_each(EndedAttempt::write_final_report)) {
            Ok(writer) => self.writers.push(writer),
            Err(error) => log_error(format_args!("cannot write final reports: {error}")),
        }
    }

    /// Whether all final reports are written.
    pub fn are_reports_written(&self) -> bool {
        self.writers.iter().all(JoinHandle::is_finished)
    }

    /// Waits until all final reports are written.
    pub fn finish(self) {
        for writer in self.writers {
            // The panic hook has already reported a panic of the thread.
            let _ = writer.join();
        }
    }
}

impl EndedAttempt {
    /// Writes the final report, then removes the cgroups: with the report on disk, they are no longer needed to show
    /// that no process is left. Gives up if the data directory is gone, or if writing keeps failing until both the
    /// lease and the retry timeout have expired.
    fn write_final_report(&self) {
        let retry_deadline = self.lease_deadline.max(BootTime::now().plus(DISK_RETRY_TIMEOUT));
        let reserve = DiskReserve::of(Path::new(DATA_DIR));
        // The record directory is named like the attempt, without the fence at the end.
        let dir_name = self.attempt.rsplit_once('-').map_or("", |(name, _fence)| name);
        let record: PathBuf = Path::new(ATTEMPTS_DIR).join(dir_name);

        let values_checked = self.output.as_ref().is_some_and(KeptOutput::check_values);
        let output = self.output.as_ref().map(|kept| &*kept.output);
        let write_report = || {
            disk::create_dir(&record, 0o700)?;
            FinalReport::write(&record, &self.outcome, output, values_checked)?;
            disk::sync_dir(Path::new(ATTEMPTS_DIR))
        };

        while let Err(error) = reserve.retry_when_full(write_report) {
            if error.kind() == io::ErrorKind::NotFound || BootTime::now() >= retry_deadline {
                log_error(format_args!("cannot write the final report, so the job's result is lost: {error}"));
                break;
            }
            thread::sleep(DISK_RETRY_DELAY);
        }

        self.groups.iter().for_each(Cgroup::remove);
    }
}

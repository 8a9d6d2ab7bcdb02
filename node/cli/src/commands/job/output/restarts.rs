//! Tells a user who follows a job that it starts again, for example after a drain.

use std::collections::BTreeMap;

use hodei_proto::v1::{AttemptLogEnd, Job, JobState, Reason};

use crate::{commands::job::status::show::reason_text, output};

/// Reports at the end of an attempt's log that another attempt follows. `prefix` names the job if there are several.
pub fn report_log_end(prefix: &str, end: &AttemptLogEnd) {
    if let Some(attempt) = end.attempt.as_ref().filter(|_| end.restarts) {
        output::note(format_args!("hodei: {prefix}{}", requeue_text(attempt.attempt, end.reason.as_ref())));
    }
}

fn requeue_text(attempt: u32, reason: Option<&Reason>) -> String {
    let reason = reason.map_or_default(reason_text);
    format!("attempt {attempt} has ended: {}; the job starts again", output::printable(&reason))
}

/// Finds restarts in successive views of jobs, for commands that read no log.
#[derive(Default)]
pub struct Restarts {
    by_job: BTreeMap<String, Progress>,
}

struct Progress {
    ended_attempts: usize,
    awaits_start: bool,
}

impl Restarts {
    /// Ignores the restarts that these views already show.
    pub fn after(jobs: &[Job]) -> Self {
        let mut restarts = Self::default();
        for job in jobs {
            restarts.notes(job);
        }
        restarts
    }

    /// The notes on what has happened since the previous view of this job.
    pub fn notes(&mut self, job: &Job) -> Vec<String> {
        let ended_attempts = job.attempts.iter().filter(|attempt| attempt.reason.is_some()).count();
        let known = self.by_job.entry(job.id.clone()).or_insert(Progress { ended_attempts, awaits_start: false });

        // A task may be a gang member, which is also pending while the rest of its last round runs.
        if job.task.is_some() && job.state() == JobState::Pending {
            return Vec::new();
        }

        let mut notes = Vec::new();
        for attempt in job.attempts.iter().take(ended_attempts).skip(known.ended_attempts) {
            let has_successor = attempt.number < job.attempt || job.state() == JobState::Pending;
            if has_successor && attempt.started_at_ms > 0 {
                notes.push(requeue_text(attempt.number, attempt.reason.as_ref()));
                known.awaits_start = true;
            }
        }
        known.ended_attempts = known.ended_attempts.max(ended_attempts);

        if known.awaits_start && job.state() == JobState::Running {
            notes.push(format!("attempt {} has started", job.attempt));
            known.awaits_start = false;
        }
        notes
    }
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::Attempt;

    use super::*;

    fn job(state: JobState, attempt: u32) -> Job {
        let attempts = (1..=attempt).map(|number| {
            let has_ended = number < attempt || state != JobState::Running;
            let reason = has_ended.then(|| Reason { kind: "worker_lost".to_owned(), ..Reason::default() });
            Attempt { number, started_at_ms: 1, reason, ..Attempt::default() }
        });
        Job { state: state.into(), attempt, attempts: attempts.collect(), ..Job::default() }
    }

    #[test]
    fn each_new_restart_is_reported_once() {
        let mut restarts = Restarts::default();
        assert!(restarts.notes(&job(JobState::Running, 2)).is_empty());
        assert!(restarts.notes(&job(JobState::Pending, 2))[0].starts_with("attempt 2 has ended: "));
        assert!(restarts.notes(&job(JobState::Pending, 2)).is_empty());
        assert_eq!(restarts.notes(&job(JobState::Running, 3)), ["attempt 3 has started"]);
        assert_eq!(restarts.notes(&job(JobState::Running, 4)).len(), 2);
        assert!(restarts.notes(&job(JobState::Failed, 4)).is_empty());
    }
}

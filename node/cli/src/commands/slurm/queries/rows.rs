//! Translates Hodei's jobs to the rows of Slurm's table.

use std::{
    collections::{BTreeMap, HashMap},
    path::Path,
};

use hodei_proto::v1::{Attempt, Job, JobSpec, JobState, Reason, Task, Worker};
use hodei_slurm::{
    batch::{self, Batch, REQUEUE_CODE},
    node::DEFAULT_PARTITION,
    numbers::{of_job, of_task},
    row::{Array, Row, State},
};
use jiff::Timestamp;
use nix::{
    sys::signal::Signal,
    unistd::{Uid, User},
};

use super::nodes::{address, short_name};
use crate::{commands::job::submission::here::unix_user, output::printable};

/// The cancel reason that `scancel` records. The caller's uid is appended.
pub const CANCEL_REASON: &str = "scancel by uid ";
const NULL: &str = "(null)";
const STOP_SIGNALS: [i32; 2] = [Signal::SIGTERM as i32, Signal::SIGKILL as i32];

/// Converts jobs to rows, as one caller sees them.
pub struct Translator {
    /// The id of the caller's identity.
    caller: String,
    /// The values of `--user` that mean the caller: the Unix name and uid, and the identity's name and id.
    caller_aliases: [String; 4],
    now_ms: i64,
    uids: HashMap<String, Option<u32>>,
    pub workers: HashMap<String, Worker>,
    /// The time limits of tasks with a job in seconds, by job id. After an update, they may differ from their array's.
    pub task_limits: HashMap<String, u64>,
    /// The uids of the jobs that have cancelled themselves, by job id.
    pub self_cancelled: HashMap<String, u32>,
}

/// The execution state that jobs and array tasks have in common.
struct Progress<'a> {
    /// The id of the job that runs the script.
    job_id: &'a str,
    state: JobState,
    reason: Option<&'a Reason>,
    attempts: u32,
    last_attempt: Option<&'a Attempt>,
    worker: &'a str,
    started_at_ms: i64,
    finished_at_ms: i64,
    is_cancelled: bool,
    is_held: bool,
}

impl<'a> From<&'a Job> for Progress<'a> {
    fn from(job: &'a Job) -> Self {
        Self {
            job_id: &job.id,
            state: job.state(),
            reason: job.reason.as_ref(),
            attempts: job.attempt,
            last_attempt: job.attempts.last(),
            worker: &job.worker_id,
            started_at_ms: job.started_at_ms,
            finished_at_ms: job.finished_at_ms,
            is_cancelled: job.cancel_requested,
            is_held: job.hold.is_some(),
        }
    }
}

impl<'a> Progress<'a> {
    fn of_task(task: &'a Task, array: &'a Job) -> Self {
        // A task that never started, or whose job was removed, has no end time. Use that of the array.
        let end_of_array = array.cancel.as_ref().map_or(array.finished_at_ms, |cancel| cancel.at_ms);
        let is_cancelled = task.state() == JobState::Cancelled;
        Self {
            job_id: &task.job_id,
            state: task.state(),
            reason: task.reason.as_ref().or(array.reason.as_ref().filter(|_| is_cancelled)),
            attempts: task.attempt,
            last_attempt: task.last_attempt.as_ref(),
            worker: &task.worker_id,
            started_at_ms: task.started_at_ms,
            finished_at_ms: if task.finished_at_ms > 0 { task.finished_at_ms } else { end_of_array },
            is_cancelled: task.cancel_requested || array.cancel_requested,
            is_held: task.held || array.hold.is_some(),
        }
    }
}

pub fn is_gang(job: &Job) -> bool {
    job.spec.as_ref().is_some_and(|spec| spec.machines > 1)
}

/// The numbers of an array's first and last task. `None` if the job is not an array, or its spec is private.
pub fn task_numbers(job: &Job) -> Option<(u32, u32)> {
    let array = job.spec.as_ref()?.array.as_ref()?;
    let ends = array.ids.first().zip(array.ids.last());
    Some(ends.map_or((1, array.count.max(1)), |(first, last)| {
        (first.first, last.first + last.count.saturating_sub(1) * last.step)
    }))
}

fn seconds(ms: i64) -> Option<i64> {
    (ms > 0).then_some(ms / 1_000)
}

impl Translator {
    pub fn new(caller: String, caller_name: String) -> Self {
        let caller_aliases = [unix_user(), Uid::current().to_string(), caller_name, caller.clone()];
        Self {
            caller,
            caller_aliases,
            now_ms: Timestamp::now().as_millisecond(),
            uids: HashMap::new(),
            workers: HashMap::new(),
            task_limits: HashMap::new(),
            self_cancelled: HashMap::new(),
        }
    }

    /// The fields that all rows of a job share.
    pub fn common(&mut self, job: &Job) -> Row {
        let empty_spec = JobSpec::default();
        let spec = job.spec.as_ref().unwrap_or(&empty_spec);
        let resources = spec.resources.clone().unwrap_or_default();
        let owner = job.submitted_by.clone().unwrap_or_default();
        let submitter = spec.labels.get("slurm.user");
        let name = spec.labels.get("slurm.name").unwrap_or(&job.name);
        let nodes = u64::from(spec.machines.max(1));
        let cpus = resources.cpu_millis.div_ceil(1_000).max(1) * nodes;
        let tasks = spec.labels.get("slurm.tasks").and_then(|tasks| tasks.parse().ok()).unwrap_or(1).max(1);
        let partition = if job.redacted { NULL } else { DEFAULT_PARTITION };

        let owner_name = first_non_empty(&[&owner.name, &owner.id]);
        let user = printable(submitter.map_or(owner_name, String::as_str));
        let uid = submitter.and_then(|user| self.uid(user));
        let is_mine = owner.id == self.caller;

        // `--user` matches a job by these aliases. The job's Unix name comes from a label, so another user's job may
        // carry the caller's name, by chance or by forgery. Remove the caller's names from such a job, or
        // `scancel --user=ME` would select it too.
        let mut user_aliases = vec![user.clone(), owner_name.to_owned()];
        user_aliases.extend(uid.map(|uid| uid.to_string()));
        if !is_mine {
            user_aliases.retain(|alias| !self.caller_aliases.contains(alias));
        }

        Row {
            number: of_job(&job.id).into(),
            name: printable(first_non_empty(&[name, NULL])),
            user,
            uid,
            user_aliases,
            is_mine,
            account: first_non_empty(&[&spec.team, &spec.charged_team]).to_owned(),
            partition: first_non_empty(&[&spec.queue, partition]).to_owned(),
            priority: spec.priority.into(),
            submitted_at: job.submitted_at_ms / 1_000,
            limit_seconds: limit_seconds(job),
            nodes,
            cpus,
            tasks,
            cpus_per_task: (cpus / tasks).max(1),
            memory_mb: resources.memory_mb,
            gpus: resources.gpu.into(),
            storage_mb: resources.storage_mb,
            work_dir: printable(&spec.working_directory),
            dependency: if job.open_needs > 0 { dependency(spec) } else { String::new() },
            ..Row::default()
        }
    }

    fn uid(&mut self, user: &str) -> Option<u32> {
        let look_up = || User::from_name(user).ok().flatten().map(|user| user.uid.as_raw());
        *self.uids.entry(user.to_owned()).or_insert_with(look_up)
    }

    /// The rows of a job. `tasks` are those of an array, or the members of a gang.
    pub fn rows(&self, common: Row, job: &Job, tasks: &[Task]) -> Vec<Row> {
        let mut rows = match &job.array {
            None => vec![self.row(common, job, &job.into())],
            Some(_) if is_gang(job) => vec![self.gang(common, job, tasks)],
            Some(_) => self.array(&common, job, tasks),
        };

        // Only a batch job has a script and output files.
        if let Some(spec) = &job.spec
            && let Some(batch) = spec.env.get(batch::VARIABLE).and_then(|text| Batch::decode(text).ok())
        {
            for row in &mut rows {
                add_files(row, spec, &batch);
            }
        }
        rows
    }

    fn gang(&self, common: Row, job: &Job, members: &[Task]) -> Row {
        let mut progress = Progress::from(job);
        if let Some(first) = members.first() {
            progress.job_id = &first.job_id;
            progress.attempts = first.attempt;
            progress.last_attempt = first.last_attempt.as_ref();
        }

        let mut row = self.row(common, job, &progress);
        if row.state != State::Pending {
            row.hosts = members.iter().filter_map(|member| self.workers.get(&member.worker_id)).map(address).collect();
            self.add_exclusive_resources(&mut row, job, members.iter().map(|member| member.worker_id.as_str()));
        }
        for usage in members.iter().skip(1).filter_map(|member| member.last_attempt.as_ref()?.usage) {
            row.other_nodes_cpu_ms += usage.cpu_ms;
            row.other_nodes_memory_kib += usage.peak_memory_kib;
        }
        row
    }

    /// Shows an exclusive job with all cores and GPUs of its workers, instead of those that it requested.
    fn add_exclusive_resources<'a>(&self, row: &mut Row, job: &Job, workers: impl Iterator<Item = &'a str>) {
        let is_exclusive = job.spec.as_ref().is_some_and(|spec| spec.exclusive);
        let sizes: Vec<_> = workers.filter(|_| is_exclusive).filter_map(|id| self.workers.get(id)?.capacity).collect();
        if let Some(first) = sizes.first() {
            row.cpus = sizes.iter().map(|size| size.cpu_millis / 1_000).sum();
            row.gpus = first.gpu.into();
        }
    }

    /// The rows of an array: one for each task that has started, followed by those for the other tasks.
    fn array(&self, common: &Row, job: &Job, tasks: &[Task]) -> Vec<Row> {
        let number = of_job(&job.id);
        let last = task_numbers(job).map(|(_, last)| last).or(tasks.last().map(|task| task.number)).unwrap_or(0);
        let has_started =
            |task: &&Task| task.attempt > 0 || !matches!(task.state(), JobState::Pending | JobState::Cancelled);
        let limit_of = |task: &Task| self.task_limits.get(&task.job_id).copied().unwrap_or(common.limit_seconds);
        let task_row = |task: &Task| Row {
            number: of_task(number, task.number, last),
            array: Some(Array::task(number.into(), task.number)),
            limit_seconds: limit_of(task),
            ..self.row(common.clone(), job, &Progress::of_task(task, job))
        };
        let mut rows: Vec<_> = tasks.iter().filter(has_started).map(task_row).collect();

        // As in Slurm, tasks that never started are collapsed into one row, unless a user has changed some of them.
        let mut groups: BTreeMap<_, Vec<&Task>> = BTreeMap::new();
        for task in tasks.iter().filter(|task| !has_started(task)) {
            groups.entry((task.state() == JobState::Pending, task.held, limit_of(task))).or_default().push(task);
        }
        for group in groups.into_values() {
            match group[..] {
                [] => {}
                [only] if only.state() == JobState::Cancelled => rows.push(task_row(only)),
                [first, ..] => {
                    let array = Array {
                        number: number.into(),
                        tasks: group.iter().map(|task| task.number).collect(),
                        is_range: true,
                        max_parallel: max_parallel(job),
                    };
                    rows.push(Row { number: number.into(), array: Some(array), ..task_row(first) });
                }
            }
        }
        rows
    }

    /// Completes `row`, which has the job's common fields, with the state, times and hosts from `progress`.
    fn row(&self, mut row: Row, job: &Job, progress: &Progress) -> Row {
        row.cancelled_by =
            self.self_cancelled.get(progress.job_id).copied().filter(|_| progress.state == JobState::Failed);
        let (state, reason) = if row.cancelled_by.is_some() { (State::Cancelled, "") } else { state(progress) };
        row.state = state;
        if state == State::Pending {
            let start_ms = job.spec.as_ref().map_or(0, |spec| spec.start_at_ms).max(job.not_before_ms);
            row.started_at = seconds(start_ms).filter(|_| start_ms > self.now_ms);
            row.reason = pending_reason(job, progress.is_held, row.started_at.is_some()).to_owned();
            row.restarts = progress.attempts;
            return row;
        }

        reason.clone_into(&mut row.reason);
        row.restarts = progress.attempts.saturating_sub(1);
        let attempt_start = |attempt: &Attempt| seconds(attempt.started_at_ms).or(seconds(attempt.assigned_at_ms));
        row.started_at = progress.last_attempt.and_then(attempt_start).or(seconds(progress.started_at_ms));
        row.hosts = self.workers.get(progress.worker).map(short_name).into_iter().collect();
        self.add_exclusive_resources(&mut row, job, [progress.worker].into_iter());

        if state.has_ended() {
            add_result(&mut row, progress);
        }
        row
    }
}

/// Adds the end time, the resource usage and the exit status of an ended job.
fn add_result(row: &mut Row, progress: &Progress) {
    row.ended_at = seconds(progress.finished_at_ms);

    let usage = progress.last_attempt.and_then(|attempt| attempt.usage);
    row.cpu_ms = usage.map(|usage| usage.cpu_ms);
    row.peak_memory_kib = usage.map(|usage| usage.peak_memory_kib);

    let reason = progress.reason.cloned().unwrap_or_default();
    // The wrapper of a batch script exits with 128+n if the script was killed by signal n.
    let is_stopped = matches!(row.state, State::Cancelled | State::Timeout);
    let script_signal =
        reason.exit_code.map(|code| code - 128).filter(|signal| is_stopped && STOP_SIGNALS.contains(signal));
    row.signal = reason.signal.or(script_signal).unwrap_or(0);

    // Scripts read the exit status 0:0 as success, so a failure without an exit code gets 1.
    let is_failure = row.state != State::Completed && !is_stopped;
    row.exit_code = if row.signal != 0 { 0 } else { reason.exit_code.unwrap_or(is_failure.into()) };
    if let Some(uid) = reason.message.strip_prefix(CANCEL_REASON) {
        row.cancelled_by = uid.parse().ok();
    }
}

fn first_non_empty<'a>(texts: &[&'a str]) -> &'a str {
    texts.iter().copied().find(|text| !text.is_empty()).unwrap_or_default()
}

fn max_parallel(job: &Job) -> u32 {
    job.spec.as_ref().and_then(|spec| spec.array.as_ref()).map_or(0, |array| array.max_parallel)
}

/// The job's time limit as Slurm shows it. For old agents, `sbatch` may add a few seconds to the timeout of a job that
/// can requeue itself. Rounding down to whole minutes restores the limit that the user gave.
pub fn limit_seconds(job: &Job) -> u64 {
    let Some(spec) = job.spec.as_ref().filter(|spec| spec.timeout_ms > 0) else {
        return job.default_timeout_ms.div_ceil(1_000);
    };

    let seconds = spec.timeout_ms.div_ceil(1_000);
    let requeues = spec.retry.as_ref().is_some_and(|retry| retry.exit_codes == [REQUEUE_CODE]);
    if requeues && seconds > 60 { seconds - seconds % 60 } else { seconds }
}

fn dependency(spec: &JobSpec) -> String {
    let kind = match spec.run_if.as_str() {
        "failure" => "afternotok",
        "always" => "afterany",
        _ => "afterok",
    };
    spec.depends_on.iter().map(|id| format!("{kind}:{}", of_job(id))).collect::<Vec<_>>().join(",")
}

/// Maps a job's state to Slurm's state and reason. For pending jobs, see [`pending_reason`].
fn state(progress: &Progress) -> (State, &'static str) {
    let (kind, cause, deadline) =
        progress.reason.map_or(("", "", ""), |reason| (&reason.kind, &reason.cause, &reason.deadline));
    match (progress.state, kind) {
        (JobState::Pending | JobState::Unspecified, _) => (State::Pending, ""),
        (JobState::Scheduled | JobState::Running, _) if progress.is_cancelled => (State::Completing, ""),
        (JobState::Scheduled | JobState::Running, _) => (State::Running, ""),
        (_, "skipped") => (State::Cancelled, "DependencyNeverSatisfied"),
        (JobState::Succeeded, _) => (State::Completed, ""),
        (JobState::Cancelled, _) => (State::Cancelled, ""),
        _ if deadline == "start" => (State::Deadline, "DeadLine"),
        (JobState::Timeout, _) => (State::Timeout, "TimeLimit"),
        _ if kind == "out_of_memory" || cause == "out_of_memory" => (State::OutOfMemory, "OutOfMemory"),
        _ if cause == "preempted" => (State::Preempted, ""),
        (_, "worker_lost" | "not_provisioned" | "taken_back") => (State::NodeFail, "NodeDown"),
        (_, "signaled" | "could_not_start" | "secret_unavailable") => (State::Failed, "JobLaunchFailure"),
        _ => (State::Failed, "NonZeroExitCode"),
    }
}

fn pending_reason(job: &Job, is_held: bool, is_early: bool) -> &'static str {
    let running = job.array.map_or(0, |array| array.running);
    match max_parallel(job) {
        _ if is_held => "JobHeldUser",
        _ if job.open_needs > 0 => "Dependency",
        _ if is_early => "BeginTime",
        limit if limit > 0 && running >= limit => "JobArrayTaskLimit",
        _ => "Resources",
    }
}

/// Adds the paths of the script and of its stdin, stdout and stderr.
fn add_files(row: &mut Row, spec: &JobSpec, batch: &Batch) {
    let absolute = |base: &str, path: &str| printable(&Path::new(base).join(path).to_string_lossy());
    let file = |pattern: &String| absolute(&spec.working_directory, &row.file_name(pattern));
    let stdout = file(&batch.output);
    let stderr = batch.error.as_ref().map_or_else(|| stdout.clone(), file);
    row.stdin = batch.input.as_ref().map_or_default(file);
    row.stdout = stdout;
    row.stderr = stderr;
    row.command = absolute(spec.env.get("SLURM_SUBMIT_DIR").map_or("", String::as_str), &batch.source);
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::{self, ArrayStatus};
    use hodei_slurm::filter::Filter;

    use super::*;

    const ID: &str = "0199a1b2-c3d4-7e5f-8a9b-0c1d12345678";

    fn rows(job: &Job, tasks: &[Task]) -> Vec<String> {
        let mut translator = Translator::new(String::new(), String::new());
        for name in ["a", "b"] {
            translator.workers.insert(name.to_owned(), Worker { hostname: format!("{name}.lab"), ..Worker::default() });
        }
        let common = translator.common(job);
        let show = |row: &Row| {
            let Row { number, state, exit_code, signal, hosts, reason, .. } = row;
            format!("{} {number} {} {exit_code}:{signal} [{}] {reason}", row.id(), state.code(), hosts.join(","))
        };
        translator.rows(common, job, tasks).iter().map(show).collect()
    }

    fn task(number: u32, state: JobState, worker: &str) -> Task {
        let attempt = (!worker.is_empty()).into();
        Task { number, state: state.into(), attempt, worker_id: worker.to_owned(), ..Task::default() }
    }

    #[test]
    fn every_end_has_a_state_and_a_failure_has_an_exit_code() {
        for (state, kind, cause, expected) in [
            (JobState::Failed, "out_of_memory", "", "OOM 1:0 [a] OutOfMemory"),
            (JobState::Failed, "exited", "out_of_memory", "OOM 1:0 [a] OutOfMemory"),
            (JobState::Failed, "worker_lost", "", "NF 1:0 [a] NodeDown"),
            (JobState::Failed, "taken_back", "preempted", "PR 1:0 [a] "),
            (JobState::Failed, "could_not_start", "", "F 1:0 [a] JobLaunchFailure"),
            (JobState::Timeout, "timeout", "", "TO 0:0 [a] TimeLimit"),
            (JobState::Cancelled, "skipped", "", "CA 0:0 [a] DependencyNeverSatisfied"),
            // Between two attempts, as after a requeue.
            (JobState::Pending, "", "", "PD 0:0 [] Resources"),
        ] {
            let reason = Some(Reason { kind: kind.to_owned(), cause: cause.to_owned(), ..Reason::default() });
            let job =
                Job { id: ID.to_owned(), state: state.into(), reason, worker_id: "a".to_owned(), ..Job::default() };
            assert_eq!(rows(&job, &[]), [format!("12345678 12345678 {expected}")]);
        }
    }

    #[test]
    fn an_array_has_a_row_for_each_started_task_and_a_gang_has_one() {
        let tasks = [
            task(1, JobState::Running, "a"),
            task(2, JobState::Pending, "b"),
            task(3, JobState::Pending, ""),
            task(4, JobState::Cancelled, ""),
            task(5, JobState::Pending, ""),
        ];
        let array = Some(v1::Array { count: 5, max_parallel: 1, ..v1::Array::default() });
        let mut job = Job {
            id: ID.to_owned(),
            state: JobState::Running.into(),
            spec: Some(JobSpec { array, ..JobSpec::default() }),
            array: Some(ArrayStatus { running: 1, ..ArrayStatus::default() }),
            ..Job::default()
        };
        let expected = [
            "12345678_1 12345682 R 0:0 [a] ",
            "12345678_2 12345681 PD 0:0 [] JobArrayTaskLimit",
            "12345678_4 12345679 CA 0:0 [] ",
            "12345678_[3,5%1] 12345678 PD 0:0 [] JobArrayTaskLimit",
        ];
        assert_eq!(rows(&job, &tasks), expected);

        let with_hold = [Task { held: true, ..tasks[2].clone() }, tasks[4].clone()];
        let expected =
            ["12345678_[5%1] 12345678 PD 0:0 [] JobArrayTaskLimit", "12345678_[3%1] 12345678 PD 0:0 [] JobHeldUser"];
        assert_eq!(rows(&job, &with_hold), expected);

        job.spec = Some(JobSpec { machines: 2, ..JobSpec::default() });
        assert_eq!(rows(&job, &tasks[..2]), ["12345678 12345678 R 0:0 [a,b] "]);
    }

    #[test]
    fn a_unix_name_does_not_make_the_job_of_another_user_mine() {
        let login = unix_user();
        let mut translator = Translator::new("id-of-me".to_owned(), "me".to_owned());
        let jobs = [("me", login.as_str()), ("me", "laptop"), ("other", &login), ("other", "me"), ("other", "desk")];
        let rows = jobs.map(|(owner, submitter)| {
            let owner = v1::Identity { id: format!("id-of-{owner}"), name: owner.to_owned(), ..Default::default() };
            let spec =
                JobSpec { labels: [("slurm.user".to_owned(), submitter.to_owned())].into(), ..JobSpec::default() };
            translator.common(&Job { id: ID.to_owned(), submitted_by: Some(owner), spec: Some(spec), ..Job::default() })
        });
        let selected = |filter: Filter| (0..rows.len()).filter(|at| filter.matches_job(&rows[*at])).collect::<Vec<_>>();
        let of_user = |user: &str| selected(Filter { users: vec![user.to_owned()], ..Filter::default() });

        assert_eq!(selected(Filter { only_mine: true, ..Filter::default() }), [0, 1]);
        assert_eq!(of_user("me"), [0, 1]);
        assert_eq!(of_user(&login), [0]);
        assert!(!of_user(&Uid::current().to_string()).contains(&2));
        assert_eq!(of_user("other"), [2, 3, 4]);
        assert_eq!(of_user("desk"), [4]);
    }
}

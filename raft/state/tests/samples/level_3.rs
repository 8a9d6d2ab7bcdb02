//! A sample of each command and row that level 3 adds. Once a release writes level 3, this history is frozen, and the
//! next level gets its own.

use hodei_state::{
    array::{Entries, TaskNumbers, TaskSet, join_entries},
    attended::{Attended, Terminal},
    command::{
        AddEntries, Command, CreatePipeline, Envelope, Fire, Fired, JobFinished, PauseSchedule, PutLimit, PutSchedule,
        PutTemplate, RemoveByName, RetireNode, SetPriority, StartPipeline, SubmitJob, SubmitOnTerms, UseToken,
    },
    ids::{AttemptRef, JobId, PipelineId, Role, WallTime},
    job::{LogEnd, Reason},
    limit::Queuing,
    more::More,
    needs::{Comparison, Needs, When},
    schedule::{Due, MissedRuns, Overlap, RunResult, Timing},
    score::Choice,
    spec::Body,
};

use super::{History, NODE};

/// The rolling hash after the whole history.
pub const HASH: &str = "6d8d0d804ed9ef9559d3ed2cc95543a0";

pub fn history() -> Vec<(u64, Envelope)> {
    let mut history = History { entries: Vec::new() };
    history.members();
    history.workers();
    let (attempt, reason) = (history.place(30, super::full_spec(30)), Reason::ExitedAfterKill { code: 0 });
    let log = LogEnd::default();
    history.push(NODE, Command::JobResult { attempt, by: super::NEXT, reason, log, part: None });
    let numbers = vec![TaskNumbers { first: 1, step: 2, count: 3 }, TaskNumbers { first: 10, step: 1, count: 1 }];
    let tasks = TaskSet { numbers, max_parallel: 2, max_fails: 1, has_entries: true };
    submit(&mut history, 40, None, More::default().with(SubmitOnTerms::TASKS, &tasks));
    let entries =
        Entries { first: 0, count: 4, body: Body::Inline(join_entries(["a", "b", "c", "d"])), more: More::default() };
    history.push(super::ADMIN, Command::AddEntries(Box::new(AddEntries { array: JobId(40), entries })));
    let (array, more) = (JobId(40), More::default);
    for ahead in [false, true] {
        let (on, choice) = (super::NEXT, Choice::default());
        history.push(NODE, Command::StartTask { array, on, heartbeat: 1, choice, ahead, more: more() });
    }
    history.push(super::ADMIN, Command::CancelJob { job: array, reason: "no longer wanted".to_string() });
    history.push(NODE, Command::CancelTasks { array, more: More::default() });
    pipeline(&mut history);
    attended(&mut history);
    queueing(&mut history);
    // Every node that joins with this token reports the same address.
    history.push(NODE, Command::UseToken(UseToken { key: [99; 32], ..super::use_token(1, Role::Node, 99, 0) }));
    history.push(NODE, Command::RetireNode(RetireNode { node: 2, newcomer: 4, more: More::default() }));
    history.entries
}

pub(super) fn submit(history: &mut History, job: u128, pipeline: Option<PipelineId>, more: More<SubmitOnTerms>) {
    let job = SubmitJob { job: JobId(job), digest: [4; 32], idempotency_key: None, spec: super::full_spec(40) };
    let submission = SubmitOnTerms { job, pipeline, description: None, hold: false, more };
    history.push(super::ADMIN, Command::SubmitOnTerms(Box::new(submission)));
}

/// A pipeline with a file: a job writes a value, and another one compares it.
fn pipeline(history: &mut History) {
    let id = PipelineId(50);
    let create = CreatePipeline {
        pipeline: id,
        name: "release".to_string(),
        description: None,
        idempotency_key: None,
        digest: [5; 32],
        more: More::default().with(CreatePipeline::PLANNED, &Some(PipelineId(49))),
    };
    history.push(super::ADMIN, Command::CreatePipeline(Box::new(create)));
    let first = Needs { allow_failure: true, ..Needs::default() };
    submit(history, 51, Some(id), More::default().with(SubmitOnTerms::DEPENDENCIES, &first));
    let comparison = Comparison {
        job: JobId(51),
        key: "version".to_string(),
        default: Some("1".to_string()),
        is_equal: true,
        other: "2".to_string(),
    };
    let second = Needs { jobs: vec![JobId(51)], comparisons: vec![comparison], uses_values: true, ..Needs::default() };
    submit(history, 52, Some(id), More::default().with(SubmitOnTerms::DEPENDENCIES, &second));
    let last = Needs { after_rest: true, when: When::Failure, ..Needs::default() };
    submit(history, 53, Some(id), More::default().with(SubmitOnTerms::DEPENDENCIES, &last));
    let start = StartPipeline { pipeline: id, jobs: 3, file: Body::Inline(b"file".to_vec()), more: More::default() };
    history.push(super::ADMIN, Command::StartPipeline(Box::new(start)));
    history.push(NODE, Command::SettleNeeds { more: More::default() });
    let (job, attempt, on) = (JobId(51), 1, super::NEXT);
    let fence = history.push(NODE, Command::Assign { job, attempt, on, heartbeat: 1, choice: Choice::default() });
    let attempt = AttemptRef { job, attempt, fence };
    let finished = JobFinished {
        attempt,
        by: super::NEXT,
        reason: Reason::Exited { code: 0 },
        log: LogEnd::default(),
        part: None,
        values: [("version".to_string(), "2".to_string())].into(),
        more: More::default(),
    };
    history.push(NODE, Command::JobFinished(Box::new(finished)));
    let (more, reason) = (More::default().with(Command::CANCEL_ALL, &true), "no longer wanted".to_string());
    history.push(super::ADMIN, Command::CancelPipeline { pipeline: id, reason, more });
    // One need stays open.
    submit(history, 60, None, More::default());
    let needs = Needs { jobs: vec![JobId(60)], ..Needs::default() };
    submit(history, 61, None, More::default().with(SubmitOnTerms::DEPENDENCIES, &needs));
}

/// Jobs in which a person takes part.
fn attended(history: &mut History) {
    let terminal = Terminal { kind: "xterm".to_string(), rows: 24, columns: 80 };
    let attended =
        Attended { input: true, terminal: Some(terminal), keep_on_failure_ms: 60_000, more: More::default() };
    submit(history, 80, None, More::default().with(SubmitOnTerms::INTERACTIVE, &attended));
}

/// Limits, schedules and templates.
fn queueing(history: &mut History) {
    let queuing = Queuing {
        queue: Some("ci".to_string()),
        limits: vec!["deploy".to_string()],
        start_at: Some(WallTime(5)),
        start_within_ms: Some(6),
    };
    submit(history, 70, None, More::default().with(SubmitOnTerms::QUEUING, &queuing));
    let more = More::default;
    for (name, running, weight) in
        [("deploy", Some(Some(3)), None), ("queue:ci", None, Some(2)), ("a", Some(None), None)]
    {
        let put = PutLimit { name: name.to_string(), running, weight, more: More::default() };
        history.push(super::ADMIN, Command::PutLimit(Box::new(put)));
    }
    let named = |name: &str| RemoveByName { name: name.to_string(), more: More::default() };
    history.push(super::ADMIN, Command::RemoveLimit(named("a")));
    history.push(super::ADMIN, Command::SetPriority(SetPriority { job: JobId(70), priority: -7, more: more() }));
    for (name, missed, overlap) in
        [("backup", MissedRuns::Latest, Overlap::Replace), ("report", MissedRuns::Never, Overlap::Allow)]
    {
        let put = PutSchedule {
            name: name.to_string(),
            timing: Timing { cron: "30 2 * * *".to_string(), timezone: "Europe/Madrid".to_string(), missed, overlap },
            next: Some(WallTime(10)),
            work: Body::Inline(b"work".to_vec()),
            more: More::default(),
        };
        history.push(super::ADMIN, Command::PutSchedule(Box::new(put)));
    }
    let fire = |at: u64, due: Due| {
        let (name, next) = ("backup".to_string(), Some(WallTime(at + 10)));
        Command::Fire(Box::new(Fire { name, at: WallTime(at), due, next, more: More::default() }))
    };
    history.push(NODE, fire(10, Due::Missed));
    history.push(NODE, fire(20, Due::Moved));
    history.push(NODE, fire(30, Due::Run(WallTime(30))));
    for (at, result) in [(30, RunResult::Refused), (31, RunResult::Job), (32, RunResult::Pipeline)] {
        let (name, problem) = ("backup".to_string(), (at == 32).then(|| "no image".to_string()));
        let fired = Fired { name, at: WallTime(at), result, problem, more: more() };
        history.push(NODE, Command::Fired(Box::new(fired)));
    }
    history.push(NODE, fire(40, Due::Run(WallTime(40))));
    let pause = PauseSchedule { name: "backup".to_string(), paused: true, next: None, more: More::default() };
    history.push(super::ADMIN, Command::PauseSchedule(pause));
    history.push(super::ADMIN, Command::RemoveSchedule(named("report")));
    for name in ["release", "old"] {
        let (name, file) = (name.to_string(), Body::Inline(b"file".to_vec()));
        let put = PutTemplate { name, digest: [6; 32], file, more: More::default() };
        history.push(super::ADMIN, Command::PutTemplate(Box::new(put)));
    }
    history.push(super::ADMIN, Command::RemoveTemplate(named("old")));
}

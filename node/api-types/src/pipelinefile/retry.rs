//! Decides which jobs a retry runs again, based on their results in the previous run.
//!
//! A job that did not succeed runs again, unless it has `allow_failure` and a descendant has succeeded. A successful
//! job runs again only in these cases:
//!
//! | the job | its descendants |
//! | --- | --- |
//! | was rolled back: a `failure` handler or one of its steps [undid](super::undo) it | run again |
//! | descends from work that did not succeed | run again |
//! | is [chosen by the user](super::repair) | run again |
//! | has lost outputs | are kept |
//! | was undone by another job, such as a teardown, and a job that runs again needs it | are kept |
//! | is a handler, and an ancestor or a job that it undoes runs again | are kept |
//!
//! Version 1 files, and pipelines that were first run below feature level
//! [`ROLLBACK_LEVEL`](hodei_state::dependencies::ROLLBACK_LEVEL), use [`legacy_verdicts`] instead.

use super::{
    Plan, PlannedJob, RunWhen, Version, graph,
    undo::{self, Teardowns},
};

/// Rerunning a job can require rerunning its teardown, and vice versa. If the verdicts have not converged after this
/// many rounds, all teardowns and undone jobs run again.
const MAX_ROUNDS: usize = 50;

/// A job's history, up to and including the previous run.
#[derive(Clone, Copy, Default)]
#[allow(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(super) struct JobHistory {
    /// The previous run omitted the job, because it inherited the job's result from an earlier run.
    pub was_inherited: bool,
    /// The job succeeded, was skipped without a failure, or was inherited.
    pub has_succeeded: bool,
    pub was_skipped: bool,
    pub is_allowed_failure: bool,
    pub has_succeeded_tasks: bool,
    /// The number of tasks that [`Verdict::Resume`] would keep.
    pub reusable_tasks: u32,
    pub has_lost_outputs: bool,
    /// The job may have started in the previous run.
    pub has_run: bool,
    /// The job may have left side effects. Either it may have started in the previous run, or the effects of a still
    /// earlier run had not been undone when the previous run began.
    pub has_effect: bool,
    /// The previous run inherited the job's result, although another job's `undoes` had reverted its effects.
    pub was_torn_down: bool,
}

/// A greater verdict runs more.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    /// The retry keeps the job's result, and does not run it.
    Keep,
    /// The job runs again. An array reruns only the tasks that did not succeed or have lost their outputs.
    Resume,
    /// The job starts over: its condition is evaluated again, and an array reruns all its tasks.
    Repeat,
}

/// Computes for each job whether any of its ancestors satisfies `predicate`. `predicate` is called in topological
/// order, with a job's position and whether one of that job's ancestors has satisfied it.
pub(super) fn with_ancestor(
    jobs: &[PlannedJob],
    order: &[usize],
    mut predicate: impl FnMut(usize, bool) -> bool,
) -> Vec<bool> {
    let mut has_ancestor = vec![false; jobs.len()];
    let mut propagates = vec![false; jobs.len()];
    let mut rest_matches = false;

    for &at in order {
        let job = &jobs[at];
        has_ancestor[at] =
            (job.after_rest && rest_matches) || job.dependencies.iter().any(|parent| propagates[*parent as usize]);
        propagates[at] = predicate(at, has_ancestor[at]) || has_ancestor[at];
        rest_matches |= propagates[at] && !job.after_rest;
    }
    has_ancestor
}

/// Computes for each job whether any of its descendants satisfies `predicate`.
pub(super) fn with_descendant(jobs: &[PlannedJob], order: &[usize], predicate: impl Fn(usize) -> bool) -> Vec<bool> {
    let mut has_descendant = vec![false; jobs.len()];
    let mut wildcard_job_matches = false;

    for &at in order.iter().rev() {
        let job = &jobs[at];
        has_descendant[at] |= wildcard_job_matches && !job.after_rest;
        if has_descendant[at] || predicate(at) {
            wildcard_job_matches |= job.after_rest;
            for parent in &job.dependencies {
                has_descendant[*parent as usize] = true;
            }
        }
    }
    has_descendant
}

/// Computes for each job whether another job undid its effects, in the previous run or an earlier one.
pub(super) fn undone(jobs: &[PlannedJob], history: &[JobHistory]) -> Vec<bool> {
    let is_undo_target = undo::undone_by(jobs, |at| history[at].has_run);
    history
        .iter()
        .zip(is_undo_target)
        .map(|(history, is_undo_target)| history.was_torn_down || (is_undo_target && history.has_effect))
        .collect()
}

/// Computes for each job whether it has effects that a rollback in the retry should undo.
///
/// A finished deployment that the user has `chosen` to repeat has none. Otherwise a failure before the new deployment
/// would remove the good one.
pub(super) fn open_effects(jobs: &[PlannedJob], history: &[JobHistory], chosen: &[bool]) -> Vec<bool> {
    let is_fully_undone = undo::undone_by(jobs, |at| history[at].has_run && history[at].has_succeeded);

    let undoes_unfinished = undo::undoing(jobs, |at| !history[at].has_succeeded);
    let is_finished =
        undo::undone_by(jobs, |at| jobs[at].handles_failure() && !undoes_unfinished[at] && !history[at].has_run);

    (0..jobs.len())
        .map(|at| history[at].has_effect && !is_fully_undone[at] && !(chosen[at] && is_finished[at]))
        .collect()
}

/// Decides for each job whether the retry runs it again. No verdict is below the job's `minimum`.
pub(super) fn verdicts(jobs: &[PlannedJob], history: &[JobHistory], minimum: &[Verdict]) -> Vec<Verdict> {
    let order = graph::order(jobs);
    let is_undone = undone(jobs, history);
    let initial = initial_verdicts(jobs, &order, history, &is_undone);
    let mut verdicts: Vec<_> =
        initial.into_iter().zip(minimum).map(|(verdict, minimum)| verdict.max(*minimum)).collect();

    // Rerunning a job also reruns the handlers after it and the jobs that undo it. Those may in turn need a setup job
    // whose effects were undone. Repeat until no verdict changes.
    let mut teardowns = Teardowns::new(jobs);
    for round in 0.. {
        let is_out_of_rounds = round >= MAX_ROUNDS;
        let undoes_any = undo::undoing(jobs, |at| is_out_of_rounds || verdicts[at] != Verdict::Keep);
        let mut is_changed = repeat_handlers(jobs, &order, &undoes_any, &mut verdicts);

        // Rerun an undone setup job if a rerun job needs it. Go backwards, because it may need an earlier setup job.
        for &at in order.iter().rev().filter(|at| is_undone[**at]) {
            let runs_again = |job: usize| verdicts[job] != Verdict::Keep;
            if !runs_again(at) && (is_out_of_rounds || teardowns.is_needed(at, runs_again)) {
                verdicts[at] = Verdict::Repeat;
                is_changed = true;
            }
        }

        if !is_changed {
            break;
        }
    }
    verdicts
}

/// Decides which jobs run again because of a failure, a rollback or lost outputs. `order` is the topological order, and
/// the other slices are indexed by job position.
fn initial_verdicts(jobs: &[PlannedJob], order: &[usize], history: &[JobHistory], is_undone: &[bool]) -> Vec<Verdict> {
    // A job is rolled back if a failure handler has undone its effects.
    let is_undone_by_handler = undo::undone_by(jobs, |at| history[at].has_run && jobs[at].handles_failure());
    let is_rolled_back = |at: usize| is_undone_by_handler[at] && is_undone[at];
    let follows_rollback = with_ancestor(jobs, order, |at, _| is_rolled_back(at));

    // A failed job with `allow_failure` is not rerun if a descendant has run and succeeded despite the failure. A
    // descendant that was only skipped does not count.
    let has_result = |job: JobHistory| {
        job.has_succeeded && (job.has_run || (job.was_inherited && job.has_effect) || job.was_torn_down)
    };
    let has_descendant_result =
        with_descendant(jobs, order, |at| has_result(history[at]) || history[at].has_succeeded_tasks);
    let is_done =
        |at: usize| history[at].has_succeeded || (history[at].is_allowed_failure && has_descendant_result[at]);
    let follows_failure = with_ancestor(jobs, order, |at, _| !is_done(at));

    let verdict = |at: usize| {
        // A result is invalid if the job or an ancestor was rolled back, or if the previous run produced it after an
        // ancestor's failure. An inherited result stays valid, because it was produced before that failure.
        let is_from_previous_run = !history[at].was_inherited && (history[at].has_run || history[at].has_succeeded);
        let ran_after_failure = follows_failure[at] && is_from_previous_run;
        if is_rolled_back(at) || follows_rollback[at] || ran_after_failure {
            Verdict::Repeat
        } else if is_done(at) && !history[at].has_lost_outputs {
            Verdict::Keep
        } else if is_undone[at] {
            Verdict::Repeat
        } else {
            Verdict::Resume
        }
    };
    (0..jobs.len()).map(verdict).collect()
}

/// Sets `Repeat` for each handler (`if: failure` or `if: always`) with an ancestor that runs again, and for each job
/// that undoes a job that runs again, as marked in `undoes_any`. Returns whether any verdict changed from `Keep`.
fn repeat_handlers(jobs: &[PlannedJob], order: &[usize], undoes_any: &[bool], verdicts: &mut [Verdict]) -> bool {
    let mut is_changed = false;
    with_ancestor(jobs, order, |at, has_ancestor| {
        let is_handler = jobs[at].handles_failure() || jobs[at].when == RunWhen::Always;
        if undoes_any[at] || (has_ancestor && is_handler) {
            is_changed |= verdicts[at] == Verdict::Keep;
            verdicts[at] = Verdict::Repeat;
        }
        verdicts[at] != Verdict::Keep
    });
    is_changed
}

/// The verdicts by the rules of release 0.5.0. A job runs again if it did not succeed, has lost outputs, or was undone.
/// In version 2, all its descendants run again too. In version 1, only the handlers and skipped jobs among them do.
pub(super) fn legacy_verdicts(plan: &Plan, history: &[JobHistory], minimum: &[Verdict]) -> Vec<Verdict> {
    let jobs = &plan.jobs;
    let is_intact = |job: &JobHistory| job.has_succeeded && !job.has_lost_outputs;
    let is_success = history.iter().all(is_intact) && minimum.iter().all(|verdict| *verdict == Verdict::Keep);
    let is_undone = undo::undone_by(jobs, |at| history[at].has_run && !is_success);
    let has_ancestor = with_ancestor(jobs, &graph::order(jobs), |at, _| is_undone[at] || !is_intact(&history[at]));

    let verdict = |at: usize| {
        let is_handler = matches!(jobs[at].when, RunWhen::Failure | RunWhen::Always);
        if is_undone[at] || (has_ancestor[at] && (plan.version == Version::Second || is_handler)) {
            Verdict::Repeat
        } else if is_intact(&history[at]) && !(has_ancestor[at] && history[at].was_skipped) {
            Verdict::Keep
        } else {
            Verdict::Resume
        }
    };
    (0..jobs.len()).map(|at| verdict(at).max(minimum[at])).collect()
}

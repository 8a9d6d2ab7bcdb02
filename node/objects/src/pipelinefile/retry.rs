//! Decides which jobs a retry runs again, based on their results in the previous run.
//!
//! A job that did not succeed runs again, unless it has `allow_failure` and a descendant has succeeded. A successful
//! job runs again only in these cases:
//!
//! | the job | its descendants |
//! | --- | --- |
//! | was rolled back: a `failure` handler or one of its steps [undid](super::undo) it | run again |
//! | descends from work that did not succeed | run again |
//! | has lost outputs | are kept |
//! | was undone by another job, such as a teardown, and a job that runs again needs it | are kept |
//! | is a handler, and an ancestor or a job that it undoes runs again | are kept |
//!
//! Runs without [the rules for rollbacks](hodei_state::needs::ROLLBACK_LEVEL) use [`earlier_verdicts`] instead.

use super::{
    Plan, PlannedJob, Version, When, graph,
    undo::{self, Teardowns},
};

/// Rerunning a job can require rerunning its teardown, and vice versa. If the verdicts have not converged after this
/// many rounds, all teardowns and undone jobs run again.
const MAX_ROUNDS: usize = 50;

/// A job's history, up to and including the previous run.
#[derive(Clone, Copy, Default)]
#[allow(clippy::struct_excessive_bools, reason = "the facts are independent")]
pub(super) struct Past {
    /// The previous run omitted the job, because it inherited the job's result from an earlier run.
    pub was_done: bool,
    /// The job succeeded, was skipped without a failure, or was inherited.
    pub has_succeeded: bool,
    pub was_skipped: bool,
    pub is_allowed_failure: bool,
    pub has_succeeded_tasks: bool,
    pub has_lost_outputs: bool,
    /// The job may have started in the previous run.
    pub has_run: bool,
    /// The job may have left effects: it may have started in the previous run, or in an earlier run without being
    /// undone successfully before the previous run.
    pub has_effect: bool,
    /// The job's result was inherited, but a teardown had undone its effects.
    pub was_torn_down: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// The retry keeps the job's result, and does not run it.
    Keep,
    /// The job runs again. An array reruns only the tasks that did not succeed or have lost their outputs.
    Resume,
    /// The job starts over: its condition is evaluated again, and an array reruns all its tasks.
    Repeat,
}

/// Computes for each job whether any of its ancestors satisfies `holds`. `holds` is called in topological order, with a
/// job's position and the result for that job.
fn with_ancestor(jobs: &[PlannedJob], order: &[usize], mut holds: impl FnMut(usize, bool) -> bool) -> Vec<bool> {
    let mut follows = vec![false; jobs.len()];
    let mut passes_on = vec![false; jobs.len()];
    let mut holds_of_rest = false;

    for &at in order {
        let job = &jobs[at];
        follows[at] = (job.after_rest && holds_of_rest) || job.needs.iter().any(|need| passes_on[*need as usize]);
        passes_on[at] = holds(at, follows[at]) || follows[at];
        holds_of_rest |= passes_on[at] && !job.after_rest;
    }
    follows
}

/// Computes for each job whether any of its descendants satisfies `holds`.
fn with_descendant(jobs: &[PlannedJob], order: &[usize], holds: impl Fn(usize) -> bool) -> Vec<bool> {
    let mut precedes = vec![false; jobs.len()];
    let mut holds_after_rest = false;

    for &at in order.iter().rev() {
        let job = &jobs[at];
        precedes[at] |= holds_after_rest && !job.after_rest;
        if precedes[at] || holds(at) {
            holds_after_rest |= job.after_rest;
            for parent in &job.needs {
                precedes[*parent as usize] = true;
            }
        }
    }
    precedes
}

/// Computes for each job whether another job undid its effects, in the previous run or an earlier one.
pub(super) fn undone(jobs: &[PlannedJob], past: &[Past]) -> Vec<bool> {
    let is_named = undo::named(jobs, |at| past[at].has_run);
    past.iter().zip(is_named).map(|(past, is_named)| past.was_torn_down || (is_named && past.has_effect)).collect()
}

/// Decides for each job whether the retry runs it again.
pub(super) fn verdicts(jobs: &[PlannedJob], past: &[Past]) -> Vec<Verdict> {
    let order = graph::order(jobs);
    let is_undone = undone(jobs, past);
    let mut verdicts = first_verdicts(jobs, &order, past, &is_undone);

    // Add handlers and torn-down jobs until no verdict changes.
    let mut teardowns = Teardowns::new(jobs);
    for round in 0.. {
        let is_out_of_rounds = round >= MAX_ROUNDS;
        let undoes_any = undo::naming(jobs, |at| is_out_of_rounds || verdicts[at] != Verdict::Keep);
        let mut is_changed = decide_handlers_again(jobs, &order, &undoes_any, &mut verdicts);

        // Rerun the torn-down jobs that are needed. Go backwards, because one setup job may need an earlier one.
        for &at in order.iter().rev().filter(|at| is_undone[**at]) {
            let runs_again = |work: usize| verdicts[work] != Verdict::Keep;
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

/// The verdicts that follow from failures, rollbacks and lost outputs.
fn first_verdicts(jobs: &[PlannedJob], order: &[usize], past: &[Past], is_undone: &[bool]) -> Vec<Verdict> {
    let by_rollback = undo::named(jobs, |at| past[at].has_run && jobs[at].handles_failure());
    let is_rolled_back = |at: usize| by_rollback[at] && is_undone[at];
    let follows_rollback = with_ancestor(jobs, order, |at, _| is_rolled_back(at));

    // An allowed failure counts as done only if a descendant has produced a result. Skipped descendants do not count.
    let has_made_something =
        |it: Past| it.has_succeeded && (it.has_run || (it.was_done && it.has_effect) || it.was_torn_down);
    let is_built_on = with_descendant(jobs, order, |at| has_made_something(past[at]) || past[at].has_succeeded_tasks);
    let is_done = |at: usize| past[at].has_succeeded || (past[at].is_allowed_failure && is_built_on[at]);
    let follows_failure = with_ancestor(jobs, order, |at, _| !is_done(at));

    let verdict = |at: usize| {
        // A result that was inherited from an earlier run cannot be based on a failure in the previous run.
        let is_result_of_run = !past[at].was_done && (past[at].has_run || past[at].has_succeeded);
        if is_rolled_back(at) || follows_rollback[at] || (follows_failure[at] && is_result_of_run) {
            Verdict::Repeat
        } else if is_done(at) && !past[at].has_lost_outputs {
            Verdict::Keep
        } else if is_undone[at] {
            Verdict::Repeat
        } else {
            Verdict::Resume
        }
    };
    (0..jobs.len()).map(verdict).collect()
}

/// Marks the handlers to repeat: those with an ancestor that runs again, and those in `undoes_any`, which undo a job
/// that runs again. Returns whether any of them was to be kept before.
fn decide_handlers_again(jobs: &[PlannedJob], order: &[usize], undoes_any: &[bool], verdicts: &mut [Verdict]) -> bool {
    let mut is_changed = false;
    with_ancestor(jobs, order, |at, follows| {
        let is_handler = jobs[at].handles_failure() || jobs[at].when == When::Always;
        if undoes_any[at] || (follows && is_handler) {
            is_changed |= verdicts[at] == Verdict::Keep;
            verdicts[at] = Verdict::Repeat;
        }
        verdicts[at] != Verdict::Keep
    });
    is_changed
}

/// The verdicts by the rules of release 0.5.0. A job runs again if it did not succeed, has lost outputs, or was undone.
/// In version 2, all its descendants run again too. In version 1, only the handlers and skipped jobs among them do.
pub(super) fn earlier_verdicts(plan: &Plan, past: &[Past]) -> Vec<Verdict> {
    let jobs = &plan.jobs;
    let is_whole = |it: &Past| it.has_succeeded && !it.has_lost_outputs;
    let is_success = past.iter().all(is_whole);
    let is_undone = undo::named(jobs, |at| past[at].has_run && !is_success);
    let follows = with_ancestor(jobs, &graph::order(jobs), |at, _| is_undone[at] || !is_whole(&past[at]));

    let verdict = |at: usize| {
        let is_handler = matches!(jobs[at].when, When::Failure | When::Always);
        if is_undone[at] || (follows[at] && (plan.version == Version::Second || is_handler)) {
            Verdict::Repeat
        } else if is_whole(&past[at]) && !(follows[at] && past[at].was_skipped) {
            Verdict::Keep
        } else {
            Verdict::Resume
        }
    };
    (0..jobs.len()).map(verdict).collect()
}

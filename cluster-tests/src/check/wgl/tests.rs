//! Compares the search with brute force on tiny histories, and runs it on generated histories that are right.

use std::{collections::BTreeSet, sync::LazyLock};

use proptest::prelude::*;
use rand::{SeedableRng as _, rngs::SmallRng};

use super::{
    super::transitions::{self, JobStatus},
    *,
};
use crate::history::JobState::{self, Cancelled, Failed, Pending, Running, Scheduled, Succeeded, Timeout};

const STATES: [JobState; 7] = [Pending, Scheduled, Running, Succeeded, Failed, Cancelled, Timeout];

static MODEL: LazyLock<JobModel> = LazyLock::new(JobModel::default);

fn is_linearizable(ops: &[Concurrent<Action>]) -> bool {
    let ops = renumber_attempts(ops).expect("these jobs have few attempts");
    linearizable(&*MODEL, &ops, MAX_STEPS) == SearchResult::Yes
}

/// A job's status, and whether a cancel was accepted. `None` if the job does not exist. This repeats the rules of the
/// model in a simpler form.
type Job = Option<(JobStatus, bool)>;

/// The steps that the cluster may take next by itself.
fn moves(job: Job) -> Vec<Job> {
    let Some((status, cancel)) = job else { return vec![] };
    let next = (0..=3).flat_map(|attempt| STATES.map(|state| JobStatus { state, attempt }));
    let next = next.filter(|next| transitions::follows(status, *next));
    let may =
        |next: &JobStatus| if cancel { matches!(next.state, Running | Cancelled) } else { next.state != Cancelled };
    next.filter(may).map(|next| Some((next, cancel))).collect()
}

/// The job after an operation. `None` if the answer is wrong.
fn act(job: Job, action: Action) -> Option<Job> {
    match (action, job) {
        (Action::Submit { .. }, None) => Some(Some((JobStatus { state: Pending, attempt: 0 }, false))),
        (Action::Submit { existing: true } | Action::Known, Some(_)) | (Action::Read(None), None) => Some(job),
        (Action::Read(Some(seen)), Some((status, _))) => (seen == status).then_some(job),
        (Action::Cancel(answer), Some((status, _))) => {
            let state = match status.state {
                Pending => Cancelled,
                Succeeded | Failed | Timeout => return None,
                state => state,
            };
            let right = answer.is_none_or(|answer| answer == state);
            right.then_some(Some((JobStatus { state, ..status }, true)))
        }
        _ => None,
    }
}

/// Everything that the job may become by itself.
fn later(job: Job) -> Vec<Job> {
    let mut all = vec![job];
    let mut next = 0;
    while next < all.len() {
        for job in moves(all[next]) {
            if !all.contains(&job) {
                all.push(job);
            }
        }
        next += 1;
    }
    all
}

/// Tries every order of the operations, and every change of the job between them.
fn brute_force(ops: &[Concurrent<Action>], taken: &mut Vec<usize>, job: Job) -> bool {
    if (0..ops.len()).all(|at| taken.contains(&at) || ops[at].to.is_none()) {
        return true;
    }
    for at in 0..ops.len() {
        // All operations that were answered before the request of this one must be taken already.
        let is_next =
            (0..ops.len()).all(|other| taken.contains(&other) || ops[other].to.is_none_or(|to| to >= ops[at].from));
        if taken.contains(&at) || !is_next {
            continue;
        }

        taken.push(at);
        let found =
            later(job).into_iter().any(|job| act(job, ops[at].op).is_some_and(|job| brute_force(ops, taken, job)));
        taken.pop();
        if found {
            return true;
        }
    }
    false
}

fn status() -> impl Strategy<Value = JobStatus> {
    (0..STATES.len(), 0..3_u32).prop_map(|(state, attempt)| JobStatus { state: STATES[state], attempt })
}

fn any_action() -> impl Strategy<Value = Action> {
    prop_oneof![
        3 => any::<bool>().prop_map(|existing| Action::Submit { existing }),
        1 => Just(Action::Known),
        1 => Just(Action::Read(None)),
        6 => status().prop_map(|status| Action::Read(Some(status))),
        3 => proptest::option::of((0..STATES.len()).prop_map(|state| STATES[state])).prop_map(Action::Cancel),
    ]
}

fn tiny() -> impl Strategy<Value = Vec<Concurrent<Action>>> {
    let op = (0..12_u64, proptest::option::weighted(0.8, 0..6_u64), any_action());
    let op = op.prop_map(|(from, took, op)| Concurrent { from, to: took.map(|took| from + took), op });
    proptest::collection::vec(op, 1..=5)
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 2000, failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn tiny_histories_are_judged_as_by_brute_force(ops in tiny()) {
        prop_assert_eq!(is_linearizable(&ops), brute_force(&ops, &mut Vec::new(), None));
    }
}

/// Generates the history of a simulated job, and all statuses that the job had. One operation takes effect every 10
/// ticks. Its request comes up to `spread` ticks earlier, and its answer up to `spread` ticks later.
fn generated(seed: u64, len: u64, spread: u64) -> (Vec<Concurrent<Action>>, Vec<JobStatus>) {
    let mut random = SmallRng::seed_from_u64(seed);
    let mut job = None;
    let mut ops = Vec::new();
    let mut statuses = Vec::new();
    for at in 1..=len {
        // Between two operations, the cluster advances the job by up to two steps.
        for _ in 0..random.random_range(0..3) {
            let next = moves(job);
            if !next.is_empty() {
                job = next[random.random_range(0..next.len())];
            }
        }
        statuses.extend(job.map(|(status, _)| status).filter(|status| statuses.last() != Some(status)));

        // Choose an operation whose result is correct for the job's status, and apply it.
        let cancelled = act(job, Action::Cancel(None)).filter(|_| random.random_bool(0.1));
        let op = match (job, cancelled) {
            (None, _) if random.random_bool(0.5) => Action::Submit { existing: false },
            (_, Some(after)) => Action::Cancel(after.map(|(status, _)| status.state)),
            (Some(_), _) if random.random_bool(0.1) => Action::Submit { existing: true },
            _ => Action::Read(job.map(|(status, _)| status)),
        };
        job = act(job, op).expect("the answer fits the job");

        let from = at * 10 - random.random_range(0..spread).min(at * 10);
        let to = at * 10 + random.random_range(0..spread);
        // Some answers are lost. A read without an answer shows nothing, so it is left out.
        let lost = random.random_bool(0.05);
        match op {
            Action::Read(_) if lost => {}
            Action::Submit { .. } if lost => {
                ops.push(Concurrent { from, to: None, op: Action::Submit { existing: true } });
            }
            Action::Cancel(_) if lost => {
                ops.push(Concurrent { from, to: None, op: Action::Cancel(None) });
            }
            _ => ops.push(Concurrent { from, to: Some(to), op }),
        }
    }
    (ops, statuses)
}

#[test]
fn a_possible_history_is_accepted() {
    for seed in 0..500 {
        let (ops, _) = generated(seed, 30, 25);
        assert!(is_linearizable(&ops), "seed {seed}: {ops:#?}");
    }
}

#[test]
fn a_stale_read_is_rejected_if_no_order_allows_it() {
    let mut stale = 0;
    let mut rejected = 0;
    let mut compared = 0;
    let mut verdicts = BTreeSet::new();
    for seed in 0..1000 {
        let (mut ops, past) = generated(seed, 4 + seed % 6, 12);
        let mut random = SmallRng::seed_from_u64(seed);

        // Replaces the last read by one that sees an older status.
        let Some(read) = ops.iter().rposition(|op| matches!(op.op, Action::Read(Some(_)))) else { continue };
        let Action::Read(Some(seen)) = ops[read].op else { unreachable!("it was just found to be a read") };
        let Some(seen_index) = past.iter().position(|status| *status == seen).filter(|seen_index| *seen_index > 0)
        else {
            continue;
        };
        ops[read].op = Action::Read(Some(past[random.random_range(0..seen_index)]));
        stale += 1;

        // Brute force confirms the verdict, if the history is short enough for it.
        let is_accepted = is_linearizable(&ops);
        if ops.len() <= 6 {
            compared += 1;
            assert_eq!(is_accepted, brute_force(&ops, &mut Vec::new(), None), "seed {seed}: {ops:#?}");
        }
        rejected += usize::from(!is_accepted);
        verdicts.insert(is_accepted);
    }

    // The generator must have produced enough cases, with both verdicts.
    assert!(stale > 300 && rejected * 10 > stale * 6, "{rejected} of {stale} stale reads were rejected");
    assert!(compared > 100 && verdicts.len() == 2, "{compared} compared, with verdicts {verdicts:?}");
}

#[test]
fn the_search_gives_up_at_its_limit() {
    let reads = (0..20).map(|_| Concurrent { from: 1, to: Some(9), op: Action::Read(None) });
    let impossible = Concurrent { from: 10, to: Some(11), op: Action::Known };
    let ops: Vec<_> = reads.chain([impossible]).collect();
    assert_eq!(linearizable(&*MODEL, &ops, 1000), SearchResult::GaveUp);
}

//! Invariants of the state. Tests check all of them after each command. The invariants that `apply` relies on are also
//! checked, at less cost, when a state is rebuilt from its rows.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use crate::format::codec;
use crate::model::{
    agent,
    array::TaskCounts,
    files::OutputTotals,
    fit,
    gpu_fraction::HUNDREDTHS_PER_GPU,
    ids::Caller,
    job::{Attempt, EndedBy, Job, JobState},
    key::Scope,
    pipeline::{JobCounts, JobOptions, PipelineState},
    provider::ProvisionedWorker,
    registry::{Worker, WorkerState},
};
use crate::state::State;

/// An invariant that does not hold.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Violation(pub String);

impl fmt::Display for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

/// All violated invariants; empty for any state that `apply` can produce.
pub fn check(state: &State) -> Vec<Violation> {
    let mut violations = Violations(Vec::new());
    check_rows(state, &mut violations);

    for (_, job) in state.jobs.iter() {
        check_job(state, job, &mut violations);
    }
    for (_, attempt) in state.attempts.iter() {
        check_attempt(state, attempt, &mut violations);
    }
    for (_, part) in state.log_parts.iter() {
        let known = state.attempt(part.job, part.attempt).is_some();
        violations.check(known, || format!("part {} of {} has no attempt", part.number, part.job));
    }
    for ((job, attempt), _) in state.attempt_usage.iter() {
        let has_ended = state.attempt(*job, *attempt).is_some_and(|attempt| !attempt.is_live());
        violations.check(has_ended, || format!("attempt {attempt} of {job} has usage, but no end"));
    }
    for (worker, _) in state.worker_pasts.iter() {
        let is_known = worker.0 == 0 || state.worker(*worker).is_some();
        violations.check(is_known, || format!("worker {worker} has a past, but no row"));
    }
    for (job, _) in state.reported_progress.iter() {
        let is_unfinished = state.job(*job).is_some_and(|job| !job.state.is_terminal());
        violations.check(is_unfinished, || format!("job {job} has progress after its end"));
    }

    check_pipelines(state, &mut violations);
    check_arrays(state, &mut violations);
    check_gangs(state, &mut violations);
    check_dependencies(state, &mut violations);
    check_files(state, &mut violations);
    check_secrets(state, &mut violations);
    check_queue(state, &mut violations);
    check_workers(state, &mut violations);
    check_parties(state, &mut violations);
    check_events(state, &mut violations);
    violations.0
}

struct Violations(Vec<Violation>);

impl Violations {
    fn check(&mut self, holds: bool, message: impl FnOnce() -> String) {
        if !holds {
            self.0.push(Violation(message()));
        }
    }
}

/// Checks that rows are small, and that the hash and the indexes can be rebuilt from them.
fn check_rows(state: &State, violations: &mut Violations) {
    let rows: Vec<_> = state.rows().collect();
    violations.check(rows.is_sorted_by(|a, b| a.0 < b.0), || "rows are not in key order".to_string());
    for (key, bytes) in &rows {
        violations.check(bytes.len() <= codec::MAX_ROW_BYTES, || format!("row {key:?} has {} bytes", bytes.len()));
    }
    match State::from_rows(rows) {
        Err(corrupt) => violations.check(false, || format!("not rebuilt: {corrupt}")),
        Ok(rebuilt) => {
            violations.check(rebuilt.hash() == state.hash(), || "the rolling hash is not that of the rows".to_string());
            violations
                .check(rebuilt.indexes == state.indexes, || "the indexes do not follow from the rows".to_string());
        }
    }
}

/// Checks that a job's state agrees with its attempts, its cancel request and its retry budgets.
fn check_job(state: &State, job: &Job, violations: &mut Violations) {
    let id = job.id;
    let terminal = job.state.is_terminal();
    violations
        .check(job.reason.is_some() == terminal, || format!("job {id} is {:?}, reason {:?}", job.state, job.reason));
    violations.check(job.finished_at.is_some() == terminal, || format!("job {id}: finished_at does not fit"));

    let attempts: Vec<_> = state.attempts(id).collect();
    let are_numbered_in_order = attempts.iter().map(|attempt| attempt.id.attempt).eq(1..=job.attempt);
    violations.check(are_numbered_in_order, || format!("job {id} has not exactly the attempts 1 to {}", job.attempt));
    // Fences must grow, so that an external system that remembers the highest fence can refuse every older attempt.
    let fences_grow = attempts.is_sorted_by(|a, b| a.id.fence <= b.id.fence);
    violations.check(fences_grow, || format!("fences of job {id} do not grow"));

    // A scheduled or running job has exactly one live attempt, its newest. Other jobs have none.
    let live: Vec<_> = attempts.iter().filter(|attempt| attempt.is_live()).collect();
    let placed = matches!(job.state, JobState::Scheduled | JobState::Running);
    let expected = usize::from(placed);
    violations
        .check(live.len() == expected, || format!("job {id} is {:?} with {} live attempts", job.state, live.len()));
    let only_newest_is_live = live.iter().all(|attempt| attempt.id.attempt == job.attempt);
    violations.check(only_newest_is_live, || format!("an old attempt of job {id} is live"));
    if let (JobState::Running | JobState::Scheduled, Some(attempt)) = (job.state, live.first()) {
        let running = job.state == JobState::Running;
        violations.check(attempt.started_at.is_some() == running, || {
            format!("job {id} is {:?} unlike its attempt", job.state)
        });
    }

    // A cancelled job stays pending only if it is an array whose tasks are still ending.
    let has_tasks = state.array(id).is_some_and(|array| array.tasks.active() > 0);
    if job.cancel.is_some() && job.state == JobState::Pending {
        violations.check(has_tasks, || format!("job {id} is pending although it was cancelled"));
    }

    if let Some(spec) = state.spec(id) {
        let used = [
            (job.retries.infrastructure, spec.retry.infrastructure),
            (job.retries.failure, spec.retry.failure),
            (job.retries.timeout, spec.retry.timeout),
            (job.retries.preemption, spec.retry.preemption),
        ];
        violations
            .check(used.iter().all(|(used, budget)| used <= budget), || format!("job {id} overdrew a retry budget"));
    }
}

fn check_attempt(state: &State, attempt: &Attempt, violations: &mut Violations) {
    let id = attempt.id;
    // An ended attempt may outlive the row of its worker, if the worker was removed.
    let known = state.worker(attempt.worker).is_some();
    let gone = !attempt.is_live() && state.is_revoked(Caller::Agent(attempt.worker));
    violations.check(known || gone, || format!("attempt {id:?} is on no worker"));
    if let Some(end) = &attempt.end {
        violations.check(end.at >= attempt.assigned_at, || format!("attempt {id:?} ended before it was assigned"));
        // A session cannot report its own attempt as dead. So the worker must have a later session by now, unless it is
        // a provisioned worker whose provider has confirmed the agent's exit.
        let session = state.worker(attempt.worker).map(|worker| worker.session);
        let proven = state.provisioned_worker(attempt.worker).is_some_and(ProvisionedWorker::is_retired);
        let is_plausible = end.by != EndedBy::Dead || session != Some(attempt.session) || proven;
        violations.check(is_plausible, || format!("attempt {id:?} was found dead by its own session"));
    }
}

/// Checks that the queue equals the sorted list of all pending jobs.
fn check_queue(state: &State, violations: &mut Violations) {
    let stamp = state.stamp();
    let jobs = state.jobs.iter().map(|(_, job)| job).filter(|job| job.state == JobState::Pending);
    let jobs = jobs.filter(|job| state.hold(job).is_none());
    let jobs = jobs.filter(|job| state.job_options(job.id).is_none_or(|options| options.blockers == 0));
    let (waiting, queued): (Vec<_>, Vec<_>) = jobs.partition(|job| job.not_before.is_some_and(|until| until > stamp));

    let mut orders: Vec<_> =
        queued.iter().filter_map(|job| state.spec(job.id).map(|spec| state.queue_position(job, &spec))).collect();
    orders.sort_unstable();

    let expected: Vec<_> = orders.into_iter().filter_map(|order| state.queued_job(order)).map(|job| job.id).collect();
    let pending: Vec<_> = state.pending().map(|job| job.id).collect();
    violations.check(pending.starts_with(&expected), || format!("the queue is {pending:?}, not {expected:?}"));
    violations.check(pending.len() == expected.len() + waiting.len(), || "jobs in backoff are missing".to_string());

    let released = state.job_options.iter().filter(|(_, options)| options.released.is_some()).count();
    violations
        .check(released == state.indexes.released.len(), || "two jobs have the same place in the queue".to_string());
}

/// Checks the task counts of arrays, and that an array is in the queue exactly as long as a task may start.
fn check_arrays(state: &State, violations: &mut Violations) {
    let mut counts: BTreeMap<_, TaskCounts> = BTreeMap::new();
    for (id, options) in state.job_options.iter() {
        if let Some(((array, position), job)) = options.task().zip(state.job(*id)) {
            if state.is_prepared(*id) {
                let waits = job.state == JobState::Pending && job.attempt == 0 && options.blockers > 0;
                let has_live_array = state.job(array).is_some_and(|array| !array.state.is_terminal());
                violations.check(waits && has_live_array, || format!("prepared task {id} does not wait for its turn"));
            } else {
                counts.entry(array).or_default().count(None, job.state);
            }
            let noted = state.task_state(array, position);
            violations.check(noted == job.state.into(), || format!("task {id} is {:?}, noted as {noted:?}", job.state));
        }
    }

    for (id, array) in state.arrays.iter() {
        let counted = counts.get(id).copied().unwrap_or_default();
        let counts_match = (array.tasks.waiting, array.tasks.live) == (counted.waiting, counted.live);
        violations.check(counts_match, || format!("array {id} has {counted:?}, not {:?}", array.tasks));
        let is_recounted = state.with_prepared_counts(array.clone()) == *array;
        violations.check(is_recounted, || format!("array {id} has miscounted its prepared tasks"));
        let is_within_limit = array.max_parallel == 0 || array.tasks.active() <= array.max_parallel;
        // Lowering the limit stops no task.
        let was_updated = state.job_options(*id).is_some_and(|options| options.extensions.has(JobOptions::UPDATED));
        violations
            .check(is_within_limit || was_updated, || format!("array {id} runs too many tasks: {:?}", array.tasks));

        let Some(job) = state.job(*id) else { continue };
        violations.check(job.state.is_terminal() || !array.is_finished(), || {
            format!("array {id} is {:?}: {array:?}", job.state)
        });
        // An array has one blocker for each unsettled dependency, and one more while none of its tasks may start.
        let options = state.job_options(*id).cloned().unwrap_or_default();
        let unsettled = options.dependency_state().map_or(0, |dependent| dependent.unsettled);
        let blockers_match =
            job.state.is_terminal() || options.blockers == unsettled + u32::from(array.startable() == 0);
        violations.check(blockers_match, || format!("array {id} does not wait as it should"));
    }
}

/// Checks that a gang's members are in the same round on distinct workers, and that no two live rounds share a port.
fn check_gangs(state: &State, violations: &mut Violations) {
    for (id, array) in state.arrays.iter().filter(|(_, array)| array.is_gang() && !array.stopped) {
        let round: Vec<_> = state.round(*id).collect();
        let workers: BTreeSet<_> = round.iter().map(|attempt| attempt.worker).collect();
        let numbers: BTreeSet<_> = round.iter().map(|attempt| (attempt.id.attempt, attempt.id.fence)).collect();
        let is_whole =
            workers.len() == array.tasks.all as usize && numbers.len() == 1 && array.tasks.active() == array.tasks.all;
        violations.check(array.tasks.active() == 0 || is_whole, || format!("gang {id} is not whole: {round:?}"));
    }

    let ports: BTreeSet<_> = state.indexes.ports.iter().map(|(port, _)| port).collect();
    violations.check(ports.len() == state.indexes.ports.len(), || "two rounds have the same port".to_string());
}

/// Checks that each job's count of unsettled dependencies matches its dependency rows, and that exactly the upstream
/// jobs that have ended are queued to have their dependents updated.
fn check_dependencies(state: &State, violations: &mut Violations) {
    let mut open: BTreeMap<_, u32> = BTreeMap::new();
    for (upstream, dependent) in &state.unsettled_dependencies().collect::<Vec<_>>() {
        *open.entry(*dependent).or_default() += 1;
        violations
            .check(state.job(*dependent).is_some(), || format!("{dependent} needs {upstream}, but does not exist"));
        let is_settling = state.indexes.settling.contains(upstream);
        violations.check(state.upstream_result(*upstream).is_some() == is_settling, || {
            format!("{upstream} is not settled as it ends")
        });
    }

    for (id, options) in state.job_options.iter() {
        let is_pending = state.job(*id).is_some_and(|job| job.state == JobState::Pending);
        let Some(dependent) = options.dependency_state() else { continue };
        let rows = open.get(id).copied().unwrap_or_default();
        let keeps_count = is_pending || options.has_ancestry();
        let has_begun = state.job(*id).is_some_and(|job| job.attempt > 0);
        violations.check(!has_begun || rows == 0, || format!("job {id} has begun before what it needs has ended"));
        violations.check(!keeps_count || dependent.unsettled == rows, || {
            format!("job {id} waits for {}, not {rows} jobs", dependent.unsettled)
        });
    }
}

/// Checks the job counts and states of pipelines, and that no API key may do more than its owner.
fn check_pipelines(state: &State, violations: &mut Violations) {
    let mut counts: BTreeMap<_, JobCounts> = BTreeMap::new();
    for (job, options) in state.job_options.iter() {
        if let (Some(pipeline), Some(job)) = (options.pipeline, state.job(*job)) {
            counts.entry(pipeline).or_default().add(job.state);
        }
    }

    for (id, pipeline) in state.pipelines.iter() {
        let counted = counts.get(id).copied().unwrap_or_default();
        violations
            .check(pipeline.jobs == counted, || format!("pipeline {id} has {counted:?}, not {:?}", pipeline.jobs));
        let started = pipeline.state == PipelineState::Created || pipeline.started_at.is_some();
        let cancelled = pipeline.state == PipelineState::Cancelled;
        violations.check(started || cancelled, || format!("pipeline {id} is active, but was never started"));
    }

    for key in state.api_keys() {
        let fits = Some(key.scope) <= Scope::widest(key.owner);
        violations.check(fits, || format!("API key {} may do more than its owner", key.id));
    }
}

/// Checks that each worker's state agrees with its attempts, its stream, its drain and its history of failures.
fn check_workers(state: &State, violations: &mut Violations) {
    for worker in state.workers() {
        let id = worker.id;
        let live = state.live_attempts(id).count();
        violations.check(worker.used == state.occupied_capacity(id), || {
            format!("worker {id}: what is used is not what is taken")
        });
        for gpu in state.indexes.shared_gpus.on(id).iter() {
            violations.check(gpu.used <= HUNDREDTHS_PER_GPU, || format!("worker {id}: a GPU is overcommitted"));
        }
        let fits = match worker.state {
            WorkerState::Ready | WorkerState::Terminated => live == 0,
            WorkerState::Busy | WorkerState::Terminating => live > 0,
            WorkerState::Draining => worker.drain.is_some(),
            _ => true,
        };
        violations.check(fits, || format!("worker {id} is {:?} with {live} live attempts", worker.state));

        if worker.is_serving() || worker.state == WorkerState::Draining {
            violations.check(worker.gateway.is_some(), || format!("worker {id} is ready at no gateway"));
        }
        if worker.drain.is_some() {
            violations.check(!worker.is_serving(), || format!("worker {id} takes jobs although it is drained"));
        }
        if worker.removed_at.is_some() {
            let is_closed = matches!(worker.state, WorkerState::Terminating | WorkerState::Terminated);
            let is_revoked = state.is_revoked(Caller::Agent(id));
            violations.check(is_closed && is_revoked, || format!("worker {id} is not quite removed"));
        }

        violations
            .check(worker.success_rate <= Worker::MAX_SUCCESS_RATE, || format!("worker {id} fares better than well"));
        let in_order = worker.flaps.recent.is_sorted_by(|a, b| a.at <= b.at) && worker.flaps.recent.len() <= 16;
        violations.check(in_order, || format!("worker {id}: its flaps are not in order"));
        if let Some(period) = worker.set_aside {
            let is_valid = period.until > period.since && worker.removed_at.is_none();
            violations.check(is_valid, || format!("worker {id} is set aside for no time, or although it is gone"));
        }
        violations
            .check(!worker.past_sessions.contains(&worker.session), || format!("worker {id}: its session is over"));
    }
}

/// Checks that jobs with files require an agent that supports files, and that totals are the sum of the outputs.
fn check_files(state: &State, violations: &mut Violations) {
    for ((job, _), _) in state.job_files.iter() {
        let oldest =
            state.spec(*job).and_then(|spec| fit::constraints(&spec).iter().filter_map(agent::required_by).max());
        let asks = oldest >= Some(agent::FILES);
        violations.check(asks, || format!("job {job} has files, but may run on any agent"));
    }

    for (owner, outputs) in state.outputs.iter().filter(|(owner, _)| state.kept_outputs(**owner).is_some()) {
        let mut sum = OutputTotals::default();
        state.outputs(*owner, None).for_each(|output| sum.add(&output.bundle));
        violations.check(sum == outputs.all, || format!("the outputs of {owner} are {sum:?}, not {:?}", outputs.all));
    }

    for (owner, _) in &state.indexes.files.consumers {
        violations
            .check(!state.indexes.files.orphans.contains(owner), || format!("{owner:?} is needed while it is removed"));
    }
}

fn check_secrets(state: &State, violations: &mut Violations) {
    for secret in state.secrets() {
        let whole = state.sealed_value(secret.id).len() == secret.len as usize;
        violations.check(whole, || format!("secret {} is not whole", secret.name));
        let is_linked = state.secret_link(secret.id).is_some();
        violations.check(is_linked == secret.is_linked(), || {
            format!("secret {} needs either a value or a link", secret.name)
        });
    }

    let named = state.secrets().count();
    let all = state.secrets.len();
    violations.check(named == all, || format!("{all} secrets, {named} of them by name"));

    let orphan = state.secret_parts.iter().find(|((id, _), _)| state.secret(*id).is_none());
    violations.check(orphan.is_none(), || "a part of a secret that does not exist".to_string());
    let orphan = state.secret_links.iter().find(|(id, _)| state.secret(**id).is_none());
    violations.check(orphan.is_none(), || "a link of a secret that does not exist".to_string());
}

/// Checks that the kept events are complete and in order.
fn check_events(state: &State, violations: &mut Violations) {
    let all = state.events_after(state.newest_dropped_event()).map_or_default(Iterator::collect::<Vec<_>>);
    violations.check(all.len() as u64 == state.events.kept(), || "events are miscounted".to_string());
    let in_order = all.is_sorted_by(|a, b| {
        let next = a.position.index == b.position.index && a.position.offset.checked_add(1) == Some(b.position.offset);
        a.at <= b.at && (next || (a.position.index < b.position.index && b.position.offset == 0))
    });
    violations.check(in_order, || "events are not at their places".to_string());
}

/// Checks the members, that an administrator is left, and the use counts of tokens.
fn check_parties(state: &State, violations: &mut Violations) {
    let Some(cluster) = state.cluster() else {
        return;
    };

    for member in state.members() {
        let id = member.id;
        violations.check(id < cluster.next_node_id, || format!("node {id} was not handed out"));
        let revoked = state.is_revoked(Caller::Node(id));
        violations.check(revoked == member.removed_at.is_some(), || format!("node {id}: revoked unlike removed"));
        if let Some(new_id) = member.replaced_by {
            let links_back = state.member(new_id).is_some_and(|replacement| {
                replacement.replaces.is_some_and(|(node, _)| node == id) && replacement.id > id
            });
            let is_removed = member.removed_at.is_some();
            violations
                .check(links_back && is_removed, || format!("node {id} was replaced by {:?}", member.replaced_by));
        }
        let is_compatible = member.removed_at.is_some() || member.feature_level >= cluster.feature_level;
        violations.check(is_compatible, || format!("node {id} cannot read what the cluster writes"));
    }

    let has_member = state.members().any(|member| member.removed_at.is_none());
    violations.check(has_member, || "the cluster has no member".to_string());
    let has_administrator = state
        .user_identities()
        .any(|identity| matches!(identity.caller, Caller::Admin(_)) && identity.revoked_at.is_none());
    violations.check(has_administrator, || "the cluster has no administrator".to_string());

    for token in state.tokens() {
        let use_rows = state.token_uses(token.id).count();
        // An expired token is deleted in steps, so some of the rows of its uses may already be gone.
        let is_partly_deleted = token.retained_until() <= state.stamp() && use_rows < token.used as usize;
        let rows_match = use_rows == token.used as usize || is_partly_deleted;
        violations.check(rows_match && token.used <= token.uses, || format!("token {} is overused", token.id));
        let is_used_up = token.used == token.uses;
        violations
            .check(token.used_up_at.is_some() == is_used_up, || format!("token {}: used up unlike its uses", token.id));
    }
}

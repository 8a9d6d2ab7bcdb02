//! Runs random files with held jobs, while users approve, reject and cancel them, and retry the pipeline in every way.
//!
//! - A `success` job starts only if each held job among its ancestors was approved when it was last decided.
//! - If nothing fails and everything is approved, exactly the jobs run that no skipped approval precedes.

use std::{collections::BTreeSet, fmt::Write as _};

use hodei_proto::v1::PipelineSource;
use hodei_state::{
    command::{Command, StartJob},
    dependencies::planned_job_id,
    extensions::Extensions,
    ids::{JobId, PipelineId},
    job::{Job, JobState},
    level::FEATURE_LEVEL,
    mark::Mark,
};
use hodei_test_support::sample;

use super::{
    cluster::{ADMIN, Cluster},
    generate::Random,
};
use crate::pipelinefile::{Plan, Repair, Run, parse};

const MAX_RETRIES: usize = 4;
/// The first job writes `v=yes` when it succeeds, and the parameter `on` is false.
const CONDITIONS: [(&str, bool); 4] =
    [("!${params.on}", true), ("${params.on}", false), ("${j0.v:-no} == yes", true), ("${j0.v:-no} == no", false)];

/// A job of the file. It is named after its position, and follows its ancestors.
#[derive(Clone, Default)]
struct Declared {
    depends_on: Vec<String>,
    ancestors: BTreeSet<usize>,
    is_held: bool,
    runs_always: bool,
    allow_failure: bool,
    /// The condition, and whether it holds.
    condition: Option<(&'static str, bool)>,
}

fn generate(random: &mut Random) -> Vec<Declared> {
    let mut jobs = vec![Declared::default()];
    let count = 3 + random.below(6);
    for at in 1..count {
        let mut parents: Vec<_> = (1..at).filter(|_| random.one_in(2)).chain([0]).collect();
        let mut depends_on: Vec<_> = parents.iter().map(|parent| format!("j{parent}")).collect();
        if at == count - 1 && random.one_in(2) {
            parents = (0..at).collect();
            depends_on = vec!["*".to_owned()];
        }

        let older = parents.iter().flat_map(|parent| &jobs[*parent].ancestors);
        jobs.push(Declared {
            depends_on,
            ancestors: older.chain(&parents).copied().collect(),
            is_held: random.one_in(3),
            runs_always: random.one_in(5),
            allow_failure: random.one_in(3),
            condition: CONDITIONS.get(random.below(8)).copied(),
        });
    }
    jobs
}

fn file(jobs: &[Declared]) -> String {
    let mut file = "name = 'p'\ndefaults.run = 'x'\nparams.on = {type = 'bool', default = false}\n".to_owned();
    for (at, Declared { depends_on, is_held, runs_always, allow_failure, condition, .. }) in jobs.iter().enumerate() {
        let terms: Vec<_> =
            runs_always.then_some("always").into_iter().chain(condition.map(|(text, _)| text)).collect();
        writeln!(file, "[jobs.j{at}]\ndepends_on = {depends_on:?}\nif = {terms:?}").unwrap();
        writeln!(file, "hold = {is_held}\nallow_failure = {allow_failure}").unwrap();
    }
    file
}

fn plan(jobs: &[Declared]) -> Plan {
    parse(&file(jobs), &[].into()).unwrap_or_else(|bad| panic!("{bad}\n{}", file(jobs)))
}

struct Release {
    seed: u64,
    random: Random,
    jobs: Vec<Declared>,
    cluster: Cluster,
    id: PipelineId,
    run: Run,
    /// The jobs that a user has released or marked as succeeded when they were last decided.
    approved: BTreeSet<usize>,
    /// The jobs that have run or were approved.
    reached: BTreeSet<usize>,
}

impl Release {
    fn new(seed: u64) -> Self {
        let mut random = Random(seed);
        let jobs = generate(&mut random);
        let run = Run::new(plan(&jobs), PipelineSource::default()).unwrap();
        let cluster = Cluster::new(FEATURE_LEVEL);
        let id = PipelineId(0x0199_a1b2_0001_7000_8000_0000_0000_0001);
        Self { seed, random, jobs, cluster, id, run, approved: BTreeSet::new(), reached: BTreeSet::new() }
    }

    fn job(&self, at: usize) -> Option<&Job> {
        self.cluster.state.job(planned_job_id(self.id, &format!("j{at}")))
    }

    /// Submits the current run, and decides its jobs in the order of the file until all have ended.
    fn finish(&mut self, has_faults: bool) {
        self.id.0 += 1;
        self.cluster.submit(self.id, &self.run);

        for at in 0..self.jobs.len() {
            self.cluster.schedule();
            let Some(id) = self.job(at).map(|job| job.id) else { continue };
            self.approved.remove(&at);

            if self.job(at).is_some_and(|job| job.state == JobState::Pending) {
                self.decide(at, id, has_faults);
                self.cluster.schedule();
            }
            if self.job(at).is_some_and(|job| job.attempt > 0) {
                self.check_start(at);
                self.reached.insert(at);
                let is_success = !(has_faults && self.random.one_in(4));
                self.cluster.exit(id, is_success, is_success);
            }
        }
        self.cluster.schedule();
        assert!(self.cluster.state.pipeline(self.id).unwrap().all_jobs_ended(), "{}", self.describe());
    }

    /// Acts as the user who finds a held job.
    fn decide(&mut self, at: usize, job: JobId, has_faults: bool) {
        let choice = self.random.below(if has_faults { 4 } else { 2 });
        match choice {
            0 => {
                let request = JobId(job.0 + 1);
                let (constraints, extensions) = (Vec::new(), Extensions::default());
                let start = StartJob { job, request, rerun_if_ended: false, spec: None, constraints, extensions };
                self.cluster.apply(ADMIN, Command::StartJob(Box::new(start)));
            }
            1 => self.cluster.mark(job, Mark::Succeeded),
            2 => self.cluster.mark(job, Mark::Failed),
            _ => drop(self.cluster.apply(ADMIN, Command::CancelJob { job, reason: String::new() })),
        }

        if choice < 2 {
            self.approved.insert(at);
            self.reached.insert(at);
        }
    }

    fn check_start(&self, at: usize) {
        let guards = self.jobs[at].ancestors.iter().filter(|_| !self.jobs[at].runs_always).chain([&at]);
        for held in guards.filter(|other| self.jobs[**other].is_held) {
            assert!(self.approved.contains(held), "j{at} runs without the approval of j{held}: {}", self.describe());
        }
    }

    /// Prepares a retry: a plain one, one from a job, or one whose file lacks a condition.
    fn retry(&mut self) {
        let previous = plan(&self.jobs);
        let at = self.random.below(self.jobs.len());
        let is_changed = self.random.one_in(2) && self.jobs[at].condition.take().is_some();
        let from = [format!("j{}", self.random.below(self.jobs.len()))];

        let from = if self.random.one_in(2) { &from[..] } else { &[] };
        let repair = Repair { from, previous_plan: is_changed.then_some(&previous), has_new_uploads: false };
        self.run = Run::retry(&self.cluster.state, self.id, plan(&self.jobs), self.run.source.clone(), repair).unwrap();
    }

    fn describe(&self) -> String {
        format!("seed {}\n{}", self.seed, file(&self.jobs))
    }
}

#[test]
fn what_was_never_approved_does_not_run() {
    for seed in 0..sample::of(160) {
        let mut release = Release::new(seed);
        for _ in 0..MAX_RETRIES {
            release.finish(true);
            release.retry();
            if release.run.plan.jobs.is_empty() {
                break;
            }
        }
    }
}

#[test]
fn only_a_skipped_approval_skips_the_jobs_after_it() {
    for seed in 0..sample::of(80) {
        let mut release = Release::new(seed);
        release.finish(false);

        let holds = |job: &Declared| job.condition.is_none_or(|(_, holds)| holds);
        let jobs = &release.jobs;
        let is_blocked = |job: &Declared| job.ancestors.iter().any(|at| jobs[*at].is_held && !holds(&jobs[*at]));
        let expected =
            (0..jobs.len()).filter(|at| holds(&jobs[*at]) && (jobs[*at].runs_always || !is_blocked(&jobs[*at])));
        assert_eq!(release.reached, expected.collect(), "{}", release.describe());
    }
}

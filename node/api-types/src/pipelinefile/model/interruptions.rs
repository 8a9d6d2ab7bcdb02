//! Cancels or replaces a release at every step, with each of its jobs failing in turn. The checks know only what the
//! jobs did:
//!
//! - a deployment that has begun is finished or rolled back, and the step after the rollback runs;
//! - a rollback starts only after the deployment has stopped;
//! - without a failure, a finished deployment stays;
//! - a replacement lets a deployment and its smoke test finish, and overlaps with no job of the old run.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use hodei_proto::v1::PipelineSource;
use hodei_state::{
    command::Command,
    dependencies::{REPAIR_LEVEL, planned_job_id},
    extensions::Extensions,
    ids::{JobId, PipelineId},
    invariants,
    job::JobState,
    level::FEATURE_LEVEL,
};
use hodei_test_support::sample;

use super::{
    cluster::{ADMIN, Cluster},
    trial::{Checked, agree},
};
use crate::pipelinefile::{Run, parse};

const OLD: PipelineId = PipelineId(0x0199_a1b2_0001_7000_8000_0000_0000_0001);
const NEW: PipelineId = PipelineId(OLD.0 + 1);
const DEPLOYMENT: [&str; 2] = ["migrate", "deploy"];
const DEPLOYS: [&str; 3] = [
    "deploy.depends_on = 'migrate'",
    "deploy.depends_on = 'test'",
    "deploy = {depends_on = 'migrate', array = {count = 2, max_parallel = 1}}",
];
const ROLLBACKS: [&str; 2] = [
    "back = {depends_on = 'smoke', if = 'failure', undoes = ['migrate', 'deploy']}",
    "page = {depends_on = 'smoke', if = 'failure', matrix.to = ['ops', 'dev']}
    back = {depends_on = 'page', undoes = ['migrate', 'deploy']}",
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Interrupt {
    Cancel,
    ReplaceInGroup,
    ReplaceBySchedule,
}

struct Release {
    cluster: Cluster,
    failing: Option<&'static str>,
    running: VecDeque<(JobId, String)>,
    started: BTreeSet<String>,
    /// The jobs that a cancel has stopped while they ran.
    stopped: BTreeSet<String>,
    has_failed: bool,
}

fn run_of(jobs: &str) -> Run {
    let file = format!("name = 'p'\ndefaults.run = 'x'\n[jobs]\n{jobs}");
    let source = PipelineSource { replace: "main".to_owned(), ..PipelineSource::default() };
    Run::new(parse(&file, &BTreeMap::new()).unwrap(), source).unwrap()
}

impl Release {
    fn new(level: u32, run: &Run, failing: Option<&'static str>) -> Self {
        let mut cluster = Cluster::new(level);
        cluster.submit(OLD, run);
        let (running, started, stopped) = Default::default();
        Self { cluster, failing, running, started, stopped, has_failed: false }
    }

    /// Starts the queued jobs or, if there are none, ends the oldest running job. Returns false if nothing is left.
    fn step(&mut self) -> Result<bool, String> {
        let attempts = self.cluster.schedule();
        for attempt in &attempts {
            let name = self.cluster.state.spec(attempt.job).unwrap().name.unwrap();
            let conflicts = |other: &str| name == "next" || (name == "back" && DEPLOYMENT.contains(&other));
            if let Some((_, other)) = self.running.iter().find(|(_, other)| conflicts(other)) {
                return Err(format!("{name} runs beside {other}"));
            }
            self.started.insert(name.clone());
            self.running.push_back((attempt.job, name));
        }
        if !attempts.is_empty() {
            return Ok(true);
        }

        let Some((job, name)) = self.running.pop_front() else { return Ok(false) };
        let fails = self.failing == Some(name.as_str());
        if self.cluster.state.job(job).unwrap().cancel.is_some() {
            self.stopped.insert(name);
        } else {
            self.has_failed |= fails;
        }
        self.cluster.exit(job, !fails, false);
        Ok(true)
    }

    fn interrupt(&mut self, interrupt: Interrupt) {
        let extensions = match interrupt {
            Interrupt::ReplaceInGroup => return self.cluster.submit(NEW, &run_of("next = {}")),
            Interrupt::ReplaceBySchedule => Extensions::default().with(Command::AS_REPLACED, &()),
            Interrupt::Cancel => Extensions::default(),
        };
        self.cluster.apply(ADMIN, Command::CancelPipeline { pipeline: OLD, reason: String::new(), extensions });
    }

    /// Interrupts the release after so many steps, and runs it to its end.
    fn check(mut self, steps: usize, interrupt: Interrupt) -> Checked {
        for _ in 0..steps {
            self.step()?;
        }
        let had_smoke_test = self.started.contains("smoke");
        let must_finish = interrupt != Interrupt::Cancel && self.started.contains("migrate");
        self.interrupt(interrupt);
        while self.step()? {}

        let state = &self.cluster.state;
        let has_run = |name: &str| self.started.contains(name);
        let has_succeeded = |name: &str| state.job(planned_job_id(OLD, name)).unwrap().state == JobState::Succeeded;
        let has_begun = DEPLOYMENT.into_iter().any(has_run);
        let is_deployed = DEPLOYMENT.into_iter().all(has_succeeded);
        let is_sound = is_deployed && !self.has_failed;

        agree("a replacement stops a deployment", &(must_finish && !self.stopped.is_empty()), &false)?;
        agree("the rollback runs", &has_run("back"), &(has_begun && !is_sound))?;
        agree("the step after the rollback is missing", &(has_run("back") && !has_run("reopen")), &false)?;
        agree("the smoke test runs", &has_run("smoke"), &(had_smoke_test || (must_finish && is_deployed)))?;
        agree("the new run starts", &has_run("next"), &(interrupt == Interrupt::ReplaceInGroup))?;
        agree("the old run ends", &state.pipeline(OLD).unwrap().all_jobs_ended(), &true)?;
        agree("violations", &invariants::check(state), &Vec::new())
    }
}

fn faults(level: u32, deploy: &str, rollback: &str) -> Vec<String> {
    let jobs = format!(
        "test = {{}}
        migrate.depends_on = 'test'
        {deploy}
        smoke.depends_on = ['migrate', 'deploy']
        {rollback}
        reopen.depends_on = 'back'"
    );
    let run = run_of(&jobs);

    let mut faults = Vec::new();
    for failing in [None, Some("test"), Some("migrate"), Some("deploy"), Some("smoke")] {
        let mut undisturbed = Release::new(level, &run, failing);
        for steps in (0..).take_while(|_| undisturbed.step().unwrap()) {
            for interrupt in [Interrupt::Cancel, Interrupt::ReplaceInGroup, Interrupt::ReplaceBySchedule] {
                if let Err(fault) = Release::new(level, &run, failing).check(steps, interrupt) {
                    faults.push(format!("{interrupt:?} after {steps} steps, {failing:?} fails: {fault}\n{jobs}"));
                }
            }
        }
    }
    faults
}

#[test]
fn no_cancel_and_no_replacement_leaves_half_a_deployment() {
    for (deploy, rollback) in DEPLOYS.into_iter().zip(ROLLBACKS.into_iter().cycle()).step_by(sample::stride()) {
        assert_eq!(faults(FEATURE_LEVEL, deploy, rollback).first(), None);
    }
}

#[test]
fn the_model_finds_the_faults_of_level_6() {
    let faults = faults(REPAIR_LEVEL - 1, DEPLOYS[0], ROLLBACKS[0]);
    for expected in ["a replacement stops a deployment", "the rollback runs: false"] {
        assert!(faults.iter().any(|fault| fault.contains(expected)), "no fault like {expected:?}");
    }
}

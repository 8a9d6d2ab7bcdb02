//! A release whose jobs have effects: a deployment, a load that must not repeat, a rollback, a teardown and a report.
//!
//! Jobs fail, cannot start or lose their worker, runs are cancelled, and retries follow until one is green. The
//! [`Site`] knows only what the jobs did to it, and nothing of the rules for conditions and retries.

use std::collections::BTreeMap;

use hodei_proto::v1::PipelineSource;
use hodei_state::{
    command::{Command, JobFinished},
    dependencies::ROLLBACK_LEVEL,
    extensions::Extensions,
    ids::{AttemptRef, PipelineId},
    invariants,
    job::{Reason, StartFailure},
    level::FEATURE_LEVEL,
    pipeline::PipelineState,
};

use super::{
    cluster::{ADMIN, Cluster, NODE},
    generate::Random,
    sample,
    trial::{Checked, agree},
};
use crate::pipelinefile::{Repair, Run, parse};

/// Jobs fail in so many runs.
const RUNS_WITH_FAULTS: u128 = 6;
const MAX_IDLE_ROUNDS: usize = 1_000;
const FIRST_ID: u128 = 0x0199_a1b2_0001_7000_8000_0000_0000_0001;

#[derive(Clone, Copy, Debug, PartialEq)]
enum End {
    Succeeds,
    FailsHalfway,
    CannotStart,
    /// The worker is lost before it reports anything, and has or has not started the job.
    IsLost {
        has_started: bool,
    },
}

#[derive(Clone, Copy, Debug, Default, PartialEq)]
enum Release {
    #[default]
    Previous,
    Broken,
    New,
}

/// What the jobs work on.
#[derive(Default)]
struct Site {
    release: Release,
    /// As far as anybody can tell, a deployment has started, and no rollback has finished since.
    may_be_deployed: bool,
    has_database: bool,
    /// Deployments are numbered from 1. This is the newest.
    deployment: u32,
    /// The newest one that a rollback may have touched.
    rolled_back: u32,
    /// The newest one when the rows were loaded.
    loaded_after: Option<u32>,
    does_load_follow_deployment: bool,
    has_reported: bool,
}

impl Site {
    /// Whether the rows are loaded, and nothing that they rest on was rolled back.
    fn is_loaded(&self) -> bool {
        self.loaded_after.is_some_and(|after| !self.does_load_follow_deployment || after > self.rolled_back)
    }

    fn run(&mut self, job: &str, end: End) -> Checked {
        let has_started = !matches!(end, End::CannotStart | End::IsLost { has_started: false });
        let is_success = end == End::Succeeds;
        match job {
            "start" => self.has_database |= is_success,
            "teardown" => self.has_database &= !has_started,
            "load" | "smoke" if !self.has_database => return Err(format!("{job} runs without its database")),
            "load" if self.is_loaded() => return Err("the rows are loaded twice".to_owned()),
            "load" => self.loaded_after = is_success.then_some(self.deployment),
            "deploy" => {
                self.deployment += 1;
                self.may_be_deployed |= end != End::CannotStart;
                if has_started {
                    self.release = if is_success { Release::New } else { Release::Broken };
                }
            }
            "rollback" if !self.may_be_deployed => return Err("a rollback removes the good release".to_owned()),
            "rollback" => {
                self.may_be_deployed = !is_success;
                if end != End::CannotStart {
                    self.rolled_back = self.deployment;
                }
                if has_started {
                    self.release = if is_success { Release::Previous } else { Release::Broken };
                }
            }
            "report" => self.has_reported = true,
            _ => {}
        }
        Ok(())
    }
}

fn generate(random: &mut Random) -> (String, Site) {
    let does_load_follow_deployment = random.one_in(3);
    let mut choose = |choices: &[&'static str]| choices[random.below(choices.len())];
    let load = if does_load_follow_deployment { "['audit', 'deploy']" } else { "'audit'" };
    let deploy = if does_load_follow_deployment { "'test'" } else { choose(&["'test'", "['test', 'load']"]) };
    let smoke = choose(&["['deploy', 'start']", "['deploy', 'load']"]);
    let mail = choose(&["'load'", "['load', 'smoke']", "['load', 'start']"]);
    let teardown = choose(&["'*'", "['load', 'smoke']"]);
    let report = choose(&["'failure'", "'always'", "'failure', undoes = []"]);
    let rollback = choose(&[
        "jobs.rollback = {depends_on = 'smoke', if = 'failure', undoes = 'deploy'}",
        "jobs.rollback = {depends_on = '*', if = 'failure', undoes = 'deploy'}",
        "jobs.page = {depends_on = 'smoke', if = 'failure'}\njobs.rollback = {depends_on = 'page', undoes = 'deploy'}",
    ]);
    let file = format!(
        "name = 'release'
        defaults = {{run = 'x', retry.infrastructure = 0}}
        jobs.start = {{}}
        jobs.test = {{}}
        jobs.audit = {{depends_on = 'start', allow_failure = true}}
        jobs.load.depends_on = {load}
        jobs.deploy.depends_on = {deploy}
        jobs.smoke.depends_on = {smoke}
        jobs.mail.depends_on = {mail}
        jobs.teardown = {{depends_on = {teardown}, if = 'always', undoes = 'start'}}
        jobs.report = {{depends_on = '*', if = {report}}}
        {rollback}"
    );
    (file, Site { does_load_follow_deployment, ..Site::default() })
}

struct Night {
    cluster: Cluster,
    random: Random,
    site: Site,
    /// What has happened, for the message of a fault.
    story: Vec<String>,
}

impl Night {
    fn retry_until_green(&mut self, file: &str) -> Checked {
        let plan = parse(file, &BTreeMap::new()).unwrap();
        let mut run = Run::new(plan.clone(), PipelineSource::default()).unwrap();
        for number in 0..=RUNS_WITH_FAULTS {
            let id = PipelineId(FIRST_ID + number);
            self.story.push(format!("run {number}:"));
            self.cluster.submit(id, &run);
            if self.run_to_end(id, number < RUNS_WITH_FAULTS)? == PipelineState::Succeeded {
                agree("the release after a green run", &self.site.release, &Release::New)?;
                agree("the rows are loaded", &self.site.is_loaded(), &true)?;
                agree("the database is left over", &self.site.has_database, &false)?;
                return agree("violations", &invariants::check(&self.cluster.state), &Vec::new());
            }
            run = Run::retry(&self.cluster.state, id, plan.clone(), run.source, Repair::default()).unwrap();
            if run.plan.jobs.is_empty() {
                return agree("the release when nothing is left to do", &self.site.release, &Release::New);
            }
        }
        Err("a run without faults is not green".to_owned())
    }

    fn run_to_end(&mut self, id: PipelineId, has_faults: bool) -> Result<PipelineState, String> {
        let mut running = self.next_attempts(id)?;
        let mut may_stay_broken = false;
        let mut is_cancelled = false;
        self.site.has_reported = false;
        while !running.is_empty() {
            let attempt = running.swap_remove(self.random.below(running.len()));
            let job = self.cluster.state.spec(attempt.job).unwrap().name.unwrap();
            let end = if has_faults { self.random_end() } else { End::Succeeds };
            self.story.push(format!("  {job}: {end:?}"));
            self.site.run(&job, end)?;
            self.report(attempt, end);
            may_stay_broken |= matches!(&*job, "page" | "rollback") && end != End::Succeeds;
            // The site could not tell a job that a cancel stops from one that has succeeded.
            if has_faults && running.is_empty() && self.random.one_in(20) {
                self.story.push("  cancel".to_owned());
                let cancel =
                    Command::CancelPipeline { pipeline: id, reason: String::new(), extensions: Extensions::default() };
                self.cluster.apply(ADMIN, cancel);
                is_cancelled = true;
            }
            running.extend(if running.is_empty() { self.next_attempts(id)? } else { self.cluster.schedule() });
        }
        if self.site.release == Release::Broken && !may_stay_broken && !is_cancelled {
            return Err("half a deployment stays".to_owned());
        }
        let state = &self.cluster.state;
        let pipeline = state.pipeline(id).unwrap();
        if pipeline.progress().unwrap().failed.is_some() && !is_cancelled && !self.site.has_reported {
            return Err("a failure is not reported".to_owned());
        }
        Ok(state.pipeline_state(pipeline))
    }

    /// Waits until jobs start or the pipeline has ended. After several losses, the worker is set aside for a while.
    fn next_attempts(&mut self, id: PipelineId) -> Result<Vec<AttemptRef>, String> {
        for _ in 0..MAX_IDLE_ROUNDS {
            let started = self.cluster.schedule();
            if !started.is_empty() || self.cluster.state.pipeline(id).unwrap().all_jobs_ended() {
                return Ok(started);
            }
        }
        Err("nothing runs, and work waits for ever".to_owned())
    }

    fn random_end(&mut self) -> End {
        match self.random.below(24) {
            0 | 1 => End::FailsHalfway,
            2 => End::CannotStart,
            3 => End::IsLost { has_started: true },
            4 => End::IsLost { has_started: false },
            _ => End::Succeeds,
        }
    }

    fn report(&mut self, attempt: AttemptRef, end: End) {
        let result = self.cluster.result(attempt.job, end == End::Succeeds, false);
        let command = match end {
            End::Succeeds | End::FailsHalfway => Command::JobFinished(Box::new(result)),
            End::CannotStart => {
                let reason = Reason::CouldNotStart { cause: StartFailure::NotFound, message: "no such file".into() };
                Command::JobFinished(Box::new(JobFinished { reason, ..result }))
            }
            End::IsLost { .. } => Command::AttemptLost { attempt },
        };
        self.cluster.apply(NODE, command);
    }
}

fn faults(level: u32, seeds: u64) -> impl Iterator<Item = String> {
    (0..seeds).filter_map(move |seed| {
        let mut random = Random(seed);
        let (file, site) = generate(&mut random);
        let mut night = Night { cluster: Cluster::new(level), random, site, story: Vec::new() };
        let fault = night.retry_until_green(&file).err()?;
        Some(format!("seed {seed}: {fault}\n{}\n{file}", night.story.join("\n")))
    })
}

#[test]
fn a_green_result_means_that_the_new_release_is_live_and_no_load_ran_twice() {
    let seeds = std::env::var("HODEI_SIM_SEEDS").map_or(sample::of(400), |seeds| seeds.parse().unwrap());
    if let Some(fault) = faults(FEATURE_LEVEL, seeds).next() {
        panic!("{fault}");
    }
}

#[test]
fn the_model_finds_the_faults_of_level_5() {
    for expected in ["removes the good release", "loaded twice"] {
        assert!(faults(ROLLBACK_LEVEL - 1, 400).any(|fault| fault.contains(expected)), "no fault like {expected:?}");
    }
}

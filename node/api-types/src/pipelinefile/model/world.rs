//! Several pipelines and single jobs that compete for limits and GPUs.

use std::collections::BTreeMap;

use hodei_proto::v1::{QueueJobRequest, SubmitJobRequest};
use hodei_state::{
    command::{Command, PutLimit, Submission},
    extensions::Extensions,
    ids::{JobId, PipelineId},
    invariants,
    mark::MARK_LEVEL,
    pipeline::{PipelineState, SCHEDULED_PIPELINES_LEVEL},
};

use super::{
    cluster::{ADMIN, Cluster, NODE},
    generate::{LIMITS, Random, generate},
    reference::Job,
    trial::{Checked, Made, Trial, agree},
};
use crate::{convert::submissions::submission, jobfile};

/// From this run on, no job fails.
const MAX_RUNS: usize = 4;
const FIRST_ID: u128 = 0x0199_a1b2_0001_7000_8000_0000_0000_0001;

#[derive(Clone, Copy)]
pub struct Setting {
    pub level: u32,
    pub is_second_version: bool,
    /// Whether to check the promises of version 2 and level 5.
    pub has_promises: bool,
}

pub struct World {
    setting: Setting,
    cluster: Cluster,
    random: Random,
    most: BTreeMap<&'static str, usize>,
    /// In the order in which their current runs were submitted.
    live: Vec<Trial>,
    /// Their next runs are still to be submitted.
    idle: Vec<Trial>,
    /// The single jobs that can run, with their limits.
    singles: BTreeMap<JobId, Vec<&'static str>>,
    ids: u128,
}

impl World {
    pub fn new(seed: u64, setting: Setting) -> Self {
        let cluster = Cluster::new(setting.level);
        let most = LIMITS.map(|limit| (limit, 1)).into();
        let (live, idle, singles) = Default::default();
        Self { setting, cluster, random: Random(seed), most, live, idle, singles, ids: FIRST_ID }
    }

    pub fn with_old_leader(mut self) -> Self {
        self.cluster.has_old_leader = true;
        self
    }

    pub fn check(mut self) -> Checked {
        let Setting { level, is_second_version, .. } = self.setting;
        for _ in 0..=self.random.below(4) {
            let (file, reference) = generate(&mut self.random, level, is_second_version);
            let replace = if level >= SCHEDULED_PIPELINES_LEVEL && self.random.one_in(3) { "group" } else { "" };
            self.idle.push(Trial::new(file, reference, replace));
        }
        if self.random.one_in(2) {
            let put =
                PutLimit { name: "b".into(), running: Some(Some(2)), weight: None, extensions: Extensions::default() };
            self.cluster.apply(ADMIN, Command::PutLimit(Box::new(put)));
            self.most.insert("b", 2);
        }
        self.run().map_err(|why| self.live.iter().fold(why, |text, trial| format!("{text}\n\n{}", trial.file)))?;
        agree("violations", &invariants::check(&self.cluster.state), &Vec::new())
    }

    fn run(&mut self) -> Checked {
        let mut is_rested = false;
        while !(self.live.is_empty() && self.idle.is_empty() && self.singles.is_empty()) {
            let running: Vec<_> = self
                .live
                .iter()
                .enumerate()
                .flat_map(|(it, trial)| trial.running().map(move |(at, _)| (it, at)))
                .collect();
            let singles: Vec<_> = self.singles.keys().copied().filter(|job| self.runs(*job)).collect();
            let choice = self.random.below((running.len() + singles.len()).max(1));
            if running.is_empty()
                && singles.is_empty()
                && is_rested
                && !(self.live.is_empty() && self.singles.is_empty())
            {
                return Err("nothing runs, and work waits for ever".to_owned());
            }
            match self.random.below(40) {
                0..6 if !self.idle.is_empty() => self.submit()?,
                6 if !self.live.is_empty() => self.submit_single(),
                fault @ 7..10 => {
                    if let Some(trial) = self.live.iter_mut().filter(|trial| trial.has_faults).nth(self.random.below(2))
                    {
                        if fault == 7 {
                            trial.cancel(&mut self.cluster);
                        } else {
                            trial.cancel_job(&mut self.cluster, &mut self.random);
                        }
                    }
                }
                10..16 if self.setting.level >= MARK_LEVEL && !self.live.is_empty() => {
                    let trial = self.random.below(self.live.len());
                    self.live[trial].mark_job(&mut self.cluster, &mut self.random);
                }
                _ if choice < running.len() => {
                    self.live[running[choice].0].exit(&mut self.cluster, running[choice].1, &mut self.random);
                    self.live[running[choice].0].reference.resume_replacement();
                }
                _ if !singles.is_empty() => {
                    self.cluster.exit(singles[choice - running.len()], true, false);
                    self.singles.remove(&singles[choice - running.len()]);
                }
                _ => {}
            }
            // Jobs stay in the queue for some steps, where cancels and marks find them.
            is_rested = !self.random.one_in(4);
            self.lead(is_rested)?;
        }
        Ok(())
    }

    fn runs(&self, job: JobId) -> bool {
        self.cluster.state.job(job).is_some_and(|job| job.attempt > 0)
    }

    fn submit(&mut self) -> Checked {
        let mut trial = self.idle.swap_remove(self.random.below(self.idle.len()));
        let replaces = trial.runs.is_empty() && !trial.run.source.replace.is_empty();
        let waiting: Vec<_> = self.live.iter().filter(|it| it.waits(&self.cluster.state)).map(Trial::id).collect();
        self.ids += 1;
        let submitted = trial.submit(&mut self.cluster, PipelineId(self.ids));
        let state = &self.cluster.state;
        for older in self.live.iter_mut().filter(|older| replaces && !older.run.source.replace.is_empty()) {
            let is_cancelled = state.pipeline(older.id()).unwrap().state == PipelineState::Cancelled;
            let may_go_on = if older.reference.has_rollback_rules {
                older.reference.is_handling_failure() || older.reference.is_deploying()
            } else {
                older.reference.jobs.iter().any(Job::has_failed)
            };
            if older.reference.is_cancelled {
                continue;
            }
            if is_cancelled && older.reference.is_handling_failure() {
                let states: Vec<_> = older.reference.jobs.iter().map(|job| (&job.name, job.status)).collect();
                return Err(format!("a replacement cuts off a failure handler: {states:?}"));
            }
            if is_cancelled && older.reference.is_deploying() {
                return Err("a replacement cuts off a deployment".to_owned());
            }
            older.reference.is_replaced |= older.reference.is_deploying();
            if is_cancelled {
                older.reference.replace(waiting.contains(&older.id()));
            } else if !may_go_on {
                return Err("a pipeline is not replaced".to_owned());
            }
        }
        self.live.push(trial);
        submitted
    }

    /// A job that fits no worker, or is held, stays for ever and must block nobody.
    fn submit_single(&mut self) {
        let limits = self.random.limits(2);
        let gpu = self.random.below(4);
        let hold = self.random.one_in(4);
        let priority = ["-1", "0", "1"][self.random.below(3)];
        let file = format!("run = 'x'\nlimits = {limits:?}\nresources.gpu = {gpu}\npriority = {priority}");
        self.ids += 1;
        let id = JobId(self.ids);
        let spec = Some(jobfile::parse(&file).unwrap().into_spec());
        let job = Some(QueueJobRequest { id: id.to_string(), spec, ..Default::default() });
        let submission = submission(SubmitJobRequest { job, ..Default::default() }, None).unwrap();
        self.cluster.apply(ADMIN, Submission { hold, ..submission }.into_command());
        self.singles.extend((gpu <= 2 && !hold).then_some((id, limits)));
    }

    /// Lets the leader act, and checks what has come of it.
    fn lead(&mut self, starts_jobs: bool) -> Checked {
        self.cluster.settle();
        let started = if starts_jobs { self.cluster.schedule() } else { Vec::new() };
        for trial in &mut self.live {
            trial.compare(&self.cluster.state, &started)?;
        }
        self.check_limits()?;
        if self.setting.has_promises {
            self.live.iter().try_for_each(|trial| trial.check_no_failure_is_passed(&self.cluster.state))?;
            self.check_order()?;
        }
        while let Some(at) = self.live.iter().position(|trial| !trial.is_open()) {
            self.end(at)?;
        }
        Ok(())
    }

    fn check_limits(&self) -> Checked {
        let holders = self.live.iter().filter(|trial| trial.is_open() && !trial.waits(&self.cluster.state));
        for (limit, most) in &self.most {
            let used = |trial: &Trial| {
                let is_own = trial.run.plan.limits.iter().any(|own| own == limit);
                if is_own { 1 } else { trial.running().filter(|(_, job)| job.limits.contains(limit)).count() }
            };
            let singles = self.singles.iter().filter(|(job, limits)| self.runs(**job) && limits.contains(limit));
            if holders.clone().map(used).sum::<usize>() + singles.count() > *most {
                return Err(format!("the limit {limit} is exceeded"));
            }
        }
        let in_group = holders.filter(|trial| !trial.run.source.replace.is_empty()).count();
        if in_group > 1 { Err("a pipeline runs beside the one that it replaces".to_owned()) } else { Ok(()) }
    }

    fn check_order(&self) -> Checked {
        let state = &self.cluster.state;
        for (at, earlier) in self.live.iter().enumerate().filter(|(_, trial)| trial.waits(state)) {
            let shares = |later: &Trial| later.run.plan.limits.iter().any(|it| earlier.run.plan.limits.contains(it));
            if self.live[at + 1..]
                .iter()
                .any(|later| shares(later) && !later.waits(state) && !later.reference.is_cancelled)
            {
                return Err("a pipeline overtakes an earlier one".to_owned());
            }
        }
        Ok(())
    }

    /// Retries an ended run, or compares its results with those of a run without faults.
    fn end(&mut self, at: usize) -> Checked {
        let trial = &mut self.live[at];
        if trial.retry(&self.cluster.state)? {
            trial.has_faults = trial.runs.len() + 1 < MAX_RUNS;
            self.idle.push(self.live.remove(at));
            return Ok(());
        }
        let keeps_failure = trial.reference.jobs.iter().any(|job| job.earlier.has_failed);
        if self.setting.has_promises && !keeps_failure && trial.results() != clean_results(trial, self.setting.level)? {
            return Err("a retry keeps a stale result".to_owned());
        }
        let pipelines = self.live.remove(at).runs;
        self.cluster
            .apply(NODE, Command::RemovePipelines { pipelines: pipelines.clone(), extensions: Extensions::default() });
        agree("a removed run", &pipelines.iter().find(|id| self.cluster.state.pipeline(**id).is_some()), &None)
    }
}

/// The results of a first run in which nothing fails.
fn clean_results(of: &Trial, level: u32) -> Result<Made, String> {
    let mut cluster = Cluster::new(level);
    let mut trial = of.afresh();
    trial.submit(&mut cluster, PipelineId(FIRST_ID))?;
    loop {
        let started = cluster.schedule();
        trial.compare(&cluster.state, &started)?;
        let Some((at, _)) = trial.running().next() else { return Ok(trial.results()) };
        trial.exit(&mut cluster, at, &mut Random(0));
    }
}

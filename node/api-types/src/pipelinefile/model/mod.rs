//! Runs random pipeline files beside single jobs, with limits, the scheduler, random outcomes, marks, cancels and
//! retries.
//! After each step, the core must agree with the [`reference`] on which jobs may start, and on how each job and
//! pipeline have ended.
//!
//! Whatever the rules say, users rely on this:
//!
//! - in version 2, no `success` job runs below a failure that is not allowed, except behind a `failure` handler that
//!   has succeeded,
//! - in version 2, the results after retries equal those of a first run in which nothing fails, unless an allowed
//!   failure stays,
//! - no limit is exceeded, and pipelines take a limit in the order of their submission,
//! - everything ends without a further write from outside.
//!
//! [`effects`] checks what comes of the rules for a release, without the reference. [`interruptions`] cancels and
//! replaces releases at every step. [`approvals`] checks that nothing runs without its approval.

mod approvals;
mod cluster;
mod effects;
mod files;
mod generate;
mod interruptions;
mod reference;
mod rollbacks;
mod trial;
mod world;

use std::collections::BTreeMap;

use hodei_proto::v1::PipelineSource;
use hodei_state::{
    command::Command, dependencies::planned_job_id, extensions::Extensions, ids::PipelineId, invariants,
    level::FEATURE_LEVEL,
};
use hodei_test_support::sample;

use self::{
    cluster::{ADMIN, Cluster, NODE},
    world::{Setting, World},
};
use super::{Run, parse};

/// What goes wrong for each seed.
fn faults(setting: Setting, seeds: u64) -> impl Iterator<Item = String> {
    (0..seeds).filter_map(move |seed| World::new(seed, setting).check().err().map(|why| format!("seed {seed}: {why}")))
}

fn assert_no_fault(setting: Setting) {
    let seeds = std::env::var("HODEI_SIM_SEEDS").map_or(sample::of(80), |seeds| seeds.parse().unwrap());
    if let Some(fault) = faults(setting, seeds).next() {
        panic!("{fault}");
    }
}

fn assert_finds(setting: Setting, expected: &[&str]) {
    let mut unseen = expected.to_vec();
    let finds_all = faults(setting, 200).any(|why| {
        unseen.retain(|fault| !why.contains(fault));
        unseen.is_empty()
    });
    assert!(finds_all, "no fault like {unseen:?}");
}

#[test]
fn pipelines_keep_their_promises() {
    assert_no_fault(Setting { level: FEATURE_LEVEL, is_second_version: true, has_promises: true });
}

#[test]
fn runs_of_level_6_keep_their_rules() {
    assert_no_fault(Setting { level: 6, is_second_version: true, has_promises: true });
}

#[test]
fn runs_of_level_5_keep_their_rules() {
    assert_no_fault(Setting { level: 5, is_second_version: true, has_promises: true });
}

#[test]
fn stored_files_without_a_version_run_as_at_level_4() {
    assert_no_fault(Setting { level: FEATURE_LEVEL, is_second_version: false, has_promises: false });
}

#[test]
fn the_model_finds_the_faults_of_level_4() {
    let setting = Setting { level: 4, is_second_version: false, has_promises: true };
    assert_finds(setting, &["runs below a failure", "keeps a stale result", "overtakes an earlier one"]);
}

#[test]
fn the_model_finds_that_the_old_leader_waits_for_a_further_write() {
    let world = |seed| World::new(seed, Setting { level: 4, is_second_version: false, has_promises: false });
    let stalls = |seed: &u64| world(*seed).with_old_leader().check().is_err_and(|why| why.contains("waits for ever"));
    assert_eq!((0..200).find(stalls).map(|seed| world(seed).check()), Some(Ok(())));
}

#[test]
fn the_model_finds_the_faults_of_level_3() {
    let setting = Setting { level: 3, is_second_version: false, has_promises: false };
    assert_finds(setting, &["may start: true", "Ended(Succeeded), but", "the tasks of"]);
}

/// A cluster with a matrix of 40 jobs that depends on another, and how many rows of needs the submissions ask for.
fn two_matrices(pipeline: PipelineId, submits: impl Fn(usize) -> bool) -> (Cluster, usize) {
    let matrix = format!("run = 'x', matrix.m = {:?}", (0..40).collect::<Vec<_>>());
    let file = format!("name = 'p'\njobs.a = {{{matrix}}}\njobs.b = {{{matrix}, depends_on = 'a'}}");
    let run = Run::new(parse(&file, &BTreeMap::new()).unwrap(), PipelineSource::default()).unwrap();
    let mut cluster = Cluster::new(FEATURE_LEVEL);
    let mut rows = 0;
    cluster.apply(ADMIN, Command::CreatePipeline(Box::new(run.create_command(pipeline, None, [0; 32], FEATURE_LEVEL))));
    for (_, job) in
        run.submissions(pipeline, FEATURE_LEVEL).unwrap().into_iter().enumerate().rev().filter(|(at, _)| submits(*at))
    {
        rows += job.dependencies.as_ref().unwrap().jobs.len();
        cluster.apply(ADMIN, job.into_command());
    }
    (cluster, rows)
}

#[test]
fn a_dependency_on_a_matrix_costs_its_size() {
    let (cluster, rows) = two_matrices(PipelineId(1 << 120), |_| true);
    assert_eq!((rows, cluster.state.open_dependencies(planned_job_id(PipelineId(1 << 120), "b/7"))), (40 + 39, 40));
}

#[test]
fn an_abandoned_pipeline_goes_whichever_of_its_jobs_have_come() {
    let pipeline = PipelineId(1 << 120);
    for missing in [0..1, 0..40, 40..41, 80..80] {
        let (mut cluster, _) = two_matrices(pipeline, |at| !missing.contains(&at));
        cluster.apply(
            ADMIN,
            Command::CancelPipeline { pipeline, reason: String::new(), extensions: Extensions::default() },
        );
        for _ in 0..2 {
            cluster
                .apply(NODE, Command::RemovePipelines { pipelines: vec![pipeline], extensions: Extensions::default() });
            assert_eq!(invariants::check(&cluster.state), Vec::new(), "{missing:?}");
            cluster.settle();
        }
        assert_eq!(cluster.state.counts().jobs(), 0, "{missing:?}");
    }
}

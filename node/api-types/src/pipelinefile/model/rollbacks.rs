//! Single cases of the rules for rollbacks, replacements, holds and retries, which the random files do not have or do not
//! name.

use std::collections::BTreeMap;

use hodei_proto::v1::PipelineSource;
use hodei_state::{
    array::task_id,
    command::{Command, JobFinished, StartJob},
    dependencies::planned_job_id,
    extensions::Extensions,
    files::BundleInfo,
    ids::{JobId, PipelineId},
    level::FEATURE_LEVEL,
    mark::Mark,
    pipeline::PipelineState,
};

use super::cluster::{ADMIN, Cluster, NODE};
use crate::pipelinefile::{Plan, Repair, Run, parse};

fn plan_of(jobs: &str) -> Plan {
    parse(&format!("name = 'p'\ndefaults.run = 'x'\n[jobs]\n{jobs}"), &BTreeMap::new()).unwrap()
}

/// The newest run of a file.
struct Case {
    cluster: Cluster,
    plan: Plan,
    run: Run,
    id: PipelineId,
}

impl Case {
    fn new(jobs: &str) -> Self {
        Self::at_level(FEATURE_LEVEL, jobs)
    }

    fn at_level(level: u32, jobs: &str) -> Self {
        let plan = plan_of(jobs);
        let run = Run::new(plan.clone(), PipelineSource::default()).unwrap();
        let id = PipelineId(0x0199_a1b2_0001_7000_8000_0000_0000_0001);
        let mut cluster = Cluster::new(level);
        cluster.submit(id, &run);
        Self { cluster, plan, run, id }
    }

    fn job(&self, name: &str) -> JobId {
        planned_job_id(self.id, name)
    }

    fn exit(&mut self, name: &str, is_success: bool) {
        self.cluster.schedule();
        self.cluster.exit(self.job(name), is_success, false);
        self.cluster.schedule();
    }

    /// Lets all jobs end, and returns the names of those that have run.
    fn finish(&mut self, failing: &[&str]) -> String {
        self.cluster.schedule();
        let names: Vec<_> = self.run.plan.jobs.iter().map(|job| job.name.clone()).collect();
        let runs = |case: &Self, name: &str| case.cluster.state.attempts(case.job(name)).any(|it| it.end.is_none());
        while let Some(name) = names.iter().find(|name| runs(self, name)) {
            self.exit(name, !failing.contains(&name.as_str()));
        }
        let have_run = names.iter().filter(|name| self.cluster.state.attempt(self.job(name), 1).is_some());
        have_run.cloned().collect::<Vec<_>>().join(" ")
    }

    fn retry(&mut self) -> &mut Self {
        self.repair(Repair::default())
    }

    fn retry_from(&mut self, job: &str) -> &mut Self {
        self.repair(Repair { from: &[job.to_owned()], ..Repair::default() })
    }

    fn retry_with(&mut self, jobs: &str) -> &mut Self {
        let previous = std::mem::replace(&mut self.plan, plan_of(jobs));
        self.plan.check_same_shape(&previous).unwrap();
        self.repair(Repair { previous_plan: Some(&previous), ..Repair::default() })
    }

    fn repair(&mut self, repair: Repair<'_>) -> &mut Self {
        let run = Run::retry(&self.cluster.state, self.id, self.plan.clone(), self.run.source.clone(), repair);
        self.submit_retry(run.unwrap())
    }

    fn retry_all(&mut self) -> &mut Self {
        let run = Run::retry_all(&self.cluster.state, self.id, self.plan.clone(), self.run.source.clone());
        self.submit_retry(run.unwrap())
    }

    fn submit_retry(&mut self, run: Run) -> &mut Self {
        self.run = run;
        self.id.0 += 1;
        self.cluster.submit(self.id, &self.run);
        self
    }

    fn hold(&mut self, name: &str) {
        self.cluster.apply(ADMIN, Command::HoldJob { job: self.job(name), extensions: Extensions::default() });
    }

    fn release(&mut self, name: &str) {
        let job = self.job(name);
        let start = StartJob {
            job,
            request: JobId(job.0 + 1),
            rerun_if_ended: false,
            spec: None,
            constraints: Vec::new(),
            extensions: Extensions::default(),
        };
        self.cluster.apply(ADMIN, Command::StartJob(Box::new(start)));
    }

    fn replace(&mut self) {
        let extensions = Extensions::default().with(Command::AS_REPLACED, &());
        self.cluster.apply(ADMIN, Command::CancelPipeline { pipeline: self.id, reason: String::new(), extensions });
    }

    fn cancel(&mut self, all: bool) {
        self.cluster.schedule();
        let extensions = Extensions::default().with(Command::CANCEL_ALL, &all);
        self.cluster.apply(ADMIN, Command::CancelPipeline { pipeline: self.id, reason: String::new(), extensions });
    }

    fn is_cancelled(&self, name: &str) -> bool {
        self.cluster.state.job(self.job(name)).unwrap().cancel.is_some()
    }
}

#[test]
fn a_step_continues_the_rollbacks_that_had_something_to_undo() {
    let mut case = Case::new(
        "test.matrix.site = ['eu', 'us']
        deploy = {matrix.site = ['eu', 'us'], depends_on = 'test/${matrix.site}'}
        back = {matrix.site = ['eu', 'us'], depends_on = 'deploy', if = 'failure', undoes = 'deploy/${matrix.site}'}
        reopen.depends_on = 'back'",
    );
    assert_eq!(case.finish(&["test/eu"]), "back/us deploy/us reopen test/eu test/us");
    assert_eq!(case.retry().finish(&["test/eu"]), "back/us deploy/us reopen test/eu");
}

#[test]
fn a_run_from_before_the_upgrade_keeps_its_rules_in_its_retries() {
    let jobs = "test = {}
        deploy.depends_on = 'test'
        back = {depends_on = 'deploy', if = 'failure', undoes = 'deploy'}";
    assert_eq!(Case::new(jobs).finish(&["test"]), "test");
    let mut case = Case::at_level(5, jobs);
    assert_eq!(case.finish(&["test"]), "back test");
    case.cluster.finalize();
    assert_eq!(case.retry().finish(&["test"]), "back test");
}

#[test]
fn a_retry_sets_up_again_only_for_work_that_needs_it() {
    let mut case = Case::new(
        "start = {}
        load.depends_on = 'start'
        check.depends_on = 'load'
        mail.depends_on = 'load'
        stop = {depends_on = ['start', 'check'], if = 'always', undoes = 'start'}
        publish.depends_on = 'stop'",
    );
    case.finish(&["check", "mail"]);
    assert_eq!(case.retry().finish(&["start"]), "start stop");
    assert_eq!(case.retry().finish(&["mail", "publish"]), "check mail publish start stop");
    assert_eq!(case.retry().finish(&[]), "mail publish");
}

#[test]
fn lost_outputs_are_made_again_without_their_descendants() {
    let mut case = Case::new(
        "extract.outputs = 'rows'
        load.inputs = 'extract'
        mail.depends_on = 'load'",
    );
    let info = BundleInfo { digest: [8; 32], size: 100, unpacked: 100, files: 1 };
    case.cluster.apply(NODE, Command::AddBundle { info, holders: vec![1], extensions: Extensions::default() });
    case.cluster.schedule();
    let extensions = Extensions::default().with(JobFinished::OUTPUTS, &info.digest);
    let result = JobFinished { extensions, ..case.cluster.result(case.job("extract"), true, false) };
    case.cluster.apply(NODE, Command::JobFinished(Box::new(result)));
    case.finish(&["mail"]);
    let lost = Command::PlaceBundles {
        node: 1,
        added: Vec::new(),
        lost: vec![info.digest],
        extensions: Extensions::default(),
    };
    case.cluster.apply(NODE, lost);
    let retry = &case.retry().run.plan.jobs;
    assert_eq!(retry.iter().map(|job| job.name.as_str()).collect::<Vec<_>>(), ["extract", "mail"]);
}

#[test]
fn an_allowed_failure_runs_again_until_a_descendant_has_succeeded() {
    let mut case = Case::new(
        "audit.allow_failure = true
        load.depends_on = 'audit'
        mail.depends_on = 'load'
        report = {depends_on = 'audit', if = 'failure'}",
    );
    case.finish(&["audit", "load"]);
    assert_eq!(case.retry().finish(&["audit", "mail"]), "audit load mail");
    assert_eq!(case.retry().finish(&[]), "mail");
}

#[test]
fn a_retry_names_the_failure_handlers_that_ran_without_undoes() {
    let mut case = Case::new(
        "test = {}
        docs = {}
        silent = {depends_on = 'test', if = 'failure'}
        step.depends_on = 'silent'
        harmless = {depends_on = 'test', if = 'failure', undoes = []}
        skipped = {depends_on = 'docs', if = 'failure'}
        coverage = {depends_on = 'test', if = 'always'}",
    );
    case.finish(&["test"]);
    assert_eq!(case.retry().run.handlers_without_undoes, ["silent"]);
}

#[test]
fn a_retry_that_keeps_no_work_names_no_handler() {
    let mut case = Case::new("test = {}\nsilent = {depends_on = 'test', if = 'failure'}");
    case.finish(&["test"]);
    assert_eq!(case.retry().run.handlers_without_undoes.len(), 0);
}

#[test]
fn a_replacement_waits_only_for_a_rollback_and_spares_what_is_due() {
    let jobs = "lint = {}
        test = {}
        deploy.depends_on = 'test'
        smoke.depends_on = ['deploy', 'lint']
        report = {depends_on = 'smoke', if = 'failure'}
        page.depends_on = 'report'
        triage = {depends_on = 'test', if = 'failure'}
        back = {depends_on = '*', if = 'failure', undoes = 'deploy'}";
    let mut case = Case::new(jobs);
    case.exit("lint", false);
    case.replace();
    case.replace();
    assert!(case.is_cancelled("test"));
    assert_eq!(case.finish(&[]), "lint page report test");

    let mut case = Case::new(jobs);
    case.exit("lint", false);
    case.exit("test", true);
    case.replace();
    assert!(!case.is_cancelled("deploy"));
    assert_eq!(case.finish(&[]), "back deploy lint page report test");
}

#[test]
fn a_rollback_of_very_many_jobs_is_accepted_and_assumed_to_have_work() {
    let numbers: Vec<_> = (0..1_000).collect();
    let undone = ["deploy"; 11];
    let jobs =
        format!("deploy.matrix.n = {numbers:?}\nback = {{depends_on = '*', if = 'failure', undoes = {undone:?}}}");
    let plan = parse(&format!("name = 'p'\ndefaults.run = 'x'\n[jobs]\n{jobs}"), &BTreeMap::new());
    let run = Run::new(plan.unwrap(), PipelineSource::default()).unwrap();
    let submissions = run.submissions(PipelineId(1), FEATURE_LEVEL).unwrap();
    let undoes = submissions.into_iter().find_map(|it| it.undoes).unwrap();
    assert!(undoes.has_earlier_work && undoes.jobs.is_empty());
}

#[test]
fn a_cancel_lets_a_rollback_finish_unless_it_is_for_all_jobs() {
    for (all, expected) in [(false, "back deploy docs reopen"), (true, "back deploy docs")] {
        let mut case = Case::new(
            "deploy = {}
            docs = {}
            back = {depends_on = 'deploy', if = 'failure', undoes = 'deploy'}
            reopen.depends_on = 'back'",
        );
        case.exit("deploy", false);
        case.cancel(all);
        assert_eq!([case.is_cancelled("docs"), case.is_cancelled("back")], [true, all]);
        assert_eq!(case.finish(&[]), expected);
    }
}

const DEPLOYMENT: &str = "deploy.allow_failure = true
    back = {depends_on = 'deploy', if = 'failure', undoes = 'deploy'}
    page = {depends_on = '*', if = 'failure'}";

#[test]
fn a_cancel_triggers_only_the_rollback_and_not_if_it_is_for_all_jobs() {
    for (all, expected) in [(false, "back deploy"), (true, "deploy")] {
        let mut case = Case::new(DEPLOYMENT);
        case.cancel(all);
        assert!(case.is_cancelled("deploy"));
        assert_eq!(case.finish(&[]), expected);
    }
}

#[test]
fn a_cancel_does_not_roll_back_a_run_from_before_the_upgrade() {
    let mut case = Case::at_level(6, DEPLOYMENT);
    case.cluster.finalize();
    case.cancel(false);
    assert_eq!(case.finish(&[]), "deploy");
}

#[test]
fn a_replaced_run_succeeds_if_the_deployment_was_its_last_job() {
    let mut case = Case::new(DEPLOYMENT);
    case.cluster.schedule();
    case.replace();
    assert_eq!(case.finish(&[]), "deploy");

    let state = &case.cluster.state;
    assert_eq!(state.pipeline_state(state.pipeline(case.id).unwrap()), PipelineState::Succeeded);
}

const TWO_STAGES: &str = "deploy = {}
    smoke.depends_on = 'deploy'
    soak.depends_on = 'smoke'
    back = {depends_on = 'soak', if = 'failure', undoes = 'deploy'}
    promote.depends_on = 'soak'";

#[test]
fn a_replacement_waits_for_the_jobs_that_decide_a_rollback_and_for_no_others() {
    for (failing, expected) in [("", "deploy smoke soak"), ("soak", "back deploy smoke soak")] {
        let mut case = Case::new(TWO_STAGES);
        case.cluster.schedule();
        case.replace();
        assert_eq!(case.finish(&[failing]), expected);
    }
}

#[test]
fn a_marked_deployment_is_rolled_back_only_if_it_was_marked_as_succeeded() {
    for (mark, expected) in [(Mark::Succeeded, "back smoke"), (Mark::Failed, "")] {
        let mut case = Case::new(TWO_STAGES);
        case.cluster.mark(case.job("deploy"), mark);
        assert_eq!(case.finish(&["smoke"]), expected);
    }
}

#[test]
fn a_job_that_the_file_holds_waits_in_every_run() {
    let mut case = Case::new("build = {}\ndeploy = {depends_on = 'build', hold = true}");
    assert_eq!(case.finish(&[]), "build");
    case.release("deploy");
    assert_eq!(case.finish(&["deploy"]), "build deploy");

    assert_eq!(case.retry().finish(&[]), "");
    case.release("deploy");
    assert_eq!(case.finish(&[]), "deploy");

    assert_eq!(case.retry_all().finish(&[]), "build");
}

#[test]
fn a_retry_with_other_files_needs_a_new_approval() {
    let jobs = "build = {}\napproval = {depends_on = 'build', hold = true}\ndeploy.depends_on = 'approval'";
    let approved = || {
        let mut case = Case::new(jobs);
        case.finish(&[]);
        case.cluster.mark(case.job("approval"), Mark::Succeeded);
        assert_eq!(case.finish(&["deploy"]), "build deploy");
        case
    };
    assert_eq!(approved().repair(Repair { has_new_uploads: true, ..Repair::default() }).finish(&[]), "");

    // A plain retry keeps the approval.
    let mut case = approved();
    assert_eq!(case.retry().finish(&["deploy"]), "deploy");

    assert_eq!(case.retry_with(&format!("{jobs}\ndeploy.run = 'changed'")).finish(&[]), "");
    case.cluster.mark(case.job("approval"), Mark::Succeeded);
    assert_eq!(case.finish(&[]), "deploy");
}

#[test]
fn a_held_handler_guards_only_its_own_steps() {
    let jobs = "a = {}
        b = {}
        alert = {depends_on = 'a', if = 'failure'}
        approval = {depends_on = 'b', if = 'failure', hold = true}
        restore.depends_on = ['alert', 'approval']
        report.depends_on = '*'";
    assert_eq!(Case::new(jobs).finish(&[]), "a b report");
    assert_eq!(Case::new(jobs).finish(&["a"]), "a alert b");

    let mut case = Case::new(jobs);
    case.finish(&["b"]);
    case.cluster.mark(case.job("approval"), Mark::Succeeded);
    assert_eq!(case.finish(&[]), "a b restore");
}

#[test]
fn a_held_job_that_is_not_due_ends_without_a_user() {
    let mut case = Case::new(
        "build = {}
        deploy = {depends_on = 'build', hold = true}
        off = {if = '${params.mode} == live', hold = true}
        page = {depends_on = 'off', if = 'failure', hold = true}
        [params]
        mode.default = 'dry'",
    );
    assert_eq!(case.finish(&["build"]), "build");
    assert!(case.cluster.state.pipeline(case.id).unwrap().all_jobs_ended());
}

#[test]
fn every_retry_holds_a_job_whose_latest_run_has_ended_on_hold() {
    let approved = || {
        let mut case = Case::new("build = {}\napproval.depends_on = 'build'\ndeploy.depends_on = 'approval'");
        case.hold("approval");
        case.finish(&[]);
        case.cluster.mark(case.job("approval"), Mark::Succeeded);
        assert_eq!(case.finish(&["deploy"]), "build deploy");
        case
    };
    assert_eq!(approved().retry_all().finish(&[]), "build");

    // The first retry keeps the approval, so the second one finds its hold in the first run.
    let mut case = approved();
    assert_eq!(case.retry().finish(&["deploy"]), "deploy");
    assert_eq!(case.retry_from("build").finish(&[]), "build");

    // A release lifts the hold for later runs too.
    case.release("approval");
    assert_eq!(case.finish(&[]), "approval build deploy");
    assert_eq!(case.retry_all().finish(&[]), "approval build deploy");
}

#[test]
fn a_replacement_does_not_wait_for_a_held_job() {
    let mut case = Case::new(TWO_STAGES);
    case.cluster.schedule();
    case.hold("soak");
    case.replace();
    assert_eq!(case.finish(&[]), "deploy smoke");
    assert!(case.is_cancelled("soak"));
}

#[test]
fn a_cancel_rolls_back_only_the_unfinished_one_of_two_deployments() {
    let mut case = Case::new(
        "deploy.matrix.site = ['eu', 'us']
        back = {matrix.site = ['eu', 'us'], depends_on = 'deploy', if = 'failure', undoes = 'deploy/${matrix.site}'}
        reopen.depends_on = 'back'",
    );
    case.exit("deploy/eu", true);
    case.cancel(false);
    assert_eq!(case.finish(&[]), "back/us deploy/eu deploy/us reopen");
}

#[test]
fn a_retry_warns_of_kept_work_whose_ancestor_runs_again() {
    let failed_night = || {
        let mut case = Case::new(
            "docs = {}
            stage = {}
            index.depends_on = 'stage'
            load = {depends_on = 'stage', array.count = 3}
            drop = {depends_on = ['index', 'load'], if = 'always', undoes = 'stage'}",
        );
        case.exit("stage", true);
        for number in 1..=3 {
            case.cluster.exit(task_id(case.job("load"), number), number != 2, false);
        }
        case.finish(&[]);
        case
    };

    let kept = failed_night().retry().run.kept.clone();
    assert_eq!(kept.jobs, ["docs", "index"]);
    assert_eq!(kept.tasks, 2);
    assert_eq!(
        kept.warnings,
        [
            "the retry keeps index, although a job before it runs again; `--from index` repeats it",
            "the retry keeps 2 of the tasks of load, although a job before it runs again; `--from load` repeats it",
        ]
    );

    let mut case = failed_night();
    assert!(case.retry_from("stage").run.kept.warnings.is_empty());
    assert_eq!(case.cluster.state.array(case.job("load")).unwrap().tasks.succeeded, 0);
}

#[test]
fn a_successful_run_is_repeated_from_a_job_with_the_setup_that_it_needs() {
    let mut case = Case::new(
        "start = {}
        test = {depends_on = 'start', matrix.os = ['bsd', 'mac']}
        tests = {}
        stop = {depends_on = 'test', if = 'always', undoes = 'start'}",
    );
    case.finish(&[]);
    assert_eq!(case.retry_from("test/mac").finish(&[]), "start stop test/mac");
    assert_eq!(case.retry_from("test").finish(&[]), "start stop test/bsd test/mac");
}

const RELEASE: &str = "build = {}
    deploy.depends_on = 'build'
    smoke.depends_on = 'deploy'
    back = {depends_on = 'smoke', if = 'failure', undoes = 'deploy'}";

#[test]
fn a_failure_before_a_repeated_deployment_leaves_the_good_one() {
    let mut case = Case::new(RELEASE);
    case.finish(&[]);
    assert_eq!(case.retry_from("build").finish(&["build"]), "build");
    assert_eq!(case.retry().finish(&["smoke"]), "back build deploy smoke");
}

#[test]
fn a_changed_file_keeps_changed_jobs_but_not_those_that_were_rolled_back() {
    let mut case = Case::new(RELEASE);
    case.finish(&["smoke"]);
    case.retry_with(&RELEASE.replace("build = {}", "build.run = 'y'").replace("undoes = 'deploy'", "undoes = []"));
    assert_eq!(
        case.run.kept.warnings,
        ["the retry keeps build, although the file changes that job; `--from build` repeats it"]
    );
    assert_eq!(case.finish(&[]), "deploy smoke");
}

#[test]
fn a_changed_file_can_use_a_value_from_the_first_run() {
    let mut case = Case::new("load = {}\nreport.depends_on = 'load'");
    case.cluster.schedule();
    case.cluster.exit(case.job("load"), true, true);
    case.finish(&["report"]);
    case.retry().finish(&["report"]);

    case.retry_with("load = {}\nreport = {depends_on = 'load', env.V = '${load.v}'}");
    assert_eq!(case.run.plan.jobs[0].spec.env["V"], "yes");
}

#[test]
fn a_changed_file_must_have_the_same_jobs_dependencies_and_tasks() {
    let jobs = "a.array = {count = 2}\nb.depends_on = 'a'\nc.matrix.n = [1, 2]";
    let check = |old: &str, new: &str| plan_of(&jobs.replace(old, new)).check_same_shape(&plan_of(jobs));

    assert!(check("count = 2", "count = 2, max_parallel = 1").is_ok());
    for (old, new, field) in [
        ("count = 2", "count = 3", "jobs.a.array:"),
        ("'a'", "'c'", "jobs.b.depends_on:"),
        ("[1, 2]", "[1]", "jobs.c/2:"),
        ("[1, 2]", "[2, 1]", "jobs:"),
    ] {
        let error = check(old, new).unwrap_err().to_string();
        assert!(error.starts_with(field), "{error}");
    }
}

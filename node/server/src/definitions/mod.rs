//! Validates the definitions that the cluster stores and runs later: schedules and templates.
//!
//! [`check`] finds the errors that a submission would find. `schedule put` and `template put` call it for new input.
//! [`inspect`] calls it for the stored definitions in a [`Scope`]. `doctor` shows the result, and [`warnings`] compares the results
//! before and after a change, so that the caller learns what depends on a template, a secret, a pool or a user.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use hodei_api_types::{
    convert::{
        files::{add_bundles, check_shell_syntax, digests},
        limits,
        templates::template_and_version,
    },
    cron::CronSchedule,
    files::check_available,
    jobfile::{self, JobFileError},
    pipelinefile::{self, Run, add_env},
};
use hodei_common::blocking::Budget;
use hodei_proto::v1::{PipelineSource, Position, QueueJobRequest, ScheduledWork, SubmitJobRequest, TemplateParam};
use hodei_raft::{Handle, NotDone};
use hodei_scheduler::pools;
use hodei_state::{
    State,
    command::Submission,
    dependencies::ANCESTRY_LEVEL,
    files::Digest,
    ids::{Caller, JobId, PipelineId},
    schedule::Schedule,
    template::{Edition, TemplateVersion},
};
use prost::Message as _;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use crate::error;

pub mod fit;
pub mod image;
pub mod templates;

/// How long a request that has changed something waits for [`warnings`] about the affected schedules and templates.
const WARNINGS_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_WARNINGS: usize = 100;
const MAX_PIPELINE_FILE_BYTES: usize = 1 << 20;
/// The state stores no larger file.
const MAX_SCHEDULED_FILE_BYTES: usize = 3 << 19;

/// Values of parameters, or environment variables.
pub type Values = BTreeMap<String, String>;

/// The work that a schedule starts, with its template resolved.
#[derive(Clone, Default)]
pub struct Source {
    /// The job file or pipeline file.
    pub file: String,
    pub is_pipeline: bool,
    pub params: Values,
    /// The digests of uploads that each job gets.
    pub bundles: Vec<String>,
    /// The template and version that the file is from.
    pub template: Option<(String, u32)>,
    /// Set if the schedule stays on an older template version because the newest version's author is not trusted.
    /// Holds the explanation for the user.
    pub held_back: Option<String>,
    /// The user that the work runs as; `None` for a template, which any user may run.
    pub owner: Option<Caller>,
    /// The template's author, if that user must also be allowed to use the job's secrets ([`templates::author`]).
    pub author: Option<Caller>,
    pub edition: Edition,
}

impl Source {
    /// The uploads that a schedule has to keep for its runs: its own, and those that its job file names.
    pub async fn uploads(&self) -> Result<Vec<Digest>, Status> {
        if self.is_pipeline {
            return Ok(digests(&self.bundles)?);
        }
        Ok(job(JobId(1), "", self, Values::new()).await?.files.unwrap_or_default().bundles)
    }

    /// The source of a schedule that `owner` is creating or replacing.
    ///
    /// # Errors
    /// Bad input, or the template has no version that may run for the owner.
    pub async fn new(handle: &Handle, state: &State, owner: Caller, work: ScheduledWork) -> Result<Self, Status> {
        Self::resolve(handle, state, owner, work, |name, pinned| state.version_for(owner, name, pinned)).await
    }

    /// The source of a stored schedule.
    ///
    /// # Errors
    /// The template has no version that may run for the owner.
    pub async fn stored(handle: &Handle, state: &State, schedule: &Schedule) -> Result<Self, Status> {
        let work = work(handle, state, &schedule.name).await?;
        let choose = |name: &str, pinned| state.scheduled_version(schedule, name, pinned);
        let mut source = Self::resolve(handle, state, schedule.owner, work, choose).await?;
        if source.template.is_none() {
            source.edition = state.schedule_edition(&schedule.name);
        }
        Ok(source)
    }

    /// Builds the source from the work's file or template. `choose` gets the template's name and the pinned version, if
    /// any, and returns the version that may run for the owner.
    async fn resolve<'a>(
        handle: &Handle,
        state: &'a State,
        owner: Caller,
        ScheduledWork { file, template, params, bundles, .. }: ScheduledWork,
        choose: impl FnOnce(&str, Option<u32>) -> Option<&'a TemplateVersion>,
    ) -> Result<Self, Status> {
        if file.is_empty() && template.is_empty() {
            return Err(error::invalid("work", "a file or a template"));
        }
        if template.is_empty() {
            if file.len() > MAX_SCHEDULED_FILE_BYTES {
                return Err(error::invalid("file", "1 byte to 1.5 MiB"));
            }
            let parsing = Budget::Parsing.run(move || (pipelinefile::is_pipeline(&file), file));
            let (is_pipeline, file) = parsing.await.map_err(error::unavailable)?;
            let edition = Edition::at_level(state.feature_level());
            return Ok(Self { file, is_pipeline, params, bundles, owner: Some(owner), edition, ..Self::default() });
        }
        if !file.is_empty() {
            return Err(error::invalid("work", "either a file or a template"));
        }

        // If the author of the requested version is not trusted, `choose` returns an older version or none, and
        // `untrusted_reason` tells the user why.
        let (name, pinned) = template_and_version(&template)?;
        let requested_version = templates::find(state, &template)?;
        let trusted_users = if matches!(owner, Caller::Admin(_)) {
            "an administrator"
        } else {
            "the schedule's owner or an administrator"
        };
        let untrusted_reason = format!(
            "{name}@{0} was put by {1}, not by {trusted_users}; to run it, put the schedule with --template {name}@{0}",
            requested_version.version,
            state.display_name(requested_version.by)
        );
        let Some(chosen) = choose(name, pinned) else { return Err(error::failed_precondition(untrusted_reason)) };

        let version = chosen.version;
        let held_back =
            (version != requested_version.version).then(|| format!("stays on {name}@{version}: {untrusted_reason}"));
        let file = templates::text(handle, chosen).await?;
        let owner = Some(owner);
        let author = templates::author(chosen, &template);
        let template = Some((name.to_owned(), version));
        let edition = chosen.edition();
        Ok(Self { file, is_pipeline: true, params, bundles, template, held_back, owner, author, edition })
    }
}

/// The stored work of a schedule, with its template unresolved.
pub async fn work(handle: &Handle, state: &State, schedule: &str) -> Result<ScheduledWork, Status> {
    let body = state.scheduled_work(schedule).ok_or_else(|| error::internal("a schedule without work"))?;
    let bytes = handle.body(body).await.map_err(error::internal)?;
    ScheduledWork::decode(bytes).map_err(error::internal)
}

/// The submission of a scheduled job file. The job's name defaults to the schedule's name. The file's idempotency key
/// is not used, because it would make all runs one job.
pub async fn job(id: JobId, schedule: &str, source: &Source, env: Values) -> Result<Submission, Status> {
    let (schedule, source) = (schedule.to_owned(), source.clone());
    Budget::Parsing.run(move || job_blocking(id, &schedule, &source, &env)).await.map_err(error::unavailable)?
}

fn job_blocking(id: JobId, schedule: &str, source: &Source, env: &Values) -> Result<Submission, Status> {
    let parse = if source.edition == Edition::Release3 { jobfile::parse_stored } else { jobfile::parse };
    let mut spec = parse(&source.file).map_err(bad_file)?.into_spec();
    if !spec.captured_env.is_empty() {
        return Err(error::invalid(
            "captured_env",
            "no such key here, because others may read a schedule's file: use secrets",
        ));
    }

    if spec.name.is_empty() {
        schedule.clone_into(&mut spec.name);
    }
    add_env(&mut spec, env);
    add_bundles(&mut spec, &source.bundles);

    let job = QueueJobRequest { id: id.to_string(), spec: Some(spec), ..QueueJobRequest::default() };
    let request = SubmitJobRequest { job: Some(job), ..SubmitJobRequest::default() };
    Ok(hodei_api_types::convert::submissions::submission(request, None)?)
}

/// Refuses a pipeline file that is too large to be parsed.
pub fn check_size(file: &str) -> Result<(), Status> {
    if file.len() > MAX_PIPELINE_FILE_BYTES {
        return Err(error::invalid("file", "at most 1 MiB"));
    }
    Ok(())
}

/// The parameters that a pipeline file declares.
pub async fn params(file: &str) -> Result<Vec<TemplateParam>, Status> {
    let file = file.to_owned();
    Budget::Parsing.run(move || pipelinefile::params(&file)).await.map_err(error::unavailable)?.map_err(bad_file)
}

/// The secrets and pools that a valid file needs but the cluster lacks, and warnings about the file.
#[derive(Debug, Default)]
pub struct Missing {
    /// Without these secrets, a run is refused.
    pub secrets: BTreeSet<String>,
    /// Without these pools, a run waits.
    pub pools: BTreeSet<String>,
    /// Constructs that are valid but probably unintended.
    pub warnings: Vec<String>,
    /// See [`pipelinefile::Plan::difference`].
    difference: Option<String>,
    /// Whether the file needs a notify command. The state does not say whether the nodes have one.
    pub has_notifications: bool,
}

/// The kind of a [`Remark`], and its message without the leading "schedule NAME" or "template NAME". An example is
/// "needs the pool gpu, which does not exist".
pub type Phrase = (RemarkKind, String);

impl Missing {
    fn phrases(&self) -> impl Iterator<Item = Phrase> {
        let secrets = self.secrets.iter().map(|name| format!("needs the secret {name}, which does not exist"));
        let pools = self.pools.iter().map(|name| format!("needs the pool {name}, which does not exist"));
        let advice = self.warnings.iter().map(|warning| (RemarkKind::Advice, format!("at {warning}")));
        let old_rules = self.difference.iter().map(|difference| {
            let phrase = format!("keeps the rules of release 0.4.0 until its file is put again: {difference}");
            (RemarkKind::OldRules, phrase)
        });
        secrets.chain(pools).map(|phrase| (RemarkKind::Invalid, phrase)).chain(advice).chain(old_rules)
    }
}

/// Validates a file as its submission would.
pub async fn check(state: &State, source: Source) -> Result<Missing, Status> {
    check_as(state, source, Rules::Current).await
}

/// As [`check`], but accepts what an earlier release has stored.
pub async fn check_stored(state: &State, source: Source) -> Result<Missing, Status> {
    check_as(state, source, Rules::Stored).await
}

/// The rules by which a file is validated.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Rules {
    Current,
    /// Also accepts the syntax of release 0.3.0, if that release may have stored the file.
    Stored,
}

async fn check_as(state: &State, source: Source, rules: Rules) -> Result<Missing, Status> {
    let state = state.clone();
    Budget::Expansion.run(move || check_blocking(&state, &source, rules)).await.map_err(error::unavailable)?
}

/// The jobs that a run of a file would submit.
struct ParsedFile {
    jobs: Vec<Submission>,
    /// The feature level needed to parse the file. The cluster must have this level, because any node may start a run,
    /// even a node of the previous release.
    feature_level: u32,
    warnings: Vec<String>,
    difference: Option<String>,
    has_notifications: bool,
}

fn parse_file(state: &State, source: &Source, rules: Rules) -> Result<ParsedFile, Status> {
    if source.is_pipeline { parse_pipeline_file(state, source, rules) } else { parse_job_file(source, rules) }
}

fn parse_pipeline_file(state: &State, source: &Source, rules: Rules) -> Result<ParsedFile, Status> {
    check_size(&source.file)?;
    let edition = if rules == Rules::Stored { source.edition } else { source.edition.max(Edition::Release8) };
    let plan = pipelinefile::parse_stored(&source.file, &source.params, edition).map_err(bad_file)?;
    let bundles = source.bundles.clone();
    let run = Run::new(plan, PipelineSource { bundles, ..PipelineSource::default() }).map_err(bad_file)?;

    limits::check_names(state, &run.plan.limits)?;

    let mut feature_level = run.plan.feature_level();
    if !run.plan.limits.is_empty() || (run.plan.has_compound_condition && rules == Rules::Current) {
        feature_level = feature_level.max(ANCESTRY_LEVEL);
    }

    let warnings = run.plan.warnings.clone();
    let difference = run.plan.difference.clone();
    let jobs = run.submissions(PipelineId(1), state.feature_level())?;
    Ok(ParsedFile { jobs, feature_level, warnings, difference, has_notifications: run.plan.has_notifications() })
}

fn parse_job_file(source: &Source, rules: Rules) -> Result<ParsedFile, Status> {
    let mut feature_level = 0;
    if rules == Rules::Current {
        if !source.params.is_empty() {
            return Err(error::invalid("params", "none for a job file; pipeline files have parameters"));
        }
        let file = jobfile::parse(&source.file).map_err(bad_file)?;
        feature_level = file.feature_level();
        if source.edition == Edition::Current {
            check_shell_syntax(&file.into_spec())?;
        }
    }

    let jobs = vec![job_blocking(JobId(1), "", source, &Values::new())?];
    let has_notifications = jobs.iter().any(|job| job.notify.is_some());
    Ok(ParsedFile { jobs, feature_level, warnings: Vec::new(), difference: None, has_notifications })
}

fn check_blocking(state: &State, source: &Source, rules: Rules) -> Result<Missing, Status> {
    let ParsedFile { jobs, feature_level, warnings, difference, has_notifications } = parse_file(state, source, rules)?;

    let job_levels = jobs.iter().map(|job| job.clone().into_command().feature_level());
    check_level(state, job_levels.fold(feature_level, u32::max))?;
    check_available(state, jobs.iter().filter_map(|job| job.files.clone()))?;

    let mut missing = Missing { warnings, difference, has_notifications, ..Missing::default() };
    for job in &jobs {
        let spec = &job.job.spec;
        limits::check_names(state, &job.queuing.limits)?;
        image::check_job(state, spec, &job.services)?;
        if let Some(owner) = source.owner {
            templates::check_secret_users(state, job, owner, source.author)?;
        }
        let secrets = spec.extras.iter().flat_map(|extras| &extras.secrets).map(|secret| &secret.name);
        missing.secrets.extend(secrets.filter(|name| state.secret_named(name).is_none()).cloned());
        missing.pools.extend(pools::missing(state, spec).map(str::to_owned));
    }
    Ok(missing)
}

/// Checks that the cluster has the `needed` feature level. The error message matches that of a rejected command.
///
/// # Errors
/// The level is too low.
pub fn check_level(state: &State, needed: u32) -> Result<(), Status> {
    let level = state.feature_level();
    if needed > level {
        return Err(error::failed_precondition(NotDone::FeatureLevel { needed, level }.to_string()));
    }
    Ok(())
}

/// Validates a template, and returns the problems that may keep it from running.
///
/// Parameters without a default are tried with several sample values. An error that occurs with only some samples is
/// ignored, because the sample may be its cause. An error that occurs with all samples is returned as a problem but
/// does not reject the template, because real values may work.
///
/// # Errors
/// The file is invalid, and no sample values were needed to find that out.
pub async fn check_template(state: &State, file: &str, edition: Edition) -> Result<Vec<Phrase>, Status> {
    let rules = if edition == Edition::Release3 { Rules::Stored } else { Rules::Current };
    check_size(file)?;
    let params = params(file).await?;
    let known_value = |param: &TemplateParam| param.default.clone().or_else(|| param.one_of.first().cloned());
    // Validates the file with `sample_string` as the sample for each string parameter that has no known value.
    let check_with = async |sample_string: &str| {
        let value = |param: &TemplateParam| {
            known_value(param).unwrap_or_else(|| sample(&param.r#type, sample_string).to_owned())
        };
        let params = params.iter().map(|param| (param.name.clone(), value(param))).collect();
        let source = Source { file: file.to_owned(), is_pipeline: true, params, edition, ..Source::default() };
        check_as(state, source, rules).await
    };

    if params.iter().all(|param| known_value(param).is_some()) {
        return Ok(check_with("").await?.phrases().collect());
    }

    // Keep the advice from any sample, but only the errors that occur with every sample.
    let mut common_errors: Option<BTreeSet<Phrase>> = None;
    let mut advice = BTreeSet::new();
    for sample_string in ["x", "1", "1s", "1GiB", "/x"] {
        let phrases: BTreeSet<_> = match check_with(sample_string).await {
            Ok(missing) => missing.phrases().collect(),
            Err(status) if status.code() == Code::Unavailable => return Err(status),
            Err(status) => {
                let phrase = format!("is refused with sample values for its parameters: {}", status.message());
                [(RemarkKind::Invalid, phrase)].into()
            }
        };

        let (sample_advice, mut errors): (BTreeSet<_>, _) =
            phrases.into_iter().partition(|(kind, _)| *kind != RemarkKind::Invalid);
        advice.extend(sample_advice);
        if let Some(earlier_errors) = &common_errors {
            errors.retain(|phrase| earlier_errors.contains(phrase));
        }
        common_errors = Some(errors);
        if common_errors.as_ref().is_some_and(BTreeSet::is_empty) {
            break;
        }
    }
    Ok(common_errors.into_iter().flatten().chain(advice).collect())
}

/// A sample value for a parameter of type `kind`. String parameters get `string`.
fn sample<'a>(kind: &str, string: &'a str) -> &'a str {
    match kind {
        "int" => "1",
        "bool" => "true",
        "duration" => "1m",
        "size" => "1GiB",
        _ => string,
    }
}

/// What [`inspect`] says about a schedule or a template.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Remark {
    /// `schedule` or `template`.
    pub noun: &'static str,
    pub name: String,
    pub kind: RemarkKind,
    /// A sentence that names the object.
    pub message: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RemarkKind {
    /// The definition would be rejected now, or refers to something that does not exist.
    Invalid,
    /// The definition runs, but probably not as intended.
    Advice,
    /// The definition runs by older rules, and today's would run it differently.
    OldRules,
    /// A schedule does not follow the newest version of its template.
    HeldBack,
    /// Information that is reported only when it changes, such as the template version in use.
    Fact,
    /// The node was too busy to validate the definition.
    Unchecked,
}

/// The names of the schedules and templates to [`inspect`].
pub struct Scope {
    schedules: BTreeSet<String>,
    templates: BTreeSet<String>,
}

impl Scope {
    pub fn all(state: &State) -> Self {
        Self {
            schedules: state.schedules().map(|schedule| schedule.name.clone()).collect(),
            templates: state.templates().map(|template| template.name.clone()).collect(),
        }
    }

    /// All that a change of these templates can affect: the templates, and the schedules that run them.
    pub async fn of_templates(handle: &Handle, state: &State, templates: BTreeSet<String>) -> Self {
        let is_affected =
            |work: ScheduledWork| template_and_version(&work.template).is_ok_and(|(name, _)| templates.contains(name));

        let mut schedules = BTreeSet::new();
        for schedule in state.schedules().collect::<Vec<_>>() {
            if work(handle, state, &schedule.name).await.map_or(true, is_affected) {
                schedules.insert(schedule.name.clone());
            }
            tokio::task::consume_budget().await;
        }
        Self { schedules, templates }
    }

    pub fn contains(&self, remark: &Remark) -> bool {
        if remark.noun == "schedule" { &self.schedules } else { &self.templates }.contains(&remark.name)
    }
}

/// Validates the stored schedules in `scope`, and the newest version of each of its templates.
pub async fn inspect(handle: &Handle, state: &State, scope: &Scope) -> BTreeSet<Remark> {
    let mut remarks = BTreeSet::new();
    let mut add = |noun, name: &str, (kind, phrase): Phrase| {
        remarks.insert(Remark { noun, name: name.to_owned(), kind, message: format!("{noun} {name} {phrase}") });
    };

    for name in &scope.schedules {
        let Some(schedule) = state.schedule(name) else { continue };
        for phrase in schedule_phrases(handle, state, schedule).await {
            add("schedule", &schedule.name, phrase);
        }
    }
    for name in &scope.templates {
        if templates::find(state, name).is_err() {
            continue;
        }
        for phrase in template_phrases(handle, state, name).await {
            add("template", name, phrase);
        }
    }
    remarks
}

async fn template_phrases(handle: &Handle, state: &State, name: &str) -> Vec<Phrase> {
    let check = async |edition| {
        let checked = async { check_template(state, &templates::file(handle, state, name).await?, edition).await };
        checked.await.unwrap_or_else(|status| vec![refused(&status)])
    };

    let edition = templates::find(state, name).map_or_default(TemplateVersion::edition);
    let phrases = check(edition.max(Edition::Release8)).await;
    let is_refused = phrases.iter().any(|(kind, _)| *kind == RemarkKind::Invalid);
    if !is_refused || edition != Edition::Release3 {
        return phrases;
    }

    // A template stored by an earlier release may still be valid under that release's rules.
    let by_old_rules = check(edition).await;
    if by_old_rules.iter().any(|(kind, _)| *kind == RemarkKind::Unchecked) {
        return by_old_rules;
    }
    phrases.into_iter().map(|phrase| if by_old_rules.contains(&phrase) { phrase } else { legacy(phrase) }).collect()
}

fn refused(status: &Status) -> Phrase {
    if status.code() == Code::Unavailable {
        return (RemarkKind::Unchecked, format!("was not checked: {}", status.message()));
    }
    (RemarkKind::Invalid, format!("would be refused: {}", status.message()))
}

/// Rewords an error for a file that is valid only under the rules of release 0.3.0.
fn legacy((kind, refusal): Phrase) -> Phrase {
    (kind, format!("is read by the rules of release 0.3.0; correct it and put it again, because today it {refusal}"))
}

/// The problems that keep a stored schedule from running as defined.
pub async fn schedule_warnings(handle: &Handle, state: &State, schedule: &Schedule) -> Vec<String> {
    let phrases = schedule_phrases(handle, state, schedule).await.into_iter();
    let warnings = phrases.filter(|(kind, _)| *kind != RemarkKind::Fact);
    warnings.map(|(_, phrase)| format!("schedule {} {phrase}", schedule.name)).collect()
}

async fn schedule_phrases(handle: &Handle, state: &State, schedule: &Schedule) -> Vec<Phrase> {
    let mut phrases = Vec::new();
    if let Err(status) = inspect_schedule(handle, state, schedule, &mut phrases).await {
        phrases.push(refused(&status));
    }
    phrases
}

/// Adds the remarks on a schedule's owner, template version and file to `phrases`. An error says why the schedule would
/// be rejected if it were stored now.
async fn inspect_schedule(
    handle: &Handle,
    state: &State,
    schedule: &Schedule,
    phrases: &mut Vec<Phrase>,
) -> Result<(), Status> {
    if state.is_revoked(schedule.owner) {
        phrases.push((
            RemarkKind::Fact,
            "is paused, because its owner is revoked; put it again to take it over".to_owned(),
        ));
    }
    if schedule.is_transferred() {
        let phrase = format!("is paused until its new owner {} resumes it", state.display_name(schedule.owner));
        phrases.push((RemarkKind::Invalid, phrase));
    }
    if let Some(name) = schedule.team().filter(|_| matches!(schedule.owner, Caller::User(_)))
        && state.team(&name).is_none_or(|team| !team.has_member(schedule.owner))
    {
        phrases.push((RemarkKind::Invalid, format!("would be refused: its owner is not a member of team {name}")));
    }

    let source = Source::stored(handle, state, schedule).await?;
    if let Some((name, version)) = &source.template {
        phrases.push((RemarkKind::Fact, format!("now runs {name}@{version}")));
    }
    if let Some(reason) = &source.held_back {
        phrases.push((RemarkKind::HeldBack, reason.clone()));
    }

    match check(state, source.clone()).await {
        Ok(missing) => phrases.extend(missing.phrases()),
        Err(status) => {
            // The file is invalid by the current rules, but may still run by those of the release that stored it.
            let is_valid_by_old_rules =
                source.edition == Edition::Release3 && check_stored(state, source).await.is_ok();
            if !is_valid_by_old_rules {
                return Err(status);
            }
            phrases.push(legacy(refused(&status)));
        }
    }

    CronSchedule::new_strict(&schedule.timing.cron, &schedule.timing.timezone)?;
    Ok(())
}

/// The new remarks on schedules and templates that the command at the log position `position` has caused. `before` is a
/// state from before that command.
pub async fn warnings(handle: &Handle, before: &State, position: &Position) -> Vec<String> {
    warnings_about(handle, before, position, None, |_| true).await
}

/// As [`warnings`], but only the remarks that `is_shown` allows the caller to see. `template` is set if the command has
/// changed nothing but that template.
pub async fn warnings_about(
    handle: &Handle,
    before: &State,
    position: &Position,
    template: Option<&str>,
    is_shown: impl Fn(&Remark) -> bool,
) -> Vec<String> {
    let deadline = Instant::now() + WARNINGS_TIMEOUT;
    let compared = timeout_at(deadline, async {
        handle.wait_applied(position.index, deadline).await.ok()?;
        let state = handle.view().state;
        let scope = match template {
            Some(name) => Scope::of_templates(handle, &state, [name.to_owned()].into()).await,
            None => Scope::all(&state),
        };

        let after = inspect(handle, &state, &scope).await;
        Some(if after.is_empty() { after } else { &after - &inspect(handle, before, &scope).await })
    });
    let Ok(Some(mut new)) = compared.await else {
        return vec!["schedules and templates were not checked in time; run `hodei-node doctor`".to_owned()];
    };

    new.retain(is_shown);
    let rest = (new.len() > MAX_WARNINGS).then(|| format!("and {} more", new.len() - MAX_WARNINGS));
    new.into_iter().take(MAX_WARNINGS).map(|remark| remark.message).chain(rest).collect()
}

/// Converts a parse error of a pipeline file or a job file to an API error.
#[must_use]
pub fn bad_file(bad: JobFileError) -> Status {
    match bad {
        JobFileError::Field { field, problem } => match problem.strip_prefix("expected ") {
            Some(expected) => error::invalid(field, expected),
            None => error::invalid(field, format!("another value: {problem}")),
        },
        JobFileError::Syntax(problem) => error::invalid("file", format!("a pipeline: {problem}")),
    }
}

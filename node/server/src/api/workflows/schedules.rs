//! `ScheduleService`: recurring jobs and pipelines. [`Schedules::start`] starts a run, for a user or the leader's loop.

use std::{
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use async_recursion::async_recursion as boxed;
use hodei_api_types::{
    convert::{schedules, users::with_team},
    cron::CronSchedule,
    jobfile, json,
};
use hodei_common::blocking::Budget;
use hodei_proto::v1::{
    self, GetScheduleRequest, GetScheduleResponse, ListSchedulesRequest, ListSchedulesResponse, PauseScheduleRequest,
    PutScheduleRequest, RemoveScheduleRequest, RemoveScheduleResponse, RunPipelineRequest, RunScheduleRequest,
    RunScheduleResponse, TestScheduleRequest, TestScheduleResponse,
};
use hodei_raft::{Handle, View};
use hodei_state::{
    State,
    access::OwnedObject,
    command::{Command, Envelope, PauseSchedule, PutSchedule, RemoveByName, ScheduleFired},
    dependencies::REPAIR_LEVEL,
    extensions::{Extensions, Field, Fields},
    ids::{Caller, JobId, PipelineId, WallTime},
    schedule::{Run, RunResult, Schedule, TRACKING_LEVEL, Timing, run_id},
    spec::Body,
    template::{DIALECT_LEVEL, SECOND_VERSION_LEVEL},
};
use prost::Message as _;
use tonic::{Code, Status};

use super::pipelines::{Pipelines, StoredFileOptions};
use crate::{
    api::{
        Call,
        submit::{dry_run, submit},
    },
    audit,
    definitions::{self, Missing, Source, Values, templates::team_of_run},
    describe, error,
    members::peers::warnings::Warnings,
    notifier,
};

/// Maximum number of due times that `TestSchedule` returns.
const MAX_TEST_TIMES: u32 = 100;

/// Whether a run is submitted, or only checked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RunMode {
    Submit,
    DryRun,
}

#[derive(Clone)]
pub struct Schedules {
    handle: Handle,
    pipelines: Pipelines,
}

fn now() -> WallTime {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    WallTime(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

fn find<'a>(state: &'a State, name: &str) -> Result<&'a Schedule, Status> {
    let unknown = || error::not_found(error::code::UNKNOWN_SCHEDULE, format!("no schedule {name}"));
    state.schedule(name).ok_or_else(unknown)
}

fn owner_is_revoked(name: &str) -> Status {
    error::failed_precondition(format!(
        "the owner of schedule {name} is revoked; put the schedule again to take it over"
    ))
}

impl Schedules {
    pub fn new(handle: Handle, pipelines: Pipelines) -> Self {
        Self { handle, pipelines }
    }

    /// Adds or replaces a schedule. Its job or pipeline is validated now, with the schedule's parameter values.
    #[boxed]
    pub async fn put_schedule(&self, call: Call, request: PutScheduleRequest) -> Result<GetScheduleResponse, Status> {
        let PutScheduleRequest { name, cron, timezone, missed, overlap, work, expect_success_within_ms, team } =
            request;
        let times = CronSchedule::new_strict(&cron, &timezone)?;
        let work = work.ok_or_else(|| error::invalid("work", "a file or a template"))?;

        let View { state, .. } = call.view(&self.handle, false).await?;
        let run_team = team_of_run(&state, call.viewer(), &work.template, team.clone())?;
        // Only a new schedule defaults to the team of its template.
        let team = if state.schedule(&name).is_some() { team } else { run_team };

        let source = Source::new(&self.handle, &state, call.caller, work.clone()).await?;
        check(&state, &self.pipelines.warnings, source.clone()).await?;
        let uploads = source.uploads().await?;
        call.check_uploads(&self.handle, uploads.clone()).await?;
        let misfits = definitions::fit::warnings(&state, source, call.caller, json::text(&team)).await;

        let (now, extensions) = self.wall_clock(&state, PutSchedule::NOW).await;
        let mut extensions = with_team(extensions, PutSchedule::TEAM, &team)?;
        if state.feature_level() >= DIALECT_LEVEL {
            extensions = extensions.with(PutSchedule::CURRENT_DIALECT, &());
        }
        if state.feature_level() >= SECOND_VERSION_LEVEL {
            extensions = extensions.with(PutSchedule::SECOND_VERSION, &());
        }
        if !uploads.is_empty() {
            extensions = extensions.with(PutSchedule::BUNDLES, &uploads);
        }
        let next = Some(times.next_after(now).ok_or_else(|| error::invalid("cron", "a time that will occur"))?);
        if expect_success_within_ms > 0 {
            extensions = extensions.with(PutSchedule::EXPECT_SUCCESS_WITHIN, &expect_success_within_ms);
        }

        let put = PutSchedule {
            name: name.clone(),
            timing: Timing {
                cron,
                timezone: if timezone.is_empty() { "UTC".to_owned() } else { timezone },
                missed: schedules::missed_policy(&missed)?,
                overlap: schedules::overlap_policy(&overlap)?,
            },
            next,
            work: Body::Inline(work.encode_to_vec()),
            extensions,
        };
        let put_command = Command::PutSchedule(Box::new(put));

        // Below this feature level, `PutSchedule` always resumes the schedule, so pause it again.
        if state.feature_level() < TRACKING_LEVEL && state.schedule(&name).is_some_and(|old| state.keeps_pause(old)) {
            call.commit(&self.handle, put_command).await?;
            let pause = PauseSchedule { name: name.clone(), paused: true, next, extensions: Extensions::default() };
            return self.commit_change(call, &name, Command::PauseSchedule(pause)).await;
        }

        let mut response = self.commit_change(call, &name, put_command).await?;
        if let Some(schedule) = &mut response.schedule {
            schedule.warnings.extend(misfits);
        }
        Ok(response)
    }

    /// Returns the wall time according to a majority of nodes, and a command's extension fields with that time in
    /// `field`. The extension fields are empty if the feature level is too low to store the time.
    async fn wall_clock<F: Fields>(&self, state: &State, field: Field<F, WallTime>) -> (WallTime, Extensions<F>) {
        let now = self.handle.majority_clock().await.unwrap_or_else(now);
        let extensions = Extensions::default();
        (now, if state.feature_level() >= TRACKING_LEVEL { extensions.with(field, &now) } else { extensions })
    }

    async fn commit_change(&self, call: Call, name: &str, command: Command) -> Result<GetScheduleResponse, Status> {
        let (_, position) = call.commit(&self.handle, command).await?;
        call.wait_applied(&self.handle, position).await?;
        self.describe(call, self.handle.view(), name).await
    }

    async fn describe(
        &self,
        call: Call,
        View { state, position }: View,
        name: &str,
    ) -> Result<GetScheduleResponse, Status> {
        let schedule = find(&state, name)?;
        let mut shown = schedules::schedule(&state, schedule, now());
        shown.work = Some(definitions::work(&self.handle, &state, name).await?);
        shown.warnings = definitions::schedule_warnings(&self.handle, &state, schedule).await;

        Ok(GetScheduleResponse {
            schedule: Some(call.redact(&state, shown)),
            position: Some(describe::position(position)),
        })
    }

    /// Lists the schedules.
    #[boxed]
    pub async fn list_schedules(&self, call: Call, _: ListSchedulesRequest) -> Result<ListSchedulesResponse, Status> {
        let View { state, position } = call.view(&self.handle, false).await?;
        let mut schedules: Vec<_> = state
            .schedules()
            .map(|schedule| call.redact(&state, schedules::schedule(&state, schedule, now())))
            .collect();
        schedules.sort_by(|a, b| a.name.cmp(&b.name));
        Ok(ListSchedulesResponse { schedules, position: Some(describe::position(position)) })
    }

    /// Returns a schedule with its job or pipeline definition.
    #[boxed]
    pub async fn get_schedule(&self, call: Call, request: GetScheduleRequest) -> Result<GetScheduleResponse, Status> {
        self.describe(call, call.view(&self.handle, false).await?, &request.name).await
    }

    /// Starts a run of a schedule now. The run normally belongs to the caller. It belongs to the schedule's owner if
    /// the cluster's rights mode is `private`, or if an administrator starts a user's schedule.
    ///
    /// # Errors
    /// No such schedule, its job or pipeline is refused, no quorum.
    pub async fn run_schedule(&self, call: Call, request: RunScheduleRequest) -> Result<RunScheduleResponse, Status> {
        self.run_schedule_with_key(call, None, request).await
    }

    /// As [`Self::run_schedule`], for a request that may have an idempotency key.
    #[boxed]
    pub async fn run_schedule_with_key(
        &self,
        call: Call,
        key: Option<String>,
        request: RunScheduleRequest,
    ) -> Result<RunScheduleResponse, Status> {
        let View { state, .. } = call.view(&self.handle, false).await?;
        let schedule = find(&state, &request.name)?;
        let name = schedule.name.clone();
        let owner = schedule.owner;
        audit::record_object(|| Some(name.clone()));

        call.check_owner(&state, OwnedObject::TeamSchedule(&name))?;
        if schedule.is_transferred() {
            return Err(error::failed_precondition(format!(
                "schedule {name} has a new owner, who must resume it before it runs"
            )));
        }

        let keeps_owner = state.is_private() || matches!((call.caller, owner), (Caller::Admin(_), Caller::User(_)));
        if keeps_owner && state.is_revoked(owner) {
            return Err(owner_is_revoked(&name));
        }
        if state.is_private() {
            state.check_rerun(call.viewer(), &schedule.ownership()).map_err(|refusal| error::refusal(&refusal))?;
        }
        let due = self.checked_due_time(&state, request.due_ms).await?;
        let at = self.time_of_run(call, key.as_deref(), request.at_ms).await?;
        let call = if keeps_owner { call.on_behalf_of(owner) } else { call };

        // If the run executes the owner's code as the caller, check the definition with the owner's rights. Otherwise
        // that code could get a secret that only the caller may use.
        let runs_other_users_code = call.caller != owner && matches!(owner, Caller::User(_));
        if runs_other_users_code && state.has_restricted_secrets() {
            let source = Source::stored(&self.handle, &state, find(&state, &name)?).await?;
            definitions::check_stored(&state, source).await?;
        }

        let known = schedule.runs.iter().find(|run| run.at == at && run.is_started());
        if known.is_some_and(|run| state.chosen_due_time(schedule, *run) != due) {
            let message = "the run of this `at_ms` has another due time; use a new `at_ms`";
            return Err(error::refused(Code::AlreadyExists, error::code::PAYLOAD_MISMATCH, message));
        }

        let result = self.start(call, &state, &name, at, due.unwrap_or(at)).await?;
        let mut extensions = Extensions::default();
        if let Some(due) = due {
            extensions = extensions.with(ScheduleFired::DUE, &due);
        }
        let fired = ScheduleFired { name: name.clone(), at, result, problem: None, extensions };
        let position = self.commit_fired(call, fired).await?;

        let due_ms = request.due_ms.unwrap_or_default();
        let run = v1::ScheduleRun { due_ms, ..schedules::run(&name, Run { at, result }, None) };
        audit::record_created(&run.id);
        Ok(RunScheduleResponse { run: Some(run), position: Some(position) })
    }

    /// The time that identifies a manual run: `at_ms`, or else the time of the request's first try.
    async fn time_of_run(&self, call: Call, key: Option<&str>, at_ms: i64) -> Result<WallTime, Status> {
        let first_try_ms = call.claim(&self.handle, key).await?;
        match Some(at_ms).filter(|at_ms| *at_ms > 0).or(first_try_ms) {
            Some(at_ms) => Ok(WallTime(at_ms.unsigned_abs())),
            None if key.is_none() && call.request_id().is_none() => Ok(now()),
            None => Err(error::invalid("at_ms", "the same current time in each try, until the upgrade is finalized")),
        }
    }

    /// Validates the due time that a user has chosen for a run.
    async fn checked_due_time(&self, state: &State, due_ms: Option<i64>) -> Result<Option<WallTime>, Status> {
        let Some(due_ms) = due_ms else { return Ok(None) };
        definitions::check_level(state, REPAIR_LEVEL)?;

        let now = self.handle.majority_clock().await.unwrap_or_else(now);
        match u64::try_from(due_ms) {
            Ok(0) | Err(_) => Err(error::invalid("due", "a time after the start of 1970")),
            Ok(due_ms) if due_ms > now.0 => Err(error::invalid("due", "a time that is not in the future")),
            Ok(due_ms) => Ok(Some(WallTime(due_ms))),
        }
    }

    /// Records the result of starting a run.
    ///
    /// # Errors
    /// The schedule is gone, no quorum.
    pub async fn record_run(
        &self,
        call: Call,
        name: &str,
        Run { at, result }: Run,
        problem: Option<String>,
    ) -> Result<v1::Position, Status> {
        let fired = ScheduleFired { name: name.to_owned(), at, result, problem, extensions: Extensions::default() };
        self.commit_fired(call, fired).await
    }

    async fn commit_fired(&self, call: Call, fired: ScheduleFired) -> Result<v1::Position, Status> {
        let envelope =
            Envelope { caller: Caller::Node(self.handle.node_id()), command: Command::ScheduleFired(Box::new(fired)) };
        let reply = self.handle.propose(envelope, call.deadline).await.map_err(error::propose)?;
        match reply.outcome {
            hodei_state::outcome::Outcome::Refused(refusal) => Err(error::refusal(&refusal)),
            _ => Ok(describe::position(reply.position)),
        }
    }

    /// Submits the run that `at` identifies, with the due time `due`. If the run was partly submitted before, this adds
    /// only the missing parts.
    ///
    /// # Errors
    /// As for the submission of a job or a pipeline.
    pub async fn start(
        &self,
        call: Call,
        state: &State,
        name: &str,
        at: WallTime,
        due: WallTime,
    ) -> Result<RunResult, Status> {
        let id = run_id(name, at);
        let lacks_entries = state.array(JobId(id)).is_some_and(|array| array.missing_entries() > 0);
        if state.job(JobId(id)).is_some_and(|job| !lacks_entries || job.state.is_terminal()) {
            return Ok(RunResult::Job);
        }
        if state.pipeline_progress(Some(PipelineId(id))).is_some_and(|planned| planned.started) {
            return Ok(RunResult::Pipeline);
        }

        self.submit_run(call, state, name, at, due, RunMode::Submit).await
    }

    /// Submits the schedule's job or pipeline for the due time `due`, or only checks it. Returns which kind it is.
    async fn submit_run(
        &self,
        call: Call,
        state: &State,
        name: &str,
        at: WallTime,
        due: WallTime,
        mode: RunMode,
    ) -> Result<RunResult, Status> {
        let is_dry_run = mode == RunMode::DryRun;
        let id = run_id(name, at);
        let schedule = find(state, name)?;
        let source = Source::stored(&self.handle, state, schedule).await?;
        let due = i64::try_from(due.0).ok().and_then(json::time).unwrap_or_default();
        let env = Values::from([
            (hodei_state::schedule::NAME_VARIABLE.to_owned(), name.to_owned()),
            ("HODEI_DUE_TIME".to_owned(), due),
        ]);

        // A single job takes the path of `job submit`, which has a separate function for dry runs.
        if !source.is_pipeline {
            let mut request = definitions::job(JobId(id), name, &source, env).await?;
            request.team = schedule.team().or(request.team);
            if is_dry_run {
                check_no_missing_secrets(&definitions::check_stored(state, source).await?)?;
                call.check_uploads(&self.handle, request.files.clone().unwrap_or_default().bundles).await?;
                return dry_run(&self.handle, call, None, Arc::new(vec![request])).await.map(|()| RunResult::Job);
            }
            return submit(&self.handle, call, request).await.map(|_| RunResult::Job);
        }

        // A pipeline takes the path of `pipeline run`, which handles dry runs itself.
        let Source { file, params, bundles, template, author, edition, .. } = source;
        let template = template.map_or_default(|(name, version)| format!("{name}@{version}"));
        let request = RunPipelineRequest {
            id: PipelineId(id).to_string(),
            team: team_of_run(state, call.viewer(), &template, schedule.team().unwrap_or_default())?,
            file,
            params,
            template,
            bundles,
            ..RunPipelineRequest::default()
        };
        self.pipelines
            .run_scheduled(call, request, env, StoredFileOptions { author, edition, is_dry_run })
            .await
            .map(|_| RunResult::Pipeline)
    }

    /// Checks that the run that is due at `at` would be accepted now.
    pub async fn check_run(&self, call: Call, state: &State, name: &str, at: WallTime) -> Result<(), Status> {
        self.submit_run(call, state, name, at, at, RunMode::DryRun).await.map(drop)
    }

    /// Cancels a run that the schedule's next run replaces. A pipeline that is rolling back after a failure continues.
    pub async fn cancel(&self, call: Call, name: &str, run: Run) -> Result<(), Status> {
        let id = self.handle.inspect(|state| state.newest_of_run(name, run));

        // The run may belong to an earlier owner of the schedule, or to an administrator who has retried it.
        // In that case, cancel it with this node's rights.
        let object = if run.result == RunResult::Pipeline {
            OwnedObject::Pipeline(PipelineId(id))
        } else {
            OwnedObject::Job(JobId(id))
        };
        let is_own = self.handle.inspect(|state| call.check_owner(state, object).is_ok());
        let call = if is_own { call } else { Call { caller: Caller::Node(self.handle.node_id()), ..call } };

        let reason = format!("replaced by the next run of schedule {name}");
        if run.result == RunResult::Pipeline {
            return self.pipelines.cancel_replaced(call, PipelineId(id), reason).await;
        }
        call.commit(&self.handle, Command::CancelJob { job: JobId(id), reason }).await.map(drop)
    }

    /// Pauses or resumes a schedule.
    #[boxed]
    pub async fn pause_schedule(
        &self,
        call: Call,
        request: PauseScheduleRequest,
    ) -> Result<GetScheduleResponse, Status> {
        let PauseScheduleRequest { name, paused } = request;
        let View { state, .. } = call.view(&self.handle, false).await?;
        let schedule = find(&state, &name)?;
        if !paused && state.is_revoked(schedule.owner) {
            return Err(owner_is_revoked(&name));
        }

        let (now, extensions) = self.wall_clock(&state, PauseSchedule::NOW).await;
        let next = CronSchedule::new(&schedule.timing.cron, &schedule.timing.timezone)?.next_after(now);
        let pause = PauseSchedule { name: name.clone(), paused, next, extensions };
        self.commit_change(call, &name, Command::PauseSchedule(pause)).await
    }

    /// Removes a schedule. Runs that have started continue.
    #[boxed]
    pub async fn remove_schedule(
        &self,
        call: Call,
        request: RemoveScheduleRequest,
    ) -> Result<RemoveScheduleResponse, Status> {
        let command = Command::RemoveSchedule(RemoveByName { name: request.name, extensions: Extensions::default() });
        let (_, position) = call.commit(&self.handle, command).await?;
        Ok(RemoveScheduleResponse { position: Some(position) })
    }

    /// Shows when a schedule would be due.
    #[boxed]
    pub async fn test_schedule(&self, _: Call, request: TestScheduleRequest) -> Result<TestScheduleResponse, Status> {
        let TestScheduleRequest { cron, timezone, from_ms, count } = request;
        let times = CronSchedule::new_strict(&cron, &timezone)?;
        if count > MAX_TEST_TIMES {
            return Err(error::invalid("count", "at most 100"));
        }

        let from = u64::try_from(from_ms).ok().filter(|from| *from > 0).map_or_else(now, WallTime);
        let count = if count == 0 { 5 } else { count };
        // The search for a rare date steps through centuries.
        let times =
            Budget::Parsing.run(move || times.upcoming(from, count as usize)).await.map_err(error::unavailable)?;
        Ok(TestScheduleResponse { times })
    }
}

/// Rejects a definition that a schedule could not run.
async fn check(state: &State, warnings: &Warnings, source: Source) -> Result<(), Status> {
    let file = source.file.clone();
    let has_key = move || jobfile::parse(&file).is_ok_and(|file| file.idempotency_key.is_some());
    if !source.is_pipeline && Budget::Parsing.run(has_key).await.map_err(error::unavailable)? {
        return Err(error::invalid("idempotency_key", "none in a schedule, because each run is a new job"));
    }

    let missing = definitions::check(state, source).await?;
    if missing.has_notifications {
        notifier::check_configured(warnings)?;
    }
    check_no_missing_secrets(&missing)
}

fn check_no_missing_secrets(missing: &Missing) -> Result<(), Status> {
    match missing.secrets.first() {
        Some(name) => Err(error::invalid("secrets", format!("the name of a secret, and there is none named {name:?}"))),
        None => Ok(()),
    }
}

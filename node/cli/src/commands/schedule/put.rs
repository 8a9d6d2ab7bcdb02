//! `schedule put`.

use std::path::PathBuf;

use hodei_api_types::{
    cron::CronSchedule,
    error::code::UNKNOWN_SCHEDULE,
    jobfile::{self, FLAG_KEYS_LEVEL, JobFile, JobFileError, units},
    json::{self, Schedule},
    pipelinefile,
};
use hodei_proto::v1::{self, GetScheduleRequest, PutScheduleRequest, ScheduledWork, StatusRequest};

use super::kept;
use crate::{
    Global,
    client::Client,
    commands::{
        job::submission::{
            file::{LocalJob, bad_file, check_pipeline_level, read_text},
            options::{Pair, replace_tasks},
        },
        team::flag::TeamFlag,
        transfer::send::Uploads,
    },
    exit::{CommandResult, Failure},
    output,
};

/// Create or change a schedule. Omitted settings keep their values. Its runs belong to you.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "`schedule test` shows the times without storing anything. Every run gets the files of --send and --input-file as they are\nat the time of this command.\n\nExample:\n  hodei-node schedule put backup -f backup.toml --cron '30 2 * * *' --timezone Europe/Madrid\n  hodei-node schedule put report --send reports --cron @weekly -- ./report.sh\n  hodei-node schedule put release --template release@3 --param channel=beta --cron '0 6 * * MON'\n  hodei-node schedule put purge --cron @daily --expect-success-within 26h -- /usr/local/bin/purge --days 30\n  hodei-node schedule put backup --cron @weekly"
)]
pub struct Args {
    /// The schedule's name
    name: String,
    /// A job file or a pipeline file; `-` reads stdin
    #[arg(short, long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Run a template instead of a file: NAME or NAME@VERSION
    #[arg(long, value_name = "NAME", conflicts_with = "file")]
    template: Option<String>,
    /// The value of a parameter; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    param: Vec<Pair>,
    /// Remove the value of a parameter, so that its default applies; may be repeated
    #[arg(long, value_name = "NAME")]
    no_param: Vec<String>,
    /// The cron expression: minute, hour, day, month and weekday; required for a new schedule
    #[arg(long, value_name = "CRON")]
    cron: Option<String>,
    /// The time zone of the cron expression (default UTC)
    #[arg(long, value_name = "ZONE")]
    timezone: Option<String>,
    /// Which missed runs to catch up on: the latest one (default), or none
    #[arg(long, value_name = "WHICH", value_parser = ["latest", "none"])]
    missed: Option<String>,
    /// If the previous run is still active: skip the new run (default), cancel the previous one, or run both
    #[arg(long, value_name = "HOW", value_parser = ["skip", "replace", "allow"])]
    overlap: Option<String>,
    /// Warn in `doctor` and alerts if no run has succeeded for this long, such as 26h
    #[arg(long, value_name = "TIME", value_parser = units::duration_ms)]
    expect_success_within: Option<u64>,
    /// Stop expecting a success within some time
    #[arg(long, conflicts_with = "expect_success_within")]
    no_expect_success_within: bool,
    #[command(flatten)]
    uploads: Uploads,
    /// Remove the files that the schedule has so far
    #[arg(long)]
    no_files: bool,
    #[command(flatten)]
    team: TeamFlag,
    /// Run a command instead of a file, without a shell
    #[arg(last = true, value_name = "COMMAND", conflicts_with_all = ["file", "template", "param"])]
    command: Vec<String>,
}

impl Args {
    pub async fn run(mut self, global: &Global) -> CommandResult {
        if let Some(cron) = &self.cron {
            CronSchedule::new_strict(cron, self.timezone.as_deref().unwrap_or("UTC"))
                .map_err(|error| Failure::bad_input(error.to_string()).with_field(error.field))?;
        }
        if self.expect_success_within == Some(0) {
            return Err(Failure::bad_input("--expect-success-within: expected more than 0s"));
        }

        let client = global.client()?;
        let old = self.read_schedule(&client).await?;
        let by_flags = self.uploads.used();
        let (file, team_of_file) = self.read_file(&client, &old).await?;
        if !old.name.is_empty() && team_of_file.is_none() {
            // The team of a schedule never changes.
            self.team.ignore_variable(None);
        }
        let team = match &self.template {
            Some(template) => self.team.for_template(&client, template).await?,
            None => self.team.resolve_existing(&client, team_of_file).await?,
        };

        let work = ScheduledWork {
            file,
            template: self.template.clone().unwrap_or_default(),
            params: Pair::map(self.param.clone()),
            bundles: self.uploads.upload(&client, None, global.output).await?,
            bundle_sources: kept::sources(by_flags, self.uploads.used()),
        };
        // An upload may take long, and the changes that others have made meanwhile must stay.
        let old = if work.bundles.is_empty() { old } else { self.read_schedule(&client).await? };
        let message = PutScheduleRequest { team, ..self.request(work, old, &global.caller_id()?)? };
        let answer = client.write(&message).await.map_err(|failure| self.with_param_tip(failure))?;

        let schedule = answer.schedule.unwrap_or_default();
        if schedule.expect_success_within_ms != message.expect_success_within_ms {
            return Err(Failure::other("the schedule was stored without --expect-success-within: upgrade the nodes"));
        }
        output::warn(&schedule.warnings);
        if schedule.paused {
            output::note(format_args!(
                "schedule {0} stays paused until `hodei-node schedule resume {0}`",
                schedule.name
            ));
        }
        output::print(global.output, &Schedule::from(&schedule))?;
        Ok(0)
    }

    /// The stored schedule without the parameters and files that the flags remove. It is empty for a new schedule.
    async fn read_schedule(&self, client: &Client) -> Result<v1::Schedule, Failure> {
        let has_work = self.file.is_some() || self.template.is_some() || !self.command.is_empty();
        let mut schedule = match client.read(&GetScheduleRequest { name: self.name.clone() }).await {
            Err(failure) if failure.code == UNKNOWN_SCHEDULE && has_work && self.cron.is_some() => {
                v1::Schedule::default()
            }
            Err(failure) if failure.code == UNKNOWN_SCHEDULE => {
                let message =
                    format!("{failure}; a new schedule needs --cron, and -f, --template or a command after --");
                return Err(Failure::bad_input(message).with_code("usage"));
            }
            answer => answer?.schedule.unwrap_or_default(),
        };

        let work = schedule.work.get_or_insert_default();
        work.params.retain(|name, _| !self.no_param.contains(name));
        if self.no_files {
            work.bundles.clear();
        }
        Ok(schedule)
    }

    /// Checks the file or the command. Returns the text to store, which is empty without either, and the file's team.
    async fn read_file(&mut self, client: &Client, old: &v1::Schedule) -> Result<(String, Option<String>), Failure> {
        let Some(path) = &self.file else { return Ok((job_file_for(&self.command), None)) };
        let (text, name) = read_text(path, "job or pipeline")?;
        let invalid = |error: JobFileError| {
            let error = error.with_suggestion();
            bad_file(&error, format!("{name}: {error}"))
        };

        if pipelinefile::is_pipeline(&text) {
            let mut params = old.work.as_ref().map_or_default(|work| work.params.clone());
            params.extend(Pair::map(self.param.clone()));
            let plan = pipelinefile::parse(&text, &params).map_err(|error| self.with_param_tip(invalid(error)))?;
            self.uploads.check_plan(&plan)?;
            check_pipeline_level(client, &text).await?;
            return Ok((text, None));
        }

        let (parsed, keys) = jobfile::parse_local(&text).map_err(invalid)?;
        let job = resolve(LocalJob::resolve(parsed, keys, path)?, &mut self.uploads)
            .map_err(|failure| Failure { message: format!("{name}: {failure}"), ..failure })?;
        self.uploads.check_job("", &job.clone().into_spec())?;

        let team = job.team.clone();
        Ok((text_for_nodes(client, text, job).await?, team))
    }

    /// The `old` schedule with the changes that the flags name.
    fn request(&self, work: ScheduledWork, old: v1::Schedule, caller: &str) -> Result<PutScheduleRequest, Failure> {
        let mut old_work = old.work.unwrap_or_default();
        let is_job = !work.file.is_empty() && !pipelinefile::is_pipeline(&work.file);
        if is_job {
            old_work.params.clear();
        }

        // The caller becomes the owner, so what another user has written would run with the caller's rights.
        let (work, has_kept) = kept::merge(work, old_work);
        if let Some(owner) = old.owner.filter(|owner| has_kept && owner.id != caller) {
            return Err(Failure::other(format!(
                "schedule {} belongs to {}, and its runs would become yours; to take it over, give its file or command, \
                 and give or remove (--no-param, --no-files) all its parameters and files",
                self.name,
                output::party(&owner)
            )));
        }

        let old_expectation_ms = if self.no_expect_success_within { 0 } else { old.expect_success_within_ms };
        Ok(PutScheduleRequest {
            name: self.name.clone(),
            cron: self.cron.clone().unwrap_or(old.cron),
            timezone: self.timezone.clone().unwrap_or(old.timezone),
            missed: self.missed.clone().unwrap_or(old.missed),
            overlap: self.overlap.clone().unwrap_or(old.overlap),
            work: Some(work),
            expect_success_within_ms: self.expect_success_within.unwrap_or(old_expectation_ms),
            team: String::new(),
        })
    }

    /// Adds a tip to an error about the value of a parameter that the command line does not give.
    fn with_param_tip(&self, failure: Failure) -> Failure {
        let name = failure.field.as_deref().and_then(|field| field.strip_prefix("params."));
        let is_stored = |name: &&str| !Pair::map(self.param.clone()).contains_key(*name);
        match name.filter(is_stored).filter(|_| failure.message.contains("a parameter of this file")) {
            Some(name) => {
                Failure { message: format!("{failure}\ntip: `--no-param {name}` removes its value"), ..failure }
            }
            None => failure,
        }
    }
}

/// Applies the local keys of a schedule's job file. Like `--send`, they take the files as they are now.
fn resolve(LocalJob { mut file, keys }: LocalJob, uploads: &mut Uploads) -> Result<JobFile, Failure> {
    let unsupported = [
        ("here", keys.here, "expected working_directory and env in a schedule"),
        ("hold", keys.hold == Some(true), "expected none in a schedule; `schedule pause` stops its runs"),
        ("pipeline", keys.pipeline.is_some(), "expected none in a schedule"),
        ("start_at", keys.start_delay.is_some(), "expected no delay in a schedule; --cron sets the time"),
        (
            "idempotency_key",
            file.idempotency_key.is_some(),
            "expected none in a schedule, because each run is a new job",
        ),
    ];
    if let Some((key, _, problem)) = unsupported.into_iter().find(|(_, is_given, _)| *is_given) {
        return Err(Failure::bad_input(format!("{key}: {problem}")).with_field(key));
    }

    uploads.prepend(keys.send, keys.input_file);
    if let Some(path) = &keys.entries {
        file.array = Some(replace_tasks(&file.array.take().unwrap_or_default(), None, Some(path.as_path()))?);
    }

    // An empty team only overrides `HODEI_TEAM`, and is no team's name.
    let mut checked = file.clone();
    checked.team = checked.team.filter(|team| !team.is_empty());
    checked.check().map_err(|bad| bad_file(&bad, bad.to_string()))?;
    Ok(file)
}

/// The job file that the schedule stores: the user's own text if all nodes can parse it, or else the resolved job in
/// JSON. That has no local keys, and no flag keys that an earlier release would reject.
async fn text_for_nodes(client: &Client, text: String, job: JobFile) -> Result<String, Failure> {
    if jobfile::parse(&text).is_ok() {
        let has_flag_keys = job.spelling.first_key().is_some();
        if !has_flag_keys || client.read(&StatusRequest {}).await?.feature_level >= FLAG_KEYS_LEVEL {
            return Ok(text);
        }
    }

    Ok(resolved_text(job))
}

fn resolved_text(job: JobFile) -> String {
    let mut spec = job.into_spec();
    // A printed array always has a count, which must agree with its entries unless it has ids.
    if let Some(array) = spec.array.as_mut().filter(|array| array.ids.is_empty() && !array.entries.is_empty()) {
        array.count = u32::try_from(array.entries.len()).unwrap_or(u32::MAX);
    }
    format!("{:#}\n", json::value(json::Spec::from(&spec)))
}

/// Generates a job file that runs the command. Without a command, as for a template, the file is empty.
fn job_file_for(command: &[String]) -> String {
    let Some((cmd, args)) = command.split_first() else { return String::new() };
    format!("{:#}\n", serde_json::json!({"command": {"shell": {"cmd": cmd, "args": args}}}))
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    #[test]
    fn nobody_takes_over_what_another_user_has_written() {
        let work = |file: &str| ScheduledWork { file: file.to_owned(), ..ScheduledWork::default() };
        let owner = Some(v1::Identity { id: "ana".into(), ..v1::Identity::default() });
        let old = v1::Schedule { owner, work: Some(work("run: hers")), ..v1::Schedule::default() };
        let args = Line::parse_from(["put", "s", "--cron", "@daily"]).args;
        let put = |file, caller| args.request(work(file), old.clone(), caller).map(|put| put.work.unwrap().file);

        assert_eq!(put("", "ana").unwrap(), "run: hers");
        assert_eq!(put("run: his", "bob").unwrap(), "run: his");
        assert!(put("", "bob").unwrap_err().message.contains("its runs would become yours"));
    }

    fn resolved(text: &str) -> Result<JobFile, Failure> {
        let (file, keys) = jobfile::parse_local(text).unwrap();
        resolve(LocalJob::resolve(file, keys, Path::new("-"))?, &mut Uploads::default())
    }

    #[test]
    fn the_stored_text_is_the_same_job_without_local_keys_and_flag_keys() {
        let list = tempfile::NamedTempFile::new().unwrap();
        let path = list.path().display();
        for lines in ["A=1\nB=2", "A=1\n\nB=2"] {
            fs::write(&list, lines).unwrap();
            let job = resolved(&format!("run: x\nmemory: 1G\nsend: .\nenv_file: {path}\nentries: {path}")).unwrap();

            let stored = jobfile::parse(&resolved_text(job.clone())).unwrap();
            assert_eq!(stored.feature_level(), 1);
            assert_eq!(stored.env.len(), 2);
            assert_eq!(stored.into_spec(), job.into_spec());
        }
    }

    #[test]
    fn keys_that_the_stored_text_would_lose_are_rejected() {
        for line in ["here: true", "hold: true", "pipeline: p", "start_at: 2h", "idempotency_key: a"] {
            let field = resolved(line).unwrap_err().field;
            assert_eq!(field.as_deref(), line.split(':').next());
        }
    }
}

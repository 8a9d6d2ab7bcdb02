//! `schedule put`.

use std::path::PathBuf;

use hodei_api_types::{
    cron::CronSchedule,
    jobfile::{self, FLAG_KEYS_LEVEL, JobFile, JobFileError, units},
    json::{self, Schedule},
    pipelinefile,
};
use hodei_proto::v1::{PutScheduleRequest, ScheduledWork, StatusRequest};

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

/// Add a schedule, or replace its definition. Its runs belong to you. A paused schedule stays paused.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "`schedule test` shows the times without storing anything. Every run gets the files of --send and --input-file as they are\nat the time of this command.\n\nExample:\n  hodei-node schedule put backup -f backup.toml --cron '30 2 * * *' --timezone Europe/Madrid\n  hodei-node schedule put report --send reports --cron @weekly -- ./report.sh\n  hodei-node schedule put release --template release@3 --param channel=beta --cron '0 6 * * MON'\n  hodei-node schedule put purge --cron @daily --expect-success-within 26h -- /usr/local/bin/purge --days 30"
)]
pub struct Args {
    /// The schedule's name
    name: String,
    /// A job file or a pipeline file; `-` reads stdin
    #[arg(short, long, value_name = "FILE", required_unless_present_any = ["template", "command"])]
    file: Option<PathBuf>,
    /// Run a template instead of a file: NAME or NAME@VERSION
    #[arg(long, value_name = "NAME", conflicts_with = "file")]
    template: Option<String>,
    /// The value of a parameter; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    param: Vec<Pair>,
    /// The cron expression: minute, hour, day, month and weekday
    #[arg(long, value_name = "CRON")]
    cron: String,
    /// The time zone of the cron expression
    #[arg(long, value_name = "ZONE", default_value = "UTC")]
    timezone: String,
    /// Which missed runs to catch up on: the latest one, or none
    #[arg(long, value_name = "WHICH", default_value = "latest", value_parser = ["latest", "none"])]
    missed: String,
    /// If the previous run is still active: skip the new run, cancel the previous one, or run both
    #[arg(long, value_name = "HOW", default_value = "skip", value_parser = ["skip", "replace", "allow"])]
    overlap: String,
    /// Warn in `doctor` and alerts if no run has succeeded for this long, such as 26h
    #[arg(long, value_name = "TIME", value_parser = units::duration_ms)]
    expect_success_within: Option<u64>,
    #[command(flatten)]
    uploads: Uploads,
    #[command(flatten)]
    team: TeamFlag,
    /// Run a command instead of a file, without a shell
    #[arg(last = true, value_name = "COMMAND", conflicts_with_all = ["file", "template", "param"])]
    command: Vec<String>,
}

impl Args {
    pub async fn run(mut self, global: &Global) -> CommandResult {
        CronSchedule::new_strict(&self.cron, &self.timezone)
            .map_err(|error| Failure::bad_input(error.to_string()).with_field(error.field))?;

        let params = Pair::map(self.param);
        let mut job = None;
        let mut file = job_file_for(&self.command);
        if let Some(path) = &self.file {
            let (text, name) = read_text(path, "job or pipeline")?;
            let invalid = |error: JobFileError| {
                let error = error.with_suggestion();
                bad_file(&error, format!("{name}: {error}"))
            };
            if pipelinefile::is_pipeline(&text) {
                let plan = pipelinefile::parse(&text, &params).map_err(invalid)?;
                self.uploads.check_plan(&plan)?;
            } else {
                let (parsed, keys) = jobfile::parse_local(&text).map_err(invalid)?;
                let resolved = resolve(LocalJob::resolve(parsed, keys, path)?, &mut self.uploads)
                    .map_err(|failure| Failure { message: format!("{name}: {failure}"), ..failure })?;
                self.uploads.check_job("", &resolved.clone().into_spec())?;
                job = Some(resolved);
            }
            file = text;
        }
        let expect_success_within_ms = match self.expect_success_within {
            Some(0) => return Err(Failure::bad_input("--expect-success-within: expected more than 0s")),
            within => within.unwrap_or_default(),
        };

        let client = global.client()?;
        let team_of_file = job.as_ref().and_then(|job| job.team.clone());
        match job {
            Some(job) => file = text_for_nodes(&client, file, job).await?,
            None => check_pipeline_level(&client, &file).await?,
        }

        let team = match &self.template {
            Some(template) => self.team.for_template(&client, template).await?,
            None => self.team.resolve_existing(&client, team_of_file).await?,
        };
        let bundles = self.uploads.upload(&client, None, global.output).await?;
        let message = PutScheduleRequest {
            team,
            name: self.name,
            cron: self.cron,
            timezone: self.timezone,
            missed: self.missed,
            overlap: self.overlap,
            work: Some(ScheduledWork { file, template: self.template.unwrap_or_default(), params, bundles }),
            expect_success_within_ms,
        };
        let answer = client.write(&message).await?;

        let schedule = answer.schedule.unwrap_or_default();
        if schedule.expect_success_within_ms != expect_success_within_ms {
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

    use super::*;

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

//! `schedule put`.

use std::path::PathBuf;

use hodei_api_types::{
    cron::CronSchedule,
    jobfile::{self, units},
    json::Schedule,
    pipelinefile,
};
use hodei_proto::v1::{PutScheduleRequest, ScheduledWork};

use crate::{
    Global,
    commands::{
        job::options::{Pair, bad_file, read_text},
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
    pub async fn run(self, global: &Global) -> CommandResult {
        CronSchedule::new_strict(&self.cron, &self.timezone)
            .map_err(|error| Failure::bad_input(error.to_string()).with_field(error.field))?;

        let params = Pair::map(self.param);
        let mut team_of_file = None;
        let file = match &self.file {
            Some(path) => {
                let (text, name) = read_text(path, "job or pipeline")?;
                let invalid = |error| bad_file(&error, format!("{name}: {error}"));
                if pipelinefile::is_pipeline(&text) {
                    let plan = pipelinefile::parse(&text, &params).map_err(invalid)?;
                    self.uploads.check_plan(&plan)?;
                } else {
                    let job = jobfile::parse(&text).map_err(invalid)?;
                    team_of_file.clone_from(&job.team);
                    self.uploads.check_job("", &job.into_spec())?;
                }
                text
            }
            None => job_file_for(&self.command),
        };
        let expect_success_within_ms = match self.expect_success_within {
            Some(0) => return Err(Failure::bad_input("--expect-success-within: expected more than 0s")),
            within => within.unwrap_or_default(),
        };

        let client = global.client()?;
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

/// Generates a job file that runs the command. Without a command, as for a template, the file is empty.
fn job_file_for(command: &[String]) -> String {
    let Some((cmd, args)) = command.split_first() else { return String::new() };
    format!("{:#}\n", serde_json::json!({"command": {"shell": {"cmd": cmd, "args": args}}}))
}

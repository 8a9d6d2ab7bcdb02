//! `schedule put`.

use std::path::PathBuf;

use hodei_objects::{cron::Times, jobfile, json::Schedule, pipelinefile};
use hodei_proto::v1::{PutScheduleRequest, ScheduledWork, schedule_service_client::ScheduleServiceClient};

use crate::{
    Global,
    commands::job::options::{Pair, bad_file, read_text},
    exit::{CommandResult, Failure},
    output,
};

/// Add a schedule, or replace it. Its runs belong to you.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "`schedule test` shows the times without storing anything.\n\nExample:\n  hodei-node schedule put backup -f backup.toml --cron '30 2 * * *' --timezone Europe/Madrid\n  hodei-node schedule put release --template release@3 --param channel=beta --cron '0 6 * * MON'"
)]
pub struct Args {
    /// Its name
    name: String,
    /// A job file or a pipeline file; `-` reads standard input
    #[arg(short, long, value_name = "FILE", required_unless_present = "template")]
    file: Option<PathBuf>,
    /// In place of a file, a template: NAME, or NAME@VERSION
    #[arg(long, value_name = "NAME", conflicts_with = "file")]
    template: Option<String>,
    /// The value of a parameter; may be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    param: Vec<Pair>,
    /// When it starts: minute, hour, day, month and weekday
    #[arg(long, value_name = "CRON")]
    cron: String,
    /// Where these times are read on the clock
    #[arg(long, value_name = "ZONE", default_value = "UTC")]
    timezone: String,
    /// Of the runs that nobody could start in time, make up for the last one or for none
    #[arg(long, value_name = "WHICH", default_value = "latest", value_parser = ["latest", "none"])]
    missed: String,
    /// If the last run has not ended: leave the next one out, cancel the last one, or let both run
    #[arg(long, value_name = "HOW", default_value = "skip", value_parser = ["skip", "replace", "allow"])]
    overlap: String,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        Times::checked(&self.cron, &self.timezone).map_err(|bad| Failure::bad_input(bad.to_string()).of(bad.field))?;
        let params = Pair::map(self.param);
        let file = match &self.file {
            Some(path) => {
                let (text, name) = read_text(path, "job or pipeline")?;
                let checked = if pipelinefile::is_pipeline(&text) {
                    pipelinefile::parse(&text, &params).map(drop)
                } else {
                    jobfile::parse(&text).map(drop)
                };
                checked.map_err(|bad| bad_file(&bad, format!("{name}: {bad}")))?;
                text
            }
            None => String::new(),
        };
        let message = PutScheduleRequest {
            name: self.name,
            cron: self.cron,
            timezone: self.timezone,
            missed: self.missed,
            overlap: self.overlap,
            work: Some(ScheduledWork { file, template: self.template.unwrap_or_default(), params }),
        };
        let answer = global
            .client()?
            .write(|conn| {
                let request = conn.request(message.clone());
                async move { ScheduleServiceClient::new(conn.channel).put_schedule(request).await }
            })
            .await?;
        output::print(global.output, &Schedule::from(&answer.schedule.unwrap_or_default()))?;
        Ok(0)
    }
}

//! `schedule list`.

use hodei_api_types::json::Schedule;
use hodei_proto::v1::ListSchedulesRequest;

use crate::{Global, exit::CommandResult, output};

/// List schedules, with their next and last runs.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node schedule list")]
pub struct Args {}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global.client()?.read(&ListSchedulesRequest {}).await?;
        let schedules: Vec<_> = answer.schedules.iter().map(Schedule::from).collect();
        let owner = output::owner_title(schedules.iter().map(|schedule| schedule.owner_name.as_deref()));
        let header = ["NAME", "NEXT", "LAST", "RESULT", "CRON", "TIMEZONE", "HEALTH", "LAST SUCCESS", owner, "TEAM?"];
        output::print_list(global.output, &schedules, header, row, |schedule| &schedule.name)
    }
}

fn row(schedule: &Schedule) -> [String; 10] {
    let next = match &schedule.next_at {
        _ if schedule.paused => "paused".to_owned(),
        Some(at) => output::shown_time(Some(at)),
        None => "never".to_owned(),
    };
    let last = schedule.runs.first();
    [
        schedule.name.clone(),
        next,
        output::shown_time(last.and_then(|run| run.at.as_ref())),
        last.map_or_default(|run| run.result.clone()),
        schedule.cron.clone(),
        schedule.timezone.clone(),
        schedule.health.clone().unwrap_or_default(),
        output::shown_time(schedule.last_success.as_ref().and_then(|run| run.at.as_ref())),
        output::owner_cell(schedule.owner_name.as_deref(), schedule.owner.as_deref()),
        schedule.team.clone().unwrap_or_default(),
    ]
}

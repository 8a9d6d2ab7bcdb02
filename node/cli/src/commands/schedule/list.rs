//! `schedule list`.

use hodei_objects::json::Schedule;
use hodei_proto::v1::{ListSchedulesRequest, schedule_service_client::ScheduleServiceClient};
use serde::Serialize;

use crate::{
    Global,
    exit::CommandResult,
    output::{self, Output},
};

/// Show all schedules, with their next and last runs.
#[derive(Debug, clap::Args)]
#[command(after_help = "Example:\n  hodei-node schedule list")]
pub struct Args {}

struct Listed(Vec<Schedule>);

impl Output for Listed {
    fn table(&self) -> String {
        let rows = self.0.iter().map(|schedule| {
            let next = if schedule.paused { Some("paused".to_owned()) } else { schedule.next_at.clone() };
            let last = schedule.runs.first();
            [
                schedule.name.clone(),
                next.unwrap_or_else(|| "never".to_owned()),
                last.and_then(|run| run.at.clone()).unwrap_or_default(),
                last.map(|run| run.result.clone()).unwrap_or_default(),
                schedule.cron.clone(),
                schedule.timezone.clone(),
                schedule.health.clone().unwrap_or_default(),
                schedule.last_success.as_ref().and_then(|run| run.at.clone()).unwrap_or_default(),
            ]
        });
        output::table(["NAME", "NEXT", "LAST", "RESULT", "CRON", "TIMEZONE", "HEALTH", "LAST SUCCESS"], rows)
    }

    fn json(&self) -> impl Serialize {
        &self.0
    }

    fn quiet(&self) -> String {
        self.0.iter().map(|schedule| schedule.name.as_str()).collect::<Vec<_>>().join("\n")
    }
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let answer = global
            .client()?
            .read(|conn| {
                let request = conn.request(ListSchedulesRequest {});
                async move { ScheduleServiceClient::new(conn.channel).list_schedules(request).await }
            })
            .await?;
        output::print(global.output, &Listed(answer.schedules.iter().map(Schedule::from).collect()))?;
        Ok(0)
    }
}

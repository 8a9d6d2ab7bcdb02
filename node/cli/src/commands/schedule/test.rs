//! `schedule test`.

use std::time::{SystemTime, UNIX_EPOCH};

use hodei_api_types::{cron::CronSchedule, jobfile::Instant, json::DueTime};
use hodei_state::ids::WallTime;
use serde::Serialize;

use crate::{
    Global,
    exit::{CommandResult, Failure},
    output::{self, Output},
};

/// Preview the run times of a cron expression. This needs no cluster.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "`shifted` means that a clock change skips the time, so that the run starts at the end of the gap.\n\nExample:\n  hodei-node schedule test --cron '30 2 * * *' --timezone Europe/Madrid --from 2027-03-27T12:00:00Z"
)]
pub struct Args {
    /// Cron expression: minute, hour, day, month and weekday
    #[arg(long, value_name = "CRON")]
    cron: String,
    /// Time zone of the cron expression
    #[arg(long, value_name = "ZONE", default_value = "UTC")]
    timezone: String,
    /// Show the times after this one (default: now)
    #[arg(long, value_name = "TIME", value_parser = |text: &str| text.parse::<Instant>())]
    from: Option<Instant>,
    /// How many times to show
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..=1000))]
    count: u32,
}

struct DueTimes(Vec<DueTime>);

impl Output for DueTimes {
    fn table(&self) -> String {
        let line = |time: &DueTime| format!("{}{}", time.local, if time.shifted { " shifted" } else { "" });
        self.0.iter().map(line).collect::<Vec<_>>().join("\n")
    }

    fn json(&self) -> impl Serialize {
        &self.0
    }

    fn quiet(&self) -> String {
        self.0.iter().map(|time| time.local.as_str()).collect::<Vec<_>>().join("\n")
    }
}

impl Args {
    pub fn run(self, global: &Global) -> CommandResult {
        let times = CronSchedule::new_strict(&self.cron, &self.timezone);
        let times = times.map_err(|error| Failure::bad_input(error.to_string()).with_field(error.field))?;

        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let from =
            self.from.map_or_else(|| u64::try_from(now).unwrap_or_default(), |from| from.0.max(0).unsigned_abs());
        let due: Vec<_> = times.upcoming(WallTime(from), self.count as usize).iter().map(DueTime::from).collect();
        if due.is_empty() {
            return Err(
                Failure::bad_input("cron: expected an expression that matches a future time").with_field("cron")
            );
        }

        output::print(global.output, &DueTimes(due))?;
        Ok(0)
    }
}

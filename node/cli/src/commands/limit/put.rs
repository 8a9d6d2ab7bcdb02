//! `limit put`.

use hodei_api_types::{
    jobfile::units::{self, DurationText},
    json::Limit,
};
use hodei_proto::v1::{
    self, PutLimitRequest, PutResourceLimitRequest, StatusRequest, User, put_limit_request::Most,
    put_resource_limit_request::Bound,
};
use hodei_state::{
    borrowing::BORROWING_LEVEL,
    limit::{EACH_USER, MAXIMA_LEVEL},
    timeout::UPDATE_LEVEL,
};

use super::limit_help;
use crate::{
    Global,
    client::Client,
    commands::feature_level,
    exit::{CommandResult, Failure},
    local_admin::users,
    output,
};

/// Create or update a limit. Running jobs are not affected. Omitted settings keep their values.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node limit put licences --running 3\n  hodei-node limit put queue:ci --running 20 --weight 3\n  hodei-node limit put team:web --weight 2 --gpus 8 --borrow\n  hodei-node limit put user:ana --gpus 4 --memory 256G\n  hodei-node limit put 'user:*' --gpus 2 --default-timeout 1d --max-timeout 7d\n  hodei-node limit put 'user:*' --max-priority 10 --max-grace-period 2m"
)]
pub struct Args {
    #[arg(value_name = "NAME", help = limit_help!())]
    name: String,
    /// Maximum number of concurrent jobs, or `any`; with 0, no job starts
    #[arg(long, value_name = "N", value_parser = parse_max_running)]
    running: Option<Most>,
    /// Fair-share weight of a queue, a team or a user (1 to 1,000; default 1)
    #[arg(long, value_name = "N")]
    weight: Option<u32>,
    /// Timeout of new jobs that have none, or `any` for no default
    #[arg(long, value_name = "TIME", value_parser = |text: &str| bound(text, units::duration_ms))]
    default_timeout: Option<Bound>,
    /// Longest timeout that a job may request, or `any`
    #[arg(long, value_name = "TIME", value_parser = |text: &str| bound(text, units::duration_ms))]
    max_timeout: Option<Bound>,
    /// Highest priority that a job may request (0 or more), or `any`
    #[arg(long, value_name = "N", allow_negative_numbers = true, value_parser = |text: &str| bound(text, priority))]
    max_priority: Option<Bound>,
    /// Longest grace period that a job may request (10s or more), or `any`
    #[arg(long, value_name = "TIME", value_parser = |text: &str| bound(text, units::duration_ms))]
    max_grace_period: Option<Bound>,
    /// Maximum number of cores of a queue, a team or a user, or `any`; a job without --cpu counts as one
    #[arg(long, value_name = "CORES", value_parser = |text: &str| bound(text, units::cores_millis))]
    cpu: Option<Bound>,
    /// Maximum memory of a queue, a team or a user, such as 256G, or `any`; a job without --memory counts as its worker's memory per slot
    #[arg(long, value_name = "SIZE", value_parser = |text: &str| bound(text, units::size_mb))]
    memory: Option<Bound>,
    /// Maximum number of GPUs of a queue, a team or a user, or `any`
    #[arg(long, alias = "gpu", value_name = "N", value_parser = |text: &str| bound(text, gpus))]
    gpus: Option<Bound>,
    /// Let fillers (preemptible jobs with a negative priority) exceed --cpu, --memory and --gpus; other jobs preempt them
    #[arg(long)]
    borrow: bool,
    /// Count fillers that start from now on against the limit again
    #[arg(long, conflicts_with = "borrow")]
    no_borrow: bool,
}

fn bound(text: &str, amount: fn(&str) -> Result<u64, units::UnitError>) -> Result<Bound, String> {
    let most = (text != "any").then(|| amount(text)).transpose().map_err(|expected| format!("{expected}, or any"))?;
    Ok(Bound { most })
}

fn gpus(text: &str) -> Result<u64, units::UnitError> {
    text.parse().map_err(|_| units::UnitError("a number of GPUs"))
}

fn priority(text: &str) -> Result<u64, units::UnitError> {
    text.parse().map_err(|_| units::UnitError("a priority of 0 or more"))
}

fn parse_max_running(text: &str) -> Result<Most, &'static str> {
    match text {
        "any" => Ok(Most::Unlimited(true)),
        number => number.parse().map(Most::Running).map_err(|_| "expected a number of jobs, or any"),
    }
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        self.check_feature_level(&client).await?;

        // Nodes of early releases know only the plain request.
        let plain = PutLimitRequest { name: self.name.clone(), most: self.running, weight: self.weight };
        let further = self.further_settings();
        let answer = if further == PutResourceLimitRequest::default() {
            client.write(&plain).await?
        } else {
            client.write(&PutResourceLimitRequest { limit: Some(plain), ..further }).await?
        };
        let stored = answer.limit.ok_or_else(|| Failure::other("the limit was removed by a concurrent request"))?;

        let has_bound = stored.running.is_some() || !quotas_text(&stored).is_empty();
        if has_bound
            && let Some(team) = stored.name.strip_prefix("team:")
            && !users(&client).await.is_ok_and(|users| charges_all_members(&users, team))
        {
            output::note(format_args!(
                "hodei: this counts only jobs that are charged to {team}; `hodei-node user set USER --team {team}` charges a user's later jobs to it"
            ));
        }
        output::print_value(global.output, &summary(&stored), Limit::from(&stored), &stored.name)
    }

    /// Rejects the flags that an old node would ignore.
    async fn check_feature_level(&self, client: &Client) -> Result<(), Failure> {
        if self.max_priority.is_some() {
            return feature_level::require(client, MAXIMA_LEVEL, "--max-priority").await;
        }
        if self.max_grace_period.is_some() {
            return feature_level::require(client, MAXIMA_LEVEL, "--max-grace-period").await;
        }

        let has_timeouts = self.default_timeout.is_some() || self.max_timeout.is_some();
        if has_timeouts && client.read(&StatusRequest {}).await?.feature_level < UPDATE_LEVEL {
            return Err(Failure::other(
                "--default-timeout and --max-timeout need a cluster whose upgrade to release 0.7.0 is finalized",
            ));
        }

        if (self.borrow || self.no_borrow) && client.read(&StatusRequest {}).await?.feature_level < BORROWING_LEVEL {
            return Err(Failure::other(
                "--borrow and --no-borrow need a cluster whose upgrade to release 0.7.0 is finalized",
            ));
        }
        Ok(())
    }

    /// The settings that a [`PutLimitRequest`] cannot hold.
    fn further_settings(&self) -> PutResourceLimitRequest {
        PutResourceLimitRequest {
            limit: None,
            default_timeout_ms: self.default_timeout,
            max_timeout_ms: self.max_timeout,
            max_priority: self.max_priority,
            max_grace_period_ms: self.max_grace_period,
            cpu_millis: self.cpu,
            memory_mb: self.memory,
            gpus: self.gpus,
            borrow: (self.borrow || self.no_borrow).then_some(self.borrow),
        }
    }
}

/// All settings of a limit in one line.
fn summary(stored: &v1::Limit) -> String {
    let limit = Limit::from(stored);
    let quotas = quotas_text(stored);
    let max = limit.running.map_or_else(|| "any number of".to_owned(), |max| max.to_string());
    let weight = limit.weight.map_or_default(|weight| format!(", weight {weight}"));
    let name = limit.user_name.as_ref().map_or_else(|| limit.name.clone(), |user| format!("user:{user}"));
    let counts = if name == EACH_USER {
        format!("{name}: {max} jobs at once for each user{weight}; the busiest runs {} now{quotas}", limit.now)
    } else {
        format!("{name}: {max} jobs at once{weight}; {} run now{quotas}", limit.now)
    };

    let parts = [
        Some(counts),
        limit.default_timeout.map(|timeout| format!("default timeout {timeout}")),
        limit.max_timeout.map(|timeout| format!("maximum timeout {timeout}")),
        stored.max_priority.map(|priority| format!("maximum priority {priority}")),
        stored.max_grace_period_ms.map(|ms| format!("maximum grace period {}", DurationText(ms))),
        (limit.borrow == Some(true)).then(|| "fillers may borrow".to_owned()),
    ];
    parts.into_iter().flatten().collect::<Vec<_>>().join("; ")
}

/// The usage of each quota, each after a comma.
fn quotas_text(limit: &v1::Limit) -> String {
    let quotas = super::resources(limit).into_iter().filter(|quota| !quota.is_empty());
    quotas.fold(String::new(), |text, quota| text + ", " + &quota)
}

/// Whether a team has members, and is the default team of each.
fn charges_all_members(users: &[User], team: &str) -> bool {
    let is_member = |user: &&User| user.revoked_at_ms == 0 && user.teams.iter().any(|name| name == team);
    let mut members = users.iter().filter(is_member).peekable();
    members.peek().is_some() && members.all(|user| user.default_team == team)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_summary_names_the_maxima() {
        let limit = v1::Limit {
            name: "queue:ci".into(),
            max_priority: Some(0),
            max_grace_period_ms: Some(120_000),
            ..v1::Limit::default()
        };
        assert_eq!(
            summary(&limit),
            "queue:ci: any number of jobs at once; 0 run now; maximum priority 0; maximum grace period 2m"
        );
    }

    #[test]
    fn only_members_need_to_be_charged() {
        let member = |team: &str| User { teams: vec!["web".into()], default_team: team.into(), ..User::default() };
        assert!(charges_all_members(&[member("web"), User::default()], "web"));
        assert!(!charges_all_members(&[member("web"), member("")], "web"));
        assert!(!charges_all_members(&[], "web"));
    }
}

//! The option `--team`. In order of precedence, the team comes from the flag, the file or template, `HODEI_TEAM`, or
//! the job in which this command runs.

use hodei_proto::v1::{GetTemplateRequest, ListTeamsRequest};

use super::own::InheritedTeams;
use crate::{Global, client::Client, exit::Failure};

#[derive(Clone, Debug, Default, clap::Args)]
pub struct TeamFlag {
    /// Share with this team, or with none if ''; cannot be changed later (default: $HODEI_TEAM)
    #[arg(long, value_name = "TEAM")]
    team: Option<String>,
    #[arg(skip)]
    inherited: InheritedTeams,
}

impl TeamFlag {
    /// Inherits the teams of the job in which this command runs. Call this only when submitting a job or a pipeline.
    /// Schedules and templates inherit nothing, because they outlive the job that creates them.
    pub async fn inherit(&mut self, global: &Global) -> Result<(), Failure> {
        self.inherited = InheritedTeams::read(global).await?;
        Ok(())
    }

    /// The team that is charged for the usage of a new job or pipeline which belongs to no team.
    pub fn charged_team(&self) -> Option<String> {
        self.inherited.charged_team.clone()
    }

    /// Chooses the team by precedence. `declared` is the team in the file or template.
    pub fn resolve(&self, declared: Option<String>) -> Option<String> {
        let variable = || std::env::var_os("HODEI_TEAM").map(|team| team.to_string_lossy().into_owned());
        let named = self.team.clone().or(declared).or_else(variable);
        named.or_else(|| self.inherited.team.clone()).filter(|team| !team.is_empty())
    }

    /// Ignores `HODEI_TEAM` and the inherited team. A job that joins a pipeline then gets the pipeline's team, unless
    /// the flag or the job's file names one.
    pub fn ignore_variable(&mut self, declared: Option<&str>) {
        self.team.get_or_insert_with(|| declared.unwrap_or_default().to_owned());
    }

    /// Chooses the team of a pipeline, schedule or template, and checks that it exists. An empty string means no team.
    ///
    /// The check also rules out nodes of earlier releases, which would silently ignore the team: teams can exist only
    /// after all nodes are upgraded.
    pub async fn resolve_existing(&self, client: &Client, declared: Option<String>) -> Result<String, Failure> {
        let Some(name) = self.resolve(declared) else { return Ok(String::new()) };
        if client.read(&ListTeamsRequest {}).await?.teams.iter().any(|team| team.name == name) {
            return Ok(name);
        }
        let message = format!("team: expected a name from `hodei-node team list`, not {name:?}");
        Err(Failure::bad_input(message).with_field("team"))
    }

    /// As [`TeamFlag::resolve_existing`], for work that runs a template.
    pub async fn for_template(&self, client: &Client, template: &str) -> Result<String, Failure> {
        if self.resolve(None).is_none() {
            return Ok(String::new());
        }
        let found = client.read(&GetTemplateRequest { name: template.to_owned() }).await?.template;
        self.resolve_existing(client, found.map(|found| found.team).filter(|team| !team.is_empty())).await
    }
}

//! The caller's team memberships, and the teams that new work inherits from the job in which this command runs.

use std::env;

use hodei_api_types::convert::submissions::{CHARGED_TEAM_VARIABLE, JOB_TEAM_VARIABLE};
use hodei_proto::v1::{ListTeamsRequest, StatusRequest, Team};
use hodei_state::{ids::Caller, team::CHARGING_LEVEL};

use crate::{Global, exit::Failure};

/// The caller and all teams of the cluster, for checking the caller's memberships.
pub struct Memberships {
    caller: Caller,
    teams: Vec<Team>,
}

impl Memberships {
    /// Fetches the teams. Returns `None` if the cluster's feature level does not support charging teams.
    pub async fn read(global: &Global) -> Result<Option<Self>, Failure> {
        let client = global.client()?;
        let status = client.read_from_healthy_node(&StatusRequest {}, |status| status.quorum).await?;
        if status.feature_level < CHARGING_LEVEL {
            return Ok(None);
        }

        let caller = global.caller()?;
        Ok(Some(Self { caller, teams: client.read(&ListTeamsRequest {}).await?.teams }))
    }

    pub fn is_member(&self, name: &str) -> bool {
        let id = self.caller.user().map(|user| user.to_string());
        let mut members = self.teams.iter().filter(|team| team.name == name).flat_map(|team| &team.members);
        members.any(|member| Some(&member.id) == id.as_ref())
    }

    pub fn is_empty(&self) -> bool {
        !self.teams.iter().any(|team| self.is_member(&team.name))
    }

    fn may_share_with(&self, name: &str) -> bool {
        let is_admin = matches!(self.caller, Caller::Admin(_));
        self.is_member(name) || (is_admin && self.teams.iter().any(|team| team.name == name))
    }
}

/// The teams of the job in which this command runs.
#[derive(Clone, Debug, Default)]
pub struct InheritedTeams {
    pub team: Option<String>,
    pub charged_team: Option<String>,
}

impl InheritedTeams {
    /// Reads the teams from the environment. Omits a team that the caller is not in, because a job may submit with
    /// another identity or to another cluster.
    pub async fn read(global: &Global) -> Result<Self, Failure> {
        let variable = |name| env::var(name).ok().filter(|team| !team.is_empty());
        let team = variable(JOB_TEAM_VARIABLE);
        let charged_team = variable(CHARGED_TEAM_VARIABLE);
        if team.is_none() && charged_team.is_none() {
            return Ok(Self::default());
        }

        let Some(own) = Memberships::read(global).await? else { return Ok(Self::default()) };
        Ok(Self {
            team: team.filter(|team| own.may_share_with(team)),
            charged_team: charged_team.filter(|team| own.is_member(team)),
        })
    }
}

//! Creates, changes, lists and removes teams.

use async_recursion::async_recursion as boxed;
use hodei_api_types::convert::users;
use hodei_proto::v1::{
    ListTeamsRequest, ListTeamsResponse, PutTeamRequest, PutTeamResponse, RemoveTeamRequest, RemoveTeamResponse,
    SetTeamMemberRequest,
};
use hodei_state::{State, command::AccessCommand, extensions::Extensions, ids::Caller, team::PREFIX};
use tonic::Status;

use super::Cluster;
use crate::{
    api::{Call, request::find},
    definitions, describe, error,
};

impl Cluster {
    /// Creates a team, or replaces its members.
    #[boxed]
    pub async fn put_team(&self, call: Call, request: PutTeamRequest) -> Result<PutTeamResponse, Status> {
        let PutTeamRequest { name, members } = request;
        if members.iter().any(|member| member.starts_with(PREFIX)) {
            return Err(error::invalid("members", "users, not teams"));
        }

        let before = call.view(&self.handle, false).await?.state;
        let members = find::users(&before, &members, "members")?;
        let command = AccessCommand::PutTeam { name: name.clone(), members, extensions: Extensions::default() };
        self.change_team(call, &before, &name, command).await
    }

    /// Adds a user to a team, or removes the user from it.
    #[boxed]
    pub async fn set_team_member(&self, call: Call, request: SetTeamMemberRequest) -> Result<PutTeamResponse, Status> {
        let SetTeamMemberRequest { team, user, member } = request;
        let before = call.view(&self.handle, false).await?.state;
        let user = find::user(&before, &user, "user")?;
        let command =
            AccessCommand::SetMember { team: team.clone(), user, is_member: member, extensions: Extensions::default() };
        self.change_team(call, &before, &team, command).await
    }

    async fn change_team(
        &self,
        call: Call,
        before: &State,
        name: &str,
        command: AccessCommand,
    ) -> Result<PutTeamResponse, Status> {
        let (_, position) = self.commit(call, command.into()).await?;
        call.wait_applied(&self.handle, position).await?;

        let team = self.handle.inspect(|state| state.team(name).map(|team| users::team(state, team)));
        let mut warnings = definitions::warnings(&self.handle, before, &position).await;
        warnings.extend(uncharged_warning(before, &self.handle.view().state, name));
        Ok(PutTeamResponse { team, position: Some(position), warnings })
    }

    /// Lists the teams.
    #[boxed]
    pub async fn list_teams(&self, call: Call, _: ListTeamsRequest) -> Result<ListTeamsResponse, Status> {
        let view = call.view(&self.handle, false).await?;
        let mut teams: Vec<_> = view.state.teams().map(|team| users::team(&view.state, team)).collect();
        teams.sort_by(|a, b| a.name.cmp(&b.name));
        let caller_name = view.state.name_of(call.caller).unwrap_or_default().to_owned();
        Ok(ListTeamsResponse { teams, caller_name, position: Some(describe::position(view.position)) })
    }

    /// Removes a team.
    #[boxed]
    pub async fn remove_team(&self, call: Call, request: RemoveTeamRequest) -> Result<RemoveTeamResponse, Status> {
        let before = call.view(&self.handle, false).await?.state;
        let command = AccessCommand::RemoveTeam { name: request.name.clone(), extensions: Extensions::default() };
        let (_, position) = self.commit(call, command.into()).await?;

        let mut warnings = definitions::warnings(&self.handle, &before, &position).await;
        warnings.extend(uncharged_warning(&before, &self.handle.view().state, &request.name));
        Ok(RemoveTeamResponse { position: Some(position), warnings })
    }
}

/// Names the users whose jobs escape team limits after a change of `team`: those who have lost it as their default
/// team and, if it has a limit, its new members who have no default team.
fn uncharged_warning(before: &State, after: &State, team: &str) -> Option<String> {
    let has_limit = after.limit(&format!("{PREFIX}{team}")).is_some();
    let is_member = |state: &State, user| state.team(team).is_some_and(|team| team.has_member(user));
    let is_uncharged = |user: &Caller| {
        let was_charged = before.default_team(*user).as_deref() == Some(team);
        let has_joined = is_member(after, *user) && !is_member(before, *user);
        after.default_team(*user).is_none() && (was_charged || (has_limit && has_joined))
    };

    let users = after.user_identities().map(|identity| identity.caller).filter(|user| !after.is_revoked(*user));
    let names: Vec<_> = users.filter(is_uncharged).map(|user| after.display_name(user)).collect();
    (!names.is_empty()).then(|| {
        format!(
            "new jobs of {} are charged to no team, so no team's limit or weight applies; run `hodei-node user set USER --team TEAM`",
            names.join(", ")
        )
    })
}

//! Creates, changes, lists and removes teams.

use async_recursion::async_recursion as boxed;
use hodei_api_types::convert::users;
use hodei_proto::v1::{
    ListTeamsRequest, ListTeamsResponse, PutTeamRequest, PutTeamResponse, RemoveTeamRequest, RemoveTeamResponse,
    SetTeamMemberRequest,
};
use hodei_state::{State, command::AccessCommand, extensions::Extensions, team::PREFIX};
use tonic::Status;

use super::Cluster;
use crate::{
    api::{Call, find},
    definitions, describe, error,
};

impl Cluster {
    /// Creates a team, or replaces its members.
    ///
    /// # Errors
    /// Bad input, an unknown user, no quorum.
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
    ///
    /// # Errors
    /// No such team or user, no quorum.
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
        self.handle.wait_applied(position.index, call.deadline).await.map_err(error::read)?;

        let team = self.handle.inspect(|state| state.team(name).map(|team| users::team(state, team)));
        let warnings = definitions::warnings(&self.handle, before, &position).await;
        Ok(PutTeamResponse { team, position: Some(position), warnings })
    }

    /// Lists the teams.
    ///
    /// # Errors
    /// No quorum.
    #[boxed]
    pub async fn list_teams(&self, call: Call, _: ListTeamsRequest) -> Result<ListTeamsResponse, Status> {
        let view = call.view(&self.handle, false).await?;
        let mut teams: Vec<_> = view.state.teams().map(|team| users::team(&view.state, team)).collect();
        teams.sort_by(|a, b| a.name.cmp(&b.name));
        let caller_name = view.state.name_of(call.caller).unwrap_or_default().to_owned();
        Ok(ListTeamsResponse { teams, caller_name, position: Some(describe::position(view.position)) })
    }

    /// Removes a team.
    ///
    /// # Errors
    /// No such team, no quorum.
    #[boxed]
    pub async fn remove_team(&self, call: Call, request: RemoveTeamRequest) -> Result<RemoveTeamResponse, Status> {
        let before = call.view(&self.handle, false).await?.state;
        let command = AccessCommand::RemoveTeam { name: request.name, extensions: Extensions::default() };
        let (_, position) = self.commit(call, command.into()).await?;
        let warnings = definitions::warnings(&self.handle, &before, &position).await;
        Ok(RemoveTeamResponse { position: Some(position), warnings })
    }
}

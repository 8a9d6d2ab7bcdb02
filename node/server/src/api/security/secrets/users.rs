//! Restricts secrets to some users.

use async_recursion::async_recursion as boxed;
use hodei_api_types::convert::users;
use hodei_proto::v1::{
    PutRestrictedSecretRequest, PutSecretResponse, SetSecretUsersRequest, SetSecretUsersResponse,
    set_secret_users_request::Change,
};
use hodei_state::{
    access::ACCESS_LEVEL,
    command::{AccessCommand, UsersChange},
    extensions::Extensions,
};
use tonic::Status;

use super::{Secrets, check_name};
use crate::{
    api::{Call, request::find},
    definitions, error,
};

impl Secrets {
    /// Gives a secret a new value, and adds to its users.
    #[boxed]
    pub async fn put_restricted_secret(
        &self,
        call: Call,
        request: PutRestrictedSecretRequest,
    ) -> Result<PutSecretResponse, Status> {
        let secret = request.secret.ok_or_else(|| error::invalid("secret", "an id, a name and a value"))?;
        let put = self.seal_value(call, secret).await?;

        let state = call.view(&self.handle, false).await?.state;
        definitions::check_level(&state, ACCESS_LEVEL)?;
        let users = find::users(&state, &request.users, "users")?;
        self.commit_put(
            call,
            AccessCommand::PutRestrictedSecret { put, users, extensions: Extensions::default() }.into(),
        )
        .await
    }

    /// Changes which users' jobs may use a secret.
    #[boxed]
    pub async fn set_secret_users(
        &self,
        call: Call,
        request: SetSecretUsersRequest,
    ) -> Result<SetSecretUsersResponse, Status> {
        check_name(&request.name)?;
        let before = call.view(&self.handle, false).await?.state;
        definitions::check_level(&before, ACCESS_LEVEL)?;

        let named = find::users(&before, &request.users, "users")?;
        let change = match (request.change(), named.is_empty()) {
            (Change::Allow, false) => UsersChange::Allow(named),
            (Change::Deny, false) => UsersChange::Deny(named),
            (Change::Only, _) => UsersChange::Only(named),
            (Change::Everybody, true) => UsersChange::Everybody,
            (Change::Allow | Change::Deny, true) => return Err(error::invalid("users", "at least one user")),
            (Change::Everybody, false) => return Err(error::invalid("users", "none, if the secret is for everybody")),
            (Change::Unspecified, _) => return Err(error::invalid("change", "allow, deny, only or everybody")),
        };

        let command =
            AccessCommand::SetSecretUsers { name: request.name.clone(), change, extensions: Extensions::default() };
        let (_, position) = call.commit(&self.handle, command.into()).await?;
        call.wait_applied(&self.handle, position).await?;

        let users = self.handle.inspect(|state| users::of_secret(state, &request.name));
        let warnings = definitions::warnings(&self.handle, &before, &position).await;
        Ok(SetSecretUsersResponse { users, position: Some(position), warnings })
    }
}

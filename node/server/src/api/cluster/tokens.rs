//! Enrollment tokens. The client generates and keeps the secret; the cluster gets only its hash.

use hodei_api_types::convert::to_proto;
use hodei_common::base32;
use hodei_proto::v1::{
    CreateTokenRequest, CreateTokenResponse, Identity, ListTokensRequest, ListTokensResponse, RevokeTokenRequest,
    RevokeTokenResponse, Role as WireRole, Token,
};
use hodei_state::{
    State,
    access::TokenBinding,
    command::{AccessCommand, Command, CreateToken},
    extensions::Extensions,
    ids::{Caller, Role, TokenId, UserId, WorkerId},
    outcome::Outcome,
    registry,
};
use tonic::Status;

use super::{Cluster, users::missing_worker_warning};
use crate::{
    api::{
        Call,
        request::{find, paging},
    },
    describe, error, size,
};

const DEFAULT_TTL_MS: u64 = 3_600_000;
const MAX_WARNINGS: usize = 1_000;

impl Cluster {
    /// Creates a token.
    pub async fn create_token(&self, call: Call, request: CreateTokenRequest) -> Result<CreateTokenResponse, Status> {
        let (binding, user) = self.binding(call, &request).await?;
        let requested_role = match (request.role(), &user) {
            (WireRole::Unspecified, Some(user)) => user.role(),
            (role, _) => role,
        };
        let role = match requested_role {
            WireRole::Node => Role::Node,
            WireRole::Agent => Role::Agent,
            WireRole::User => Role::User,
            WireRole::Admin => Role::Admin,
            WireRole::Unspecified => return Err(error::invalid("role", "node, agent, user or admin")),
        };

        let secret =
            request.secret_sha256.as_slice().try_into().map_err(|_| error::invalid("secret_sha256", "32 bytes"))?;
        let token = CreateToken {
            token: token_id(&request.id)?,
            role,
            secret,
            ttl_ms: if request.ttl_ms == 0 { DEFAULT_TTL_MS } else { request.ttl_ms },
            uses: if request.uses == 0 { 1 } else { request.uses },
        };
        let replaced_user = match binding {
            Some(TokenBinding::User { user, replace: true }) => Some(user),
            _ => None,
        };

        let command = token_command(token, binding, &request)?;
        let (Outcome::TokenCreated { expires_at }, position) = self.commit(call, command).await? else {
            return Err(error::internal("unexpected outcome of creating a token"));
        };

        let mut warnings = Vec::new();
        if let Some(user) = replaced_user {
            // Warn about the schedules and templates that the user's revoked keys may have stored. Wait until the
            // revocation is applied here, so that the list is complete.
            call.wait_applied(&self.handle, position).await?;
            warnings = remaining_definitions(&self.handle.view().state, user);
        }

        if role == Role::User && user.is_none() {
            call.wait_applied(&self.handle, position).await?;
            let state = self.handle.view().state;
            let invited = state.user_named(&request.name).unwrap_or_default();
            warnings.extend(missing_worker_warning(&state, Caller::User(invited)));
        }

        Ok(CreateTokenResponse {
            warnings,
            id: request.id,
            name: request.name,
            user,
            team: request.team,
            account: request.account,
            ca_hash: base32::encode(&self.ca_tracker.current().hash()),
            expires_at_ms: to_proto::ms(expires_at),
        })
    }

    /// The user or team that a new token is bound to. For a user, also returns the identity.
    async fn binding(
        &self,
        call: Call,
        request: &CreateTokenRequest,
    ) -> Result<(Option<TokenBinding>, Option<Identity>), Status> {
        match (request.user.as_str(), request.team.as_str()) {
            ("", _) if request.replace => Err(error::invalid("replace", "a user whose keys are replaced")),
            ("", team) if team.is_empty() || !request.name.is_empty() => Ok((None, None)),
            ("", team) => Ok((Some(TokenBinding::Team(team.to_owned())), None)),
            (text, "") => {
                let state = call.view(&self.handle, false).await?.state;
                let user = find::user(&state, text, "user")?;
                let not_enrolled =
                    || error::invalid("user", "a user who has enrolled; for a new one, give the token a name");
                let who = state.enrolled_user(user).ok_or_else(not_enrolled)?;
                Ok((
                    Some(TokenBinding::User { user, replace: request.replace }),
                    Some(to_proto::named_identity(&state, &who)),
                ))
            }
            _ => Err(error::invalid("team", "none for a token with a user")),
        }
    }

    /// Lists tokens, in pages.
    pub async fn list_tokens(&self, call: Call, request: ListTokensRequest) -> Result<ListTokensResponse, Status> {
        let after: Option<TokenId> = paging::parse_token(&request.page_token)?;
        let view = call.view(&self.handle, false).await?;

        // Hide the tokens of provisioned workers, which the cluster manages itself.
        let is_listed = |token: &&registry::Token| view.state.provisioned_worker(WorkerId(token.id.0)).is_none();
        let tokens = view.state.tokens().filter(|token| after.is_none_or(|after| token.id > after)).filter(is_listed);
        let shown = |token: &&registry::Token| describe(&view.state, token);
        let (tokens, next_page_token) = size::page(tokens, usize::MAX, shown, |token| token.id.to_string());
        Ok(ListTokensResponse { tokens, position: Some(describe::position(view.position)), next_page_token })
    }

    /// Revokes a token.
    pub async fn revoke_token(&self, call: Call, request: RevokeTokenRequest) -> Result<RevokeTokenResponse, Status> {
        let command = Command::RevokeToken { token: token_id(&request.id)? };
        let (_, position) = self.commit(call, command).await?;
        Ok(RevokeTokenResponse { position: Some(position) })
    }
}

/// A warning for each schedule and template that an attacker could have stored with a stolen key of the user.
fn remaining_definitions(state: &State, user: UserId) -> Vec<String> {
    const ADVICE: &str = "if a key was stolen, review or remove it";
    let Some(user) = state.enrolled_user(user) else { return Vec::new() };
    let user_name = state.display_name(user);
    let mut warnings = Vec::new();

    for schedule in state.schedules().filter(|schedule| schedule.owner == user) {
        let status = if schedule.paused.is_some() { "is paused until `schedule resume`" } else { "keeps running" };
        warnings.push(format!("schedule {} of {user_name} {status}; {ADVICE}", schedule.name));
    }

    // A user may also add versions to the templates of others.
    for name in state.templates().map(|template| &template.name) {
        if let Some(newest) = state.template_versions(name).rfind(|version| version.by == user) {
            let version = newest.version;
            warnings.push(format!("template {name} keeps what {user_name} has put ({name}@{version}); {ADVICE}"));
        }
    }

    warnings.sort();
    if warnings.len() > MAX_WARNINGS {
        let omitted = warnings.split_off(MAX_WARNINGS).len();
        warnings.push(format!("and {omitted} more: see `hodei-node schedule list` and `hodei-node template list`"));
    }
    warnings
}

/// The command that creates a token with this binding, or for the named user of the request.
fn token_command(
    token: CreateToken,
    binding: Option<TokenBinding>,
    request: &CreateTokenRequest,
) -> Result<Command, Status> {
    let optional = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let account = optional(&request.account);
    let team = optional(&request.team);
    let extensions = Extensions::default();

    let command = match (binding, optional(&request.name)) {
        (_, None) if account.is_some() => return Err(error::invalid("account", "none for a token without a name")),
        (None, None) => return Ok(Command::CreateToken(token)),
        (None, Some(name)) if account.is_none() && team.is_none() => {
            AccessCommand::CreateNamedToken { token, name, extensions }
        }
        (None, Some(name)) => AccessCommand::InviteUser { token, name, account, team, extensions },
        (Some(binding), None) => AccessCommand::CreateBoundToken { token, binding, extensions },
        (Some(_), Some(_)) => return Err(error::invalid("name", "none for a token with a user")),
    };
    Ok(command.into())
}

fn token_id(text: &str) -> Result<TokenId, Status> {
    text.parse().map_err(|_| error::invalid("id", "a token's UUID"))
}

fn describe(state: &State, token: &registry::Token) -> Token {
    let (name, team) = match token.binding() {
        Some(TokenBinding::User { user, .. }) => (state.name_of(Caller::User(user)), String::new()),
        Some(TokenBinding::Team(team)) => (None, team),
        None => (state.user_of_token(token.id).map(|user| user.name.as_str()), String::new()),
    };

    Token {
        id: token.id.to_string(),
        role: to_proto::role(token.role).into(),
        created_at_ms: to_proto::ms(token.created_at),
        expires_at_ms: to_proto::ms(token.expires_at),
        uses_left: token.uses.saturating_sub(token.used),
        revoked: token.revoked_at.is_some(),
        issued: state.token_uses(token.id).map(|used| to_proto::named_identity(state, &used.issued)).collect(),
        name: name.unwrap_or_default().to_owned(),
        team,
    }
}

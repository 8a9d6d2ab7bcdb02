//! `SecretService`, for administrators. Clients can set the value of a secret but never read it.

mod link;
mod users;

use std::sync::Arc;

use async_recursion::async_recursion as boxed;
use hodei_api_types::convert::{
    from_proto::{self, FieldError},
    names, to_proto,
};
use hodei_proto::v1::{
    ListSecretUsesRequest, ListSecretUsesResponse, ListSecretsRequest, ListSecretsResponse, PutSecretRequest,
    PutSecretResponse, RemoveSecretRequest, RemoveSecretResponse, Secret, SecretLink, SecretUse,
};
use hodei_raft::Handle;
use hodei_state::{
    State,
    access::ACCESS_LEVEL,
    command::{AccessCommand, Command, PutSecret},
    extensions::Extensions,
    ids::{Caller, UserId},
    outcome::Outcome,
    secret::{ADMINISTRATORS_LEVEL, MAX_USES},
    validate,
};
use tonic::Status;
use zeroize::Zeroizing;

use crate::{
    api::{Call, request::paging},
    audit, describe, error,
    provisioning::secret_settings,
    secret_sources::Sources,
    secrets::KeyRing,
    size,
};

/// How many uses are listed if the request has no limit.
const DEFAULT_USES_LIMIT: u32 = 100;

/// Manages the secrets of jobs.
#[derive(Clone)]
pub struct Secrets {
    handle: Handle,
    key_ring: Arc<KeyRing>,
    sources: Sources,
}

impl Secrets {
    pub fn new(handle: Handle, key_ring: Arc<KeyRing>, sources: Sources) -> Self {
        Self { handle, key_ring, sources }
    }

    /// Gives a secret a new value.
    pub async fn put_secret(&self, call: Call, request: PutSecretRequest) -> Result<PutSecretResponse, Status> {
        let put = self.seal_value(call, request).await?;
        let command = match self.handle.inspect(|state| first_users(state, &put.name)) {
            Some(users) => AccessCommand::PutRestrictedSecret { put, users, extensions: Extensions::default() }.into(),
            None => Command::PutSecret(Box::new(put)),
        };
        self.commit_put(call, command).await
    }

    async fn seal_value(&self, call: Call, request: PutSecretRequest) -> Result<PutSecret, Status> {
        let value = Zeroizing::new(request.value);
        let secret = from_proto::id(&request.id, "id")?;
        check_name(&request.name)?;
        hodei_api_types::convert::secrets::check_value(&value)?;

        let state = call.view(&self.handle, false).await?.state;
        let sealed = self.key_ring.seal(&state, &request.name, secret, &value).map_err(error::internal)?;
        Ok(PutSecret { secret, name: request.name, key: sealed.key, sealed: sealed.bytes })
    }

    /// Commits a command that creates a version of a secret.
    async fn commit_put(&self, call: Call, command: Command) -> Result<PutSecretResponse, Status> {
        match call.commit(&self.handle, command).await? {
            (Outcome::SecretPut { version }, position) => Ok(PutSecretResponse { version, position: Some(position) }),
            (outcome, _) => Err(error::internal(format_args!("unexpected outcome of storing a secret: {outcome:?}"))),
        }
    }

    /// Lists the secrets without their values.
    #[boxed]
    pub async fn list_secrets(&self, call: Call, _: ListSecretsRequest) -> Result<ListSecretsResponse, Status> {
        let view = call.view(&self.handle, false).await?;
        let secrets = view.state.secrets().map(|secret| Secret {
            name: secret.name.clone(),
            version: secret.version,
            created_at_ms: to_proto::ms(secret.created_at),
            put_at_ms: to_proto::ms(secret.put_at),
            link: view
                .state
                .secret_link(secret.id)
                .map(|link| SecretLink { source: link.source.clone(), reference: link.reference.clone() }),
            put_by: Some(to_proto::named_identity(&view.state, &secret.put_by)),
            users: hodei_api_types::convert::users::of_secret(&view.state, &secret.name),
        });
        Ok(ListSecretsResponse { secrets: secrets.collect(), position: Some(describe::position(view.position)) })
    }

    /// Removes a secret.
    pub async fn remove_secret(
        &self,
        call: Call,
        request: RemoveSecretRequest,
    ) -> Result<RemoveSecretResponse, Status> {
        let secret_name = request.name;
        check_name(&secret_name)?;
        audit::record_object(|| Some(secret_name.clone()));

        let view = call.view(&self.handle, false).await?;
        let Some(secret) = view.state.secret_named(&secret_name) else {
            return Err(error::not_found(error::code::UNKNOWN_SECRET, format!("no secret {secret_name}")));
        };
        let (_, position) = call.commit(&self.handle, Command::RemoveSecret { secret: secret.id }).await?;

        let mut warnings = crate::definitions::warnings(&self.handle, &view.state, &position).await;
        for provider in view.state.providers() {
            if secret_settings(provider).any(|(_, name)| name == secret_name) {
                warnings
                    .push(format!("provider {} needs the secret {secret_name}, which does not exist", provider.name));
            }
        }
        Ok(RemoveSecretResponse { position: Some(position), warnings })
    }

    /// Lists which attempts were given which secrets, newest first, in pages.
    pub async fn list_secret_uses(
        &self,
        call: Call,
        request: ListSecretUsesRequest,
    ) -> Result<ListSecretUsesResponse, Status> {
        let limit = if request.limit == 0 { DEFAULT_USES_LIMIT } else { request.limit };
        if limit as usize > MAX_USES {
            return Err(error::invalid("limit", "at most 100,000"));
        }
        let after = paging::parse_token_with(&request.page_token, UseCursor::parse)?;

        let view = call.view(&self.handle, false).await?;
        let uses =
            uses(&view.state, &request.name).skip_while(|(at, _)| after.is_some_and(|after| !at.is_after(after)));
        let (uses, next_page_token) =
            size::page(uses, limit as usize, |(_, used)| used.clone(), |(at, _)| format!("{}.{}", at.fence, at.nth));
        Ok(ListSecretUsesResponse { uses, position: Some(describe::position(view.position)), next_page_token })
    }
}

/// The users of a new secret while the core would still give it to everybody: today's administrators.
fn first_users(state: &State, name: &str) -> Option<Vec<UserId>> {
    let admins = state.user_identities().filter(|user| matches!(user.caller, Caller::Admin(_)));
    let is_open = (ACCESS_LEVEL..ADMINISTRATORS_LEVEL).contains(&state.feature_level());
    (is_open && state.secret_named(name).is_none()).then(|| admins.filter_map(|user| user.caller.user()).collect())
}

fn check_name(name: &str) -> Result<(), Status> {
    validate::secret_name(name, "name").map_err(|invalid| FieldError::from(invalid).into())
}

/// A cursor into the newest-first list of secret uses: the `nth` use by the attempt with this fence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct UseCursor {
    fence: u64,
    nth: u64,
}

impl UseCursor {
    fn parse(token: &str) -> Option<Self> {
        let (fence, nth) = token.split_once('.')?;
        Some(Self { fence: fence.parse().ok()?, nth: nth.parse().ok()? })
    }

    fn is_after(self, other: Self) -> bool {
        self.fence < other.fence || (self.fence == other.fence && self.nth > other.nth)
    }
}

/// The uses of one secret, or of all if `name` is empty, newest first.
fn uses<'a>(state: &'a State, name: &'a str) -> impl Iterator<Item = (UseCursor, SecretUse)> + 'a {
    let given = state.secret_uses().flat_map(move |used| {
        let given = used.secrets.iter().filter(move |(given, _)| name.is_empty() || given == name);
        given.map(move |(name, version)| (used, name, *version))
    });

    given.scan(UseCursor { fence: 0, nth: 0 }, move |at, (used, name, version)| {
        let fence = used.attempt.fence;
        *at = UseCursor { fence, nth: if at.fence == fence { at.nth + 1 } else { 1 } };
        let listed = SecretUse {
            name: name.clone(),
            version,
            attempt: Some(to_proto::attempt_ref(&used.attempt)),
            worker_id: used.worker.to_string(),
            job_name: names::job_name(state, &used.attempt.job.to_string()),
            hostname: names::hostname(state, &used.worker.to_string()),
            owner: Some(to_proto::named_identity(state, &used.owner)),
            at_ms: to_proto::ms(used.at),
        };
        Some((*at, listed))
    })
}

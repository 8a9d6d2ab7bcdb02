//! Links secrets to values in external sources, such as Vault, and reads those values for other nodes.

use std::time::Duration;

use async_recursion::async_recursion as boxed;
use hodei_api_types::convert::from_proto::{self, FieldError};
use hodei_proto::v1::{
    FetchLinkedSecretRequest, FetchLinkedSecretResponse, LinkSecretRequest, LinkSecretResponse, SecretLink,
    SecretValue, fetch_linked_secret_response::Result as Fetched,
};
use hodei_providers::{Secret, secret_source::SourceValues};
use hodei_state::{
    State,
    command::{Command, LinkSecret},
    extensions::Extensions,
    secret_link,
};
use tokio::time::Instant;
use tonic::Status;

use super::{Call, Secrets, check_name};
use crate::{api::request::find, error, secret_sources::SourceError};

/// The timeout for the test read of a link. It is capped at half of the call's remaining time.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(4);

impl Secrets {
    /// Links a secret to a value in an external source, after a test read. A failed read gives only a warning, because
    /// the source may be installed later. But it gives an error if the link would replace a working secret.
    ///
    /// # Errors
    /// Bad input, a failing link would replace a working secret, a refused command, no quorum.
    #[boxed]
    pub async fn link_secret(&self, call: Call, request: LinkSecretRequest) -> Result<LinkSecretResponse, Status> {
        let secret = from_proto::id(&request.id, "id")?;
        check_name(&request.name)?;
        let SecretLink { source, reference } = validate_link(request.link.as_ref())?;
        let state = call.view(&self.handle, false).await?.state;
        let users = (!request.users.is_empty()).then(|| find::users(&state, &request.users, "users")).transpose()?;
        let users = users.or_else(|| super::first_users(&state, &request.name));

        let link = secret_link::SecretLink {
            source: source.clone(),
            reference: reference.clone(),
            extensions: Extensions::default(),
        };
        let command =
            LinkSecret { secret, name: request.name, source, reference, users, extensions: Extensions::default() };

        let trial = self.test_link(call, &link).await;
        if let Err(reason @ (SourceError::Refused(_) | SourceError::Unavailable(_))) = &trial
            && !request.force
            && self.would_lose_value(call, &state, &command).await
        {
            return Err(error::failed_precondition(format!(
                "secret {} is unchanged, because the link does not work: {reason}. To replace the secret anyway, use --force",
                command.name
            )));
        }

        let put = self.commit_put(call, Command::LinkSecret(Box::new(command))).await?;
        let warning = trial.err().map(|error| match error {
            SourceError::Refused(reason) => format!("jobs that use this secret will fail: {reason}"),
            SourceError::Busy(reason) => {
                format!("the link is not checked: {reason}; attempts wait longer for the source")
            }
            SourceError::Unavailable(reason) => {
                format!("jobs that use this secret wait until it can be read: {reason}")
            }
        });
        Ok(LinkSecretResponse { version: put.version, position: put.position, warnings: warning.into_iter().collect() })
    }

    async fn test_link(&self, call: Call, link: &secret_link::SecretLink) -> Result<(), SourceError> {
        let now = Instant::now();
        self.sources.test_link(link, now + TRIAL_TIMEOUT.min(call.deadline.saturating_duration_since(now) / 2)).await
    }

    /// Whether the command replaces a stored value, or another link that may work. A retried command replaces nothing.
    async fn would_lose_value(&self, call: Call, state: &State, command: &LinkSecret) -> bool {
        let old = state.secret_named(&command.name).filter(|old| !old.past.contains(&command.secret));
        let Some(old) = old else { return false };
        let Some(old_link) = state.secret_link(old.id) else { return true };

        let is_unchanged = old_link.source == command.source && old_link.reference == command.reference;
        !is_unchanged && matches!(self.test_link(call, old_link).await, Ok(()) | Err(SourceError::Busy(_)))
    }

    /// Reads a linked secret from its external source, on behalf of another node.
    pub async fn fetch_linked_secret(
        &self,
        call: Call,
        request: FetchLinkedSecretRequest,
    ) -> Result<FetchLinkedSecretResponse, Status> {
        validate_link(request.link.as_ref())?;

        let to_message =
            |name, value: Secret| SecretValue { name, value: value.reveal().to_owned(), ..SecretValue::default() };
        let (result, others) = match self.sources.read_for_peer(&request, call.deadline).await {
            Ok(SourceValues { value, others }) => {
                let others = others.into_iter().map(|(reference, value)| to_message(reference, value));
                (Fetched::Value(to_message(String::new(), value)), others.collect())
            }
            Err(SourceError::Refused(reason)) => (Fetched::Refused(reason), Vec::new()),
            Err(SourceError::Busy(reason) | SourceError::Unavailable(reason)) => {
                (Fetched::Unavailable(reason), Vec::new())
            }
        };
        Ok(FetchLinkedSecretResponse { result: Some(result), others })
    }
}

fn validate_link(link: Option<&SecretLink>) -> Result<SecretLink, FieldError> {
    let link = link.cloned().unwrap_or_default();
    secret_link::validate(&link.source, &link.reference)?;
    Ok(link)
}

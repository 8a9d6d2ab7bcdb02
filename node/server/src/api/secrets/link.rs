//! Links secrets to their sources, and calls sources for other nodes.

use std::time::Duration;

use async_recursion::async_recursion as boxed;
use hodei_objects::convert::from_proto::{self, Bad};
use hodei_proto::v1::{
    FetchLinkedSecretRequest, FetchLinkedSecretResponse, LinkSecretRequest, LinkSecretResponse, SecretLink,
    SecretValue, fetch_linked_secret_response::Result as Fetched,
};
use hodei_state::{
    command::{Command, LinkSecret},
    more::More,
    secret_link,
};
use tokio::time::Instant;
use tonic::Status;

use super::{Call, Secrets, name};
use crate::{api::find, secret_sources::SourceError};

/// How long the trial read of a new link may take, unless the call has less than twice that time left.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(4);

impl Secrets {
    /// Links a secret to a source, and reads it once on trial. A failure of that is only a warning: the source may be installed later.
    ///
    /// # Errors
    /// Bad input, a refusal of the state, no quorum.
    #[boxed]
    pub async fn link_secret(&self, call: Call, request: LinkSecretRequest) -> Result<LinkSecretResponse, Status> {
        let secret = from_proto::id(&request.id, "id")?;
        name(&request.name)?;
        let SecretLink { source, reference } = checked(request.link.as_ref())?;
        let state = call.view(&self.handle, false).await?.state;
        let users = (!request.users.is_empty()).then(|| find::users(&state, &request.users, "users")).transpose()?;
        let link =
            secret_link::SecretLink { source: source.clone(), reference: reference.clone(), more: More::default() };
        let command = LinkSecret { secret, name: request.name, source, reference, users, more: More::default() };
        let put = self.commit_put(call, Command::LinkSecret(Box::new(command))).await?;
        let now = Instant::now();
        let end_by = now + TRIAL_TIMEOUT.min(call.by.saturating_duration_since(now) / 2);
        let trial = self.sources.read(&link, end_by).await;
        let warning = trial.err().map(|error| match error {
            SourceError::Refused(why) => format!("jobs that use this secret will fail: {why}"),
            SourceError::Unavailable(_) if Instant::now() >= end_by => {
                "the link is not checked, because the trial read timed out; attempts wait longer for the source"
                    .to_owned()
            }
            SourceError::Unavailable(why) => format!("jobs that use this secret wait until it can be read: {why}"),
        });
        Ok(LinkSecretResponse { version: put.version, position: put.position, warnings: warning.into_iter().collect() })
    }

    /// Calls a source on this node for another node.
    ///
    /// # Errors
    /// Bad input.
    pub async fn fetch_linked_secret(
        &self,
        call: Call,
        request: FetchLinkedSecretRequest,
    ) -> Result<FetchLinkedSecretResponse, Status> {
        checked(request.link.as_ref())?;
        let result = match self.sources.read_for_peer(&request, call.by).await {
            Ok(value) => Fetched::Value(SecretValue { value: value.reveal().to_owned(), ..SecretValue::default() }),
            Err(SourceError::Refused(why)) => Fetched::Refused(why),
            Err(SourceError::Unavailable(why)) => Fetched::Unavailable(why),
        };
        Ok(FetchLinkedSecretResponse { result: Some(result) })
    }
}

fn checked(link: Option<&SecretLink>) -> Result<SecretLink, Bad> {
    let link = link.cloned().unwrap_or_default();
    secret_link::validate(&link.source, &link.reference)?;
    Ok(link)
}

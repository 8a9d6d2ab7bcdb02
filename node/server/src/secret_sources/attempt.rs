//! Reads all linked secrets of one attempt with few calls.
//!
//! References that differ only after `#` share a path. The source is asked for one of them, and may also return the
//! others. Any that it omits are requested separately, so a source need not know about paths.

use std::collections::BTreeMap;

use futures::future::try_join_all;
use hodei_proto::v1::FetchLinkedSecretRequest;
use hodei_providers::{Secret, secret_source::SourceValues};
use hodei_state::{ids::SecretId, secret_link::SecretLink};
use tokio::time::{Instant, sleep};

use super::{Deadline, RETRY_DELAY, Recipient, SourceError, Sources, health::SuspectGuard, request};

/// A link, and all secrets that point to it.
struct LinkGroup<'a> {
    link: &'a SecretLink,
    secrets: Vec<SecretId>,
}

/// The secret that could not be read, and why.
type FailedRead = (SecretId, SourceError);

impl Sources {
    /// Reads the values for an attempt. Retries until `end_by`, or until a source is known to be down.
    ///
    /// # Errors
    /// The first secret for which [`Sources::read`] would fail.
    pub async fn read_for(
        &self,
        recipient: Recipient,
        links: &BTreeMap<SecretId, SecretLink>,
        end_by: Instant,
    ) -> Result<BTreeMap<SecretId, Secret>, FailedRead> {
        let mut paths: BTreeMap<_, BTreeMap<&str, LinkGroup<'_>>> = BTreeMap::new();
        for (secret, link) in links {
            let path = link.reference.split('#').next();
            let references = paths.entry((&link.source, path)).or_default();
            let group = references.entry(&link.reference).or_insert_with(|| LinkGroup { link, secrets: Vec::new() });
            group.secrets.push(*secret);
        }

        let mut reads = Vec::new();
        for references in paths.into_values() {
            reads.push(self.read_path(recipient, references.into_values().collect(), end_by));
        }
        Ok(try_join_all(reads).await?.into_iter().flatten().collect())
    }

    /// Reads references that share a path, in one call if the source supports that. Returns the value of each secret.
    async fn read_path(
        &self,
        recipient: Recipient,
        mut groups: Vec<LinkGroup<'_>>,
        end_by: Instant,
    ) -> Result<Vec<(SecretId, Secret)>, FailedRead> {
        let Some(first) = groups.pop() else { return Ok(Vec::new()) };
        let other_references = groups.iter().map(|group| group.link.reference.clone()).collect();
        let SourceValues { value, others: other_values } =
            self.read_reference(recipient, &first, other_references, end_by).await?;

        // Read separately the references that the source did not return along with the first.
        let mut values = vec![(&first, value)];
        let mut omitted_groups = Vec::new();
        let mut reads = Vec::new();
        for group in &groups {
            if let Some(value) = other_values.get(&group.link.reference) {
                values.push((group, value.clone()));
            } else {
                omitted_groups.push(group);
                reads.push(self.read_reference(recipient, group, Vec::new(), end_by));
            }
        }

        let responses = try_join_all(reads).await?;
        values.extend(omitted_groups.into_iter().zip(responses.into_iter().map(|response| response.value)));
        Ok(values
            .iter()
            .flat_map(|(group, value)| group.secrets.iter().map(|secret| (*secret, value.clone())))
            .collect())
    }

    /// Reads one reference, and asks the source to include the references in `others`. While the source is unavailable,
    /// retries until time runs out or the source is known to be down on all nodes.
    async fn read_reference(
        &self,
        (attempt, owner): Recipient,
        LinkGroup { link, secrets }: &LinkGroup<'_>,
        others: Vec<String>,
        end_by: Instant,
    ) -> Result<SourceValues, FailedRead> {
        let job_id = attempt.job.to_string();
        let attempt = attempt.attempt;
        let owner = owner.to_string();
        let request = FetchLinkedSecretRequest { job_id, attempt, owner, others, ..request(link) };

        let deadline = Deadline::at(end_by);
        loop {
            let (read, was_down) = match self.candidates(link) {
                Ok(nodes) => (self.try_nodes(nodes, &request, deadline).await, false),
                Err(outage) => (Err(SourceError::Unavailable(outage)), true),
            };
            let error = match read {
                Ok(values) => return Ok(values),
                Err(error) => error,
            };

            match error {
                SourceError::Unavailable(_) if Instant::now() + RETRY_DELAY < deadline.start_by => {
                    sleep(RETRY_DELAY).await;
                    // Give up only if the source was down on all nodes both before and after the delay.
                    let is_still_down = was_down && self.candidates(link).is_err();
                    if !is_still_down {
                        continue;
                    }
                }
                // The throttling persists. Dropping an unfinished guard marks the reference as failing, so that further
                // jobs wait in the queue, not on workers.
                SourceError::Busy(_) => drop(SuspectGuard::new(self, link.source.clone(), link.reference.clone())),
                SourceError::Refused(_) | SourceError::Unavailable(_) => {}
            }
            return Err((secrets[0], error));
        }
    }
}

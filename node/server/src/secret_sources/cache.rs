//! Values of linked secrets that are needed all the time, such as the credentials of a provider.

use std::{collections::BTreeMap, time::Duration};

use futures::future::join_all;
use hodei_providers::Secret;
use hodei_state::{State, ids::SecretId};
use tokio::time::Instant;

use super::{SourceError, Sources};

/// A value is read again after this time.
const REFRESH_INTERVAL: Duration = Duration::from_secs(25);
const READ_TIMEOUT: Duration = Duration::from_secs(4);

/// Caches values in memory. A value outlasts an outage of its source, so that a provider can still delete its workers.
pub struct LinkedValues {
    sources: Sources,
    values: BTreeMap<SecretId, (Result<Secret, SourceError>, Instant)>,
}

impl LinkedValues {
    pub fn new(sources: Sources) -> Self {
        Self { sources, values: BTreeMap::new() }
    }

    /// Reads the linked secrets among `names`, unless they were read recently. Evicts all other secrets.
    pub async fn refresh(&mut self, state: &State, names: &[&str]) {
        let ids = names.iter().filter_map(|name| Some(state.secret_named(name)?.id));
        let links: BTreeMap<_, _> = ids.filter_map(|id| Some((id, state.secret_link(id)?))).collect();
        self.values.retain(|id, _| links.contains_key(id));

        let sources = &self.sources;
        let end_by = Instant::now() + READ_TIMEOUT;
        let mut reads = Vec::new();
        for (id, link) in links {
            if self.values.get(&id).is_none_or(|(_, read_at)| read_at.elapsed() >= REFRESH_INTERVAL) {
                reads.push(async move { (id, sources.read(link, end_by).await) });
            }
        }

        for (id, read) in join_all(reads).await {
            let value = match (read, self.values.remove(&id)) {
                (Err(SourceError::Busy(_) | SourceError::Unavailable(_)), Some((Ok(last), _))) => Ok(last),
                (read, _) => read,
            };
            self.values.insert(id, (value, Instant::now()));
        }
    }

    /// What [`LinkedValues::refresh`] has read; `None` if the secret is not linked.
    pub fn get(&self, secret: SecretId) -> Option<Result<Secret, SourceError>> {
        self.values.get(&secret).map(|(value, _)| value.clone())
    }
}

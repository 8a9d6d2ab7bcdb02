//! Linked secrets: secrets whose value stays in a secret source, such as Vault.
//!
//! A linked secret is a [`Secret`] without a sealed value, and a [`SecretLink`] beside it. So jobs name it, and its uses are recorded, as
//! for any secret. The core never sees the value: the gateway reads it from the source when an attempt starts.
//!
//! Whether a source works is not stored. The leader keeps the [`Outages`] in its memory, and jobs that need such a source stay in the
//! queue without getting a worker, a reservation or a place in a limit. The names of a job's secrets are part of its class (`queue`), so
//! these jobs cost a plan one check per class.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{
    ids::{JobId, SecretId},
    invalid::{Invalid, check},
    job::Reason,
    leader_memory::LeaderMemory,
    more::More,
    secret::Secret,
    spec::JobSpec,
    state::State,
    validate::plain_text,
};

const MAX_SOURCE_BYTES: usize = 64;
const MAX_REFERENCE_BYTES: usize = 1_024;

/// Where the value of a linked secret is. Level 4.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretLink {
    /// The file name of the source's executable.
    pub source: String,
    /// Names the value within the source. Only the source interprets it.
    pub reference: String,
    pub more: More,
}

/// What works on no node, each with its error: sources by their names, and single references by [`reference_key`].
pub type Outages = BTreeMap<String, String>;

/// Names one reference of a source. The name of a source has no space.
#[must_use]
pub fn reference_key(source: &str, reference: &str) -> String {
    format!("{source} {reference}")
}

/// Why a job cannot get one of its secrets now.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    pub secret: String,
    pub source: String,
    pub error: String,
}

/// Checks the parts of a link. The name of a source cannot leave the directory of sources, or name a configuration file there.
///
/// # Errors
/// The first field that is invalid.
pub fn validate(source: &str, reference: &str) -> Result<(), Invalid> {
    let known = |byte: u8| byte.is_ascii_alphanumeric() || b"_-".contains(&byte);
    let is_name = (1..=MAX_SOURCE_BYTES).contains(&source.len()) && source.bytes().all(known);
    check(is_name, "source", "the name of a secret source: 1 to 64 letters, digits, _ or -")?;
    check(plain_text(reference, MAX_REFERENCE_BYTES), "reference", "1 to 1,024 bytes without control characters")
}

impl Secret {
    /// Whether the value is in a secret source. Such a secret has no parts and no key.
    #[must_use]
    pub fn is_linked(&self) -> bool {
        self.len == 0
    }
}

impl State {
    /// The link of a secret, by the id of its newest version; `None` if the state has the value.
    #[must_use]
    pub fn secret_link(&self, secret: SecretId) -> Option<&SecretLink> {
        self.secret_links.get(&secret)
    }

    pub fn secret_links(&self) -> impl Iterator<Item = &SecretLink> {
        self.secret_links.iter().map(|(_, link)| link)
    }

    /// Whether the job has had no attempt, apart from those that were given back because a source was down. Its deadline to start
    /// still holds then.
    pub(crate) fn awaits_first_start(&self, job: JobId) -> bool {
        self.attempts(job).all(|attempt| {
            attempt.end.as_ref().is_some_and(|end| matches!(end.reason, Reason::SecretUnavailable { .. }))
        })
    }
}

impl LeaderMemory {
    /// The first secret of a spec whose source is down.
    pub(crate) fn outage(&self, state: &State, spec: &JobSpec) -> Option<Outage> {
        spec.extras.iter().flat_map(|extras| &extras.secrets).find_map(|named| {
            let link = state.secret_link(state.secret_named(&named.name)?.id)?;
            let of_reference = || self.outages.get(&reference_key(&link.source, &link.reference));
            let error = self.outages.get(&link.source).or_else(of_reference)?.clone();
            Some(Outage { secret: named.name.clone(), source: link.source.clone(), error })
        })
    }

    /// Whether a job needs a source that is down. Decodes its spec only during an outage.
    pub(crate) fn awaits_source(&self, state: &State, job: JobId) -> bool {
        !self.outages.is_empty() && state.spec(job).is_some_and(|spec| self.outage(state, &spec).is_some())
    }
}

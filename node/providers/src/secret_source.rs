//! Secret sources: executables that read secrets from a store outside of the cluster.
//!
//! A source is called like the executable of a custom provider, with the verb `get` or `check`.
//! `docs/run-jobs/secrets.md` has the contract, and `deploy/secret-sources` the source for Vault. No error quotes the
//! stdout of a source, because it may contain a value.

use std::{
    collections::BTreeMap,
    env,
    path::{Path, PathBuf},
    time::Duration,
};

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::{
    Secret,
    executable::{CallError, call},
};

/// The default directory of sources.
const DEFAULT_DIRECTORY: &str = "/etc/hodei/secret-sources";
const DIRECTORY_VARIABLE: &str = "HODEI_SECRET_SOURCES_DIR";
pub const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The prefix with which a source marks an error as permanent.
const REFUSED_PREFIX: &str = "refused:";

/// The directory of this node's sources.
pub fn directory() -> PathBuf {
    env::var_os(DIRECTORY_VARIABLE)
        .filter(|directory| !directory.is_empty())
        .map_or_else(|| DEFAULT_DIRECTORY.into(), PathBuf::from)
}

/// Why a source returned no value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SourceError {
    /// The secret does not exist, or access is denied. Retrying will not help.
    #[error("{0}")]
    Refused(String),
    /// The source is rate limited, or ran out of time. The reference may be valid.
    #[error("{0}")]
    Busy(String),
    /// Any other failure.
    #[error("{0}")]
    Unavailable(String),
}

impl SourceError {
    /// Classifies a transient failure. A source signals throttling by quoting the HTTP status 429.
    pub fn failed(reason: String) -> Self {
        let is_throttled =
            reason.split_whitespace().any(|word| word.trim_matches(['(', ')', '[', ']', ',', '.', ':']) == "429");
        if is_throttled { Self::Busy(reason) } else { Self::Unavailable(reason) }
    }
}

/// What a source has read.
#[derive(Clone, Debug)]
pub struct SourceValues {
    /// The value of the reference that was asked for.
    pub value: Secret,
    /// Other secrets that the source has returned in the same response, by their reference.
    pub others: BTreeMap<String, Secret>,
}

/// The node that calls a source. Each request has these fields.
#[derive(Clone, Debug, Serialize)]
pub struct CallingNode {
    pub cluster: String,
    pub node: u64,
    /// The files with which the source may authenticate as this node.
    pub certificate_file: PathBuf,
    pub key_file: PathBuf,
}

/// The fields specific to a `get` request. Job, attempt and owner are null if the value is not for a job.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct GetRequest<'a> {
    pub reference: &'a str,
    pub job: Option<&'a str>,
    pub attempt: Option<u32>,
    pub owner: Option<&'a str>,
}

#[derive(Serialize)]
struct Request<'a> {
    #[serde(flatten)]
    node: &'a CallingNode,
    #[serde(flatten)]
    get: Option<GetRequest<'a>>,
}

#[derive(Deserialize)]
struct Response {
    value: String,
    #[serde(default)]
    other_values: BTreeMap<String, String>,
}

/// Reads a value from the source `command`. Dropping the future kills the source.
pub async fn get(command: &Path, node: &CallingNode, get: GetRequest<'_>) -> Result<SourceValues, SourceError> {
    let stdout = run(command, "get", &Request { node, get: Some(get) }).await?;
    let invalid = |_| SourceError::Unavailable(r#"invalid response: expected {"value": STRING} on stdout"#.to_owned());
    let Response { value, other_values } = serde_json::from_slice(&stdout).map_err(invalid)?;
    let others = other_values.into_iter().map(|(reference, value)| (reference, value.into())).collect();
    Ok(SourceValues { value: value.into(), others })
}

/// Runs the health check of the source `command`.
///
/// # Errors
/// If the source is unhealthy or cannot be run.
pub async fn check(command: &Path, node: &CallingNode) -> Result<(), SourceError> {
    run(command, "check", &Request { node, get: None }).await.map(drop)
}

async fn run(command: &Path, verb: &str, request: &Request<'_>) -> Result<Zeroizing<Vec<u8>>, SourceError> {
    let input = serde_json::to_vec(request).map_err(|error| SourceError::Unavailable(error.to_string()))?;
    match call(command, verb, &input, CALL_TIMEOUT, |errors| String::from_utf8_lossy(errors).into_owned()).await {
        Ok(stdout) => Ok(Zeroizing::new(stdout)),
        Err(CallError::Failed(line)) => Err(match line.strip_prefix(REFUSED_PREFIX) {
            Some(reason) => SourceError::Refused(reason.trim().to_owned()),
            None => SourceError::failed(line),
        }),
        Err(CallError::CannotRun(_, reason) | CallError::TimedOut(reason)) => Err(SourceError::Unavailable(reason)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_status_429_means_throttled() {
        let is_busy = |reason: &str| matches!(SourceError::failed(reason.to_owned()), SourceError::Busy(_));
        assert_eq!(
            ["kv/db: quota exceeded (HTTP 429)", "curl: (22) error: 429", "429 Too Many Requests"].map(is_busy),
            [true; 3]
        );
        assert_eq!(
            ["kv/429: sealed (HTTP 503)", "cannot reach vault:429: refused", "after 4290 ms"].map(is_busy),
            [false; 3]
        );
    }
}

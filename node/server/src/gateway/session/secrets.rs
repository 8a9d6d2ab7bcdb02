//! The secrets that a job gets in addition to its spec.

use hodei_proto::v1::SecretValue;
use hodei_state::{State, spec::JobSpec};

use super::Session;

impl Session {
    /// The newest values of the secrets that a job names, or the name of the first secret that is missing. The state
    /// recorded that the job gets them when the attempt was assigned.
    pub(super) fn secrets(&self, state: &State, spec: &JobSpec) -> Result<Vec<SecretValue>, String> {
        let named = spec.extras.iter().flat_map(|extras| &extras.secrets);
        named
            .map(|named| {
                let missing = || named.name.clone();
                let secret = state.secret_named(&named.name).ok_or_else(missing)?;
                let value = self.gateway.key_ring.open(state, secret).map_err(|error| {
                    tracing::error!(secret = secret.name, version = secret.version, %error, "cannot decrypt a secret");
                    missing()
                })?;
                // The value was checked to be text when it was stored.
                let value = String::from_utf8(value.to_vec()).map_err(|_| missing())?;
                Ok(SecretValue { name: named.name.clone(), env: named.env.clone().unwrap_or_default(), value })
            })
            .collect()
    }
}

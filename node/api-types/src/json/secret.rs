//! The metadata of secrets. Their values are never shown.

use hodei_proto::v1::{self, Role};
use serde::Serialize;
use utoipa::ToSchema;

use crate::text::{role_and_id, text, time};

view! {
    /// A secret.
    #[derive(Debug, Serialize, ToSchema)]
    #[schema(as = ClusterSecret)]
    pub struct Secret from secret: &v1::Secret {
        /// The secret's name.
        pub name: String,
        /// Increases by 1 with each new value.
        pub version: u64,
        /// The users whose jobs may use the secret; null: all users.
        pub users: Option<Vec<super::UserRef>> = super::UserRef::list(secret.users.as_ref()),
        /// When the secret was created.
        pub created_at: Option<String> = time(secret.created_at_ms),
        /// When its value was last set.
        pub put_at: Option<String> = time(secret.put_at_ms),
        /// Who last set its value, as `role/id`.
        pub put_by: String = identity_text(secret.put_by.as_ref()),
        /// The name of the user in `put_by`.
        pub put_by_name: Option<String> = super::name(secret.put_by.as_ref()),
        /// The secret source that has the value; null if the cluster stores it.
        pub source: Option<String> = secret.link.as_ref().map(|link| link.source.clone()),
        /// The location of the value within the source.
        pub reference: Option<String> = secret.link.as_ref().map(|link| link.reference.clone()),
    }
}

/// An attempt that was given a secret.
#[derive(Debug, Serialize)]
pub struct SecretUse {
    /// When the attempt was assigned to its worker.
    pub at: Option<String>,
    /// The secret's name.
    pub name: String,
    /// The version that the attempt was given.
    pub version: u64,
    /// The job.
    pub job_id: String,
    /// The job's name, until the job is removed.
    pub job_name: Option<String>,
    /// The number of the attempt, from 1.
    pub attempt: u32,
    /// The worker that ran it.
    pub worker_id: String,
    /// The worker's host name, until the cluster forgets the worker.
    pub hostname: Option<String>,
    /// Who had submitted the job, as `role/id`.
    pub owner: String,
    /// The name of the user in `owner`.
    pub owner_name: Option<String>,
}

/// A secret that was given a value.
#[derive(Debug, Serialize)]
pub struct PutSecret {
    /// The secret's name.
    pub name: String,
    /// The version of the new value.
    pub version: u64,
}

/// A secret that was removed.
#[derive(Debug, Serialize)]
pub struct RemovedSecret {
    /// The secret's name.
    pub name: String,
    /// Always true.
    pub removed: bool,
}

impl From<&v1::SecretUse> for SecretUse {
    fn from(used: &v1::SecretUse) -> Self {
        let attempt = used.attempt.clone().unwrap_or_default();
        Self {
            at: time(used.at_ms),
            name: used.name.clone(),
            version: used.version,
            job_id: attempt.job_id,
            attempt: attempt.attempt,
            worker_id: used.worker_id.clone(),
            job_name: text(&used.job_name),
            hostname: text(&used.hostname),
            owner: identity_text(used.owner.as_ref()),
            owner_name: super::name(used.owner.as_ref()),
        }
    }
}

impl RemovedSecret {
    /// The secret with this name.
    pub fn new(name: String) -> Self {
        Self { name, removed: true }
    }
}

/// Formats an identity as `role/id`. An unknown role is `unspecified` here, but `unknown` in all other objects.
fn identity_text(identity: Option<&v1::Identity>) -> String {
    match identity {
        Some(identity) if identity.role() == Role::Unspecified => format!("unspecified/{}", identity.id),
        Some(identity) => role_and_id(identity),
        None => String::new(),
    }
}

//! The rows of secrets. They contain only sealed values.
//!
//! The node that receives a secret's value seals it with a key that is on the disks of the voters, but never in the
//! state. Because rows are small, the sealed value is split into parts. Each `put` creates a new version with its own
//! id, and the seal is bound to this id. When an attempt is given secrets, a [`SecretUse`] records it. This record
//! outlives the job.

use serde::{Deserialize, Serialize};

use crate::model::ids::{AttemptRef, Caller, Millis, SecretId, UserId, WorkerId};

/// From this feature level on, jobs cannot use secrets that were stored by a node instead of a user. Also, the jobs of
/// a revoked user get no [`SecretUse`] records.
pub const WITHHOLDING_LEVEL: u32 = 5;
/// From this feature level on, a new secret is for [`ADMINISTRATORS`], a put adds its users to the secret's, and a user
/// without a registry's secret pulls anonymously.
pub const ADMINISTRATORS_LEVEL: u32 = 9;
/// Stands for all administrators, also later ones, among the users of a secret. No user has this id.
pub const ADMINISTRATORS: UserId = UserId(0);
/// The name of [`ADMINISTRATORS`] in requests and responses.
pub const ADMINISTRATORS_NAME: &str = "role:admin";
/// Maximum size of a secret's value, in bytes.
pub const MAX_VALUE: usize = 64 * 1024;
/// Maximum number of bytes that sealing adds to a value.
pub const MAX_SEAL_OVERHEAD: usize = 64;
pub const MAX_SECRETS: usize = 1_000;
/// Maximum size of all sealed values together, in bytes.
pub const MAX_BYTES: u64 = 16 << 20;
/// Maximum number of recorded uses. Beyond that, the oldest are removed.
pub const MAX_USES: usize = 100_000;
/// Size of a part of a sealed value, in bytes.
pub(crate) const PART_BYTES: usize = 2_048;
/// Number of past version ids that are kept to recognise a repeated `put`.
pub(crate) const MAX_PAST_VERSIONS: usize = 16;

/// The newest version of a secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Secret {
    /// The id of this version. Each `put` has a new one.
    pub id: SecretId,
    /// The name by which jobs refer to the secret.
    pub name: String,
    /// 1, 2, 3 …; starts again at 1 if the secret is removed and created again.
    pub version: u64,
    /// Identifies the key that the value is sealed with.
    pub key: [u8; 8],
    /// Size of the sealed value in the [`SecretPart`] rows, in bytes. 0 for a linked secret, whose value is not stored.
    pub len: u32,
    pub created_at: Millis,
    pub put_at: Millis,
    pub put_by: Caller,
    /// Ids of past versions, newest last.
    pub past: Vec<SecretId>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretPart {
    /// The bytes of this part. All parts, in the order of their numbers, are the sealed value.
    pub bytes: Vec<u8>,
}

/// Records that an attempt was given secrets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretUse {
    pub attempt: AttemptRef,
    /// The worker that the attempt was assigned to.
    pub worker: WorkerId,
    pub owner: Caller,
    /// When the attempt was assigned.
    pub at: Millis,
    /// Name and version of each secret.
    pub secrets: Vec<(String, u64)>,
}

//! The status of the key that encrypts secrets. The key itself is never shown.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::text::{name, role_and_id, time};

view! {
    /// The newest secrets key, and what it encrypts.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct SecretsKey from status: &v1::SecretsKeyStatus {
        /// Increases by 1 with each rotation; 1: the key was never rotated.
        pub number: u32,
        /// When the key was added.
        pub rotated_at: Option<String> = time(status.rotated_at_ms),
        /// Who added it, as `role/id`.
        pub rotated_by: Option<String> = status.rotated_by.as_ref().map(role_and_id),
        /// That administrator's name.
        pub rotated_by_name: Option<String> = name(status.rotated_by.as_ref()),
        /// How many secrets it encrypts.
        pub secrets: u32,
        /// How many private keys of CAs it encrypts.
        pub ca_keys: u32,
        /// How many secrets and CA keys the leader has yet to encrypt with it.
        pub pending: u32,
        /// The items that cannot be decrypted and so keep their old key, such as `secret db/password`.
        pub unreadable: Vec<String>,
    }
}

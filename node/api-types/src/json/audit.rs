//! The audit log.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::text::{number, text, time};

view! {
    /// An entry of the audit log: a requested change, or a refused request.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct AuditLine from line: &v1::AuditLine {
        /// When the request arrived, by the clock of its node.
        pub at: Option<String> = time(line.at_ms),
        /// The node that received it.
        pub node: u64,
        /// The caller, as `role/id`; null: unknown.
        pub who: Option<String> = text(&line.who),
        /// The caller's current name.
        pub name: Option<String> = text(&line.name),
        /// The API key, as `api_key/id`, if one was used. `ca_key` means that a holder of the CA's key made the request
        /// in the user's name.
        pub by: Option<String> = text(&line.by),
        /// The caller's IP address.
        pub from: Option<String> = text(&line.from),
        /// The RPC, or method and path of the HTTP API.
        pub did: String,
        /// The specific action, such as `pause` or `resume`.
        pub action: Option<String> = text(&line.action),
        /// The name or id of the object.
        pub on: Option<String> = text(&line.on),
        /// How many jobs were submitted, if more than one.
        pub jobs: Option<u64> = number(line.jobs),
        /// How many requests the line summarizes, if more than one.
        pub requests: Option<u64> = number(line.requests),
        /// `done`, or the error code.
        pub result: String,
    }
}

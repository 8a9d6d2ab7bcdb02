//! The audit log.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::text::{number, text, time};

view! {
    /// A change that somebody asked for, or a request that was refused.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct AuditLine from line: &v1::AuditLine {
        /// When the request arrived, by the clock of its node.
        pub at: Option<String> = time(line.at_ms),
        /// The node that received it.
        pub node: u64,
        /// The caller, as `role/id`; null: unknown.
        pub who: Option<String> = text(&line.who),
        /// The caller's present name.
        pub name: Option<String> = text(&line.name),
        /// The API key, as `api_key/id`, if one was used. `ca_key`: not the user, but somebody with the key of the CA made the request.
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
        /// How many requests the line stands for, if more than one.
        pub requests: Option<u64> = number(line.requests),
        /// `done`, or the error code.
        pub result: String,
    }
}

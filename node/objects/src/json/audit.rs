//! The audit log.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::text::{number, text, time};

/// A change that somebody asked for, or a request that was refused.
#[derive(Debug, Serialize, ToSchema)]
pub struct AuditLine {
    /// When the request arrived, by the clock of its node.
    pub at: Option<String>,
    /// The node that received it.
    pub node: u64,
    /// The caller, as `role/id`; null: unknown.
    pub who: Option<String>,
    /// The caller's present name.
    pub name: Option<String>,
    /// The API key, as `api_key/id`, if one was used. `ca_key`: not the user, but somebody with the key of the CA made the request.
    pub by: Option<String>,
    /// The caller's IP address.
    pub from: Option<String>,
    /// The RPC, or method and path of the HTTP API.
    pub did: String,
    /// The specific action, such as `pause` or `resume`.
    pub action: Option<String>,
    /// The name or id of the object.
    pub on: Option<String>,
    /// How many jobs were submitted, if more than one.
    pub jobs: Option<u64>,
    /// How many requests the line stands for, if more than one.
    pub requests: Option<u64>,
    /// `done`, or the error code.
    pub result: String,
}

impl From<&v1::AuditLine> for AuditLine {
    fn from(line: &v1::AuditLine) -> Self {
        Self {
            at: time(line.at_ms),
            node: line.node,
            who: text(&line.who),
            name: text(&line.name),
            by: text(&line.by),
            from: text(&line.from),
            did: line.did.clone(),
            action: text(&line.action),
            on: text(&line.on),
            jobs: number(line.jobs),
            requests: number(line.requests),
            result: line.result.clone(),
        }
    }
}

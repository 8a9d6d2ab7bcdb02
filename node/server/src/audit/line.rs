//! A line of the audit log.

use std::{
    net::IpAddr,
    time::{SystemTime, UNIX_EPOCH},
};

use hodei_api_types::json;
use hodei_proto::v1::AuditLine;
use hodei_state::ids::{Caller, KeyId, NodeId};
use serde::{Deserialize, Serialize};

use crate::operations;

/// Object names are truncated to this many bytes, because a refused request may contain a name of any length.
const MAX_OBJECT_BYTES: usize = 1_024;

/// Who made a request, as far as that is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Actor {
    /// The subject of the certificate, or the owner of the API key.
    pub caller: Option<Caller>,
    /// The API key, if the request presented one.
    pub key: Option<KeyId>,
    /// True if the state does not have the certificate's key for this user. Such a certificate was issued in the user's
    /// name by someone with the CA's private key.
    pub has_unknown_key: bool,
    pub from: Option<IpAddr>,
}

/// The RPC or HTTP route that a request calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Endpoint {
    /// The RPC with this path.
    Rpc(&'static str),
    /// The method and path of a route of the HTTP API.
    Route(&'static str, &'static str),
}

impl Endpoint {
    /// A request's endpoint, and whether its operation is always audited. `None` if there is no such operation.
    pub fn of<T>(request: &http::Request<T>) -> Option<(Self, bool)> {
        let path = request.uri().path();
        if operations::is_rpc(path) {
            let operation = operations::find_rpc(path)?;
            return Some((Self::Rpc(operation.rpc?), operation.is_audited));
        }
        if path.starts_with(operations::AGENTS) {
            return Some((Self::Route("GET", operations::AGENTS), false));
        }

        let (route, operation) = operations::find_route(request.method(), path).ok()??;
        Some((Self::Route(route.method, route.path), operation.is_audited))
    }

    fn text(self) -> String {
        match self {
            Self::Rpc(path) => path.trim_start_matches('/').trim_start_matches("hodei.v1.").to_owned(),
            Self::Route(method, path) => format!("{method} {path}"),
        }
    }
}

/// The audit record of a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// When the request arrived, in Unix milliseconds.
    pub at_ms: i64,
    pub actor: Actor,
    pub endpoint: Endpoint,
    /// The requested action, if the endpoint has several.
    pub action: Option<&'static str>,
    /// The object that the request acted on.
    pub object: Option<String>,
    /// `done`, or the code of the error.
    pub result: String,
    /// How many jobs the request submitted.
    pub submitted: u64,
    /// How many requests this line stands for.
    pub requests: u64,
    /// Whether such lines can be so frequent that they are [folded](super::fold).
    pub is_foldable: bool,
}

impl Line {
    /// A line for a request that has just arrived and is still unanswered.
    pub fn new(actor: Actor, endpoint: Endpoint) -> Self {
        let at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let at = i64::try_from(at).unwrap_or(i64::MAX);
        Self {
            at_ms: at,
            actor,
            endpoint,
            action: None,
            object: None,
            result: "unanswered".to_owned(),
            submitted: 0,
            requests: 1,
            is_foldable: false,
        }
    }

    /// Returns the date of the line's file, and the line as JSON. `name` is the caller's name.
    pub fn write(&self, node: NodeId, name: Option<&str>) -> (String, String) {
        let at = json::time(self.at_ms).unwrap_or_default();
        let date = at.get(..10).unwrap_or("1970-01-01").to_owned();

        let credential = match self.actor.key {
            Some(key) => Some(format!("api_key/{key}")),
            None => self.actor.has_unknown_key.then(|| "ca_key".to_owned()),
        };
        let written = JsonLine {
            at,
            node,
            who: self.actor.caller.map(|who| who.to_string()),
            name: name.map(str::to_owned),
            by: credential,
            from: self.actor.from,
            did: self.endpoint.text(),
            action: self.action.map(str::to_owned),
            on: self.object.as_ref().map(|on| on[..on.floor_char_boundary(MAX_OBJECT_BYTES)].to_owned()),
            jobs: Some(self.submitted).filter(|jobs| *jobs > 1),
            requests: Some(self.requests).filter(|requests| *requests > 1),
            result: self.result.clone(),
        };
        (date, serde_json::to_string(&written).expect("strings and numbers serialize"))
    }
}

/// A line in a file. `at` must stay the first field: a scan reads it before it parses the rest.
#[derive(Serialize, Deserialize)]
pub(super) struct JsonLine {
    at: String,
    node: NodeId,
    #[serde(skip_serializing_if = "Option::is_none")]
    who: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    by: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    from: Option<IpAddr>,
    did: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    action: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    on: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    jobs: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    requests: Option<u64>,
    result: String,
}

impl JsonLine {
    pub(super) fn into_proto(self, at_ms: i64) -> AuditLine {
        AuditLine {
            at_ms,
            node: self.node,
            who: self.who.unwrap_or_default(),
            name: self.name.unwrap_or_default(),
            by: self.by.unwrap_or_default(),
            from: self.from.map_or_default(|from| from.to_string()),
            did: self.did,
            action: self.action.unwrap_or_default(),
            on: self.on.unwrap_or_default(),
            jobs: self.jobs.unwrap_or_default(),
            requests: self.requests.unwrap_or_default(),
            result: self.result,
        }
    }
}

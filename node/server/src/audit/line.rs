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

/// A refused request may name an object of any length. Its line keeps so many bytes of the name.
const MAX_OBJECT: usize = 1_024;

/// Who made a request, as far as that is known.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Actor {
    /// From the certificate, or the owner of the API key.
    pub who: Option<Caller>,
    /// The API key, if the request showed one.
    pub key: Option<KeyId>,
    /// Whether the certificate is for another key than the user's. Then whoever has the CA's key has chosen the user.
    pub has_unknown_key: bool,
    pub from: Option<IpAddr>,
}

/// What a request asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Endpoint {
    /// The RPC with this path.
    Rpc(&'static str),
    /// This method of this path of the HTTP API.
    Route(&'static str, &'static str),
}

impl Endpoint {
    /// What a request asks for, and whether that is a change. `None` if there is no such operation.
    #[must_use]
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

/// What is written about a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// When the request came, in milliseconds since 1970.
    pub at: i64,
    pub by: Actor,
    pub did: Endpoint,
    /// Which of the things that it can ask for.
    pub action: Option<&'static str>,
    /// The object that it was about.
    pub on: Option<String>,
    /// `done`, or the code of the error.
    pub result: String,
    /// How many jobs it submitted.
    pub submitted: u64,
    /// How many requests this line stands for.
    pub requests: u64,
    /// Whether there may be very many of its kind.
    pub many: bool,
}

impl Line {
    /// A request that has just come, and that nobody has answered yet.
    #[must_use]
    pub fn new(by: Actor, did: Endpoint) -> Self {
        let at = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let at = i64::try_from(at).unwrap_or(i64::MAX);
        Self {
            at,
            by,
            did,
            action: None,
            on: None,
            result: "unanswered".to_owned(),
            submitted: 0,
            requests: 1,
            many: false,
        }
    }

    /// The date of the line's file, and its text. `name` is that of the caller.
    #[must_use]
    pub fn write(&self, node: NodeId, name: Option<&str>) -> (String, String) {
        let at = json::time(self.at).unwrap_or_default();
        let date = at.get(..10).unwrap_or("1970-01-01").to_owned();
        let written = JsonLine {
            at,
            node,
            who: self.by.who.map(|who| who.to_string()),
            name: name.map(str::to_owned),
            by: self
                .by
                .key
                .map(|key| format!("api_key/{key}"))
                .or_else(|| self.by.has_unknown_key.then(|| "ca_key".to_owned())),
            from: self.by.from,
            did: self.did.text(),
            action: self.action.map(str::to_owned),
            on: self.on.as_ref().map(|on| on[..on.floor_char_boundary(MAX_OBJECT)].to_owned()),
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
            from: self.from.map(|from| from.to_string()).unwrap_or_default(),
            did: self.did,
            action: self.action.unwrap_or_default(),
            on: self.on.unwrap_or_default(),
            jobs: self.jobs.unwrap_or_default(),
            requests: self.requests.unwrap_or_default(),
            result: self.result,
        }
    }
}

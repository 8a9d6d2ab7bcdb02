//! The audit logs of all nodes.

use axum::{Json, extract::State};
use hodei_api_types::{jobfile::Instant, json};
use hodei_proto::v1::ReadAuditRequest;
use hodei_server::api::Call;
use hodei_web::error::HttpError;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::{
    Api,
    wire::{input::Params, reply::is_cursor_error},
};

/// Which lines to read.
#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct AuditQuery {
    /// Only lines since this time, in RFC 3339. By default, all retained lines.
    #[param(value_type = Option<String>)]
    since: Option<Instant>,
    /// Only lines before this time, as in RFC 3339.
    #[param(value_type = Option<String>)]
    until: Option<Instant>,
    /// Only lines about this object: the name or id of a job or of anything else.
    on: Option<String>,
    /// Only lines of this user (name or id) or API key (id).
    who: Option<String>,
    /// The maximum number of lines per page, from 1 to 10,000. By default, 1,000.
    limit: Option<u32>,
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
}

/// A page of the audit log.
#[derive(Debug, Serialize, ToSchema)]
pub struct AuditPage {
    /// The lines, oldest first. There may be few or none although more pages follow.
    items: Vec<json::AuditLine>,
    /// For the parameter `cursor` of the next request; null: this was the last page.
    next_cursor: Option<String>,
    /// The members whose lines are missing. A member that fails once is left out of all later pages.
    silent_nodes: Vec<SilentNode>,
    /// The nodes that were removed after `since`. Their lines are only on their disks.
    removed_nodes: Vec<u64>,
}

/// A member whose lines are missing.
#[derive(Debug, Serialize, ToSchema)]
pub struct SilentNode {
    /// The node's id.
    node: u64,
    /// Why its lines are missing.
    reason: String,
}

/// Read the audit logs of all nodes: changes and refused requests. This needs no quorum.
#[utoipa::path(get, path = "/audit", tag = "cluster", params(AuditQuery), responses((status = 200, body = AuditPage)))]
pub async fn list(
    State(api): State<Api>,
    call: Call,
    Params(query): Params<AuditQuery>,
) -> Result<Json<AuditPage>, HttpError> {
    if query.limit == Some(0) {
        return Err(HttpError::invalid("limit", "1 to 10,000"));
    }

    let request = ReadAuditRequest {
        since_ms: query.since.map_or(0, |since| since.0),
        // In the gRPC request, 0 means no upper bound, so a given time must be at least 1.
        until_ms: query.until.map_or(0, |until| until.0.max(1)),
        on: query.on.unwrap_or_default(),
        who: query.who.unwrap_or_default(),
        limit: query.limit.unwrap_or_default(),
        page_token: query.cursor.unwrap_or_default(),
    };
    let page = api.audit.read_audit(call, request).await.map_err(|status| {
        if is_cursor_error(&status) {
            HttpError::invalid("cursor", "`next_cursor` of the page before")
        } else {
            status.into()
        }
    })?;

    let silent = page.silent_nodes.into_iter().map(|silent| SilentNode { node: silent.node, reason: silent.reason });
    Ok(Json(AuditPage {
        items: page.lines.iter().map(Into::into).collect(),
        next_cursor: json::text(&page.next_page_token),
        silent_nodes: silent.collect(),
        removed_nodes: page.removed_nodes,
    }))
}

//! Events: what happened in the cluster.

use axum::{Json, extract::State, http::HeaderMap, response::Response};
use hodei_api_types::json;
use hodei_proto::v1::{EventPosition, ExecutionEventStreamRequest, ExecutionEventStreamResponse, JobSelector};
use hodei_server::api::{Call, ResponseStream};
use hodei_web::error::HttpError;
use serde::Deserialize;
use serde_json::Value;
use utoipa::IntoParams;

use crate::{
    Api,
    wire::{
        ids,
        input::Params,
        lookup,
        reply::{Page, bad_cursor, page_size},
        sse::{self, Source},
    },
};

/// Which events to show.
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct EventQuery {
    /// Kinds of events such as `job_ended`, or groups of them such as `worker`, separated by commas.
    kind: Option<String>,
    /// Only events of this job: its id, an id suffix, or its name.
    job: Option<String>,
    /// Only events of this worker: its id, an id suffix, or its host name.
    worker: Option<String>,
    /// Omit the routine events of frequent schedules, unless `job` is given. Failures are never omitted.
    hide_repeats: Option<bool>,
    /// The maximum number of events per page: 100 by default, at most 1,000.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<u32>,
    /// `next_cursor` of the previous page.
    cursor: Option<String>,
}

/// Which events to follow.
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct EventStreamQuery {
    /// Kinds of events such as `job_ended`, or groups of them such as `worker`, separated by commas.
    kind: Option<String>,
    /// Only events of this job: its id, an id suffix, or its name.
    job: Option<String>,
    /// Only events of this worker: its id, an id suffix, or its host name.
    worker: Option<String>,
    /// Omit the routine events of frequent schedules, unless `job` is given. Failures are never omitted.
    hide_repeats: Option<bool>,
}

impl EventStreamQuery {
    async fn request(self, api: &Api, call: Call) -> Result<ExecutionEventStreamRequest, HttpError> {
        let job = match &self.job {
            Some(text) => Some(JobSelector { text: lookup::job(api, call, text).await?.to_string() }),
            None => None,
        };
        let worker = match &self.worker {
            Some(text) => lookup::worker(api, call, text).await?.to_string(),
            None => String::new(),
        };

        Ok(ExecutionEventStreamRequest {
            job,
            worker,
            kinds: self.kind.map_or_default(|kinds| kinds.split(',').map(str::to_owned).collect()),
            hide_repeats: self.hide_repeats.unwrap_or(false),
            ..ExecutionEventStreamRequest::default()
        })
    }
}

fn parse_position(text: &str) -> Option<EventPosition> {
    let (index, offset) = text.split_once('.')?;
    Some(EventPosition { index: index.parse().ok()?, offset: offset.parse().ok()? })
}

fn event_json(event: &hodei_proto::v1::ExecutionEvent) -> Value {
    ids::with_prefixes(json::value(json::Event::from(event)))
}

/// List events, newest first.
#[utoipa::path(
    get, path = "/events", tag = "events", params(EventQuery),
    responses((status = 200, description = "As `hodei-node events -o json`", body = Page<json::Event>))
)]
pub async fn list(
    State(api): State<Api>,
    call: Call,
    Params(query): Params<EventQuery>,
) -> Result<Json<Page<Value>>, HttpError> {
    let EventQuery { kind, job, worker, hide_repeats, limit, cursor } = query;
    let limit = page_size(limit)?;
    let before = cursor.map(|cursor| parse_position(&cursor).ok_or_else(bad_cursor)).transpose()?;

    // One extra event shows whether there is a next page.
    let request = EventStreamQuery { kind, job, worker, hide_repeats }.request(&api, call).await?;
    let mut events = api.jobs.newest_events(call, request, before, limit + 1).await.map_err(translate_error)?;

    let has_more = events.len() > limit;
    events.truncate(limit);
    let next_cursor = events.last().filter(|_| has_more).map(json::position);
    Ok(Json(Page { items: events.iter().map(event_json).collect(), next_cursor }))
}

/// Translates an error about the gRPC field `kinds` into one about the parameter `kind`.
fn translate_error(status: tonic::Status) -> HttpError {
    match hodei_api_types::error::detail(&status) {
        Some(detail) if detail.field == "kinds" => HttpError::invalid("kind", detail.expected),
        _ => status.into(),
    }
}

/// Follow events as they happen. `Last-Event-ID` resumes after an event, on any node.
#[utoipa::path(
    get, path = "/events/stream", tag = "events", params(EventStreamQuery),
    responses((status = 200, content_type = "text/event-stream", body = String))
)]
pub async fn stream(
    State(api): State<Api>,
    call: Call,
    Params(query): Params<EventStreamQuery>,
    headers: HeaderMap,
) -> Result<Response, HttpError> {
    let after = match headers.get("last-event-id").map(|id| id.to_str().ok().and_then(parse_position)) {
        Some(None) => {
            return Err(HttpError::invalid("Last-Event-ID", "the id of an event of this stream, such as 71.0"));
        }
        after => after.flatten(),
    };

    let request =
        ExecutionEventStreamRequest { after, now: after.is_none(), follow: true, ..query.request(&api, call).await? };
    Ok(sse::response(EventStream(api.jobs.execution_event_stream(call, request).await.map_err(translate_error)?)))
}

struct EventStream(ResponseStream<ExecutionEventStreamResponse>);

impl Source for EventStream {
    async fn next(&mut self) -> Option<sse::Events> {
        loop {
            // An error ends the stream. The client then reconnects, to any node, with `Last-Event-ID`.
            let response = self.0.recv().await?.ok()?;
            let mut events = sse::Events::default();
            for event in &response.events {
                events.add("", Some(&json::position(event)), &event_json(event));
            }
            if !events.is_empty() {
                return Some(events);
            }
        }
    }
}

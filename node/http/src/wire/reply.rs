//! The parts of responses that all routes share: pages and errors.

use axum::Json;
use hodei_api_types::{error, json};
use hodei_web::error::HttpError;
use serde::Serialize;
use serde_json::Value;
use tonic::Status;
use utoipa::ToSchema;

/// A page of a list.
#[derive(Debug, Serialize, ToSchema)]
pub struct Page<T> {
    /// The items of this page.
    pub items: Vec<T>,
    /// For the parameter `cursor` of the next request; null: this was the last page.
    pub next_cursor: Option<String>,
}

impl Page<Value> {
    /// A list that is always short enough for one page.
    pub fn whole(items: impl Iterator<Item: Serialize>) -> Json<Self> {
        Json(Self { items: items.map(json::value).collect(), next_cursor: None })
    }
}

/// Validates the parameter `limit`, and applies its default.
pub fn page_size(limit: Option<u32>) -> Result<usize, HttpError> {
    match limit.unwrap_or(100) {
        limit @ 1..=1_000 => Ok(limit as usize),
        _ => Err(HttpError::invalid("limit", "1 to 1,000")),
    }
}

/// The error for an invalid parameter `cursor`.
#[must_use]
pub fn bad_cursor() -> HttpError {
    HttpError::invalid("cursor", "the `next_cursor` of a previous response")
}

/// Whether a handler has rejected the cursor, which gRPC calls `page_token`.
pub fn is_cursor_error(status: &Status) -> bool {
    error::detail(status).is_some_and(|detail| detail.field == "page_token")
}

/// Returns a function that converts a handler's error to an HTTP error about the given resource.
pub fn about(noun: &'static str, id: impl Into<String>) -> impl FnOnce(Status) -> HttpError {
    move |status| HttpError::from(status).with_resource(noun, id)
}

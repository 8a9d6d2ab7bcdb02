//! What the routes of all nouns share in their answers.

use axum::Json;
use hodei_api_types::json;
use hodei_web::error::Failed;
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

/// Names the object that a handler's error is about.
pub fn about(noun: &'static str, id: impl Into<String>) -> impl FnOnce(Status) -> Failed {
    move |status| Failed::from(status).of(noun, id)
}

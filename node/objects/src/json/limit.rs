//! Concurrency limits and fair-share weights.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

view! {
    /// How many jobs of a group run at once.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Limit from limit: &v1::Limit {
        /// A name that jobs name, `queue:NAME` or `user:ID`.
        pub name: String,
        /// The most jobs at once; null: any number.
        pub running: Option<u32>,
        /// How much a queue or a user gets compared to others; null: it was not set and counts as 1.
        pub weight: Option<u32>,
        /// How many such jobs have a worker now.
        pub now: u32,
        /// The name of the user whose jobs a limit `user:ID` counts.
        pub user_name: Option<String> = super::text(&limit.user_name),
    }
}

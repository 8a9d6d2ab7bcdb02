//! Limits, fair-share weights and usage.

use hodei_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

view! {
    /// How much the jobs of a group may take at once.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Limit from limit: &v1::Limit {
        /// A name that jobs name, `queue:NAME`, `team:NAME`, `user:ID`, or `user:*` for each user without a limit.
        pub name: String,
        /// The most jobs at once; null: any number.
        pub running: Option<u32>,
        /// How much a queue or a user gets compared to others; null: it was not set and counts as 1.
        pub weight: Option<u32>,
        /// How many such jobs have a worker now. In a list, `user:*` has the most of any one user, also of each resource.
        pub now: u32,
        /// The name of the user whose jobs a limit `user:ID` counts, or `user:*` in an explanation.
        pub user_name: Option<String> = super::text(&limit.user_name),
        /// The most cores at once; null: any number. A job that requests none counts as one.
        pub cpu_cores: Option<f64> = limit.cpu_millis.map(cores),
        /// The most memory at once, in MiB; null: any amount.
        pub memory_mb: Option<u64>,
        /// The most GPUs at once; null: any number.
        pub gpus: Option<u64>,
        /// The cores of the jobs that have a worker now.
        pub cpu_cores_now: f64 = cores(limit.cpu_millis_now),
        /// Their memory in MiB.
        pub memory_mb_now: u64,
        /// Their GPUs.
        pub gpus_now: u64,
        /// In an explanation: why the job waits, unless it only needs one more place of `running`.
        pub reason: Option<String> = super::text(&limit.reason),
    }
}

fn cores(millis: u64) -> f64 {
    millis as f64 / 1_000.0
}

view! {
    /// What jobs have requested, times how long they ran.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct Usage from usage: &v1::GetUsageResponse {
        /// What the names are: `user`, `team`, `queue` or `pool`.
        pub by: String,
        /// The first day, in UTC, such as `2026-11-01`.
        pub first_day: String,
        /// The last day that is included.
        pub last_day: String,
        /// Usage before this time is unknown; null: it is known from the first day on.
        pub counted_since: Option<String> = super::time(usage.counted_since_ms),
        /// By day and name with `daily`, or else the most GPU and core hours first. What has used nothing is left out.
        pub items: Vec<UsageRow> = usage.rows.iter().map(Into::into).collect(),
    }
}

view! {
    /// The usage of one user, team, queue or pool.
    #[derive(Debug, Serialize, ToSchema)]
    pub struct UsageRow from row: &v1::UsageRow {
        /// The day, with `daily`.
        pub day: Option<String> = super::text(&row.day),
        /// Null: no team, or no pool. `(other)`: queues that are private, or too many.
        pub name: Option<String> = super::text(&row.name),
        /// A job that requests no cores counts as one.
        pub core_hours: f64,
        /// GPUs times hours.
        pub gpu_hours: f64,
        /// GiB of memory times hours.
        pub memory_gib_hours: f64,
        /// How long the jobs ran in total.
        pub job_hours: f64,
    }
}

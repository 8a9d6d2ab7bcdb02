//! The HTTP API: turns the responses of the handlers in [`hodei_server::api`] into JSON and event streams.
//!
//! ```text
//! request ─ ports::auth ─ input ─ jobs, executions, … ─ api::Jobs::get_job ─ job::Job ─ JSON
//!                                                                      └─ Status ─ error::HttpError ─ JSON
//! ```
//!
//! - Each resource has a file of handlers, grouped by topic. The [`utoipa::path`] above a handler describes it in
//!   the OpenAPI document ([`openapi`]).
//! - [`hodei_server::operations`] says who may call which route. A test compares that table with the document.
//! - [`wire`] has what all handlers share: request parsing, ids, pages and event streams.
//! - [`hodei_web::page`] has the files of the dashboard, which uses only this API.

#![allow(unused_qualifications, reason = "utoipa's macros write them")]

mod access;
mod cluster;
mod files;
mod fleet;
mod jobs;
mod logs;
mod openapi;
mod pipelines;
mod wire;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use axum::{Router, http::header, middleware, routing::get};
use hodei_server::{api::Services, operations::BASE};
use utoipa_axum::{router::OpenApiRouter, routes};

use crate::{
    access::{audit, cas, keys, secrets, secrets_key, teams},
    cluster::{events, limits, metrics, retention, scheduler},
    fleet::{providers, workers},
    jobs::{start, tasks, wait},
    logs::{executions, merged},
    pipelines::{runs, schedules, templates},
};

/// The handlers that the routes call.
type Api = Arc<Services>;

/// The routes that also work without [`BASE`].
fn unprefixed_routes() -> OpenApiRouter<Api> {
    OpenApiRouter::new()
        .routes(routes!(pipelines::list, pipelines::create))
        .routes(routes!(pipelines::get))
        .routes(routes!(jobs::list, jobs::submit::create))
        .routes(routes!(jobs::get))
        .routes(routes!(start::job))
        .routes(routes!(start::command))
        .routes(routes!(executions::get))
        .routes(routes!(executions::logs))
        .routes(routes!(executions::stream))
        .routes(routes!(workers::register))
        .routes(routes!(start::assign))
        .routes(routes!(metrics::text))
}

/// All routes of the API, below [`BASE`].
fn all_routes() -> OpenApiRouter<Api> {
    unprefixed_routes()
        .routes(routes!(jobs::cancel))
        .routes(routes!(jobs::mark::complete))
        .routes(routes!(jobs::mark::fail))
        .routes(routes!(retention::remove_job))
        .routes(routes!(retention::remove_pipeline))
        .routes(routes!(retention::set_retention))
        .routes(routes!(jobs::retry))
        .routes(routes!(jobs::set_priority))
        .routes(routes!(jobs::update::update))
        .routes(routes!(jobs::explain))
        .routes(routes!(jobs::history::history))
        .routes(routes!(jobs::services::service_logs))
        .routes(routes!(jobs::submit::check))
        .routes(routes!(wait::jobs))
        .routes(routes!(tasks::list))
        .routes(routes!(runs::run))
        .routes(routes!(runs::check))
        .routes(routes!(runs::declared_params))
        .routes(routes!(runs::retry))
        .routes(routes!(runs::cancel))
        .routes(routes!(runs::jobs))
        .routes(routes!(executions::of_job))
        .routes(routes!(executions::lines))
        .routes(routes!(executions::search))
        .routes(routes!(executions::numbers))
        .routes(routes!(executions::download))
        .routes(routes!(merged::lines))
        .routes(routes!(files::upload::bundle))
        .routes(routes!(files::of_job))
        .routes(routes!(files::of_pipeline))
        .routes(routes!(files::download::of_job, files::download::of_job_by_form))
        .routes(routes!(files::download::of_pipeline, files::download::of_pipeline_by_form))
        .routes(routes!(workers::list))
        .routes(routes!(workers::get))
        .routes(routes!(workers::drain))
        .routes(routes!(workers::undrain))
        .routes(routes!(workers::drain_gpu))
        .routes(routes!(workers::undrain_gpu))
        .routes(routes!(workers::agent_logs))
        .routes(routes!(fleet::timeline::timeline))
        .routes(routes!(cluster::queue))
        .routes(routes!(cluster::test_alert))
        .routes(routes!(scheduler::get, scheduler::set))
        .routes(routes!(scheduler::shares))
        .routes(routes!(cluster::status, access::set_rights))
        .routes(routes!(access::users))
        .routes(routes!(access::rename))
        .routes(routes!(access::set_account))
        .routes(routes!(access::set_default_team))
        .routes(routes!(access::set_email))
        .routes(routes!(access::transfer))
        .routes(routes!(access::create_token))
        .routes(routes!(teams::list))
        .routes(routes!(teams::put, teams::remove))
        .routes(routes!(teams::add_member, teams::drop_member))
        .routes(routes!(access::set_secret_users))
        .routes(routes!(audit::list))
        .routes(routes!(secrets_key::get))
        .routes(routes!(secrets_key::rotate))
        .routes(routes!(events::list))
        .routes(routes!(events::stream))
        .routes(routes!(metrics::series))
        .routes(routes!(metrics::aggregated))
        .routes(routes!(metrics::stream))
        .routes(routes!(providers::list))
        .routes(routes!(providers::get, providers::put, providers::change, providers::remove))
        .routes(routes!(providers::pools))
        .routes(routes!(providers::put_pool, providers::remove_pool))
        .routes(routes!(cas::list, cas::add))
        .routes(routes!(cas::request))
        .routes(routes!(cas::activate))
        .routes(routes!(cas::remove))
        .routes(routes!(limits::usage))
        .routes(routes!(limits::list))
        .routes(routes!(limits::put, limits::remove))
        .routes(routes!(secrets::list))
        .routes(routes!(secrets::link))
        .routes(routes!(schedules::list))
        .routes(routes!(schedules::test))
        .routes(routes!(schedules::get, schedules::put, schedules::remove))
        .routes(routes!(schedules::run))
        .routes(routes!(schedules::pause))
        .routes(routes!(schedules::resume))
        .routes(routes!(templates::list))
        .routes(routes!(templates::get, templates::put, templates::remove))
        .routes(routes!(keys::list, keys::create))
        .routes(routes!(keys::revoke))
}

/// The routes of the API and the dashboard.
pub fn router(api: Arc<Services>) -> Router {
    let json = [(header::CONTENT_TYPE, "application/json")];
    let document = get(async move || (json, openapi::text()));
    let (prefixed, _) = all_routes().split_for_parts();
    let (unprefixed_routes, _) = unprefixed_routes().split_for_parts();
    let fingerprint = middleware::from_fn(wire::input::add_fingerprint);
    Router::new()
        .nest(BASE, prefixed.route_layer(fingerprint.clone()).route("/openapi.json", document))
        .merge(unprefixed_routes.route_layer(fingerprint))
        .merge(hodei_web::page::router())
        .with_state(api)
}

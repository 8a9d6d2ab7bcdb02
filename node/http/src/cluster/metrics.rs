//! Metrics: this node's for Prometheus, and those of all nodes as JSON.

use std::collections::BTreeMap;

use axum::{
    Json,
    extract::State,
    http::header,
    response::{IntoResponse, Response},
};
use hodei_api_types::json;
use hodei_proto::v1::{
    GetAggregatedMetricsRequest, GetTimeSeriesMetricsRequest, MetricAggregation, MetricQuery, StreamMetricsRequest,
    StreamMetricsResponse,
};
use hodei_server::api::{Call, ResponseStream};
use hodei_web::error::HttpError;
use prometheus_client::encoding::prometheus_text::CONTENT_TYPE;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use crate::{
    Api,
    wire::{
        input::{Params, parse_time},
        sse::{self, Events, Source},
    },
};

/// Selects samples and their aggregation.
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct MetricParameters {
    /// The metric, such as `hodei_jobs`.
    metric: String,
    /// Only series with these labels, for example `state=failed,node=1`.
    #[serde(rename = "where")]
    label_filter: Option<String>,
    /// Labels to group by, separated by commas; `node` works, too. By default, the first label of the metric.
    /// `none`: no label.
    by: Option<String>,
    /// The start, in RFC 3339. By default, an hour before the end.
    since: Option<String>,
    /// The end, as in RFC 3339. By default, now.
    until: Option<String>,
    /// `sum`, `average`, `minimum`, `maximum` or `percentile`. The default is the sum for counters, and otherwise the
    /// average.
    aggregation: Option<String>,
    /// Above 0, at most 100; with the aggregation `percentile`.
    percentile: Option<f64>,
    /// The length of a step, such as `30m`. Only for series. By default, there are 60 steps.
    step: Option<String>,
}

/// Which metrics to follow.
#[derive(Debug, Default, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct MetricStreamQuery {
    /// Names of metrics, separated by commas. By default, all.
    metrics: Option<String>,
    /// The interval between events: at least `1s`, and 10 seconds by default.
    interval: Option<String>,
}

/// The value of a metric for each step.
#[derive(Debug, Serialize, ToSchema)]
pub struct Series {
    /// The metric.
    metric: String,
    /// The values of the grouping labels.
    labels: BTreeMap<String, String>,
    /// One point for each step, the oldest first.
    points: Vec<Point>,
}

/// A value at a time.
#[derive(Debug, Serialize, ToSchema)]
pub struct Point {
    /// The start of the step.
    at: Option<String>,
    /// The value; null: there are no samples.
    value: Option<f64>,
}

/// The value of a metric for a span of time.
#[derive(Debug, Serialize, ToSchema)]
pub struct Aggregated {
    /// The values of the grouping labels.
    labels: BTreeMap<String, String>,
    /// The value; null: there are no samples.
    value: Option<f64>,
}

/// Values of a metric.
#[derive(Debug, Serialize, ToSchema)]
pub struct Found<T> {
    /// The values, by labels.
    items: Vec<T>,
    /// The nodes that did not answer, so that their samples are missing.
    silent_nodes: Vec<u64>,
}

/// An event of the metrics stream.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Now)]
pub struct MetricsSnapshot {
    /// The time of the values.
    at: Option<String>,
    /// The values of all nodes that answered.
    values: Vec<Reading>,
    /// The nodes that did not answer.
    silent_nodes: Vec<u64>,
}

/// The newest value of a series.
#[derive(Debug, Serialize, ToSchema)]
pub struct Reading {
    /// The metric.
    metric: String,
    /// Its labels.
    labels: BTreeMap<String, String>,
    /// The node that exports it.
    node: u64,
    /// The value.
    value: f64,
}

/// The metrics of the answering node.
#[utoipa::path(get, path = "/metrics", tag = "metrics", responses((status = 200, description = "Prometheus' text format", body = String, content_type = "text/plain")))]
pub async fn text(State(api): State<Api>, _: Call) -> Response {
    ([(header::CONTENT_TYPE, CONTENT_TYPE)], api.metrics.text().await.to_string()).into_response()
}

/// A metric over time, for all nodes.
#[utoipa::path(get, path = "/metrics/series", tag = "metrics", params(MetricParameters), responses((status = 200, body = Found<Series>)))]
pub async fn series(
    State(api): State<Api>,
    call: Call,
    Params(params): Params<MetricParameters>,
) -> Result<Json<Found<Series>>, HttpError> {
    let step_ms = params.step.as_deref().map_or(Ok(0), |step| parse_duration_ms("step", step))?;
    let metric = params.metric.clone();
    let query = Some(params.query()?);
    let response = api.metrics.get_time_series_metrics(call, GetTimeSeriesMetricsRequest { query, step_ms }).await?;

    let items = response.items.into_iter().map(|series| Series {
        metric: metric.clone(),
        labels: series.labels,
        points: series.points.iter().map(|point| Point { at: json::time(point.at_ms), value: point.value }).collect(),
    });
    Ok(Json(Found { items: items.collect(), silent_nodes: response.silent_nodes }))
}

/// One value of a metric for a span of time and all nodes.
#[utoipa::path(get, path = "/metrics/aggregated", tag = "metrics", params(MetricParameters), responses((status = 200, body = Found<Aggregated>)))]
pub async fn aggregated(
    State(api): State<Api>,
    call: Call,
    Params(params): Params<MetricParameters>,
) -> Result<Json<Found<Aggregated>>, HttpError> {
    if params.step.is_some() {
        return Err(HttpError::invalid("step", "no step, because the answer has one value"));
    }

    let request = GetAggregatedMetricsRequest { query: Some(params.query()?) };
    let response = api.metrics.get_aggregated_metrics(call, request).await?;
    let items = response.items.into_iter().map(|item| Aggregated { labels: item.labels, value: item.value });
    Ok(Json(Found { items: items.collect(), silent_nodes: response.silent_nodes }))
}

/// Stream the newest metric values of all nodes at an interval.
#[utoipa::path(get, path = "/metrics/stream", tag = "metrics", params(MetricStreamQuery), responses((status = 200, content_type = "text/event-stream", body = String)))]
pub async fn stream(
    State(api): State<Api>,
    call: Call,
    Params(params): Params<MetricStreamQuery>,
) -> Result<Response, HttpError> {
    let metrics = params.metrics.as_deref().map_or_default(split_list);
    let interval_ms = params.interval.as_deref().map_or(Ok(0), |every| parse_duration_ms("interval", every))?;
    let answers = api.metrics.stream_metrics(call, StreamMetricsRequest { metrics, interval_ms }).await?;
    Ok(sse::response(MetricsStream(answers)))
}

struct MetricsStream(ResponseStream<StreamMetricsResponse>);

impl Source for MetricsStream {
    async fn next(&mut self) -> Option<Events> {
        let response = self.0.recv().await?.ok()?;
        let values = response.values.into_iter();
        let values = values.map(|sample| Reading {
            metric: sample.metric,
            labels: sample.labels,
            node: sample.node,
            value: sample.value,
        });
        let snapshot = MetricsSnapshot {
            at: json::time(response.at_ms),
            values: values.collect(),
            silent_nodes: response.silent_nodes,
        };

        let mut events = Events::default();
        events.add("", None, &snapshot);
        Some(events)
    }
}

impl MetricParameters {
    fn query(self) -> Result<MetricQuery, HttpError> {
        let aggregation = match self.aggregation.as_deref() {
            None => MetricAggregation::Unspecified,
            Some("sum") => MetricAggregation::Sum,
            Some("average") => MetricAggregation::Average,
            Some("minimum") => MetricAggregation::Minimum,
            Some("maximum") => MetricAggregation::Maximum,
            Some("percentile") => MetricAggregation::Percentile,
            Some(_) => {
                return Err(HttpError::invalid("aggregation", "sum, average, minimum, maximum or percentile"));
            }
        };

        let pair = |text: String| {
            let (label, value) = text.split_once('=')?;
            Some((label.to_owned(), value.to_owned()))
        };
        let pairs = self.label_filter.as_deref().map_or_default(split_list);
        let label_filter: Option<BTreeMap<_, _>> = pairs.iter().cloned().map(pair).collect();
        // The map is shorter than the list if a label was repeated.
        let label_filter = label_filter.filter(|label_filter| label_filter.len() == pairs.len());
        if self.percentile == Some(0.0) {
            return Err(HttpError::invalid("percentile", "a number above 0, at most 100"));
        }

        Ok(MetricQuery {
            metric: self.metric,
            r#where: label_filter
                .ok_or_else(|| HttpError::invalid("where", "label=value, separated by commas, each label once"))?,
            by: self.by.as_deref().map_or_default(split_list),
            since_ms: self.since.map_or(Ok(0), |at| parse_time("since", &at))?,
            until_ms: self.until.map_or(Ok(0), |at| parse_time("until", &at))?,
            aggregation: aggregation.into(),
            percentile: self.percentile.unwrap_or_default(),
        })
    }
}

fn split_list(text: &str) -> Vec<String> {
    text.split(',').map(str::trim).filter(|part| !part.is_empty()).map(str::to_owned).collect()
}

/// Parses a positive duration into milliseconds.
fn parse_duration_ms(field: &str, text: &str) -> Result<u64, HttpError> {
    let duration =
        hodei_common::duration::parse(text).ok().and_then(|duration| u64::try_from(duration.as_millis()).ok());
    duration.filter(|duration| *duration > 0).ok_or_else(|| HttpError::invalid(field, "a duration such as 30m"))
}

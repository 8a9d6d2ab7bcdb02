//! `MetricsService`: the metrics of all nodes. The node that gets a request queries the other members, and reports
//! which of them did not answer.

use std::{sync::Arc, time::Duration};

use async_recursion::async_recursion as boxed;
use futures::future::join_all;
use hodei_common::background::Background;
use hodei_proto::MAX_MESSAGE_BYTES;
use hodei_proto::v1::{
    AggregatedMetric, GetAggregatedMetricsRequest, GetAggregatedMetricsResponse, GetTimeSeriesMetricsRequest,
    GetTimeSeriesMetricsResponse, MetricPart, MetricPartsResponse, MetricPoint, MetricSeries, StreamMetricsRequest,
    StreamMetricsResponse, peer_service_client::PeerServiceClient,
};
use hodei_raft::{Dialer, Handle};
use hodei_state::ids::NodeId;
use tokio::{
    sync::mpsc,
    time::{Instant, MissedTickBehavior, interval, timeout_at},
};
use tonic::{Status, transport::Channel};

use super::{Call, ResponseStream};
use crate::{
    error,
    metrics::{
        query::{self, Query, combine},
        table::Metric,
        unix_ms,
    },
};

/// How long another node may take to answer.
const PEER_TIMEOUT: Duration = Duration::from_secs(2);
/// The time between two messages of a stream.
const DEFAULT_INTERVAL_MS: u64 = 10_000;
const MIN_INTERVAL_MS: u64 = 1_000;

/// Answers questions about the metrics of all nodes.
#[derive(Clone)]
pub struct Metrics {
    own: Arc<crate::metrics::Metrics>,
    handle: Handle,
    dialer: Arc<dyn Dialer>,
    background: Background,
}

impl Metrics {
    /// `own` has the metrics of this node. `dialer` reaches the others.
    pub fn new(
        own: Arc<crate::metrics::Metrics>,
        handle: Handle,
        dialer: Arc<dyn Dialer>,
        background: Background,
    ) -> Self {
        Self { own, handle, dialer, background }
    }

    /// This node's metrics in Prometheus' text format.
    #[boxed]
    pub async fn text(&self) -> Arc<str> {
        self.own.text().await
    }

    /// Streams the current values of the requested metrics until the client disconnects.
    ///
    /// # Errors
    /// An unknown metric, or too short an interval.
    #[boxed]
    pub async fn stream_metrics(
        &self,
        _: Call,
        request: StreamMetricsRequest,
    ) -> Result<ResponseStream<StreamMetricsResponse>, Status> {
        find(&request)?;
        let interval_ms = if request.interval_ms == 0 { DEFAULT_INTERVAL_MS } else { request.interval_ms };
        if interval_ms < MIN_INTERVAL_MS {
            return Err(error::invalid("interval", "at least one second"));
        }

        let (answers, receiver) = mpsc::channel(1);
        let this = self.clone();
        let stop = self.background.stop_token().clone();
        self.background.spawn(async move {
            let mut ticker = interval(Duration::from_millis(interval_ms));
            ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
            let sending = async {
                loop {
                    ticker.tick().await;
                    if answers.send(this.current(&request).await).await.is_err() {
                        return;
                    }
                }
            };
            tokio::select! {
                () = stop.cancelled() => {}
                () = answers.closed() => {}
                () = sending => {}
            }
        });
        Ok(receiver)
    }

    /// The newest values of all nodes.
    async fn current(&self, request: &StreamMetricsRequest) -> Result<StreamMetricsResponse, Status> {
        let ask = |mut peer: Peer| {
            let request = request.clone();
            async move { Ok(peer.current_metrics(request).await?.into_inner()) }
        };

        let (answers, silent_nodes) = self.query_peers(self.handle.deadline(PEER_TIMEOUT), ask).await;
        let mut values = self.own.values(&find(request)?).await;
        values.extend(answers.into_iter().flat_map(|answer| answer.values));
        Ok(StreamMetricsResponse { at_ms: unix_ms(), values, silent_nodes })
    }

    /// Aggregates a metric over a time range and all nodes.
    #[boxed]
    pub async fn get_aggregated_metrics(
        &self,
        call: Call,
        request: GetAggregatedMetricsRequest,
    ) -> Result<GetAggregatedMetricsResponse, Status> {
        let query = Query::single_step(request.query, unix_ms())?;
        let (parts, silent_nodes) = self.parts(&query, call.deadline).await;

        let items = combine(&query, parts).into_iter();
        let items =
            items.map(|(labels, values)| AggregatedMetric { labels, value: values.into_iter().next().flatten() });
        Ok(GetAggregatedMetricsResponse { items: items.collect(), silent_nodes })
    }

    /// Aggregates a metric over all nodes, for each step of a time range.
    #[boxed]
    pub async fn get_time_series_metrics(
        &self,
        call: Call,
        request: GetTimeSeriesMetricsRequest,
    ) -> Result<GetTimeSeriesMetricsResponse, Status> {
        let query = Query::with_steps(request.query, request.step_ms, unix_ms())?;
        let (parts, silent_nodes) = self.parts(&query, call.deadline).await;

        let items = combine(&query, parts).into_iter().map(|(labels, values)| {
            let points = values.into_iter().zip(0..);
            let point = |(value, step)| MetricPoint { at_ms: query.since_ms + step * query.step_ms, value };
            MetricSeries { labels, points: points.map(point).collect() }
        });
        Ok(GetTimeSeriesMetricsResponse { items: items.collect(), silent_nodes })
    }

    /// The partial aggregates of all nodes, and the nodes that did not answer.
    async fn parts(&self, query: &Query, by: Instant) -> (Vec<MetricPart>, Vec<NodeId>) {
        let request = query.to_proto();
        let ask = |mut peer: Peer| {
            let request = request.clone();
            async move { Ok(peer.metric_parts(request).await?.into_inner()) }
        };

        let (answers, silent) = self.query_peers(by.min(self.handle.deadline(PEER_TIMEOUT)), ask).await;
        let mut parts = self.own.parts(query);
        parts.extend(answers.into_iter().flat_map(|answer: MetricPartsResponse| answer.parts));
        (parts, silent)
    }

    /// Queries all other members concurrently. Returns their answers, and the members that did not answer.
    async fn query_peers<T, F>(&self, by: Instant, ask: impl Fn(Peer) -> F) -> (Vec<T>, Vec<NodeId>)
    where
        F: Future<Output = Result<T, Status>>,
    {
        let me = self.own.node();
        let members = self.handle.inspect(|state| {
            let members = state.members().filter(|member| member.removed_at.is_none() && member.id != me);
            members.map(|member| member.id).collect::<Vec<_>>()
        });

        let requests = members.into_iter().map(|node| {
            let peer = self.dialer.channel(node).map(PeerServiceClient::new);
            let answer = peer.map(|peer| timeout_at(by, ask(peer.max_decoding_message_size(MAX_MESSAGE_BYTES))));
            async move {
                let answer = match answer {
                    Some(answer) => answer.await.unwrap_or_else(|_| Err(error::unavailable("no answer in time"))),
                    None => Err(error::unavailable("the address is not known")),
                };
                answer.map_err(|status| {
                    tracing::debug!(node, %status, "cannot get the metrics of a node");
                    node
                })
            }
        });

        let mut answers = Vec::new();
        let mut silent = Vec::new();
        for answer in join_all(requests).await {
            match answer {
                Ok(answer) => answers.push(answer),
                Err(node) => silent.push(node),
            }
        }
        (answers, silent)
    }
}

type Peer = PeerServiceClient<Channel>;

/// The metrics that a request names.
pub fn find(request: &StreamMetricsRequest) -> Result<Vec<&'static Metric>, Status> {
    request.metrics.iter().map(|name| query::find(name, "metrics")).collect()
}

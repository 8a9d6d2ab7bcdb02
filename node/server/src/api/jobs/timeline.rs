//! `GetTimeline`: selects a page of workers. [`hodei_api_types::convert::timeline`] describes each of them.

use async_recursion::async_recursion as boxed;
use hodei_api_types::{
    clock,
    convert::timeline::{Period, Timelines},
};
use hodei_common::blocking::Budget;
use hodei_proto::v1::{GetTimelineRequest, GetTimelineResponse};
use hodei_state::{
    State,
    ids::{Millis, WorkerId},
    registry::{Worker, WorkerState},
    team::Viewer,
};
use tonic::Status;

use super::Jobs;
use crate::{
    api::{
        Call,
        request::{find, paging},
    },
    error,
};

const DEFAULT_PERIOD_MS: u64 = 24 * 3_600_000;

/// A validated request.
struct Query {
    period: Period,
    worker: Option<WorkerId>,
    with_gpus: bool,
    limit: usize,
    /// The host name and the id of the previous page's last worker.
    after: Option<(String, WorkerId)>,
}

impl Jobs {
    /// Shows which attempts ran on each worker.
    ///
    /// # Errors
    /// Bad input, no such worker, no quorum.
    #[boxed]
    pub async fn get_timeline(&self, call: Call, request: GetTimelineRequest) -> Result<GetTimelineResponse, Status> {
        let state = call.view(&self.handle, false).await?.state;
        let query = Query::parse(&state, &request)?;
        let viewer = call.viewer();
        Budget::Report.run(move || query.answer(&state, viewer)).await.map_err(error::unavailable)
    }
}

impl Query {
    fn parse(state: &State, request: &GetTimelineRequest) -> Result<Self, Status> {
        let time = |field, ms: i64| match u64::try_from(ms) {
            Ok(ms) => Ok((ms > 0).then_some(Millis(ms))),
            Err(_) => Err(error::invalid(field, "a time after 1970")),
        };
        let now =
            Millis(clock::unix_seconds().unsigned_abs().saturating_add(1).saturating_mul(1_000)).max(state.stamp());
        let until = time("until", request.until_ms)?.unwrap_or(now);
        let since = time("since", request.since_ms)?.unwrap_or(Millis(until.0.saturating_sub(DEFAULT_PERIOD_MS)));
        if since >= until {
            return Err(error::invalid("since", "a time before `until`"));
        }

        let worker = (!request.worker.is_empty()).then(|| find::worker(state, &request.worker)).transpose()?;
        let after = paging::parse_token_with(&request.page_token, |token| {
            let (id, hostname) = token.split_once('.')?;
            Some((hostname.to_owned(), id.parse().ok()?))
        })?;

        Ok(Self {
            period: Period { since, until },
            worker: worker.map(|worker| worker.id),
            with_gpus: request.with_gpus,
            limit: paging::parse_limit(request.limit)?,
            after,
        })
    }

    fn answer(&self, state: &State, viewer: Viewer) -> GetTimelineResponse {
        let mut workers: Vec<&Worker> = state.workers().filter(|worker| self.selects(state, worker)).collect();
        workers.sort_by(|a, b| (&a.hostname, a.id).cmp(&(&b.hostname, b.id)));

        let has_more = workers.len() > self.limit;
        workers.truncate(self.limit);
        let last = workers.last().filter(|_| has_more);

        let timelines = Timelines::new(state, viewer, self.period, workers.len());
        GetTimelineResponse {
            since_ms: self.period.since.0.cast_signed(),
            until_ms: self.period.until.0.cast_signed(),
            workers: workers.iter().map(|worker| timelines.of(worker)).collect(),
            next_page_token: last.map_or_default(|worker| format!("{}.{}", worker.id, worker.hostname)),
        }
    }

    fn selects(&self, state: &State, worker: &Worker) -> bool {
        let is_on_page =
            self.after.as_ref().is_none_or(|(hostname, id)| (hostname, *id) < (&worker.hostname, worker.id));
        if let Some(requested) = self.worker {
            return is_on_page && worker.id == requested;
        }

        // A worker that is gone matters only if it has run something.
        let has_run = || state.ended_attempts_on(worker.id, self.period.since).next().is_some();
        let is_relevant =
            worker.registered_at < self.period.until && (worker.state != WorkerState::Terminated || has_run());
        is_on_page && is_relevant && (worker.capacity.gpu > 0 || !self.with_gpus)
    }
}

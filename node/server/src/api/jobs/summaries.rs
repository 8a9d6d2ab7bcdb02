//! Gathers the inputs of a job's [summary](hodei_api_types::summary): the wait reason from the leader, and the live
//! resource usage from the agent.

use std::time::Duration;

use futures::{StreamExt as _, stream};
use hodei_api_types::{
    clock,
    convert::to_proto,
    summary::{Context, summarize},
};
use hodei_proto::v1::{
    Job, JobState, LiveUsage, OpenTerminal, TerminalOutput, UsageHistory, WaitsRequest, terminal_output::Kind,
};
use hodei_raft::View;
use hodei_state::{State, agent, history::HISTORY_LEVEL, job::Attempt};
use prost::Message as _;
use tokio::time::timeout;

use crate::api::{scheduling::explain::Explainer, terminals::Terminals};

/// How long an agent may take to report a job's resource usage.
const MEASURE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub struct Summaries {
    pub explainer: Explainer,
    pub terminals: Terminals,
}

#[derive(Clone, Copy)]
pub(super) struct SummaryOptions {
    /// Do not contact the leader.
    pub stale: bool,
    /// Ask the agents for live resource usage.
    pub live: bool,
}

impl Summaries {
    /// Adds a summary to each job. The jobs must already be redacted for the caller.
    pub(super) async fn add(&self, view: &View, jobs: &mut [Job], SummaryOptions { stale, live }: SummaryOptions) {
        let state = &view.state;
        let pending = jobs.iter().filter(|job| job.state() == JobState::Pending);
        let request = WaitsRequest { job_ids: pending.map(|job| queued_id(job).to_owned()).collect() };
        let mut waits = self.explainer.waits(view, request, stale).await.waits;

        let now_ms = clock::unix_seconds().saturating_mul(1_000).max(state.stamp().0.cast_signed());
        for job in jobs {
            let worker = job.worker_id.parse().ok().and_then(|id| state.worker(id));
            let context = Context {
                wait: waits.remove(queued_id(job)),
                host: worker.map_or_default(|worker| worker.hostname.clone()),
                now_ms,
                live: if live && !job.redacted { self.measure(state, job).await } else { None },
            };
            job.summary = Some(Box::new(summarize(job, context)));
        }
    }

    /// The current resource usage of a running job, if its agent answers in time.
    async fn measure(&self, state: &State, job: &Job) -> Option<LiveUsage> {
        let attempt = state.attempt(job.id.parse().ok()?, job.attempt)?;
        let request = OpenTerminal { measure: true, ..OpenTerminal::default() };
        let answer = self.ask_agent(state, attempt, (agent::LIVE_USAGE_LEVEL, agent::LIVE_USAGE), request).await?;
        LiveUsage::decode(answer.as_slice()).ok()
    }

    /// The usage history of a running attempt, if its agent answers in time.
    pub(super) async fn live_history(&self, state: &State, attempt: &Attempt) -> Option<UsageHistory> {
        let request = OpenTerminal { measure: true, history: true, ..OpenTerminal::default() };
        let answer = self.ask_agent(state, attempt, (HISTORY_LEVEL, agent::USAGE_HISTORY), request).await?;
        UsageHistory::decode(answer.as_slice()).ok()
    }

    /// Sends a request about a running attempt to its agent, over the same path that `job exec` uses. `None` if the
    /// cluster lacks the feature level, the agent lacks the version, or no answer comes in time.
    async fn ask_agent(
        &self,
        state: &State,
        attempt: &Attempt,
        (level, agent_version): (u32, u32),
        request: OpenTerminal,
    ) -> Option<Vec<u8>> {
        let worker = state.worker(attempt.worker)?;
        let is_running = attempt.is_live() && attempt.started_at.is_some();
        let is_supported = state.feature_level() >= level && agent::version(&worker.labels) >= agent_version;
        let gateway = worker.gateway.filter(|_| is_running && is_supported)?;

        let request = OpenTerminal { attempt: Some(to_proto::attempt_ref(&attempt.id)), ..request };
        let asking = async {
            let mut outputs =
                self.terminals.relay(gateway, worker.id, request, stream::pending().boxed()).await.ok()?;
            let TerminalOutput { kind: Some(Kind::Stdout(bytes)) } = outputs.recv().await?.ok()? else { return None };
            Some(bytes)
        };
        timeout(MEASURE_TIMEOUT, asking).await.ok()?
    }
}

/// The id under which a job waits in the queue. For an unstarted task, `ARRAY[NUMBER]`, that is its array's id.
fn queued_id(job: &Job) -> &str {
    job.id.split_once('[').map_or(&job.id, |(array, _)| array)
}

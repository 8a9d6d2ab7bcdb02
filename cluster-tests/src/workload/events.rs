//! Clients that follow streams of events from the first event on: all events, or some kinds. If a stream breaks, the
//! client resumes it on another node.

use std::time::Duration;

use hodei_proto::v1::{self as wire, ExecutionEvent, ExecutionEventStreamRequest};
use rand::rngs::SmallRng;
use tonic::Status;

use super::jobs;
use crate::{
    context::{NodeEndpoint, Pace, RunContext},
    history::{Event, EventPosition, Note, StreamProgress, Subscribe},
};

const RESUME_DELAY: Duration = Duration::from_millis(200);
/// How long a stream may be silent before the client takes it for dead.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// The filter of the client that follows only some events. It tests both forms: an exact kind and a group of kinds.
pub const SOME: &[&str] = &["job_ended", "worker"];

/// Follows events of these kinds until the run is over; all events if `kinds` is empty. Begins at the node with the
/// index `first`.
pub async fn follow(context: RunContext, first: usize, pace: Pace, kinds: &[&str]) {
    let (proc, mut rng) = context.process();
    let kinds: Vec<String> = kinds.iter().map(|&kind| kind.to_owned()).collect();
    let mut after = None;
    let endpoints = context.endpoints();
    let mut endpoint = endpoints[first % endpoints.len()];

    while !context.is_over() {
        let filter = Subscribe { after, kinds: kinds.clone(), ..Subscribe::default() };
        context.history().note(proc, "", Note::Subscribe(filter));
        let _ = Reader { context: &context, proc, rng: &mut rng, pace, kinds: &kinds }.read(endpoint, &mut after).await;
        RunContext::pause(&mut rng, RESUME_DELAY).await;
        endpoint = context.another_node(endpoint.id, &mut rng);
    }
}

struct Reader<'a> {
    context: &'a RunContext,
    proc: u32,
    rng: &'a mut SmallRng,
    pace: Pace,
    kinds: &'a [String],
}

impl Reader<'_> {
    /// Records one stream until it ends, fails or is idle. Advances `after`, so that the next stream resumes there.
    async fn read(self, endpoint: NodeEndpoint, after: &mut Option<EventPosition>) -> Result<(), Status> {
        let Self { context, proc, rng, pace, kinds } = self;
        let position = after.map(|(index, offset)| wire::EventPosition { index, offset });
        let request =
            ExecutionEventStreamRequest { after: position, follow: true, kinds: kinds.to_vec(), ..Default::default() };
        let mut client = context.client(endpoint, proc).jobs();
        let answer = tokio::time::timeout(IDLE_TIMEOUT, client.execution_event_stream(request)).await;
        let mut stream = answer.map_err(|_| Status::deadline_exceeded("no answer"))??.into_inner();

        while !context.is_over() {
            context.rest(rng, pace).await;
            let Ok(message) = tokio::time::timeout(IDLE_TIMEOUT, stream.message()).await else { return Ok(()) };
            let Some(message) = message? else { return Ok(()) };

            for event in &message.events {
                if let Some(position) = &event.position {
                    let at = (position.index, position.offset);
                    context.history().note(proc, &event.job_id, Note::Event(event_of(event, at)));
                    *after = Some(at);
                }
            }
            if let Some(through) = &message.through {
                let at = (through.index, through.offset);
                context.history().note(proc, "", Note::Through(StreamProgress { at }));
                *after = Some(at);
            }

            // Only unfiltered streams report their progress to the run.
            if let Some(after) = *after
                && kinds.is_empty()
            {
                context.record_stream_position(proc, after);
            }
        }
        Ok(())
    }
}

fn event_of(event: &ExecutionEvent, at: EventPosition) -> Event {
    Event {
        at,
        kind: event.kind.clone(),
        attempt: event.attempt,
        worker: event.worker_id.clone(),
        state: jobs::state(event.state),
    }
}

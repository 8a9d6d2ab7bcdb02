//! `ExecutionEventStream`: the events so far, and then new events as they happen.
//!
//! There is no backlog per reader: each page is read from the current state, starting at the reader's position. If
//! events are compacted before a slow reader reaches them, it gets the same error as a client that resumes too late.
//! A client that stops reading is disconnected.

use std::{collections::VecDeque, time::Duration};

use hodei_api_types::convert::{
    events::{self, KINDS, kind, matches_kind},
    names,
};
use hodei_common::background::Background;
use hodei_proto::v1::{ExecutionEvent, ExecutionEventStreamRequest, ExecutionEventStreamResponse};
use hodei_raft::{Handle, Topic};
use hodei_state::{
    State,
    events::{Event, EventPosition},
    ids::{JobId, WorkerId},
};
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};
use tonic::Status;

use crate::{
    api::{Call, ResponseStream, request::find},
    error,
};

/// How many responses may wait for the client. The channel has one more slot, for an error that ends the stream.
const RESPONSE_BUFFER: usize = 4;
/// Maximum number of events examined for one response.
const MAX_SCANNED_EVENTS: usize = 1_000;
const MAX_PAGE_EVENTS: usize = 250;
/// A client that reads nothing for this long is disconnected.
const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// How often a client learns its position while its filters exclude all new events. It resumes from there, and an old
/// position may have been compacted.
const POSITION_INTERVAL: Duration = Duration::from_secs(10);

/// A validated request.
pub struct Query {
    call: Call,
    after: EventPosition,
    follow: bool,
    /// Whether the client follows from "now", and so knows no position from which it could resume.
    lacks_position: bool,
    job: Option<JobId>,
    worker: Option<WorkerId>,
    kinds: Vec<String>,
    hides_repeats: bool,
}

/// Refuses a position that the log has not reached. The client has made a mistake, or has the position from another
/// cluster. A stream from there would silently leave out all events before that position.
///
/// # Errors
/// The position is ahead of the log.
pub fn check_position(request: &ExecutionEventStreamRequest, newest: u64) -> Result<(), Status> {
    let ahead = request.after.is_some_and(|after| after.index > newest) && !request.now;
    if ahead {
        Err(error::invalid("since", format!("a position of this log, whose newest entry is {newest}")))
    } else {
        Ok(())
    }
}

impl Query {
    /// Checks a request against the state. A job or worker that is named by its full id need not exist any more.
    ///
    /// # Errors
    /// The first field that is wrong, or a selector that names nothing or several things.
    pub fn parse(state: &State, request: ExecutionEventStreamRequest, call: Call) -> Result<Self, Status> {
        for wanted in &request.kinds {
            if !KINDS.iter().any(|kind| matches_kind(kind, wanted)) {
                return Err(error::invalid(
                    "kinds",
                    format!(
                        "job, worker, node, token, secret, user, provider, pool, pipeline, key, or one of {}",
                        KINDS.join(", ")
                    ),
                ));
            }
        }

        // An event may be kept longer than its job and its worker, so a full id is not looked up.
        let job = match &request.job {
            None => None,
            Some(selector) => Some(match selector.text.parse() {
                Ok(id) => id,
                Err(_) => find::job(state, Some(selector), call.caller)?,
            }),
        };
        let worker = match request.worker.as_str() {
            "" => None,
            text => Some(match text.parse() {
                Ok(id) => id,
                Err(_) => find::worker(state, text)?.id,
            }),
        };

        let after = match request.after {
            _ if request.now => state.newest_event(),
            Some(after) => EventPosition { index: after.index, offset: after.offset },
            None => state.newest_dropped_event(),
        };

        // A caller who names a job wants all of its events.
        let hides_repeats = request.hide_repeats && job.is_none();
        let follow = request.follow;
        let lacks_position = follow && request.now;
        Ok(Self { call, after, follow, lacks_position, job, worker, kinds: request.kinds, hides_repeats })
    }

    fn selects(&self, event: &Event) -> bool {
        let kind = kind(event);
        // Only administrators may list tokens, secrets and the keys of others, so only they see these events.
        let for_admins = ["token", "secret", "key"].iter().any(|group| matches_kind(kind, group));
        let may_see = self.call.is_admin() || !for_admins;
        may_see
            && self.job.is_none_or(|job| event.job() == Some(job))
            && self.worker.is_none_or(|worker| event.worker() == Some(worker))
            && (self.kinds.is_empty() || self.kinds.iter().any(|wanted| matches_kind(kind, wanted)))
    }

    /// The next page, and whether more events follow it.
    fn page(&self, state: &State, after: EventPosition) -> Result<(ExecutionEventStreamResponse, bool), Status> {
        let all = state.events_after(after).map_err(|compacted| error::compacted(&compacted))?;

        let mut through = after;
        let mut page = Vec::new();
        let mut has_more = false;
        let mut has_hidden_repeats = false;
        let mut is_routine = state.routine_predicate();
        for (scanned, record) in all.enumerate() {
            if scanned == MAX_SCANNED_EVENTS || page.len() == MAX_PAGE_EVENTS {
                has_more = true;
                break;
            }
            through = record.position;
            if !self.selects(&record.event) {
                continue;
            }

            if self.hides_repeats && is_routine(&record.event) {
                has_hidden_repeats = true;
            } else {
                page.push(names::event(state, events::event(&record)));
            }
        }

        let through = Some(events::position(through));
        Ok((ExecutionEventStreamResponse { events: page, through, has_hidden_repeats }, has_more))
    }
}

/// The newest events that a query selects, newest first. `before` is an exclusive upper bound.
pub fn newest(state: &State, query: &Query, before: Option<EventPosition>, limit: usize) -> Vec<ExecutionEvent> {
    let mut page = VecDeque::new();
    let mut is_routine = state.routine_predicate();
    let all = state.events_after(state.newest_dropped_event()).into_iter().flatten();
    let earlier = all.take_while(|record| before.is_none_or(|before| record.position < before));
    for record in earlier.filter(|record| query.selects(&record.event)) {
        if query.hides_repeats && is_routine(&record.event) {
            continue;
        }
        if page.len() == limit {
            page.pop_back();
        }
        page.push_front(record);
    }
    page.iter().map(|record| names::event(state, events::event(record))).collect()
}

/// Begins a stream. Without `follow` it ends with the newest event of `state`.
///
/// # Errors
/// Some of the requested events have been compacted.
pub fn serve(
    handle: &Handle,
    background: &Background,
    state: State,
    query: Query,
) -> Result<ResponseStream<ExecutionEventStreamResponse>, Status> {
    // Read the first page now, so that compacted events fail the call itself instead of the stream.
    query.page(&state, query.after)?;

    let (answers, receiver) = mpsc::channel(RESPONSE_BUFFER + 1);
    let handle = handle.clone();
    let stop = background.stop_token().clone();
    background.spawn(async move {
        let result = tokio::select! {
            () = stop.cancelled() => Err(error::unavailable("the node is stopping")),
            result = send_events(&handle, state, query, &answers) => result,
        };
        if let Err(status) = result {
            let _ = answers.try_send(Err(status));
        }
    });
    Ok(receiver)
}

type Sender = mpsc::Sender<Result<ExecutionEventStreamResponse, Status>>;

/// Sends events until the reader is gone or the stream is complete. An error tells the reader why the stream ends
/// early.
async fn send_events(handle: &Handle, state: State, query: Query, answers: &Sender) -> Result<(), Status> {
    let mut changes = handle.subscribe(Topic::Events);
    let mut after = query.after;
    // Without `follow`, all pages come from one snapshot, so the stream has a fixed end.
    let mut snapshot = (!query.follow).then_some(state);
    let mut position_due_at = Instant::now() + if query.lacks_position { Duration::ZERO } else { POSITION_INTERVAL };

    loop {
        changes.borrow_and_update();
        let (answer, has_more) = match &snapshot {
            Some(state) => query.page(state, after)?,
            None => {
                let state = handle.view().state;
                if state.is_revoked(query.call.caller) {
                    return Err(error::revoked(query.call.caller));
                }
                query.page(&state, after)?
            }
        };
        let through = answer.through.unwrap_or_default();
        after = EventPosition { index: through.index, offset: through.offset };

        // An empty page advances the client's position. A client that resumes then neither skips events nor scans the
        // same ones again.
        let is_position_due = has_more || Instant::now() >= position_due_at;
        if !answer.events.is_empty() || answer.has_hidden_repeats || is_position_due {
            position_due_at = Instant::now() + POSITION_INTERVAL;
            let is_connected = send(answers, answer).await?;
            if !is_connected {
                return Ok(());
            }
        }

        if has_more {
            continue;
        }
        if snapshot.take().is_some() {
            return Ok(());
        }

        tokio::select! {
            () = answers.closed() => return Ok(()),
            changed = changes.changed() => changed.map_err(|_| error::unavailable("the node is stopping"))?,
        }
    }
}

/// Sends a response, leaving one slot free for a final error. Returns false if the client has disconnected.
async fn send(answers: &Sender, answer: ExecutionEventStreamResponse) -> Result<bool, Status> {
    match timeout(SEND_TIMEOUT, answers.reserve_many(2)).await {
        Ok(Ok(mut permits)) => {
            if let Some(permit) = permits.next() {
                permit.send(Ok(answer));
            }
            Ok(true)
        }
        Ok(Err(_)) => Ok(false),
        Err(_) => Err(error::too_slow("the client read nothing for 30 seconds: resume from the last position")),
    }
}

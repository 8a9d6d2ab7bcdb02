//! Reconstructs the cluster's event log from all the streams that clients read.

use std::collections::{BTreeMap, HashMap};

use crate::history::{Event, EventPosition, Evidence, Note, RecordIndex, Subscribe};

/// How far a stream may lag behind the cluster.
pub const MAX_STREAM_LAG_NS: u64 = 5_000_000_000;

#[derive(Clone, Copy, Debug)]
pub struct ReceivedEvent<'a> {
    pub at: RecordIndex,
    /// The id of the job that the event is about; empty if it is about none.
    pub job: &'a str,
    pub event: &'a Event,
}

/// What one subscription delivered until its stream broke.
#[derive(Debug)]
pub struct Subscription<'a> {
    pub at: RecordIndex,
    pub filter: &'a Subscribe,
    /// The subscription asked for events after this position.
    pub after: EventPosition,
    /// The stream has delivered all matching events up to this position.
    pub through: EventPosition,
    /// The events, in the order of their arrival.
    pub events: Vec<ReceivedEvent<'a>>,
    /// The last progress message of the stream, and the position up to which the stream claims to be complete.
    progress: Option<(RecordIndex, EventPosition)>,
    /// Events that arrived after the stream had reported progress beyond their position. Each pair is the record of the
    /// progress message and that of the event.
    pub late: Vec<(RecordIndex, RecordIndex)>,
}

impl<'a> Subscription<'a> {
    fn new(at: RecordIndex, filter: &'a Subscribe) -> Self {
        let after = filter.after.unwrap_or_default();
        Self { at, filter, after, through: after, events: Vec::new(), progress: None, late: Vec::new() }
    }

    fn add_event(&mut self, received: ReceivedEvent<'a>) {
        self.events.push(received);
        self.through = self.through.max(received.event.at);
        if let Some((claim, complete_through)) = self.progress
            && received.event.at <= complete_through
        {
            self.late.push((claim, received.at));
        }
    }

    fn add_progress(&mut self, at: RecordIndex, position: EventPosition) {
        self.through = self.through.max(position);
        let furthest = self.progress.map_or(position, |(_, earlier)| earlier.max(position));
        self.progress = Some((at, furthest));
    }

    pub fn is_unfiltered(&self) -> bool {
        self.filter.job.is_none() && self.filter.worker.is_none() && self.filter.kinds.is_empty()
    }
}

/// All events that any client received.
#[derive(Debug, Default)]
pub struct EventLog<'a> {
    /// By position. If several streams delivered an event, this is the first delivery.
    pub events: BTreeMap<EventPosition, ReceivedEvent<'a>>,
    pub subscriptions: Vec<Subscription<'a>>,
    /// Events that arrived without a subscription.
    pub orphans: Vec<RecordIndex>,
}

impl<'a> EventLog<'a> {
    pub fn of(evidence: &'a Evidence) -> Self {
        let mut log = Self::default();
        // For each process: the index of its open subscription.
        let mut open: HashMap<u32, usize> = HashMap::new();

        for (at, note) in evidence.notes() {
            let record = evidence.record(at);
            match (note, open.get(&record.proc).copied()) {
                (Note::Subscribe(filter), _) => {
                    open.insert(record.proc, log.subscriptions.len());
                    log.subscriptions.push(Subscription::new(at, filter));
                }
                (Note::Event(event), Some(index)) => {
                    let received = ReceivedEvent { at, job: &record.key, event };
                    log.subscriptions[index].add_event(received);
                    log.events.entry(event.at).or_insert(received);
                }
                (Note::Through(through), Some(index)) => log.subscriptions[index].add_progress(at, through.at),
                (Note::Event(_) | Note::Through(_), None) => log.orphans.push(at),
                _ => {}
            }
        }
        log
    }

    /// The ranges of positions for which unfiltered streams are complete. Ranges that touch are joined.
    pub fn covered(&self) -> Vec<(EventPosition, EventPosition)> {
        let whole = self.subscriptions.iter().filter(|subscription| subscription.is_unfiltered());
        let mut ranges: Vec<_> = whole.map(|subscription| (subscription.after, subscription.through)).collect();
        ranges.sort_unstable();

        let mut joined: Vec<(EventPosition, EventPosition)> = Vec::new();
        for (from, to) in ranges {
            match joined.last_mut() {
                Some((_, end)) if from <= *end => *end = to.max(*end),
                _ => joined.push((from, to)),
            }
        }
        joined
    }
}

//! How events are stored.
//!
//! Submissions must stay cheap, so many events share a row. A row is filled with events, across log entries, until the
//! next one does not fit. Each event stores only the differences of its index and time from those of the event before
//! it. The newest row is open: events are appended to it in place, and it is hashed only when it is full or when its
//! hash is needed. The division into rows depends only on the log, never on when a node was restarted or asked for a
//! hash.
//!
//! At least the newest [`MIN_KEPT_EVENTS`] events are kept; whole rows are dropped, so there can be a few more. The
//! position of the newest dropped event is stored, so that a reader gets an error exactly if it has missed events.

use std::{ops::Bound, sync::Arc};

use imbl::OrdMap;

use super::{
    RowKey,
    table::{DUPLICATE_ROW, Dirty, hash_row, scan_start},
};
use crate::format::codec::{self, CodecError, MAX_ROW_BYTES};
use crate::model::{
    events::{Event, EventPosition, EventRecord, MIN_KEPT_EVENTS},
    ids::Millis,
};

/// A full row. No event is appended to it any more.
#[derive(Debug)]
struct Row {
    hash: u128,
    bytes: Box<[u8]>,
    count: u32,
}

/// The newest row, to which events are appended.
#[derive(Clone, Debug)]
struct OpenRow {
    /// The position of its first event.
    key: EventPosition,
    bytes: Vec<u8>,
    count: u32,
    /// Position and time of its newest event.
    newest: (EventPosition, Millis),
}

/// The table of events.
#[derive(Clone, Debug, Default)]
pub(crate) struct Events {
    /// Full rows, by the position of their first event.
    rows: OrdMap<EventPosition, Arc<Row>>,
    hash_sum: u128,
    /// The newest row. Clones of the state share it until an event is appended.
    open: Option<Arc<OpenRow>>,
    kept: u64,
    /// The log index of the entry that is being applied.
    index: u64,
}

impl Events {
    /// Sets the log entry to which the following events belong.
    pub(crate) fn begin(&mut self, index: u64) {
        self.index = index;
    }

    /// Appends an event and drops the oldest rows if enough events remain. Returns the position of the newest dropped
    /// event, if any was dropped.
    pub(crate) fn append(&mut self, event: &Event, at: Millis, dirty: &mut Dirty) -> Option<EventPosition> {
        let index = self.index;
        let mut open = self.open.take().unwrap_or_else(|| Arc::new(self.reopen(index)));
        self.kept += 1;
        if Arc::make_mut(&mut open).push(index, at, event) {
            dirty.insert(row_key(open.key));
            self.open = Some(open);
            return None;
        }

        // The open row is full, so the event starts a new one.
        let mut next = OpenRow::new(open.next_position(index));
        let fits = next.push(index, at, event);
        debug_assert!(fits, "an event fits a row of its own");
        self.seal(&open);
        dirty.insert(row_key(next.key));
        self.open = Some(Arc::new(next));
        self.drop_oldest(dirty)
    }

    /// Reopens the newest row after the state was loaded, or creates a row if there is none.
    fn reopen(&mut self, index: u64) -> OpenRow {
        let Some((key, row)) = self.rows.get_max().map(|(key, row)| (*key, Arc::clone(row))) else {
            return OpenRow::new(EventPosition { index, offset: 0 });
        };

        self.rows.remove(&key);
        self.hash_sum = self.hash_sum.wrapping_sub(row.hash);

        let EventRecord { position, at, .. } = row.newest(key);
        OpenRow { key, bytes: row.bytes.to_vec(), count: row.count, newest: (position, at) }
    }

    /// Moves the open row to the full rows.
    fn seal(&mut self, open: &OpenRow) {
        let hash = hash_row(row_key(open.key), &open.bytes);
        self.hash_sum = self.hash_sum.wrapping_add(hash);
        let row = Row { hash, bytes: open.bytes.as_slice().into(), count: open.count };
        self.rows.insert(open.key, Arc::new(row));
    }

    fn drop_oldest(&mut self, dirty: &mut Dirty) -> Option<EventPosition> {
        let mut dropped = None;
        while let Some((key, row)) = self.rows.get_min() {
            let key = *key;
            let row = Arc::clone(row);
            if self.kept - u64::from(row.count) < MIN_KEPT_EVENTS {
                break;
            }

            dropped = Some(row.newest(key).position);
            self.hash_sum = self.hash_sum.wrapping_sub(row.hash);
            self.kept -= u64::from(row.count);
            self.rows.remove(&key);
            dirty.insert(row_key(key));
        }
        dropped
    }

    /// Loads a stored row. Returns `None` if the row belongs to another table, and an error if it is corrupt.
    pub(crate) fn load(&mut self, row: RowKey, bytes: &[u8]) -> Option<Result<(), String>> {
        let RowKey::Events(index, offset) = row else { return None };
        Some(self.load_events(EventPosition { index, offset }, bytes))
    }

    fn load_events(&mut self, key: EventPosition, bytes: &[u8]) -> Result<(), String> {
        let count = decode(key, bytes).map_err(|error| error.to_string())?.len();
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        if count == 0 {
            return Err(CodecError::Empty.to_string());
        }
        if self.rows.contains_key(&key) {
            return Err(DUPLICATE_ROW.to_owned());
        }

        let hash = hash_row(row_key(key), bytes);
        self.hash_sum = self.hash_sum.wrapping_add(hash);
        self.kept += u64::from(count);
        self.rows.insert(key, Arc::new(Row { hash, bytes: bytes.into(), count }));
        Ok(())
    }

    /// The encoded rows from `from` on. `from` may be a row of any table.
    pub(crate) fn encoded_from(&self, from: RowKey) -> impl Iterator<Item = (RowKey, Vec<u8>)> + '_ {
        let key = if let RowKey::Events(index, offset) = from { Some(EventPosition { index, offset }) } else { None };
        let first = self.rows.get_min().map(|(key, _)| row_key(*key));
        let sealed = scan_start(key, first, from).map(|start| self.rows.range((start, Bound::Unbounded)));
        let sealed = sealed.into_iter().flatten().map(|(key, row)| (row_key(*key), row.bytes.to_vec()));

        let open = self.open.iter().map(|open| (row_key(open.key), open.bytes.clone()));
        sealed.chain(open.filter(move |(key, _)| *key >= from))
    }

    pub(crate) fn hash(&self) -> u128 {
        let open = self.open.as_ref().map_or(0, |open| hash_row(row_key(open.key), &open.bytes));
        self.hash_sum.wrapping_add(open)
    }

    pub(crate) fn newest(&self) -> Option<EventPosition> {
        if let Some(open) = &self.open {
            return Some(open.newest.0);
        }
        let (key, row) = self.rows.get_max()?;
        Some(row.newest(*key).position)
    }

    pub(crate) fn kept(&self) -> u64 {
        self.kept
    }

    /// Events after a position, oldest first. The cost depends on the number of rows that are read.
    pub(crate) fn after(&self, position: EventPosition) -> impl Iterator<Item = EventRecord> + '_ {
        // The row that holds the position begins at or before it.
        let first = self.rows.range(..=position).next_back().map_or(position, |(key, _)| *key);
        let sealed = self.rows.range(first..).map(|(key, row)| (*key, &row.bytes[..]));
        let rows = sealed.chain(self.open.iter().map(|open| (open.key, &open.bytes[..])));
        let events = rows.flat_map(|(key, bytes)| decode(key, bytes).expect("only rows that decode are kept"));
        events.skip_while(move |event| event.position <= position)
    }
}

impl Row {
    fn newest(&self, key: EventPosition) -> EventRecord {
        let mut events = decode(key, &self.bytes).expect("only rows that decode are kept");
        events.pop().expect("a row holds an event")
    }
}

impl OpenRow {
    fn new(key: EventPosition) -> Self {
        Self { key, bytes: codec::begin(), count: 0, newest: (key, Millis(0)) }
    }

    /// The position for the next event of the log entry `index`. Log indexes never decrease. If one did, its event
    /// would be counted as part of the newest entry.
    fn next_position(&self, index: u64) -> EventPosition {
        let (newest, _) = self.newest;
        if self.count == 0 {
            self.key
        } else if index > newest.index {
            EventPosition { index, offset: 0 }
        } else {
            EventPosition { index: newest.index, offset: newest.offset.saturating_add(1) }
        }
    }

    /// Appends an event. Returns `false` if the row is full.
    fn push(&mut self, index: u64, at: Millis, event: &Event) -> bool {
        let position = self.next_position(index);
        let (newest, newest_at) = self.newest;
        if self.count == 20 && crate::armed!("bug::event-skipped") {
            self.newest = (position, at.max(newest_at));
            self.count += 1;
            return true;
        }

        let old_len = self.bytes.len();
        codec::append(&mut self.bytes, &(position.index - newest.index, at.0.saturating_sub(newest_at.0)));
        codec::append(&mut self.bytes, event);
        if self.bytes.len() > MAX_ROW_BYTES {
            self.bytes.truncate(old_len);
            return false;
        }

        self.newest = (position, at.max(newest_at));
        self.count += 1;
        true
    }
}

fn row_key(key: EventPosition) -> RowKey {
    RowKey::Events(key.index, key.offset)
}

fn decode(key: EventPosition, bytes: &[u8]) -> Result<Vec<EventRecord>, CodecError> {
    let mut rest = codec::body(bytes)?;
    let mut events: Vec<EventRecord> = Vec::new();
    let mut position = key;
    let mut at = Millis(0);

    while !rest.is_empty() {
        let (index_delta, elapsed_ms): (u64, u64) = codec::next(&mut rest)?;
        at = at.plus(elapsed_ms);
        position = match index_delta {
            _ if events.is_empty() => key,
            0 => EventPosition { offset: position.offset.saturating_add(1), ..position },
            _ => EventPosition { index: position.index.saturating_add(index_delta), offset: 0 },
        };
        events.push(EventRecord { position, at, event: codec::next(&mut rest)? });
    }
    Ok(events)
}

#[cfg(test)]
mod tests {
    //! Rows of events: what is kept, and what a reader that comes back gets.

    use super::*;
    use crate::model::{
        events::*,
        ids::{Caller, JobId, UserId},
    };

    /// Ids of a real length.
    const ID: u128 = 0x0199_a1b2_c3d4_7e5f_8a9b_0000_0000_0000;

    fn submitted(job: u128) -> Event {
        Event::JobSubmitted { job: JobId(ID | job), by: Caller::User(UserId(ID)) }
    }

    /// As many events per entry as `per_entry` says, up to `count`; what was dropped, and what the write-behind would
    /// hold.
    fn filled(count: u64, per_entry: u64) -> (Events, EventPosition, Dirty) {
        let mut events = Events::default();
        let mut dirty = Dirty::new();
        let mut dropped = EventPosition::default();
        for at in 0..count {
            events.begin(10 + at / per_entry);
            dropped = events.append(&submitted(at.into()), Millis(at), &mut dirty).unwrap_or(dropped);
        }
        (events, dropped, dirty)
    }

    #[test]
    fn the_newest_events_are_kept_without_a_gap() {
        for per_entry in [1, 7, 500] {
            let count = 3 * MIN_KEPT_EVENTS + 5;
            let (events, dropped, dirty) = filled(count, per_entry);
            let read: Vec<_> = events.after(dropped).collect();
            assert!((MIN_KEPT_EVENTS..MIN_KEPT_EVENTS + 200).contains(&(read.len() as u64)), "{}", read.len());
            assert_eq!(events.kept(), read.len() as u64);
            let jobs = read.iter().map(|one| one.event.job().unwrap().0 ^ ID);
            assert!(jobs.eq(u128::from(count) - read.len() as u128..count.into()), "a gap");
            // What is stored is what is kept.
            let stored: Vec<_> = events.encoded_from(RowKey::Meta).collect();
            let row = |key: &RowKey| events.encoded_from(*key).next().filter(|(found, _)| found == key);
            assert!(dirty.iter().filter_map(row).eq(stored.iter().cloned()));
            let mut again = Events::default();
            for (key, bytes) in stored {
                assert!(bytes.len() <= MAX_ROW_BYTES);
                assert_eq!(again.load(key, &bytes), Some(Ok(())));
            }
            assert_eq!((again.hash(), again.kept()), (events.hash(), events.kept()));
        }
    }

    #[test]
    fn a_reader_that_resumes_gets_each_event_once() {
        let (events, ..) = filled(1_000, 300);
        let all: Vec<_> = events.after(EventPosition::default()).collect();
        assert_eq!(all.len(), 1_000);
        for (at, occurred) in all.iter().enumerate().step_by(37) {
            assert!(events.after(occurred.position).eq(all[at + 1..].iter().cloned()));
        }
        let between = EventPosition { index: 10, offset: u32::MAX };
        assert_eq!(events.after(between).next().unwrap().position, EventPosition { index: 11, offset: 0 });
    }

    #[test]
    fn a_rebuilt_replica_continues_the_last_row() {
        let (mut events, _, mut dirty) = filled(90, 100);
        let mut rebuilt = Events::default();
        for (key, bytes) in events.encoded_from(RowKey::Meta) {
            assert_eq!(rebuilt.load(key, &bytes), Some(Ok(())));
        }
        for one in [&mut events, &mut rebuilt] {
            one.begin(10);
            for job in 0..50 {
                one.append(&submitted(job), Millis(1), &mut dirty);
            }
        }
        assert_eq!(events.hash(), rebuilt.hash());
        assert!(events.encoded_from(RowKey::Meta).eq(rebuilt.encoded_from(RowKey::Meta)));
    }

    #[test]
    fn a_submission_costs_little_room() {
        let (events, ..) = filled(1_000, 50);
        let bytes: usize = events.encoded_from(RowKey::Meta).map(|(key, row)| key.to_bytes().len() + row.len()).sum();
        assert!(bytes <= 60 * 1_000, "{bytes}");
    }
}

//! Rows of events: what is kept, and what a reader that comes back gets.

use super::*;
use crate::{
    events::*,
    ids::{Caller, JobId, UserId},
};

/// Ids of a real length.
const ID: u128 = 0x0199_a1b2_c3d4_7e5f_8a9b_0000_0000_0000;

fn submitted(job: u128) -> Event {
    Event::JobSubmitted { job: JobId(ID | job), by: Caller::User(UserId(ID)) }
}

/// As many events per entry as `per_entry` says, up to `count`; what was dropped, and what the write-behind would hold.
fn filled(count: u64, per_entry: u64) -> (Events, EventPosition, Dirty) {
    let (mut events, mut dirty, mut dropped) = (Events::default(), Dirty::new(), EventPosition::default());
    for at in 0..count {
        events.begin(10 + at / per_entry);
        dropped = events.append(&submitted(at.into()), Millis(at), &mut dirty).unwrap_or(dropped);
    }
    (events, dropped, dirty)
}

#[test]
fn the_newest_events_are_kept_without_a_gap() {
    for per_entry in [1, 7, 500] {
        let count = 3 * KEPT + 5;
        let (events, dropped, dirty) = filled(count, per_entry);
        let read: Vec<_> = events.after(dropped).collect();
        assert!((KEPT..KEPT + 200).contains(&(read.len() as u64)), "{}", read.len());
        assert_eq!(events.kept(), read.len() as u64);
        let jobs = read.iter().map(|one| one.event.job().unwrap().0 ^ ID);
        assert!(jobs.eq(u128::from(count) - read.len() as u128..count.into()), "a gap");
        // What is stored is what is kept.
        let stored: Vec<_> = events.encoded_from(RowKey::Meta).collect();
        let row = |key: &RowKey| events.encoded_from(*key).next().filter(|(found, _)| found == key);
        assert!(dirty.iter().filter_map(row).eq(stored.iter().cloned()));
        let mut again = Events::default();
        for (key, bytes) in stored {
            assert!(bytes.len() <= MAX_ROW);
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

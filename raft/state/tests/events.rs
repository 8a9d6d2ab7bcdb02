//! Which events are kept, and what a reader learns that resumes too late.

use crate::random;

use hodei_state::{
    State,
    command::{Command, Envelope},
    events::{EventPosition, EventsCompacted, MIN_KEPT_EVENTS},
    ids::{Caller, Millis, SessionId, WorkerId},
    invariants,
    registry::SessionRef,
};

#[test]
fn only_readers_that_missed_events_are_told() {
    let mut state = State::new();
    let mut index = 0;
    for envelope in random::setup() {
        index += 1;
        state.apply(index, 0, Millis(index), &envelope);
    }
    let worker = SessionRef { worker: WorkerId(1), session: SessionId(1) };
    for stream in 2..MIN_KEPT_EVENTS + 5_000 {
        index += 1;
        let command = Command::AttachWorker { worker, stream, gateway: 1 };
        state.apply(index, 0, Millis(index), &Envelope { caller: Caller::Node(1), command });
    }
    let newest_dropped = state.newest_dropped_event();
    assert!(newest_dropped > EventPosition::default());
    for too_early in [EventPosition::default(), EventPosition { index: newest_dropped.index - 1, ..newest_dropped }] {
        assert_eq!(state.events_after(too_early).map(drop), Err(EventsCompacted { newest_dropped }));
    }
    let kept = state.events_after(newest_dropped).unwrap();
    let entries: Vec<_> = kept.map(|event| event.position.index).collect();
    assert!(entries.len() as u64 >= MIN_KEPT_EVENTS && entries.iter().copied().eq(newest_dropped.index + 1..=index));
    assert_eq!(state.newest_event(), EventPosition { index, offset: 0 });
    assert_eq!(state.events_after(state.newest_event()).unwrap().count(), 0);

    let rebuilt = State::from_rows(state.rows()).unwrap();
    assert_eq!((rebuilt.hash(), rebuilt.newest_dropped_event()), (state.hash(), newest_dropped));
    assert_eq!(invariants::check(&rebuilt), []);
}

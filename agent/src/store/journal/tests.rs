use std::{thread, time::Duration};

use super::*;
use crate::{log::capture::WhenFull, store::intent::AttemptOptions};

const TERMS: AttemptOptions = AttemptOptions {
    lost_after: Duration::from_secs(60),
    when_full: WhenFull::Block,
    has_terminal: false,
    has_secrets: false,
    batch: None,
};

fn key(attempt: u32) -> AttemptKey {
    AttemptKey { job: Uuid::from_u128(7), attempt, fence: 9 }
}

fn intend(journal: &Journal, attempt: u32) {
    journal.sync(journal.write_intent(&Intent::new(key(attempt), "s", TERMS, None, &[])).unwrap()).unwrap();
}

fn conclude(journal: &Journal, attempt: u32) {
    let result = JobResult { attempt: Some(key(attempt).to_wire()), ..JobResult::default() };
    journal.sync(journal.write_result(key(attempt), &result, None).unwrap()).unwrap();
}

/// Which attempts there are, and whether they have an intent and a result.
fn found(journal: &Journal) -> Vec<(u32, bool, bool)> {
    let all = journal.attempts().into_iter();
    all.map(|(key, intent, result)| (key.attempt, intent.is_some(), result.is_some())).collect()
}

#[test]
fn the_next_process_finds_all_attempts_that_are_not_forgotten() {
    let dir = tempfile::tempdir().unwrap();
    let journal = Journal::open(dir.path()).unwrap();
    for attempt in 1..=4_000 {
        intend(&journal, attempt);
        if attempt % 1_000 != 0 {
            conclude(&journal, attempt);
            journal.forget(key(attempt));
        }
    }
    conclude(&journal, 2_000);
    drop(journal);
    for _ in 0..2 {
        let next = Journal::open(dir.path()).unwrap();
        assert_eq!(
            found(&next),
            [(1_000, true, false), (2_000, true, true), (3_000, true, false), (4_000, true, false)]
        );
        conclude(&next, 2_000);
    }
    assert_eq!(fs::metadata(dir.path().join(NAME)).unwrap().len(), MIN_FILE_LEN as u64);
}

#[test]
fn output_is_kept_with_its_result_and_changes_nothing_of_it() {
    let dir = tempfile::tempdir().unwrap();
    let journal = Journal::open(dir.path()).unwrap();
    let result = JobResult { attempt: Some(key(1).to_wire()), ..JobResult::default() };
    let line = LogBatch { first_sequence: 1, lens: vec![2], kinds: vec![1], data: "a\n".into(), ..LogBatch::default() };
    journal.sync(journal.write_result(key(1), &result, Some(line.clone())).unwrap()).unwrap();
    conclude(&journal, 2);
    drop(journal);
    let next = Journal::open(dir.path()).unwrap();
    assert_eq!((next.short_log(key(1)), next.short_log(key(2))), (Some(line), None));
    assert_eq!(next.attempts()[0].2, Some(result));
}

#[test]
fn an_attempt_that_only_waited_is_known_unless_its_intent_may_be_lost() {
    let dir = tempfile::tempdir().unwrap();
    let journal = Journal::open(dir.path()).unwrap();
    intend(&journal, 1);
    (2..=5).for_each(|attempt| journal.write_waiting(key(attempt)));
    intend(&journal, 3);
    conclude(&journal, 4);
    journal.forget(key(5));
    drop(journal);
    let next = Journal::open(dir.path()).unwrap();
    assert_eq!(next.waiting_attempts(), [key(2)]);
    // The next file has the attempt, too.
    intend(&next, 6);
    drop(next);
    let path = dir.path().join(NAME);
    let mut content = fs::read(&path).unwrap();
    assert_eq!(Journal::open(dir.path()).unwrap().waiting_attempts(), [key(2)]);
    let end = content.iter().rposition(|byte| *byte != 0).unwrap();
    content[end] ^= 1;
    fs::write(&path, content).unwrap();
    assert!(Journal::open(dir.path()).unwrap().waiting_attempts().is_empty());
}

#[test]
fn the_previous_session_is_known_unless_the_journal_is_damaged_or_a_copy() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join(NAME);
    let previous = || Journal::open(dir.path()).unwrap().previous_session();
    let journal = Journal::open(dir.path()).unwrap();
    assert_eq!(journal.previous_session(), None);
    intend(&journal, 1);
    assert_eq!(previous(), None, "the cluster does not know it");
    journal.mark_registered().unwrap();
    let first = journal.session();
    drop(journal);
    let journal = Journal::open(dir.path()).unwrap();
    assert_eq!(journal.previous_session(), Some(first));
    // A process that never registered keeps the name of the session before it.
    intend(&journal, 2);
    drop(journal);
    assert_eq!(previous(), Some(first));

    let whole = fs::read(&path).unwrap();
    let intent = parse_record(&whole, 0).unwrap().1;
    for offset in [9, 20, 30, intent + 9] {
        let mut damaged = whole.clone();
        damaged[offset] ^= 1;
        fs::write(&path, damaged).unwrap();
        assert_eq!(previous(), None, "{offset}");
    }
    fs::write(&path, &whole[..intent]).unwrap();
    assert_eq!(previous(), None, "it lacks its end");
    fs::write(&path, &whole).unwrap();
    assert_eq!(previous(), Some(first));
    let copy = dir.path().join("copy");
    fs::copy(&path, &copy).unwrap();
    fs::rename(&copy, &path).unwrap();
    assert_eq!(previous(), None, "it was restored");
}

#[test]
fn records_that_arrive_together_are_all_there() {
    let dir = tempfile::tempdir().unwrap();
    let journal = Journal::open(dir.path()).unwrap();
    thread::scope(|scope| {
        for of in 0..8 {
            let journal = &journal;
            scope.spawn(move || (1..=50).for_each(|attempt| intend(journal, of * 50 + attempt)));
        }
    });
    drop(journal);
    assert_eq!(Journal::open(dir.path()).unwrap().attempts().len(), 400);
}

#[test]
fn a_damaged_record_is_lost_with_all_records_after_it() {
    let dir = tempfile::tempdir().unwrap();
    let journal = Journal::open(dir.path()).unwrap();
    (1..=3).for_each(|attempt| intend(&journal, attempt));
    let path = dir.path().join(NAME);
    let whole = fs::read(&path).unwrap();
    let second = parse_record(&whole, 0).unwrap().1;
    for offset in [second, second + 5, second + 50] {
        let mut damaged = whole.clone();
        damaged[offset] ^= 1;
        assert_eq!(replay(&damaged).1, Some(second));
        fs::write(&path, damaged).unwrap();
        assert_eq!(found(&Journal::open(dir.path()).unwrap()), [(1, true, false)]);
    }
    assert_eq!(replay(&whole).1, None);
    assert_eq!(replay(&whole[..second]).1, None);
}

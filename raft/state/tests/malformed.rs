//! A field that cannot be decoded is an error: its row is not loaded, and its command is rejected.

use hodei_state::{
    RowKey, State,
    command::{self, Command, Envelope},
    extensions::{Extensions, Field, Fields, RowExtensions},
    ids::Millis,
    outcome::{Outcome, Refusal},
    pipeline::{JobOptions, Pipeline},
    schedule::{Schedule, ScheduledWork},
};
use serde::{Serialize, de::DeserializeOwned};

use crate::samples::{level_3, level_4};

/// Sets a field to bytes that are no value of any field.
fn damage<F: Fields, const IS_CHECKED: bool>(extensions: &mut Extensions<F, IS_CHECKED>, number: u16) {
    *extensions = std::mem::take(extensions).with(Field::new(number, "damaged"), &[0xff_u8; 32]);
}

pub(crate) fn replay(history: &[(u64, Envelope)]) -> State {
    let mut state = State::new();
    for (index, (at, envelope)) in (1..).zip(history) {
        state.apply(index, 0, Millis(*at), envelope);
    }
    state
}

/// Damages each field of the first row of a kind in turn.
fn check_row<T: Serialize + DeserializeOwned + Fields>(
    is_kind: fn(&RowKey) -> bool,
    extensions: fn(&mut T) -> &mut RowExtensions<T>,
) {
    let config = bincode::config::standard();
    for number in (1..).take(T::ALL.len()) {
        let mut rows: Vec<_> = replay(&level_4::history()).rows().collect();
        let (key, bytes) = rows.iter_mut().find(|(key, _)| is_kind(key)).unwrap();
        let (key, encoded) = (*key, bytes.split_off(1));
        let (mut row, _) = bincode::serde::decode_from_slice::<T, _>(&encoded, config).unwrap();
        damage(extensions(&mut row), number);
        bytes.extend(bincode::serde::encode_to_vec(&row, config).unwrap());
        let error = State::from_rows(rows).map(drop).unwrap_err().to_string();
        assert!(error.starts_with(&format!("row {key:?}: malformed record")) && error.contains("field "), "{error}");
    }
}

#[test]
fn a_row_with_a_malformed_field_is_not_loaded() {
    check_row(|key| matches!(key, RowKey::JobOptions(_)), |terms: &mut JobOptions| &mut terms.extensions);
    check_row(|key| matches!(key, RowKey::Pipeline(_)), |pipeline: &mut Pipeline| &mut pipeline.extensions);
    check_row(|key| matches!(key, RowKey::Schedule(_)), |schedule: &mut Schedule| &mut schedule.extensions);
    check_row(|key| matches!(key, RowKey::ScheduledWork(_)), |work: &mut ScheduledWork| &mut work.extensions);
}

/// Applies a history up to the first command that `change` accepts, and then that command as changed. Returns the field
/// for which it is rejected.
fn rejected_field(mut history: Vec<(u64, Envelope)>, change: impl Fn(&mut Command) -> Option<()>) -> Option<String> {
    let at = history.iter_mut().position(|(_, envelope)| change(&mut envelope.command).is_some()).unwrap();
    let mut state = replay(&history[..at]);
    let (before, stamp) = (state.hash(), state.stamp());
    let batch = command::decode_batch(&command::encode_batch(&[history[at].1.clone()])).unwrap();
    match state.apply(at as u64 + 1, 0, stamp, &batch[0]) {
        Outcome::Refused(Refusal::Invalid { field, .. }) => {
            assert_eq!(state.hash(), before, "{field}");
            Some(field)
        }
        Outcome::Refused(other) => panic!("{other}"),
        _ => None,
    }
}

fn field_of(kind: &str, number: u16) -> impl Fn(&mut Command) -> Option<()> {
    move |command| {
        match (kind, command) {
            ("CreatePipeline", Command::CreatePipeline(create)) => damage(&mut create.extensions, number),
            ("SubmitWithOptions", Command::SubmitWithOptions(submission)) => damage(&mut submission.extensions, number),
            ("JobFinished", Command::JobFinished(finished)) => damage(&mut finished.extensions, number),
            ("PutSchedule", Command::PutSchedule(put)) => damage(&mut put.extensions, number),
            ("PauseSchedule", Command::PauseSchedule(pause)) => damage(&mut pause.extensions, number),
            ("CancelTasks", Command::CancelTasks { extensions, .. }) => damage(extensions, number),
            ("CancelPipeline", Command::CancelPipeline { extensions, .. }) => damage(extensions, number),
            _ => return None,
        }
        Some(())
    }
}

#[test]
fn a_command_with_a_malformed_field_is_rejected_and_changes_nothing() {
    for (kind, number, field) in [
        ("CreatePipeline", 1, "retry_of"),
        ("CreatePipeline", 3, "limits"),
        ("CreatePipeline", 4, "limits"),
        ("SubmitWithOptions", 1, "array"),
        ("SubmitWithOptions", 7, "files"),
        ("JobFinished", 1, "usage"),
        ("PutSchedule", 3, "bundles"),
        ("PutSchedule", 1, "now"),
        ("PutSchedule", 2, "expect_success_within"),
        ("PauseSchedule", 1, "now"),
        ("CancelTasks", 1, "reason"),
    ] {
        assert_eq!(rejected_field(level_4::history(), field_of(kind, number)).as_deref(), Some(field), "{kind}");
    }
}

#[test]
fn a_value_that_is_too_large_to_decode_is_rejected() {
    let enlarge = |command: &mut Command| {
        let Command::CancelTasks { extensions, .. } = command else { return None };
        *extensions = Extensions::default().with(Command::ONE_TASK, &(1, "x".repeat(100_000)));
        Some(())
    };
    assert_eq!(rejected_field(level_4::history(), enlarge).as_deref(), Some("reason"));
}

#[test]
fn level_3_applies_malformed_fields_as_its_release_does() {
    let rejected = |kind| rejected_field(level_3::history(), field_of(kind, 1));
    assert_eq!((rejected("CreatePipeline"), rejected("CancelPipeline")), (None, None));
    assert_eq!(rejected("SubmitWithOptions").as_deref(), Some("array"));
}

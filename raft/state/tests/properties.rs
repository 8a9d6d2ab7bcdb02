//! Properties that hold for every history. The tests use random commands, both sensible and absurd, and random bytes.

use std::collections::{BTreeMap, BTreeSet};

use hodei_scheduler::{Liveness, plan};
use hodei_state::{
    FEATURE_LEVEL, Now, RowKey, State, codec,
    command::{self, Command, Envelope},
    ids::{Caller, JobId, KeyId, Millis, Mono, PipelineId, SecretId, TokenId, UserId, WorkerId},
    invariants,
    job::{Attempt, RetryDecision},
    outcome::Outcome,
    registry::SessionRef,
    start_time::DEFERRED,
};
use proptest::prelude::*;

use crate::random::{self, Dice};

fn dice() -> impl Strategy<Value = Dice> {
    any::<(u8, u8, u8, u8, u64)>().prop_map(|(kind, a, b, c, x)| Dice { kind, a, b, c, x })
}

/// Applies a random history to a cluster. Returns each envelope with its position and its stamp.
fn run(state: &mut State, history: &[Dice], each: impl FnMut(&mut State)) -> Vec<(u64, u32, Millis, Envelope)> {
    run_at(1, state, history, each)
}

/// Like [`run`], on a cluster of this feature level.
fn run_at(
    level: u32,
    state: &mut State,
    history: &[Dice],
    mut each: impl FnMut(&mut State),
) -> Vec<(u64, u32, Millis, Envelope)> {
    let mut applied = Vec::new();
    let mut at = 1_000_000;
    for (index, mut envelope) in (1..).zip(random::setup()) {
        if let Command::Init(init) = &mut envelope.command {
            init.feature_level = level;
        }
        state.apply(index, 0, Millis(at), &envelope);
        applied.push((index, 0, Millis(at), envelope));
    }
    for (index, dice) in (100..).zip(history) {
        at += u64::from(dice.c) * 40;
        // Sometimes enough time passes for removed jobs to be forgotten.
        at += if dice.x.is_multiple_of(151) { 7 * 24 * 3_600_000 } else { 0 };
        // Some log entries have two commands.
        let (index, offset) = if index % 3 == 0 { (index - 1, 1) } else { (index, 0) };
        let envelope = dice.envelope(state);
        state.apply(index, offset, Millis(at), &envelope);
        applied.push((index, offset, Millis(at), envelope));
        each(state);
    }
    applied
}

fn compare_with_rows(state: &State) {
    let attempts = state.rows().filter_map(|(key, _)| match key {
        RowKey::Attempt(job, number) => state.attempt(job, number),
        _ => None,
    });
    let (live, ended): (Vec<&Attempt>, Vec<&Attempt>) = attempts.partition(|attempt| attempt.is_live());
    let has_output = |attempt: &&Attempt| match attempt.end.as_ref().unwrap().log {
        Some(log) => log.last_sequence > 0,
        None => state.log_parts(attempt.id.job, attempt.id.attempt).next().is_some(),
    };
    assert!(state.ended_logs().map(|(attempt, _)| attempt).eq(ended.into_iter().filter(has_output)));
    assert!(state.user_identities().eq(state.identities().filter(|identity| identity.caller.is_user())));
    for worker in state.workers() {
        let own = live.iter().filter(|attempt| attempt.worker == worker.id).map(|attempt| attempt.id.job);
        let own: BTreeSet<_> = own.map(|job| state.task(job).map_or(job, |(array, _)| array)).collect();
        let starts = state.jobs_newest_first(None).map(|job| Some((job.submitted_index, job.submitted_offset)));
        for before in starts.take(3).chain([None]) {
            let listed = state.jobs_newest_first(before).filter(|job| own.contains(&job.id));
            assert!(state.jobs_placed_on(worker.id, before).eq(listed));
        }
    }
}

fn caller() -> impl Strategy<Value = Caller> {
    prop_oneof![
        any::<u64>().prop_map(Caller::Node),
        any::<u128>().prop_map(|id| Caller::Agent(WorkerId(id))),
        any::<u128>().prop_map(|id| Caller::User(UserId(id))),
        any::<u128>().prop_map(|id| Caller::Admin(UserId(id))),
    ]
}

fn row_key() -> impl Strategy<Value = RowKey> {
    prop_oneof![
        Just(RowKey::Meta),
        Just(RowKey::Cluster),
        any::<u64>().prop_map(RowKey::Member),
        caller().prop_map(RowKey::Identity),
        any::<u128>().prop_map(|id| RowKey::Token(TokenId(id))),
        any::<(u128, [u8; 16])>().prop_map(|(id, nonce)| RowKey::TokenUse(TokenId(id), nonce)),
        any::<u128>().prop_map(|id| RowKey::Job(JobId(id))),
        any::<u128>().prop_map(|id| RowKey::Spec(JobId(id))),
        any::<(u128, u32)>().prop_map(|(id, n)| RowKey::Attempt(JobId(id), n)),
        any::<(u128, u32, u32)>().prop_map(|(id, n, at)| RowKey::LogPart(JobId(id), n, at)),
        any::<u128>().prop_map(|id| RowKey::Worker(WorkerId(id))),
        any::<u128>().prop_map(|id| RowKey::Tombstone(JobId(id))),
        any::<u128>().prop_map(|id| RowKey::Secret(SecretId(id))),
        any::<(u128, u32)>().prop_map(|(id, n)| RowKey::SecretPart(SecretId(id), n)),
        any::<(u64, u32)>().prop_map(|(index, offset)| RowKey::SecretUse(index, offset)),
        any::<(u64, u32)>().prop_map(|(index, offset)| RowKey::Events(index, offset)),
        any::<u128>().prop_map(|id| RowKey::JobOptions(JobId(id))),
        any::<u128>().prop_map(|id| RowKey::Pipeline(PipelineId(id))),
        any::<u128>().prop_map(|id| RowKey::ApiKey(KeyId(id))),
        any::<[u8; 32]>().prop_map(RowKey::Bundle),
        any::<(u128, u32)>().prop_map(|(id, n)| RowKey::OutputBundle(JobId(id), n)),
        Just(RowKey::ArchiveMark),
        any::<u128>().prop_map(|id| RowKey::SecretLink(SecretId(id))),
        any::<(u128, u32)>().prop_map(|(id, n)| RowKey::WorkerGpu(WorkerId(id), n)),
        any::<u32>().prop_map(RowKey::SavedShares),
        any::<([u8; 32], u32)>().prop_map(|(bundle, n)| RowKey::PartList(bundle, n)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig { cases: crate::sample::of(48) as u32, failure_persistence: None, ..ProptestConfig::default() })]

    /// Every state that commands can produce keeps the invariants, and is the same after it was rebuilt from its rows.
    #[test]
    fn histories_keep_the_invariants(history in prop::collection::vec(dice(), 1..160)) {
        let mut state = State::new();
        run(&mut state, &history, |state| {
            let violations = invariants::check(state);
            assert!(violations.is_empty(), "{violations:?}");
        });
        let rebuilt = State::from_rows(state.rows()).unwrap();
        prop_assert_eq!(rebuilt.hash(), state.hash());
        prop_assert!(rebuilt.rows().eq(state.rows()));
        prop_assert_eq!(rebuilt.counts(), state.counts());
    }

    /// A full cluster refuses each command that would add a job or a pipeline, and no other that would have an effect.
    #[test]
    fn new_work_is_known_before_it_is_applied(history in prop::collection::vec(dice(), 1..160)) {
        let mut state = State::new();
        for (index, offset, stamp, envelope) in run_at(FEATURE_LEVEL, &mut State::new(), &history, |_| ()) {
            let before = state.clone();
            let is_part = matches!(&envelope.command, Command::SubmitWithOptions(it) if before.pipeline_progress(it.pipeline).is_some());
            let has_added = match state.apply(index, offset, stamp, &envelope) {
                Outcome::Refused(_) => continue,
                // It joins an earlier retry of the same pipeline.
                Outcome::PipelineCreated { pipeline, existing: true } if before.pipeline_progress(Some(pipeline)).is_some() => continue,
                Outcome::Submitted { job, .. } => before.job(job).is_none() && !is_part,
                Outcome::PipelineCreated { existing, .. } => !existing,
                _ => false,
            };
            let mut aged = before;
            // A command from an unknown caller only advances the time.
            aged.apply(index, offset, stamp, &Envelope { caller: Caller::Node(u64::MAX), ..envelope.clone() });
            prop_assert_eq!(aged.adds_work(&envelope), has_added, "{:?}", envelope);
        }
    }

    /// What is read from an index is what a look at all rows finds.
    #[test]
    fn indexes_answer_like_the_rows(history in prop::collection::vec(dice(), 1..160)) {
        run(&mut State::new(), &history, |state| compare_with_rows(state));
    }

    /// A replica that restarts and one that does not return the same outcomes and have the same hash.
    #[test]
    fn replicas_agree(history in prop::collection::vec(dice(), 1..120), restart_every in 1usize..20) {
        let mut state = State::new();
        let applied = run(&mut state, &history, |_| ());
        let (mut first, mut second) = (State::new(), State::new());
        for (at, (index, offset, stamp, envelope)) in applied.iter().enumerate() {
            let bytes = command::encode_batch(std::slice::from_ref(envelope));
            let decoded = command::decode_batch(&bytes).unwrap();
            let outcome = first.apply(*index, *offset, *stamp, envelope);
            prop_assert_eq!(outcome, second.apply(*index, *offset, *stamp, &decoded[0]));
            if at % restart_every == 0 {
                second = State::from_rows(second.rows()).unwrap();
            }
            prop_assert_eq!(first.hash(), second.hash());
        }
        prop_assert_eq!(first.hash(), state.hash());
    }

    /// An attempt that never had a process neither ends its job nor uses a retry.
    #[test]
    fn declined_attempts_cost_nothing(history in prop::collection::vec(dice(), 1..160)) {
        let mut state = State::new();
        run_at(FEATURE_LEVEL, &mut state, &history, |_| ());
        for job in state.jobs_newest_first(None) {
            let (declined, others): (Vec<_>, Vec<_>) = state.attempts(job.id).partition(|one| one.was_declined());
            for end in declined.iter().filter_map(|attempt| attempt.end.as_ref()) {
                prop_assert!(end.next == RetryDecision::Requeue || job.cancel.is_some(), "{:?}", end);
            }
            let retries = job.retries.infrastructure + job.retries.failure + job.retries.timeout + job.retries.preemption;
            prop_assert!(retries as usize <= others.len(), "{:?}", job);
        }
    }

    /// A plan assigns a job once, and makes room for no job that it assigns.
    #[test]
    fn plans_name_a_job_once(history in prop::collection::vec(dice(), 1..160)) {
        let mut state = State::new();
        run_at(FEATURE_LEVEL, &mut state, &history, |_| ());
        let now = Now { mono: Mono(1), stamp: state.stamp() };
        let mut liveness = Liveness::elected(1, &state, now.mono);
        for worker in state.workers() {
            let on = SessionRef { worker: worker.id, session: worker.session };
            liveness.confirm(&state, on, 1, &[], now.mono, now.mono);
        }
        let planned = plan(&state, &liveness, now);
        let (assigned, others): (Vec<_>, Vec<_>) = planned.commands.iter().partition(|command| {
            matches!(command, Command::Assign { .. } | Command::AssignAhead { .. })
        });
        // An array is named once for each task.
        let (tasks, others): (Vec<_>, Vec<_>) =
            others.into_iter().partition(|command| matches!(command, Command::StartTask { .. }));
        let arrays: BTreeSet<_> = tasks.iter().filter_map(|command| match command {
            Command::StartTask { array, .. } => Some(*array),
            _ => None,
        }).collect();
        let jobs: BTreeSet<_> = planned.jobs().collect();
        let awaited = others.iter().filter_map(|command| match command {
            Command::Preempt { for_job, .. } => Some(*for_job),
            _ => None,
        });
        let awaited: BTreeSet<_> = awaited.collect();
        // A plan may start a task of an array, and make room for the next one.
        prop_assert_eq!(jobs.len(), assigned.len() + arrays.union(&awaited).count(), "{:?}", planned);
    }

    /// If only the reported changes are stored, the storage has exactly the rows of the state.
    #[test]
    fn changes_are_complete(history in prop::collection::vec(dice(), 1..160), take_every in 1usize..10) {
        let mut stored = BTreeMap::new();
        let mut store = |state: &mut State| {
            for key in state.take_changes().keys {
                match state.row(key) {
                    Some(bytes) => drop(stored.insert(key, bytes)),
                    None => drop(stored.remove(&key)),
                }
            }
        };
        let mut state = State::new();
        let mut count = 0;
        run(&mut state, &history, |state| {
            count += 1;
            if count % take_every == 0 {
                store(state);
            }
        });
        store(&mut state);
        prop_assert!(stored.iter().map(|(key, row)| (*key, row.clone())).eq(state.rows()));
        for from in stored.keys() {
            prop_assert!(stored.range(from..).map(|(key, row)| (*key, row.clone())).eq(state.rows_from(*from)));
        }
    }

    /// Encoded keys sort like the keys, and can be decoded.
    #[test]
    fn row_keys_keep_their_order(a in row_key(), b in row_key()) {
        prop_assert_eq!(a.cmp(&b), a.to_bytes().cmp(&b.to_bytes()));
        prop_assert_eq!(RowKey::from_bytes(&a.to_bytes()), Some(a));
    }

    /// Random bytes are decoded or refused, and never cause a panic.
    #[test]
    fn bytes_never_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        if let Some(key) = RowKey::from_bytes(&bytes) {
            prop_assert_eq!(key.to_bytes(), bytes.clone());
        }
        let _ = command::decode_batch(&bytes);
        let _ = codec::decode_execution(&bytes);
        let _ = State::from_rows([(RowKey::Job(JobId(1)), bytes.clone()), (RowKey::Cluster, bytes)]);
    }

    /// A damaged record of a real batch never panics; a truncated or longer one is refused.
    #[test]
    fn damaged_batches_never_panic(history in prop::collection::vec(dice(), 1..20), at in any::<prop::sample::Index>(), bit in 0u8..8) {
        let mut state = State::new();
        let batch: Vec<_> = run(&mut state, &history, |_| ()).into_iter().map(|(.., envelope)| envelope).collect();
        let bytes = command::encode_batch(&batch);
        prop_assert_eq!(command::decode_batch(&bytes).unwrap(), batch);
        let mut longer = bytes.clone();
        longer.push(0);
        prop_assert!(command::decode_batch(&longer).is_err());
        prop_assert!(command::decode_batch(&bytes[..at.index(bytes.len())]).is_err());
        let mut damaged = bytes;
        let at = at.index(damaged.len());
        damaged[at] ^= 1 << bit;
        if let Ok(batch) = command::decode_batch(&damaged) {
            for (offset, envelope) in (0..).zip(&batch) {
                state.apply(u64::MAX, offset, Millis(u64::MAX), envelope);
            }
            let violations = invariants::check(&state);
            prop_assert!(violations.is_empty(), "{:?}", violations);
        }
    }
}

#[test]
fn no_stamp_starts_a_job_that_waits_for_the_wall_clock() {
    let mut state = State::new();
    state.apply(1, 0, DEFERRED, &random::setup()[0]);
    assert!(state.stamp() < DEFERRED);
}

/// The random commands cover the core: a long history has every kind of outcome, and nearly every refusal.
#[test]
fn histories_reach_every_outcome() {
    let mut seen: BTreeMap<String, u32> = BTreeMap::new();
    let mut x = 1u64;
    for _ in 0..100 {
        let mut state = State::new();
        let history: Vec<_> = std::iter::repeat_with(|| {
            x = x.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            let [kind, a, b, c, ..] = x.to_be_bytes();
            Dice { kind, a, b, c, x: x >> 13 }
        })
        .take(200)
        .collect();
        let applied = run(&mut state, &history, |_| ());
        let mut state = State::new();
        for (index, offset, at, envelope) in applied {
            let outcome = format!("{:?}", state.apply(index, offset, at, &envelope));
            let name = outcome.strip_prefix("Refused(").unwrap_or(&outcome);
            let name = name.split([' ', '(', ')']).next().unwrap_or_default();
            *seen.entry(name.to_string()).or_default() += 1;
        }
    }
    for expected in [
        "Done Unchanged Submitted CancelAccepted Assigned TokenCreated Enrolled SessionOpened Removed",
        "CallerRevoked NotAllowed Invalid UnknownJob UnknownNode UnknownUser LastAdministrator PayloadMismatch JobRemoved AlreadyTerminal OutOfDate",
        "NoCapacity WorkerBusy WorkerRemoved WorkerShuttingDown StaleFence StaleSession StaleStream TokenUnknown TokenExpired TokenRevoked TokenRole FeatureLevel",
        "PipelineCreated PipelineMismatch PipelineCancelled NotPending KeyCreated",
    ] {
        for name in expected.split(' ') {
            assert!(seen.contains_key(name), "{name} never happens: {seen:?}");
        }
    }
}

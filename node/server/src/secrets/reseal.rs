//! The leader's loop that re-encrypts every value that is not sealed with the newest key.
//!
//! The loop derives its work from the state alone. So it also resumes after a leader change or a restore, and covers
//! a secret that was stored with the old key during a rotation.

use std::{collections::BTreeSet, time::Duration};

use hodei_raft::{Handle, Topic};
use hodei_state::{
    State,
    command::{Command, Reseal},
    extensions::Extensions,
    outcome::Outcome,
    secrets_key::SealedItem,
};
use tokio::time::sleep;

use super::KeyRing;

/// How many values are re-encrypted in one proposal. That is at most 1 MiB even with the largest secrets, so the
/// proposal does not delay the commands of jobs.
const BATCH_SIZE: usize = 16;
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs for as long as the leadership of `term` lasts.
pub async fn run(handle: &Handle, key_ring: &KeyRing, term: u64) {
    let mut secrets = handle.subscribe(Topic::Secrets);
    let mut cas = handle.subscribe(Topic::Members);
    let mut unreadable = BTreeSet::new();

    loop {
        let commands = next_batch(key_ring, &handle.view().state, &mut unreadable);
        if commands.is_empty() {
            let changed = tokio::select! {
                changed = secrets.changed() => changed,
                changed = cas.changed() => changed,
            };
            if changed.is_err() {
                return;
            }
            continue;
        }

        hodei_state::failpoint!("reseal::before-propose");
        let outcomes = handle.propose_in_term(term, commands, handle.deadline(PROPOSE_TIMEOUT)).await;
        let has_progressed = outcomes.as_ref().is_ok_and(|outcomes| outcomes.contains(&Outcome::Done));
        if !has_progressed {
            tracing::debug!(?outcomes, "resealing made no progress");
            sleep(RETRY_DELAY).await;
        }
    }
}

/// The next batch of commands. An item that cannot be opened is logged once and then skipped, so it blocks no others.
pub(super) fn next_batch(key_ring: &KeyRing, state: &State, unreadable: &mut BTreeSet<SealedItem>) -> Vec<Command> {
    let mut commands = Vec::new();
    for item in state.stale_seals() {
        if commands.len() == BATCH_SIZE {
            break;
        }
        if unreadable.contains(&item) {
            continue;
        }

        match key_ring.resealed(state, item) {
            Ok(sealed) => {
                commands.push(Command::Reseal(Box::new(Reseal { item, sealed, extensions: Extensions::default() })));
            }
            Err(error) => {
                tracing::error!(%error, "cannot encrypt {} with the new secrets key", describe(state, item));
                unreadable.insert(item);
            }
        }
    }
    commands
}

/// An item's name for messages.
pub fn describe(state: &State, item: SealedItem) -> String {
    match item {
        SealedItem::Secret(id) => format!("secret {}", state.secret(id).map_or("", |secret| &secret.name)),
        SealedItem::CaKey(number) => format!("the key of CA {number}"),
    }
}

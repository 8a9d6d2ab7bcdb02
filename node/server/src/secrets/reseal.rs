//! The leader's loop that seals anew whatever an older key than the newest one seals.
//!
//! It reads only the state. So it also finishes the work of a dead leader or of a restored backup, and takes care of a secret
//! that was put with the old key during a rotation.

use std::{collections::BTreeSet, time::Duration};

use hodei_raft::{Handle, Topic};
use hodei_state::{
    State,
    command::{Command, Reseal},
    more::More,
    outcome::Outcome,
    secrets_key::SealedItem,
};
use tokio::time::sleep;

use super::KeyRing;

/// Most items in one proposal: 1 MiB if all have the largest size. The commands of jobs get their turn between two proposals.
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
        if !outcomes.as_ref().is_ok_and(|outcomes| outcomes.contains(&Outcome::Done)) {
            tracing::debug!(?outcomes, "resealing made no progress");
            sleep(RETRY_DELAY).await;
        }
    }
}

/// The next commands. An item that cannot be opened is logged once and skipped from then on, so that it holds up no other.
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
            Ok(sealed) => commands.push(Command::Reseal(Box::new(Reseal { item, sealed, more: More::default() }))),
            Err(error) => {
                tracing::error!(%error, "cannot encrypt {} with the new secrets key", describe(state, item));
                unreadable.insert(item);
            }
        }
    }
    commands
}

/// How messages name an item.
#[must_use]
pub fn describe(state: &State, item: SealedItem) -> String {
    match item {
        SealedItem::Secret(id) => format!("secret {}", state.secret(id).map_or("", |secret| &secret.name)),
        SealedItem::CaKey(number) => format!("the key of CA {number}"),
    }
}

//! Changes that take effect at most once.
//!
//! Clients and followers repeat a command whose answer was lost. That is harmless for a **repeatable** command: a
//! submission names its job's id, and a cancel cannot be undone. But repeating an **unsafe** command, such as "set the
//! timeout", could undo a later change:
//!
//! ```text
//! Ana: timeout 1h ── applied, answer lost ─────────────── repeated ── the timeout is 1h again
//! Ben:                                     timeout 2h ── done
//! ```
//!
//! So from [`ONCE_LEVEL`] on, nodes wrap each unsafe command in a [`crate::command::Once`] with the id of its request.
//! The state keeps the outcome of an accepted one for [`OUTCOME_RETENTION_MS`]. A repeat gets that outcome, and changes
//! nothing. A refusal changes nothing either, so it is not kept.
//!
//! A name, such as `nightly` or `last`, may select a newer object by the time a request is repeated. So from
//! [`PIN_LEVEL`] on, the first try **pins** the name: it keeps the id that the name selects as the outcome of a
//! [`crate::command::Command::PinSelector`]. Every try then acts on that id.
//!
//! In the same way, a request **claims** its id or its idempotency key: it pins a fingerprint of its content. A request
//! that finds another fingerprint there is a conflict. A claimed key lasts as long as the key of a removed job.

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::Xxh3Default;

use crate::format::extensions::Extensions;
use crate::model::{
    ids::{Millis, RequestId},
    outcome::Outcome,
};

/// The feature level from which unsafe commands take effect at most once.
pub const ONCE_LEVEL: u32 = 8;
/// The feature level from which requests pin their names, and claim their ids and keys.
pub const PIN_LEVEL: u32 = 9;
/// The step of a request that pins a name.
pub(crate) const PIN_STEP: &str = "pin selector";

/// How long a client or a node repeats an unsafe write after a try with an unknown outcome.
pub const REPEAT_PERIOD_MS: u64 = 5 * 60_000;

/// How long the outcome of an unsafe command is kept. A node may repeat the client's last try for another
/// [`REPEAT_PERIOD_MS`], and the third period is a margin.
pub const OUTCOME_RETENTION_MS: u64 = 3 * REPEAT_PERIOD_MS;

/// The outcome of an accepted unsafe command.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequestOutcome {
    pub outcome: Outcome,
    /// When [`OUTCOME_RETENTION_MS`] starts. For a claimed idempotency key, that is long after the command.
    pub retained_from: Millis,
    pub extensions: Extensions,
}

impl RequestId {
    /// The id under which an idempotency key is claimed.
    pub fn of_key(key: &str) -> Self {
        Self(0).for_step(key)
    }

    /// The id of one step of this request. Each unsafe command of a request needs its own id, which must be the same in
    /// every try.
    #[must_use]
    pub fn for_step(self, step: &str) -> Self {
        let mut hasher = Xxh3Default::new();
        hasher.update(&self.0.to_be_bytes());
        hasher.update(step.as_bytes());
        Self(hasher.digest128())
    }
}

//! Backup schedule and retention. A backup is due after the configured interval, and soon after access rights change.
//!
//! The clock may be wrong, now or when a backup was taken. So backups dated in the future are ignored, and only a few
//! backups expire at a time.

use std::time::Duration;

use hodei_state::{
    State,
    ids::{Caller, Millis},
};

use super::names::BackupName;

/// How long a backup waits after a change of access rights, so that it also covers further changes.
const CHANGE_DEBOUNCE_MS: u64 = 60_000;
/// The minimum time between a backup and the next one that a change of access rights triggers.
const MIN_INTERVAL_MS: u64 = 600_000;
const MAX_CLOCK_SKEW_MS: u64 = 60_000;
/// This many backups are kept, however old they seem.
const MIN_KEPT: usize = 5;
/// The maximum number of backups deleted after each new backup.
const MAX_DELETED: usize = 10;

/// The latest of these times that is not in the future.
pub fn newest(times: impl Iterator<Item = Millis>, now: Millis) -> Option<Millis> {
    times.filter(|at| *at <= now.plus(MAX_CLOCK_SKEW_MS)).max()
}

/// The backups to delete after a backup was taken at `now`, oldest first.
pub fn expired(names: &[BackupName], now: Millis, keep: Duration) -> Vec<&BackupName> {
    let keep = u64::try_from(keep.as_millis()).unwrap_or(u64::MAX);
    let mut past: Vec<_> = names.iter().filter(|name| name.taken_at <= now).collect();
    past.sort_by_key(|name| name.taken_at);
    past.truncate(past.len().saturating_sub(MIN_KEPT).min(MAX_DELETED));
    past.retain(|name| name.taken_at.plus(keep) < now);
    past
}

/// Whether a backup is due. `changed` is the time of the first change of access rights since the newest backup.
pub fn is_due(now: Millis, newest: Option<Millis>, every: Duration, changed: Option<Millis>) -> bool {
    let Some(newest) = newest else { return true };
    let since = |then: Millis| now.0.saturating_sub(then.0);
    since(newest) >= u64::try_from(every.as_millis()).unwrap_or(u64::MAX)
        || (since(newest) >= MIN_INTERVAL_MS && changed.is_some_and(|changed| since(changed) >= CHANGE_DEBOUNCE_MS))
}

/// Detects changes of access rights: members, agents, users, tokens, API keys, secrets and CAs.
#[derive(Debug, Default)]
pub struct AccessChanges {
    last: Option<u64>,
    since: Option<Millis>,
}

impl AccessChanges {
    /// Compares the state with that of the last call.
    pub fn observe(&mut self, state: &State, now: Millis) {
        let access_hash = access_hash(state);
        // The first call counts as a change, because a new leader does not know what the newest backup contains.
        if self.last.replace(access_hash) != Some(access_hash) {
            self.since.get_or_insert(now);
        }
    }

    /// The time of the first change that is not backed up yet.
    pub fn since(&self) -> Option<Millis> {
        self.since
    }

    /// Records that a backup covers all changes so far.
    pub fn mark_backed_up(&mut self) {
        self.since = None;
    }
}

/// A hash of all access rights. Provisioned workers are left out.
fn access_hash(state: &State) -> u64 {
    let is_provisioned = |id: u128| state.provisioned_worker(hodei_state::ids::WorkerId(id)).is_some();
    let identities = state.identities().filter(|identity| match identity.caller {
        Caller::Agent(worker) => !is_provisioned(worker.0),
        _ => true,
    });
    let identities = identities.map(|identity| (identity.key, identity.revoked_at));
    let tokens =
        state.tokens().filter(|token| !is_provisioned(token.id.0)).map(|token| (token.secret_hash, token.revoked_at));
    let keys = state.api_keys().map(|key| (key.secret_hash, key.revoked_at));
    // A secret has no hash, so use its id, padded to the same length.
    let secrets = state.secrets().map(|secret| {
        let mut id = [0; 32];
        id[..16].copy_from_slice(&secret.id.0.to_be_bytes());
        (id, None)
    });
    let credentials = identities.chain(tokens).chain(keys).chain(secrets);

    let cas_hash = state.cas().map(|ca| ca.changed_at.0.wrapping_add(ca.state as u64)).fold(0, u64::wrapping_add);
    let rights_hash = u64::try_from(state.rights_hash() >> 64).unwrap_or_default();

    // A sum does not depend on the order of the rows.
    let hashes = credentials.map(|(key, revoked_at)| credential_hash(&key[..], revoked_at.is_some()));
    hashes.fold(cas_hash ^ rights_hash, u64::wrapping_add)
}

/// Hashes the first 16 bytes of `key`, such that a revocation changes the result.
fn credential_hash(key: &[u8], is_revoked: bool) -> u64 {
    let high = u64::from_be_bytes(key[..8].try_into().expect("eight bytes"));
    let low = u64::from_be_bytes(key[8..16].try_into().expect("eight bytes"));
    let factor = if is_revoked { 5 } else { 3 };
    (high ^ low.rotate_left(17)).wrapping_mul(factor)
}

#[cfg(test)]
mod tests {
    use hodei_state::{
        command::{Command, CreateToken},
        ids::{Role, TokenId},
    };

    use super::*;
    use hodei_test_support::fixture::{ADMIN, Replica};

    const MINUTE_MS: u64 = 60_000;

    #[test]
    fn a_backup_is_due_after_its_time_and_after_a_change() {
        let due = |now: u64, newest: Option<u64>, changed: Option<u64>| {
            let at = |minutes: u64| Millis(minutes * MINUTE_MS);
            is_due(at(now), newest.map(at), Duration::from_secs(3_600), changed.map(at))
        };
        assert!(due(100, None, None));
        assert!(!due(159, Some(100), None) && due(160, Some(100), None));
        assert!(!due(109, Some(100), Some(101)), "not more often than every ten minutes");
        assert!(!due(120, Some(100), Some(120)) && due(121, Some(100), Some(120)), "a minute for further changes");
    }

    #[test]
    fn a_wrong_clock_neither_deletes_the_history_nor_stops_backups() {
        let name = |minute| BackupName {
            recovered_at: Millis(0),
            taken_at: Millis(minute * MINUTE_MS),
            cluster: String::new(),
        };
        let expired = |minutes: &[u64], now: u64| -> Vec<_> {
            let names: Vec<_> = minutes.iter().copied().map(name).collect();
            let expired = expired(&names, Millis(now * MINUTE_MS), Duration::from_secs(600));
            expired.iter().map(|name| name.taken_at.0 / MINUTE_MS).collect()
        };
        assert_eq!(expired(&[1, 2, 20, 21, 22, 23, 24, 25], 25), [1, 2]);
        assert_eq!(expired(&[1, 2, 3, 4, 5, 9_000], 9_000), [1], "the clock is ahead");
        assert_eq!(expired(&(1..=100).collect::<Vec<_>>(), 9_000), (1..=10).collect::<Vec<_>>());
        assert!(expired(&[1, 2, 3, 4, 50, 9_000, 9_001], 50).is_empty(), "the clock was ahead");
        assert_eq!(
            newest([1, 9_000].map(|at| Millis(at * MINUTE_MS)).into_iter(), Millis(MINUTE_MS)),
            Some(Millis(MINUTE_MS))
        );
    }

    #[test]
    fn only_changes_of_access_count() {
        let replica = Replica::new();
        let mut changes = AccessChanges::default();
        changes.observe(&replica.state(), Millis(1));
        assert_eq!(changes.since(), Some(Millis(1)), "a new leader knows nothing");
        changes.mark_backed_up();
        changes.observe(&replica.state(), Millis(2));
        assert_eq!(changes.since(), None);
        let create = CreateToken { token: TokenId(7), role: Role::User, secret: [7; 32], ttl_ms: 9_000, uses: 1 };
        replica.done(Caller::Admin(ADMIN), Command::CreateToken(create));
        changes.observe(&replica.state(), Millis(3));
        assert_eq!(changes.since(), Some(Millis(3)));
        changes.mark_backed_up();
        replica.done(Caller::Admin(ADMIN), Command::RevokeToken { token: TokenId(7) });
        changes.observe(&replica.state(), Millis(4));
        assert_eq!(changes.since(), Some(Millis(4)));
        let create = CreateToken { token: TokenId(8), role: Role::User, secret: [8; 32], ttl_ms: 9_000, uses: 1 };
        replica.done(Caller::Admin(ADMIN), Command::CreateToken(create));
        changes.observe(&replica.state(), Millis(5));
        assert_eq!(changes.since(), Some(Millis(4)), "further changes do not put the backup off");
    }
}

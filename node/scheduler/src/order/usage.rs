//! The recent usage of queues, users and teams, for fair share ([`super::shares`]). It lives in the leader's memory. In each term, when
//! the first weight is set and when the half-life changes, it starts from the daily sums ([`hodei_state::usage`]).
//!
//! Usage is the part of the workers that an account has, summed over time, and it halves with each half-life. An account is written only
//! when its part changes. In between, its value follows from the time.

use std::collections::BTreeMap;

use hodei_state::{
    State,
    ids::{Mono, Now, WallTime},
    index::groups::Payer,
    limit::{Group, Measure},
    provider::name_key,
    registry::Capacity,
    usage::{Amounts, DAY_MS, day_of, start_of},
};
use imbl::OrdMap;

/// The whole of a resource.
pub(super) const WHOLE: u128 = 1_000_000_000;
/// Usage is forgotten after so many half-lives. Less than a thousandth is left of it then.
const REMEMBERED_HALF_LIVES: u64 = 10;
/// 1 as a fixed-point number.
const ONE: u128 = 1 << 48;

/// What usage is summed by.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Account {
    Group(Group),
    /// The queue `default` and all queues without a weight.
    DefaultQueue,
    /// The jobs of one user in one queue.
    Party(Group, Option<Group>),
    /// The jobs that no user owns.
    NoUser,
}

/// See the module. A clone costs O(1).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RecentUsage {
    /// Each account's usage when its part last changed, and when that was.
    accounts: OrdMap<Account, (u128, Mono)>,
    /// The part that each account has had since. There are no entries with 0.
    parts: OrdMap<Account, u128>,
    half_life: HalfLife,
    expire_at: Mono,
    has_started: bool,
}

impl RecentUsage {
    /// Starts from the daily sums, as if each was spread evenly over its day. Does nothing the second time, or while there is no worker
    /// to compare them with.
    pub(super) fn start(&mut self, state: &State, now: Now, accounts_of: impl Fn(Payer) -> Vec<Account>) {
        let half_life = HalfLife(state.half_life_ms());
        if self.half_life != half_life {
            *self = Self { half_life, ..Self::default() };
        }
        let Some(clock) = state.usage_clock().filter(|_| !self.has_started) else { return };
        let all = state.known_workers().fold(Capacity::default(), |all, worker| all.plus(&worker.capacity));
        let wall = clock.wall_time(now.stamp);
        let Some(ledger) = (all.slots > 0).then(|| state.ledger(wall)).flatten() else { return };
        self.has_started = true;
        let first_day = day_of(WallTime(wall.0.saturating_sub(half_life.remembered_ms())));
        let mut sums = BTreeMap::<_, Amounts>::new();
        for (day, row) in ledger.rows(first_day..=day_of(wall)) {
            let payer = Payer {
                queue: Group::Queue(name_key(&row.account.queue)),
                user: row.account.owner.user().map(Group::User),
                team: row.account.team.as_deref().map(name_key).map(Group::Team),
            };
            for account in accounts_of(payer) {
                let sum = sums.entry((account, day)).or_default();
                *sum = sum.plus(row.used);
            }
        }
        for ((account, day), used) in sums {
            let from = start_of(day).max(clock.since);
            let to = start_of(day).plus(DAY_MS).min(wall);
            let possible = Amounts::rate(&all).times(to.0.saturating_sub(from.0));
            let part = |it: Measure| used.of(it).saturating_mul(WHOLE).checked_div(possible.of(it)).unwrap_or_default();
            let part = Measure::ALL.into_iter().map(part).max().unwrap_or_default().min(WHOLE);
            let left = half_life.decay(wall.0 - to.0).saturating_sub(half_life.decay(wall.0.saturating_sub(from.0)));
            let usage = self.of(account, now.mono) + part * half_life.mean_life_ms() * left / ONE;
            self.accounts.insert(account, (usage, now.mono));
        }
    }

    /// The usage of an account: its part times milliseconds.
    pub(super) fn of(&self, account: Account, now: Mono) -> u128 {
        let Some((usage, since)) = self.accounts.get(&account) else { return 0 };
        let left = self.half_life.decay(now.0.saturating_sub(since.0));
        let steady = self.parts.get(&account).map_or(0, |part| part * self.half_life.mean_life_ms());
        (usage * left + steady * (ONE - left)) / ONE
    }

    /// For how long an account has had nothing.
    pub(super) fn idle_ms(&self, account: Account, now: Mono) -> u64 {
        match self.accounts.get(&account) {
            Some(_) if self.parts.contains_key(&account) => 0,
            Some((_, since)) => now.0.saturating_sub(since.0),
            None => u64::MAX,
        }
    }

    /// Records the parts that accounts have from now on. All other accounts have none.
    pub(super) fn record(&mut self, parts: &BTreeMap<Account, u128>, now: Mono) {
        let ended = self.parts.keys().filter(|account| !parts.contains_key(account));
        let changed = parts.keys().filter(|account| self.parts.get(*account) != parts.get(*account));
        for account in ended.chain(changed).copied().collect::<Vec<_>>() {
            self.accounts.insert(account, (self.of(account, now), now));
            match parts.get(&account) {
                Some(part) => self.parts.insert(account, *part),
                None => self.parts.remove(&account),
            };
        }
        if now >= self.expire_at {
            self.expire_at = now.plus(self.half_life.0);
            let remembered_ms = self.half_life.remembered_ms();
            let accounts = std::mem::take(&mut self.accounts).into_iter();
            self.accounts = accounts
                .filter(|(account, (_, at))| parts.contains_key(account) || now < at.plus(remembered_ms))
                .collect();
        }
    }
}

/// In milliseconds. It is 0 only before the start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct HalfLife(u64);

impl HalfLife {
    /// The half-life divided by ln 2. A constant part adds up to this many milliseconds of it.
    fn mean_life_ms(self) -> u128 {
        u128::from(self.0) * 1_000_000 / 693_147
    }

    fn remembered_ms(self) -> u64 {
        self.0.saturating_mul(REMEMBERED_HALF_LIVES)
    }

    /// What is left of [`ONE`] after some time.
    fn decay(self, elapsed_ms: u64) -> u128 {
        // The Taylor series of e^x. x is below ln 2, so the terms reach zero soon.
        let x = u128::from(elapsed_ms % self.0) * ONE / self.mean_life_ms();
        let mut growth = 0;
        let mut term = ONE;
        let mut n = 0;
        while term > 0 {
            growth += term;
            n += 1;
            term = term * x / (ONE * n);
        }
        (ONE * ONE / growth) >> (elapsed_ms / self.0).min(64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usage_adds_up_halves_and_expires() {
        for half_life in [3_600_000, 366 * DAY_MS] {
            let account = Account::DefaultQueue;
            let mut usage = RecentUsage { half_life: HalfLife(half_life), ..RecentUsage::default() };
            usage.record(&[(account, WHOLE)].into(), Mono(0));
            usage.record(&BTreeMap::new(), Mono(1_000));
            let after = |usage: &RecentUsage, ms| (usage.of(account, Mono(1_000 + ms)) + WHOLE / 2) / WHOLE;
            assert_eq!(
                [0, half_life / 2, half_life, 3 * half_life].map(|ms| after(&usage, ms)),
                [1_000, 707, 500, 125]
            );
            usage.record(&BTreeMap::new(), Mono(1_000 + REMEMBERED_HALF_LIVES * half_life));
            assert!(usage.accounts.is_empty());
        }
    }
}

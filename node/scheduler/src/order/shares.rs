//! Fair share, which applies as soon as any queue, user or team has a weight. The **share** of an account is its recent usage
//! ([`super::usage`]) divided by its weight. The smallest share goes first, on three levels:
//!
//! 1. between queues. Those without a weight together count as `default`, so a new name gains nothing,
//! 2. within a queue, between users. A team with a weight counts as one user,
//! 3. within a user's part of `default`, between the queues that it stands for. These take turns: the one that has least now goes first,
//!    then the higher priority, then the one that has waited longest. Past usage would always favour a name that is new.
//!
//! Usage counts the resource of which an account's jobs have the largest part. So a job that needs half of all memory counts as half of
//! the workers, however few cores it needs.

use std::{cmp::Reverse, collections::BTreeMap};

use hodei_state::{
    State,
    ids::Now,
    index::groups::Payer,
    limit::{Group, queue_of},
    registry::Capacity,
};

use super::{
    Item,
    usage::{Account, RecentUsage, WHOLE},
};
use crate::memory::LeaderMemory;

/// Running jobs count as if they had run this much longer. So a plan divides free workers between accounts with about
/// the same usage, and does not give all to one.
const USAGE_LOOKAHEAD_MS: u128 = 5_000;

/// The queue and the user of a class.
pub(crate) type Party = (Group, Option<Group>);

/// An account's place among the others of its level. The smallest goes first.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Standing {
    share: u128,
    /// On the third level: the priority of its next job, and how long it has waited for its turn.
    turn: Option<(Reverse<i32>, Reverse<u64>)>,
    /// Its next job.
    pub(super) first: Item,
}

/// The share of each account.
pub(crate) struct Shares<'a> {
    state: &'a State,
    usage: RecentUsage,
    now: Now,
    all: Capacity,
    /// What each account has, with what the walk has handed out.
    used: BTreeMap<Account, Capacity>,
}

impl<'a> Shares<'a> {
    /// `None` without weights. `memory`: what the leader knows, if this node leads.
    pub(crate) fn new(state: &'a State, memory: Option<&LeaderMemory>, now: Now) -> Option<Self> {
        state.indexes().groups.has_weights().then(|| {
            let workers = state.known_workers().filter(|worker| worker.takes_jobs());
            let all = workers.fold(Capacity::default(), |all, worker| all.plus(&worker.capacity));
            let mut usage = memory.map(|memory| memory.recent_usage.clone()).unwrap_or_default();
            usage.start(state, now, |payer| charged_accounts(state, payer));
            let mut shares = Self { state, usage, now, all, used: BTreeMap::new() };
            for (payer, used) in state.indexes().groups.payers() {
                shares.add_to(charged_accounts(state, payer), &used);
            }
            shares
        })
    }

    /// The accounts that decide when a party's jobs have their turn, one for each level.
    fn accounts(&self, party: Party) -> [Account; 3] {
        accounts(self.state, party)
    }

    pub(super) fn accounts_of(&self, (order, _): Item) -> Option<[Account; 3]> {
        Some(self.accounts(self.state.queue_and_user(self.state.queued_job(order)?)))
    }

    /// The part of the workers that an account has now, if it gives up `without`. With workers that drain or are only ordered, it can be
    /// more than the whole.
    fn part(&self, account: Account, without: &Capacity) -> u128 {
        let Some(used) = self.used.get(&account).map(|used| used.minus(without)) else { return 0 };
        let parts = [
            // Shares also decide who gets the first workers of a pool.
            (u64::from(used.slots), u64::from(self.all.slots.max(1))),
            (used.cpu_millis, self.all.cpu_millis),
            (used.memory_mb, self.all.memory_mb),
            (used.storage_mb, self.all.storage_mb),
            (u64::from(used.gpu), u64::from(self.all.gpu)),
        ];
        let part = |(used, all): (u64, u64)| (u128::from(used) * WHOLE).checked_div(all.into()).unwrap_or_default();
        parts.into_iter().map(part).max().unwrap_or_default()
    }

    pub(super) fn standing(&self, account: Account, first: Item) -> Standing {
        let (order @ (priority, ..), _) = first;
        let turn = matches!(account, Account::Party(..)).then(|| {
            let queued_at = self.state.queued_job(order).map_or(self.now.stamp, |job| self.state.queued_at(job));
            let queued_ms = self.now.stamp.0.saturating_sub(queued_at.0);
            (priority, Reverse(self.usage.idle_ms(account, self.now.mono).min(queued_ms)))
        });
        Standing { share: self.of(account), turn, first }
    }

    fn of(&self, account: Account) -> u128 {
        self.without(account, &Capacity::default())
    }

    fn without(&self, account: Account, without: &Capacity) -> u128 {
        let weight = match account {
            Account::Group(group) => self.state.indexes().groups.weight(group),
            Account::DefaultQueue => self.state.indexes().groups.weight(queue_of(None)),
            Account::Party(..) => return self.part(account, without),
            Account::NoUser => return 0,
        };
        let usage = self.usage.of(account, self.now.mono) + self.part(account, without) * USAGE_LOOKAHEAD_MS;
        usage / u128::from(weight)
    }

    /// Whether the jobs of a party that gives up `without` go before those of `other`, whatever their priorities.
    pub(crate) fn goes_first(&self, (party, without): (Party, &Capacity), other: Party) -> bool {
        let mut levels = self.accounts(party).into_iter().zip(self.accounts(other));
        levels.find(|(own, other)| own != other).is_some_and(|(own, other)| self.without(own, without) < self.of(other))
    }

    /// The same for a party that gives up all that it has.
    pub(crate) fn goes_first_when_idle(&self, party: Party, other: Party) -> bool {
        let used = self.accounts(party).map(|account| self.used.get(&account).copied().unwrap_or_default());
        self.goes_first((party, &used.iter().fold(Capacity::default(), |most, used| most.or_more(used))), other)
    }

    /// Notes that a party gets capacity.
    pub(super) fn add(&mut self, party: Party, used: &Capacity) {
        self.add_to(self.accounts(party), used);
    }

    fn add_to(&mut self, accounts: impl IntoIterator<Item = Account>, used: &Capacity) {
        for account in accounts {
            let sum = self.used.entry(account).or_default();
            *sum = sum.plus(used);
        }
    }

    /// The usage for the next plan. Until then, accounts are charged for what they have after this one.
    pub(super) fn into_usage(mut self) -> RecentUsage {
        let parts = self.used.keys().map(|account| (*account, self.part(*account, &Capacity::default()).min(WHOLE)));
        let parts = parts.filter(|(_, part)| *part > 0).collect();
        self.usage.record(&parts, self.now.mono);
        self.usage
    }
}

fn accounts(state: &State, (queue, user): Party) -> [Account; 3] {
    let has_own_share = state.indexes().groups.has_weight(queue) && queue != queue_of(None);
    [
        if has_own_share { Account::Group(queue) } else { Account::DefaultQueue },
        user.map_or(Account::NoUser, Account::Group),
        Account::Party(queue, user),
    ]
}

/// The accounts that count a payer's jobs. Those that have no turns now count too, because they may get a weight.
fn charged_accounts(state: &State, payer: Payer) -> Vec<Account> {
    let mut all = accounts(state, state.indexes().groups.party(payer)).to_vec();
    for group in [Some(payer.queue), payer.user, payer.team].into_iter().flatten().map(Account::Group) {
        if !all.contains(&group) {
            all.push(group);
        }
    }
    all
}

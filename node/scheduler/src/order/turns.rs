//! The waiting jobs in the order of fair share: a tree with a level for each kind of account ([`Shares::accounts`]),
//! and jobs as leaves.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    Item,
    shares::{Shares, Standing},
    usage::Account,
};

/// A node of the tree: an account with its descendants. Each operation costs O(log n).
#[derive(Default)]
pub(super) struct Turns {
    /// The child accounts that have a waiting job, each with its key in `by_share`.
    below: BTreeMap<Account, (Standing, Turns)>,
    by_share: BTreeSet<(Standing, Account)>,
    /// The waiting jobs. Only nodes of the lowest level have any.
    jobs: BTreeSet<Item>,
}

impl Turns {
    pub(super) fn put(&mut self, shares: &Shares<'_>, item: Item) {
        if let Some(accounts) = shares.accounts_of(item) {
            self.put_below(shares, &accounts, item);
        }
    }

    fn put_below(&mut self, shares: &Shares<'_>, accounts: &[Account], item: Item) {
        match accounts.split_first() {
            Some((account, rest)) => self.change(shares, *account, |below| below.put_below(shares, rest, item)),
            None => drop(self.jobs.insert(item)),
        }
    }

    /// Removes the next job.
    pub(super) fn take(&mut self, shares: &Shares<'_>) -> Option<Item> {
        // Sort keys may be stale, but shares only grow during a walk. So re-sort the first account until its key is
        // current: then it is the true minimum.
        while let Some(&(known, account)) = self.by_share.first() {
            if known == shares.standing(account, known.first) {
                return self.change(shares, account, |below| below.take(shares));
            }
            self.change(shares, account, |_| ());
        }
        self.jobs.pop_first()
    }

    /// Applies `change` to a child account's subtree, and re-sorts the account.
    fn change<T>(&mut self, shares: &Shares<'_>, account: Account, change: impl FnOnce(&mut Self) -> T) -> T {
        let mut below = match self.below.remove(&account) {
            Some((standing, below)) => {
                self.by_share.remove(&(standing, account));
                below
            }
            None => Self::default(),
        };
        let result = change(&mut below);
        if let Some(first) = below.first() {
            let standing = shares.standing(account, first);
            self.by_share.insert((standing, account));
            self.below.insert(account, (standing, below));
        }
        result
    }

    fn first(&self) -> Option<Item> {
        self.by_share.first().map(|(standing, _)| standing.first).or_else(|| self.jobs.first().copied())
    }
}

//! The waiting jobs in the order of fair share: a tree with a level for each kind of account ([`Shares::accounts`]),
//! and jobs as leaves.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    QueueItem,
    shares::{AccountOrder, Shares},
    usage::Account,
};

/// A node of the tree: an account with its descendants. Each operation costs O(log n).
#[derive(Default)]
pub(super) struct ShareTree {
    /// The child accounts that have a waiting job, each with its key in `by_share`.
    children: BTreeMap<Account, (AccountOrder, ShareTree)>,
    by_share: BTreeSet<(AccountOrder, Account)>,
    /// The waiting jobs. Only nodes of the lowest level have any.
    jobs: BTreeSet<QueueItem>,
}

impl ShareTree {
    pub(super) fn put(&mut self, shares: &Shares<'_>, item: QueueItem) {
        if let Some(accounts) = shares.accounts_of(item) {
            self.put_below(shares, &accounts, item);
        }
    }

    fn put_below(&mut self, shares: &Shares<'_>, accounts: &[Account], item: QueueItem) {
        match accounts.split_first() {
            Some((account, rest)) => self.change(shares, *account, |children| children.put_below(shares, rest, item)),
            None => drop(self.jobs.insert(item)),
        }
    }

    /// Removes the next job.
    pub(super) fn take(&mut self, shares: &Shares<'_>) -> Option<QueueItem> {
        // Sort keys may be stale, but shares only grow during a walk. So re-sort the first account until its key is
        // current: then it is the true minimum.
        while let Some(&(known, account)) = self.by_share.first() {
            if known == shares.sort_key(account, known.first) {
                return self.change(shares, account, |children| children.take(shares));
            }
            self.change(shares, account, |_| ());
        }
        self.jobs.pop_first()
    }

    /// Applies `change` to a child account's subtree, and re-sorts the account.
    fn change<T>(&mut self, shares: &Shares<'_>, account: Account, change: impl FnOnce(&mut Self) -> T) -> T {
        let mut children = match self.children.remove(&account) {
            Some((sort_key, children)) => {
                self.by_share.remove(&(sort_key, account));
                children
            }
            None => Self::default(),
        };
        let result = change(&mut children);
        if let Some(first) = children.first() {
            let sort_key = shares.sort_key(account, first);
            self.by_share.insert((sort_key, account));
            self.children.insert(account, (sort_key, children));
        }
        result
    }

    fn first(&self) -> Option<QueueItem> {
        self.by_share.first().map(|(sort_key, _)| sort_key.first).or_else(|| self.jobs.first().copied())
    }
}

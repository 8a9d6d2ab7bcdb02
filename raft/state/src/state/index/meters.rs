//! The index of what running attempts use ([`crate::usage`]). It has an entry for each account, so nothing has to read the attempts.

use imbl::OrdMap;

use crate::model::{
    ids::Millis,
    usage::{Amounts, Subaccount},
};

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Meters(OrdMap<Subaccount, Meter>);

/// Up to the stamp `t`, its attempts have used `rate × t − origin` that no row has yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Meter {
    rate: Amounts,
    origin: Amounts,
}

impl Meters {
    /// Adds an attempt that counts from this stamp on.
    pub(crate) fn start(&mut self, account: Subaccount, rate: Amounts, from: Millis) {
        let meter = self.0.entry(account).or_default();
        *meter = Meter { rate: meter.rate.plus(rate), origin: meter.origin.plus(rate.times(from.0)) };
    }

    /// The reverse of [`Self::start`].
    pub(crate) fn stop(&mut self, account: &Subaccount, rate: Amounts, from: Millis) {
        let Some(meter) = self.0.get_mut(account) else { return };
        *meter = Meter { rate: meter.rate.minus(rate), origin: meter.origin.minus(rate.times(from.0)) };
        if meter.rate == Amounts::default() {
            self.0.remove(account);
        }
    }

    /// Returns what each account has used up to `until`, and lets all attempts count from `resume` on.
    pub(crate) fn reset(&mut self, until: Millis, resume: Millis) -> Vec<(Subaccount, Amounts)> {
        let mut used = Vec::with_capacity(self.0.len());
        for (account, Meter { rate, origin }) in std::mem::take(&mut self.0) {
            used.push((account.clone(), rate.times(until.0).minus(origin)));
            self.start(account, rate, resume);
        }
        used
    }
}

//! Keeps the sums of [`crate::usage`].
//!
//! A running attempt is on its account's meter (`index/meters.rs`). All meters are *settled*, that is moved into the rows, at midnight,
//! before a gap in the stamps, and in the copy that a query reads. That is an estimate. When the attempt ends, the rows are corrected
//! to the time that it has run: as its agent has measured it, or else up to its last sign of life. Meters stand still in a gap: a
//! query and the end of an attempt add the gaps after which its worker was heard.
//!
//! ```text
//! start ──── last stamp   (outage)   next stamp ──── exit ──── midnight ──── result
//!      settled        │     added     │     settled    │   refunded   │  never charged
//! ```

use std::{
    iter::successors,
    ops::{Range, RangeInclusive},
};

use xxhash_rust::xxh3::xxh3_64;

use super::{State, rows::Table};
use crate::format::{codec, more::More};
use crate::model::{
    ids::{Caller, Millis, WallTime},
    job::{Attempt, AttemptEnd, EndedBy, lease_ms},
    limit::DEFAULT_QUEUE,
    pipeline::Terms,
    registry::{Capacity, Worker},
    spec::JobSpec,
    usage::{
        Account, Amounts, DAY_MS, DailyUsage, Day, MAX_DAYS, MAX_GAP_MS, MAX_ROWS_PER_USER, OTHER_QUEUES, Period,
        Subaccount, USAGE_LEVEL, UsageClock, day_of, start_of,
    },
};

/// So long after a gap, the leader has the results that waited, and has detached the workers that died.
const AFTER_GAP_MS: u64 = 60_000;

/// All usage up to one moment, with that of running attempts.
#[derive(Debug)]
pub struct Ledger {
    pub clock: UsageClock,
    rows: Table<DailyUsage>,
}

impl Ledger {
    /// The rows of these days, in their order.
    pub fn rows(&self, days: RangeInclusive<Day>) -> impl Iterator<Item = (Day, &DailyUsage)> {
        let rows = self.rows.range(first_key(*days.start())..).map(|((day, ..), row)| (*day, row));
        rows.take_while(move |(day, _)| days.contains(day))
    }
}

fn first_key(day: Day) -> (Day, Caller, u64) {
    (day, Caller::Node(0), 0)
}

fn key_of(day: Day, Subaccount { account, is_only_charged }: &Subaccount) -> (Day, Caller, u64) {
    (day, account.owner, xxh3_64(&codec::encode_row(account)) ^ u64::from(*is_only_charged))
}

fn row_of(Subaccount { account, is_only_charged }: Subaccount, used: Amounts) -> DailyUsage {
    DailyUsage { account, used, more: More::default() }.with(DailyUsage::ONLY_CHARGED, is_only_charged.then_some(&()))
}

impl State {
    /// `None` below [`USAGE_LEVEL`].
    #[must_use]
    pub fn usage_clock(&self) -> Option<&UsageClock> {
        self.usage_clock.get(&())
    }

    /// The usage up to the present time on the wall clock; `None` below [`USAGE_LEVEL`]. Costs O(accounts with running attempts), and
    /// after a gap O(running attempts).
    #[must_use]
    pub fn ledger(&self, now: WallTime) -> Option<Ledger> {
        let mut state = self.clone();
        let now = self.usage_clock()?.stamp(now).max(self.stamp());
        state.advance_usage(now);
        state.settle_usage(now, now);
        state.charge_outages();
        Some(Ledger { clock: state.usage_clock()?.clone(), rows: state.usage })
    }

    /// Charges the live attempts for the outages that they have run through. Only for the copy that a query reads.
    fn charge_outages(&mut self) {
        let Some(clock) = self.usage_clock().cloned() else { return };
        let Some(last) = clock.past.iter().rfind(|period| period.is_gap) else { return };
        for &(_, job, number) in self.indexes.live.clone().keys() {
            let attempt = self.attempt(job, number).filter(|it| it.started_at.is_some_and(|at| at <= last.from));
            let Some((attempt, spec)) = attempt.and_then(|attempt| Some((attempt, self.spec(job)?))) else { continue };
            let Some((account, rate, settled)) = self.meter_of(attempt, &spec) else { continue };
            let ran =
                settled.start..self.worker(attempt.worker).and_then(|it| self.silent_since(it)).unwrap_or(settled.end);
            for (day, ms) in clock.days(ran, |period, until| period.is_outage(until, lease_ms(spec.lost_after_ms))) {
                self.charge(day, account.clone(), rate.times(ms));
            }
        }
    }

    /// Begins to count when the cluster has reached [`USAGE_LEVEL`]. Attempts that run already count from now on.
    pub(super) fn begin_usage(&mut self) {
        if self.feature_level() >= USAGE_LEVEL && self.usage_clock().is_none() {
            let settled = self.stamp();
            let since = WallTime(self.stamp().0);
            self.indexes.meters.reset(settled, settled);
            let day = day_of(since);
            let present = Period { from: settled, ahead_ms: 0, is_gap: false };
            self.put_usage_clock(UsageClock { since, settled, day, past: Vec::new(), present, more: More::default() });
        }
    }

    /// Call this before the stamp advances to `now`.
    pub(super) fn advance_usage(&mut self, now: Millis) {
        let Some(clock) = self.usage_clock() else { return };
        let before = self.stamp();
        let midnight = clock.stamp(start_of(clock.day).plus(DAY_MS));
        let day = day_of(clock.wall_time(now));
        if now > before.plus(MAX_GAP_MS) {
            let present = clock.present;
            self.settle_usage(before, now);
            for worker in self.known_workers().filter(|worker| worker.used.slots > 0).cloned().collect::<Vec<_>>() {
                let since = self.silent_since(&worker).unwrap_or(before);
                self.workers.put(worker.id, worker.with(Worker::SILENT_SINCE, &since), &mut self.dirty);
            }
            self.begin_period(Period { from: before, is_gap: true, ..present });
            self.begin_period(Period { from: now, ..present });
        } else if day != clock.day {
            let midnight = midnight.clamp(before, now);
            self.settle_usage(midnight, midnight);
        } else {
            return;
        }
        self.turn_to(day);
    }

    /// Sets the clock to a reading of the wall clock. Returns whether it was wrong.
    pub(crate) fn correct_usage_clock(&mut self, now: WallTime) -> bool {
        let stamp = self.stamp();
        let wrong = self.usage_clock().filter(|clock| !clock.is_right(stamp, now)).cloned();
        let Some((clock, ahead_ms)) = wrong.zip(stamp.0.checked_signed_diff(now.0)) else { return false };
        self.put_usage_clock(UsageClock { since: clock.since.min(now), ..clock });
        self.settle_usage(stamp, stamp);
        self.begin_period(Period { from: stamp, ahead_ms, is_gap: false });
        self.turn_to(day_of(now));
        true
    }

    /// Follows a step of the stamp, after the live attempts have. Their time so far stays on its days.
    pub(super) fn shift_usage(&mut self, step_ms: u64) {
        let Some(mut clock) = self.usage_clock().cloned() else { return };
        clock.settled = clock.settled.plus(step_ms);
        for period in clock.past.iter_mut().chain([&mut clock.present]) {
            period.from = period.from.plus(step_ms);
            period.ahead_ms = period.ahead_ms.saturating_add_unsigned(step_ms);
        }
        self.put_usage_clock(clock);
        self.rebuild_meters();
    }

    fn begin_period(&mut self, period: Period) {
        let Some(mut clock) = self.usage_clock().cloned() else { return };
        clock.begin(period);
        if self.indexes.live.is_empty() {
            clock.past.clear();
        }
        self.put_usage_clock(clock);
    }

    /// Since when a worker with attempts has no stream, or only one from before a gap. Such a stream counts again once the leader has had
    /// the time to detach it.
    fn silent_since(&self, worker: &Worker) -> Option<Millis> {
        let is_after_gap = || self.usage_clock().is_some_and(|it| self.stamp() < it.present.from.plus(AFTER_GAP_MS));
        worker.silent_since().filter(|_| worker.gateway.is_none() || is_after_gap())
    }

    /// Carries [`Self::silent_since`] over to the next row of a worker.
    pub(super) fn with_silence(&self, mut worker: Worker) -> Worker {
        worker.more.remove(Worker::SILENT_SINCE);
        let Some(old) = self.worker(worker.id).filter(|_| worker.used.slots > 0 && self.usage_clock().is_some()) else {
            return worker;
        };
        let since = match worker.gateway {
            None => self.silent_since(old).or(Some(self.stamp())),
            // Only a worker that was heard gets a new stream or another attempt.
            Some(_) if worker.stream != old.stream || worker.used.slots > old.used.slots => None,
            Some(_) => self.silent_since(old),
        };
        worker.with(Worker::SILENT_SINCE, &since)
    }

    /// Puts a live attempt on its meter, if it has a process.
    pub(super) fn start_meter(&mut self, attempt: &Attempt) {
        let spec = attempt.started_at.and_then(|_| self.spec(attempt.id.job));
        if let Some((account, rate, metered)) = spec.and_then(|spec| self.meter_of(attempt, &spec)) {
            self.indexes.meters.start(account, rate, metered.end);
        }
    }

    /// Takes an attempt that ends off its meter, and corrects the rows. `measured_ms`: how long it has run, if its agent says so.
    pub(crate) fn stop_meter(&mut self, attempt: &Attempt, end: &AttemptEnd, spec: &JobSpec, measured_ms: Option<u64>) {
        let Some((account, rate, settled)) = self.meter_of(attempt, spec) else { return };
        self.indexes.meters.stop(&account, rate, settled.end);
        let Some(clock) = self.usage_clock() else { return };
        let lease_ms = lease_ms(spec.lost_after_ms);
        let ran = if let Some(ms) = measured_ms {
            // The report of the start may have been late too.
            let start = settled.start.min(Millis(end.at.0.saturating_sub(ms)).max(attempt.assigned_at));
            start..start.plus(ms).min(end.at)
        } else {
            settled.start..self.last_sign_of_life(attempt, end, lease_ms).max(settled.start)
        };
        // A result that has waited for the nodes does not show how long its attempt has run.
        let is_late = |until: Millis| end.by == EndedBy::Result && end.at < until.plus(AFTER_GAP_MS);
        let mut added = clock.days(ran.clone(), |period, until| match measured_ms {
            Some(_) => period.is_gap,
            None => period.is_outage(until, lease_ms) && !is_late(until),
        });
        let metered = |stamps| clock.days(stamps, |period, _| !period.is_gap);
        let mut refunded = Vec::new();
        if settled.is_empty() {
            added.extend(metered(ran));
        } else {
            added.extend([ran.start..settled.start, settled.end..ran.end].into_iter().flat_map(metered));
            refunded = metered(ran.end..settled.end);
        }
        for (day, ms) in added {
            self.charge(day, account.clone(), rate.times(ms));
        }
        for (day, ms) in refunded {
            self.refund(day, account.clone(), rate.times(ms));
        }
    }

    /// Each leader renews all leases, so after an election only the worker's row shows how long it has been silent.
    fn last_sign_of_life(&self, attempt: &Attempt, end: &AttemptEnd, lease_ms: u64) -> Millis {
        let by_lease = match end.by {
            EndedBy::Result | EndedBy::Declined => return end.at,
            EndedBy::Expiry if attempt.overdue_at.is_none() => Millis(end.at.0.saturating_sub(lease_ms)),
            EndedBy::Expiry | EndedBy::Dead => end.at,
        };
        self.worker(attempt.worker).and_then(|it| self.silent_since(it)).map_or(by_lease, |since| since.min(by_lease))
    }

    /// For an attempt with a process: its account, its rate, and the time from its start that is settled.
    fn meter_of(&self, attempt: &Attempt, spec: &JobSpec) -> Option<(Subaccount, Amounts, Range<Millis>)> {
        let started_at = attempt.started_at?;
        let settled = self.usage_clock().map_or(started_at, |clock| clock.settled.max(started_at));
        // Usage counts slots as jobs, and an exclusive attempt is one job.
        let held = Capacity { slots: 1, ..self.needed_on(attempt.id.job, spec, attempt.worker) };
        Some((self.account(attempt)?, Amounts::rate(&held), started_at..settled))
    }

    /// Derives the meters from the live attempts.
    pub(crate) fn rebuild_meters(&mut self) {
        self.indexes.meters = Default::default();
        let attempts = self.attempts.clone();
        for &(_, job, number) in self.indexes.live.clone().keys() {
            attempts.get(&(job, number)).into_iter().for_each(|attempt| self.start_meter(attempt));
        }
    }

    fn account(&self, attempt: &Attempt) -> Option<Subaccount> {
        let job = attempt.id.job;
        let queue = self.terms(job).and_then(|terms| terms.queue.as_deref()).unwrap_or(DEFAULT_QUEUE).to_owned();
        let pool = self.made_worker(attempt.worker).map(|made| made.pool.clone());
        let account = Account { owner: self.job(job)?.owner, team: self.charged_team_of(job), queue, pool };
        let is_only_charged = self.terms(job).is_some_and(|terms| terms.more.has(Terms::CHARGED_TEAM));
        Some(Subaccount { account, is_only_charged })
    }

    /// Charges all running attempts up to `until`. They count again from `resume` on.
    fn settle_usage(&mut self, until: Millis, resume: Millis) {
        let Some(clock) = self.usage_clock().cloned() else { return };
        for (account, used) in self.indexes.meters.reset(until, resume) {
            self.charge(clock.day, account, used);
        }
        self.put_usage_clock(UsageClock { settled: resume, ..clock });
    }

    fn charge(&mut self, day: Day, mut payer: Subaccount, used: Amounts) {
        if used == Amounts::default() {
            return;
        }
        let mut key = key_of(day, &payer);
        let rows = || self.usage.range((day, payer.account.owner, 0)..=(day, payer.account.owner, u64::MAX));
        if !self.usage.contains(&key) && rows().nth(MAX_ROWS_PER_USER - 1).is_some() {
            OTHER_QUEUES.clone_into(&mut payer.account.queue);
            key = key_of(day, &payer);
        }
        let used = self.usage.get(&key).map_or(used, |row| row.used.plus(used));
        self.usage.put(key, row_of(payer, used), &mut self.dirty);
    }

    /// The reverse of [`Self::charge`].
    fn refund(&mut self, day: Day, mut payer: Subaccount, unused: Amounts) {
        if !self.usage.contains(&key_of(day, &payer)) {
            OTHER_QUEUES.clone_into(&mut payer.account.queue);
        }
        let key = key_of(day, &payer);
        let Some(used) = self.usage.get(&key).map(|row| row.used.minus(unused)) else { return };
        if used == Amounts::default() {
            self.usage.remove(&key, &mut self.dirty);
        } else {
            self.usage.put(key, row_of(payer, used), &mut self.dirty);
        }
    }

    /// Makes this the present day, and deletes the days beyond [`MAX_DAYS`]. The meters must be settled.
    fn turn_to(&mut self, day: Day) {
        let Some(mut clock) = self.usage_clock().filter(|clock| clock.day != day).cloned() else { return };
        let day_before = |day: &Day| self.usage.range(..first_key(*day)).next_back().map(|((day, ..), _)| *day);
        if let Some(expired) = successors(day_before(&day), day_before).nth(MAX_DAYS) {
            for key in self.usage.range(..first_key(expired + 1)).map(|(key, _)| *key).collect::<Vec<_>>() {
                self.usage.remove(&key, &mut self.dirty);
            }
            clock.since = clock.since.max(start_of(expired + 1));
        }
        self.put_usage_clock(UsageClock { day, ..clock });
    }

    fn put_usage_clock(&mut self, clock: UsageClock) {
        self.usage_clock.put((), clock, &mut self.dirty);
    }
}

//! Fetches the logs that this node should have but lacks. The log of an ended attempt belongs on its last holder and on
//! that holder's partner.
//!
//! The state records the length of a log, unless its attempt was lost. A log of unknown length counts as complete once
//! every holder has sent its entries. Running attempts with a disconnected agent are treated like lost ones, because no
//! gateway replicates their logs. This module never deletes anything.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use async_recursion::async_recursion as boxed;
use futures::StreamExt as _;
use hodei_api_types::log_entries;
use hodei_proto::v1::{PullLogRequest, pull_log_response::Kind};
use hodei_state::{
    State,
    ids::{Millis, NodeId},
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout};

use super::{
    MEMBER_SILENCE_TIMEOUT, PARTNER_FAILOVER_DELAY, expected_holders, members_changed_at, receive::DISK_CHECK_BYTES,
};
use crate::{
    file::{Progress, blocking},
    frame::LogKey,
    hub::{Hub, OpenMode},
};

/// The delay between scans for missing logs, as a multiple of the duration of a scan, which reads every attempt.
pub(crate) const ROUND_DELAY_FACTOR: u32 = 200;
/// The lower limit of the time between two rounds.
pub(crate) const MIN_ROUND_INTERVAL: Duration = Duration::from_secs(5);
/// The upper limit of the time between two rounds.
pub(crate) const MAX_ROUND_INTERVAL: Duration = Duration::from_secs(60);
/// How long to wait for the gateway to send a missing log before fetching it.
const GATEWAY_GRACE_PERIOD: Duration = Duration::from_secs(10);
/// How long a holder may be silent.
const HOLDER_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of bytes to fetch in a second.
const MAX_BYTES_PER_SECOND: u64 = 50_000_000;
/// How many logs are fetched before the next scan.
const MAX_FETCHES_PER_ROUND: usize = 1_000;
/// How often to check for membership changes between rounds.
const MEMBERS_POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The delay before an interrupted fetch is retried.
const INTERRUPTED_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The retry delay for a log that no member has, so that it does not starve other fetches.
const FETCH_RETRY_DELAY: Duration = Duration::from_secs(60);
/// Replaces [`FETCH_RETRY_DELAY`] if the last holder was removed, in which case the log is probably lost.
const LOST_LOG_RETRY_DELAY: Duration = Duration::from_secs(600);
/// The maximum number of missing logs that a node lists in its report.
const MAX_NAMED_LOGS: usize = 256;

/// How many logs this node lacks, by their last holder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MissingLogs {
    /// The state's stamp at the last scan, or 0 before the first.
    pub scanned_at_ms: u64,
    pub by_holder: BTreeMap<NodeId, u64>,
    /// The logs that `by_holder` counts; empty if there are too many.
    pub keys: Vec<LogKey>,
    /// This node has all logs from before this stamp; later ones may be in transit. 0 if a missing log is overdue.
    pub complete_before: Millis,
}

/// The latest result of [`run`], for other components to read.
pub type SharedMissingLogs = Arc<Mutex<MissingLogs>>;

/// A log of which this node should have a copy.
struct ExpectedLog {
    key: LogKey,
    last_holder: NodeId,
    /// The log's final sequence. `None` if the attempt was lost, or has not ended.
    last_sequence: Option<u64>,
    has_ended: bool,
    /// When the attempt ended, or else when it was assigned.
    at: Millis,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum FetchOutcome {
    Whole,
    /// Every member has sent its entries, but the log is still incomplete.
    Lost,
    /// A node that may hold the rest did not answer.
    Interrupted,
}

/// Looks for missing logs and fetches them, until the node stops.
#[boxed]
pub async fn run(hub: Hub, report: SharedMissingLogs) {
    let mut repair = Repair {
        hub: hub.clone(),
        first_scan_at: None,
        whole: HashSet::new(),
        caught_up: HashSet::new(),
        missing_since: HashMap::new(),
        failed: HashMap::new(),
    };

    let members = || members_changed_at(&hub.ledger().state());
    loop {
        let before = members();
        let pause = repair.round(&report).await;
        let until = Instant::now() + pause.unwrap_or(MIN_ROUND_INTERVAL);
        while Instant::now() < until && members() == before {
            sleep(MEMBERS_POLL_INTERVAL).await;
        }
    }
}

struct Repair {
    hub: Hub,
    /// The state's stamp at the first scan. Logs that this node received as gateway are normally assumed to be present.
    /// Those that ended before this time are checked, because their files may have been deleted.
    first_scan_at: Option<Millis>,
    /// Logs that are known to be whole here.
    whole: HashSet<LogKey>,
    /// Logs of running attempts that are up to date here, for as long as their agents stay disconnected.
    caught_up: HashSet<LogKey>,
    /// When each log was first found missing.
    missing_since: HashMap<LogKey, Instant>,
    /// The outcome and the retry time of each failed fetch.
    failed: HashMap<LogKey, (FetchOutcome, Instant)>,
}

impl Repair {
    /// Scans for missing logs, publishes them in `report`, and fetches some. Returns the delay until the next round, or
    /// `None` for the minimum interval if there were logs to fetch or the scan failed.
    async fn round(&mut self, report: &SharedMissingLogs) -> Option<Duration> {
        // A lagging replica does not know the newest logs, and would wrongly report that none is missing.
        if !self.hub.ledger().reaches_majority(Instant::now() + HOLDER_TIMEOUT).await {
            return Some(MEMBERS_POLL_INTERVAL);
        }

        let store = self.hub.store().clone();
        let has_lost_records = blocking(move || Ok(store.pack_files.find_losses())).await.ok()?;
        if has_lost_records {
            // Any small log may be affected, so check all logs again.
            self.first_scan_at = None;
            self.whole = HashSet::new();
            self.hub.received().lock().clear();
        }

        // Report the missing logs, except for lost ones, which no member has.
        let state = self.hub.ledger().state();
        let started_at = Instant::now();
        let lacking = self.lacking(&state).await?;
        let is_lost =
            |of: &ExpectedLog| self.failed.get(&of.key).is_some_and(|(outcome, _)| *outcome == FetchOutcome::Lost);
        *report.lock() = self.count(&state, lacking.iter().filter(|expected| !is_lost(expected)));
        let has_nothing_to_fetch = lacking.iter().all(is_lost);
        let idle_delay = (started_at.elapsed() * ROUND_DELAY_FACTOR).clamp(MIN_ROUND_INTERVAL, MAX_ROUND_INTERVAL);

        // Fetch the newest logs first, and schedule a retry for each failure.
        for next in self.due(&state, lacking).iter().rev().take(MAX_FETCHES_PER_ROUND) {
            if self.hub.is_low_on_space().await {
                break;
            }
            let outcome = fetch(&self.hub, next).await;
            let delay = match outcome {
                FetchOutcome::Whole => {
                    let known = if next.has_ended { &mut self.whole } else { &mut self.caught_up };
                    known.insert(next.key);
                    continue;
                }
                FetchOutcome::Interrupted => INTERRUPTED_RETRY_DELAY,
                FetchOutcome::Lost if state.is_member(next.last_holder) => FETCH_RETRY_DELAY,
                FetchOutcome::Lost => LOST_LOG_RETRY_DELAY,
            };
            self.failed.insert(next.key, (outcome, Instant::now() + delay));
        }
        has_nothing_to_fetch.then_some(idle_delay)
    }

    fn count<'a>(&self, state: &State, lacking: impl Iterator<Item = &'a ExpectedLog>) -> MissingLogs {
        let now = state.stamp();
        let mut missing = MissingLogs { scanned_at_ms: now.0, complete_before: now.plus(1), ..MissingLogs::default() };
        for expected in lacking {
            *missing.by_holder.entry(expected.last_holder).or_default() += 1;
            missing.keys.push(expected.key);
            // On a busy cluster, every scan finds logs that their gateways are still sending.
            let is_in_transit = !self.missing_since.contains_key(&expected.key)
                && self.first_scan_at.is_some_and(|first_scan_at| expected.at > first_scan_at);
            missing.complete_before = missing.complete_before.min(if is_in_transit { expected.at } else { Millis(0) });
        }

        if missing.keys.len() > MAX_NAMED_LOGS {
            missing.keys = Vec::new();
        }
        missing
    }

    /// The logs that belong here and are not whole, newest last.
    async fn lacking(&mut self, state: &State) -> Option<Vec<ExpectedLog>> {
        let hub = self.hub.clone();
        let state = state.clone();
        let mut whole = std::mem::take(&mut self.whole);
        let first_scan_at = *self.first_scan_at.get_or_insert(state.stamp());
        let scanning = blocking(move || {
            whole.retain(|key| state.job(key.job).is_some());
            hub.received().lock().retain(|key, _| !whole.contains(key) && state.job(key.job).is_some());
            Ok((expected_logs(&hub, &state, first_scan_at, &mut whole), whole))
        });
        let (unverified, whole) = scanning.await.ok()?;
        self.whole = whole;

        // Forget the `caught_up` logs whose attempt has ended or whose agent has reconnected.
        let running: HashSet<_> =
            unverified.iter().filter(|expected| !expected.has_ended).map(|expected| expected.key).collect();
        self.caught_up.retain(|key| running.contains(key));

        let mut lacking = Vec::new();
        for expected in unverified.into_iter().filter(|expected| !self.caught_up.contains(&expected.key)) {
            if is_whole(&self.hub, &expected).await {
                self.whole.insert(expected.key);
            } else {
                lacking.push(expected);
            }
        }
        Some(lacking)
    }

    /// Selects the missing logs to fetch now.
    fn due(&mut self, state: &State, mut lacking: Vec<ExpectedLog>) -> Vec<ExpectedLog> {
        let keys = lacking.iter().map(|expected| expected.key).collect::<HashSet<_>>();
        let now = Instant::now();
        self.missing_since.retain(|key, _| keys.contains(key));
        self.failed.retain(|key, _| keys.contains(key));

        // Logs from before a member's removal get no grace period, because no gateway will resend them.
        let removed_at = state.members().filter_map(|member| member.removed_at).max().unwrap_or_default();
        lacking.retain(|expected| {
            let missed_since = *self.missing_since.entry(expected.key).or_insert(now);
            expected.at < removed_at || missed_since + GATEWAY_GRACE_PERIOD <= now
        });
        lacking.retain(|expected| self.failed.get(&expected.key).is_none_or(|(_, retry_at)| *retry_at <= now));
        lacking
    }
}

/// The logs that this node should have but may lack, newest last. Skips the logs in `whole`, which are known to be
/// complete here, and adds to that set.
fn expected_logs(hub: &Hub, state: &State, first_scan_at: Millis, whole: &mut HashSet<LogKey>) -> Vec<ExpectedLog> {
    let me = hub.node();
    let others = state.members().map(|member| member.id).filter(|node| *node != me);
    let absence = |node| (hub.upstream().silent_for(node), hub.upstream().unhealthy_for(node));
    let absences: BTreeMap<_, _> = others.map(|node| (node, absence(node))).collect();

    // Consider ended attempts, and running ones whose agent is disconnected.
    let mut expected = Vec::new();
    let is_away = |worker| state.worker(worker).is_none_or(|worker| worker.gateway.is_none());
    let disconnected = state.all_live_attempts().filter(|attempt| is_away(attempt.worker));
    for (attempt, last_sequence) in state.ended_logs().chain(disconnected.map(|attempt| (attempt, None))) {
        let key = LogKey { job: attempt.id.job, attempt: attempt.id.attempt };
        if whole.contains(&key) {
            continue;
        }
        let location = state.log_location(key.job, key.attempt);
        let Some(last_holder) = location.last else { continue };

        // The last holder normally has the whole log, but a lost agent may have delivered more to an earlier holder.
        let mut may_lack = last_holder != me || (last_sequence.is_none() && location.holders.len() > 1);
        // Even the last holder may lack an older log, if its file was deleted.
        let ended_before_first_scan = attempt.end.as_ref().is_some_and(|end| end.at <= first_scan_at);
        if !may_lack && last_sequence.is_some() && ended_before_first_scan {
            if hub.store().path(key).exists() {
                whole.insert(key);
            } else {
                may_lack = true;
            }
        }

        // Decide which members should hold the log. Skip members that have long been silent, and those that have been
        // unhealthy since before the attempt ended and so cannot have received the second copy.
        let ended_at = attempt.end.as_ref().map_or(state.stamp(), |end| state.as_timer(end.at));
        let age = Duration::from_millis(state.stamp().0.saturating_sub(ended_at.0));
        let is_gone = |node| {
            let (silent_for, unhealthy_for) = absences.get(&node).copied().unwrap_or_default();
            let has_missed_copy = node != last_holder && unhealthy_for > PARTNER_FAILOVER_DELAY.max(age);
            silent_for > MEMBER_SILENCE_TIMEOUT || has_missed_copy
        };
        if may_lack && expected_holders(state, last_holder, is_gone).contains(&me) {
            let at = attempt.end.as_ref().map_or(attempt.assigned_at, |end| end.at);
            expected.push(ExpectedLog { key, last_holder, last_sequence, has_ended: attempt.end.is_some(), at });
        }
    }

    expected.sort_by_key(|expected| expected.key);
    expected
}

async fn is_whole(hub: &Hub, ExpectedLog { key, last_sequence, .. }: &ExpectedLog) -> bool {
    let Some(last_sequence) = last_sequence else { return false };
    if hub.received().lock().get(key).is_some_and(|received| received >= last_sequence) {
        return true;
    }
    let own = hub.open_copy(*key, OpenMode::Existing).await.ok().flatten();
    own.is_some_and(|own| own.progress().tally.last_sequence >= *last_sequence)
}

/// Fetches a log from the other members, starting with its last holder.
async fn fetch(hub: &Hub, expected: &ExpectedLog) -> FetchOutcome {
    let state = hub.ledger().state();
    let holders = state.log_location(expected.key.job, expected.key.attempt).holders;
    let members = state.members().filter(|member| member.removed_at.is_none()).map(|member| member.id);
    let mut others: Vec<_> = members.filter(|id| *id != hub.node()).collect();
    others.sort_by_key(|id| *id != expected.last_holder);

    let mut is_any_silent = false;
    for other in others {
        let has_answered = fetch_from(hub, other, expected.key).await.is_some();
        if has_answered && is_whole(hub, expected).await {
            return FetchOutcome::Whole;
        }
        // If the last holder was removed, any member may have its second copy.
        let may_have_more =
            expected.last_sequence.is_some() || holders.contains(&other) || !state.is_member(expected.last_holder);
        is_any_silent |= !has_answered && may_have_more;
    }

    match expected.last_sequence {
        _ if is_any_silent => FetchOutcome::Interrupted,
        Some(_) => FetchOutcome::Lost,
        None => FetchOutcome::Whole,
    }
}

/// Fetches the entries that `holder` has, if any. Returns `None` unless all of them are durable here afterwards.
async fn fetch_from(hub: &Hub, holder: NodeId, key: LogKey) -> Option<()> {
    let copy = hub.open_copy(key, OpenMode::Existing).await.ok()?;
    let request = PullLogRequest {
        job_id: key.job.to_string(),
        attempt: key.attempt,
        from_sequence: copy.map_or(1, |copy| copy.progress().tally.next()),
        ..Default::default()
    };
    let mut pulled = timeout(HOLDER_TIMEOUT, hub.upstream().pull(holder, request)).await.ok()?.ok()?;

    let mut file = None;
    let started_at = Instant::now();
    let mut bytes = 0;
    let mut unchecked_bytes = 0;
    let last_sequence = loop {
        let Ok(Some(Ok(response))) = timeout(HOLDER_TIMEOUT, pulled.next()).await else { return None };
        let batch = match response.kind {
            Some(Kind::Batch(batch)) if log_entries::check(&batch).is_ok() => batch,
            // A mark means that the holder has sent all it has.
            Some(Kind::Mark(mark)) => break mark.last_sequence,
            _ => return None,
        };

        // Create the local copy only once there is something to store.
        let local_copy = match &file {
            Some(file) => file,
            None => file.insert(hub.open_copy(key, OpenMode::OrCreate).await.ok()??),
        };
        if local_copy.progress().failed {
            return None;
        }
        local_copy.mark_as_second_copy();

        bytes += batch.data.len() as u64;
        unchecked_bytes += batch.data.len();
        if unchecked_bytes >= DISK_CHECK_BYTES {
            unchecked_bytes = 0;
            if hub.is_low_on_space().await {
                return None;
            }
        }

        hub.append(local_copy, batch, 0).await.ok()?;
        // Throttle to `MAX_BYTES_PER_SECOND`.
        let due = started_at + Duration::from_millis(bytes * 1_000 / MAX_BYTES_PER_SECOND);
        sleep(due.saturating_duration_since(Instant::now())).await;
    };

    // Wait until the fetched entries, if there were any, are synced.
    let Some(file) = file else { return Some(()) };
    let is_over = |progress: &Progress| progress.failed || progress.durable >= last_sequence;
    let has_failed = timeout(HOLDER_TIMEOUT, file.watch().wait_for(is_over)).await.ok()?.ok()?.failed;
    (!has_failed).then_some(())
}

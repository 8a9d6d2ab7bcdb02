//! Decides where one log is read on this node: from its own copy, or from a cache that is filled from another holder.
//!
//! The worker's gateway is asked first, because the agent delivers there now, then the other holders, newest first. If
//! one fails, the next is asked from the sequence that was reached so far, and then the gateway again. If the worker
//! moves to another gateway, the source follows. If this node's own copy is complete, nothing else is used.
//!
//! If a holder of an ended attempt does not answer, all other members are asked too, because one of them has the second
//! copy ([`copies`](super::copies)).
//!
//! Once the attempt has ended, holders are asked until the log is complete. A lost attempt has no final totals, and any
//! holder may have the longest copy, so all of them are asked.

pub(crate) mod holders;

use std::{io, sync::Arc, time::Duration};

use futures::StreamExt as _;
use hodei_api_types::log_entries;
use hodei_proto::v1::{self, pull_log_response::Kind};
use hodei_state::ids::NodeId;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout},
};

use self::holders::{LogHolders, SourceWatches};
pub use super::feed::{Feed, SilentGateway};
use super::{
    feed::Source,
    file::{LogFile, Progress},
    frame::LogKey,
    hub::{Hub, OpenMode},
};

/// How long opening the local copy may take before [`Feed::opening`] is set.
const OPEN_GRACE_PERIOD: Duration = Duration::from_millis(100);
/// How long to wait between rounds over the holders, if none of them has the whole log.
const ROUND_RETRY_DELAY: Duration = Duration::from_millis(250);
/// The delay between rounds for a lost attempt once all holders have answered. Its agent may still deliver late lines.
const LOST_ATTEMPT_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The timeout for a holder's first response. It is also how long to wait for further entries after a holder has sent
/// all it has, unless the agent still delivers to that holder.
const PULL_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for each batch from a holder whose copy no longer grows.
const BATCH_TIMEOUT: Duration = Duration::from_secs(10);
/// The reason reported to readers if a write to the cache has failed.
const WRITE_FAILED: &str = "the disk write failed";

/// The source of a log on this node. All readers of the log share it, and it ends with the last of them.
pub fn of(hub: &Hub, key: LogKey) -> Arc<Source> {
    hub.source(key, start)
}

fn start(hub: &Hub, key: LogKey) -> Arc<Source> {
    let stop = hub.stop().child_token();
    let (sender, feed) = watch::channel(Feed::default());
    let task = SourceTask {
        hub: hub.clone(),
        key,
        feed: sender,
        own: None,
        is_own_broken: false,
        cache: None,
        exhausted_holders: Vec::new(),
        failed_holders: Vec::new(),
        asked_all: false,
        is_unanswered: false,
        may_be_elsewhere: false,
        pulled: 0,
        cache_failure: None,
    };
    hub.spawn_until_stop(stop.clone().run_until_cancelled_owned(task.follow()));
    Arc::new(Source { feed, _stop: stop.drop_guard() })
}

struct SourceTask {
    hub: Hub,
    key: LogKey,
    feed: watch::Sender<Feed>,
    /// This node's copy. It stays open, because the whole file is read whenever it is opened.
    own: Option<Arc<LogFile>>,
    /// Opening `own` failed the last time.
    is_own_broken: bool,
    cache: Option<Arc<LogFile>>,
    /// Holders of a running attempt whose whole copy is already in the cache. Never includes the gateway.
    exhausted_holders: Vec<NodeId>,
    /// Holders that did not answer when they were last asked.
    failed_holders: Vec<NodeId>,
    /// All holders were asked since the [`LogHolders`] of the log last changed.
    asked_all: bool,
    /// The last pull got no answer.
    is_unanswered: bool,
    /// A member that may have the second copy did not answer in the last round, so the log must not be declared lost.
    may_be_elsewhere: bool,
    pulled: u64,
    /// The holder whose entries this node could not cache, and the error.
    cache_failure: Option<(NodeId, String)>,
}

/// How reading from one holder ended.
enum PullOutcome {
    /// The holder does not answer, has stopped answering, does not have the log, or cannot read it from its disk.
    Failed,
    /// This node cannot cache the holder's entries.
    CacheFailed(String),
    /// The holder has apparently sent all its entries. Another holder may have more.
    Exhausted,
    /// The [`LogHolders`] of the log has changed, or this node's copy has to be opened again.
    Moved,
    /// This node has the whole log, and the log will not grow.
    Complete,
}

impl SourceTask {
    /// Asks the log's holders in rounds, and publishes the result in the feed. Runs until it is cancelled.
    async fn follow(mut self) {
        let mut watches = SourceWatches::new(&self.hub, self.key);
        let mut asked = LogHolders::default();
        loop {
            // Forget results that a change of the holders has made obsolete.
            let log = watches.read_holders(&self.hub, self.key);
            if log != asked {
                self.asked_all = false;
                self.exhausted_holders.clear();
                asked = log.clone();
            }
            self.failed_holders.retain(|holder| log.holders.contains(holder));
            self.cache_failure.take_if(|(holder, _)| !log.holders.contains(holder));
            self.set_silent(self.silent().filter(|silent| self.is_gateway(silent.gateway)));

            match self.round(&log, &mut watches).await {
                PullOutcome::Moved => {}
                PullOutcome::Complete => tokio::select! {
                    () = watches.changed() => {}
                    () = self.offered_failed() => {}
                },
                PullOutcome::Failed | PullOutcome::CacheFailed(_) | PullOutcome::Exhausted => {
                    // No holder has delivered the whole log. Tell the readers, and retry after a delay.
                    self.asked_all = true;
                    let missing = self.failed_holders.clone();
                    let cache_error = self.cache_error();
                    let settled = missing.is_empty() && cache_error.is_none();
                    self.feed.send_modify(|feed| {
                        feed.settled = settled;
                        feed.ended = log.ended;
                        feed.missing = missing;
                        feed.cache_error = cache_error;
                        feed.asked_all = !self.may_be_elsewhere;
                    });

                    let delay = if settled && log.is_lost() { LOST_ATTEMPT_RETRY_DELAY } else { ROUND_RETRY_DELAY };
                    tokio::select! {
                        () = watches.changed() => {}
                        () = sleep(delay) => {}
                        () = self.offered_failed() => {}
                    }
                }
            }
        }
    }

    /// Waits until the file in the feed has failed, plus a delay that prevents reopening it in a busy loop.
    async fn offered_failed(&self) {
        let offered = self.feed.borrow().file.clone();
        match offered {
            Some(file) => file.failed().await,
            None => std::future::pending().await,
        }
        sleep(ROUND_RETRY_DELAY).await;
    }

    /// Asks every holder in turn for the rest of the log. Returns `Complete` or `Moved` as soon as either applies, and
    /// `Failed` if all nodes were asked and the log is still not known to be complete.
    async fn round(&mut self, log: &LogHolders, watches: &mut SourceWatches) -> PullOutcome {
        let (own, is_readable) = self.open_own().await;

        // Check the cache as well. If it is complete, a change such as the attempt's end is no reason to ask holders
        // again.
        if let Some(complete) = [&own, &self.cache].into_iter().flatten().find(|copy| log.is_complete_in(copy)) {
            self.publish(complete.clone(), true, log);
            return PullOutcome::Complete;
        }
        if log.holders.is_empty() {
            // The state names no holder yet. If this node's gateway has begun a copy, that can be read already.
            self.feed.send_modify(|feed| {
                feed.file = own.clone().or(feed.file.take());
                feed.settled = true;
                feed.ended = log.ended;
            });
            return self.wait_until_moved(log, watches, own.as_ref()).await;
        }

        let to_ask = self.holders_to_ask(log);
        if let Some(own) = &own {
            // Offer this node's copy now, however long the others take to answer. They may have the rest.
            self.mark_answered(self.hub.node());
            self.publish(own.clone(), false, log);
        }

        for holder in to_ask {
            let is_this_node = holder == self.hub.node();
            let outcome = match (is_this_node, &own) {
                (true, Some(_)) if log.ended || !log.grows_at(holder) => PullOutcome::Exhausted,
                (true, Some(own)) => {
                    // The local copy will receive the whole log, so cache errors no longer matter.
                    self.cache_failure = None;
                    self.offer(own.clone(), true, log);
                    self.wait_until_moved(log, watches, Some(own)).await
                }
                (true, None) if is_readable => self.handle_no_copy(holder, log),
                (true, None) => PullOutcome::Failed,
                // A node that has left the cluster serves nothing.
                (false, _) if !self.hub.ledger().state().is_member(holder) => self.handle_no_copy(holder, log),
                (false, _) => self.pull(holder, log, watches).await,
            };
            match outcome {
                PullOutcome::Failed => self.mark_missing(holder),
                PullOutcome::CacheFailed(reason) => self.cache_failure = Some((holder, reason)),
                PullOutcome::Exhausted => {}
                outcome => return outcome,
            }
        }

        self.search_second_copy(log, watches).await
    }

    /// Asks the other members for the second copy if a holder has failed. Returns the outcome of the whole round.
    async fn search_second_copy(&mut self, log: &LogHolders, watches: &mut SourceWatches) -> PullOutcome {
        // A running attempt needs no second copy, because its agent resends the log to its next gateway.
        let mut may_be_elsewhere = false;
        if log.ended && !self.failed_holders.is_empty() {
            for other in self.others(log) {
                let outcome = self.pull(other, log, watches).await;
                if matches!(outcome, PullOutcome::Moved | PullOutcome::Complete) {
                    return outcome;
                }
                may_be_elsewhere |= self.is_unanswered;
            }
        }
        self.may_be_elsewhere = may_be_elsewhere && !hodei_state::armed!("bug::silent-copy-counts-as-lost");
        PullOutcome::Failed
    }

    /// The members that the state does not name as holders.
    fn others(&self, log: &LogHolders) -> Vec<NodeId> {
        let state = self.hub.ledger().state();
        let members = state.members().filter(|member| member.removed_at.is_none()).map(|member| member.id);
        members.filter(|id| *id != self.hub.node() && !log.holders.contains(id)).collect()
    }

    /// The holders to ask in this round: all that may have further entries.
    ///
    /// For a lost attempt, each holder counts as missing until it has answered. While any is missing, only the missing
    /// ones are asked.
    fn holders_to_ask(&mut self, log: &LogHolders) -> Vec<NodeId> {
        if log.is_lost() && !self.asked_all {
            self.failed_holders.clone_from(&log.holders);
        }
        let has_answered =
            |holder: &NodeId| log.is_lost() && !self.failed_holders.is_empty() && !self.failed_holders.contains(holder);
        let is_asked = |holder: &NodeId| !has_answered(holder) && !self.exhausted_holders.contains(holder);
        log.holders.iter().copied().filter(is_asked).collect()
    }

    /// Waits until the [`LogHolders`] of the log changes, or this node's copy has to be opened again.
    async fn wait_until_moved(
        &self,
        log: &LogHolders,
        watches: &mut SourceWatches,
        own: Option<&Arc<LogFile>>,
    ) -> PullOutcome {
        let failed = async {
            match own {
                Some(own) => own.failed().await,
                None => std::future::pending().await,
            }
        };
        tokio::pin!(failed);

        loop {
            tokio::select! {
                () = watches.changed() => {}
                () = &mut failed => {
                    sleep(ROUND_RETRY_DELAY).await;
                    return PullOutcome::Moved;
                }
            }
            if watches.read_holders(&self.hub, self.key) != *log {
                return PullOutcome::Moved;
            }
        }
    }

    /// Handles a holder that has left the cluster or has lost its copy. An earlier holder of a lost attempt does not
    /// count as missing, because the agent has resent the same entries to the next holder.
    fn handle_no_copy(&mut self, holder: NodeId, log: &LogHolders) -> PullOutcome {
        if log.is_lost() && log.last != Some(holder) {
            self.mark_answered(holder);
            return PullOutcome::Exhausted;
        }
        PullOutcome::Failed
    }

    /// Clears a holder's earlier failure and cache error. Until it answers, both remain, even during a retry.
    fn mark_answered(&mut self, holder: NodeId) {
        self.failed_holders.retain(|failed| *failed != holder);
        self.cache_failure.take_if(|(of, _)| *of == holder);
    }

    /// Marks a holder as missing. Notifies readers at once, because the next holder may be slow to answer.
    fn mark_missing(&mut self, holder: NodeId) {
        // Other members never count as missing, because they are not known to have any entries.
        let is_holder = LogHolders::of(&self.hub.ledger().state(), self.key).holders.contains(&holder);
        if is_holder && !self.failed_holders.contains(&holder) {
            self.failed_holders.push(holder);
            self.feed.send_modify(|feed| feed.missing.clone_from(&self.failed_holders));
        }
    }

    /// Records a failed request. If `holder` is the gateway, reports it to readers as silent.
    fn handle_no_answer(&mut self, holder: NodeId) -> PullOutcome {
        self.is_unanswered = true;
        if self.is_gateway(holder) {
            let asked = Instant::now();
            let since = self.silent().filter(|silent| silent.gateway == holder).map_or(asked, |silent| silent.since);
            self.set_silent(Some(SilentGateway { gateway: holder, since, last_failed_at: asked }));
        }
        PullOutcome::Failed
    }

    fn silent(&self) -> Option<SilentGateway> {
        self.feed.borrow().silent
    }

    fn set_silent(&self, silent: Option<SilentGateway>) {
        self.feed.send_if_modified(|feed| std::mem::replace(&mut feed.silent, silent) != silent);
    }

    /// Whether the attempt is running and `holder`, another node, is its gateway.
    fn is_gateway(&self, holder: NodeId) -> bool {
        holders::live_gateway(&self.hub.ledger().state(), self.key) == Some(holder) && holder != self.hub.node()
    }

    fn cache_error(&self) -> Option<String> {
        self.cache_failure.as_ref().map(|(_, reason)| reason.clone())
    }

    /// Returns this node's copy, if it has one, and whether opening succeeded.
    async fn open_own(&mut self) -> (Option<Arc<LogFile>>, bool) {
        let hub = self.hub.clone();
        let mut opening = std::pin::pin!(hub.open_copy(self.key, OpenMode::Existing));
        let opened = if let Ok(opened) = timeout(OPEN_GRACE_PERIOD, &mut opening).await {
            opened
        } else {
            self.feed.send_modify(|feed| feed.opening = true);
            let opened = opening.await;
            self.feed.send_modify(|feed| feed.opening = false);
            opened
        };

        match opened {
            Ok(own) => {
                self.own.clone_from(&own);
                self.is_own_broken = false;
                (own, true)
            }
            Err(error) => {
                if !std::mem::replace(&mut self.is_own_broken, true) {
                    let LogKey { job, attempt } = self.key;
                    tracing::warn!(%job, attempt, %error, "cannot open this node's copy of a log");
                }
                (None, false)
            }
        }
    }

    /// Hands `file` to the readers, unless their current file is longer. A holder with fewer entries must not hide the
    /// entries of another holder.
    fn publish(&self, file: Arc<LogFile>, settled: bool, log: &LogHolders) {
        let is_longer =
            |offered: &Arc<LogFile>| !offered.progress().failed && last_sequence(offered) > last_sequence(&file);
        let longer = self.feed.borrow().file.clone().filter(is_longer);
        self.offer(longer.unwrap_or(file), settled, log);
    }

    fn offer(&self, file: Arc<LogFile>, settled: bool, log: &LogHolders) {
        let missing = self.failed_holders.clone();
        let cache_error = self.cache_error();
        let ended = log.ended;
        let asked_all = self.asked_all && !self.may_be_elsewhere;
        let pulled = self.pulled;
        let silent = self.silent();
        let file = Some(file);
        let opening = false;
        self.feed.send_replace(Feed { file, opening, settled, ended, missing, asked_all, pulled, cache_error, silent });
    }
}

fn last_sequence(file: &LogFile) -> u64 {
    file.progress().tally.last_sequence
}

/// Fills the cache from one other holder.
impl SourceTask {
    /// Streams the entries that the cache lacks from `holder`, until the log is complete, the holder fails or has no
    /// more entries, or the log's holders change.
    async fn pull(&mut self, holder: NodeId, log: &LogHolders, watches: &mut SourceWatches) -> PullOutcome {
        self.is_unanswered = false;
        let cache = match self.open_cache().await {
            Ok(cache) => cache,
            Err(error) => {
                if self.cache_failure.is_none() {
                    tracing::warn!(%error, "cannot create a cache file for a log");
                }
                return PullOutcome::CacheFailed(error.to_string());
            }
        };

        let request = v1::PullLogRequest {
            job_id: self.key.job.to_string(),
            attempt: self.key.attempt,
            from_sequence: cache.progress().tally.next(),
            follow: true,
            ..Default::default()
        };
        self.feed.send_if_modified(|feed| std::mem::replace(&mut feed.settled, false));
        let pull_timeout = self.hub.extend_timeout(PULL_TIMEOUT);
        let mut pulled = match timeout(pull_timeout, self.hub.upstream().pull(holder, request)).await {
            Ok(Ok(pulled)) => pulled,
            Ok(Err(error)) => {
                tracing::debug!(holder, error = error.message(), "cannot pull a log");
                return self.handle_no_answer(holder);
            }
            Err(_) => return self.handle_no_answer(holder),
        };

        // A holder whose copy still grows may be silent indefinitely. Any other holder has a deadline, after which the
        // next holder is asked. A `Kind::Mark` response means that the holder has sent all it has so far.
        let mut has_deadline = log.ended || !log.grows_at(holder);
        let mut last_response_at = Instant::now();
        let mut has_mark = false;
        let mut is_reported_missing = false;
        loop {
            let until = last_response_at + if has_mark { pull_timeout } else { BATCH_TIMEOUT.max(pull_timeout) };
            tokio::select! {
                () = sleep_until(until), if has_deadline => {
                    return if has_mark { PullOutcome::Exhausted } else { PullOutcome::Failed };
                }
                // Report a slow holder as missing early: readers that give up before the deadline must learn that their
                // log is incomplete.
                () = sleep_until(last_response_at + pull_timeout), if !has_mark && !is_reported_missing => {
                    is_reported_missing = true;
                    self.mark_missing(holder);
                }
                () = watches.changed() => {
                    // The attempt's end alone is no reason to leave a holder that is still sending. But if the attempt
                    // was lost, the log's length is unknown, so ask all holders.
                    let now = watches.read_holders(&self.hub, self.key);
                    if now.ended && !has_deadline {
                        has_deadline = true;
                        last_response_at = Instant::now();
                    }
                    if now.holders != log.holders || (now.is_lost() && !log.is_lost()) {
                        return PullOutcome::Moved;
                    }
                }
                message = pulled.next() => match message {
                    Some(Ok(v1::PullLogResponse { kind: Some(kind) })) => {
                        // Stop reporting this holder as silent at once, because its last batch may take long to arrive.
                        self.set_silent(self.silent().filter(|silent| silent.gateway != holder));
                        has_mark |= matches!(kind, Kind::Mark(_));
                        if let Some(outcome) = self.handle_response(holder, &cache, kind, log).await {
                            return outcome;
                        }
                        last_response_at = Instant::now();
                    }
                    _ => return self.handle_no_answer(holder),
                },
            }
        }
    }

    /// Handles one response of a holder: a batch of entries, or a mark, which says that the holder has sent all it has.
    /// `asked` describes the holders at the start of the pull. Returns `Some` to end the pull, and `None` to continue.
    async fn handle_response(
        &mut self,
        holder: NodeId,
        cache: &Arc<LogFile>,
        kind: Kind,
        asked: &LogHolders,
    ) -> Option<PullOutcome> {
        let mark = match kind {
            Kind::Batch(batch) => return self.cache_batch(cache, batch).await,
            Kind::Mark(mark) if !mark.unknown => mark,
            Kind::Mark(_) => {
                return Some(self.handle_no_copy(holder, &LogHolders::of(&self.hub.ledger().state(), self.key)));
            }
        };

        // The holder has sent all it has. Wait until those entries are written to the cache.
        let mut progress = cache.watch();
        let written = |p: &Progress| p.failed || p.tally.last_sequence >= mark.last_sequence;
        let has_write_failed = timeout(self.hub.extend_timeout(PULL_TIMEOUT), progress.wait_for(written))
            .await
            .map(|progress| progress.map(|p| p.failed));
        match has_write_failed {
            Ok(Ok(false)) => self.mark_answered(holder),
            Ok(Ok(true)) => return Some(PullOutcome::CacheFailed(WRITE_FAILED.to_owned())),
            _ => return Some(PullOutcome::Failed),
        }

        let log = LogHolders::of(&self.hub.ledger().state(), self.key);
        if !log.ended && log.grows_at(holder) {
            // This holder will receive the whole log, so cache errors with other holders no longer matter.
            self.cache_failure = None;
        }
        let settled = if log.ended { log.is_complete_in(cache) } else { log.grows_at(holder) };
        self.publish(cache.clone(), settled, &log);

        if log.is_complete_in(cache) || (mark.closed && log.worker.is_none()) {
            return Some(PullOutcome::Complete);
        }
        if mark.closed || log.ended {
            // The mark can be `closed` although the attempt still runs in this node's state: either this node has not
            // applied the attempt's end yet, or the holder does not know the attempt yet.
            return Some(PullOutcome::Exhausted);
        }
        if !asked.grows_at(holder) && !log.grows_at(holder) {
            self.exhausted_holders.push(holder);
            return Some(PullOutcome::Exhausted);
        }
        None
    }

    /// Appends a holder's batch to the cache, and offers the cache to readers. Returns `Some` if the pull must end.
    async fn cache_batch(&mut self, cache: &Arc<LogFile>, batch: v1::LogBatch) -> Option<PullOutcome> {
        if log_entries::check(&batch).is_err() {
            return Some(PullOutcome::Failed);
        }
        self.pulled = self.pulled.max(log_entries::last_sequence(&batch));
        if cache.progress().failed {
            return Some(PullOutcome::CacheFailed(WRITE_FAILED.to_owned()));
        }

        let appended = self.hub.append(cache, batch, 0).await;
        let is_offered = self.feed.borrow().file.as_ref().is_some_and(|file| Arc::ptr_eq(file, cache));
        if !is_offered {
            self.publish(cache.clone(), false, &LogHolders::of(&self.hub.ledger().state(), self.key));
        }
        appended.is_err().then_some(PullOutcome::Failed)
    }

    async fn open_cache(&mut self) -> io::Result<Arc<LogFile>> {
        if let Some(cache) = self.cache.as_ref().filter(|cache| !cache.progress().failed) {
            return Ok(cache.clone());
        }
        let cache = self.hub.create_cache(self.key).await?;
        self.cache = Some(cache.clone());
        self.exhausted_holders.clear();
        Ok(cache)
    }
}

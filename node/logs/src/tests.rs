//! The log plane as its clients see it, over a scripted state and other nodes' copies that are kept in memory.

mod bundles;
mod copies;
mod long;
mod lost;
mod running;
mod small;
mod surroundings;

use std::{
    collections::{HashMap, HashSet},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use hodei_api_types::{
    convert::{from_proto, to_proto},
    log_entries,
};
use hodei_common::background::Background;
use hodei_proto::v1::{self, LogBatch, log_event::Kind};
use hodei_state::{
    State,
    command::{Command, LogPartLocation},
    ids::{AttemptRef, Caller, JobId, NodeId, WorkerId},
    job::LogEnd,
};
use hodei_test_support::{
    batches::lines,
    fixture::{ADMIN, JOB, Replica, WORKER},
};
use parking_lot::Mutex;
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::surroundings::Others;
use super::{
    bulk,
    copies::{receive, repair},
    filter::Filter,
    frame::LogKey,
    hub::{CopyResponses, Hub, OpenMode, PullResponses, Upstream},
    ledger::Ledger,
    pull,
    store::PACK_FILES_LEVEL,
    subscribe,
    tally::Tally,
};

struct Nodes {
    replica: Replica,
    level: u32,
    others: Others,
    stop: CancellationToken,
    dir: tempfile::TempDir,
}

impl Nodes {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self {
            replica: Replica::new(),
            level: PACK_FILES_LEVEL,
            others: Others::default(),
            stop: CancellationToken::new(),
            dir,
        }
    }

    /// Each log has a file of its own, however short it is.
    fn without_segments() -> Self {
        let mut nodes = Self::new();
        nodes.level = PACK_FILES_LEVEL - 1;
        nodes
    }

    fn start(&self, node: NodeId) -> Hub {
        let dir = self.dir.path().join(node.to_string());
        let ledger = Arc::new((self.replica.clone(), self.level));
        let upstream = Arc::new(self.others.clone());
        let hub = Hub::start(node, &dir, ledger, upstream, Background::new(self.stop.clone())).unwrap();
        self.others.nodes.lock().insert(node, (hub.clone(), CancellationToken::new()));
        hub
    }

    /// Its agent goes from one gateway to the next.
    fn hand_on(&self, attempt: AttemptRef, holders: &[NodeId]) {
        for (stream, &holder) in (2..).zip(holders) {
            self.replica.attach(stream, holder);
            self.place(attempt, holder);
        }
        assert_eq!(self.holders(attempt), holders);
    }

    fn holders(&self, attempt: AttemptRef) -> Vec<NodeId> {
        let state = self.replica.state();
        state.log_parts(attempt.job, attempt.attempt).flat_map(|part| part.holders.iter().copied()).collect()
    }

    fn kill(&self, node: NodeId) {
        self.others.nodes.lock().remove(&node).unwrap().1.cancel();
    }

    fn place(&self, attempt: AttemptRef, holder: NodeId) {
        let part = LogPartLocation { holder, first_sequence: 1 };
        self.replica.done(Caller::Node(holder), Command::PlaceLog { attempt, part });
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

async fn write(hub: &Hub, attempt: AttemptRef, batch: LogBatch) {
    let key = LogKey { job: attempt.job, attempt: attempt.attempt };
    let file = hub.open_copy(key, OpenMode::OrCreate).await.unwrap().unwrap();
    let last = log_entries::last_sequence(&batch);
    hub.append(&file, batch, 0).await.unwrap();
    file.watch().wait_for(|progress| progress.persisted_sequence() >= last).await.unwrap();
}

/// What a client has seen.
struct Reader {
    events: mpsc::Receiver<Result<v1::LogEvent, Status>>,
}

impl Reader {
    fn open(hub: &Hub, request: &v1::SubscribeLogsRequest) -> Self {
        Self { events: subscribe::serve(hub, JOB, request, Filter::default()) }
    }

    fn follow(hub: &Hub) -> Self {
        Self::open(hub, &v1::SubscribeLogsRequest { follow: true, ..Default::default() })
    }

    async fn next(&mut self) -> Option<Kind> {
        let event = timeout(Duration::from_secs(20), self.events.recv()).await.expect("an event in time");
        event.map(|event| event.unwrap().kind.unwrap())
    }

    /// The text of the next `count` entries, each once and in order.
    async fn text(&mut self, count: u64) -> String {
        let mut text = String::new();
        let mut seen = 0;
        while seen < count {
            match self.next().await {
                Some(Kind::Batch(batch)) => {
                    seen += batch.lens.len() as u64;
                    text.push_str(std::str::from_utf8(&batch.data).unwrap());
                }
                other => panic!("after {text:?}: {other:?}"),
            }
        }
        text
    }

    async fn attempt_end(&mut self) -> v1::AttemptLogEnd {
        match self.next().await {
            Some(Kind::AttemptEnd(end)) => end,
            other => panic!("{other:?}"),
        }
    }
}

fn totals(batches: &[LogBatch]) -> LogEnd {
    let mut tally = Tally::default();
    for batch in batches {
        tally.add(batch);
    }
    let Tally { last_sequence, lines, dropped, bytes, checksum, .. } = tally;
    from_proto::log_end(Some(&v1::LogEnd { last_sequence, lines, dropped, bytes, checksum }))
}

#[tokio::test]
async fn history_then_live_on_the_gateway_and_elsewhere() {
    let nodes = Nodes::new();
    let gateway = nodes.start(1);
    let elsewhere = nodes.start(2);
    let attempt = nodes.replica.assigned();
    let batches = [lines(1, &["a\n", "b\n"]), lines(3, &["c\n"])];
    write(&gateway, attempt, batches[0].clone()).await;
    nodes.place(attempt, 1);

    let mut readers = [Reader::follow(&gateway), Reader::follow(&elsewhere)];
    for reader in &mut readers {
        assert_eq!(reader.text(2).await, "a\nb\n");
    }
    write(&gateway, attempt, batches[1].clone()).await;
    for reader in &mut readers {
        assert_eq!(reader.text(1).await, "c\n");
    }
    nodes.replica.result(attempt, totals(&batches));
    for reader in &mut readers {
        let end = reader.attempt_end().await;
        assert!(end.complete && end.missing_holders.is_empty(), "{end:?}");
        assert!(matches!(reader.next().await, Some(Kind::JobEnd(_))));
        assert!(reader.next().await.is_none());
    }
}

#[tokio::test]
async fn a_subscription_before_the_first_attempt_sees_it_all() {
    let nodes = Nodes::new();
    let gateway = nodes.start(1);
    let elsewhere = nodes.start(2);
    let attempt = nodes.replica.assigned();
    let mut reader = Reader::follow(&elsewhere);
    let batch = lines(1, &["a\n"]);
    write(&gateway, attempt, batch.clone()).await;
    nodes.place(attempt, 1);
    assert_eq!(reader.text(1).await, "a\n");
    nodes.replica.result(attempt, totals(&[batch]));
    assert!(reader.attempt_end().await.complete);
}

/// Ten subscribers of a log on a node that does not hold it cost its holder one stream.
#[tokio::test]
async fn one_upstream_serves_all_subscribers() {
    let nodes = Nodes::new();
    let gateway = nodes.start(1);
    let elsewhere = nodes.start(2);
    let attempt = nodes.replica.assigned();
    write(&gateway, attempt, lines(1, &["a\n"])).await;
    nodes.place(attempt, 1);
    let mut readers: Vec<Reader> = (0..10).map(|_| Reader::follow(&elsewhere)).collect();
    for reader in &mut readers {
        assert_eq!(reader.text(1).await, "a\n");
    }
    assert_eq!(*nodes.others.pulls.lock(), [(1, 1)]);
}

/// The holder dies; the agent delivers to another gateway from the beginning; nobody sees a line twice or misses one.
#[tokio::test]
async fn a_dead_holder_is_replaced_without_a_lost_or_doubled_line() {
    let nodes = Nodes::new();
    let first = nodes.start(1);
    let second = nodes.start(2);
    let reading = nodes.start(3);
    let attempt = nodes.replica.assigned();
    let batches = [lines(1, &["a\n", "b\n"]), lines(3, &["c\n"]), lines(4, &["d\n"])];
    write(&first, attempt, batches[0].clone()).await;
    nodes.place(attempt, 1);
    let mut readers = [Reader::follow(&reading), Reader::follow(&second)];
    for reader in &mut readers {
        assert_eq!(reader.text(2).await, "a\nb\n");
    }
    nodes.kill(1);
    nodes.replica.attach(2, 2);
    for batch in &batches {
        write(&second, attempt, batch.clone()).await;
    }
    nodes.place(attempt, 2);
    for reader in &mut readers {
        assert_eq!(reader.text(2).await, "c\nd\n");
    }
    nodes.replica.result(attempt, totals(&batches));
    for reader in &mut readers {
        assert!(reader.attempt_end().await.complete);
    }
    let from: Vec<_> = nodes.others.pulls.lock().iter().filter(|(node, _)| *node == 2).copied().collect();
    assert_eq!(from, [(2, 3)], "the next holder is asked for what is new only");
}

/// The agent comes back to a gateway that is a holder already: no row of the log changes, the worker's does.
#[tokio::test]
async fn the_worker_is_followed_back_to_an_earlier_gateway() {
    let nodes = Nodes::new();
    let first = nodes.start(1);
    let second = nodes.start(2);
    let reading = nodes.start(3);
    let attempt = nodes.replica.assigned();
    for (hub, node) in [(&first, 1), (&second, 2)] {
        write(hub, attempt, lines(1, &["a\n"])).await;
        nodes.place(attempt, node);
    }
    nodes.replica.attach(2, 2);
    let mut reader = Reader::follow(&reading);
    assert_eq!(reader.text(1).await, "a\n");
    nodes.replica.attach(3, 1);
    write(&first, attempt, lines(2, &["b\n"])).await;
    assert_eq!(reader.text(1).await, "b\n");
}

#[tokio::test]
async fn a_lost_attempt_ends_incomplete_and_the_next_one_follows() {
    let nodes = Nodes::new();
    let gateway = nodes.start(1);
    let attempt = nodes.replica.assigned();
    write(&gateway, attempt, lines(1, &["a\n"])).await;
    nodes.place(attempt, 1);
    let mut reader = Reader::follow(&gateway);
    assert_eq!(reader.text(1).await, "a\n");
    nodes.replica.done(Caller::Node(1), Command::AttemptLost { attempt });
    let end = reader.attempt_end().await;
    assert!(!end.complete && end.log.is_none(), "{end:?}");

    let attempt = nodes.replica.assign(2);
    let batch = lines(1, &["again\n"]);
    write(&gateway, attempt, batch.clone()).await;
    nodes.place(attempt, 1);
    assert_eq!(reader.text(1).await, "again\n");
    nodes.replica.result(attempt, totals(&[batch]));
    assert!(reader.attempt_end().await.complete);
    assert!(matches!(reader.next().await, Some(Kind::JobEnd(_))));
}

/// Also while they are asked once more.
#[tokio::test(start_paused = true)]
async fn holders_that_do_not_answer_are_named() {
    for is_frozen in [false, true] {
        let nodes = Nodes::new();
        let reading = nodes.start(3);
        let attempt = nodes.replica.assigned();
        nodes.place(attempt, 2);
        if is_frozen {
            nodes.others.frozen.lock().insert(2);
        }
        nodes.replica.result(attempt, totals(&[lines(1, &["a\n"])]));
        nodes.replica.detach(1);
        let mut reader = Reader::follow(&reading);
        let end = reader.attempt_end().await;
        assert_eq!((end.complete, end.missing_holders), (false, vec!["2".to_owned()]), "frozen: {is_frozen}");
        assert!(matches!(reader.next().await, Some(Kind::JobEnd(_))));
        let last = reader.events.recv().await.unwrap().unwrap_err();
        assert_eq!(last.message(), "output of attempt 1 is on nodes that do not answer: 2");
    }
}

/// Unless a member, or somebody who was not asked yet, may have the rest.
#[tokio::test(start_paused = true)]
async fn what_has_left_the_cluster_with_its_holder_is_told_to_be_lost() {
    // Holders, whether the one that leaves is frozen, whether the worker is removed, and how many lines are told lost.
    let cases: [(&[NodeId], _, _, _); 6] = [
        (&[2], false, false, Some(1)),
        (&[2], false, true, Some(1)),
        (&[1, 2], false, false, None),
        (&[2, 1], false, false, None),
        (&[2], true, false, Some(1)),
        // Node 1 is down, and may have the second copy.
        (&[2], false, false, None),
    ];
    for (holders, is_frozen, is_removed, gone) in cases {
        let nodes = Nodes::new();
        let reading = nodes.start(3);
        let _other = gone.map(|_| nodes.start(1));
        let attempt = nodes.replica.assigned();
        holders.iter().for_each(|&holder| nodes.place(attempt, holder));
        if is_frozen {
            nodes.others.frozen.lock().insert(2);
        }
        nodes.replica.done(Caller::Admin(ADMIN), Command::RemoveNode { node: 2 });
        nodes.replica.result(attempt, totals(&[lines(1, &["a\n"])]));
        nodes.replica.detach(1);
        if is_removed {
            nodes.replica.done(Caller::Admin(ADMIN), Command::RemoveWorker { worker: WORKER, force: false });
        }
        let begun = Instant::now();
        let end = Reader::follow(&reading).attempt_end().await;
        // A worker that is there may be on its way to another gateway with them.
        assert_eq!(begun.elapsed() < Duration::from_secs(5), is_removed, "{holders:?} after {:?}", begun.elapsed());
        assert_eq!(
            (end.gone, end.lost),
            (gone.is_some(), gone.unwrap_or_default()),
            "{holders:?}, frozen: {is_frozen}"
        );
        assert!(!end.complete && end.missing_holders.contains(&"2".to_owned()));
    }
}

/// Its gateway's disk may be full for a while; nobody else is said to have the rest.
#[tokio::test]
async fn what_an_agent_has_yet_to_deliver_is_waited_for() {
    for is_delivered in [true, false] {
        let nodes = Nodes::new();
        let gateway = nodes.start(1);
        let elsewhere = nodes.start(2);
        let attempt = nodes.replica.assigned();
        let batches = [lines(1, &["a\n"]), lines(2, &["b\n"])];
        write(&gateway, attempt, batches[0].clone()).await;
        nodes.place(attempt, 1);
        nodes.replica.result(attempt, totals(&batches));
        let mut reader = Reader::follow(&elsewhere);
        assert_eq!(reader.text(1).await, "a\n");
        tokio::time::pause();
        assert!(timeout(Duration::from_secs(45), reader.events.recv()).await.is_err(), "it gave up");
        if is_delivered {
            // What threads do takes its time.
            tokio::time::resume();
            write(&gateway, attempt, batches[1].clone()).await;
            assert_eq!(reader.text(1).await, "b\n");
        }
        let end = reader.attempt_end().await;
        assert_eq!((end.complete, end.missing_holders), (is_delivered, vec![]));
        if !is_delivered {
            tokio::time::resume();
        }
    }
}

#[tokio::test]
async fn a_node_that_cannot_cache_an_ended_log_passes_it_through() {
    let nodes = Nodes::new();
    let gateway = nodes.start(1);
    let elsewhere = nodes.start(2);
    let attempt = nodes.replica.assigned();
    let batch = lines(1, &["a\n", "b\n"]);
    write(&gateway, attempt, batch.clone()).await;
    nodes.place(attempt, 1);
    // What should be a directory is a file.
    std::fs::write(nodes.dir.path().join("2").join("cache"), "").unwrap();
    let mut early = Reader::follow(&elsewhere);
    nodes.replica.result(attempt, totals(&[batch]));
    assert_eq!(early.text(2).await, "a\nb\n");
    assert!(early.attempt_end().await.complete);
    for (follow, tail) in [(true, 0), (false, 0), (false, 5)] {
        let mut reader = Reader::open(&elsewhere, &v1::SubscribeLogsRequest { follow, tail, ..Default::default() });
        assert_eq!(reader.text(2).await, "a\nb\n");
        assert!(reader.attempt_end().await.complete);
    }
}

#[tokio::test]
async fn without_follow_there_is_what_there_is() {
    let nodes = Nodes::new();
    let gateway = nodes.start(1);
    let elsewhere = nodes.start(2);
    let attempt = nodes.replica.assigned();
    write(&gateway, attempt, lines(1, &["a\n", "b\n", "c\n"])).await;
    nodes.place(attempt, 1);
    for hub in [&gateway, &elsewhere] {
        let mut reader = Reader::open(hub, &v1::SubscribeLogsRequest::default());
        assert_eq!(reader.text(3).await, "a\nb\nc\n");
        assert!(reader.next().await.is_none());
        let mut reader = Reader::open(hub, &v1::SubscribeLogsRequest { tail: 2, ..Default::default() });
        assert_eq!(reader.text(2).await, "b\nc\n");
        assert!(reader.next().await.is_none());
        let mut reader = Reader::open(hub, &v1::SubscribeLogsRequest { since_ms: 1_020, ..Default::default() });
        assert_eq!(reader.text(1).await, "c\n");
        let mut reader = Reader::open(hub, &v1::SubscribeLogsRequest { from_sequence: 3, ..Default::default() });
        assert_eq!(reader.text(1).await, "c\n");
    }
}

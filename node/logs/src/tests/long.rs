//! Long logs: what is read of them, and what readers see while that takes its time.

use super::*;

/// Some batches that have several checkpoints, and the figures that their agent reports.
fn long() -> (Vec<LogBatch>, LogEnd) {
    let line = format!("{}\n", "x".repeat(99));
    let batches: Vec<_> = (0..30).map(|at| lines(at * 2 + 1, &[&line, &line])).collect();
    let totals = totals(&batches);
    (batches, totals)
}

/// These nodes have all of an ended attempt's log on their disks.
async fn ended(nodes: &Nodes, hubs: &[&Hub]) -> LogKey {
    let attempt = nodes.replica.assigned();
    let key = LogKey { job: attempt.job, attempt: attempt.attempt };
    let (batches, totals) = long();
    for hub in hubs {
        for batch in &batches {
            write(hub, attempt, batch.clone()).await;
        }
        let file = hub.open_copy(key, OpenMode::Existing).await.unwrap().unwrap();
        file.watch().wait_for(|progress| progress.durable == 60).await.unwrap();
    }
    nodes.hand_on(attempt, &hubs.iter().map(|hub| hub.node()).collect::<Vec<_>>());
    nodes.replica.result(attempt, totals);
    key
}

#[tokio::test]
async fn the_end_of_a_log_comes_without_its_beginning() {
    let nodes = Nodes::without_segments();
    let gateway = nodes.start(1);
    let elsewhere = nodes.start(2);
    ended(&nodes, &[&gateway]).await;
    for follow in [false, true] {
        for request in [
            v1::SubscribeLogsRequest { tail: 3, follow, ..Default::default() },
            v1::SubscribeLogsRequest { from_sequence: 58, attempt: 1, follow, ..Default::default() },
        ] {
            let mut reader = Reader::open(&elsewhere, &request);
            assert_eq!(reader.text(3).await.len(), 300);
            assert!(reader.attempt_end().await.complete);
        }
    }
    assert_eq!(*nodes.others.pulls.lock(), [(1, 58); 4]);
}

#[tokio::test]
async fn a_log_is_searched_where_it_is() {
    for is_earlier in [false, true] {
        let nodes = Nodes::without_segments();
        let gateway = nodes.start(1);
        let elsewhere = nodes.start(2);
        let attempt = nodes.replica.assigned();
        let batches = [lines(1, &["error 1\n", "fine\n"]), lines(3, &["fine\n"]), lines(4, &["error 2\n", "fine\n"])];
        for batch in &batches {
            write(&gateway, attempt, batch.clone()).await;
        }
        nodes.place(attempt, 1);
        nodes.replica.result(attempt, totals(&batches));
        if is_earlier {
            nodes.others.earlier.lock().insert(1);
        }
        let filter = Filter::new("^error", 0).await.unwrap();
        let wanted = v1::SubscribeLogsRequest::default();
        let mut reader = Reader { events: subscribe::serve(&elsewhere, JOB, &wanted, filter) };
        assert_eq!(reader.text(2).await, "error 1\nerror 2\n", "also if the holder cannot search");
        assert!(reader.attempt_end().await.complete);
        assert_eq!(*nodes.others.pulls.lock(), [(1, 1)]);
    }
}

/// The gateway is asked first. It lacks the end, or is dead.
#[tokio::test]
async fn the_end_of_a_log_comes_from_whoever_has_it() {
    for is_dead in [false, true] {
        let nodes = Nodes::without_segments();
        let [gateway, whole, elsewhere] = [1, 2, 3].map(|node| nodes.start(node));
        let attempt = nodes.replica.assigned();
        let (batches, totals) = long();
        write(&gateway, attempt, batches[0].clone()).await;
        for batch in batches {
            write(&whole, attempt, batch).await;
        }
        nodes.hand_on(attempt, &[2, 1]);
        nodes.replica.result(attempt, totals);
        if is_dead {
            nodes.kill(1);
        }
        let mut reader = Reader::open(&elsewhere, &v1::SubscribeLogsRequest { tail: 1, ..Default::default() });
        assert_eq!(reader.text(1).await.len(), 100);
        assert!(reader.attempt_end().await.complete);
        assert_eq!(*nodes.others.pulls.lock(), [(1, 60), (2, 60)]);
    }
}

/// Nobody reads the beginning of a long log to open it. Whoever finds damage there gets the rest from another node.
#[tokio::test]
async fn what_is_damaged_on_one_node_is_read_from_another() {
    let nodes = Nodes::without_segments();
    let reading = nodes.start(1);
    let other = nodes.start(2);
    let key = ended(&nodes, &[&reading, &other]).await;
    let path = nodes.dir.path().join("1").join(key.job.to_string()).join("1.1.log");
    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&path, bytes).unwrap();
    for follow in [true, false] {
        let mut reader = Reader::open(&reading, &v1::SubscribeLogsRequest { follow, ..Default::default() });
        assert_eq!(reader.text(60).await.len(), 6_000);
        assert!(reader.attempt_end().await.complete);
    }
}

/// A log of an earlier version has no index, and all of it is read to open it.
#[tokio::test]
async fn a_log_is_not_empty_while_it_is_opened() {
    for follow in [true, false] {
        let nodes = Nodes::without_segments();
        let hub = nodes.start(1);
        let key = ended(&nodes, &[&hub]).await;
        let slot = hub.slot(key);
        let opening = slot.lock().await;
        tokio::time::pause();
        let mut reader = Reader::open(&hub, &v1::SubscribeLogsRequest { follow, ..Default::default() });
        assert!(timeout(Duration::from_secs(40), reader.events.recv()).await.is_err(), "it looks empty");
        tokio::time::resume();
        drop(opening);
        assert_eq!(reader.text(60).await.len(), 6_000);
    }
}

/// It has taken the request, and its disk hangs.
#[tokio::test(start_paused = true)]
async fn a_log_is_not_empty_while_its_holder_begins_to_answer() {
    let nodes = Nodes::without_segments();
    let reading = nodes.start(1);
    let attempt = nodes.replica.assigned();
    nodes.place(attempt, 2);
    nodes.others.hanging.lock().insert(2);
    nodes.replica.result(attempt, long().1);
    let mut reader = Reader::open(&reading, &v1::SubscribeLogsRequest::default());
    assert_eq!(reader.attempt_end().await.missing_holders, ["2"]);
}

/// While the attempt runs, nobody may read the damaged part before the agent has forgotten it.
#[tokio::test]
async fn damage_to_a_running_log_is_found_without_a_reader() {
    let nodes = Nodes::without_segments();
    let attempt = nodes.replica.assigned();
    let key = LogKey { job: attempt.job, attempt: attempt.attempt };
    let before = nodes.start(1);
    for batch in long().0 {
        write(&before, attempt, batch).await;
    }
    let file = before.open_copy(key, OpenMode::Existing).await.unwrap().unwrap();
    file.watch().wait_for(|progress| progress.durable == 60).await.unwrap();
    let path = nodes.dir.path().join("1").join(key.job.to_string()).join("1.1.log");
    // The index comes a moment after the entries.
    let is_indexed = async {
        while crate::file::LogFile::open(&path, key, crate::file::LogFileKind::Copy).unwrap().unverified_len() <= 200 {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    timeout(Duration::from_secs(20), is_indexed).await.expect("an index");
    let mut bytes = std::fs::read(&path).unwrap();
    bytes[200] ^= 1;
    std::fs::write(&path, bytes).unwrap();

    let after = nodes.start(1);
    let file = after.open_copy(key, OpenMode::OrCreate).await.unwrap().unwrap();
    assert_eq!(file.progress().tally.last_sequence, 60, "only its end was read");
    timeout(Duration::from_secs(20), file.failed()).await.expect("the damage is found");
    let file = after.open_copy(key, OpenMode::OrCreate).await.unwrap().unwrap();
    assert_eq!(file.progress().tally.last_sequence, 0, "the agent is asked for all of it");
}

/// The gateway of an ended attempt's worker has only the beginning of its log: the last lines are those of the whole.
#[tokio::test]
async fn the_tail_is_that_of_the_longest_copy() {
    let nodes = Nodes::without_segments();
    let first = nodes.start(1);
    let second = nodes.start(2);
    let reading = nodes.start(3);
    let attempt = nodes.replica.assigned();
    let batches = [lines(1, &["a\n", "b\n"]), lines(3, &["c\n", "d\n", "e\n"])];
    write(&first, attempt, batches[0].clone()).await;
    nodes.place(attempt, 1);
    for batch in &batches {
        write(&second, attempt, batch.clone()).await;
    }
    nodes.place(attempt, 2);
    nodes.replica.result(attempt, totals(&batches));
    for hub in [&first, &second, &reading] {
        let mut reader = Reader::open(hub, &v1::SubscribeLogsRequest { tail: 2, ..Default::default() });
        assert_eq!(reader.text(2).await, "d\ne\n");
        assert!(reader.attempt_end().await.complete);
    }
}

//! Second copies: what the partner has, and who has to have which log.

use super::*;
use crate::{
    copies::{expected_holders, partner, send::Copies},
    file::LogFile,
};

fn key(attempt: AttemptRef) -> LogKey {
    LogKey { job: attempt.job, attempt: attempt.attempt }
}

async fn file(hub: &Hub, attempt: AttemptRef) -> Arc<LogFile> {
    hub.open_copy(key(attempt), OpenMode::OrCreate).await.unwrap().unwrap()
}

async fn append(hub: &Hub, file: &Arc<LogFile>, batch: LogBatch) {
    hub.append(file, batch, 0).await.unwrap();
}

async fn copied(file: &LogFile, sequence: u64) {
    let copied = file.watch().wait_for(|progress| progress.copied == sequence).await.map(|progress| *progress);
    assert_eq!(copied.unwrap().tally.last_sequence, sequence);
}

#[test]
fn the_next_member_keeps_the_second_copy() {
    let state = Replica::new().state();
    let partners = [1, 2, 3].map(|node| partner(&state, node, |_| false));
    assert_eq!(partners, [Some(2), Some(3), Some(1)]);
    assert_eq!((partner(&state, 1, |node| node == 2), partner(&state, 1, |_| true)), (Some(3), None));
    assert_eq!(expected_holders(&state, 3, |_| false), [3, 1]);
    assert_eq!(expected_holders(&state, 3, |node| node == 3), [1, 2], "the last holder is gone");
    assert_eq!(expected_holders(&state, 2, |node| node == 3), [2, 1]);
}

#[tokio::test]
async fn the_partner_gets_the_same_log_as_it_grows() {
    let nodes = Nodes::new();
    let hub = nodes.start(1);
    let partner = nodes.start(2);
    let attempt = nodes.replica.assigned();
    let copies = Copies::start(&hub);
    let own = file(&hub, attempt).await;
    copies.follow(&own);
    append(&hub, &own, lines(1, &["a\n", "b\n"])).await;
    copied(&own, 2).await;
    // The stream breaks, and the partner comes back with what it has.
    nodes.kill(2);
    drop(partner);
    append(&hub, &own, lines(3, &["c\n"])).await;
    let partner = nodes.start(2);
    copied(&own, 3).await;
    append(&hub, &own, lines(4, &["d\n"])).await;
    copied(&own, 4).await;
    let second = file(&partner, attempt).await.progress();
    assert_eq!((second.tally, second.awaits_copy), (own.progress().tally, false));
}

#[tokio::test]
async fn a_copy_that_differs_begins_anew() {
    let nodes = Nodes::new();
    let hub = nodes.start(1);
    let partner = nodes.start(2);
    let attempt = nodes.replica.assigned();
    // The machine of the agent lost power, and repeats sequences with other lines.
    write(&partner, attempt, lines(1, &["a\n", "lost\n", "lost\n"])).await;
    let own = file(&hub, attempt).await;
    Copies::start(&hub).follow(&own);
    append(&hub, &own, lines(1, &["a\n", "b\n", "c\n"])).await;
    copied(&own, 3).await;
    assert_eq!(file(&partner, attempt).await.progress().tally, own.progress().tally);
}

#[tokio::test]
async fn a_log_is_read_after_its_only_holder_has_gone() {
    let nodes = Nodes::new();
    let hubs = [nodes.start(1), nodes.start(2), nodes.start(3)];
    let attempt = nodes.replica.assigned();
    let own = file(&hubs[0], attempt).await;
    Copies::start(&hubs[0]).follow(&own);
    append(&hubs[0], &own, lines(1, &["a\n", "b\n"])).await;
    nodes.place(attempt, 1);
    copied(&own, 2).await;
    nodes.replica.result(attempt, totals(&[lines(1, &["a\n", "b\n"])]));
    nodes.kill(1);
    for hub in &hubs[1..] {
        let mut reader = Reader::open(hub, &v1::SubscribeLogsRequest::default());
        assert_eq!(reader.text(2).await, "a\nb\n", "node {}", hub.node());
        assert!(reader.attempt_end().await.complete);
    }
}

#[tokio::test]
async fn a_node_fetches_the_logs_that_it_should_have() {
    let nodes = Nodes::new();
    let first = nodes.start(1);
    let second = nodes.start(2);
    let attempt = nodes.replica.assigned();
    write(&first, attempt, lines(1, &["a\n", "b\n"])).await;
    nodes.place(attempt, 1);
    nodes.replica.result(attempt, totals(&[lines(1, &["a\n", "b\n"])]));
    repairs_one_log(&second, 1).await;
    assert_eq!(file(&second, attempt).await.progress().tally, file(&first, attempt).await.progress().tally);
}

/// Lets a node look until it has missed one log of this last holder, and misses it no more.
async fn repairs_one_log(hub: &Hub, last_holder: NodeId) {
    let told = repair::SharedMissingLogs::default();
    let looking = tokio::spawn(repair::run(hub.clone(), told.clone()));
    let look = async |wanted: &[(NodeId, u64)]| {
        let wanted = wanted.iter().copied().collect();
        while told.lock().scanned_at_ms == 0 || told.lock().by_holder != wanted {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(20), look(&[(last_holder, 1)])).await.expect("it knows what it lacks");
    timeout(Duration::from_secs(20), look(&[])).await.expect("it has fetched the log");
    looking.abort();
}

#[tokio::test]
async fn two_nodes_get_the_longest_copy_of_a_lost_attempt() {
    let nodes = Nodes::new();
    let [earlier, last, partner] = [1, 2, 3].map(|node| nodes.start(node));
    let attempt = nodes.replica.assigned();
    write(&earlier, attempt, lines(1, &["a\n", "b\n"])).await;
    write(&last, attempt, lines(1, &["a\n"])).await;
    nodes.hand_on(attempt, &[1, 2]);
    nodes.replica.done(Caller::Node(1), Command::AttemptLost { attempt });
    tokio::join!(repairs_one_log(&last, 2), repairs_one_log(&partner, 2));
    for hub in [&last, &partner] {
        assert_eq!(file(hub, attempt).await.progress().tally, file(&earlier, attempt).await.progress().tally);
    }
}

#[tokio::test]
async fn a_running_log_is_fetched_while_its_agent_is_away() {
    let nodes = Nodes::new();
    let [gateway, partner] = [1, 2].map(|node| nodes.start(node));
    let attempt = nodes.replica.assigned();
    write(&gateway, attempt, lines(1, &["a\n", "b\n"])).await;
    nodes.hand_on(attempt, &[1]);
    nodes.replica.detach(2);
    repairs_one_log(&partner, 1).await;
    assert_eq!(file(&partner, attempt).await.progress().tally, file(&gateway, attempt).await.progress().tally);
}

#[tokio::test]
async fn a_log_that_does_not_grow_goes_to_the_next_partner() {
    let nodes = Nodes::new();
    let [hub, _removed, next] = [1, 2, 3].map(|node| nodes.start(node));
    let attempt = nodes.replica.assigned();
    let own = file(&hub, attempt).await;
    let copies = Copies::start(&hub);
    copies.follow(&own);
    append(&hub, &own, lines(1, &["a\n", "b\n"])).await;
    copied(&own, 2).await;
    nodes.replica.done(Caller::Admin(ADMIN), Command::RemoveNode { node: 2 });
    let removed_at = nodes.replica.state().stamp();
    let is_confirmed = || Some(*copies.backlog.lock()).is_some_and(|it| it.logs == 0 && it.counted_at >= removed_at);
    let confirmed = async {
        while !is_confirmed() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(Duration::from_secs(20), confirmed).await.expect("the backlog empties");
    assert_eq!(file(&next, attempt).await.progress().tally, own.progress().tally);
}

#[tokio::test]
async fn the_next_member_stands_in_for_a_full_partner() {
    let nodes = Nodes::new();
    let [hub, full, next] = [1, 2, 3].map(|node| nodes.start(node));
    full.set_full(true);
    let attempt = nodes.replica.assigned();
    let own = file(&hub, attempt).await;
    Copies::start(&hub).follow(&own);
    append(&hub, &own, lines(1, &["a\n", "b\n"])).await;
    timeout(Duration::from_secs(10), copied(&own, 2)).await.expect("the agent does not wait long");
    assert_eq!(file(&next, attempt).await.progress().tally, own.progress().tally);
    assert!(full.open_copy(key(attempt), OpenMode::Existing).await.unwrap().is_none());
}

/// The other nodes, which are full, and a log of two lines that they have refused for three seconds.
async fn refused_by_all(nodes: &Nodes) -> ([Hub; 2], Arc<LogFile>) {
    let hub = nodes.start(1);
    let others = [2, 3].map(|node| nodes.start(node));
    others.iter().for_each(|other| other.set_full(true));
    let copies = Copies::start(&hub);
    // Until the sender has chosen a partner, no log waits for its copy.
    tokio::task::yield_now().await;
    let own = file(&hub, nodes.replica.assigned()).await;
    copies.follow(&own);
    append(&hub, &own, lines(1, &["a\n", "b\n"])).await;
    timeout(Duration::from_secs(3), copied(&own, 2)).await.expect_err("no node takes it");
    (others, own)
}

#[tokio::test(start_paused = true)]
async fn a_log_is_copied_as_soon_as_any_member_has_space_again() {
    for freed in 0..2 {
        let nodes = Nodes::new();
        let (others, own) = refused_by_all(&nodes).await;
        others[freed].set_full(false);
        timeout(Duration::from_secs(2), copied(&own, 2)).await.expect("the member is asked again");
    }
}

#[tokio::test(start_paused = true)]
async fn an_agent_keeps_a_refused_log_for_a_bounded_time() {
    let nodes = Nodes::new();
    let (_others, own) = refused_by_all(&nodes).await;
    assert!(own.progress().awaits_copy);
    let mut progress = own.watch();
    let released = progress.wait_for(|progress| !progress.awaits_copy);
    timeout(Duration::from_secs(9), released).await.expect("the agent may forget it").unwrap();
}

/// Asks a node to replace its copy by another one. Returns whether it has kept its own.
async fn keeps_its_copy(hub: &Hub, attempt: AttemptRef) -> bool {
    let before = file(hub, attempt).await.progress().tally;
    let job_id = attempt.job.to_string();
    let batch = Some(lines(1, &["other\n"]));
    let request = v1::CopyLogsRequest { job_id, attempt: attempt.attempt, batch, anew: true };
    let requests = futures::stream::iter([Ok(request)]).chain(futures::stream::pending());
    let answer = receive::serve(hub, requests).recv().await.unwrap().unwrap();
    answer.own && file(hub, attempt).await.progress().tally == before
}

#[tokio::test]
async fn an_old_gateway_replaces_neither_the_original_nor_a_whole_copy() {
    let nodes = Nodes::new();
    let [other, gateway, partner] = [1, 2, 3].map(|node| nodes.start(node));
    let attempt = nodes.replica.assigned();
    for hub in [&gateway, &partner] {
        write(hub, attempt, lines(1, &["a\n", "b\n"])).await;
    }
    write(&other, attempt, lines(1, &["a\n"])).await;
    nodes.hand_on(attempt, &[2]);
    assert!(keeps_its_copy(&gateway, attempt).await);
    nodes.replica.result(attempt, totals(&[lines(1, &["a\n", "b\n"])]));
    assert!(keeps_its_copy(&partner, attempt).await);
    assert!(!keeps_its_copy(&other, attempt).await);
}

#[tokio::test]
async fn the_old_and_the_new_gateway_both_get_answers() {
    let nodes = Nodes::new();
    let partner = nodes.start(3);
    let attempt = nodes.replica.assigned();
    let mut gateways = [(); 2].map(|()| {
        let (requests, received) = futures::channel::mpsc::unbounded();
        (requests, receive::serve(&partner, received))
    });
    for (sequence, gateway) in (1..).zip([0, 1, 0, 1]) {
        let (requests, answers) = &mut gateways[gateway];
        let job_id = attempt.job.to_string();
        let batch = Some(lines(sequence, &["a\n"]));
        let request = v1::CopyLogsRequest { job_id, attempt: attempt.attempt, batch, anew: false };
        requests.unbounded_send(Ok(request)).unwrap();
        let answer = timeout(Duration::from_secs(10), answers.recv()).await.expect("an answer");
        assert_eq!(answer.unwrap().unwrap().last_sequence, sequence);
    }
}

#[tokio::test]
async fn a_removed_log_takes_no_space_although_it_is_open() {
    let nodes = Nodes::without_segments();
    let hub = nodes.start(1);
    let partner = nodes.start(2);
    let attempt = nodes.replica.assigned();
    let batch = lines(1, &["a\n"]);

    let own = file(&hub, attempt).await;
    Copies::start(&hub).follow(&own);
    append(&hub, &own, batch.clone()).await;
    copied(&own, 1).await;
    let cache = partner.create_cache(key(attempt)).await.unwrap();

    nodes.replica.result(attempt, totals(&[batch]));
    nodes.replica.done(Caller::Node(1), Command::RemoveJobs { jobs: vec![JOB] });
    for hub in [&hub, &partner] {
        let on_disk = std::fs::File::open(hub.store().path(key(attempt))).unwrap();
        hub.sweep().await.unwrap();
        assert_eq!(on_disk.metadata().unwrap().len(), 0, "node {}", hub.node());
    }
    assert!(cache.is_truncated());
    assert_eq!(partner.store().cached_bytes(), 0);
}

//! Small logs: they share pack files, move to files of their own, and are read in bulk.

use std::{fs, path::PathBuf};

use hodei_test_support::fixture::submission;

use super::*;
use crate::{
    copies::send::Copies,
    file::{LogFile, small::SMALL_BYTES},
    merge::{self, NamedJob},
};

fn key(attempt: AttemptRef) -> LogKey {
    LogKey { job: attempt.job, attempt: attempt.attempt }
}

async fn open(hub: &Hub, key: LogKey) -> Arc<LogFile> {
    hub.open_copy(key, OpenMode::OrCreate).await.unwrap().unwrap()
}

async fn durable(file: &LogFile, sequence: u64) {
    let mut progress = file.watch();
    timeout(Duration::from_secs(20), progress.wait_for(|now| now.durable >= sequence)).await.unwrap().unwrap();
}

/// All files of a node, below its directory of logs.
fn files(hub: &Hub) -> Vec<PathBuf> {
    let below = |dir: PathBuf| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
    below(hub.store().dir().to_owned()).flat_map(below).collect()
}

async fn text(hub: &Hub, key: LogKey) -> Option<String> {
    let (batches, _) = hub.open_copy(key, OpenMode::Existing).await.unwrap()?.read(0, 1 << 20).unwrap();
    Some(batches.iter().map(|batch| std::str::from_utf8(&batch.data).unwrap()).collect())
}

/// Jobs that have printed their number and ended. Node 1 is their holder, and these nodes have their logs.
async fn ended_jobs(nodes: &Nodes, count: u32, hubs: &[&Hub]) -> Vec<LogKey> {
    let mut keys = Vec::new();
    let mut files = Vec::new();
    for number in 0..count {
        let job = JobId(0x1000 + u128::from(number));
        let mut submitted = submission();
        let Command::SubmitJob(submit) = &mut submitted.command else { unreachable!() };
        submit.job = job;
        nodes.replica.done(submitted.caller, submitted.command);
        let attempt = nodes.replica.assign_job(job, 1);
        let batch = lines(1, &[&format!("{number}\n")]);
        for hub in hubs {
            let file = open(hub, key(attempt)).await;
            hub.append(&file, batch.clone(), 0).await.unwrap();
            files.push(file);
        }
        nodes.place(attempt, 1);
        nodes.replica.result(attempt, totals(&[batch]));
        keys.push(key(attempt));
    }
    for file in files {
        durable(&file, 1).await;
    }
    keys
}

fn merge(hub: &Hub, keys: &[LogKey]) -> mpsc::Receiver<Result<v1::MergedLog, Status>> {
    merge::serve(hub, merge_request(keys))
}

pub(super) fn merge_request(keys: &[LogKey]) -> merge::Request {
    let jobs = keys.iter().map(|key| NamedJob { job: key.job, name: String::new() }).collect();
    let future_jobs = None;
    let filter = Filter::default();
    let without_job_ends = false;
    merge::Request { jobs, follow: false, future_jobs, since_ms: 0, tail: 0, attempt: 0, filter, without_job_ends }
}

/// The numbers that these jobs have printed, sorted. Each log must end as complete.
async fn merged(hub: &Hub, keys: &[LogKey]) -> Vec<u32> {
    let mut logs = merge(hub, keys);
    let mut numbers = Vec::new();
    let mut complete = 0;
    let mut ended = 0;
    while let Some(log) = timeout(Duration::from_secs(20), logs.recv()).await.expect("an event in time") {
        match log.unwrap().event.unwrap().kind.unwrap() {
            Kind::Batch(batch) => numbers.push(std::str::from_utf8(&batch.data).unwrap().trim().parse().unwrap()),
            Kind::AttemptEnd(end) => complete += usize::from(end.complete),
            Kind::JobEnd(_) => ended += 1,
            Kind::Notice(notice) => panic!("{notice:?}"),
        }
    }
    assert_eq!((complete, ended), (keys.len(), keys.len()));
    numbers.sort_unstable();
    numbers
}

#[tokio::test]
async fn small_logs_share_a_file_from_level_4_on_and_earlier_ones_stay_readable() {
    let mut nodes = Nodes::without_segments();
    let hub = nodes.start(1);
    let old = ended_jobs(&nodes, 3, &[&hub]).await;
    assert!(files(&hub).iter().filter(|path| path.ends_with("1.1.log")).count() == 3 && files(&hub).len() == 3);

    nodes.level = 4;
    let hub = nodes.start(1);
    let new = (1..=20).map(|job| AttemptRef { job: JobId(job), attempt: 1, fence: 0 });
    futures::future::join_all(new.map(|attempt| write(&hub, attempt, lines(1, &["new\n"])))).await;
    assert_eq!(files(&hub).len(), 4);
    assert_eq!(merged(&nodes.start(3), &old).await, [0, 1, 2]);
    assert!(nodes.others.pulls.lock().is_empty(), "they are read in bulk, too");
}

#[tokio::test]
async fn a_log_that_grows_or_goes_on_moves_to_a_file_while_it_is_read() {
    for (line, count) in [("x".repeat(SMALL_BYTES / 2) + "\n", 3), ("x\n".to_owned(), 6)] {
        let nodes = Nodes::new();
        let hub = nodes.start(1);
        let partner = nodes.start(2);
        let attempt = nodes.replica.assigned();
        let file = open(&hub, key(attempt)).await;
        Copies::start(&hub).follow(&file);
        nodes.place(attempt, 1);
        let mut reader = Reader::follow(&hub);
        for sequence in 1..=count {
            hub.append(&file, lines(sequence, &[&line]), 0).await.unwrap();
            assert_eq!(reader.text(1).await, line);
            assert_eq!(file.progress().is_small, sequence <= if count == 3 { 1 } else { 4 }, "{sequence}");
            durable(&file, sequence).await;
        }
        file.watch().wait_for(|progress| progress.copied == count).await.unwrap();
        for node in [hub.node(), partner.node()] {
            let whole = line.repeat(usize::try_from(count).unwrap());
            assert_eq!(text(&nodes.start(node), key(attempt)).await, Some(whole), "node {node} after a restart");
        }
    }
}

/// A partner with many logs closes each of them between its batches.
#[tokio::test]
async fn a_log_that_is_opened_again_for_each_batch_moves_to_a_file_too() {
    let nodes = Nodes::new();
    let attempt = nodes.replica.assigned();
    for sequence in 1..=5 {
        let hub = nodes.start(1);
        write(&hub, attempt, lines(sequence, &["x\n"])).await;
        assert_eq!(hub.store().path(key(attempt)).exists(), sequence == 5);
    }
}

#[tokio::test]
async fn what_was_durable_in_a_segment_survives_the_loss_of_the_new_file() {
    for kept in [0, 36, 50] {
        let nodes = Nodes::new();
        let hub = nodes.start(1);
        let attempt = nodes.replica.assigned();
        let long = "x".repeat(SMALL_BYTES);
        write(&hub, attempt, lines(1, &["durable\n"])).await;
        write(&hub, attempt, lines(2, &[&long])).await;
        fs::File::options().write(true).open(hub.store().path(key(attempt))).unwrap().set_len(kept).unwrap();
        let hub = nodes.start(1);
        assert_eq!(text(&hub, key(attempt)).await.unwrap(), "durable\n");
        write(&hub, attempt, lines(2, &[&long])).await;
        assert_eq!(text(&nodes.start(1), key(attempt)).await.unwrap(), format!("durable\n{long}"));
    }
}

#[tokio::test]
async fn a_second_copy_is_confirmed_only_when_it_would_survive_a_restart() {
    let nodes = Nodes::new();
    let hub = nodes.start(1);
    let _partner = nodes.start(2);
    let key = key(nodes.replica.assigned());
    let file = open(&hub, key).await;
    Copies::start(&hub).follow(&file);
    hub.append(&file, lines(1, &["a\n"]), 0).await.unwrap();
    file.watch().wait_for(|progress| progress.copied == 1).await.unwrap();
    assert_eq!(text(&nodes.start(2), key).await.unwrap(), "a\n");
}

#[tokio::test]
async fn a_discarded_log_stays_gone_after_a_restart() {
    let nodes = Nodes::new();
    let hub = nodes.start(1);
    let attempt = nodes.replica.assigned();
    write(&hub, attempt, lines(1, &["small\n"])).await;
    write(&hub, attempt, lines(2, &[&"x".repeat(SMALL_BYTES)])).await;
    hub.discard(key(attempt)).await.unwrap();
    assert_eq!(text(&nodes.start(1), key(attempt)).await, None);
}

#[tokio::test]
async fn a_failed_write_is_not_durable_and_the_log_begins_again() {
    let nodes = Nodes::new();
    let hub = nodes.start(1);
    let attempt = nodes.replica.assigned();
    let obstacle = hub.store().dir().join("segments");
    fs::write(&obstacle, "").unwrap();
    let file = open(&hub, key(attempt)).await;
    hub.append(&file, lines(1, &["a\n"]), 0).await.unwrap();
    file.failed().await;
    assert_eq!((file.progress().durable, text(&hub, key(attempt)).await), (0, None));
    fs::remove_file(obstacle).unwrap();
    write(&hub, attempt, lines(1, &["a\n"])).await;
    assert_eq!(text(&nodes.start(1), key(attempt)).await.unwrap(), "a\n");
}

#[tokio::test]
async fn a_sweep_frees_the_space_of_removed_jobs_and_only_with_a_majority() {
    let nodes = Nodes::new();
    let hub = nodes.start(1);
    let kept = nodes.replica.assigned();
    write(&hub, kept, lines(1, &["kept\n"])).await;
    for (job, line) in [(1, "removed\n".to_owned()), (2, "removed\n".repeat(SMALL_BYTES / 4))] {
        write(&hub, AttemptRef { job: JobId(job), ..kept }, lines(1, &[&line])).await;
    }
    let holding = || {
        let holds = |path: &PathBuf| fs::read(path).unwrap().windows(7).any(|bytes| bytes == b"removed");
        files(&hub).into_iter().filter(holds).count()
    };
    for (is_alone, left) in [(true, 2), (false, 0)] {
        nodes.replica.is_alone.store(is_alone, Ordering::Relaxed);
        hub.sweep().await.unwrap();
        assert_eq!(holding(), left);
    }
    assert_eq!(text(&nodes.start(1), key(kept)).await.unwrap(), "kept\n");
}

#[tokio::test]
async fn many_logs_cost_a_few_requests_and_one_wait_for_a_frozen_holder() {
    let nodes = Nodes::new();
    let hubs = [1, 2, 3].map(|node| nodes.start(node));
    let keys = ended_jobs(&nodes, 600, &[&hubs[0], &hubs[1]]).await;
    let all: Vec<u32> = (0..600).collect();
    for (reader, frozen, asked) in
        [(0, None, &[][..]), (1, None, &[]), (2, None, &[1, 1, 1]), (2, Some(1), &[1, 2, 2, 2])]
    {
        nodes.others.frozen.lock().extend(frozen);
        assert_eq!(merged(&hubs[reader], &keys).await, all);
        assert_eq!(std::mem::take(&mut *nodes.others.small_pulls.lock()), asked);
        assert!(nodes.others.pulls.lock().is_empty());
    }
}

#[tokio::test]
async fn logs_come_from_the_partner_if_a_segment_is_lost_and_singly_from_an_earlier_release() {
    let nodes = Nodes::new();
    let hubs = [1, 2, 3].map(|node| nodes.start(node));
    let keys = ended_jobs(&nodes, 3, &[&hubs[0], &hubs[1]]).await;
    nodes.others.earlier.lock().extend([1, 2]);
    assert_eq!(merged(&hubs[2], &keys).await, [0, 1, 2]);
    assert_eq!(std::mem::take(&mut *nodes.others.pulls.lock()).len(), 3);
    nodes.others.earlier.lock().clear();
    files(&hubs[0]).iter().for_each(|path| fs::remove_file(path).unwrap());
    for hub in [&hubs[0], &hubs[2]] {
        assert_eq!(merged(hub, &keys).await, [0, 1, 2]);
    }
    assert!(nodes.others.pulls.lock().is_empty());
}

#[tokio::test]
async fn a_log_that_nobody_has_hides_no_other() {
    let nodes = Nodes::new();
    let hubs = [1, 2, 3].map(|node| nodes.start(node));
    let keys = ended_jobs(&nodes, 3, &[&hubs[0]]).await;
    hubs[0].discard(keys[0]).await.unwrap();
    let mut logs = merge(&hubs[2], &keys);
    let mut batches = 0;
    let failure = loop {
        match logs.recv().await.expect("the stream fails in the end") {
            Ok(log) => batches += usize::from(matches!(log.event.unwrap().kind, Some(Kind::Batch(_)))),
            Err(status) => break status,
        }
    };
    assert_eq!((batches, failure.code()), (2, tonic::Code::Unavailable));
}

#[tokio::test]
async fn a_running_node_fetches_the_logs_of_a_deleted_segment_again() {
    let nodes = Nodes::new();
    let hub = nodes.start(1);
    let partner = nodes.start(2);
    let keys = ended_jobs(&nodes, 3, &[&hub, &partner]).await;
    // Its bytes in memory are no copy.
    let _open = open(&hub, keys[0]).await;
    let told = repair::SharedMissingLogs::default();
    let repairing = tokio::spawn(repair::run(hub.clone(), told.clone()));
    let until = async |is_so: &dyn Fn() -> bool| {
        while !is_so() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    until(&|| told.lock().scanned_at_ms > 0).await;
    files(&hub).iter().for_each(|path| fs::remove_file(path).unwrap());
    let is_whole = || {
        !files(&hub).is_empty() && keys.iter().all(|key| hub.store().pack_files.reader().read(*key).unwrap().is_some())
    };
    timeout(Duration::from_secs(40), until(&is_whole)).await.expect("the logs are back");
    repairing.abort();
}

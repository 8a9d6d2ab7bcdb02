//! Damages one file of a stopped replica, other than its log: the stored state, the snapshot or a payload.
//!
//! Each case starts the replica with the production code. The replica must refuse to start, or have exactly its earlier
//! state after it has applied its log. It must return the scripts of jobs unchanged, or an error for each script that
//! is lost. Snapshots are damaged in two situations. If the stored state is gone and the log begins after the snapshot,
//! the replica needs the snapshot. Otherwise it must replace the snapshot, and the new one is tested, too.
//!
//! Files and whole directories can also be missing, empty or from another cluster. Directories of another node of the
//! same cluster do no harm if they are behind this node, so these cases use directories that are ahead of it.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use crate::nodes::{CLUSTER, Cluster, Net, execution, soon, submission, until};
use futures::StreamExt as _;
use hodei_damage::{
    Case, EMPTY, FOREIGN, Matrix, Of, Row, Verdict, WHOLE, cases, copy_dir, directory, harm_dir, row, whole,
};
use hodei_raft::{Config, Status, start};
use hodei_state::ids::{ClusterId, JobId};

/// Number of replicas that are tested at the same time.
const AT_ONCE: usize = 8;
/// Size of a script that is stored as a payload, in bytes.
const LARGE: usize = 5_000;

/// Takes snapshots after a few kilobytes of log, and keeps few entries behind them.
fn small(config: &mut Config) {
    config.timing.heartbeat = Duration::from_millis(20);
    config.timing.election_min = Duration::from_millis(40);
    config.timing.election_max = Duration::from_millis(80);
    config.storage.log.wal.segment_bytes = 64 << 10;
    config.storage.snapshot_log_bytes = 8 << 10;
    config.storage.keep_entries = 4;
    config.storage.purge_batch = 1;
    config.storage.sled_cache = 1 << 20;
    config.storage.write_interval = Duration::from_millis(20);
}

/// A stopped replica.
struct Victim {
    _cluster: Cluster,
    dir: PathBuf,
    status: Status,
    /// Jobs with a payload.
    large: Vec<u128>,
    /// Copies of its directory from earlier times, and its status then.
    past: Vec<(PathBuf, Status)>,
}

async fn stored(cluster: &Cluster) {
    until("the state is stored", || {
        let status = cluster.node(1).status();
        status.stored_index == status.applied.index
    })
    .await;
}

/// Makes the replica. It runs three times. Each time it takes a snapshot, purges its log and continues for a while. Its
/// jobs have numbers from `first` on.
async fn victim(cluster: ClusterId, first: u128) -> Victim {
    let mut cluster = Cluster::start_as(cluster, 1, small).await;
    let (mut job, mut large, mut past) = (first, Vec::new(), Vec::new());
    for life in 0..3 {
        let before = cluster.node(1).status();
        let snapshot = |status: &Status| (status.snapshot_index, status.purged_index);
        while snapshot(&cluster.node(1).status()) <= snapshot(&before) || job % 30 != 29 {
            job += 1;
            let bytes = if job % 10 == 0 { LARGE } else { 300 };
            large.extend((bytes == LARGE).then_some(job));
            cluster.propose(1, submission(job, bytes)).await;
            assert!(job < first + 10_000, "no snapshot was taken");
        }
        stored(&cluster).await;
        let status = cluster.node(1).status();
        cluster.stop(1).await;
        if life == 2 {
            let dir = cluster.dir_of(1);
            return Victim { dir, _cluster: cluster, status, large, past };
        }
        let copy = cluster.dir_of(1).with_extension(format!("{life}"));
        copy_dir(&cluster.dir_of(1), &copy);
        past.push((copy, status));
        cluster.run(1).await;
        cluster.read(1).await;
    }
    unreachable!("the last life returns")
}

/// The files below `dir/below`, relative to `dir`.
fn files(dir: &Path, below: &str) -> Vec<String> {
    let (mut found, mut open) = (Vec::new(), vec![dir.join(below)]);
    while let Some(next) = open.pop() {
        for entry in fs::read_dir(next).unwrap().map(Result::unwrap) {
            if entry.file_type().unwrap().is_dir() {
                open.push(entry.path());
            } else {
                found.push(entry.path().strip_prefix(dir).unwrap().to_str().unwrap().to_owned());
            }
        }
    }
    found.sort();
    found
}

/// The same file in another directory. Snapshots and payloads have other names there, so this takes the last one.
fn like(dir: &Path, file: &str) -> Option<Vec<u8>> {
    let named = match file.split_once('/') {
        Some((below @ ("snapshots" | "payloads"), _)) => files(dir, below).pop()?,
        _ => file.to_owned(),
    };
    fs::read(dir.join(named)).ok()
}

impl Victim {
    /// Earlier contents of a file. For a snapshot, the contents of earlier snapshots.
    fn older(&self, file: &str) -> Vec<Vec<u8>> {
        // A payload is named after its content, so there are no earlier contents.
        let is_payload = file.starts_with("payloads/");
        self.past.iter().filter(|_| !is_payload).filter_map(|(past, _)| like(past, file)).collect()
    }

    /// Starts the replica with one damaged file and returns the result.
    async fn judge(&self, file: &str, case: &Case, stored: bool) -> Verdict {
        let dir = hodei_damage::scratch();
        copy_dir(&self.dir, dir.path());
        case.put(&dir.path().join(file));
        if !stored {
            fs::remove_dir_all(dir.path().join("db")).unwrap();
        }
        let verdict = self.begin(dir.path(), &self.status, stored).await;
        if !file.starts_with("snapshots/") || !stored || matches!(verdict, Verdict::Silent(_)) {
            return verdict;
        }
        // The snapshot that the replica has now must be usable.
        assert_eq!(verdict, Verdict::Harmless, "the stored state is whole");
        fs::remove_dir_all(dir.path().join("db")).unwrap();
        match self.begin(dir.path(), &self.status, false).await {
            Verdict::Refused => Verdict::Silent("the snapshot stays damaged".to_owned()),
            verdict => verdict,
        }
    }

    /// Starts the replica with a damaged directory and returns the result.
    async fn judge_dir(&self, below: &str, how: &str, foreign: &Path) -> Verdict {
        let dir = hodei_damage::scratch();
        copy_dir(&self.dir, dir.path());
        harm_dir(how, &dir.path().join(below), &foreign.join(below));
        self.begin(dir.path(), &self.status, true).await
    }

    /// After `recover`, payloads can be missing for good. The replica must start nevertheless, and more than once.
    async fn starts_without_payloads(&self) {
        let dir = hodei_damage::scratch();
        copy_dir(&self.dir, dir.path());
        harm_dir(EMPTY, &dir.path().join("payloads"), dir.path());
        for _ in 0..2 {
            let mut config = Config::new(1, CLUSTER, dir.path().to_owned());
            small(&mut config);
            let handle = start(config, Arc::<Net>::default()).await.unwrap();
            handle.read(soon()).await.unwrap();
            assert_eq!(handle.status().hash, self.status.hash);
            handle.shutdown().await;
        }
    }

    /// Starts the replica with a directory of another node that is ahead of it, and returns the result.
    async fn judge_ahead(&self, below: &str) -> Verdict {
        let (past, status) = &self.past[1];
        let dir = hodei_damage::scratch();
        copy_dir(past, dir.path());
        harm_dir(FOREIGN, &dir.path().join(below), &self.dir.join(below));
        self.begin(dir.path(), status, true).await
    }

    /// Starts the replica, compares its state and its scripts with the earlier ones, and stops it.
    async fn begin(&self, dir: &Path, was: &Status, stored: bool) -> Verdict {
        let mut config = Config::new(1, CLUSTER, dir.to_owned());
        small(&mut config);
        let handle = match start(config, Arc::<Net>::default()).await {
            Ok(handle) => handle,
            Err(error) if error.to_string().starts_with("HODEI-") => return Verdict::Refused,
            Err(error) => return Verdict::Silent(format!("refused without a code: {error}")),
        };
        let found = handle.status();
        handle.read(soon()).await.expect("the replica comes up");
        let (view, now) = (handle.view(), handle.status());
        let mut verdict = match () {
            () if now.hash != was.hash => Verdict::Silent("another state".to_owned()),
            // It may have led already, and then has applied an entry more.
            () if stored && found.applied >= was.applied => Verdict::Harmless,
            () => Verdict::Repaired,
        };
        for job in self.large.iter().filter(|_| now.hash == was.hash) {
            // A job without a spec was submitted later.
            let Some(spec) = view.state.spec(JobId(*job)) else { continue };
            match handle.execution(&spec).await {
                Ok(found) if found == execution(*job, LARGE) => {}
                Ok(_) => verdict = Verdict::Silent(format!("job {job} has another script")),
                Err(_) if matches!(verdict, Verdict::Silent(_)) => {}
                Err(_) => verdict = Verdict::Refused,
            }
        }
        handle.shutdown().await;
        verdict
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damage_is_repaired_or_refused() {
    let (victim, other) = tokio::join!(victim(CLUSTER, 0), victim(ClusterId(0xC2), 1_000_000));
    let unknown: Vec<_> = files(&victim.dir, "").into_iter().filter(|file| row(Of::Node, file).is_none()).collect();
    assert!(unknown.is_empty(), "without a row: {unknown:?}");
    let mut all: Vec<(&Row, String, Case, bool)> = Vec::new();
    for below in ["db", "snapshots", "payloads"] {
        // One payload is enough, because all are treated alike.
        let few = if below == "payloads" { 1 } else { usize::MAX };
        for file in files(&victim.dir, below).into_iter().take(few) {
            let Some(row) = row(Of::Node, &file) else { panic!("no row for {file}") };
            let content = fs::read(victim.dir.join(&file)).unwrap();
            let older = victim.older(&file);
            let foreign: Vec<_> = like(&other.dir, &file).into_iter().collect();
            let stored: &[bool] = if below == "snapshots" { &[true, false] } else { &[true] };
            let cases = cases(&content, &older, 7).chain(whole(&content, &foreign));
            let cases = cases.flat_map(|case| stored.iter().map(move |stored| (case.clone(), *stored)));
            all.extend(cases.map(|(case, stored)| (row, file.clone(), case, stored)));
        }
    }
    let judged = futures::stream::iter(all).map(|(row, file, case, stored)| {
        let victim = &victim;
        async move {
            let verdict = victim.judge(&file, &case, stored).await;
            (row, case, verdict)
        }
    });
    let judged: Vec<_> = judged.buffer_unordered(AT_ONCE).collect().await;
    victim.starts_without_payloads().await;
    let mut matrix = Matrix::new("raft/tests/state_damage.rs");
    judged.into_iter().for_each(|(row, case, verdict)| matrix.count(row, &case, verdict));
    for below in ["db", "snapshots", "payloads"] {
        let row = directory(Of::Node, below).unwrap();
        for how in WHOLE {
            let case = Case { how, at: 0, bytes: Vec::new() };
            matrix.count(row, &case, victim.judge_dir(below, how, &other.dir).await);
        }
        let ahead = Case { how: FOREIGN, at: 1, bytes: Vec::new() };
        matrix.count(row, &ahead, victim.judge_ahead(below).await);
    }
    matrix.finish(Of::Node);
}

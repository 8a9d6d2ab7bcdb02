//! Checks the files that go into jobs and come out of them.

use std::{
    cell::Cell,
    fs,
    io::Cursor,
    os::unix::fs::{FileExt as _, PermissionsExt as _},
    path::Path,
    sync::Arc,
    time::Duration,
};

use hodei_agent::{
    host::{clock::BootTime, container::Container, lifetime::Lifetime},
    startup::serve::Options,
    store::key::AttemptKey,
};
use hodei_bundle::{Kind as EntryKind, Reader};
use hodei_proto::v1::{
    Attended, CancelAttempt, Drain, Input, JobFiles, JobSpec, Output, PlacedBundle, Release, RunJob, SmallBundle,
    Spread, UploadOutputs, node_message::Kind,
};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};
use tonic::Status;

use crate::{
    fake::{self, Agent, COOPERATIVE, Cluster, Dir, Node, Seen, pack, script, shell, text},
    full_disk::Disk,
};

/// An agent with its nodes. The fields are dropped in this order.
pub struct World {
    pub agent: Option<Agent>,
    nodes: Vec<Node>,
    pub cluster: Arc<Cluster>,
    pub dir: Dir,
}

impl World {
    /// With one node: on a busy machine, an agent may move on to another one at any time.
    pub fn new() -> Self {
        Self::with_nodes(1)
    }

    fn with_nodes(count: usize) -> Self {
        let mut world = Self::without_agent(count);
        world.start_agent();
        world
    }

    pub fn without_agent(count: usize) -> Self {
        let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o711)).unwrap();
        let nodes = (0..count).map(|_| Node::start(&cluster)).collect();
        Self { agent: None, nodes, cluster, dir }
    }

    /// Its jobs are like those in an image with a working directory.
    pub fn start_agent(&mut self) {
        let image = Container { environment: Default::default(), directory: Some("/".into()) };
        self.start_agent_with(|options| options.container = Some(image));
    }

    pub fn start_agent_with(&mut self, change: impl FnOnce(&mut Options)) {
        let servers = vec![self.nodes[0].address.clone()];
        self.agent = Some(Agent::changed(&self.dir.path().join("agent"), servers, change));
    }

    fn send(&self, files: &[(&str, &[u8])]) {
        self.cluster.change_bundles(|bundles| bundles.add(pack(files), PlacedBundle::default()));
    }

    /// The kind of an attempt's reason, its message, and its outputs.
    pub async fn end(&self, key: AttemptKey) -> (String, String, Vec<String>) {
        let result = self.cluster.result(key).await;
        let reason = result.reason.unwrap();
        (reason.kind, reason.message, self.entries(&result.outputs))
    }

    /// The entries of an uploaded bundle; none for an empty digest.
    pub fn entries(&self, digest: &str) -> Vec<String> {
        let mut entries = Vec::new();
        if !digest.is_empty() {
            let bytes = self.cluster.seen.lock().bundles.stored[digest].clone();
            let mut reader = Reader::new(Cursor::new(bytes)).unwrap();
            for entry in Arc::clone(reader.index()).entries() {
                let (path, mut content) = (entry.path.display(), Vec::new());
                entries.push(match &entry.kind {
                    EntryKind::Directory => format!("{path}/"),
                    EntryKind::Link(target) => format!("{path} -> {}", target.display()),
                    EntryKind::File => {
                        reader.copy(entry, 0..entry.size.min(100), &mut content).unwrap();
                        format!("{path}: {}", text(&content).trim())
                    }
                });
            }
        }
        entries
    }

    pub async fn until_logged(&self, key: AttemptKey, wanted: &str) {
        let is_logged = |seen: &Seen| {
            let log = seen.logs.get(&(0, key))?;
            (text(&log.out).contains(wanted) || text(&log.err).contains(wanted)).then_some(())
        };
        self.cluster.until(wanted, is_logged).await;
    }

    /// Runs a job as a cluster below feature level 7 does, which keeps no outputs of an evicted attempt.
    async fn run_in_old_cluster(&self, spec: JobSpec) -> AttemptKey {
        let key = AttemptKey { job: uuid::Uuid::now_v7(), attempt: 1, fence: 42 };
        let run = self.cluster.request(key, spec, Duration::from_secs(60)).await;
        self.cluster.send(Kind::RunJob(RunJob { keeps_all_outputs: false, ..run })).await;
        key
    }

    async fn outputs(&self, key: AttemptKey) -> Vec<String> {
        let (kind, message, outputs) = self.end(key).await;
        assert_eq!((kind.as_str(), message.as_str()), ("exited", ""));
        outputs
    }

    async fn cancel(&self, key: AttemptKey) {
        self.stop(key, "").await;
    }

    pub async fn stop(&self, key: AttemptKey, reason: &str) {
        let session_id = self.cluster.seen.lock().registrations.last().unwrap().session_id.clone();
        let attempt = Some(key.to_wire());
        let cancel = CancelAttempt { attempt, session_id, reason: reason.to_owned(), ..Default::default() };
        self.cluster.send(Kind::Cancel(cancel)).await;
    }

    pub async fn until_cleared(&self) {
        fake::until_empty(&self.dir.path().join("agent/work")).await;
    }
}

pub fn keeping(patterns: &[&str], spec: JobSpec) -> JobSpec {
    let outputs = patterns.iter().map(|path| Output { path: (*path).to_owned(), optional: false }).collect();
    JobSpec { files: Some(JobFiles { outputs, ..JobFiles::default() }), ..spec }
}

/// The job gets what the fake nodes list.
pub fn with_inputs(mut spec: JobSpec) -> JobSpec {
    spec.files.get_or_insert_default().bundles.push("listed".to_owned());
    spec
}

/// Each call in a test gives other bytes.
fn noise(len: usize) -> Vec<u8> {
    thread_local!(static SEED: Cell<u64> = const { Cell::new(1) });
    let mut bytes = vec![0; len];
    SmallRng::seed_from_u64(SEED.replace(SEED.get() + 1)).fill_bytes(&mut bytes);
    bytes
}

#[tokio::test]
async fn jobs_that_start_together_fetch_once_and_return_only_their_own_files() {
    let world = World::new();
    let fit = b"#!/bin/sh\necho $1 >>data; echo a=b >$HODEI_VALUES; mv .hodei-values fit; mkdir -m 500 closed";
    world.send(&[("fit", fit), ("data", b"sent "), (".hodei-values", b"not ours")]);
    let mut keys = Vec::new();
    for (at, spec) in [shell("./fit", &["0"]), script("./fit 1"), shell("./fit", &["2"])].into_iter().enumerate() {
        keys.push((at, world.cluster.run(with_inputs(keeping(&["."], spec))).await));
    }
    for (at, key) in keys {
        assert_eq!(world.outputs(key).await, ["closed/", &format!("data: sent {at}"), "fit: not ours"]);
        assert_eq!(world.cluster.result(key).await.values["a"], "b");
    }
    assert_eq!(world.cluster.seen.lock().bundles.reads.len(), 1);
    world.until_cleared().await;
}

#[tokio::test]
async fn outputs_come_from_a_named_working_directory_and_stay_there() {
    let world = World::new();
    let outside = tempfile::tempdir().unwrap();
    let link = outside.path().join("current");
    fs::create_dir(outside.path().join("app")).unwrap();
    std::os::unix::fs::symlink("app", &link).unwrap();

    let mut job = keeping(&["*.csv"], script("echo rows >report.csv; touch other $HODEI_JOB_DIR/scratch.csv"));
    job.working_directory = link.display().to_string();
    let key = world.cluster.run(job).await;

    assert_eq!(world.outputs(key).await, ["report.csv: rows"]);
    world.until_cleared().await;
    assert_eq!(fs::read_dir(link).unwrap().count(), 2);
}

#[tokio::test]
async fn small_files_need_no_call_unless_they_are_damaged_or_the_node_asks() {
    let (world, (bundle, bytes)) = (World::new(), pack(&[("data", b"sent")]));
    world.cluster.behaviour.lock().ends = false;
    let run = async |data: &[u8]| {
        let key = AttemptKey { job: uuid::Uuid::now_v7(), attempt: 1, fence: 42 };
        let mut job = keeping(&["data"], shell("true", &[]));
        job.files.as_mut().unwrap().bundles = vec![bundle.digest.clone()];
        let bundles = vec![SmallBundle { bundle: Some(bundle.clone()), data: data.to_vec().into() }];
        let run = world.cluster.request(key, job, Duration::from_secs(60)).await;
        world.cluster.send(Kind::RunJob(RunJob { bundles, takes_small_outputs: true, ..run })).await;
        (key, world.cluster.result(key).await)
    };
    run(&vec![0; bytes.len()]).await;
    assert_eq!(world.cluster.seen.lock().bundles.lists, 1);

    let (key, result) = run(&bytes).await;
    let small = result.bundle.unwrap();
    assert_eq!(hodei_bundle::Digest::of(&small.data).to_string(), result.outputs);
    let calls = |Seen { bundles, .. }: &Seen| (bundles.lists, bundles.reads.len(), bundles.uploads.len());
    assert_eq!(calls(&world.cluster.seen.lock()), (1, 0, 0));

    world.cluster.send(Kind::UploadOutputs(UploadOutputs { attempt: Some(key.to_wire()) })).await;
    world.cluster.until("another result", |seen| seen.results[&key].bundle.is_none().then_some(())).await;
    assert_eq!(world.outputs(key).await, ["data: sent"]);
}

#[tokio::test]
async fn a_cached_upload_is_not_listed_and_a_damaged_one_is_fetched_again() {
    let world = World::new();
    world.send(&[("data", b"sent")]);
    let mut job = keeping(&["data"], shell("true", &[]));
    job.files.as_mut().unwrap().bundles = world.cluster.seen.lock().bundles.stored.keys().cloned().collect();
    world.outputs(world.cluster.run(job.clone()).await).await;
    // The agent runs in this process.
    let is_cached = |fd: &Path| {
        let is_bundle =
            |file: &Path| file.starts_with(world.dir.path()) && file.to_string_lossy().contains("/work/bundle-");
        fs::read_link(fd).is_ok_and(|file| is_bundle(&file))
    };
    let cached = fs::read_dir("/proc/self/fd").unwrap().flatten().map(|fd| fd.path()).find(|fd| is_cached(fd)).unwrap();
    fs::File::options().write(true).open(cached).unwrap().write_all_at(b"damage", 20).unwrap();
    assert_eq!(world.outputs(world.cluster.run(job).await).await, ["data: sent"]);
    let seen = world.cluster.seen.lock();
    assert_eq!((seen.bundles.lists, seen.bundles.reads.len()), (1, 2));
}

#[tokio::test]
async fn a_job_collects_many_bundles_in_batches_and_needs_each_required_input() {
    let (world, bundle) = (World::new(), pack(&[("wanted", b"1"), ("other", b"2")]));
    for task in 0..1_020 {
        let placed =
            PlacedBundle { folder: task.to_string(), pattern: "wanted".into(), input: Some(0), ..Default::default() };
        world.cluster.change_bundles(|bundles| bundles.add(bundle.clone(), placed));
    }
    let input = |optional| Input { job_id: "sweep".into(), path: "wanted".into(), optional, ..Input::default() };
    let mut job = keeping(&["count"], script("cat */* | wc -c >count"));
    job.files.as_mut().unwrap().inputs = vec![input(false), input(true)];
    assert_eq!(world.outputs(world.cluster.run(job.clone()).await).await, ["count: 1020"]);
    assert_eq!(world.cluster.seen.lock().bundles.reads, [(0, 0, 1), (0, 0, 1_000), (0, 0, 4)]);
    world.cluster.change_bundles(|bundles| {
        bundles.inputs.truncate(1);
        bundles.inputs[0].pattern = "absent".into();
    });
    let reason = world.cluster.result(world.cluster.run(job).await).await.reason.unwrap();
    assert_eq!(
        (reason.cause.as_str(), reason.message.as_str()),
        ("no_input", "no output of job sweep matches `wanted`")
    );
}

#[tokio::test]
async fn an_input_that_arrives_damaged_or_is_gone_starts_no_job() {
    let world = World::new();
    world.send(&[("data", b"sent")]);
    world.cluster.change_bundles(|bundles| bundles.stored.values_mut().for_each(|bytes| bytes[20] ^= 1));
    let key = world.cluster.run(with_inputs(shell("true", &[]))).await;
    world.cluster.until("a second try", |seen| (seen.bundles.reads.len() > 1).then_some(())).await;
    world.cluster.change_bundles(|bundles| bundles.stored.clear());
    assert_eq!(world.cluster.result(key).await.reason.unwrap().cause, "no_input");
}

#[tokio::test]
#[ignore = "needs root"]
async fn files_are_moved_as_the_jobs_user_and_no_link_is_followed() {
    let world = World::new();
    let secret = world.dir.path().join("secret");
    fs::create_dir(&secret).unwrap();
    fs::write(secret.join("key"), "private").unwrap();
    world.send(&[("data", b"")]);
    let run = |user: &str, patterns: &[&str], text: &str| {
        let spec = JobSpec { user: user.to_owned(), ..script(&text.replace("SECRET", secret.to_str().unwrap())) };
        world.cluster.run(with_inputs(keeping(patterns, spec)))
    };
    let key = run("nobody", &["data", "k*"], "stat -c %U data >data; ln -s SECRET/key key").await;
    assert_eq!(world.outputs(key).await, ["data: nobody", &format!("key -> {}/key", secret.display())]);
    for (name, text) in [("data", "chmod 0 data"), ("closed", "rm data; mkdir -m 0 closed")] {
        let end = world.end(run("nobody", &["."], &format!("echo 1 >good; {text}")).await).await;
        let message = format!("cannot read {name}: Permission denied");
        assert_eq!(end, ("outputs_missing".to_owned(), message, vec!["good: 1".to_owned()]));
    }
    for (user, pattern, text, message) in [
        ("nobody", "dir/key", "ln -s SECRET dir", "nothing matches `dir/key`"),
        ("nobody", "key", "cd ..; mv files old; ln -s SECRET files", "the working directory was removed or replaced"),
        ("", "key", "cd ..; mv files old; ln -s SECRET files", "the working directory was removed or replaced"),
    ] {
        assert_eq!(
            world.end(run(user, &[pattern], text).await).await,
            ("outputs_missing".into(), message.into(), Vec::new())
        );
    }
    world.until_cleared().await;
    assert!(secret.join("key").exists());
}

#[tokio::test]
async fn broken_transfers_go_on_at_their_offset_on_another_node() {
    let world = World::with_nodes(2);
    world.send(&[("data", &noise(1_100_000))]);
    world.cluster.change_bundles(|bundles| bundles.breaks = true);
    let go = world.dir.path().join("go");
    let job = script(&format!("mv data back; until [ -e {} ]; do sleep 0.01; done", go.display()));
    let key = world.cluster.run(with_inputs(keeping(&["back"], job))).await;
    fake::started(&world.cluster, key).await;
    world.cluster.change_bundles(|bundles| bundles.breaks = true);
    fs::write(go, "").unwrap();
    assert_eq!(world.outputs(key).await.len(), 1);
    let seen = world.cluster.seen.lock();
    let (reads, uploads) = (&seen.bundles.reads, &seen.bundles.uploads);
    assert!(matches!(reads[..], [(_, 0, 1), (_, 100_000, 1)]), "{reads:?}");
    assert!(matches!(uploads[..], [(_, 0), (_, offset)] if offset == 256 << 10), "{uploads:?}");
    // Transfers follow the session, so one that has moved may have taken them back to the same node.
    assert!((reads[0].0 != reads[1].0 && uploads[0].0 != uploads[1].0) || seen.attaches.len() > 1);
}

#[tokio::test]
async fn a_success_without_its_outputs_fails_and_a_failure_says_so_in_its_log() {
    let world = World::new();
    let key = world.cluster.run(keeping(&["a", "b"], script("echo 1 >a"))).await;
    assert_eq!(world.end(key).await, ("outputs_missing".into(), "nothing matches `b`".into(), vec!["a: 1".into()]));
    for (prints, out) in [("true", 0), ("echo short", 6), ("seq 10000", 48_894)] {
        let key = world.cluster.run(keeping(&["a", "b"], script(&format!("echo 1 >a; {prints}; exit 3")))).await;
        assert_eq!(world.outputs(key).await, ["a: 1"]);
        let log = world.cluster.complete_log(0, key).await;
        assert_eq!(
            (log.out.len(), text(&log.err).as_str()),
            (out, "hodei: outputs are missing: nothing matches `b`\n")
        );
    }
    let key = world.cluster.run(keeping(&["a"], script("echo 1 >a; echo refused >$HODEI_VALUES"))).await;
    let (kind, _, outputs) = world.end(key).await;
    assert_eq!((kind.as_str(), outputs), ("outputs_missing", vec!["a: 1".to_owned()]));
    world.cluster.change_bundles(|bundles| bundles.refusal = Some(Status::invalid_argument("too large")));
    let key = world.cluster.run(keeping(&["a"], script("echo 2 >a"))).await;
    assert_eq!(world.end(key).await, ("outputs_missing".into(), "too large".into(), Vec::new()));
}

#[tokio::test]
async fn a_stopped_attempt_returns_its_outputs_if_the_cluster_keeps_them() {
    let world = World::new();
    let cluster = &world.cluster;
    let job = keeping(&["a", "not yet"], script("echo 1 >a; echo written; exec sleep 600"));
    for reason in ["enough", hodei_proto::ROUND_ENDED, hodei_proto::requeue::DRAINED] {
        let key = cluster.run(job.clone()).await;
        world.until_logged(key, "written").await;
        cluster.change_bundles(|bundles| bundles.hangs = true);
        world.stop(key, reason).await;
        cluster.until("the upload lasts", |seen| seen.uploading.contains(&key).then_some(())).await;
        cluster.change_bundles(|bundles| bundles.hangs = false);

        assert_eq!(world.end(key).await, ("cancelled".into(), reason.into(), vec!["a: 1".into()]));
        let is_silent = cluster.complete_log(0, key).await.err.is_empty();
        assert_eq!(is_silent, hodei_proto::requeue::is_reason(reason));
    }

    let key = world.run_in_old_cluster(job).await;
    world.until_logged(key, "written").await;
    world.stop(key, hodei_proto::requeue::DRAINED).await;
    assert_eq!(cluster.result(key).await.outputs, "");
}

/// Stops an agent that runs a job with an output, while the nodes refuse uploads.
async fn stop_agent_during_upload(lifetime: Lifetime) -> (World, AttemptKey) {
    let mut world = World::without_agent(1);
    world.start_agent_with(|options| {
        options.drain_timeout = Duration::ZERO;
        options.lifetime = lifetime;
    });
    let key = world.cluster.run(keeping(&["a"], script("echo 1 >a; echo written; exec sleep 600"))).await;
    world.until_logged(key, "written").await;

    world.cluster.change_bundles(|bundles| bundles.refusal = Some(Status::unavailable("not now")));
    world.agent.as_ref().unwrap().shutdown.send(1).unwrap();
    (world, key)
}

#[tokio::test]
async fn a_stopping_agent_waits_for_uploads() {
    let (mut world, key) = stop_agent_during_upload(Lifetime::UNLIMITED).await;
    // Without an upload, the agent would give up after 35 seconds.
    tokio::time::sleep(Duration::from_secs(38)).await;
    world.cluster.change_bundles(|bundles| bundles.refusal = None);

    assert_eq!(world.end(key).await, ("worker_lost".into(), "the agent was stopped".into(), vec!["a: 1".into()]));
    assert_eq!(world.agent.as_mut().unwrap().ended().await, Ok(()));
}

#[tokio::test]
async fn an_agent_without_time_for_an_upload_still_hands_the_job_back() {
    let lifetime = Lifetime::new(BootTime::now(), Duration::from_secs(25), Duration::ZERO);
    let (world, key) = stop_agent_during_upload(lifetime).await;

    assert_eq!(world.cluster.result(key).await.reason.unwrap().cause, "stopped");
    world.until_logged(key, "outputs are missing: the agent had to exit").await;
}

#[tokio::test]
async fn the_next_agent_uploads_the_outputs_and_no_job_runs_twice() {
    let mut world = World::new();
    let (runs, go) = (world.dir.path().join("runs"), world.dir.path().join("go"));
    let job =
        |wait: &str| keeping(&["a"], script(&format!("echo run >>{}; {wait}; echo 1 >a; echo done", runs.display())));
    world.cluster.change_bundles(|bundles| bundles.hangs = true);
    let uploads = world.cluster.run(job("true")).await;
    let waits = world.cluster.run(job(&format!("until [ -e {} ]; do sleep 0.01; done", go.display()))).await;
    let pid = fake::started(&world.cluster, waits).await;
    world.cluster.until("the process has ended", |seen| seen.uploading.contains(&uploads).then_some(())).await;
    world.agent = None;
    fs::write(go, "").unwrap();
    fake::until_gone(pid).await;
    world.cluster.change_bundles(|bundles| bundles.hangs = false);
    world.start_agent();
    for key in [uploads, waits] {
        assert_eq!(world.outputs(key).await, ["a: 1"]);
        assert_eq!(text(&world.cluster.complete_log(0, key).await.out), "done\n");
    }
    assert_eq!(fs::read_to_string(runs).unwrap(), "run\nrun\n");
    world.until_cleared().await;
}

#[tokio::test]
async fn a_move_of_the_stream_disturbs_neither_output_nor_transfers() {
    let world = World::with_nodes(2);
    let (cluster, go) = (&world.cluster, world.dir.path().join("go"));
    world.send(&[("data", b"sent")]);
    cluster.change_bundles(|bundles| bundles.hangs = true);
    let uploads = cluster.run(keeping(&["a"], script("echo 1 >a"))).await;
    let downloads = cluster.run(with_inputs(shell("grep", &["-q", "sent", "data"]))).await;
    let prints = format!("echo before; until [ -e {} ]; do sleep 0.05; done; echo after", go.display());
    let prints = cluster.run(script(&prints)).await;
    let calls = |seen: &Seen| (seen.bundles.uploads.len(), seen.bundles.reads.len());
    let has_printed = |seen: &Seen| seen.logs.iter().any(|((_, key), log)| *key == prints && log.out == b"before\n");
    cluster.until("all are under way", |seen| (calls(seen) == (1, 1) && has_printed(seen)).then_some(())).await;

    // The first request names no node: the agent replaces its connection by a patient one.
    for names_node in [false, true] {
        let (streams, node) =
            cluster.until("a stream", |seen| Some((seen.attaches.len(), seen.attaches.last()?.0))).await;
        let move_to = if names_node { world.nodes[1 - node].address.clone() } else { String::new() };
        cluster.send(Kind::Spread(Spread { move_to, reconnect_window_ms: 64 })).await;
        let has_moved = |(to, _): &(usize, _)| !names_node || *to != node;
        cluster.until("a new stream", |seen| seen.attaches[streams..].iter().any(has_moved).then_some(())).await;
    }

    cluster.change_bundles(|bundles| bundles.hangs = false);
    fs::write(go, "").unwrap();
    assert_eq!(world.outputs(uploads).await, ["a: 1"]);
    assert_eq!(cluster.result(downloads).await.reason.unwrap().exit_code, Some(0));
    let is_whole = |seen: &Seen| seen.logs.values().any(|log| log.out == b"before\nafter\n");
    cluster.until("a node has all output", |seen| is_whole(seen).then_some(())).await;
    let seen = cluster.seen.lock();
    assert_eq!((calls(&seen), seen.registrations.len(), seen.declined.len()), ((1, 1), 1, 0));
}

#[tokio::test]
async fn transfers_end_when_they_are_not_wanted_any_more() {
    let world = World::new();
    world.send(&[("data", b"")]);
    world.cluster.change_bundles(|bundles| bundles.hangs = true);
    let key = world.run_in_old_cluster(keeping(&["a"], shell("touch", &["a"]))).await;
    world.cluster.until("an upload", |seen| seen.bundles.uploads.first().copied()).await;
    world.stop(key, hodei_proto::requeue::DRAINED).await;
    assert_eq!(world.end(key).await.0, "cancelled");
    for (at, why) in ["cancelled", "lease", "draining"].into_iter().enumerate() {
        let key = world.cluster.run(with_inputs(shell("true", &[]))).await;
        world.cluster.until("a download", |seen| seen.bundles.reads.get(at).copied()).await;
        match why {
            "cancelled" => world.cancel(key).await,
            "lease" => {
                world.cluster.send(Kind::Release(Release { attempt: Some(key.to_wire()), ..Default::default() })).await;
            }
            _ => world.cluster.send(Kind::Drain(Drain::default())).await,
        }
        let declined = world.cluster.until("it is declined", |seen| seen.declined.get(&key).cloned()).await;
        assert!(declined.contains(why), "{declined}");
    }
    world.until_cleared().await;
}

#[tokio::test]
async fn a_job_that_stays_after_its_failure_has_the_outputs_of_its_command() {
    for restarts in [false, true] {
        let mut world = World::new();
        let attended = Some(Attended { keep_on_failure_ms: 600_000, ..Attended::default() });
        let key = world.cluster.run(JobSpec { attended, ..keeping(&["a"], script("echo 1 >a; exit 3")) }).await;
        let digest = world.cluster.until("an upload", |seen| seen.bundles.stored.keys().next().cloned()).await;
        fs::write(format!("/proc/{}/cwd/a", fake::started(&world.cluster, key).await), "2").unwrap();
        if restarts {
            let journal = world.dir.path().join("agent/journal");
            let is_noted = || fs::read(&journal).is_ok_and(|bytes| text(&bytes).contains(&digest));
            fake::until_true("the journal has the digest", is_noted).await;
            world.agent = None;
            let old = world.cluster.seen.lock().registrations[0].session_id.clone();
            world.cluster.seen.lock().heartbeats.clear();
            world.start_agent();
            let is_new =
                |seen: &Seen| (seen.attaches.last()?.1.session_id != old && !seen.heartbeats.is_empty()).then_some(());
            world.cluster.until("the next agent has attached", is_new).await;
        }
        world.cancel(key).await;
        assert_eq!(world.outputs(key).await, ["a: 1"]);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_job_that_fills_the_disk_keeps_its_outputs_and_learns_what_is_missing() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let disk = Disk::new(dir.path());
    let node = Node::start(&cluster);
    let _agent = Agent::start(&disk.0.join("agent"), vec![node.address.clone()]);
    // The second try of the upload begins in the middle of the bundle.
    cluster.change_bundles(|bundles| bundles.breaks = true);
    let fills = "head -c 1100K /dev/urandom >b; head -c 40M /dev/zero >big 2>/dev/null; exit 5";
    let key = cluster.run(keeping(&["a", "b"], script(fills))).await;
    assert_eq!(text(&cluster.complete_log(0, key).await.err), "hodei: outputs are missing: nothing matches `a`\n");
    assert!(!cluster.result(key).await.outputs.is_empty());
    fake::until_empty(&disk.0.join("agent/work")).await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_cache_yields_to_inputs_and_a_disk_that_is_too_small_declines() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let disk = Disk::new(dir.path());
    let node = Node::start(&cluster);
    let _agent = Agent::start(&disk.0.join("agent"), vec![node.address.clone()]);
    let run = async |bundle| {
        cluster.change_bundles(|bundles| {
            bundles.inputs.clear();
            bundles.add(bundle, PlacedBundle::default());
        });
        cluster.run(with_inputs(shell("true", &[]))).await
    };
    cluster.result(run(pack(&[("cached", &noise(2 << 20))])).await).await;
    let free = nix::sys::statvfs::statvfs(&disk.0).map(|disk| disk.blocks_available() * disk.fragment_size()).unwrap();
    let (mut bundle, bytes) = pack(&[("claims more than is free", b"")]);
    bundle.unpacked = free + (1 << 20);
    assert_eq!(cluster.result(run((bundle.clone(), bytes.clone())).await).await.reason.unwrap().kind, "exited");
    bundle.unpacked = 100 << 20;
    let key = run((bundle, bytes)).await;
    let declined = cluster.until("it is declined", |seen| seen.declined.get(&key).cloned()).await;
    assert!(declined.contains("100 MiB of disk space are needed"), "{declined}");
}

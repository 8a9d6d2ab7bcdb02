//! Checks which content of a checkpoint directory is saved, and what the next attempt finds there. A periodic save
//! takes 15 seconds, so the cases of a test run side by side.

mod open_files;
mod stops;

use std::{fs, time::Duration};

use hodei_agent::{
    host::{clock::BootTime, lifetime::Lifetime},
    store::key::AttemptKey,
};
use hodei_proto::{
    requeue::DRAINED,
    v1::{Bundle, Checkpoint, CheckpointKind, CheckpointOrigin, JobSpec, PlacedBundle, RunJob, node_message::Kind},
};
use tonic::Status;

use crate::{
    fake::{self, Agent, Seen, pack, script, text},
    files::{World, with_inputs},
    full_disk::Disk,
};

const FRESH_START: &str = "hodei: starting without a checkpoint\n";
const SAVES_ON_SIGTERM: &str = "trap 'echo last >ckpt/a; exit 0' TERM; echo ready; while :; do sleep 0.1 || :; done";

fn job(commands: &str) -> JobSpec {
    job_with_interval(10, commands)
}

fn job_with_interval(seconds: u64, commands: &str) -> JobSpec {
    let mut spec = script(commands);
    let files = spec.files.get_or_insert_default();
    files.checkpoint = "ckpt".to_owned();
    files.checkpoint_every_ms = seconds * 1_000;
    spec
}

impl World {
    /// The content of each recorded checkpoint, oldest first. A prefix marks what a crash or a failure has left. Like the
    /// cluster, this ignores a repeat of the same content.
    fn checkpoints(&self, key: AttemptKey) -> Vec<String> {
        let mut digests = self.cluster.seen.lock().bundles.checkpoints.get(&key).cloned().unwrap_or_default();
        digests.dedup_by_key(|(digest, _)| digest.clone());

        let describe = |(digest, kind): &(String, (CheckpointKind, CheckpointOrigin))| {
            let prefix = match kind {
                (CheckpointKind::Unconfirmed, _) => "unconfirmed ",
                (_, CheckpointOrigin::Failure) => "after a failure ",
                _ => "",
            };
            format!("{prefix}{}", self.entries(digest).join(", "))
        };
        digests.iter().map(describe).collect()
    }

    async fn until_saved(&self, key: AttemptKey, count: usize) -> Vec<String> {
        let is_saved = |seen: &Seen| (seen.bundles.checkpoints.get(&key)?.len() >= count).then_some(());
        self.cluster.until("a checkpoint", is_saved).await;
        self.checkpoints(key)
    }

    async fn final_checkpoints(&self, key: AttemptKey) -> Vec<String> {
        self.cluster.result(key).await;
        self.checkpoints(key)
    }

    /// Waits until both the cluster and the log have an error.
    async fn checkpoint_error(&self, key: AttemptKey) -> String {
        let error = self.cluster.until("an error", |seen| seen.bundles.checkpoint_errors.get(&key).cloned()).await;
        self.until_logged(key, &format!("hodei: warning: {error}\n")).await;
        error
    }

    async fn stderr(&self, key: AttemptKey) -> String {
        text(&self.cluster.complete_log(0, key).await.err)
    }

    fn stored_checkpoint(&self, attempt: u32, content: &str) -> Checkpoint {
        let (bundle, bytes) = pack(&[("a", content.as_bytes())]);
        self.cluster.change_bundles(|bundles| drop(bundles.stored.insert(bundle.digest.clone(), bytes)));
        Checkpoint { bundle: Some(bundle), job_id: "first".to_owned(), attempt, ..Checkpoint::default() }
    }

    async fn resume(&self, spec: JobSpec, resume_from: Vec<Checkpoint>) -> AttemptKey {
        let key = AttemptKey { job: uuid::Uuid::now_v7(), attempt: 1, fence: 42 };
        let run = self.cluster.request(key, spec, Duration::from_secs(60)).await;
        self.cluster.send(Kind::RunJob(RunJob { resume_from, ..run })).await;
        key
    }

    /// A command that waits for [`World::proceed`].
    fn pause(&self) -> String {
        format!("until [ -e {}/go ]; do sleep 0.1; done", self.dir.path().display())
    }

    fn proceed(&self) {
        fs::write(self.dir.path().join("go"), "").unwrap();
    }
}

#[tokio::test]
async fn final_content_counts_whatever_the_exit_code_and_is_unconfirmed_after_a_crash() {
    let world = World::new();
    for (commands, saved, remark) in [
        ("mkdir ckpt/b; echo 1 >ckpt/b/a; ln -s $PWD/ckpt/b ckpt/last", "b/, b/a: 1, last -> b", ""),
        ("ln -s ../model ckpt/a", "a -> ../model", "the link ckpt/a is saved without its target"),
        ("ln -s /bin/sh ckpt/a", "a -> /bin/sh", ""),
        ("mkdir ckpt/empty", "", ""),
        ("rmdir ckpt", "", ""),
        ("sleep 600 & echo 1 >ckpt/a", "a: 1", ""),
        ("echo 1 >ckpt/a; exec 3>>ckpt/log; sleep 600 &", "a: 1, log: ", ""),
        ("exec 3>ckpt/a; echo 1 >&3; sleep 600 &", "unconfirmed a: 1", "kept as an unconfirmed checkpoint"),
        ("echo 1 >ckpt/a; exit 1", "after a failure a: 1", ""),
        ("echo 1 >ckpt/a; exit 139", "unconfirmed a: 1", "kept as an unconfirmed checkpoint"),
        ("echo 1 >ckpt/a; mv ckpt other; ln -s other ckpt", "", "ckpt is no longer a directory"),
        ("truncate -s 11G ckpt/a", "", "the limit is 10.0 GiB"),
    ] {
        let key = world.cluster.run(job(commands)).await;
        assert_eq!(world.final_checkpoints(key).await.concat(), saved, "{commands}");
        assert_eq!(world.end(key).await.0, "exited");

        let stderr = world.stderr(key).await;
        let rest = stderr.strip_prefix(FRESH_START).unwrap();
        assert!(rest.contains(remark) && rest.is_empty() == remark.is_empty(), "{commands}: {rest}");
    }
    world.until_cleared().await;
}

#[tokio::test]
#[ignore = "needs Linux 6.15"]
async fn a_launcher_hides_no_crash() {
    let world = World::new();
    for (signal, exit_code, saved) in
        [("KILL", 1, "unconfirmed a: 1"), ("KILL", 0, "a: 1"), ("TERM", 1, "after a failure a: 1")]
    {
        let commands = format!("sh -c 'sleep 3; echo 1 >ckpt/a; kill -{signal} $$' || exit {exit_code}");
        let key = world.cluster.run(job(&commands)).await;
        assert_eq!(world.final_checkpoints(key).await.concat(), saved, "{commands}");
    }
}

#[tokio::test]
async fn a_retry_runs_in_the_directory_of_its_original() {
    let world = World::new();

    // The first job of a container has a constant directory already.
    world.cluster.result(world.cluster.run(script("true")).await).await;

    let mut saved = Vec::new();
    for _ in 0..2 {
        let key = world.cluster.run(job("pwd >ckpt/a")).await;
        saved.extend(world.final_checkpoints(key).await);
    }
    assert_eq!(saved[0], saved[1]);
    world.until_cleared().await;
}

#[tokio::test]
async fn an_earlier_cluster_gets_no_unconfirmed_content() {
    let world = World::new();
    let key = AttemptKey { job: uuid::Uuid::now_v7(), attempt: 1, fence: 42 };
    let run = world.cluster.request(key, job("echo 1 >ckpt/a; exit 139"), Duration::from_secs(60)).await;
    world.cluster.send(Kind::RunJob(RunJob { keeps_unconfirmed: false, ..run })).await;

    assert!(world.final_checkpoints(key).await.is_empty());
    assert!(world.stderr(key).await.contains("may be incomplete, so they are not saved"));
}

#[tokio::test]
async fn periodic_saves_take_only_whole_saves_that_the_job_survives() {
    let world = World::new();
    let cluster = &world.cluster;
    let renames = cluster.run(job("while :; do echo whole >next; mv next ckpt/a; sleep 1; done")).await;
    let pauses = "for name in a b c d; do echo 1 >ckpt/$name; sleep 2; done; sleep 600";
    let pauses = cluster.run(job_with_interval(600, pauses)).await;
    let fails_later = cluster.run(job("echo half >ckpt/a; sleep 7; exit 1")).await;

    assert_eq!(world.final_checkpoints(fails_later).await, ["after a failure a: half"]);
    assert_eq!(world.until_saved(pauses, 1).await, ["a: 1, b: 1, c: 1, d: 1"]);
    assert_eq!(world.until_saved(renames, 1).await[0], "a: whole");
}

#[tokio::test]
async fn content_that_the_interval_holds_back_is_saved_before_a_stop_and_after_a_late_failure() {
    let world = World::new();
    let run = |seconds, then: &str| {
        let commands = format!("echo 1 >ckpt/a; {}; echo 2 >ckpt/a; {then}", world.pause());
        world.cluster.run(job_with_interval(seconds, &commands))
    };
    let drained = run(3_600, "sleep 600").await;
    let saves_again = run(3_600, "trap 'echo 3 >ckpt/a; exit 1' TERM; sleep 600 & wait").await;
    let fails_late = run(3_600, "sleep 22; exit 139").await;
    let frequent = run(10, "sleep 600").await;
    for key in [drained, saves_again, fails_late, frequent] {
        world.until_saved(key, 1).await;
    }

    world.proceed();
    assert_eq!(world.until_saved(frequent, 2).await, ["a: 1", "a: 2"]);
    assert_eq!(world.checkpoints(drained), ["a: 1"]);

    for key in [drained, saves_again, frequent] {
        world.stop(key, DRAINED).await;
    }
    assert_eq!(world.final_checkpoints(saves_again).await, ["a: 1", "a: 2", "a: 3"]);
    assert_eq!(world.final_checkpoints(fails_late).await, ["a: 1", "after a failure a: 2"]);
    for key in [drained, frequent] {
        assert_eq!(world.final_checkpoints(key).await, ["a: 1", "a: 2"]);
    }
}

#[tokio::test]
async fn several_directories_or_the_whole_job_directory_are_saved_and_restored() {
    let world = World::new();
    world.cluster.change_bundles(|bundles| bundles.add(pack(&[("sent", b"0")]), PlacedBundle::default()));
    let saves = "mkdir -p ckpt out/logs; echo 1 >ckpt/a; echo 2 >out/logs/b; echo 3 >out/c; rm sent";

    for (first, others, saved, restored) in [
        (
            "ckpt",
            &["out/logs"][..],
            "ckpt/, ckpt/a: 1, out/, out/logs/, out/logs/b: 2",
            "./ckpt/a ./out/logs/b ./sent\n",
        ),
        (
            ".",
            &[],
            ".hodei-inputs: sent\x005feceb66ffc86f38d952786c6d696c79c2dbc239dd4e91b46729d73a27fb57e9\0deleted\0, \
             ckpt/, ckpt/a: 1, out/, out/c: 3, out/logs/, out/logs/b: 2",
            "./ckpt/a ./out/c ./out/logs/b\n",
        ),
    ] {
        let spec = |commands: &str| {
            let mut spec = with_inputs(job(commands));
            let files = spec.files.get_or_insert_default();
            files.checkpoint = first.to_owned();
            files.other_checkpoints = others.iter().map(|path| (*path).to_owned()).collect();
            spec
        };
        let key = world.cluster.run(spec(saves)).await;
        assert_eq!(world.final_checkpoints(key).await, [saved]);

        let (digest, _) = world.cluster.seen.lock().bundles.checkpoints[&key][0].clone();
        let size = world.cluster.seen.lock().bundles.stored[&digest].len() as u64;
        let checkpoint =
            Checkpoint { bundle: Some(Bundle { digest, size, unpacked: 6, files: 3 }), ..Checkpoint::default() };
        let next = world.resume(spec("echo $(find . -type f | sort)"), vec![checkpoint]).await;
        assert_eq!(text(&world.cluster.complete_log(0, next).await.out), restored);
        assert!(world.checkpoints(next).is_empty());
    }
}

#[tokio::test]
async fn the_newest_readable_checkpoint_replaces_sent_content_and_is_not_saved_again() {
    let world = World::new();
    let placed = PlacedBundle { folder: "ckpt".to_owned(), ..PlacedBundle::default() };
    world.cluster.change_bundles(|bundles| bundles.add(pack(&[("b", b"sent")]), placed));
    let old = world.stored_checkpoint(1, "old");
    let new = world.stored_checkpoint(2, "new");
    let lost = Checkpoint { lost: true, ..new.clone() };
    let missing = Checkpoint { bundle: Some(pack(&[("a", b"missing")]).0), ..new.clone() };
    let resumes =
        |attempt| format!("hodei: resuming from the checkpoint that attempt {attempt} of job first saved at 1970");

    for (checkpoints, found, remark) in [
        (vec![], "sent", "no checkpoint is saved yet; starting from the files that were sent in ckpt".to_owned()),
        (vec![new, old.clone()], "new", resumes(2)),
        (vec![lost.clone(), old.clone()], "old", resumes(1)),
        (vec![missing, old], "old", resumes(1)),
    ] {
        let key = world.resume(with_inputs(job("cat ckpt/*")), checkpoints).await;
        let log = world.cluster.complete_log(0, key).await;
        assert_eq!(text(&log.out), found);
        assert!(text(&log.err).contains(&remark), "{}", text(&log.err));
        assert!(world.checkpoints(key).is_empty());
    }

    let reason = world.cluster.result(world.resume(job("true"), vec![lost]).await).await.reason.unwrap();
    assert!(reason.cause == "no_input" && reason.message.contains("--resume none"), "{reason:?}");
}

#[tokio::test]
async fn only_rank_0_saves_and_another_rank_is_warned_of_its_changes() {
    let world = World::new();
    for (rank, commands, saved, is_warned) in
        [("0", "echo 2 >>ckpt/a", "a: 12", false), ("1", "echo 2 >>ckpt/a", "", true), ("1", "cat ckpt/a", "", false)]
    {
        let mut spec = job(commands);
        spec.env.insert("HODEI_RANK".to_owned(), rank.to_owned());
        spec.env.insert("HODEI_MAIN_PORT".to_owned(), "1".to_owned());
        let key = world.resume(spec, vec![world.stored_checkpoint(1, "1")]).await;
        assert_eq!(world.final_checkpoints(key).await.concat(), saved);
        assert_eq!(world.stderr(key).await.contains("only rank 0's checkpoints are saved"), is_warned);
    }
}

#[tokio::test]
async fn the_next_agent_continues_to_save() {
    let mut world = World::new();
    let pause = world.pause();
    world.cluster.change_bundles(|bundles| bundles.hangs = true);
    let uploads = world.cluster.run(job("echo 1 >ckpt/a")).await;
    let exits = world.cluster.run(job(&format!("{pause}; echo 2 >ckpt/a"))).await;
    let fails = world.cluster.run(job(&format!("{pause}; echo half >ckpt/a; exit 1"))).await;
    let terminated = world.cluster.run(job(&format!("{pause}; kill $$; echo skipped"))).await;
    let continues = world.cluster.run(job(&format!("{pause}; echo 3 >ckpt/a; echo own >&2; exec sleep 600"))).await;
    let pids = [
        fake::started(&world.cluster, exits).await,
        fake::started(&world.cluster, fails).await,
        fake::started(&world.cluster, terminated).await,
    ];
    world.until_logged(continues, FRESH_START).await;
    world.cluster.until("an upload", |seen| seen.uploading.contains(&uploads).then_some(())).await;

    world.agent = None;
    world.proceed();
    for pid in pids {
        fake::until_gone(pid).await;
    }
    world.cluster.change_bundles(|bundles| bundles.hangs = false);
    world.start_agent();

    assert_eq!(world.final_checkpoints(uploads).await, ["a: 1"]);
    assert_eq!(world.final_checkpoints(exits).await, ["a: 2"]);
    assert_eq!(world.final_checkpoints(fails).await, ["after a failure a: half"]);
    assert_eq!(world.end(terminated).await.0, "signaled");
    assert_eq!(world.until_saved(continues, 1).await, ["a: 3"]);
    world.stop(continues, DRAINED).await;
    assert_eq!(world.stderr(continues).await, format!("{FRESH_START}own\n"));
}

#[tokio::test]
async fn a_refused_save_is_reported_and_does_not_fail_the_job() {
    let world = World::new();
    world.cluster.change_bundles(|bundles| bundles.refusal = Some(Status::invalid_argument("too large")));
    let key = world.cluster.run(job("echo 1 >ckpt/a")).await;
    assert_eq!(world.checkpoint_error(key).await, "the last checkpoint was not saved: too large");
    assert_eq!(world.end(key).await.0, "exited");
}

#[tokio::test]
async fn saves_that_fail_for_an_interval_are_reported_as_failing_but_an_empty_directory_is_not() {
    let world = World::new();
    let empty = world.cluster.run(job("sleep 600")).await;
    let too_large = world.cluster.run(job("truncate -s 11G ckpt/a; sleep 600")).await;

    assert!(world.checkpoint_error(too_large).await.contains("the limit is 10.0 GiB"));
    assert!(world.cluster.seen.lock().bundles.failing_checkpoints.is_empty());
    assert_eq!(world.checkpoint_error(empty).await, "a checkpoint is overdue: ckpt is empty");
    world.cluster.until("a lasting failure", |seen| seen.bundles.failing_checkpoints.first().copied()).await;
    assert_eq!(world.cluster.seen.lock().bundles.failing_checkpoints, [too_large]);
}

#[tokio::test]
async fn a_worker_that_ends_soon_stops_jobs_with_checkpoints_first() {
    let mut world = World::new();
    let other = world.cluster.run(script(&world.pause())).await;
    let saves = world.cluster.run(job(SAVES_ON_SIGTERM)).await;
    fake::started(&world.cluster, other).await;
    world.until_logged(saves, "ready").await;

    // The next process adopts both jobs when it is time for the checkpoints.
    world.agent = None;
    let now = BootTime::now();
    let lifetime = Lifetime { checkpoint_at: now, ..Lifetime::new(now, Duration::from_secs(3_600), Duration::ZERO) };
    world.start_agent_with(|options| options.lifetime = lifetime);
    assert_eq!(world.final_checkpoints(saves).await, ["a: last"]);
    assert_eq!(world.cluster.result(saves).await.reason.unwrap().cause, "stopped");

    world.proceed();
    assert_eq!(world.end(other).await.0, "exited");
    assert_eq!(world.agent.as_mut().unwrap().ended().await, Ok(()));
}

#[tokio::test]
#[ignore = "needs root"]
async fn checkpoints_are_restored_and_saved_as_the_jobs_user() {
    let world = World::new();
    let as_nobody = |commands: &str| JobSpec { user: "nobody".to_owned(), ..job(commands) };
    let restored = vec![world.stored_checkpoint(1, "")];
    let saves = world.resume(as_nobody("echo $(stat -c %U ckpt ckpt/a) >>ckpt/a; sleep 600"), restored).await;
    let unreadable = world.cluster.run(as_nobody("touch ckpt/a ckpt/b; chmod 0 ckpt/b")).await;
    // Only its owner gets a lease on a file.
    let foreign = world.cluster.run(as_nobody(&world.pause())).await;
    fs::write(format!("/proc/{}/cwd/ckpt/a", fake::started(&world.cluster, foreign).await), "root").unwrap();

    assert!(world.checkpoint_error(unreadable).await.contains("cannot read ckpt/b: Permission denied"));
    assert!(world.final_checkpoints(unreadable).await.is_empty());
    assert!(world.checkpoint_error(foreign).await.contains("cannot take a file lease"));
    assert_eq!(world.until_saved(saves, 1).await, ["a: nobody nobody"]);

    world.proceed();
    assert_eq!(world.final_checkpoints(foreign).await, ["a: root"]);
}

#[tokio::test]
#[ignore = "needs root"]
async fn on_a_full_disk_checkpoints_are_packed_in_memory() {
    let world = World::without_agent(1);
    let disk = Disk::new(world.dir.path());
    let _agent = Agent::start(&disk.0.join("agent"), world.cluster.addresses());
    let fills = format!("echo 1 >ckpt/a; {}; head -c 40M /dev/zero >big 2>/dev/null || :", world.pause());
    let small = world.cluster.run(job(&fills)).await;
    fake::started(&world.cluster, small).await;

    let large = world.cluster.run(job("echo 1 >ckpt/a; head -c 13M /dev/urandom >ckpt/b")).await;
    world.cluster.result(large).await;
    assert_eq!(world.cluster.seen.lock().bundles.checkpoints[&large].len(), 1);

    world.proceed();
    assert_eq!(world.final_checkpoints(small).await, ["a: 1"]);
    fake::until_empty(&disk.0.join("agent/work")).await;
}

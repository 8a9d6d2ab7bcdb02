//! Checks which content of a checkpoint directory is saved, and what the next attempt finds there. A periodic save
//! takes 15 seconds, so the cases of a test run side by side.

use std::{fs, time::Duration};

use hodei_agent::{
    host::{clock::BootTime, lifetime::Lifetime},
    store::key::AttemptKey,
};
use hodei_proto::{
    requeue::DRAINED,
    v1::{Checkpoint, JobSpec, PlacedBundle, RunJob, node_message::Kind},
};
use tonic::Status;

use crate::{
    fake::{self, Agent, Seen, pack, script, text},
    files::{World, with_inputs},
    full_disk::Disk,
};

const FRESH_START: &str = "hodei: starting without a checkpoint\n";
const SAVES_ON_SIGTERM: &str = "trap 'echo last >ckpt/a; exit 0' TERM; echo ready; while :; do sleep 0.1 || :; done";
/// Installs `./program train CODE`, which prints, saves and exits with CODE on SIGTERM. Its copy of bash does not count
/// as a shell.
const INSTALL_PROGRAM: &str = r#"cp /bin/bash program; cat >train <<'END'
trap "sleep 0.1; echo saving; echo last >ckpt/a; exit $1" TERM
exec 2>/dev/null
echo ready
while :; do sleep 0.1; done
END"#;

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
    /// The content of each recorded checkpoint, oldest first.
    fn checkpoints(&self, key: AttemptKey) -> Vec<String> {
        let digests = self.cluster.seen.lock().bundles.checkpoints.get(&key).cloned().unwrap_or_default();
        digests.iter().map(|digest| self.entries(digest).join(", ")).collect()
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

    async fn run_and_drain(&self, commands: &str) -> AttemptKey {
        let key = self.cluster.run(job(commands)).await;
        self.until_logged(key, "ready").await;
        self.stop(key, DRAINED).await;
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
async fn new_content_is_saved_at_the_end_only_after_a_clean_exit() {
    let world = World::new();
    for (commands, saved, remark) in [
        ("mkdir ckpt/b; echo 1 >ckpt/b/a; ln -s $PWD/ckpt/b ckpt/last", "b/, b/a: 1, last -> b", ""),
        ("ln -s ../model ckpt/a", "a -> ../model", "the link ckpt/a is saved without its target"),
        ("mkdir ckpt/empty", "", ""),
        ("rmdir ckpt", "", ""),
        ("echo 1 >ckpt/a; exit 1", "", "the last changes of ckpt are not saved"),
        ("echo 1 >ckpt/a; sleep 600 >>ckpt/a &", "", "the last changes of ckpt are not saved"),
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
async fn a_stopped_shell_keeps_the_last_save_and_runs_no_further_command() {
    let world = World::new();
    for (shebang, code, saved) in [("", 0, "a: last"), ("", 1, ""), ("#!/bin/sh\n", 0, "a: last")] {
        // The program must outlive its shell. A dying shell may still reap it, and the watchdog then gets no status.
        let program = SAVES_ON_SIGTERM.replace("exit 0", &format!("sleep 0.5; exit {code}"));
        let key = world.cluster.run(job(&format!("{shebang}sh -c \"{program}\"; echo next >ckpt/a"))).await;
        world.until_logged(key, "ready").await;

        world.stop(key, DRAINED).await;
        assert_eq!(world.final_checkpoints(key).await.concat(), saved, "{shebang}{code}");
        assert_ne!(world.end(key).await.0, "exited");
    }
}

#[tokio::test]
async fn a_sigterm_from_outside_fails_the_default_shell_but_keeps_the_save() {
    let world = World::new();
    let key = world.cluster.run(job("sh -c 'kill $PPID; echo last >ckpt/a'; echo next >ckpt/a")).await;
    assert_eq!(world.final_checkpoints(key).await, ["a: last"]);
    assert_eq!(world.end(key).await.0, "signaled");
}

#[tokio::test]
async fn a_program_keeps_its_last_save_in_pipes_and_subshells_if_it_exits_with_zero() {
    let world = World::new();
    for line in [
        "PROGRAM 2>&1 | cat | tee log",
        "(PROGRAM; true) | tee log",
        "echo 'trap true EXIT; PROGRAM | tee log' >inner; bash inner",
        "PROGRAM | tee log & wait",
        "PROGRAM | while read -r line; do echo $line; done",
        "exec PROGRAM > >(tee log)",
    ] {
        for shebang in ["", "#!/bin/bash\n"] {
            for (code, saved) in [(0, "a: last"), (1, "")] {
                let line = line.replace("PROGRAM", &format!("./program train {code}"));
                let key = world.run_and_drain(&format!("{shebang}{INSTALL_PROGRAM}\n{line}")).await;

                assert_eq!(world.final_checkpoints(key).await.concat(), saved, "{shebang}{line}");
                assert_eq!(text(&world.cluster.complete_log(0, key).await.out), "ready\nsaving\n", "{shebang}{line}");
                assert_ne!(world.end(key).await.0, "exited");
            }
        }
    }
}

#[tokio::test]
async fn no_other_exit_code_makes_the_files_of_a_killed_writer_count() {
    let world = World::new();
    for line in [
        // The writer is a second program, the program's parent, a shell, or a filter.
        "sleep 600 >ckpt/half & ./program train 0 | cat",
        "./program -c 'exec 3>ckpt/half; ./program train 0; true' | cat",
        "mkfifo never; (exec 3>ckpt/half; read -r line <never) & ./program train 0",
        "./program train 0 | (tee ckpt/half; exit 1)",
        // Without `pipefail`, a filter that survived would hide the writer's death.
        "trap true TERM; ./program -c 'exec 3>ckpt/half; echo ready; exec sleep 600' | cat",
    ] {
        let key = world.run_and_drain(&format!("#!/bin/bash\n{INSTALL_PROGRAM}\n{line}")).await;
        assert_eq!(world.final_checkpoints(key).await.concat(), "", "{line}");
    }
}

#[tokio::test]
async fn periodic_saves_take_only_complete_content() {
    let world = World::new();
    let cluster = &world.cluster;
    let renames = cluster.run(job("while :; do echo whole >next; mv next ckpt/a; sleep 1; done")).await;
    let keeps_open = cluster.run(job(&format!("exec 3>ckpt/log; echo 1 >&3; {}", world.pause()))).await;
    let fails_later = cluster.run(job("echo half >ckpt/a; sleep 7; exit 1")).await;
    // Its writer dies of the timeout's SIGTERM, of which only the watchdog knows.
    let times_out = job("trap 'sleep 17; exit 1' TERM; (echo half; sleep 600) >ckpt/a & wait");
    let times_out = cluster.run(JobSpec { timeout_ms: 3_000, grace_period_ms: 60_000, ..times_out }).await;

    assert_eq!(world.until_saved(renames, 1).await[0], "a: whole");
    assert_eq!(world.checkpoint_error(keeps_open).await, "a checkpoint is overdue: ckpt/log is open for writing");
    assert!(world.checkpoints(keeps_open).is_empty());
    assert!(world.final_checkpoints(fails_later).await.is_empty());
    assert!(world.final_checkpoints(times_out).await.is_empty());

    world.proceed();
    assert_eq!(world.final_checkpoints(keeps_open).await, ["log: 1"]);
}

#[tokio::test]
async fn content_that_the_interval_holds_back_is_saved_when_the_attempt_ends() {
    let world = World::new();
    let run = |seconds, then: &str| {
        let commands = format!("echo 1 >ckpt/a; {}; echo 2 >ckpt/a; {then}", world.pause());
        world.cluster.run(job_with_interval(seconds, &commands))
    };
    let drained = run(3_600, "sleep 600").await;
    let interrupted = run(3_600, "trap 'echo half >ckpt/a; exit 1' TERM; sleep 600 & wait").await;
    let frequent = run(10, "sleep 600").await;
    for key in [drained, interrupted, frequent] {
        world.until_saved(key, 1).await;
    }

    world.proceed();
    assert_eq!(world.until_saved(frequent, 2).await, ["a: 1", "a: 2"]);
    assert_eq!(world.checkpoints(drained), ["a: 1"]);

    for (key, expected) in [(drained, "a: 1; a: 2"), (interrupted, "a: 1"), (frequent, "a: 1; a: 2")] {
        world.stop(key, DRAINED).await;
        assert_eq!(world.final_checkpoints(key).await.join("; "), expected);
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
        (vec![], "sent", FRESH_START.to_owned()),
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
    assert!(world.final_checkpoints(fails).await.is_empty());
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

//! Checks the checkpoints of jobs that keep files open, and the freeze during which those files are copied.

use std::{io::Cursor, path::Path, process::Command, sync::Arc};

use hodei_agent::watchdog::{
    checkpoint::{CheckpointSettings, pause},
    handle::WatchdogHandle,
    launch::Launch,
    wire::{Order, Report},
};
use hodei_bundle::Reader;

use super::*;
use crate::{fake::Dir, slots, timing};

/// Writes SQLite's header to descriptor 3, so that its file counts as a database at once.
const MARK_AS_DATABASE: &str = r"printf 'SQLite format 3\0' >&3";

/// For a checkpoint that is large, or has to wait for its instant.
const SLOW_SAVE_TIMEOUT: Duration = Duration::from_secs(600);

impl World {
    /// Returns the first checkpoint.
    async fn until_saved_slowly(&self, key: AttemptKey) -> String {
        let saved = async {
            while !self.cluster.seen.lock().bundles.checkpoints.contains_key(&key) {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(SLOW_SAVE_TIMEOUT, saved).await.expect("a checkpoint is saved");
        self.checkpoints(key).remove(0)
    }

    /// The sizes of the entries in a job's first checkpoint.
    async fn first_sizes(&self, key: AttemptKey) -> Vec<u64> {
        self.until_saved(key, 1).await;
        let seen = self.cluster.seen.lock();
        let (digest, _) = &seen.bundles.checkpoints[&key][0];
        let reader = Reader::new(Cursor::new(&seen.bundles.stored[digest])).unwrap();
        Arc::clone(reader.index()).entries().iter().map(|entry| entry.size).collect()
    }
}

#[tokio::test]
async fn a_file_that_stays_open_becomes_a_log_and_survives_the_death_of_its_writer() {
    let world = World::new();
    let commands = "#!/bin/sh\nexec 3>ckpt/log; echo 1 >ckpt/a; sleep 25; echo old";
    let key = world.cluster.run(job(&format!("{commands}; trap 'echo 2 >&3; exit 1' TERM; sleep 600 & wait"))).await;

    world.until_logged(key, "old").await;
    assert!(world.checkpoints(key).is_empty());
    assert_eq!(world.until_saved(key, 1).await, ["a: 1, log: "]);

    world.stop(key, DRAINED).await;
    assert_eq!(world.final_checkpoints(key).await[1..], ["a: 1, log: 2"]);
}

#[tokio::test]
#[ignore = "needs Python"]
async fn a_write_to_mapped_memory_is_saved_although_it_changes_no_timestamp() {
    let world = World::new();
    let program = format!(
        "import mmap, os; file = open('ckpt/a', 'r+b'); table = mmap.mmap(file.fileno(), 0); table[16] += 1
os.system('{}'); table[16] += 1",
        world.pause()
    );
    let commands = format!("exec 3>ckpt/a; {MARK_AS_DATABASE}; printf 0 >&3; exec python3 -c \"{program}\"");
    let key = world.cluster.run(job(&commands)).await;

    assert!(world.until_saved_slowly(key).await.ends_with('1'));
    world.proceed();
    assert!(world.final_checkpoints(key).await.last().unwrap().ends_with('2'));
}

#[tokio::test]
async fn files_that_keep_growing_are_copied_at_one_instant() {
    let world = World::new();
    // Each byte goes to the large file first, and then to the small one.
    let commands = format!(
        "exec 3>ckpt/a; {MARK_AS_DATABASE}; head -c 3999984 /dev/zero >&3; exec 4>ckpt/a-wal
        mkfifo never; while :; do printf x >&3; printf x >&4; read -t 0.001 <>never || :; done"
    );
    let key = world.cluster.run(job(&commands)).await;

    let sizes = world.first_sizes(key).await;
    let appended = sizes[0] - 4_000_000;
    assert!(appended > 0 && [appended, appended - 1].contains(&sizes[1]), "{sizes:?}");
}

#[tokio::test]
async fn a_file_that_is_saved_in_place_again_and_again_is_taken_whole() {
    let world = World::new();
    let key = world.cluster.run(job("while :; do (printf a; sleep 0.3; printf b) >ckpt/a; sleep 0.2; done")).await;
    assert_eq!(world.until_saved_slowly(key).await, "a: ab");
}

#[test]
#[ignore = "needs root"]
fn without_cgroups_a_job_is_frozen_and_stopped_all_the_same() {
    let hidden =
        "umount -R /sys/fs/cgroup && exec \"$0\" copied_at_one_instant a_stopped_shell_keeps a_loader_outlives";
    let own = std::env::current_exe().unwrap();
    let output = Command::new("unshare").args(["--mount", "sh", "-c", hidden]).arg(own).output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && said.contains("3 passed"), "{said}");
}

#[tokio::test]
async fn a_frozen_job_runs_again_when_the_agents_helper_is_gone() {
    let dir = Dir::new();
    let slot = dir.path().join("slots/1");
    fs::create_dir_all(&slot).unwrap();
    let watchdog = WatchdogHandle::start(Path::new(env!("CARGO_BIN_EXE_hodei-agent")), &slot, "1").unwrap();
    let checkpoint = Some(CheckpointSettings { directories: vec!["ckpt".into()], is_gang: false });
    let launch = Launch { checkpoint, ..slots::launch("/bin/sleep 600; true", Duration::from_secs(60)) };
    let mut reports = watchdog.reports(Some("job"));
    watchdog.launch("job", &launch, None).unwrap();
    let Some((Report::Launched { pid }, _)) = reports.next().await else { panic!("the job has not started") };
    let is_stopped = || fs::read_to_string(format!("/proc/{pid}/stat")).unwrap().contains(") T ");

    let orders = watchdog.orders(Some("job"));
    let connection = orders.open_pause().unwrap();
    connection.send(pause::FREEZE, &[]).unwrap();
    assert_eq!(connection.receive_within(fake::WAIT_TIMEOUT).unwrap().unwrap().bytes, pause::FROZEN);
    assert!(is_stopped());

    drop(connection);
    fake::until_true("the job runs again", || !is_stopped()).await;

    orders.send(&Order::Kill(Default::default()));
    assert!(matches!(reports.next().await, Some((Report::Ended(_), _))));
    orders.send(&Order::Forget);
    watchdog.shut_down();
}

#[tokio::test]
async fn a_gibibyte_of_closed_files_does_not_lengthen_the_pause() {
    let world = World::new();
    // The job appends to its log, and prints each new record of the time between two lines, in microseconds.
    let commands = format!(
        "truncate -s 512M ckpt/a ckpt/b; exec 3>ckpt/log; {MARK_AS_DATABASE}; head -c 20M /dev/zero >&3
        mkfifo never; longest=0; last=${{EPOCHREALTIME/[.,]/}}
        while :; do
            echo line >&3; read -t 0.02 <>never || :; now=${{EPOCHREALTIME/[.,]/}}
            if ((now - last > longest)); then longest=$((now - last)); echo $longest; fi; last=$now
        done"
    );
    let key = world.cluster.run(job(&commands)).await;
    world.until_saved_slowly(key).await;

    let printed = text(&world.cluster.seen.lock().logs[&(0, key)].out);
    let longest = Duration::from_micros(printed.lines().last().unwrap().parse().unwrap());
    timing::within("the pause for a checkpoint", longest, Duration::from_secs(1));
}

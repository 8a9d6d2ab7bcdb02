//! Checks which processes of a stopped job get SIGTERM, and how far their last save counts.

use hodei_proto::v1::CancelAttempt;

use super::*;

/// Installs `./program train END`, which prints and saves on SIGTERM, and then runs END. Its copy of bash does not count
/// as a shell.
const INSTALL_PROGRAM: &str = r#"cp /bin/bash program; cat >train <<'END'
trap "sleep 0.1; echo saving; echo last >ckpt/a; $*" TERM
exec 2>/dev/null
echo ready
while :; do sleep 0.1; done
END"#;

impl World {
    /// Starts a job with `./program`, and drains it once it has printed `ready`.
    async fn run_and_drain(&self, shebang: &str, line: &str, grace_seconds: u64) -> AttemptKey {
        let key = self.cluster.run(job(&format!("{shebang}{INSTALL_PROGRAM}\n{line}"))).await;
        self.until_logged(key, "ready").await;

        let session_id = self.cluster.seen.lock().registrations.last().unwrap().session_id.clone();
        let attempt = Some(key.to_wire());
        let grace_period_ms = grace_seconds * 1_000;
        let cancel = CancelAttempt { attempt, session_id, reason: DRAINED.to_owned(), grace_period_ms };
        self.cluster.send(Kind::Cancel(cancel)).await;
        key
    }
}

#[tokio::test]
async fn a_stopped_shell_keeps_the_last_save_and_runs_no_further_command() {
    let world = World::new();
    for (shebang, code) in [("", 0), ("", 1), ("#!/bin/sh\n", 0), ("#!/bin/sh\n", 1)] {
        let program = SAVES_ON_SIGTERM.replace("exit 0", &format!("exit {code}"));
        let key = world.run_and_drain(shebang, &format!("sh -c \"{program}\"; echo next >ckpt/a"), 600).await;
        assert_eq!(world.final_checkpoints(key).await.concat(), "a: last", "{shebang}{code}");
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
async fn a_program_keeps_its_last_save_in_pipes_and_subshells_whatever_its_exit_code() {
    let world = World::new();
    for line in [
        "PROGRAM 2>&1 | cat | tee log",
        "(PROGRAM; true) | tee log",
        "echo 'trap true EXIT; PROGRAM | tee log' >inner; bash inner",
        "PROGRAM | tee log & wait",
        "PROGRAM | while read -r line; do echo $line; done",
        "exec PROGRAM > >(tee log)",
        "sleep 600 & PROGRAM",
    ] {
        for shebang in ["", "#!/bin/bash\n"] {
            for code in [0, 1] {
                let line = line.replace("PROGRAM", &format!("./program train exit {code}"));
                let key = world.run_and_drain(shebang, &line, 600).await;

                assert_eq!(world.final_checkpoints(key).await.concat(), "a: last", "{shebang}{line}");
                assert_eq!(text(&world.cluster.complete_log(0, key).await.out), "ready\nsaving\n", "{shebang}{line}");
                assert_ne!(world.end(key).await.0, "exited");
            }
        }
    }
}

#[tokio::test]
async fn the_end_of_a_program_decides_how_far_its_last_save_counts() {
    let world = World::new();
    for (line, grace_seconds, saved) in [
        ("exec ./program train exit 0", 600, "a: last"),
        // Once the watchdog has inherited the program, it gets the program's status.
        (
            "./program train 'until [ $(cut -d\" \" -f4 /proc/$$/stat) != $PPID ]; do :; done; exit 0'; true",
            600,
            "a: last",
        ),
        ("exec ./program train exit 1", 600, "a: last"),
        ("exec ./program train true", 2, "a: last"),
        // As in Snakemake, a step starts before the last SIGTERM, and its output is removed afterwards.
        ("exec ./program train 'sleep 600 >ckpt/step; rm ckpt/step; exit 1'", 2, "a: last"),
        ("ulimit -c 0; exec ./program train 'kill -ABRT $$'", 600, "unconfirmed a: last"),
        ("exec ./program train 'exec 3>ckpt/half'", 2, "unconfirmed a: last, half: "),
    ] {
        let key = world.run_and_drain("#!/bin/bash\n", line, grace_seconds).await;
        assert_eq!(world.final_checkpoints(key).await, [saved], "{line}");
    }
}

#[tokio::test]
async fn a_loader_outlives_the_save_of_its_parent() {
    let world = World::new();
    let line = r"exec ./program -c 'sleep 600 & . ./train sleep 2\; jobs -r \| grep -c 600 \>ckpt/loaders\; exit 0'";
    let key = world.run_and_drain("", line, 600).await;
    assert_eq!(world.final_checkpoints(key).await, ["a: last, loaders: 1"]);
}

#[tokio::test]
async fn the_child_of_a_launcher_that_passes_on_no_signal_gets_its_own() {
    let world = World::new();
    for (launcher, grace_seconds) in [("trap exit TERM; PROGRAM & wait", 600), ("trap true TERM; PROGRAM; true", 4)] {
        let launcher = launcher.replace("PROGRAM", "./program train exit 0");
        let key = world.run_and_drain("", &format!("exec ./program -c '{launcher}'"), grace_seconds).await;
        assert_eq!(world.final_checkpoints(key).await.concat(), "a: last", "{launcher}");
    }
}

#[tokio::test]
async fn the_commands_of_a_trap_get_no_signal_and_keep_their_filter() {
    let world = World::new();
    let line = "exec > >(cat); trap 'sleep 3 && echo copying && echo copy >ckpt/b; exit' TERM; ./program train exit 0";
    let key = world.run_and_drain("", line, 600).await;
    assert_eq!(world.final_checkpoints(key).await.concat(), "a: last, b: copy");
}

#[tokio::test]
async fn the_files_of_a_killed_writer_are_unconfirmed_whatever_the_exit_code() {
    let world = World::new();
    let mut keys = Vec::new();
    for line in [
        // The writer is a second program, the program's parent, or a shell.
        "exec 3>ckpt/half; sleep 600 & exec 3>&-; ./program train exit 0 | cat",
        "./program -c 'exec 3>ckpt/half; ./program train exit 0 3>&-; true' | cat",
        "trap 'exit 0' TERM; (exec 3>ckpt/half; echo ready; exec sleep 600) | cat",
    ] {
        keys.push((line, world.run_and_drain("#!/bin/bash\n", line, 2).await));
    }

    for (line, key) in keys {
        let saved = world.final_checkpoints(key).await;
        assert!(saved.len() == 1 && saved[0].starts_with("unconfirmed "), "{line}: {saved:?}");
    }
}

#[tokio::test]
async fn a_stop_waits_for_a_save_in_progress_unless_the_job_is_a_gang() {
    let world = World::new();
    let commands = "#!/bin/sh\n(echo half; sleep 4; echo whole) >ckpt/a; exec sleep 600";
    let single = JobSpec { timeout_ms: 2_000, ..job(commands) };
    let mut rank = single.clone();
    rank.env.insert("HODEI_RANK".to_owned(), "0".to_owned());
    rank.env.insert("HODEI_MAIN_PORT".to_owned(), "1".to_owned());
    let single = world.cluster.run(single).await;
    let rank = world.cluster.run(rank).await;

    assert_eq!(world.final_checkpoints(rank).await, ["unconfirmed a: half"]);
    assert_eq!(world.final_checkpoints(single).await.concat(), "a: half\nwhole");
    assert_eq!(world.end(single).await.0, "timeout");
}

#[tokio::test]
async fn a_young_log_in_append_mode_does_not_spoil_a_stop() {
    let world = World::new();
    let key =
        world.run_and_drain("#!/bin/sh\n", "echo 1 >ckpt/a; exec 3>>ckpt/log; echo ready; exec sleep 600", 600).await;
    assert_eq!(world.final_checkpoints(key).await, ["a: 1, log: "]);
}

#[tokio::test]
async fn an_agent_that_stops_leaves_a_slow_save_more_than_thirty_seconds() {
    let mut world = World::without_agent(1);
    world.start_agent_with(|options| options.drain_timeout = Duration::ZERO);
    let steps = "sleep 20; echo halfway; sleep 20; echo slow >ckpt/a; exit 0";
    let spec = job(&format!("{INSTALL_PROGRAM}\nexec ./program train '{steps}'"));
    let key = world.cluster.run(JobSpec { grace_period_ms: 600_000, ..spec }).await;
    world.until_logged(key, "ready").await;

    world.agent.as_ref().unwrap().shutdown.send_modify(|count| *count += 1);
    world.until_logged(key, "saving").await;
    world.until_logged(key, "halfway").await;
    assert_eq!(world.final_checkpoints(key).await, ["a: slow"]);
}

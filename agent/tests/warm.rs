//! Warm processes, set-up phases, and jobs that decline their worker.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use hodei_agent::{
    attempts::executor::plan::Isolation,
    host::{clock::BootTime, gpu::Gpus},
    process::{spawn::c_string, start_error::StartErrorKind},
    startup::serve::Options,
    store::key::AttemptKey,
    watchdog::{
        handle::WatchdogHandle,
        launch::{Launch, WarmOptions},
        wire::{Cause, JobEnd, Order, Report},
    },
};
use hodei_proto::v1::{
    Bundle, CancelAttempt, Drain, JobFiles, JobOwner, JobResult, JobSpec, Output, PlacedBundle, Release, Resources,
    RunJob, SecretValue, SmallBundle, node_message::Kind,
};
use nix::sys::signal::Signal;
use parking_lot::Mutex;
use tokio::{sync::watch, time::sleep};

use crate::{
    fake::{
        Agent, COOPERATIVE, Cluster, Dir, Node, pack, parent, printed_pid, shell, signal, text, until_empty, until_gone,
    },
    slots,
};

/// For each attempt, prints its pid and runs `HODEI_ENTRY`, which has no double quote. It may read `task_file`, and set
/// `code`, `keep`, `files`, `inline` and `output`.
const SERVER: &str = r#"
field() { [[ $line == *\"$1\":* ]] && REPLY=${line#*\"$1\":\"} && REPLY=${REPLY%%\"*}; }
keep= files=
while :; do
    code=0 output=; echo $$; eval "$HODEI_ENTRY"
    [ -n "$HODEI_WARM_FD" ] || exit $code
    names=; for name in $files; do names+="${names:+,}\"$name\""; done
    more="${inline:+, \"takes_task_file\": true}${output:+, \"output_base64\": \"$output\"}"
    echo "{\"attempt\": \"$HODEI_WARM_ATTEMPT\", \"exit_code\": $code, \"keep\": [$keep], \"keep_files\": [$names]$more}" >&3
    eval "$after"
    read -r line <&3 || exit 99
    for name in HODEI_ENTRY HODEI_JOB_ID HODEI_WARM_ATTEMPT; do field $name && export $name="$REPLY"; done
    task_file=; field task_file_base64 && task_file=$REPLY
    field directory; cd "$REPLY"
done"#;
/// Long enough for a process that is not frozen to show it.
const OBSERVATION_PERIOD: Duration = Duration::from_millis(50);
const LONG_LEASE: Duration = Duration::from_secs(600);

fn call(entry: &str) -> JobSpec {
    let env = [("HODEI_ENTRY".to_owned(), entry.to_owned())].into();
    JobSpec { warm: "key".to_owned(), env, ..shell("bash", &["-c", SERVER]) }
}

fn with(resources: Resources, spec: JobSpec) -> JobSpec {
    JobSpec { resources: Some(resources), ..spec }
}

fn exists(pid: u32) -> bool {
    Path::new(&format!("/proc/{pid}")).exists()
}

/// An attempt that has ended.
struct Ended {
    pid: u32,
    /// What it has printed after the pid.
    out: String,
    result: JobResult,
}

impl Ended {
    fn reason(&self) -> (&str, Option<i32>) {
        let reason = self.result.reason.as_ref().unwrap();
        (&reason.kind, reason.exit_code)
    }
}

const SUCCESS: (&str, Option<i32>) = ("exited", Some(0));

type Upload = (Bundle, Vec<u8>);

/// The fields are dropped in this order.
struct Worker {
    agent: Option<Agent>,
    node: Node,
    cluster: Arc<Cluster>,
    /// Packed once, because a bundle has the times of its files.
    uploads: Mutex<BTreeMap<(&'static str, &'static str), Upload>>,
    dir: Dir,
}

impl Worker {
    fn new(capacity: u32) -> Self {
        Self::changed(|options| options.capacity = capacity)
    }

    fn changed(change: impl FnOnce(&mut Options)) -> Self {
        let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o711)).unwrap();
        let node = Node::start(&cluster);
        let agent = Some(Agent::changed(&dir.path().join("agent"), vec![node.address.clone()], change));
        Self { agent, node, cluster, uploads: Mutex::default(), dir }
    }

    async fn restart(&mut self) {
        let before = self.cluster.seen.lock().registrations.len();
        self.agent = None;
        self.cluster.seen.lock().heartbeats.clear();
        self.agent = Some(Agent::start(&self.path("agent"), vec![self.node.address.clone()]));
        self.cluster.until("the next agent", |seen| (seen.registrations.len() > before).then_some(())).await;
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    async fn ended(&self, key: AttemptKey) -> Ended {
        let (log, result) = (self.cluster.complete_log(0, key).await, self.cluster.result(key).await);
        let out = text(&log.out);
        let (pid, out) = out.split_once('\n').unwrap_or(("0", ""));
        Ended { pid: pid.parse().unwrap(), out: out.to_owned(), result }
    }

    async fn run(&self, spec: JobSpec) -> Ended {
        self.ended(self.cluster.run(spec).await).await
    }

    async fn run_as(&self, owner: &str, spec: JobSpec) -> Ended {
        let owner = JobOwner { id: owner.into(), name: owner.into(), ..JobOwner::default() };
        let key = AttemptKey { job: uuid::Uuid::now_v7(), attempt: 1, fence: 42 };
        let run = self.cluster.request(key, spec, LONG_LEASE).await;
        self.cluster.send(Kind::RunJob(RunJob { owner: Some(owner), ..run })).await;
        self.ended(key).await
    }

    /// The job gets uploads with one file each.
    fn sending(&self, files: &[(&'static str, &'static str)], spec: JobSpec) -> JobSpec {
        let mut known = self.uploads.lock();
        let upload = |file: &(&'static str, &'static str)| {
            known.entry(*file).or_insert_with(|| pack(&[(file.0, file.1.as_bytes())])).clone()
        };
        let packed: Vec<_> = files.iter().map(upload).collect();
        let bundles = packed.iter().map(|(bundle, _)| bundle.digest.clone()).collect();
        self.cluster.change_bundles(|all| {
            all.inputs.clear();
            packed.into_iter().for_each(|bundle| all.add(bundle, PlacedBundle::default()));
        });
        JobSpec { files: Some(JobFiles { bundles, ..JobFiles::default() }), ..spec }
    }

    /// Whether a cold job finds the process when it starts.
    async fn is_seen_by(&self, resources: Resources, pid: u32) -> bool {
        let look = shell("test", &["-e", &format!("/proc/{pid}")]);
        self.run(with(resources, look)).await.reason() == SUCCESS
    }
}

#[tokio::test]
async fn each_attempt_of_a_process_has_its_own_variables_output_values_and_cpu_time() {
    let worker = Worker::new(1);
    let burn = "until read -a stat </proc/$$/stat; ((stat[13] + stat[14] >= 20)); do :; done";
    let first = worker.run(call(&format!("{burn}; echo a=1 >$HODEI_VALUES; seq 50000; printf unfinished"))).await;
    assert_eq!((first.reason(), first.out.lines().count(), first.result.values.len()), (SUCCESS, 50_001, 1));
    assert!(first.result.usage.unwrap().cpu_ms >= 200);
    let silent = worker.run(call("exec 4>&1 >/dev/null")).await;
    assert_eq!((silent.pid, worker.run(call("exec >&4")).await.pid), (first.pid, 0));
    let key = worker.cluster.run(call("echo $HODEI_JOB_ID; ls -A")).await;
    let last = worker.ended(key).await;
    assert_eq!((last.pid, last.reason(), &last.out), (first.pid, SUCCESS, &format!("{}\n", key.job)));
    assert!(last.result.values.is_empty() && last.result.usage.unwrap().cpu_ms < 150);
}

#[tokio::test]
async fn attempts_that_come_at_once_share_as_many_processes_as_there_are_slots() {
    let (worker, mut keys) = (Worker::new(2), Vec::new());
    for number in 0..30 {
        keys.push(worker.cluster.run(call(&format!("echo {number}"))).await);
    }
    let mut pids = BTreeSet::new();
    for (number, key) in keys.into_iter().enumerate() {
        let ended = worker.ended(key).await;
        assert_eq!((ended.reason(), &ended.out), (SUCCESS, &format!("{number}\n")));
        pids.insert(ended.pid);
    }
    // On a busy machine, an attempt may give up waiting for a process.
    assert!(pids.len() < 15 && pids.iter().filter(|pid| exists(**pid)).count() <= 2, "{pids:?}");
}

#[tokio::test]
async fn a_process_is_reused_only_for_jobs_that_are_alike() {
    let worker = Worker::new(20);
    let base = || call("");
    let mut other_variable = base();
    other_variable.env.insert("A".to_owned(), "1".to_owned());
    let mut pids = vec![worker.run(base()).await.pid, worker.run_as("bob", base()).await.pid];
    for spec in [
        JobSpec { warm: "other".to_owned(), ..base() },
        JobSpec { command: shell("bash", &["-c", SERVER, "other"]).command, ..base() },
        other_variable,
        JobSpec { image: "other".to_owned(), ..base() },
        JobSpec { working_directory: "/".to_owned(), ..base() },
        with(Resources { storage_mb: 1, ..Resources::default() }, base()),
    ] {
        pids.push(worker.run(spec).await.pid);
    }
    for code in ["1", "2"] {
        pids.push(worker.run(worker.sending(&[("code", code), ("call", "")], base())).await.pid);
    }
    assert!(pids.iter().all(|pid| exists(*pid) && pids.iter().filter(|other| *other == pid).count() == 1), "{pids:?}");
    let alike = JobSpec { name: "other".to_owned(), timeout_ms: 600_000, ..base() };
    assert_eq!(worker.run(alike).await.pid, pids[0]);

    let secret = SecretValue { name: "token".to_owned(), env: "TOKEN".to_owned(), value: "hunter2".into() };
    let cold = worker.ended(worker.cluster.run_with(call("echo ${HODEI_WARM_FD-cold}"), vec![secret]).await).await;
    assert_eq!((&*cold.out, exists(cold.pid)), ("cold\n", false));
}

#[tokio::test]
async fn every_attempt_finds_its_inputs_and_nothing_else_at_the_same_path() {
    let worker = Worker::new(1);
    let run = async |data: &'static str, own: &'static str, then: &str| {
        let files = [("code", "c"), ("data", data), (own, own)];
        let ended = worker
            .run(worker.sending(&files, call(&format!("echo $PWD * $(cat code data); stat -c %i%z code; {then}"))))
            .await;
        let (seen, inode) = ended.out.split_once('\n').unwrap();
        let (path, seen) = seen.split_once(' ').unwrap();
        ((ended.pid, path.to_owned()), seen.to_owned(), inode.to_owned())
    };
    let (process, seen, inode) = run("1", "a", "mkdir -p left/over").await;
    assert_eq!(seen, "a code data c1");
    let second = run("1", "b", "echo changed >data").await;
    assert_eq!(second, (process.clone(), "b code data c1".to_owned(), inode), "`code` is not unpacked again");
    for (data, expected) in [("1", "b code data c1"), ("2", "b code data c2")] {
        let (same, seen, _) = run(data, "b", "").await;
        assert_eq!((&same, &*seen), (&process, expected));
    }
}

#[tokio::test]
async fn kept_files_stay_with_their_process_until_an_input_has_their_name() {
    let worker = Worker::new(1);
    let set_up = "files=$(echo db model absent-{1..60} .hodei-values); exec 4>db; mkdir model; : >model/a";
    let (look, none) = ("echo -n x >&4; echo $(cat db) * model/*; : >left", &[][..]);
    let with_data = |data, own| [("code", "c"), ("data", data), (own, "")];
    let (first, other_data, taken) = (with_data("1", "own"), with_data("2", "own"), with_data("2", "model"));
    for (inputs, later, listing) in [(none, none, "db model"), (&first, &other_data, "code data db model own")] {
        let run = async |inputs: &[_], entry: &str| {
            worker.run(if inputs.is_empty() { call(entry) } else { worker.sending(inputs, call(entry)) }).await
        };
        let pid = run(inputs, &format!("{set_up}; echo a=1 >$HODEI_VALUES")).await.pid;
        for (inputs, then, db) in [
            (inputs, "", "x"),
            (inputs, "echo >data", "xx"),
            (inputs, "", "xxx"),
            (later, "", "xxxx"),
            (later, "", "xxxxx"),
        ] {
            let Ended { pid: same, out, result } = run(inputs, &format!("{look}; {then}")).await;
            assert_eq!((same, out, result.values.len()), (pid, format!("{db} {listing} model/a\n"), 0));
        }
    }
    // The first name is in the job's own upload, the second in one that stays unpacked.
    let new = worker.run(worker.sending(&taken, call("echo *; files=data"))).await;
    assert_eq!((new.reason(), &*new.out), (SUCCESS, "code data model\n"));
    let newer = worker.run(worker.sending(&taken, call("cat data"))).await;
    assert_eq!((&*newer.out, exists(new.pid)), ("2", false));
}

/// Says how its task file has come, and copies it to its output in the same way.
const COPY_TASK_FILE: &str = "inline=1; if [[ $task_file ]]; then echo inline $(ls -A); output=$task_file; \
                              else echo file; cp .hodei-tasks/1 out; fi";

/// Starts task 1 of an array, whose second upload has these files.
async fn start_task(worker: &Worker, entry: &str, files: &[(&str, &str)], change: fn(&mut RunJob)) -> AttemptKey {
    let small = |files: &[(&str, &str)]| {
        let files: Vec<_> = files.iter().map(|(name, text)| ((*name).to_owned(), text.as_bytes().to_vec())).collect();
        let mut data = Vec::new();
        let packed = hodei_bundle::from_contents(&files, &mut data).unwrap();
        let (digest, files) = (packed.digest.to_string(), packed.files.try_into().unwrap());
        let bundle = Bundle { digest, size: packed.size, unpacked: packed.unpacked, files };
        SmallBundle { bundle: Some(bundle), data: data.into() }
    };
    let bundles = vec![small(&[("code", "")]), small(files)];

    let digests = bundles.iter().map(|small| small.bundle.clone().unwrap().digest).collect();
    let outputs = vec![Output { path: "out".to_owned(), optional: false }];
    let mut spec =
        JobSpec { files: Some(JobFiles { bundles: digests, outputs, ..JobFiles::default() }), ..call(entry) };
    spec.env.insert("HODEI_TASK_ID".to_owned(), "1".to_owned());

    let key = AttemptKey { job: uuid::Uuid::now_v7(), attempt: 1, fence: 42 };
    let request = worker.cluster.request(key, spec, LONG_LEASE).await;
    let mut run = RunJob { bundles, takes_small_outputs: true, ..request };
    change(&mut run);
    worker.cluster.send(Kind::RunJob(run)).await;
    key
}

/// The content of the output file `out`, if it came with the result.
fn output_of(result: &JobResult) -> Option<String> {
    let small = result.bundle.as_ref()?;
    assert_eq!(hodei_bundle::Digest::of(&small.data).to_string(), result.outputs);

    let mut reader = hodei_bundle::Reader::new(std::io::Cursor::new(&small.data)).unwrap();
    let entry = reader.index().find("out").unwrap().clone();
    assert!(entry.modified.elapsed().unwrap() < LONG_LEASE, "{entry:?}");
    let mut content = Vec::new();
    reader.copy(&entry, 0..entry.size, &mut content).unwrap();
    Some(text(&content))
}

#[tokio::test]
async fn a_process_that_asks_gets_a_small_task_file_and_returns_its_output_through_the_socket() {
    let worker = Worker::new(1);
    let run = async |entry: &str, files: &[(&str, &str)], change: fn(&mut RunJob)| {
        let ended = worker.ended(start_task(&worker, entry, files, change).await).await;
        assert_eq!(ended.reason(), SUCCESS, "{:?}", ended.result);
        ended
    };
    let copy = async |files: &[(&str, &str)]| {
        let ended = run(COPY_TASK_FILE, files, |_| {}).await;
        assert_eq!(output_of(&ended.result).unwrap(), files[0].1);
        ended.out
    };

    // The first attempt has had no chance to ask.
    let files = [(".hodei-tasks/1", "mine"), (".hodei-tasks/2", "another task's")];
    assert_eq!(copy(&files).await, "file\n");
    assert_eq!(copy(&files).await, "inline code\n");
    assert_eq!(copy(&[(".hodei-tasks/1", &"x".repeat(2048))]).await, "inline code\n");
    assert_eq!(copy(&[(".hodei-tasks/1", &"x".repeat(2049))]).await, "file\n");
    assert_eq!(copy(&[(".hodei-tasks/1", "mine"), ("for all tasks", "")]).await, "file\n");

    // These jobs may have other outputs, or the nodes take none with a result.
    fn files_of(run: &mut RunJob) -> &mut JobFiles {
        run.spec.as_mut().unwrap().files.as_mut().unwrap()
    }
    let changes: [fn(&mut RunJob); 3] = [
        |run| files_of(run).outputs[0].path = "ou*".to_owned(),
        |run| files_of(run).outputs.push(Output { path: "code".to_owned(), optional: false }),
        |run| run.takes_small_outputs = false,
    ];
    for change in changes {
        assert_eq!(run(COPY_TASK_FILE, &files, change).await.out, "file\n");
    }

    let directory = run("echo ${task_file:-file}; mkdir out", &files, |run| files_of(run).outputs[0].path.push('/'));
    assert_eq!(directory.await.out, "file\n");

    // The process may still write the file. Its values count either way.
    let written = run("printf written >out", &files, |_| {}).await;
    assert_eq!(output_of(&written.result).unwrap(), "written");
    let with_value = run("echo a=1 >$HODEI_VALUES; output=$task_file inline=", &files, |_| {}).await;
    assert_eq!((output_of(&with_value.result).unwrap().as_str(), with_value.result.values.len()), ("mine", 1));

    // It has not asked again, so the answer's output does not count.
    let unasked = run("output=AAAA; cp .hodei-tasks/1 out", &files, |_| {}).await;
    assert_eq!((unasked.pid, output_of(&unasked.result).unwrap().as_str()), (written.pid, "mine"));
}

#[tokio::test]
async fn an_output_in_an_answer_survives_the_agent() {
    for ends_before_restart in [false, true] {
        let mut worker = Worker::new(1);
        let gate = worker.path("gate");
        let files = [(".hodei-tasks/1", "mine")];
        worker.ended(start_task(&worker, COPY_TASK_FILE, &files, |_| {}).await).await;

        let entry = format!("until [ -e {} ]; do sleep 0.01; done; {COPY_TASK_FILE}", gate.display());
        let key = start_task(&worker, &entry, &files, |_| {}).await;
        let pid = printed_pid(&worker.cluster, key).await;
        worker.agent = None;
        if ends_before_restart {
            fs::write(&gate, "").unwrap();
            until_gone(pid).await;
        }
        worker.restart().await;
        fs::write(&gate, "").unwrap();

        let ended = worker.ended(key).await;
        assert_eq!((ended.reason(), &*ended.out), (SUCCESS, "inline code\n"));
        assert_eq!(output_of(&ended.result).unwrap(), "mine");
    }
}

#[tokio::test]
async fn an_attempt_has_its_own_peak_memory() {
    let worker = Worker::new(1);
    let first = worker.run(call("printf -v large %20000000s; unset large")).await;
    let next = worker.run(call("")).await;
    let [before, after] = [&first, &next].map(|ended| ended.result.usage.unwrap().peak_memory_kib);
    assert!(first.pid == next.pid && after + 10_000 < before, "{before} {after}");
}

/// Starts a process that the answer keeps, and that writes to a file as long as it runs.
fn ticker(file: &Path) -> String {
    format!("while :; do echo >>{0}; done & keep=$!; echo $keep; until [ -s {0} ]; do :; done", file.display())
}

/// Waits until the ticker has written again.
fn tick(file: &Path) -> String {
    format!(": >{0}; until [ -s {0} ]; do :; done", file.display())
}

async fn assert_frozen(file: &Path) {
    let before = fs::metadata(file).unwrap().len();
    sleep(OBSERVATION_PERIOD).await;
    assert_eq!(fs::metadata(file).unwrap().len(), before, "it runs without a lease");
}

#[tokio::test]
async fn kept_processes_run_only_during_attempts_and_die_with_the_agent() {
    let mut worker = Worker::new(1);
    let file = worker.path("ticks");
    let first = worker.run(call(&ticker(&file))).await;
    assert_frozen(&file).await;
    assert_eq!(worker.run(call(&tick(&file))).await.pid, first.pid);
    assert_frozen(&file).await;
    worker.agent = None;
    until_gone(first.pid).await;
    until_gone(first.out.trim().parse().unwrap()).await;
    worker.restart().await;
    until_empty(&worker.path("agent/work")).await;
}

#[tokio::test]
async fn a_failure_a_leftover_or_an_exit_ends_the_process() {
    let worker = Worker::new(1);
    for (entry, code) in
        [("code=3", 3), ("sleep 600 & echo $!", 0), ("(setsid sleep 600 & echo $!)", 0), ("exit 4", 4), ("exit", 0)]
    {
        let (first, last) = (worker.run(call("")).await, worker.run(call(entry)).await);
        assert_eq!((last.pid, last.reason()), (first.pid, ("exited", Some(code))), "{entry}");
        assert!(!exists(last.pid) && !last.out.trim().parse().is_ok_and(exists), "{entry}");
    }
    let deaf = worker.run(JobSpec { timeout_ms: 600_000, ..call("code=3 after='sleep 600'") }).await;
    assert_eq!((deaf.reason(), exists(deaf.pid)), (("exited", Some(3)), false));
}

#[tokio::test]
async fn anything_else_on_the_socket_ends_the_process() {
    let worker = Worker::new(1);
    for (line, expected) in [
        ("echo hello", "not JSON"),
        (r#"echo '{"attempt": "other", "exit_code": 0}'"#, "does not name its attempt"),
        (r#"echo '{"attempt": "'$HODEI_WARM_ATTEMPT'", "exit_code": 256}'"#, "0 to 255"),
        (r#"echo '{"keep_files": ["../other"]}'"#, "a path instead of a file name"),
        (r#"echo '{"output_base64": "?"}'"#, "not Base64"),
        ("cat /dev/zero", "more than 4 KiB"),
    ] {
        let ended = worker.run(call(&format!("{line} >&3; sleep 600"))).await;
        let reason = ended.result.reason.unwrap();
        assert!(reason.kind == "outputs_missing" && reason.message.contains(expected), "{line}: {reason:?}");
        assert!(!exists(ended.pid));
    }
}

#[tokio::test]
async fn a_process_that_exits_without_reading_its_attempt_has_not_done_it() {
    let worker = Worker::new(1);
    let gate = worker.path("gate");
    worker.run(call(&format!("after='until [ -e {} ]; do :; done; exit 0'", gate.display()))).await;
    fs::write(gate, "").unwrap();
    let ended = worker.run(call("")).await;
    assert_eq!((ended.reason(), ended.result.retry_cold), (("worker_lost", None), true));
}

#[tokio::test]
async fn a_cancel_a_timeout_and_a_lost_lease_kill_the_whole_tree() {
    let worker = Worker::new(1);
    for kind in ["cancelled", "timeout", "worker_lost"] {
        let first = worker.run(call("sleep 600 & keep=$!; echo $keep")).await;
        // The process answers SIGTERM with a success.
        let spec = JobSpec { timeout_ms: if kind == "timeout" { 100 } else { 0 }, ..call("trap : TERM; wait") };
        let key = worker.cluster.run(spec).await;
        if kind != "timeout" {
            assert_eq!(printed_pid(&worker.cluster, key).await, first.pid);
            let RunJob { attempt, session_id, .. } = worker.cluster.request(key, call(""), LONG_LEASE).await;
            let cancel =
                Kind::Cancel(CancelAttempt { attempt: attempt.clone(), session_id, ..CancelAttempt::default() });
            worker
                .cluster
                .send(if kind == "cancelled" {
                    cancel
                } else {
                    Kind::Release(Release { attempt, ..Release::default() })
                })
                .await;
        }
        if kind != "worker_lost" {
            assert_eq!(worker.ended(key).await.reason().0, kind);
        }
        until_gone(first.pid).await;
        until_gone(first.out.trim().parse().unwrap()).await;
    }
}

#[tokio::test]
async fn an_idle_process_is_gone_before_another_job_gets_its_slot_memory_or_gpu() {
    let worker = Worker::changed(|options| {
        (options.capacity, options.memory_mb) = (2, Some(1_000));
        options.gpus = watch::channel(Gpus::named(&["0"])).1;
    });
    let (nothing, gpu) = (Resources::default, || Resources { gpu: 1, ..Resources::default() });
    let memory = |memory_mb| Resources { memory_mb, ..Resources::default() };
    for (has, wants) in [(memory(600), memory(600)), (nothing(), memory(1_000)), (gpu(), gpu())] {
        let idle = worker.run(with(has, call(""))).await.pid;
        assert!(worker.is_seen_by(memory(400), idle).await, "there is room for both");
        assert!(!worker.is_seen_by(wants, idle).await);
    }
    let older = worker.run(call("")).await.pid;
    let newer = worker.run(JobSpec { warm: "other".to_owned(), ..call("") }).await.pid;
    // A watchdog that is stuck does not keep its process.
    signal(parent(older), Signal::SIGSTOP);
    assert!(!worker.is_seen_by(nothing(), older).await && exists(newer));
    worker.cluster.send(Kind::Drain(Drain::default())).await;
    until_gone(newer).await;
}

#[tokio::test]
async fn an_idle_process_stays_on_its_gpu_beside_fractions_of_its_owner_that_fit() {
    let worker = Worker::changed(|options| {
        options.capacity = 4;
        options.gpus = watch::channel(Gpus::named(&["0"])).1;
    });
    let fraction = |gpu_hundredths| Resources { gpu: 1, gpu_hundredths, ..Resources::default() };

    let idle = worker.run(with(fraction(50), call(""))).await.pid;
    assert!(worker.is_seen_by(fraction(50), idle).await);
    assert!(!worker.is_seen_by(fraction(51), idle).await);

    let of_another_user = worker.run_as(&uuid::Uuid::now_v7().to_string(), with(fraction(50), call(""))).await.pid;
    assert!(exists(of_another_user));
    assert!(!worker.is_seen_by(fraction(1), of_another_user).await);
}

#[tokio::test]
async fn an_attempt_gets_a_new_process_if_the_idle_one_or_its_watchdog_was_killed() {
    let worker = Worker::new(1);
    for victim in [|pid, _| pid, |_, kept| kept, |pid, _| parent(pid), |pid, _| parent(parent(pid))] {
        let first = worker.run(call("sleep 600 & keep=$!; echo $keep")).await;
        let kept = first.out.trim().parse().unwrap();
        let victim: u32 = victim(first.pid, kept);
        signal(victim, Signal::SIGKILL);
        until_gone(victim).await;
        let next = worker.run(call("code=1")).await;
        assert!(next.reason() == ("exited", Some(1)) && next.pid != first.pid, "{:?}", next.result);
        until_gone(kept).await;
    }
}

#[tokio::test]
async fn an_attempt_gets_a_new_process_if_the_watchdog_of_the_idle_one_is_stopped() {
    let worker = Worker::new(1);
    let idle = worker.run(call("")).await.pid;
    signal(parent(idle), Signal::SIGSTOP);
    assert_eq!(worker.run(call(&format!("[ ! -e /proc/{idle} ]; code=$?"))).await.reason(), SUCCESS);
}

#[tokio::test]
async fn the_next_agent_adopts_a_running_attempt_and_its_process_does_not_stay() {
    let mut worker = Worker::new(1);
    let (first, gate) = (worker.run(call("echo one")).await, worker.path("gate"));
    let key =
        worker.cluster.run(call(&format!("until [ -e {} ]; do sleep 0.01; done; echo two", gate.display()))).await;
    printed_pid(&worker.cluster, key).await;
    worker.restart().await;
    fs::write(gate, "").unwrap();
    let ended = worker.ended(key).await;
    assert_eq!((ended.pid, ended.reason(), &*ended.out, exists(ended.pid)), (first.pid, SUCCESS, "two\n", false));
}

#[tokio::test]
#[ignore = "needs root"]
async fn only_a_reused_process_that_runs_out_of_memory_earns_a_cold_attempt() {
    let worker = Worker::new(1);
    let limited = |entry| with(Resources { memory_mb: 16, ..Resources::default() }, call(entry));
    for is_reused in [false, true] {
        if is_reused {
            assert_eq!(worker.run(limited("")).await.reason(), SUCCESS);
        }
        let ended = worker.run(limited("head -c 100M /dev/zero | tail >/dev/null; code=$?")).await;
        assert_eq!((ended.reason().0, ended.result.retry_cold, exists(ended.pid)), ("out_of_memory", is_reused, false));
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_isolated_process_keeps_its_sandbox_and_serves_only_its_owner() {
    let worker = Worker::changed(|options| options.isolation = Isolation::All);
    let look = |own| {
        worker.sending(&[("code", ""), (own, "")], call("echo $USER * $(ls /tmp | grep -c mark); touch new /tmp/mark"))
    };
    let (first, second) = (worker.run_as("ana", look("a")).await, worker.run_as("ana", look("b")).await);
    assert_eq!((second.pid, &*first.out, &*second.out), (first.pid, "hodei-ana a code 0\n", "hodei-ana b code 1\n"));
    assert_eq!(worker.run_as("bob", look("b")).await.out, "hodei-bob b code 0\n");
}

#[tokio::test]
async fn the_timeout_counts_from_the_end_of_the_setup() {
    let worker = Worker::new(1);
    let cold = |entry, timeout_ms, setup_timeout_ms| JobSpec {
        warm: String::new(),
        timeout_ms,
        setup_timeout_ms,
        ..call(entry)
    };
    let ready = r#"sleep 0.3; echo set up; echo '{"ready": true}' >&$HODEI_SETUP_FD; sleep 600"#;
    let ended = worker.run(cold(ready, 50, 600_000)).await;
    assert_eq!((ended.reason().0, &*ended.out), ("timeout", "set up\n"));
    assert_eq!(worker.run(cold("sleep 600", 600_000, 50)).await.reason().0, "timeout");
}

#[tokio::test]
async fn a_job_that_fails_may_decline_its_worker() {
    let worker = Worker::new(1);
    for warm in ["", "key"] {
        let declines =
            |code| JobSpec { warm: warm.to_owned(), ..call(&format!("echo no numpy >$HODEI_DECLINE; code={code}")) };
        let ended = worker.run(declines(0)).await;
        assert_eq!((ended.reason(), ended.result.unfit), (SUCCESS, false));
        let JobResult { reason, unfit, .. } = worker.run(declines(1)).await.result;
        let reason = reason.unwrap();
        assert_eq!(
            (&*reason.kind, &*reason.cause, &*reason.message, unfit),
            ("could_not_start", "declined", "no numpy", true)
        );
    }
}

/// A watchdog without an agent's logic, and without cgroups.
struct Bare {
    watchdog: WatchdogHandle,
    attempts: u32,
    idle_timeout: Duration,
    dir: Dir,
}

impl Bare {
    fn new(idle_timeout: Duration) -> Self {
        let dir = Dir::new();
        let slot = dir.path().join("slots/1");
        fs::create_dir_all(&slot).unwrap();
        let watchdog = WatchdogHandle::start(Path::new(env!("CARGO_BIN_EXE_hodei-agent")), &slot, "1").unwrap();
        Self { watchdog, attempts: 0, idle_timeout, dir }
    }

    /// Runs an attempt, and calls `meanwhile` once it has started. Returns its pid and its end.
    async fn run(
        &mut self,
        entry: &str,
        lease: Duration,
        meanwhile: impl Fn(&WatchdogHandle),
    ) -> Result<(u32, JobEnd), StartErrorKind> {
        self.attempts += 1;
        let name = format!("job-{}", self.attempts);
        let warmth = Some(WarmOptions { is_reused: self.attempts > 1, idle_timeout: self.idle_timeout });
        let mut launch = Launch { warm: warmth, ..slots::launch("exec bash -c \"$SERVER\"", lease) };
        let variables =
            [("SERVER", SERVER), ("HODEI_ENTRY", entry), ("HODEI_WARM_FD", "3"), ("HODEI_WARM_ATTEMPT", &name)];
        launch.image.environment = variables.map(|(name, value)| c_string(format!("{name}={value}")).unwrap()).into();
        let (mut reports, mut pid) = (self.watchdog.reports(Some(&name)), 0);
        self.watchdog.launch(&name, &launch, None).unwrap();
        let mut pipes = Vec::new();
        loop {
            match reports.next().await.expect("the watchdog lives") {
                (Report::Launched { pid: main }, along) => {
                    (pid, pipes) = (main, along);
                    meanwhile(&self.watchdog);
                }
                (Report::Ended(end), _) => {
                    // A quick attempt has no report of its start, but the server prints its pid.
                    if let Some(printed) = String::from_utf8_lossy(&end.output.streams()[0]).lines().next() {
                        pid = printed.parse().unwrap();
                    }
                    pipes.iter().take(2).for_each(|pipe| _ = nix::unistd::read(pipe, &mut [0; 1_000]));
                    self.watchdog.orders(Some(&name)).send(&Order::Forget);
                    return Ok((pid, end));
                }
                (Report::NotStarted(why), _) => return Err(why.kind),
                (other, _) => panic!("{other:?}"),
            }
        }
    }

    async fn stays(&mut self, entry: &str) -> u32 {
        let (pid, end) = self.run(entry, LONG_LEASE, |_| ()).await.unwrap();
        assert!(end.warm.stays, "{end:?}");
        pid
    }
}

#[tokio::test]
async fn without_cgroups_processes_are_stopped_and_leftovers_are_found() {
    let mut bare = Bare::new(LONG_LEASE);
    let file = bare.dir.path().join("ticks");
    let pid = bare.stays(&ticker(&file)).await;
    assert_frozen(&file).await;
    assert_eq!(bare.stays(&tick(&file)).await, pid);
    assert_frozen(&file).await;
    let (_, end) = bare.run("(setsid sleep 600 &)", LONG_LEASE, |_| ()).await.unwrap();
    assert_eq!((end.status, end.warm.stays, exists(pid)), (0, false, false));
    assert_frozen(&file).await;
}

#[tokio::test]
async fn a_process_that_is_idle_for_too_long_or_is_continued_is_killed() {
    for idle_timeout in [OBSERVATION_PERIOD, LONG_LEASE] {
        let mut bare = Bare::new(idle_timeout);
        let pid = bare.stays("").await;
        if idle_timeout == LONG_LEASE {
            signal(pid, Signal::SIGCONT);
        }
        until_gone(pid).await;
        assert_eq!(bare.run("", LONG_LEASE, |_| ()).await, Err(StartErrorKind::Withdrawn));
    }
}

#[tokio::test]
async fn each_attempt_has_only_its_own_lease_and_its_own_orders() {
    let mut bare = Bare::new(LONG_LEASE);
    let (pid, gate) = (bare.stays("").await, bare.dir.path().join("gate"));
    let late = |watchdog: &WatchdogHandle| {
        let orders = watchdog.orders(Some("job-1"));
        orders.send(&Order::Kill(Cause::LeaseLost));
        orders.send(&Order::Terminate { reason: String::new(), grace_ms: 0 });
        // The answer shows that the watchdog has read the orders.
        assert!(watchdog.evict());
        fs::write(&gate, "").unwrap();
    };
    let (same, end) =
        bare.run(&format!("until [ -e {} ]; do :; done", gate.display()), LONG_LEASE, late).await.unwrap();
    assert_eq!((same, end.cause, end.warm.stays), (pid, Cause::Exited, true));

    let ran = bare.dir.path().join("ran");
    assert_eq!(
        bare.run(&format!(": >{}", ran.display()), Duration::ZERO, |_| ()).await,
        Err(StartErrorKind::LeaseExpired)
    );
    let extends = |watchdog: &WatchdogHandle| watchdog.orders(Some("job-2")).extend(BootTime::now().plus(LONG_LEASE));
    match bare.run("sleep 600", Duration::from_millis(300), extends).await {
        Ok((_, end)) => assert_eq!((end.cause, exists(pid)), (Cause::LeaseLost, false)),
        // The machine is very busy.
        Err(obstacle) => assert_eq!(obstacle, StartErrorKind::LeaseExpired),
    }
    assert!(!ran.exists());
}

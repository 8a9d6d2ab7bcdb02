//! An isolating agent keeps the jobs of different owners apart.

use std::{
    fs,
    os::unix::fs::{PermissionsExt as _, chown, symlink},
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    time::Duration,
};

use hodei_agent::{
    attempts::executor::plan::Isolation,
    host::job_dir::{User, as_user},
    store::key::AttemptKey,
};
use hodei_proto::v1::{JobOwner, JobSpec, RunJob, node_message::Kind};
use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};

use crate::fake::{
    Agent, COOPERATIVE, Cluster, Dir, Node, parent, script, shell, started, text, until_empty, until_exists, until_true,
};

struct Worker {
    agent: Option<Agent>,
    cluster: Arc<Cluster>,
    node: Node,
    isolation: Isolation,
    /// It is below `/tmp`, so sandboxes cover it.
    dir: Dir,
}

impl Worker {
    fn new(capacity: u32) -> Self {
        Self::isolating(Isolation::All, capacity)
    }

    fn isolating(isolation: Isolation, capacity: u32) -> Self {
        let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o711)).unwrap();
        let mut worker = Self { agent: None, node: Node::start(&cluster), cluster, isolation, dir };
        worker.restart(capacity);
        worker
    }

    fn restart(&mut self, capacity: u32) {
        self.agent = None;
        let (data, servers) = (self.dir.path().join("agent"), vec![self.node.address.clone()]);
        self.agent = Some(Agent::changed(&data, servers, |agent| {
            (agent.isolation, agent.capacity) = (self.isolation, capacity);
        }));
    }

    /// `owner` is a name, or `name=account`. Only `admin` is an administrator.
    async fn start(&self, owner: &str, spec: JobSpec) -> AttemptKey {
        let (name, account) = owner.split_once('=').unwrap_or((owner, ""));
        let is_admin = name == "admin";
        let owner =
            JobOwner { id: name.into(), name: name.into(), account: account.into(), is_admin, is_confined: !is_admin };
        let key = AttemptKey { job: uuid::Uuid::now_v7(), attempt: 1, fence: 42 };
        let run = self.cluster.request(key, spec, Duration::from_secs(60)).await;
        self.cluster.send(Kind::RunJob(RunJob { owner: Some(owner), ..run })).await;
        key
    }

    async fn output(&self, key: AttemptKey) -> String {
        let (log, reason) = (self.cluster.complete_log(0, key).await, self.cluster.result(key).await.reason.unwrap());
        assert_eq!(reason.exit_code, Some(0), "{reason:?}: {}", text(&log.err));
        text(&log.out)
    }

    /// Waits for the first line of a job.
    async fn line(&self, key: AttemptKey) -> String {
        let look = |seen: &crate::fake::Seen| Some(text(&seen.logs.get(&(0, key))?.out).split_once('\n')?.0.to_owned());
        self.cluster.until("a line", look).await
    }

    async fn run(&self, owner: &str, spec: JobSpec) -> String {
        self.output(self.start(owner, spec).await).await
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_job_cannot_read_write_see_or_signal_another_owners_job_or_the_agent() {
    let worker = Worker::new(2);
    let marks = "for at in /tmp /var/tmp /dev/shm . ~; do echo mine >$at/mark-of-ana; done; ipcmk -Q -p 666 >/dev/null";
    let hers = worker.start("ana", script(&format!("{marks}; echo $PWD $HOME; exec sleep 600"))).await;
    let look = |seen: &crate::fake::Seen| Some(text(&seen.logs.get(&(0, hers))?.out)).filter(|out| out.ends_with('\n'));
    let (dirs, pid) = (worker.cluster.until("her marks", look).await, started(&worker.cluster, hers).await);
    let (watchdog, agent, data) = (parent(pid), std::process::id(), worker.dir.path().join("agent"));
    let tries = format!(
        r#"try() {{ if "$@" >/dev/null 2>&1; then echo "$*"; fi; }}
        for at in /tmp /var/tmp /dev/shm {dirs}; do try cat $at/mark-of-ana; done
        for at in {dirs} {data}/{{work,users,slots,attempts}}; do try ls $at; try touch $at/new; done
        for pid in {pid} {watchdog} {agent} 1; do try ls -d /proc/$pid; try kill -0 $pid; done
        try cat {data}/journal
        try grep -q 666 /proc/sysvipc/msg
        try grep -q 'NoNewPrivs:.1' /proc/self/status
        try touch /tmp/own /var/tmp/own /dev/shm/own"#,
        dirs = dirs.trim(),
        data = data.display()
    );
    let own = "touch /tmp/own /var/tmp/own /dev/shm/own\n";
    assert_eq!(worker.run("bob", script(&tries)).await, format!("grep -q NoNewPrivs:.1 /proc/self/status\n{own}"));
    assert_eq!(worker.run("eve=daemon", script(&tries)).await, own);
    let control = worker.run("ana", script(&tries)).await;
    assert!(control.contains(&format!("kill -0 {pid}\n")) && !control.contains("cat /tmp/mark"), "{control}");
    assert!(!fs::exists("/tmp/mark-of-ana").unwrap());
}

#[tokio::test]
#[ignore = "needs root"]
async fn an_owner_keeps_uid_home_and_running_job_when_the_agent_restarts() {
    let mut worker = Worker::new(2);
    let gate = "echo kept >own; ln -s $PWD/own /tmp/file; id -u >~/uid; until [ -e ~/gate ]; do sleep 0.01; done; cat /tmp/file";
    let who = worker.run("ana", script("echo $(id -un) $(id -gn) $USER; getent passwd $USER | cut -d: -f6")).await;
    let (names, home) = who.trim().split_once('\n').unwrap();
    assert_eq!(names, "hodei-ana hodei-ana hodei-ana");
    let (running, home) = (worker.start("ana", script(gate)).await, Path::new(home));
    started(&worker.cluster, running).await;
    until_exists(&home.join("uid")).await;
    worker.restart(2);
    let is_back = |seen: &crate::fake::Seen| (seen.attaches.len() > 1).then_some(());
    worker.cluster.until("the next agent", is_back).await;
    fs::write(home.join("gate"), "").unwrap();
    assert_eq!(worker.output(running).await, "kept\n");
    let work = worker.dir.path().join("agent/work");
    until_empty(&work.join(home.parent().unwrap().file_name().unwrap())).await;
    until_true("only the gate is left", || fs::read_dir(&work).unwrap().count() == 1).await;
    assert_eq!(worker.run("ana", shell("id", &["-u"])).await, fs::read_to_string(home.join("uid")).unwrap());
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_job_finds_nothing_of_the_one_before() {
    let worker = Worker::new(1);
    let leftovers =
        ["", ">/tmp/left", ">/var/tmp/left", ">/dev/shm/left", ">left", "ipcmk -M 1", "ipcmk -S 1", "ipcmk -Q"];
    let is_clean = r#"for at in /tmp /var/tmp /dev/shm .; do [ ! -e $at/left ] || exit 3; done
        for table in /proc/sysvipc/*; do { read _; ! read _; } <$table || exit 4; done
        [ -O . ] && [ -O ~ ] || exit 5"#;
    let mut sandboxes = Vec::new();
    for leftover in leftovers {
        let (job, mut keys) =
            (format!("{is_clean}\ngrep -o '[.]tmp/[0-9a-f]*/0' /proc/self/mountinfo\n{leftover}"), Vec::new());
        for owner in ["ana", "ana", "ana", "bob"] {
            keys.push((owner, worker.start(owner, shell("sh", &["-c", &job])).await));
        }
        for (owner, key) in keys {
            sandboxes.push((worker.output(key).await, owner));
        }
    }
    let pairs =
        || sandboxes.iter().enumerate().flat_map(|(at, one)| sandboxes[..at].iter().map(move |other| (one, other)));
    assert!(pairs().all(|(one, other)| one.0 != other.0 || one.1 == other.1), "owners share none: {sandboxes:?}");
    assert!(pairs().any(|(one, other)| one == other), "an empty sandbox is used again");
}

#[tokio::test]
#[ignore = "needs root"]
async fn the_working_directory_is_visible_below_tmp_and_nothing_beside_it() {
    let worker = Worker::new(2);
    let at = |name: &str| worker.dir.path().join(name);
    for dir in ["project", "beside", "closed/open"] {
        fs::create_dir_all(at(dir)).unwrap();
        fs::write(at(dir).join("file"), "found").unwrap();
    }
    fs::set_permissions(at("closed"), fs::Permissions::from_mode(0o700)).unwrap();
    symlink("project", at("link")).unwrap();
    symlink("/proc", at("processes")).unwrap();
    let within =
        |name, line| JobSpec { working_directory: at(name).display().to_string(), ..shell("sh", &["-c", line]) };
    for name in ["project", "link"] {
        assert_eq!(worker.run("ana", within(name, "cat file; [ ! -e ../beside ]")).await, "found");
    }
    worker.run("ana", within("processes", "[ -e self -a ! -e 1 ]")).await;
    let closed = worker.start("ana", within("closed/open", "true")).await;
    assert_eq!(worker.cluster.result(closed).await.reason.unwrap().kind, "could_not_start");
    assert!(at("project/file").exists(), "removing a sandbox spares what was mounted in it");
}

#[tokio::test]
#[ignore = "needs root"]
async fn without_the_flag_only_the_jobs_of_plain_users_are_isolated() {
    let worker = Worker::isolating(Isolation::Users, 1);
    let mark = tempfile::NamedTempFile::new_in("/var/tmp").unwrap();
    let describe =
        || script(&format!("echo $(id -un) $(ls {} 2>/dev/null | wc -l) $(pwd | grep -c /of-)", mark.path().display()));

    // The jobs take turns in one slot.
    for _ in 0..2 {
        assert_eq!(worker.run("ana", describe()).await, "hodei-ana 0 1\n");
        assert_eq!(worker.run("admin", describe()).await, "root 1 0\n");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn only_an_administrator_without_an_account_runs_as_the_submitter() {
    let worker = Worker::new(1);
    for (owner, submitter, expected) in [
        ("admin", "daemon", "daemon\n"),
        ("admin", "no-user-of-that-name", "hodei-admin\n"),
        ("admin=bin", "daemon", "bin\n"),
        ("ana", "root", "hodei-ana\n"),
    ] {
        let env = [(hodei_common::SUBMITTER_VARIABLE.to_owned(), submitter.to_owned())].into();
        assert_eq!(worker.run(owner, JobSpec { env, ..script("id -un") }).await, expected, "{owner} {submitter}");
    }
}

#[tokio::test]
async fn no_label_passes_for_isolation() {
    let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
    let node = Node::start(&cluster);
    let forged = [("hodei.isolate".to_owned(), "true".to_owned())];
    let _agent = Agent::changed(dir.path(), vec![node.address.clone()], |options| options.labels = forged.into());
    let labels = cluster.until("a registration", |seen| Some(seen.registrations.first()?.labels.clone())).await;
    assert!(!labels.contains_key("hodei.isolate"), "{labels:?}");
}

#[test]
#[ignore = "needs root"]
fn an_agent_that_cannot_isolate_exits_with_the_reason() {
    let token = crate::process::token(hodei_common::role::Role::Agent);
    for (restriction, mode, reason) in [
        ("--euid=1", 0o711, "--isolate: the agent must run as root"),
        ("--bounding-set=-sys_admin", 0o711, "--isolate: cannot isolate jobs: new namespaces: Operation not permitted"),
        ("--euid=0", 0o700, "--isolate: jobs cannot reach their directories; run `chmod o+x "),
    ] {
        let dir = Dir::new();
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(mode)).unwrap();
        // Another user may not reach the program by its path.
        let program = fs::File::open(env!("CARGO_BIN_EXE_hodei-agent")).unwrap();
        let mut agent = Command::new("setpriv");
        agent.args([restriction, "/proc/self/fd/0", "--server", "127.0.0.1:1", "--token", &token, "--data-dir"]);
        let output = agent.arg(dir.path().join("agent")).env("HODEI_ISOLATE", "true").stdin(program).output().unwrap();
        assert!(output.status.code() == Some(2) && text(&output.stderr).contains(reason), "{output:?}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_temporary_directory_as_working_directory_is_the_machines() {
    let worker = Worker::new(1);
    let line = "mktemp -p .";
    let spec = JobSpec { working_directory: "/var/tmp".to_owned(), ..shell("sh", &["-c", line]) };
    let made = worker.run("ana", spec).await;
    fs::remove_file(format!("/var/tmp/{}", made.lines().next().unwrap())).unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_worker_without_the_home_of_the_account_does_not_start_the_job() {
    // Debian has this account, and does not create its home /var/spool/lpd.
    let worker = Worker::new(1);
    let reason = worker.cluster.result(worker.start("ana=lp", script("true")).await).await.reason.unwrap();
    assert_eq!(reason.cause, "no_directory", "{reason:?}");
    let elsewhere = JobSpec { env: [("HOME".to_owned(), "/tmp".to_owned())].into(), ..script("echo $HOME") };
    assert_eq!(worker.run("ana=lp", elsewhere).await, "/tmp\n");
    assert_eq!(worker.run("bob=nobody", script("id -un")).await, "nobody\n");
}

/// Whether a user who is logged in on the worker can read a file.
fn login_reads(file: &Path) -> bool {
    as_user(Some(&User { uid: 2, gid: 2, groups: Vec::new() }), || fs::read(file).is_ok()).unwrap()
}

#[tokio::test]
#[ignore = "needs root"]
async fn no_mode_that_a_job_sets_opens_its_directory_or_home() {
    let worker = Worker::new(5);
    for (owner, dir) in [("ana", "."), ("ana", "~"), ("eve=daemon", "."), ("admin=root", ".")] {
        let job = format!("cd {dir}; echo mine >file; chmod 777 . file; echo $PWD/file; exec sleep 600");
        let file = worker.line(worker.start(owner, script(&job)).await).await;
        let read = || script(&format!("cat {file} || true"));
        assert_eq!(worker.run("bob", read()).await, "", "{file}");
        assert!(!login_reads(Path::new(&file)), "{file}");
        assert_eq!(worker.run(owner, read()).await, "mine\n");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_home_of_0_5_is_closed_and_keeps_its_path_and_a_removed_home_is_created_again() {
    let mut worker = Worker::new(1);
    let uid: u32 = worker.run("ana", shell("id", &["-u"])).await.trim().parse().unwrap();
    let homes = worker.dir.path().join("agent/homes");
    let old = homes.join(uid.to_string());
    fs::remove_dir_all(&homes).unwrap();
    fs::create_dir_all(&old).unwrap();
    fs::write(old.join("file"), "kept ").unwrap();
    chown(&old, Some(uid), Some(uid)).unwrap();
    assert!(login_reads(&old.join("file")));
    worker.restart(1);
    worker.cluster.until("the next agent", |seen| seen.heartbeats.iter().skip(1).position(|beat| beat.0 == 1)).await;
    assert!(!login_reads(&old.join("file")));
    assert_eq!(worker.run("ana", script(&format!("cat ~/file {}/file", old.display()))).await, "kept kept ");
    for removed in [old.canonicalize().unwrap(), homes] {
        fs::remove_dir_all(removed).unwrap();
        assert_eq!(worker.run("ana", script("touch ~/new; ls ~")).await, "new\n");
    }
}

/// Gives this thread, and all that it starts, an `/etc` and a `/run` that a test may change.
fn own_machine() {
    let none = None::<&str>;
    unshare(CloneFlags::CLONE_NEWNS).unwrap();
    mount(none, "/", none, MsFlags::MS_REC | MsFlags::MS_PRIVATE, none).unwrap();
    mount(Some("tmpfs"), "/run", Some("tmpfs"), MsFlags::empty(), Some("mode=755")).unwrap();
    fs::create_dir("/run/upper").unwrap();
    fs::create_dir("/run/overlay").unwrap();
    let layers = "lowerdir=/etc,upperdir=/run/upper,workdir=/run/overlay";
    mount(Some("overlay"), "/etc", Some("overlay"), MsFlags::empty(), Some(layers)).unwrap();
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_job_keeps_its_name_and_sees_the_changes_when_an_administrator_replaces_files() {
    own_machine();
    let administer = |lines: &str| assert!(Command::new("sh").args(["-ec", lines]).status().unwrap().success());
    administer(
        "mkdir /run/nscd /etc/tool; touch /run/nscd/socket /etc/removed
        echo old | tee /etc/edited >/run/linked; ln -s ../../run/linked /etc/tool/link",
    );
    let mut worker = Worker::new(1);
    let job = r#"cat /etc/edited /etc/tool/link >/dev/null; echo ~
        until [ -e ~/changed ]; do sleep 0.05; done
        echo $(id -un) $(id -gn) $(cat /etc/edited /etc/tool/link); touch ~/seen
        until [ -e /etc/added ] && [ ! -L /etc/removed ] && grep -q ^newcomer: /etc/passwd; do sleep 0.05; done
        id -un; [ ! -e /var/run/nscd/socket ]"#;
    let running = worker.start("ana", script(job)).await;
    let home = PathBuf::from(worker.line(running).await);
    // The name and the replaced files need no agent.
    worker.agent = None;
    administer(
        "sed -i '$a newcomer:x:4242:4242::/:/bin/sh' /etc/passwd; sed -i '$a newcomer:x:4242:' /etc/group
        sed -i s/old/new/ /etc/edited /run/linked; mv /etc/removed /etc/added
        rm -r /run/nscd; mkdir /run/nscd; touch /run/nscd/socket",
    );
    fs::write(home.join("changed"), "").unwrap();
    until_exists(&home.join("seen")).await;
    worker.restart(1);
    assert_eq!(worker.output(running).await, format!("{}\nhodei-ana hodei-ana new new\nhodei-ana\n", home.display()));
}

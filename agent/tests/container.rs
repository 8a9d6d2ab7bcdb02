//! Checks the agent as the first process of a container: in its own PID namespace, and with read-only control groups.
//! Each test runs itself again inside such a container.

use std::{
    env, fs,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use crate::fake::{Agent, COOPERATIVE, Cluster, Dir, Node, script, shell, started, text};
use hodei_agent::{
    attempts::executor::limits::Limiter,
    host::cgroup::{Cgroup, CgroupRoot, Mounts},
    store::key::AttemptKey,
};
use hodei_proto::v1::Resources;

/// The environment variable that is set inside the container. It names the directory that the container shares with the
/// test outside.
const INSIDE: &str = "HODEI_TEST_INSIDE";

/// Joins the control groups in `GROUPS_TO_JOIN`, makes all control groups read-only and runs the test. With
/// `WITH_INIT`, the shell stays the test's parent, like an engine's init process.
const ENTRYPOINT: &str = r#"
for group in $GROUPS_TO_JOIN; do echo 0 >$group/cgroup.procs || exit 1; done
unset GROUPS_TO_JOIN
for point in $(grep -- ' - cgroup' /proc/self/mountinfo | cut -d' ' -f5); do
    mount -o remount,bind,ro $point || exit 1
done
[ -z "$WITH_INIT" ] || { unset WITH_INIT; "$0" "$@"; exit $?; }
exec "$0" "$@"
"#;

/// The shared directory if this process runs in the container.
fn inside() -> Option<PathBuf> {
    let dir = env::var_os(INSIDE)?;
    assert!(std::process::id() == 1 || nix::unistd::getppid().as_raw() == 1);
    Some(dir.into())
}

/// Runs the test `name` in a container, and waits for its end.
fn contain(name: &str, dir: &Path, prepare: impl FnOnce(&mut Command)) {
    let mut command = Command::new("unshare");
    command.args(["--pid", "--fork", "--kill-child", "--mount", "--mount-proc", "sh", "-c", ENTRYPOINT]);
    let name = format!("{}::{name}", module_path!().split_once("::").unwrap().1);
    command.arg(env::current_exe().unwrap()).args(["--exact", &name, "--ignored", "--nocapture"]).env(INSIDE, dir);
    prepare(&mut command);
    let output = command.output().unwrap();
    let said = [text(&output.stdout), text(&output.stderr)].concat();
    let has_run = output.status.success() && said.contains("running 1 test");
    assert!(has_run, "{name} in a container: {}\n{said}", output.status);
}

#[tokio::test]
#[ignore = "needs root"]
async fn jobs_have_the_environment_and_the_working_directory_of_the_image() {
    let Some(dir) = inside() else {
        let image = [("FROM_IMAGE", "a b"), ("OF_BOTH", "image"), ("SHELL", "/bin/image"), ("LANG", "xx")];
        let own = [("HODEI_TOKEN", "t"), ("WORKER_ID", "w")];
        for init in ["", "1"] {
            let dir = Dir::new();
            contain("jobs_have_the_environment_and_the_working_directory_of_the_image", dir.path(), |command| {
                command.envs(image).envs(own).env("WITH_INIT", init).current_dir("/usr/share");
            });
        }
        return;
    };
    let cluster = Cluster::new(COOPERATIVE);
    let node = Node::start(&cluster);
    let _agent = Agent::start(&dir, vec![node.address.clone()]);
    let mut job =
        script("pwd; echo $FROM_IMAGE, $OF_BOTH, $SHELL, $LANG; env | grep -E '^(HODEI_(T|S)|WORKER_ID)' || true");
    job.env.insert("OF_BOTH".into(), "job".into());
    let key = cluster.run(job).await;
    assert_eq!(text(&cluster.complete_log(0, key).await.out), "/usr/share\na b, job, /bin/image, xx\n");
    let mut job = shell("sh", &["-c", "echo $FROM_IMAGE, $USER, $SHELL"]);
    job.user = "nobody".into();
    let key = cluster.run(job).await;
    assert_eq!(text(&cluster.complete_log(0, key).await.out), "a b, nobody, /bin/sh\n");
    let mut job = script("pwd");
    job.working_directory = "/usr".into();
    let key = cluster.run(job).await;
    assert_eq!(text(&cluster.complete_log(0, key).await.out), "/usr\n");
}

#[tokio::test]
#[ignore = "needs root"]
async fn only_the_first_job_has_a_constant_directory() {
    let Some(dir) = inside() else {
        let dir = Dir::new();
        contain("only_the_first_job_has_a_constant_directory", dir.path(), |_| {});
        return;
    };
    let cluster = Cluster::new(COOPERATIVE);
    let node = Node::start(&cluster);
    let _agent = Agent::start(&dir, vec![node.address.clone()]);

    for is_first in [true, false] {
        let key = cluster.run(script("cd $HODEI_JOB_DIR; pwd")).await;
        let path = text(&cluster.complete_log(0, key).await.out);
        assert_eq!(path.ends_with("/work/first/files\n"), is_first, "{path}");
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn when_the_container_is_started_again_its_jobs_are_reported_dead_at_once() {
    let Some(dir) = inside() else {
        let dir = Dir::new();
        for _life in ["first", "second"] {
            contain("when_the_container_is_started_again_its_jobs_are_reported_dead_at_once", dir.path(), |_| {});
        }
        assert!(dir.path().join("told").exists());
        return;
    };
    let cluster = Cluster::new(COOPERATIVE);
    let node = Node::start(&cluster);
    let _agent = Agent::start(&dir.join("agent"), vec![node.address.clone()]);
    let note = dir.join("job");
    let Ok(job) = fs::read_to_string(&note) else {
        // The job has no control group. So only the files of the agent can prove that it has ended.
        let key = cluster.run(script("sleep 600")).await;
        started(&cluster, key).await;
        fs::write(note, key.job.to_string()).unwrap();
        // Process 1 ends, so the kernel kills all others in the container.
        std::process::exit(0);
    };
    let key = AttemptKey { job: job.parse().unwrap(), attempt: 1, fence: 42 };
    let next = cluster.until("a session", |seen| seen.registrations.first().cloned()).await;
    assert_eq!((next.dead, next.adopted), (vec![key.to_wire()], Vec::new()));
    fs::write(dir.join("told"), "").unwrap();
}

/// More than the test needs, and less than the job uses.
const MEMORY_MB: u64 = 256;

#[tokio::test]
#[ignore = "needs root"]
async fn a_job_that_uses_all_memory_of_the_container_is_reported_as_out_of_memory() {
    let Some(dir) = inside() else {
        limited("a_job_that_uses_all_memory_of_the_container_is_reported_as_out_of_memory");
        return;
    };
    let cluster = Cluster::new(COOPERATIVE);
    let node = Node::start(&cluster);
    let _agent = Agent::with(&dir, vec![node.address.clone()], 1, Duration::ZERO);
    // Each of these processes uses less memory than the test process, which contains the agent. They block on a full pipe,
    // and the job ends when the kernel has killed one.
    let many =
        "exec 3> >(sleep 600); for i in $(seq 60); do dd if=/dev/zero bs=5M count=1 >&3 & done; wait -n || exit 3";
    let mut reasons = Vec::new();
    for job in ["kill -9 $$", "exec tail -c 2G < <(cat /dev/zero)", many, "kill -9 $$"] {
        let key = cluster.run(script(job)).await;
        let reason = cluster.result(key).await.reason.unwrap();
        reasons.push([reason.kind, reason.cause].join(" "));
    }
    assert_eq!(reasons, ["signaled ", "out_of_memory ", "out_of_memory ", "signaled "]);
}

/// Runs the test in a container with little memory.
fn limited(name: &str) {
    let root = CgroupRoot::detect();
    let limiter = Limiter::detect(&Mounts::read(), root.as_ref());
    assert!(limiter.kinds().contains("memory"), "no cgroup can limit memory here");
    let id = format!("container-{}", std::process::id());
    let group = root.and_then(|root| root.create(&id).ok());
    let wanted = Resources { memory_mb: MEMORY_MB, ..Resources::default() };
    let groups: Vec<Cgroup> = limiter.apply(&id, group.as_ref(), &wanted).unwrap().into_iter().chain(group).collect();
    let groups = Groups(groups);
    for group in &groups.0 {
        // Engines do not set this either: the kernel chooses which process of a container it kills.
        let _ = fs::write(group.dir().join("memory.oom.group"), "0");
    }
    let dir = Dir::new();
    let to_join: Vec<_> = groups.0.iter().map(|group| group.dir().to_str().unwrap()).collect();
    contain(name, dir.path(), |command| {
        command.env("GROUPS_TO_JOIN", to_join.join(" "));
    });
}

/// Control groups that are removed when this is dropped.
struct Groups(Vec<Cgroup>);

impl Drop for Groups {
    fn drop(&mut self) {
        for group in &self.0 {
            let _ = group.kill_until_empty();
            group.remove();
        }
    }
}

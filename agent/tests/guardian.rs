//! Checks that a job ends with all its processes, whichever of agent, watchdog and guardian are killed.

use std::{
    collections::BTreeSet,
    fs,
    process::Command,
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{
    fake::{
        self, Agent, COOPERATIVE, Cluster, Dir, Node, parent, printed_pid, script, signal, started, until_empty,
        until_gone, until_true,
    },
    timing,
};
use hodei_agent::{host::cgroup::CgroupRoot, store::key::AttemptKey};
use nix::sys::signal::Signal;

/// How soon all processes must be gone. This is half of every lease here.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// The job's last process has another parent, session and process group than the main process. It prints its own
/// number.
const DETACHED: &str = "trap '' PIPE; (setsid setsid sh -c 'echo $$; exec sleep 600' &); sleep 600";

/// A running job with a child that has detached itself, and the processes that supervise the job.
struct Scene {
    // Fields are dropped in this order.
    agent: Option<Agent>,
    node: Node,
    cluster: Arc<Cluster>,
    dir: Dir,
    key: AttemptKey,
    main: u32,
    child: u32,
    watchdog: u32,
    guardian: u32,
}

impl Scene {
    async fn begin() -> Self {
        let (cluster, dir) = (Cluster::new(COOPERATIVE), Dir::new());
        let node = Node::start(&cluster);
        let agent = Some(Agent::start(dir.path(), vec![node.address.clone()]));
        let key = cluster.run(script(DETACHED)).await;
        let main = started(&cluster, key).await;
        let child = printed_pid(&cluster, key).await;
        let watchdog = parent(main);
        let guardian = parent(watchdog);
        // The child may print before its first parent has ended.
        until_true("the watchdog has adopted the child", || parent(child) == watchdog).await;
        assert_eq!(parent(guardian), std::process::id());
        Self { agent, node, cluster, dir, key, main, child, watchdog, guardian }
    }

    /// Kills these processes. Watchdog and guardian are stopped first, so that neither can react to the death of the
    /// other.
    fn kill(&mut self, whom: &[&str]) {
        if whom.contains(&"watchdog") && whom.contains(&"guardian") {
            [self.watchdog, self.guardian].into_iter().for_each(|pid| signal(pid, Signal::SIGSTOP));
        }
        for one in whom {
            match *one {
                "agent" => drop(self.agent.take()),
                "watchdog" => signal(self.watchdog, Signal::SIGKILL),
                _ => signal(self.guardian, Signal::SIGKILL),
            }
        }
    }

    async fn all_are_gone(&self) {
        let begun = Instant::now();
        for pid in [self.main, self.child, self.watchdog, self.guardian] {
            until_gone(pid).await;
        }
        assert!(begun.elapsed() < KILL_TIMEOUT, "{:?}", begun.elapsed());
        timing::within("killing a job", begun.elapsed(), Duration::from_secs(5));
    }

    /// Checks that the end of the attempt is reported exactly once. An agent that still runs sends a result. A new
    /// agent sends a result or names the attempt as dead when it registers.
    async fn is_reported_once(&mut self, left: &str) {
        if self.agent.is_none() {
            self.agent = Some(Agent::start(self.dir.path(), vec![self.node.address.clone()]));
            let next = self.cluster.until("a second session", |seen| seen.registrations.get(1).cloned()).await;
            let (dead, adopted) = (next.dead == [self.key.to_wire()], next.adopted == [self.key.to_wire()]);
            assert_eq!((dead, adopted), if left == "dead" { (true, false) } else { (false, true) });
        }
        if left == "dead" {
            assert!(self.cluster.seen.lock().results.is_empty());
            return;
        }
        let reason = self.cluster.result(self.key).await.reason.unwrap();
        assert_eq!(reason.kind, "worker_lost");
        assert!(reason.message.contains(left), "{}", reason.message);
        until_empty(&self.dir.path().join("attempts")).await;
        let seen = self.cluster.seen.lock();
        assert!(seen.registrations.iter().all(|registration| registration.dead.is_empty()));
    }
}

async fn killed(whom: &[&str], told: &str) {
    let mut scene = Scene::begin().await;
    scene.kill(whom);
    scene.all_are_gone().await;
    scene.is_reported_once(told).await;
}

#[tokio::test]
async fn killed_watchdog() {
    killed(&["watchdog"], "watchdog died").await;
}

#[tokio::test]
async fn killed_guardian() {
    killed(&["guardian"], "guardian of its watchdog died").await;
}

#[tokio::test]
async fn killed_agent_and_watchdog() {
    killed(&["agent", "watchdog"], "dead").await;
}

#[tokio::test]
async fn killed_agent_and_guardian() {
    killed(&["agent", "guardian"], "guardian of its watchdog died").await;
}

#[tokio::test]
async fn killed_watchdog_and_guardian() {
    let mut scene = Scene::begin().await;
    scene.kill(&["watchdog", "guardian"]);
    scene.all_are_gone().await;
    if CgroupRoot::detect().is_some() {
        scene.is_reported_once("watchdog died").await;
    } else {
        // No process saw the job end, so the agent lets the lease run out.
        let unwanted = |seen: &fake::Seen| seen.heartbeats.last().filter(|(_, attempts)| attempts.is_empty()).map(drop);
        scene.cluster.until("a heartbeat without the attempt", unwanted).await;
        assert!(scene.cluster.seen.lock().results.is_empty());
    }
}

#[test]
#[ignore = "needs root"]
fn killed_where_control_groups_are_not_permitted() {
    let hidden = "umount -R /sys/fs/cgroup && exec \"$0\" guardian::killed_";
    let own = std::env::current_exe().unwrap();
    let output = Command::new("unshare").args(["--mount", "sh", "-c", hidden]).arg(own).output().unwrap();
    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success() && said.contains("5 passed"), "{said}{}", String::from_utf8_lossy(&output.stderr));
}

async fn killed_beside_a_stopped_guardian() -> Scene {
    let mut scene = Scene::begin().await;
    signal(scene.guardian, Signal::SIGSTOP);
    scene.kill(&["watchdog"]);
    until_gone(scene.child).await;
    until_gone(scene.guardian).await;
    scene
}

#[tokio::test]
async fn a_stopped_guardian_does_not_keep_the_job_alive() {
    killed_beside_a_stopped_guardian().await;
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_cgroup_proves_the_end_of_a_job_whose_guardian_is_stopped() {
    let scene = killed_beside_a_stopped_guardian().await;
    let reason = scene.cluster.result(scene.key).await.reason.unwrap();
    assert!(reason.message.contains("watchdog died"), "{}", reason.message);
}

#[tokio::test]
async fn watchdog_and_guardian_have_names_of_their_own_and_no_extra_descriptors() {
    let scene = Scene::begin().await;
    for (pid, name) in [(scene.watchdog, "hodei-watchdog"), (scene.guardian, "hodei-guardian")] {
        let read = |file: &str| fs::read_to_string(format!("/proc/{pid}/{file}")).unwrap();
        // The guardian renames itself after the fork, and the watchdog does not wait for that.
        until_true(&format!("{pid} is named {name}"), || read("cmdline").starts_with(&format!("{name}\0"))).await;
        assert_eq!(read("comm"), format!("{name}\n"));
        assert!(!read("cmdline").contains("agent"), "{}", read("cmdline"));
    }
    let open = |pid: u32| -> BTreeSet<String> {
        let entries = fs::read_dir(format!("/proc/{pid}/fd")).unwrap();
        let target = |entry: fs::DirEntry| fs::read_link(entry.path()).ok();
        let short = |name: String| name.rsplit('/').next().unwrap().split(':').next().unwrap().to_owned();
        entries.flatten().filter_map(target).map(|path| short(path.display().to_string())).collect()
    };
    // Both have other files open for a moment: the guardian to rename itself, and the child to load `sleep`.
    let expected = BTreeSet::from(["guardian", "memfd", "null", "pipe", "watchdog.err"].map(str::to_owned));
    until_true(&format!("the guardian has only {expected:?} open"), || open(scene.guardian) == expected).await;
    let of_child = || fs::read_dir(format!("/proc/{}/fd", scene.child)).unwrap().count();
    until_true("the job has only the standard streams", || of_child() == 3).await;
}

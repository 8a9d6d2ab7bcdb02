//! Measures jobs in images, compared with `docker run` on the same engine.

use std::fs;

use cluster_tests::docker_cluster::DockerCluster;
use hodei_engine::BUSYBOX;

use super::{load::millis, started::now};

/// The first workers are not counted, because they bring the agent to the engine.
const WARM_UP: usize = 2;
/// The first process of the job prints the machine's uptime, which has a resolution of 10 ms.
const UPTIME: [&str; 2] = ["cat", "/proc/uptime"];

/// What was measured, in milliseconds.
#[derive(Clone, Debug, Default)]
pub struct Images {
    /// From the start of `docker run` to the container's first process.
    pub docker_ms: Vec<f64>,
    /// From the start of `job run --image` to the job's process, in a worker that is made for it.
    pub made_ms: Vec<f64>,
    /// The whole command `job run -- true`, in a worker that a pool keeps warm.
    pub warm_ms: Vec<f64>,
    /// The same command with an agent that no provider has made.
    pub plain_ms: Vec<f64>,
}

/// Measures each variant in turn, `samples` times.
///
/// # Panics
/// If a job fails.
pub async fn run(samples: usize) -> Images {
    let mut docker = DockerCluster::start().await;
    let mut figures = Images::default();
    let read = || fs::read_to_string("/proc/uptime").expect("the kernel tells its uptime");
    for sample in 0..samples + WARM_UP {
        docker.nothing_is_left().await;
        let begun = uptime(&read());
        let plain = uptime(&docker.engine.docker(&[&["run", "--rm", BUSYBOX], UPTIME.as_slice()].concat())) - begun;
        docker.nothing_is_left().await;
        let begun = uptime(&read());
        let made = uptime(&docker.ok(&[&["job", "run", "--image", BUSYBOX, "--"], UPTIME.as_slice()].concat())) - begun;
        if sample >= WARM_UP {
            figures.docker_ms.push(plain);
            figures.made_ms.push(made);
        }
    }
    let kept = ["--image", BUSYBOX, "--warm", "1", "--jobs-per-worker", "0"];
    docker.ok(&[&["pool", "set", "builders", "--idle", "60s"], kept.as_slice()].concat());
    docker.agent(&["--label", "made=no"]);
    for sample in 0..samples + WARM_UP {
        let (warm, plain) =
            (whole(&docker, &["--pool", "builders"]), whole(&docker, &["--constraint", "label.made=no"]));
        if sample >= WARM_UP {
            figures.warm_ms.push(warm);
            figures.plain_ms.push(plain);
        }
    }
    figures
}

/// The duration of `job run` with a job that does nothing.
fn whole(docker: &DockerCluster, options: &[&str]) -> f64 {
    let begun = now();
    docker.ok(&[&["job", "run"], options, &["--", "true"]].concat());
    millis(u64::try_from(now().saturating_sub(begun).as_micros()).unwrap_or(u64::MAX))
}

/// The machine's uptime in milliseconds, from the text of `/proc/uptime`.
fn uptime(text: &str) -> f64 {
    let seconds = text.split_whitespace().next().and_then(|seconds| seconds.parse::<f64>().ok());
    seconds.expect("an uptime begins with seconds") * 1000.0
}

//! The usage history of real jobs, and the timeline of their worker.

use std::{env, fs, os::unix::fs::PermissionsExt as _, time::Duration};

use cluster_tests::{Cluster, wait};
use hodei_proto::{
    history::{UNMEASURED, mean, peak, phases::mean_percent},
    v1::{
        GetJobHistoryRequest, GetTimelineRequest, JobSelector, UsageHistory, WorkerTimeline,
        history_service_client::HistoryServiceClient,
    },
};

use super::summary::NVIDIA_SMI;

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Holds 50 MB in the shell's memory, until the file `$1` exists.
const HOLD_MEMORY: &str = r#"held=$(head -c 50000000 /dev/zero | tr '\0' x); until [ -e "$1" ]; do sleep 0.5; done"#;

/// The history of the job's newest attempt; `None` if it has none, or the node does not answer.
async fn history(cluster: &Cluster, node: usize, job: &str) -> Option<UsageHistory> {
    let request = GetJobHistoryRequest { job: Some(JobSelector { text: job.to_owned() }) };
    let response = HistoryServiceClient::new(cluster.client(node).channel()).get_job_history(request).await.ok()?;
    response.into_inner().attempts.pop()
}

async fn timeline(cluster: &Cluster, node: usize) -> WorkerTimeline {
    let mut client = HistoryServiceClient::new(cluster.client(node).channel());
    client.get_timeline(GetTimelineRequest::default()).await.unwrap().into_inner().workers.remove(0)
}

#[tokio::test]
async fn a_history_outlasts_a_restart_of_the_agent_the_attempt_and_a_node() {
    let mut cluster = Cluster::start(3).await;
    let program = cluster.dir().join("nvidia-smi");
    fs::write(&program, NVIDIA_SMI).unwrap();
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755)).unwrap();
    cluster.env.push(("PATH".to_owned(), format!("{}:{}", cluster.dir().display(), env::var("PATH").unwrap())));
    let agent = cluster.agent(&[0], &["--gpus", "1,"]).await;

    let short = cluster.submit(&[], &["sleep", "1"]).await;
    let stop = cluster.dir().join("stop");
    let job = cluster.submit(&["--gpu", "1"], &["sh", "-c", HOLD_MEMORY, "sh", stop.to_str().unwrap()]).await;

    // The agent answers through any node while the job runs.
    let live = wait::until("a live history with GPU samples", WAIT_TIMEOUT, async || {
        history(&cluster, 1, &job).await.filter(|history| mean(&history.gpu_percent).is_some())
    })
    .await;
    assert!(live.live);

    // The timeline names the GPU once the first history is stored.
    wait::until_true("the timeline names the GPU", WAIT_TIMEOUT, async || {
        let spans = timeline(&cluster, 2).await.spans;
        spans.iter().any(|span| span.gpus == ["1"] && mean_percent(&span.gpu_phases, 0) == Some(87))
    })
    .await;

    // The next agent process lacks the beginning, which the node fills in.
    cluster.agents[agent].kill();
    cluster.start_agent(agent).await;
    let adopted = wait::until("a history from the new agent", WAIT_TIMEOUT, async || {
        history(&cluster, 1, &job).await.filter(|history| history.live && history.duration_ms > 30_000)
    })
    .await;
    assert_ne!(adopted.memory_mb[0], UNMEASURED);

    fs::write(&stop, "").unwrap();
    cluster.wait_state(&job, "Succeeded").await;
    cluster.agents[agent].kill();
    cluster.nodes[0].kill();

    let stored = wait::until("the stored history", WAIT_TIMEOUT, async || {
        history(&cluster, 2, &job).await.filter(|history| history.duration_ms >= adopted.duration_ms)
    })
    .await;
    assert!(!stored.live);
    assert_ne!(stored.memory_mb[0], UNMEASURED);
    assert!((47..300).contains(&peak(&stored.memory_mb).unwrap()), "{:?}", stored.memory_mb);
    assert_eq!((mean(&stored.gpu_percent), peak(&stored.gpu_memory_mb)), (Some(87), Some(30_720)));
    assert_eq!(stored.gpu_phases.first().map(|phase| (phase.from_ms, phase.percent)), Some((0, 87)));
    assert_eq!(history(&cluster, 2, &short).await, None);
}

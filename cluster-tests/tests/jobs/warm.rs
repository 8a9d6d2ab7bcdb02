//! Warm processes, and jobs that decline their workers, through a real node.

use std::{fs, path::Path, time::Duration};

use cluster_tests::{Cluster, wait};

const WAIT_TIMEOUT: Duration = Duration::from_secs(40);

/// Adds its pid to the file `$0` for each attempt.
const SERVER: &str = r#"
attempt=$HODEI_WARM_ATTEMPT
while :; do
    echo $$ >>$0
    echo "{\"attempt\": \"$attempt\", \"exit_code\": 0}" >&$HODEI_WARM_FD
    read -r line <&$HODEI_WARM_FD || exit
    attempt=${line#*\"attempt\":\"}; attempt=${attempt%%\"*}
done"#;

#[tokio::test]
async fn tasks_of_several_arrays_share_a_process_until_its_worker_is_drained() {
    let mut cluster = Cluster::one().await;
    let agent = cluster.agent(&[0], &[]).await;
    let file = cluster.dir().join("pids");
    for _ in 0..2 {
        let flags = ["--warm", "key", "--array", "1-2", "--max-parallel", "1"];
        let array = cluster.submit(&flags, &["bash", "-c", SERVER, file.to_str().unwrap()]).await;
        cluster.wait_state(&array, "Succeeded").await;
    }
    let pids = fs::read_to_string(file).unwrap();
    let pid = pids.lines().next().unwrap();
    assert_eq!(pids, format!("{pid}\n").repeat(4));
    cluster.cli().run(&["worker", "drain", &cluster.agents[agent].worker]).await.expect(0);
    let process = Path::new("/proc").join(pid);
    wait::until_true("the idle process is gone", WAIT_TIMEOUT, || async { !process.exists() }).await;
}

#[tokio::test]
async fn a_job_tries_each_worker_that_it_declines_once_and_keeps_its_log() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &[]).await;
    let fit = cluster.agent(&[0], &[]).await;
    let script = "[ $HODEI_WORKER_ID = $0 ] || { echo installing; sleep 0.1; echo no numpy >$HODEI_DECLINE; exit 1; }";
    let array = cluster.submit(&["--array", "1-6"], &["bash", "-c", script, &cluster.agents[fit].worker]).await;
    let job = cluster.submit(&["--retry-failure", "3"], &["bash", "-c", script, "none"]).await;
    cluster.wait_state(&array, "Succeeded").await;
    cluster.wait_state(&job, "Failed").await;
    let row = cluster.job(&job).await;
    let (reason, attempts) = (&row["reason"], &row["attempt"]);
    assert_eq!(
        (&reason["cause"], &reason["message"], attempts),
        (&"declined".into(), &"no numpy".into(), &2.into()),
        "{row}"
    );
    assert_eq!(cluster.cli().ok(&["job", "logs", &job]).await, "installing");
}

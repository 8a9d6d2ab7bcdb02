//! A batch script, from the command line to its files. `system/slurm/sbatch.sh` compares many with a real Slurm.

use std::{fs, time::Duration};

use cluster_tests::{Cluster, wait};

const SCRIPT: &str = r#"#!/bin/bash
#SBATCH --job-name fit  # a comment
#SBATCH --array=3 --time=5
false
srun sh -c 'echo "$SLURM_ARRAY_JOB_ID $SLURM_ARRAY_TASK_ID $SLURM_PROCID $0 [$DATA] [$API_TOKEN]"; exit 7' "$1"
"#;

#[tokio::test]
async fn a_batch_script_gets_its_variables_and_writes_its_file() {
    let mut cluster = Cluster::one().await;
    cluster.agent(&[0], &["--cpus", "1"]).await;
    let dir = cluster.dir().to_str().unwrap();
    let script = format!("{dir}/fit.sh");
    fs::write(&script, SCRIPT.replace('\n', "\r\n")).unwrap();
    let cli = cluster.cli().env(&[("DATA".into(), dir.into()), ("API_TOKEN".into(), "hidden".into())]);

    let flags = ["sbatch", "-o", "%x-%A_%2a.out", "--parsable", "--wait"];
    let submitted = cli.run(&[&flags[..], &[&script, "it's"]].concat()).await.expect(7);
    assert!(!submitted.stderr.contains("warning"), "{}", submitted.stderr);
    let number = submitted.text();
    let output = fs::read_to_string(format!("{dir}/fit-{number}_03.out")).unwrap();
    assert!(output.starts_with(&format!("{number} 3 0 it's [{dir}] [hidden]\n")), "{output}");
    assert_eq!(cli.run(&["job", "logs", "-f", &number, "--task", "3"]).await.text(), output.trim());

    let here = cli.ok(&["job", "run", "--here", "--", "sh", "-c", "echo \"$(pwd -P) [$DATA] [$API_TOKEN]\""]).await;
    assert_eq!(here, format!("{} [{dir}] [hidden]", fs::canonicalize(dir).unwrap().display()));
}

/// The task on the second machine counts without a pause until the file `enough` exists.
const ON_TWO_MACHINES: &str = r#"#!/bin/bash
#SBATCH --nodes=2
srun --nodes=1 --relative=1 bash -c 'until [ -e enough ]; do echo $((++line)); sleep 0.01; done; echo "rank $HODEI_RANK: $line"'
"#;

#[tokio::test]
async fn a_step_on_another_machine_loses_no_line_with_its_node_and_its_agents() {
    let mut cluster = Cluster::one().await;
    for _ in 0..2 {
        cluster.agent(&[0], &["--cpus", "1"]).await;
    }
    let dir = cluster.dir().to_str().unwrap().to_owned();
    let script = format!("{dir}/count.sh");
    fs::write(&script, ON_TWO_MACHINES).unwrap();
    let number = cluster.cli().ok(&["sbatch", "--parsable", "-D", &dir, "-o", "out", &script]).await;
    let output = || fs::read_to_string(format!("{dir}/out")).unwrap_or_default();
    let grows = async || {
        let before = output().len();
        wait::until_true("further lines", Duration::from_secs(60), || async { output().len() > before + 100 }).await;
    };

    grows().await;
    cluster.nodes[0].kill();
    cluster.nodes[0].restart().await;
    grows().await;
    for agent in 0..2 {
        cluster.agents[agent].kill();
        cluster.start_agent(agent).await;
        grows().await;
    }
    fs::write(format!("{dir}/enough"), "").unwrap();
    cluster.wait_state(&number, "Succeeded").await;

    let lines = output().lines().count() - 1;
    let counted: String = (1..=lines).map(|line| format!("{line}\n")).collect();
    assert_eq!(output(), format!("{counted}rank 1: {lines}\n"));
    assert_eq!(cluster.job(&format!("{number}[1]")).await["attempt"], 1);
}

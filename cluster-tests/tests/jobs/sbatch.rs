//! A batch script, from the command line to its files. `system/sbatch.sh` compares many with a real Slurm.

use std::fs;

use cluster_tests::Cluster;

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
    assert!(submitted.stderr.contains("uses API_TOKEN"), "{}", submitted.stderr);
    let number = submitted.text();
    let output = fs::read_to_string(format!("{dir}/fit-{number}_03.out")).unwrap();
    assert!(output.starts_with(&format!("{number} 3 0 it's [{dir}] []\n")), "{output}");
    assert_eq!(cli.run(&["job", "logs", "-f", &number, "--task", "3"]).await.text(), output.trim());

    let here = cli.ok(&["job", "run", "--here", "--", "sh", "-c", "echo \"$(pwd -P) [$DATA] [$API_TOKEN]\""]).await;
    assert_eq!(here, format!("{} [{dir}] []", fs::canonicalize(dir).unwrap().display()));
}

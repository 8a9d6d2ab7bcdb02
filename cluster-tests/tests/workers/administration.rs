//! An administrator withholds single GPUs, repairs a worker before its planned drain, selects workers by label, looks
//! at a worker's jobs, and bounds what jobs may request.

use std::{fs, path::PathBuf, time::Duration};

use cluster_tests::{Cluster, disk, wait};
use nix::mount::{MsFlags, mount};
use serde_json::{Value, json};

const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The directory of NVIDIA's driver, mocked for this thread and the processes that it starts. Card `n` has the UUID
/// `GPU-an`. There are no device files, so an agent needs a count in `--gpus`.
struct MockDriver {
    cards: PathBuf,
}

impl MockDriver {
    fn with_cards(count: u32) -> Self {
        disk::mount_apart();
        mount(Some("none"), "/proc/driver", Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();

        let driver = Self { cards: "/proc/driver/nvidia/gpus".into() };
        for card in 0..count {
            driver.insert(card);
        }
        driver
    }

    fn insert(&self, card: u32) {
        let information = format!("Model: Mock\nGPU UUID: GPU-a{card}\nDevice Minor: {card}\n");
        fs::create_dir_all(self.directory(card)).unwrap();
        fs::write(self.directory(card).join("information"), information).unwrap();
    }

    fn remove(&self, card: u32) {
        fs::remove_dir_all(self.directory(card)).unwrap();
    }

    fn directory(&self, card: u32) -> PathBuf {
        self.cards.join(format!("0000:0{card}:00.0"))
    }
}

async fn start_worker(cluster: &mut Cluster, flags: &[&str]) -> String {
    let agent = cluster.agent(&[0], flags).await;
    cluster.agents[agent].worker.clone()
}

/// Waits until the worker's GPUs are as `expected`, such as `["GPU-a0 busy", "GPU-a1 free"]`. Returns the worker.
async fn wait_gpus(cluster: &Cluster, worker: &str, expected: &[&str]) -> Value {
    let describe = |gpu: &Value| format!("{} {}", gpu["uuid"].as_str().unwrap(), gpu["state"].as_str().unwrap());
    wait::until(&format!("the GPUs are {expected:?}"), WAIT_TIMEOUT, || async {
        let row = cluster.cli().json(&["worker", "get", worker]).await;
        let states: Vec<_> = row["gpus"].as_array()?.iter().map(describe).collect();
        (states == expected).then_some(row)
    })
    .await
}

/// Runs a job to its end, and returns the UUIDs of its GPUs.
async fn gpus_of_next_job(cluster: &Cluster, count: &str) -> String {
    cluster.cli().ok(&["job", "run", "--gpu", count, "--", "sh", "-c", "echo $HODEI_GPU_UUIDS"]).await
}

async fn wait_missing_warning(cluster: &Cluster, is_expected: bool) {
    wait::until_true(&format!("doctor warns of missing GPUs: {is_expected}"), WAIT_TIMEOUT, || async {
        let codes = cluster.cli().run(&["doctor", "--output", "quiet"]).await.text();
        codes.contains("gpus_missing") == is_expected
    })
    .await;
}

/// The sorted ids that a command prints with `--output quiet`.
async fn ids(cluster: &Cluster, args: &[&str]) -> Vec<String> {
    let text = cluster.cli().ok(&[args, &["--output", "quiet"]].concat()).await;
    let mut ids: Vec<_> = text.lines().map(str::to_owned).collect();
    ids.sort();
    ids
}

/// Runs a command that must succeed, and returns its stderr.
async fn notes(cluster: &Cluster, args: &[&str]) -> String {
    cluster.cli().run(args).await.expect(0).stderr
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_drained_gpu_finishes_its_job_and_gets_no_other() {
    MockDriver::with_cards(2);
    let mut cluster = Cluster::one().await;
    let worker = start_worker(&mut cluster, &["--gpus", "2", "--capacity", "4"]).await;
    let cli = cluster.cli();

    let gate = cluster.dir().join("gate");
    let script = format!("while [ ! -e {} ]; do sleep 0.05; done", gate.display());
    let training = cluster.submit(&["--gpu", "1"], &["sh", "-c", &script]).await;
    wait_gpus(&cluster, &worker, &["GPU-a0 busy", "GPU-a1 free"]).await;

    // One wrong name drains none of the GPUs.
    cli.run(&["worker", "drain", &worker, "--gpu", "1,7"]).await.expect(2);
    cli.run(&["worker", "drain", &worker, "--gpu", "0", "--requeue"]).await.expect(2);

    // The drain returns while the job still runs.
    let shown = cli.ok(&["worker", "drain", &worker, "--gpu", "0", "--reason", "ECC errors"]).await;
    let row = shown.lines().find(|line| line.contains("GPU-a0")).unwrap();
    let expected = ["0", "GPU-a0", "draining", &training[training.len() - 8..], "ECC", "errors"];
    assert_eq!(row.split_whitespace().collect::<Vec<_>>(), expected, "{shown}");
    assert_eq!(gpus_of_next_job(&cluster, "1").await, "GPU-a1");

    fs::write(&gate, "").unwrap();
    assert_eq!(cluster.wait_state(&training, "Succeeded").await["attempt"], 1);
    let row = wait_gpus(&cluster, &worker, &["GPU-a0 drained", "GPU-a1 free"]).await;
    assert_eq!(row["capacity"]["gpu"], 1);
    assert_eq!(gpus_of_next_job(&cluster, "1").await, "GPU-a1");

    // The drain outlasts the agent's process, and an undrain of the worker.
    cluster.agents[0].stop().await;
    cluster.start_agent(0).await;
    cli.ok(&["worker", "undrain", &worker]).await;
    assert_eq!(gpus_of_next_job(&cluster, "1").await, "GPU-a1");

    cli.ok(&["worker", "undrain", &worker, "--gpu", "GPU-a0"]).await;
    assert_eq!(gpus_of_next_job(&cluster, "2").await, "GPU-a0,GPU-a1");
}

#[tokio::test]
#[ignore = "needs root"]
async fn a_missing_gpu_is_not_offered_and_doctor_warns_until_it_is_drained() {
    let driver = MockDriver::with_cards(3);
    let mut cluster = Cluster::one().await;
    let worker = start_worker(&mut cluster, &["--gpus", "3"]).await;
    wait_gpus(&cluster, &worker, &["GPU-a0 free", "GPU-a1 free", "GPU-a2 free"]).await;

    driver.remove(1);
    let row = wait_gpus(&cluster, &worker, &["GPU-a0 free", "GPU-a2 free", "GPU-a1 missing"]).await;
    assert_eq!((&row["capacity"]["gpu"], &row["gpus"][1]["index"]), (&json!(2), &json!(1)));
    assert_eq!(gpus_of_next_job(&cluster, "2").await, "GPU-a0,GPU-a2");
    wait_missing_warning(&cluster, true).await;

    cluster.cli().ok(&["worker", "drain", &worker, "--gpu", "GPU-a1"]).await;
    wait_missing_warning(&cluster, false).await;

    // A card that returns may still be broken, so it stays drained.
    driver.insert(1);
    wait_gpus(&cluster, &worker, &["GPU-a0 free", "GPU-a1 drained", "GPU-a2 free"]).await;
    assert_eq!(gpus_of_next_job(&cluster, "2").await, "GPU-a0,GPU-a2");
}

#[tokio::test]
async fn a_drain_keeps_the_plan_unless_it_says_otherwise() {
    let mut cluster = Cluster::one().await;
    let worker = start_worker(&mut cluster, &[]).await;
    let cli = cluster.cli();
    let plan = ["worker", "drain", &worker, "--at", "1d", "--reason", "power cut"];
    let undrain = ["worker", "undrain", &worker];
    let get = ["worker", "get", &worker];
    let planned_at = cli.json(&plan).await["drains_at"].clone();

    let said = notes(&cluster, &["worker", "drain", &worker, "--reason", "fan"]).await;
    assert!(said.contains("(power cut) stays"), "{said}");
    let row = cli.json(&get).await;
    assert_eq!([&row["state"], &row["drain_reason"], &row["plan_reason"]], ["Draining", "fan", "power cut"]);

    // After the repair, a job that would outlast the plan still waits.
    let said = notes(&cluster, &undrain).await;
    assert!(said.contains("the repair has ended") && said.contains("(power cut) stays"), "{said}");
    let row = cli.json(&get).await;
    assert_eq!((&row["drains_at"], &row["drain_reason"]), (&planned_at, &json!("power cut")));
    let long = cluster.submit(&["--timeout", "3d"], &["true"]).await;
    cli.ok(&["job", "run", "--timeout", "1h", "--", "true"]).await;
    assert_eq!(cluster.job(&long).await["state"], "Pending");

    let said = notes(&cluster, &undrain).await;
    assert!(said.contains("cancelled the drain planned for"), "{said}");
    cluster.wait_state(&long, "Succeeded").await;

    assert_eq!(notes(&cluster, &plan).await, "");
    let said = notes(&cluster, &["worker", "drain", &worker, "--no-plan"]).await;
    assert!(said.contains("replaces the drain planned for"), "{said}");
    assert!(cli.json(&get).await["drains_at"].is_null());
}

#[tokio::test]
async fn labels_select_the_workers_to_list_drain_and_undrain() {
    let mut cluster = Cluster::one().await;
    let upper = start_worker(&mut cluster, &["--label", "rack=3", "--label", "row=upper"]).await;
    let lower = start_worker(&mut cluster, &["--label", "rack=3"]).await;
    let other = start_worker(&mut cluster, &["--label", "rack=4"]).await;
    let rack = [upper.as_str(), &lower];
    let cli = cluster.cli();

    assert_eq!(ids(&cluster, &["worker", "list", "--label", "rack=3"]).await, rack);
    assert_eq!(ids(&cluster, &["worker", "list", "--label", "rack=3", "--label", "row=upper"]).await, rack[..1]);
    assert_eq!(cli.json(&["worker", "list", "--label", "rack=5"]).await, json!([]));

    let refused = cli.run(&["worker", "drain", "--label", "rack=5"]).await.expect(1);
    assert!(refused.stderr.contains("no worker has the label rack=5"), "{}", refused.stderr);
    cli.run(&["worker", "drain", "--label", "rack=3", "--label", "rack=4"]).await.expect(1);
    cli.run(&["worker", "drain", &other, "--label", "rack=3"]).await.expect(2);
    cli.run(&["worker", "drain"]).await.expect(2);

    assert_eq!(ids(&cluster, &["worker", "drain", "--label", "rack=3"]).await, rack);
    assert_eq!(cli.json(&["worker", "get", &lower]).await["state"], "Draining");
    assert_eq!(cli.json(&["worker", "get", &other]).await["state"], "Ready");

    // An agent that is stopped for the maintenance is undrained too, and takes jobs when it returns.
    cluster.agents[1].stop().await;
    assert_eq!(ids(&cluster, &["worker", "undrain", "--label", "rack=3"]).await, rack);
    cluster.start_agent(1).await;
}

#[tokio::test]
async fn a_worker_selects_its_jobs_and_the_arrays_of_its_tasks() {
    let mut cluster = Cluster::one().await;
    let first = start_worker(&mut cluster, &[]).await;
    let plain = cluster.submit(&[], &["true"]).await;
    let array = cluster.submit(&["--array", "1-2"], &["true"]).await;
    cluster.wait_state(&plain, "Succeeded").await;
    cluster.wait_state(&array, "Succeeded").await;

    // This job has its first attempt on the first worker, and its newest on the second.
    let moved = cluster.submit(&[], &["sh", "-c", "[ $HODEI_ATTEMPT -gt 1 ] || exec sleep 600"]).await;
    cluster.wait_state(&moved, "Running").await;
    let second = start_worker(&mut cluster, &[]).await;
    cluster.cli().ok(&["worker", "drain", &first, "--requeue"]).await;
    cluster.wait_state(&moved, "Succeeded").await;

    assert_eq!(ids(&cluster, &["job", "list", "--worker", &first]).await, [plain, array]);
    assert_eq!(ids(&cluster, &["job", "list", "--worker", &second[28..]]).await, [moved]);
    assert!(ids(&cluster, &["job", "list", "--worker", &first, "--state", "running"]).await.is_empty());
    cluster.cli().run(&["job", "list", "--worker", "no-such-host"]).await.expect(1);
}

#[tokio::test]
async fn the_maxima_of_a_limit_refuse_larger_requests() {
    let cluster = Cluster::one().await;
    let cli = cluster.cli();
    let submit = async |option: &str| cli.run(&["job", "submit", option, "--", "true"]).await;

    // A maximum below the default would refuse every plain job.
    cli.run(&["limit", "put", "user:*", "--max-priority", "-1"]).await.expect(2);
    cli.run(&["limit", "put", "user:*", "--max-grace-period", "9s"]).await.expect(2);

    let said = cli.ok(&["limit", "put", "user:*", "--max-priority", "10", "--max-grace-period", "2m"]).await;
    assert!(said.ends_with("maximum priority 10; maximum grace period 2m"), "{said}");
    let list = cli.ok(&["limit", "list"]).await;
    assert!(list.contains("MAX PRIORITY  MAX GRACE PERIOD") && list.ends_with("2m"), "{list}");

    submit("--priority=10").await.expect(0);
    submit("--grace-period=2m").await.expect(0);
    assert!(submit("--priority=11").await.expect(2).stderr.contains("at most 10"));
    assert!(submit("--grace-period=121s").await.expect(2).stderr.contains("at most 2m"));

    let limit = cli.json(&["limit", "put", "user:*", "--max-priority", "any"]).await;
    assert_eq!((&limit["max_priority"], &limit["max_grace_period"]), (&Value::Null, &json!("2m")));
    submit("--priority=11").await.expect(0);
}

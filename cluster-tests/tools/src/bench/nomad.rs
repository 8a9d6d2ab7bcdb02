//! Compares Hodei with Nomad: three servers and one worker each, and `/bin/true` as the job (`raw_exec` in Nomad).
//!
//! Both systems are driven through their APIs. Nomad runs [`CONCURRENCY`] tasks at once, because it spends most of a task's time
//! waiting; Hodei has two slots as everywhere in the bench.

use std::{
    fs,
    net::IpAddr,
    process::Command,
    time::{Duration, Instant},
};

use cluster_tests::{Cluster, client::shell, net, proc::Proc, wait};
use hodei_proto::v1::JobState;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};

use super::{median, noop, started, table};

pub const CONCURRENCY: u32 = 16;
/// The tasks of one round in Nomad. As many as Hodei gets would take it twenty minutes.
pub const TASKS: u32 = 160;
const TASK_MHZ: u32 = 100;
/// Single jobs in each round.
const SAMPLES: usize = 15;
const HTTP_PORT: u16 = 4646;
const START_TIMEOUT: Duration = Duration::from_secs(90);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The medians of `plan.rounds` rounds, in which the systems take turns, as a table.
///
/// # Panics
/// If the machine has a network, or a job does not succeed.
pub async fn run(plan: &noop::Plan) -> String {
    let interfaces = fs::read_to_string("/proc/net/dev").expect("Linux lists its interfaces");
    let is_alone = interfaces.lines().skip(2).all(|line| line.trim_start().starts_with("lo:"));
    assert!(is_alone, "Nomad runs only in a network namespace with loopback alone: use scripts/bench.sh nomad");
    let [mut hodei_ms, mut hodei_rates, mut nomad_ms, mut nomad_rates] = [const { Vec::new() }; 4];
    for _ in 0..plan.rounds {
        hodei_ms.extend(single_jobs_in_hodei().await);
        hodei_rates.push(noop::through_hodei(plan, None, noop::Submitter::Administrator).await.per_second);
        let nomad = Nomad::start().await;
        for sample in 0..SAMPLES {
            nomad_ms.push(nomad.run(&format!("single-{sample}"), 1).await.as_secs_f64() * 1000.0);
        }
        nomad_rates.push(f64::from(TASKS) / nomad.run("array", TASKS).await.as_secs_f64());
    }
    let row = |name: &str, ms: &[f64], rates: &[f64]| {
        vec![name.to_owned(), format!("{:.1}", median(ms)), format!("{:.1}", median(rates))]
    };
    let rows = [row("hodei", &hodei_ms, &hodei_rates), row("nomad", &nomad_ms, &nomad_rates)];
    table::render(&["", "one job, submission to result, ms", "tasks/s"], &rows)
}

async fn single_jobs_in_hodei() -> Vec<f64> {
    let mut cluster = Cluster::start(3).await;
    cluster.agent(&[0, 1, 2], &["--capacity", &noop::SLOTS.to_string()]).await;
    let (client, mut times) = (cluster.client(0), Vec::new());
    for _ in 0..SAMPLES {
        let begun = Instant::now();
        let job = client.submit(shell(noop::PROGRAM, &[]), REQUEST_TIMEOUT).await.expect("an idle cluster takes a job");
        assert_eq!(started::end_of(&client, &job).await, JobState::Succeeded);
        times.push(begun.elapsed().as_secs_f64() * 1000.0);
    }
    times
}

struct Nomad {
    server: IpAddr,
    _agents: Vec<Proc>,
    _dir: TempDir,
}

impl Nomad {
    async fn start() -> Self {
        let dir = tempfile::Builder::new().prefix("nomad-bench-").tempdir().expect("a temporary directory");
        let servers = [(); 3].map(|()| net::fresh().ip());
        let server = json!({ "server": {
            "enabled": true, "bootstrap_expect": 3, "server_join": { "retry_join": servers, "retry_interval": "1s" },
        }});
        let client = json!({
            "client": {
                "enabled": true, "servers": servers, "network_interface": "lo", "cpu_total_compute": CONCURRENCY * TASK_MHZ,
                // Otherwise it deletes the directories of finished tasks in the middle of the measurement.
                "gc_max_allocs": 10 * TASKS, "gc_disk_usage_threshold": 100,
                "options": {
                    "fingerprint.denylist": "env_aws,env_azure,env_digitalocean,env_gce,consul,vault",
                    "driver.allowlist": "raw_exec",
                },
            },
            "plugin": { "raw_exec": { "config": { "enabled": true } } },
        });
        let roles = servers.map(|ip| (ip, server.clone())).into_iter().chain([(net::fresh().ip(), client)]);
        let agents = roles.map(|(ip, mut config)| {
            let (name, file) = (format!("nomad-{ip}"), dir.path().join(format!("{ip}.json")));
            config["name"] = json!(name);
            config["data_dir"] = json!(dir.path().join(&name));
            config["bind_addr"] = json!(ip);
            config["advertise"] = json!({ "http": ip, "rpc": ip, "serf": ip });
            config["consul"] = json!({ "auto_advertise": false, "server_auto_join": false, "client_auto_join": false });
            config["disable_update_check"] = json!(true);
            config["log_level"] = json!("warn");
            fs::write(&file, config.to_string()).expect("a file can be written");
            Proc::spawn(&name, Command::new("nomad").arg("agent").arg("-config").arg(file), dir.path())
        });
        let nomad = Self { server: servers[0], _agents: agents.collect(), _dir: dir };
        let is_ready =
            async || nomad.request("GET /v1/nodes", "").await.is_some_and(|nodes| nodes[0]["Status"] == "ready");
        wait::until_true("Nomad's client is ready", START_TIMEOUT, is_ready).await;
        nomad
    }

    /// The time from the submission of a batch job until all of its tasks are complete.
    async fn run(&self, id: &str, tasks: u32) -> Duration {
        let task = json!({
            "Name": "task", "Driver": "raw_exec", "Config": { "command": noop::PROGRAM },
            "LogConfig": { "Disabled": true, "MaxFiles": 1, "MaxFileSizeMB": 1 },
            "Resources": { "CPU": TASK_MHZ, "MemoryMB": 16 },
        });
        let group = json!({ "Name": "group", "Count": tasks, "EphemeralDisk": { "SizeMB": 10 }, "Tasks": [task] });
        let job = json!({ "Job": { "ID": id, "Type": "batch", "TaskGroups": [group] } });
        let begun = Instant::now();
        self.request("POST /v1/jobs", &job.to_string()).await.expect("Nomad takes the job");
        let mut index = 0;
        loop {
            // A blocking query: it is answered when the summary has changed.
            let summary = self.request(&format!("GET /v1/job/{id}/summary?index={index}"), "").await;
            let summary = summary.expect("the job makes progress");
            let counts = &summary["Summary"]["group"];
            assert_eq!(counts["Failed"], 0, "{summary}");
            if counts["Complete"] == tasks {
                return begun.elapsed();
            }
            index = summary["ModifyIndex"].as_u64().expect("a summary has an index");
        }
    }

    /// The body of the response; `None` if there is none in time, or it is an error.
    async fn request(&self, line: &str, body: &str) -> Option<Value> {
        let mut stream = TcpStream::connect((self.server, HTTP_PORT)).await.ok()?;
        let request = format!("{line} HTTP/1.0\r\nContent-Length: {}\r\n\r\n{body}", body.len());
        stream.write_all(request.as_bytes()).await.ok()?;
        let mut response = String::new();
        timeout(REQUEST_TIMEOUT, stream.read_to_string(&mut response)).await.ok()?.ok()?;
        serde_json::from_str(response.strip_prefix("HTTP/1.0 200")?.split_once("\r\n\r\n")?.1).ok()
    }
}

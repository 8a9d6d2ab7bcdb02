//! Times the commands and the dashboard's requests whose cost could grow with the cluster.

use std::time::{Duration, Instant};

use cluster_tests::Cluster;
use tokio::time::timeout;
use tonic::codegen::http::Request;

use super::row;
use crate::bench::{http::Api, median};

const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const SAMPLES: usize = 3;

pub async fn of_workers(cluster: &Cluster) {
    for args in ["worker list", "cluster status", "queue"] {
        command(cluster, args, args).await;
    }
    for path in ["metrics", "workers", "queue", "cluster", "metrics/series?metric=hodei_jobs&step=30m"] {
        get(cluster, path).await;
    }
}

/// All slots must be taken: a job that is submitted here has to wait.
pub async fn of_jobs(cluster: &Cluster) {
    for args in ["job list", "job list --state failed"] {
        command(cluster, args, args).await;
    }
    let waiting = cluster.submit(&[], &["true"]).await;
    command(cluster, "job explain", &format!("job explain {waiting}")).await;
    cluster.cli().ok(&["job", "cancel", &waiting]).await;
    for path in ["jobs", "jobs?status=FAILED,TIMEOUT&limit=100"] {
        get(cluster, path).await;
    }
}

async fn command(cluster: &Cluster, name: &str, args: &str) {
    let (cli, args) = (cluster.cli().request_timeout(REQUEST_TIMEOUT), args.split(' ').collect::<Vec<_>>());
    let run = async || {
        let output = cli.run(&args).await;
        if output.code == 0 { Ok(output.stdout.len()) } else { Err(output.stderr) }
    };
    time(name, run).await;
}

async fn get(cluster: &Cluster, path: &str) {
    let mut api = Api::new(&cluster.client(0));
    let run = async || {
        let answer = timeout(REQUEST_TIMEOUT, api.text(Request::get(format!("/api/v1/{path}")), String::new())).await;
        answer.map_err(|error| error.to_string())?.map(|text| text.len()).map_err(|status| status.message().to_owned())
    };
    time(&format!("GET /{path}"), run).await;
}

/// Prints the median time of a request that returns the size of its answer.
async fn time(name: &str, mut request: impl AsyncFnMut() -> Result<usize, String>) {
    let (name, mut took, mut size) = (format!("`{name}`"), Vec::new(), 0);
    for _ in 0..SAMPLES {
        let begun = Instant::now();
        match request().await {
            Ok(bytes) => size = bytes,
            Err(why) => return row(&name, &format!("failed: {}", why.lines().next().unwrap_or_default())),
        }
        took.push(begun.elapsed().as_secs_f64() * 1000.0);
    }
    row(&name, &format!("{:.0} ms, {} KB", median(&took), size.div_ceil(1000)));
}

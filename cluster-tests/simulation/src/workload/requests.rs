//! Sends requests to random nodes, and retries them.

use std::time::Duration;

use cluster_tests::context::{REQUEST_TIMEOUT, RunContext};
use rand::RngExt as _;
use tokio::time::sleep;
use tonic::Status;

pub(super) const RETRY_DELAY: Duration = Duration::from_millis(300);

/// A client of a random node.
pub(super) fn any_client(context: &RunContext) -> cluster_tests::Client {
    let endpoints = context.endpoints();
    context.client(endpoints[rand::rng().random_range(0..endpoints.len())], 1)
}

/// Retries a request at random nodes until it succeeds. There is no overall deadline, because the run reports any
/// client that does not finish in time.
pub(super) async fn retry_until_ok<T, F>(context: &RunContext, request: impl Fn(cluster_tests::Client) -> F) -> T
where
    F: Future<Output = Result<T, Status>>,
{
    loop {
        match tokio::time::timeout(3 * REQUEST_TIMEOUT, request(any_client(context))).await {
            Ok(Ok(answer)) => return answer,
            Ok(Err(status)) => tracing::info!("a request is repeated: {}", status.message()),
            Err(_) => {}
        }
        sleep(RETRY_DELAY).await;
    }
}

/// Whether this error says that the job or the pipeline was removed.
pub(super) fn is_removed(status: &Status) -> bool {
    status.code() == tonic::Code::NotFound && status.message().contains("removed")
}

//! A client that reads from a node right after its files were damaged, before the driver has learned the node's id
//! again. Whatever the node answers must be right.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::jobs;
use crate::context::{NodeEndpoint, RunContext};

/// The delay between retries. It is short, so that a read hits the moment at which the node begins to serve.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Sends a stale read and then linearizable ones. Repeats this until the node has served a linearizable read, or until
/// `by`.
pub async fn ask(context: RunContext, endpoint: NodeEndpoint, by: Instant) {
    let (proc, _) = context.process();
    while Instant::now() < by {
        let job = context.last_accepted();
        if let Some(job) = &job {
            let _ = jobs::get(&context, proc, endpoint, job, true).await;
        }
        if jobs::list(&context, proc, endpoint).await.is_ok() {
            if let Some(job) = &job {
                let _ = jobs::get(&context, proc, endpoint, job, false).await;
            }
            return;
        }
        sleep(RETRY_DELAY).await;
    }
}

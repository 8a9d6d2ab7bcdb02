//! `--immediate` of `salloc` and `srun`: cancels a job that does not get its machines in time.

use std::{future::pending, time::Duration};

use tokio::time::sleep;

use super::sbatch::options::Settings;
use crate::{
    client::Client,
    commands::job::{
        control::cancel::cancel,
        status::{ending::has_ended, get::get_with_retries},
    },
    exit::{CommandResult, Failure},
};

/// Even an idle cluster needs a moment to place a job.
const MIN_WAIT: Duration = Duration::from_secs(2);

/// Runs `running`, which submits and follows the job `id`, unless the job waits longer than the option allows.
pub async fn limit(
    client: &Client,
    settings: &Settings,
    id: &str,
    running: impl Future<Output = CommandResult>,
) -> CommandResult {
    let Some(wait) = settings.read("immediate", parse)? else { return running.await };
    tokio::select! {
        result = running => result,
        () = overdue(client, id, wait) => {
            cancel(client, id, "not started within the time of --immediate").await?;
            Err(Failure::other("Unable to allocate resources: Requested nodes are busy"))
        }
    }
}

fn parse(seconds: &str) -> Result<Duration, &'static str> {
    if seconds.is_empty() {
        return Ok(MIN_WAIT);
    }
    let seconds: u32 = seconds.parse().map_err(|_| "expected seconds")?;
    Ok(Duration::from_secs(seconds.into()).max(MIN_WAIT))
}

/// Resolves only if the job has no machines after `wait`.
async fn overdue(client: &Client, id: &str, wait: Duration) {
    sleep(wait).await;
    loop {
        match get_with_retries(client, id).await {
            Ok(job) if job.attempt > 0 || job.started_at_ms > 0 || has_ended(&job) => return pending().await,
            Ok(_) => return,
            // The submission may still be under way. It reports an outage itself.
            Err(_) => sleep(MIN_WAIT).await,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_leaves_time_for_placement() {
        assert_eq!(["", "0", "30"].map(parse), [MIN_WAIT, MIN_WAIT, Duration::from_secs(30)].map(Ok));
        assert_eq!(parse("soon"), Err("expected seconds"));
    }
}

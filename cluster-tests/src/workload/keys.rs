//! Clients that submit jobs under the same idempotency key or the same id, at several nodes at the same time and
//! sometimes with different payloads (S5).

use std::time::Duration;

use futures::future::join_all;
use rand::RngExt as _;
use uuid::Uuid;

use super::jobs::{self, patient};
use crate::{client::shell, context::RunContext};

const RACE_INTERVAL: Duration = Duration::from_millis(1_500);
/// How many times a client of a race submits at most.
const MAX_TRIES: u32 = 3;
/// Replaces [`MAX_TRIES`] if all clients use one job id. It is lower because a submission without a response stays
/// open, and the checker `wgl` can judge only a few open operations on one job.
const MAX_TRIES_WITH_SHARED_ID: u32 = 2;

/// What all clients of a race have in common.
enum SharedName {
    /// The idempotency key. Each client uses another id.
    Key(String),
    /// The id of the job. There is no idempotency key.
    Id(String),
}

/// Runs one race after the other, until the run is quiet.
pub async fn race(context: RunContext) {
    let (proc, mut rng) = context.process();
    let mut races = 0_u32;
    while !context.is_quiet() {
        races += 1;
        let by_id = rng.random_bool(0.3);
        let name = if by_id {
            SharedName::Id(Uuid::now_v7().to_string())
        } else {
            SharedName::Key(format!("race-{proc}-{races}"))
        };
        // With more clients at once, the checker `wgl` could not judge the job.
        let parties = rng.random_range(2..=3);
        join_all((0..parties).map(|_| party(&context, &name))).await;
        RunContext::pause(&mut rng, RACE_INTERVAL).await;
    }
}

/// Submits until there is an answer, and sometimes again. Every node must give the same answer.
async fn party(context: &RunContext, name: &SharedName) {
    let (proc, mut rng) = context.process();
    let payload = if rng.random_bool(0.3) { "another" } else { "one" };
    let own = Uuid::now_v7().to_string();
    let (id, key, max_tries) = match name {
        SharedName::Key(key) => (&own, Some(key.as_str()), MAX_TRIES),
        SharedName::Id(id) => (id, None, MAX_TRIES_WITH_SHARED_ID),
    };
    for _ in 0..max_tries {
        let endpoint = context.any_node(&mut rng);
        let spec = patient(shell("true", &[payload]));
        let answered = jobs::queue(context, proc, endpoint, id, key, spec, (payload, Some(0))).await.is_ok();
        if answered && rng.random_bool(0.7) {
            return;
        }
        RunContext::pause(&mut rng, RACE_INTERVAL / 10).await;
    }
}

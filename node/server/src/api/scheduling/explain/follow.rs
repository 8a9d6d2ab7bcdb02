//! `SchedulingDecisionStream`: explains a job, and again when the explanation changes.

use std::time::Duration;

use hodei_common::background::Background;
use hodei_proto::v1::{GetSchedulingDecisionRequest, GetSchedulingDecisionResponse, JobSelector};
use tokio::{
    sync::mpsc,
    time::{MissedTickBehavior, interval},
};
use tonic::Status;

use super::Explainer;
use crate::{
    api::{Call, ResponseStream},
    error,
};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Expected start times are compared at this granularity, so that a small drift does not count as a change.
const EXPECTED_START_STEP_MS: i64 = 600_000;
const RESPONSE_BUFFER: usize = 4;

impl Explainer {
    /// Sends a job's explanation immediately and after every change, until the job has ended.
    pub async fn follow(
        &self,
        mut request: GetSchedulingDecisionRequest,
        call: Call,
        background: &Background,
    ) -> Result<ResponseStream<GetSchedulingDecisionResponse>, Status> {
        let first = self.answer(request.clone(), call).await?;
        // Pin the job's id, because its name could later select a newer job.
        request.job = request.job.map(|_| JobSelector { text: first.job_id.clone() });

        let (answers, receiver) = mpsc::channel(RESPONSE_BUFFER);
        let explainer = self.clone();
        let stop = background.stop_token().clone();
        background.spawn(async move {
            let result = tokio::select! {
                () = stop.cancelled() => Err(error::unavailable("the node is stopping")),
                () = answers.closed() => return,
                result = explainer.send_changes(first, request, call, &answers) => result,
            };
            if let Err(status) = result {
                let _ = answers.try_send(Err(status));
            }
        });
        Ok(receiver)
    }

    async fn send_changes(
        &self,
        mut answer: GetSchedulingDecisionResponse,
        request: GetSchedulingDecisionRequest,
        call: Call,
        answers: &mpsc::Sender<Result<GetSchedulingDecisionResponse, Status>>,
    ) -> Result<(), Status> {
        let mut ticker = interval(POLL_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);

        let mut sent = None;
        loop {
            let current = normalized(&answer);
            if sent.as_ref() != Some(&current) {
                let has_ended = answer.standing == "ended";
                if answers.send(Ok(answer)).await.is_err() || has_ended {
                    return Ok(());
                }
                sent = Some(current);
            }

            ticker.tick().await;
            answer = self.answer(request.clone(), call.with_new_deadline()).await?;
        }
    }
}

/// Normalizes the fields that change constantly, so that two explanations can be compared.
fn normalized(answer: &GetSchedulingDecisionResponse) -> GetSchedulingDecisionResponse {
    let mut normalized = GetSchedulingDecisionResponse { position: None, ..answer.clone() };
    // The backfill timeout shrinks as time passes, and an expected start drifts while jobs without a timeout run.
    normalized.backfill_timeout_ms = normalized.backfill_timeout_ms.min(1);
    if normalized.start == "expected" {
        normalized.start_at_ms /= EXPECTED_START_STEP_MS;
    }
    // These change whenever a similar job succeeds.
    normalized.estimated_duration_ms = None;
    normalized.estimated_cost = None;

    for worker in &mut normalized.workers {
        worker.score = None;
        worker.heard_ms_ago = None;
    }
    normalized
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::{Position, Score, WorkerVerdict};

    use super::*;

    #[test]
    fn heartbeats_alone_change_nothing() {
        let worker = |verdict: &str, heard| WorkerVerdict {
            verdict: verdict.to_owned(),
            score: (heard > 1).then(Score::default),
            heard_ms_ago: Some(heard),
            ..WorkerVerdict::default()
        };
        let answer = |verdict, index| GetSchedulingDecisionResponse {
            position: Some(Position { index, ..Position::default() }),
            workers: vec![worker(verdict, index)],
            ..GetSchedulingDecisionResponse::default()
        };
        assert_eq!(normalized(&answer("fits", 1)), normalized(&answer("fits", 2)));
        assert_ne!(normalized(&answer("fits", 1)), normalized(&answer("no_room", 1)));
    }

    #[test]
    fn a_drifting_estimate_changes_nothing() {
        let normalized = |start_at_ms, backfill_timeout_ms| {
            let start = "expected".to_owned();
            normalized(&GetSchedulingDecisionResponse { start, start_at_ms, backfill_timeout_ms, ..Default::default() })
        };
        assert_eq!(normalized(1_000, 59_000), normalized(3_000, 58_000));
        assert_ne!(normalized(1_000, 59_000), normalized(601_000, 59_000));
        assert_ne!(normalized(1_000, 1_000), normalized(1_000, 0));
    }
}

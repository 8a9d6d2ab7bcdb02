//! `job explain --follow`: explains a job again whenever the explanation changes, until the job has ended.

use std::time::Duration;

use hodei_objects::json;
use hodei_proto::v1::{
    GetSchedulingDecisionRequest, GetSchedulingDecisionResponse, scheduler_service_client::SchedulerServiceClient,
};
use tokio::time::sleep;
use tonic::Streaming;

use super::{SchedulingDecision, selector};
use crate::{
    client::Client,
    exit::{CommandResult, Failure, code},
    output::{self, Format, Output as _},
};

const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// Prints explanations until the job has ended or nobody reads them any more.
///
/// # Errors
/// Bad input, no such job, no node that answers at first.
pub async fn follow(client: &Client, mut request: GetSchedulingDecisionRequest, format: Format) -> CommandResult {
    let mut is_first = true;
    let mut told = false;
    loop {
        match open(client, &request).await {
            Ok(mut answers) => {
                while let Ok(Some(answer)) = answers.message().await {
                    let has_ended = answer.standing == "ended";
                    // A name can come to mean another job.
                    request.job = selector(&answer.job_id);
                    if !output::line_to_reader(&text(answer, format, is_first))? || has_ended {
                        return Ok(0);
                    }
                    (is_first, told) = (false, false);
                }
            }
            Err(failure) if is_first || failure.exit != code::UNREACHABLE => return Err(failure),
            Err(failure) => output::note_reconnect(&mut told, &failure.message),
        }
        client.next_server();
        sleep(RECONNECT_DELAY).await;
    }
}

async fn open(
    client: &Client,
    request: &GetSchedulingDecisionRequest,
) -> Result<Streaming<GetSchedulingDecisionResponse>, Failure> {
    client
        .open(None, |conn| {
            let request = conn.request(request.clone());
            async move {
                let client = SchedulerServiceClient::new(conn.channel);
                client.max_decoding_message_size(hodei_proto::MAX_MESSAGE).scheduling_decision_stream(request).await
            }
        })
        .await
}

/// One explanation. In JSON it is one line.
fn text(answer: GetSchedulingDecisionResponse, format: Format, is_first: bool) -> String {
    let explained = SchedulingDecision(answer);
    match format {
        Format::Table if is_first => explained.table(),
        Format::Table | Format::Csv => format!("\n{}", explained.table()),
        Format::Json => json::value(explained.json()).to_string(),
        Format::Quiet => explained.quiet(),
    }
}

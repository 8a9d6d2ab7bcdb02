//! `job explain --follow`: explains a job again whenever the explanation changes, until the job has ended.

use std::time::Duration;

use hodei_api_types::json;
use hodei_client::resuming::{ResumingStream, StreamItem};
use hodei_proto::v1::{GetSchedulingDecisionRequest, GetSchedulingDecisionResponse};

use super::{SchedulingDecision, selector};
use crate::{
    client::Client,
    exit::CommandResult,
    output::{self, Format, Output as _},
};

const RECONNECT_DELAY: Duration = Duration::from_millis(200);

/// Prints explanations until the job has ended or stdout is closed.
///
/// # Errors
/// The input is invalid, the job is unknown, or no node answers the first request.
pub async fn follow(client: &Client, mut request: GetSchedulingDecisionRequest, format: Format) -> CommandResult {
    let mut is_first = true;
    let mut stream = ResumingStream::new(client, false, output::note_reconnect);
    stream.delay = RECONNECT_DELAY;

    loop {
        let StreamItem::Message(answer) = stream.next(|| request.clone()).await? else {
            stream.resume_quietly(RECONNECT_DELAY).await;
            continue;
        };

        let has_ended = answer.standing == "ended";
        // Reconnect by id, because a name may later refer to another job.
        request.job = selector(&answer.job_id);
        if !output::line_to_reader(&text(answer, format, is_first))? || has_ended {
            return Ok(0);
        }

        is_first = false;
        stream.outlasts_outages = true;
        stream.mark_recovered();
    }
}

/// Formats one explanation. JSON takes a single line.
fn text(answer: GetSchedulingDecisionResponse, format: Format, is_first: bool) -> String {
    let explained = SchedulingDecision(answer);
    match format {
        Format::Table if is_first => explained.table(),
        Format::Table | Format::Csv => format!("\n{}", explained.table()),
        Format::Json => json::value(explained.json()).to_string(),
        Format::Quiet => explained.quiet(),
    }
}

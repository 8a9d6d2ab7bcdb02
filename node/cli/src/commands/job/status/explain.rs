//! `job explain`: shows why a job waits, or why it runs where it does.

mod follow;

use hodei_api_types::{
    clock, convert::limits::limit_display_name, internal, jobfile::units::DurationText, json::Explanation,
    price::cost_text, verdict,
};
use hodei_proto::v1::{GetSchedulingDecisionRequest, GetSchedulingDecisionResponse, Score, WorkerVerdict};
use hodei_state::limit::EACH_USER;
use serde::Serialize;

use super::{dependencies, get::get, show};
use crate::{
    Global,
    commands::job::{job_help, selector, task_of},
    exit::CommandResult,
    output::{self, Format, Output},
};

/// Explain why a job is pending, how each worker fits it and when it should start; or why its worker was chosen.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node job explain nightly",
    after_long_help = "Example:\n  hodei-node job explain nightly\n\nIn JSON, `standing` is pending, scheduled, running or ended; `blocker` is null or one of backoff, recovery, no_worker,\nnone_suits, too_small, draining, none_takes_jobs, set_aside, lacking, no_room, preempting, heartbeat, awaits_better,\navoids, failed_quickly, making, not_made, held, needs,\ntasks_run, entries, limit, share, secret_source, cluster_full, start_at, ends_soon, barred, checking, declined,\ntoo_few_workers;\n`start.kind` is now, after_backoff, by_timeouts, expected or unknown; each worker has a `verdict`: fits, avoided, tasks_fail,\nunheard, no_room, takes_none, set_aside, lacking, ends_soon, too_small, other_team, not_isolating, other_owner,\non_request, declines, architecture or constraint."
)]
pub struct Args {
    #[arg(value_name = "ID", help = job_help!())]
    job: String,
    /// Only this task of an array, by its number
    #[arg(long, value_name = "N")]
    task: Option<u32>,
    /// Print each change of the explanation until the job ends
    #[arg(short, long)]
    follow: bool,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let request = GetSchedulingDecisionRequest { job: selector(&task_of(&self.job, self.task)), spec: None };
        let client = global.client()?;
        if self.follow {
            return tokio::select! {
                result = follow::follow(&client, request, global.output) => result,
                () = output::reader_gone() => Ok(0),
            };
        }

        let mut answer = client.read(&request).await?;
        let is_for_people = global.output == Format::Table && output::is_terminal();
        if is_for_people
            && answer.blocker == "needs"
            && answer.note.is_empty()
            && let Ok(job) = get(&client, &answer.job_id, false).await
            && let Some(names) = dependencies::unfinished_text(&client, &job, false).await
        {
            answer.note = format!("it waits for {names}");
        }

        output::print(global.output, &SchedulingDecision(answer))?;
        Ok(0)
    }
}

pub struct SchedulingDecision(pub GetSchedulingDecisionResponse);

impl Output for SchedulingDecision {
    fn table(&self) -> String {
        let answer = &self.0;
        let mut lines = Vec::new();
        let mut add = |name: &str, value: String| {
            if !value.is_empty() {
                lines.push(output::wrapped_field(11, name, &value));
            }
        };

        add("id", answer.job_id.clone());
        if output::is_terminal() {
            add("name", answer.job_name.clone());
        }
        add("standing", answer.standing.replace('_', " "));
        add("because", cause_text(answer));
        add("note", answer.note.clone());
        if answer.overdue {
            add("overdue", "yes; overdue jobs go before all shares, the oldest first".to_owned());
        }
        add("ahead", ahead(answer));
        add("start", start_text(&answer.start, answer.start_at_ms) + guess_text(answer));
        add("hint", backfill_hint(answer.backfill_timeout_ms));
        if output::is_terminal() || answer.estimated_cost.is_some() {
            add("duration", answer.estimated_duration_ms.map_or_default(output::estimate_text));
        }
        add("cost", answer.estimated_cost.map_or_default(|cost| format!("about {}", cost_text(cost))));
        if let Some(attempt) = &answer.attempt {
            add("attempt", attempt.number.to_string());
            add("worker", attempt.worker_id.clone());
            if output::is_terminal() {
                add("host", attempt.hostname.clone());
            }
            let choice = attempt.choice.unwrap_or_default();
            let among = format!("the best of {} suitable workers", choice.candidates);
            add("chosen", among + &score_suffix(choice.score.as_ref()));
        }
        add("progress", answer.progress.clone());
        add("ended", output::time_text(answer.ended_at_ms).unwrap_or_default());

        if !answer.workers.is_empty() {
            let rows = answer.workers.iter().map(|worker| {
                let chosen = if worker.worker_id == answer.chosen_worker_id { "*" } else { "" };
                [chosen.to_owned(), output::short(&worker.worker_id), worker.hostname.clone(), verdict_text(worker)]
            });
            lines.push(String::new());
            lines.push(output::table(["", "WORKER", "HOST", "VERDICT"], rows));
        }

        // Pools for other images matter only if no worker can run the job.
        let has_no_suitable_worker = ["no_worker", "none_suits"].contains(&answer.blocker.as_str());
        for pool in answer.pools.iter().filter(|pool| pool.verdict != "other_images" || has_no_suitable_worker) {
            let title = format!("pool {}: ", pool.pool);
            lines.push(output::wrapped_field(title.len(), &title, &verdict::pool_text(pool, output::time_text)));
        }

        if answer.workers_left_off > 0 {
            lines.push(format!("and {} more", answer.workers_left_off));
        }
        if !answer.heard {
            lines.push(
                "(the leader was not reached, and only it knows the newest heartbeats of the workers)".to_owned(),
            );
        }
        lines.join("\n")
    }

    fn json(&self) -> impl Serialize {
        Explanation::from(&self.0)
    }

    fn quiet(&self) -> String {
        let answer = &self.0;
        if answer.blocker.is_empty() { answer.standing.clone() } else { answer.blocker.clone() }
    }
}

fn cause_text(answer: &GetSchedulingDecisionResponse) -> String {
    if answer.blocker.is_empty() && answer.chosen_worker_id.is_empty() {
        return answer.reason.as_ref().map_or_default(show::reason_text);
    }
    pending_reason_text(answer)
}

/// Describes what a job waits for. If a worker is being provisioned for it, adds the provider and its progress.
pub fn pending_reason_text(answer: &GetSchedulingDecisionResponse) -> String {
    if let Some(restriction) = hodei_api_types::reason::restriction_text(answer) {
        return restriction;
    }

    let reason = blocker_text(&answer.blocker);
    if let Some(limit) = &answer.limit {
        let name = limit_display_name(&limit.name, &limit.user_name);
        if !limit.reason.is_empty() {
            return format!("limit {name}: {}", limit.reason);
        }
        let reason = if limit.now < limit.running() { "a limit is reserved for jobs ahead" } else { reason };
        let name = if limit.name == EACH_USER { &name } else { &limit.name };
        return format!("{reason}: {} of {} jobs of {name} run", limit.now, limit.running());
    }

    let Some(provisioned) = &answer.making else { return reason.to_owned() };
    let step = match provisioned.phase.as_str() {
        _ if !provisioned.message.is_empty() => provisioned.message.as_str(),
        "wanted" => "no answer yet",
        "pulling" => "its image is being pulled",
        "created" => "it is not started yet",
        "started" => "its agent has not connected yet",
        other => other,
    };
    let since = output::time_text(provisioned.wanted_at_ms).map_or_default(|at| format!(" since {at}"));
    format!("{reason} by {}{since}: {step}", provisioned.provider)
}

pub fn blocker_text(blocker: &str) -> &str {
    if blocker == "held" {
        "held: `hodei-node job release` starts it"
    } else {
        hodei_api_types::reason::blocker_text(blocker)
    }
}

fn ahead(answer: &GetSchedulingDecisionResponse) -> String {
    match answer.ahead {
        None => String::new(),
        Some(0) => "0 jobs".to_owned(),
        Some(count) if count >= hodei_scheduler::explain::MAX_AHEAD => format!("{count} jobs or more"),
        Some(1) => "1 job".to_owned(),
        Some(count) => format!("{count} jobs"),
    }
}

/// When a job is expected to start.
pub fn start_text(start: &str, at_ms: i64) -> String {
    let at = output::time_text(at_ms).unwrap_or_default();
    match start {
        "now" => "now".to_owned(),
        "after_backoff" => format!("not before {at}"),
        "by_timeouts" => format!("{at} at the latest, when other jobs have timed out"),
        "expected" => format!("expected {}", wait_text(at_ms / 1_000 - clock::unix_seconds())),
        "unknown" => "not known".to_owned(),
        other => other.to_owned(),
    }
}

/// A caveat for the expected start: without timeouts, it is estimated only from how long jobs have run so far.
fn guess_text(answer: &GetSchedulingDecisionResponse) -> &'static str {
    let has_no_timeouts = answer.blocker == "no_room" && answer.workers.iter().all(|worker| worker.free_by_ms == 0);
    if answer.start == "expected" && has_no_timeouts { " (only a guess: jobs in its way have no timeout)" } else { "" }
}

/// Formats an estimated wait with at most two units. Keep it in sync with `node/dashboard/page/lib/job-words.js`.
fn wait_text(seconds: i64) -> String {
    if seconds < 60 {
        return "within a minute".to_owned();
    }

    let minutes = (seconds + 30) / 60;
    let hours = (minutes + 30) / 60;
    let parts =
        if hours < 48 { [(minutes / 60, "h"), (minutes % 60, "min")] } else { [(hours / 24, "d"), (hours % 24, "h")] };
    let parts = parts.iter().filter(|(count, _)| *count > 0).map(|(count, unit)| format!("{count} {unit}"));
    format!("in about {}", parts.collect::<Vec<_>>().join(" "))
}

fn backfill_hint(timeout_ms: u64) -> String {
    if timeout_ms == 0 {
        return String::new();
    }
    format!("With --timeout {} or less, it would start now.", DurationText(timeout_ms))
}

/// A terminal gets the same verdict as the dashboard. A pipe keeps the scores and raw amounts that scripts read.
fn verdict_text(worker: &WorkerVerdict) -> String {
    let text = verdict::worker_text(worker, output::time_text);
    if output::is_terminal() {
        return text;
    }

    let lacks = worker.lacks.iter().map(|lack| format!("{} of {} {}", lack.there, lack.needed, lack.what));
    let lacks = lacks.collect::<Vec<_>>().join(", ");
    match worker.verdict.as_str() {
        "fits" | "avoided" | "unheard" => text + &score_suffix(worker.score.as_ref()),
        "no_room" => {
            let held: Vec<_> = worker.held_by.iter().map(|job| output::short(job)).collect();
            let by = output::time_text(worker.free_by_ms).map_or_default(|at| format!(", free by {at}"));
            let relation = if worker.reserved { "reserved for" } else { "held by" };
            format!("free: {lacks}; {relation} {}{by}", held.join(" "))
        }
        "too_small" => format!("too small: {lacks}"),
        "constraint" | "architecture" => {
            let needed = internal::constraint_as_written(&worker.constraint.clone().unwrap_or_default());
            format!("needs {needed}, but has {}", worker.actual.as_deref().unwrap_or("none"))
        }
        _ => text,
    }
}

/// The score to append to a verdict. It is omitted on a terminal, because it means nothing to users.
fn score_suffix(score: Option<&Score>) -> String {
    if output::is_terminal() { String::new() } else { format!("; {}", score.map_or_default(score_text)) }
}

fn score_text(score: &Score) -> String {
    let parts = [
        ("bin packing", score.bin_packing),
        ("spread", score.spread),
        ("load", score.load),
        ("affinity", score.affinity),
        ("reliability", score.reliability),
    ];

    let parts: Vec<_> =
        parts.iter().filter(|(_, part)| *part != 0).map(|(name, part)| format!("{name} {part}")).collect();
    format!("score {} ({})", score.total, parts.join(", "))
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::PoolVerdict;

    use super::*;

    #[test]
    fn pools_without_workers_for_the_image_are_named_if_no_worker_suits() {
        let pool = PoolVerdict { pool: "builders".into(), verdict: "other_images".into(), ..PoolVerdict::default() };
        let shown = |blocker: &str| {
            let mut answer = GetSchedulingDecisionResponse { blocker: blocker.to_owned(), ..Default::default() };
            answer.pools.push(pool.clone());
            SchedulingDecision(answer).table()
        };
        assert!(shown("none_suits").contains("pool builders: has no workers for this image"));
        assert!(!shown("no_room").contains("builders"), "a worker suits");
    }

    #[test]
    fn the_expected_start_and_the_backfill_timeout_are_shown() {
        let mut answer = GetSchedulingDecisionResponse {
            start: "expected".to_owned(),
            start_at_ms: (clock::unix_seconds() + 130 * 60 + 29) * 1_000,
            heard: true,
            ..Default::default()
        };
        assert_eq!(SchedulingDecision(answer.clone()).table(), "start      expected in about 2 h 10 min");
        answer.backfill_timeout_ms = 35 * 60_000;
        let table = SchedulingDecision(answer).table();
        assert!(table.ends_with("\nhint       With --timeout 35m or less, it would start now."), "{table}");
    }

    #[test]
    fn a_terminal_shows_neither_scores_nor_internal_constraints() {
        let fits = WorkerVerdict { verdict: "fits".into(), score: Some(Score::default()), ..Default::default() };
        assert_eq!(verdict_text(&fits), "fits; score 0 ()");
        assert_eq!(output::as_on_terminal(|| verdict_text(&fits)), "fits");
        let hodei_state::spec::Constraint { attribute, operator, value } = hodei_state::agent::at_least(3);
        let constraint = Some(hodei_proto::v1::Constraint { attribute, operator, value });
        let old = WorkerVerdict { verdict: "constraint".into(), constraint, ..Default::default() };
        assert_eq!(verdict_text(&old), "needs label.hodei.agent>=3, but has none");
        assert_eq!(output::as_on_terminal(|| verdict_text(&old)), "the job needs a newer hodei-agent");
    }

    #[test]
    fn a_wait_is_rounded_to_two_units() {
        assert_eq!(wait_text(-5), "within a minute");
        assert_eq!(wait_text(59), "within a minute");
        assert_eq!(wait_text(60), "in about 1 min");
        assert_eq!(wait_text(3_590), "in about 1 h");
        assert_eq!(wait_text(47 * 3_600 + 40 * 60), "in about 2 d");
        assert_eq!(wait_text(75 * 3_600), "in about 3 d 3 h");
    }
}

//! Findings about schedules and templates, and the output that an alert about a failed run carries.

use std::{collections::BTreeSet, time::Duration};

use hodei_api_types::{convert::schedules, jobfile::units::DurationText, log_entries};
use hodei_logs::{filter::Filter, hub::Hub, output::Output};
use hodei_proto::v1::{Finding, SubscribeLogsRequest};
use hodei_raft::Handle;
use hodei_state::{
    State,
    ids::{JobId, WallTime},
    schedule::{Health, RunResult, Schedule},
    template::Edition,
};
use tokio::time::{Instant, timeout_at};

use super::{
    Severity::{Notice, Warning},
    finding,
};
use crate::definitions::{self, Remark, RemarkKind, Scope};

/// The code of a schedule whose last run failed.
const SCHEDULE_FAILED: &str = "schedule_failed";
/// How many lines of a failed run an alert carries.
const TAIL_LINES: u64 = 20;
const TAIL_BYTES: usize = 4_096;
/// How long an alert waits for the output of a failed run.
const TAIL_TIMEOUT: Duration = Duration::from_secs(3);

/// Reports a schedule whose [`Health`] needs attention.
pub fn examine(state: &State, schedule: &Schedule, now: WallTime) -> Option<Finding> {
    let name = &schedule.name;
    let health = state.schedule_health(schedule, now);
    let get = format!("hodei-node schedule get {name}");
    let (code, problem, command) = match health {
        Health::Ok | Health::Paused => return None,
        Health::OwnerRevoked => {
            let problem =
                format!("does not run, because its owner {} is revoked; put it again to take it over", schedule.owner);
            ("schedule_owner_revoked", problem, get)
        }
        Health::Refused => {
            ("schedule_refused", format!("could not start its last run: {}", schedule.problem.as_deref()?), get)
        }
        Health::Failed(run) => {
            let logs = state.failed_job(name, run).map(|job| format!("hodei-node job logs {}", job.id));
            (SCHEDULE_FAILED, format!("failed: {}", schedules::failure(state, name, run)), logs.unwrap_or(get))
        }
        Health::Overdue => {
            let within = DurationText(schedule.expectation()?.within_ms);
            ("schedule_overdue", format!("has had no success within {within}"), get)
        }
        Health::Blocked(run) => {
            let id = JobId(state.newest_of_run(name, run));
            let noun = if run.result == RunResult::Pipeline { "pipeline" } else { "job" };
            let problem = format!("skips its runs, because {noun} {id} has not ended and has no timeout");
            ("schedule_blocked", problem, format!("hodei-node {noun} get {id}"))
        }
    };

    Some(finding(code, Warning, format!("schedule/{name}"), format!("schedule {name} {problem}"), &command))
}

/// Caches the findings about stored schedules and templates until a relevant part of the state changes.
#[derive(Default)]
pub struct Definitions {
    /// The lock lets one inspection run at a time.
    inspected: tokio::sync::Mutex<Inspection>,
    findings: parking_lot::Mutex<Vec<Finding>>,
}

/// The remarks on a state, and what they depend on.
#[derive(Default)]
struct Inspection {
    definitions_hash: Option<u128>,
    /// Each template's name and newest version, and that version's edition.
    templates: BTreeSet<(String, u32, Edition)>,
    remarks: BTreeSet<Remark>,
}

impl Definitions {
    /// The findings as of the last [`Definitions::refresh`].
    pub fn findings(&self) -> Vec<Finding> {
        self.findings.lock().clone()
    }

    /// Validates the definitions again that a change may have affected.
    pub async fn refresh(&self, handle: &Handle) {
        let mut inspected = self.inspected.lock().await;
        let state = handle.view().state;
        let definitions_hash = Some(state.definitions_hash());
        let newest = |name: &str| {
            let version = state.template_versions(name).next_back()?;
            Some((name.to_owned(), version.version, version.edition()))
        };
        let templates: BTreeSet<_> = state.templates().filter_map(|template| newest(&template.name)).collect();

        let scope = if inspected.definitions_hash != definitions_hash {
            Scope::all(&state)
        } else if inspected.templates != templates {
            let changed = templates.symmetric_difference(&inspected.templates).map(|(name, ..)| name.clone()).collect();
            Scope::of_templates(handle, &state, changed).await
        } else {
            return;
        };

        // If the node was too busy, the previous findings remain until the next call.
        let mut remarks = definitions::inspect(handle, &state, &scope).await;
        if remarks.iter().any(|remark| remark.kind == RemarkKind::Unchecked) {
            return;
        }
        if inspected.definitions_hash == definitions_hash {
            remarks.extend(inspected.remarks.iter().filter(|remark| !scope.contains(remark)).cloned());
        }

        let mut findings: Vec<_> = remarks.iter().cloned().filter_map(finding_for_remark).collect();
        // Alerts identify a finding by its code and object, so keep only one finding for each pair.
        findings.dedup_by(|next, first| (&next.code, &next.about) == (&first.code, &first.about));
        *inspected = Inspection { definitions_hash, templates, remarks };
        *self.findings.lock() = findings;
    }
}

fn finding_for_remark(Remark { noun, name, kind, message }: Remark) -> Option<Finding> {
    let (code, severity) = match (kind, noun) {
        (RemarkKind::Fact | RemarkKind::Advice | RemarkKind::Unchecked, _) => return None,
        (RemarkKind::OldRules, _) => ("old_pipeline_rules", Notice),
        (RemarkKind::HeldBack, _) => ("schedule_held_back", Notice),
        (RemarkKind::Invalid, "schedule") => ("schedule_invalid", Warning),
        // A notice suffices, because any schedule that uses the template gets its own warning.
        (RemarkKind::Invalid, _) => ("template_invalid", Notice),
    };
    Some(finding(code, severity, format!("{noun}/{name}"), message, &format!("hodei-node {noun} get {name}")))
}

/// The last lines of the failed run that a finding is about; `None` for other findings, or if the job is gone.
pub async fn last_lines(handle: &Handle, hub: &Hub, finding: &Finding) -> Option<String> {
    let name = finding.about.strip_prefix("schedule/").filter(|_| finding.code == SCHEDULE_FAILED)?;
    let job = handle.inspect(|state| {
        let failed_run = state.outcomes(state.schedule(name)?).failure?;
        Some(state.failed_job(name, failed_run)?.id)
    })?;

    let request = SubscribeLogsRequest { tail: TAIL_LINES, ..SubscribeLogsRequest::default() };
    let mut output = Output::read(hub, job, request, Filter::default());
    let mut bytes = Vec::new();
    let deadline = Instant::now() + TAIL_TIMEOUT;
    while let Ok(Ok(Some(batch))) = timeout_at(deadline, output.next()).await {
        let lines = log_entries::entries(&batch).filter(|entry| entry.kind != log_entries::GAP);
        bytes.extend(lines.flat_map(|entry| entry.data));
        bytes.drain(..bytes.len().saturating_sub(TAIL_BYTES));
    }
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

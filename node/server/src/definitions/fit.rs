//! Warns of the jobs of a new schedule that fit no worker or pool, so that its owner learns of them before a run waits.

use hodei_api_types::summary::misfit_warning;
use hodei_common::blocking::Budget;
use hodei_scheduler::{explain::Subject, misfit::misfit, pools};
use hodei_state::{State, command::Submission, gang, ids::Caller};

use super::{Rules, Source, parse_file};

/// Each check may read all workers, and a pipeline may have 100,000 jobs.
const MAX_CHECKED_JOBS: usize = 1_000;
const MAX_WARNINGS: usize = 5;

/// The warnings for a valid source whose runs belong to `owner` and `team`.
pub async fn warnings(state: &State, source: Source, owner: Caller, team: Option<String>) -> Vec<String> {
    let state = state.clone();
    let check = move || {
        let jobs = parse_file(&state, &source, Rules::Current).map_or_default(|file| file.jobs);
        let checked = jobs.into_iter().take(MAX_CHECKED_JOBS);
        checked.filter_map(|job| warning(&state, job, owner, team.as_deref())).take(MAX_WARNINGS).collect::<Vec<_>>()
    };
    Budget::Expansion.run(check).await.unwrap_or_default()
}

fn warning(state: &State, submission: Submission, owner: Caller, team: Option<&str>) -> Option<String> {
    // A missing pool has its own warning.
    if !submission.expects_worker() || pools::missing(state, &submission.job.spec).next().is_some() {
        return None;
    }

    let mut spec = submission.job.spec;
    if submission.machines.is_some() {
        gang::exclude_pools(&mut spec);
    }
    let charged_team = state.team_to_charge(owner, submission.charged_team, None);
    let subject = Subject::Spec {
        spec: &spec,
        services: &submission.services,
        owner: Some(owner),
        team: team.or(submission.team.as_deref()),
        charged_team: charged_team.as_deref(),
        machines: submission.machines.unwrap_or(1),
        is_exclusive: submission.is_exclusive,
    };

    let warning = misfit_warning(&misfit(state, subject)?);
    Some(match &spec.name {
        Some(name) => format!("{name}: {warning}"),
        None => warning,
    })
}

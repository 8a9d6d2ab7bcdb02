//! Converts the scheduler's explanations to protobuf messages.

use hodei_proto::v1;
use hodei_scheduler::{
    explain::{Explanation, JobStanding, StartEstimate},
    verdict::{Blocker, PoolVerdict, Restriction, Shortage, WorkerVerdict},
};
use hodei_state::{
    State, agent,
    ids::{JobId, Millis, WorkerId},
    job::Reason,
    limit::BlockingLimit,
    score::{Choice, Score},
};

use super::{names, providers, to_proto};
use crate::{reason::array_limit_text, text::label};

const MAX_WORKERS: usize = 1_000;

/// Changes the explanation of a spec that is not submitted yet, to say that a limit would block the job. Clears the
/// chosen worker and the start estimate, because a free worker would not help.
pub fn blocked_by_limit(
    state: &State,
    blocking: &BlockingLimit,
    response: v1::GetSchedulingDecisionResponse,
) -> v1::GetSchedulingDecisionResponse {
    v1::GetSchedulingDecisionResponse {
        blocker: blocker(Blocker::Limit).to_owned(),
        limit: Some(super::limits::blocking_limit(state, blocking)),
        start: start(StartEstimate::Unknown).0.to_owned(),
        start_at_ms: 0,
        backfill_timeout_ms: 0,
        chosen_worker_id: String::new(),
        making: None,
        ..response
    }
}

/// Converts the scheduler's explanation of why a job waits or where it runs. `job` is `None` for a spec that is not
/// submitted yet.
pub fn response(
    state: &State,
    position: v1::Position,
    job: Option<JobId>,
    explanation: &Explanation,
) -> v1::GetSchedulingDecisionResponse {
    let row = job.and_then(|job| state.job(job));
    let workers = workers_to_list(&explanation.workers, explanation.chosen).into_iter();
    let mut response = v1::GetSchedulingDecisionResponse {
        position: Some(position),
        job_id: job.map_or_default(|job| job.to_string()),
        job_name: job.map_or_default(|job| names::job_name(state, &job.to_string())),
        state: row.map_or_default(|job| to_proto::state(job.state)).into(),
        ahead: explanation.ahead,
        blocker: explanation.blocker.map_or_default(blocker).to_owned(),
        chosen_worker_id: explanation.chosen.map_or_default(|worker| worker.to_string()),
        workers: workers.map(|(worker, verdict)| self::verdict(state, *worker, verdict)).collect(),
        workers_left_off: explanation.workers.len().saturating_sub(MAX_WORKERS) as u64,
        pools: explanation
            .pools
            .iter()
            .map(|(name, standing)| pool(name, standing, explanation.chosen_pool.as_deref()))
            .collect(),
        making: explanation
            .starting_worker
            .and_then(|worker| state.provisioned_worker(worker))
            .map(providers::provisioned_worker),
        overdue: explanation.is_overdue,
        price: explanation.price.map(crate::price::to_decimal),
        heard: explanation.has_heartbeats,
        backfill_timeout_ms: explanation.backfill_timeout_ms.map_or(0, round_timeout),
        // The number of upstream jobs or array entries that the job still waits for.
        open: match explanation.blocker {
            Some(Blocker::Dependencies { unfinished }) => unfinished,
            Some(Blocker::Entries { missing }) => missing,
            _ => 0,
        },
        progress: explanation.progress.clone().unwrap_or_default(),
        limit: explanation.limit.as_ref().map(|blocking| super::limits::blocking_limit(state, blocking)),
        note: note(state, job, explanation).unwrap_or_default(),
        standing: standing(&explanation.standing).to_owned(),
        ..v1::GetSchedulingDecisionResponse::default()
    };

    if let Some(Blocker::Backoff { until } | Blocker::Recovery { until }) = explanation.blocker {
        response.backoff_until_ms = to_proto::ms(until);
    }
    if let Some(start) = explanation.start {
        let (name, at) = self::start(start);
        response.start = name.to_owned();
        response.start_at_ms = to_proto::optional_ms(at);
    }

    match &explanation.standing {
        JobStanding::Placed { attempt, .. } => {
            let attempt = state.attempt(attempt.job, attempt.attempt).map(to_proto::attempt);
            response.attempt = attempt.map(|attempt| names::attempt(state, attempt));
        }
        JobStanding::Ended { reason, at, .. } => {
            response.reason = Some(to_proto::named_reason(state, reason));
            response.ended_at_ms = to_proto::ms(*at);
        }
        JobStanding::NotSubmitted | JobStanding::Pending => {}
    }
    response
}

/// A sentence with details on what blocks the job. Falls back to the reason why its last attempt did not start.
fn note(state: &State, job: Option<JobId>, explanation: &Explanation) -> Option<String> {
    let blocker_note = match explanation.blocker {
        Some(Blocker::SecretSource) => {
            explanation.outage.as_ref().map(|outage| format!("secret {}: {}", outage.secret, outage.error))
        }
        Some(Blocker::Space) => Some("`hodei-node cluster space` shows which jobs to download and remove".to_owned()),
        Some(Blocker::MaxParallel) => {
            let array = job.and_then(|job| state.array(job)).filter(|array| !array.is_exhausted());
            array.and_then(|array| array_limit_text(array.max_parallel, array.tasks.unstarted()))
        }
        Some(Blocker::Lacking) => health_note(&explanation.workers),
        Some(Blocker::NoneSuits) => outdated_agent_note(&explanation.workers),
        Some(Blocker::TooSmall) => large_inputs_note(&explanation.workers, job.map_or(0, |job| state.input_bytes(job))),
        _ => explanation.protected.map(|other| {
            let id = other.to_string();
            let job = label(&names::job_name(state, &id), &id);
            format!("job {job} has a lower priority, but its better share protects it from preemption")
        }),
    };

    blocker_note.or_else(|| {
        let job = state.job(job?).filter(|job| !job.state.is_terminal())?.id;
        decline_note(state, job).or_else(|| gang_note(state, job))
    })
}

/// Rounds the longest timeout with which a job could be backfilled to whole minutes, or to seconds if it is below a
/// minute. Rounds down, so that the suggested timeout still fits.
fn round_timeout(ms: u64) -> u64 {
    let unit = if ms < 60_000 { 1_000 } else { 60_000 };
    ms - ms % unit
}

/// The workers to list in a response. If there are too many, keeps those that are closest to getting the job.
fn workers_to_list(workers: &[(WorkerId, WorkerVerdict)], chosen: Option<WorkerId>) -> Vec<&(WorkerId, WorkerVerdict)> {
    let mut listed: Vec<_> = workers.iter().collect();
    if listed.len() > MAX_WORKERS {
        listed.sort_by_key(|(worker, verdict)| match verdict {
            _ if chosen == Some(*worker) => 0,
            WorkerVerdict::Fits(_) | WorkerVerdict::Avoided(_) | WorkerVerdict::StaleHeartbeat { .. } => 1,
            WorkerVerdict::NoCapacity { .. } => 2,
            WorkerVerdict::Lacking { .. }
            | WorkerVerdict::Declines
            | WorkerVerdict::TasksFail
            | WorkerVerdict::SetAside(_)
            | WorkerVerdict::EndsSoon { .. }
            | WorkerVerdict::Unavailable(_) => 3,
            WorkerVerdict::TooSmall(_) | WorkerVerdict::Restricted(_) => 4,
            WorkerVerdict::Architecture { .. } | WorkerVerdict::Constraint { .. } => 5,
        });
        listed.truncate(MAX_WORKERS);
    }
    listed
}

/// Why an agent declined the job's last attempt, such as a full disk. The note stays until a later attempt starts.
fn decline_note(state: &State, job: JobId) -> Option<String> {
    let last = state.attempts(job).rev().find(|attempt| !attempt.is_live() || attempt.started_at.is_some())?;
    match &last.end.as_ref()?.reason {
        Reason::CouldNotStart { message, .. } | Reason::WorkerLost { message } if last.was_unfit() => {
            Some(format!("attempt {} was declined: {message}", last.id.attempt))
        }
        Reason::WorkerLost { message } if last.was_declined() => {
            Some(format!("attempt {} was {message}", last.id.attempt))
        }
        Reason::SecretUnavailable { message } => {
            Some(format!("attempt {} could not start: {message}", last.id.attempt))
        }
        _ => None,
    }
}

/// A note on a gang's latest attempt (round): which members are still stopping, or why a worker declined a member.
fn gang_note(state: &State, gang: JobId) -> Option<String> {
    let ranks = || state.round(gang).enumerate();
    let stopping = ranks().filter(|(_, attempt)| attempt.is_live() && attempt.eviction.is_some());
    let stopping: Vec<_> = stopping.map(|(rank, _)| format!("rank {rank}")).collect();
    if !stopping.is_empty() {
        return Some(format!("the round has ended; still stopping: {}", stopping.join(", ")));
    }

    ranks().find_map(|(rank, attempt)| Some(format!("rank {rank}: {}", decline_note(state, attempt.id.job)?)))
}

/// The message of a health check that keeps a suitable worker from taking jobs.
fn health_note(workers: &[(WorkerId, WorkerVerdict)]) -> Option<String> {
    let message = workers.iter().find_map(|(_, verdict)| match verdict {
        WorkerVerdict::Lacking { shortage } => shortage.strip_prefix(hodei_state::LACKS_HEALTH),
        _ => None,
    })?;
    Some(format!("a suitable worker has not passed its health check: {message}"))
}

/// A hint to upgrade, if a worker was rejected because its agent is too old to transfer the job's files. The agent's
/// version is checked last, so such a worker meets all other constraints.
fn outdated_agent_note(workers: &[(WorkerId, WorkerVerdict)]) -> Option<String> {
    let is_old = |(_, verdict): &(WorkerId, WorkerVerdict)| match verdict {
        WorkerVerdict::Constraint { constraint, .. } => agent::required_by(constraint) == Some(agent::FILES),
        _ => false,
    };
    let note = "the job has files, and the workers that could run it have an agent too old to transfer them; upgrade hodei-agent";
    workers.iter().any(is_old).then(|| note.to_owned())
}

/// A note if the inputs alone exceed the disk space of every worker that meets the job's constraints.
fn large_inputs_note(workers: &[(WorkerId, WorkerVerdict)], bytes: u64) -> Option<String> {
    let needed = bytes >> 20;
    let mut largest = None;
    for (_, verdict) in workers {
        if let WorkerVerdict::TooSmall(lacks) = verdict {
            largest = largest.max(Some(lacks.iter().find(|lack| lack.resource == "storage_mb")?.available));
        }
    }

    let largest = largest.filter(|largest| *largest < needed)?;
    Some(format!(
        "its input files take {needed} MiB, and no worker that could run it offers more than {largest} MiB of disk space"
    ))
}

/// Converts a start estimate to the API name of its kind, and its time if it has one.
pub fn start(start: StartEstimate) -> (&'static str, Option<Millis>) {
    match start {
        StartEstimate::Now => ("now", None),
        StartEstimate::AfterBackoff(at) => ("after_backoff", Some(at)),
        StartEstimate::ByTimeouts(at) => ("by_timeouts", Some(at)),
        StartEstimate::Expected(at) => ("expected", Some(at)),
        StartEstimate::Unknown => ("unknown", None),
    }
}

fn standing(standing: &JobStanding) -> &'static str {
    match standing {
        JobStanding::NotSubmitted => "not_submitted",
        JobStanding::Pending => "pending",
        JobStanding::Placed { running: false, .. } => "scheduled",
        JobStanding::Placed { running: true, .. } => "running",
        JobStanding::Ended { .. } => "ended",
    }
}

/// The name of a blocker in the API.
pub fn blocker(blocker: Blocker) -> &'static str {
    match blocker {
        Blocker::Backoff { .. } => "backoff",
        Blocker::NoWorker => "no_worker",
        Blocker::NoneSuits => "none_suits",
        Blocker::TooSmall => "too_small",
        Blocker::Draining => "draining",
        Blocker::NoneTakesJobs => "none_takes_jobs",
        Blocker::NoCapacity => "no_room",
        Blocker::SetAside { .. } => "set_aside",
        Blocker::Preempting => "preempting",
        Blocker::Heartbeat => "heartbeat",
        Blocker::AwaitsBetter => "awaits_better",
        Blocker::Avoids => "avoids",
        Blocker::FailedQuickly => "failed_quickly",
        Blocker::Behind => "behind",
        Blocker::Lacking => "lacking",
        Blocker::Provisioning => "making",
        Blocker::CannotProvision => "not_made",
        Blocker::Recovery { .. } => "recovery",
        Blocker::Held => "held",
        Blocker::Dependencies { .. } => "needs",
        Blocker::MaxParallel => "tasks_run",
        Blocker::Entries { .. } => "entries",
        Blocker::Limit => "limit",
        Blocker::Share => "share",
        Blocker::SecretSource => "secret_source",
        Blocker::Space => "space",
        Blocker::ClusterFull => "cluster_full",
        Blocker::EndsSoon => "ends_soon",
        Blocker::StartAt { .. } => "start_at",
        Blocker::Restricted => "barred",
        Blocker::Checking => "checking",
        Blocker::Declined => "declined",
        Blocker::TooFewWorkers => "too_few_workers",
    }
}

/// Converts the scheduler's verdict on whether one worker can run the job.
fn verdict(state: &State, worker: WorkerId, verdict: &WorkerVerdict) -> v1::WorkerVerdict {
    let hostname = state.worker(worker).map_or_default(|worker| worker.hostname.clone());
    let with_verdict = |verdict: &str| v1::WorkerVerdict {
        worker_id: worker.to_string(),
        hostname: hostname.clone(),
        verdict: verdict.to_owned(),
        ..v1::WorkerVerdict::default()
    };

    match verdict {
        WorkerVerdict::Fits(score) => v1::WorkerVerdict { score: Some(self::score(score)), ..with_verdict("fits") },
        WorkerVerdict::Avoided(score) => {
            v1::WorkerVerdict { score: Some(self::score(score)), ..with_verdict("avoided") }
        }
        WorkerVerdict::StaleHeartbeat { age, score, awaited } => v1::WorkerVerdict {
            heard_ms_ago: *age,
            score: Some(self::score(score)),
            awaited: *awaited,
            ..with_verdict("unheard")
        },
        WorkerVerdict::NoCapacity { lacks, held_by, is_reserved, free_by } => v1::WorkerVerdict {
            lacks: lacks.iter().map(lack).collect(),
            held_by: held_by.iter().map(ToString::to_string).collect(),
            held_by_names: held_by.iter().map(|job| names::job_name(state, &job.to_string())).collect(),
            reserved: *is_reserved,
            free_by_ms: to_proto::optional_ms(*free_by),
            ..with_verdict("no_room")
        },
        WorkerVerdict::Unavailable(state) => {
            v1::WorkerVerdict { state: to_proto::worker_state(*state).to_owned(), ..with_verdict("takes_none") }
        }
        WorkerVerdict::SetAside(aside) => {
            v1::WorkerVerdict { set_aside: Some(to_proto::set_aside(aside)), ..with_verdict("set_aside") }
        }
        WorkerVerdict::EndsSoon { at } => {
            v1::WorkerVerdict { ends_at_ms: to_proto::ms(*at), ..with_verdict("ends_soon") }
        }
        WorkerVerdict::Lacking { shortage } => {
            v1::WorkerVerdict { lacking: shortage.clone(), ..with_verdict("lacking") }
        }
        WorkerVerdict::Restricted(Restriction::OtherTeam) => with_verdict("other_team"),
        WorkerVerdict::Restricted(Restriction::NotIsolating) => with_verdict("not_isolating"),
        WorkerVerdict::Restricted(Restriction::OtherOwner) => with_verdict("other_owner"),
        WorkerVerdict::Restricted(Restriction::OnRequest) => with_verdict("on_request"),
        WorkerVerdict::Restricted(Restriction::OverLimit) => with_verdict("over_limit"),
        WorkerVerdict::TasksFail => with_verdict("tasks_fail"),
        WorkerVerdict::Declines => with_verdict("declines"),
        WorkerVerdict::TooSmall(lacks) => {
            v1::WorkerVerdict { lacks: lacks.iter().map(lack).collect(), ..with_verdict("too_small") }
        }
        WorkerVerdict::Architecture { wanted, actual } => v1::WorkerVerdict {
            constraint: Some(v1::Constraint {
                attribute: "architecture".to_owned(),
                operator: "=".to_owned(),
                value: wanted.clone(),
            }),
            actual: Some(actual.clone()),
            ..with_verdict("architecture")
        },
        WorkerVerdict::Constraint { constraint, actual } => v1::WorkerVerdict {
            constraint: Some(to_proto::constraint(constraint)),
            actual: actual.clone(),
            ..with_verdict("constraint")
        },
    }
}

/// Converts the scheduler's verdict on whether the pool `name` can provision a worker for the job. `chosen` is the pool
/// that the scheduler would use.
fn pool(name: &str, standing: &PoolVerdict, chosen: Option<&str>) -> v1::PoolVerdict {
    use PoolVerdict as S;
    let with_verdict =
        |verdict: &str| v1::PoolVerdict { pool: name.to_owned(), verdict: verdict.to_owned(), ..Default::default() };
    let unsuitable = |message: &str| v1::PoolVerdict { message: message.to_owned(), ..with_verdict("unsuitable") };

    match standing {
        S::Serves { provider, .. } => {
            let better = chosen.filter(|chosen| *chosen != name);
            let message = better.map_or_default(|better| format!("pool {better} comes first"));
            v1::PoolVerdict { provider: provider.clone(), message, ..with_verdict("serves") }
        }
        S::Missing => with_verdict("missing"),
        S::OtherImages => with_verdict("other_images"),
        S::NoServices => unsuitable("services need Kubernetes, or Docker without host networking"),
        S::ServiceForbidden { image } => unsuitable(&format!("its --allow-image excludes {image}, a service's image")),
        S::Unsuitable => with_verdict("unsuitable"),
        S::Restricted(Restriction::OtherTeam) => unsuitable("its workers run only the jobs of their team"),
        S::Restricted(Restriction::OnRequest) => {
            unsuitable(&format!("it serves only jobs that name it: --pool {name}"))
        }
        S::Restricted(Restriction::OverLimit) => {
            unsuitable("the job is exclusive, and its limits allow no worker of this size")
        }
        S::Restricted(_) => unsuitable(
            "its workers cannot isolate jobs, so they run only those of administrators, or those submitted with its --team",
        ),
        S::OverQuota => unsuitable("the job would borrow beyond a quota, and pools do not grow for that"),
        S::Declines => unsuitable("its machines lack the job's working directory, account or program"),
        S::TooSmall(lacks) => {
            let lacks: Vec<_> =
                lacks.iter().map(|lack| format!("{} of {} {}", lack.available, lack.needed, lack.resource)).collect();
            unsuitable(&format!("its machines are too small: {}", lacks.join(", ")))
        }
        S::EndsTooSoon { max_timeout_ms } => unsuitable(&format!(
            "its workers end too soon: the longest timeout that fits is {}s",
            max_timeout_ms / 1_000
        )),
        S::NoProvider => with_verdict("no_provider"),
        S::Full { max } => v1::PoolVerdict { message: max.to_string(), ..with_verdict("full") },
        S::ProviderFails { provider, error } => v1::PoolVerdict {
            provider: provider.clone(),
            failure: error.failure.name().to_owned(),
            message: error.message.clone(),
            next_try_at_ms: to_proto::ms(error.next_try),
            ..with_verdict("trouble")
        },
        S::ImageFails { failure, message, next_try, .. } => v1::PoolVerdict {
            failure: failure.name().to_owned(),
            message: message.clone(),
            next_try_at_ms: to_proto::optional_ms(*next_try),
            ..with_verdict("image_fails")
        },
    }
}

fn lack(lack: &Shortage) -> v1::Lack {
    v1::Lack { what: lack.resource.to_owned(), needed: lack.needed, there: lack.available }
}

/// Why a worker was chosen for an attempt.
pub fn choice(choice: &Choice) -> v1::Choice {
    v1::Choice { candidates: choice.candidates, score: Some(score(&choice.score)) }
}

fn score(score: &Score) -> v1::Score {
    let Score { bin_packing, spread, load, affinity, reliability } = *score;
    v1::Score { total: score.total(), bin_packing, spread, load, affinity, reliability }
}

#[cfg(test)]
mod tests {
    use hodei_scheduler::explain::{Subject, explain};
    use hodei_state::{
        ids::{Mono, Now},
        spec::{Constraint, JobSpec},
    };

    use super::*;

    #[test]
    fn a_large_fleet_is_listed_from_the_workers_that_matter() {
        let verdict = |id: u128| match id {
            4_000 | 4_500 => WorkerVerdict::Fits(Score::default()),
            3_000 => WorkerVerdict::Lacking { shortage: String::new() },
            _ => WorkerVerdict::TooSmall(Vec::new()),
        };
        let workers: Vec<_> = (0..5_000).map(|id| (WorkerId(id), verdict(id))).collect();
        let ids = |workers| Vec::from_iter(workers_to_list(workers, Some(WorkerId(4_500))).iter().map(|(id, _)| id.0));
        assert_eq!(ids(&workers[..]), Vec::from_iter([4_500, 4_000, 3_000].into_iter().chain(0..997)));
        assert_eq!(ids(&workers[4_000..]), Vec::from_iter(4_000..5_000));
    }

    #[test]
    fn the_expected_start_and_a_rounded_backfill_timeout_reach_the_json() {
        let state = State::new();
        let spec = JobSpec::default();
        let subject = Subject::Spec {
            services: &[],
            spec: &spec,
            owner: None,
            team: None,
            charged_team: None,
            machines: 1,
            is_exclusive: false,
        };
        let mut explanation = explain(&state, None, Now { mono: Mono(0), stamp: Millis(0) }, subject).unwrap();
        explanation.start = Some(StartEstimate::Expected(Millis(1_700_000_000_000)));
        let mut json = |backfill_timeout_ms| {
            explanation.backfill_timeout_ms = backfill_timeout_ms;
            crate::json::Explanation::from(&response(&state, v1::Position::default(), None, &explanation))
        };
        let start = json(None).start.unwrap();
        assert_eq!(start.kind, "expected");
        assert_eq!(start.at.as_deref(), Some("2023-11-14T22:13:20Z"));
        assert_eq!(json(None).backfill_timeout, None);
        assert_eq!(json(Some(999)).backfill_timeout, None);
        assert_eq!(json(Some(59_999)).backfill_timeout.as_deref(), Some("59s"));
        assert_eq!(json(Some(5_459_999)).backfill_timeout.as_deref(), Some("1h30m"));
    }

    #[test]
    fn files_are_blamed_only_if_they_are_the_cause() {
        let fails = |constraint| (WorkerId(1), WorkerVerdict::Constraint { constraint, actual: None });
        let elsewhere = || fails(Constraint { attribute: "label.zone".into(), ..agent::at_least(agent::FILES) });
        assert!(
            outdated_agent_note(&[elsewhere(), fails(agent::at_least(agent::FILES))])
                .unwrap()
                .ends_with("upgrade hodei-agent")
        );
        assert_eq!(outdated_agent_note(&[elsewhere()]), None);

        let lacks = |resource, available| {
            (WorkerId(1), WorkerVerdict::TooSmall(vec![Shortage { resource, needed: 900, available }]))
        };
        let small = [elsewhere(), lacks("storage_mb", 100), lacks("storage_mb", 500)];
        let note = large_inputs_note(&small, 900 << 20).unwrap();
        assert!(note.contains("take 900 MiB") && note.contains("more than 500 MiB"), "{note}");
        assert_eq!(large_inputs_note(&small, 500 << 20), None, "the job has asked for the rest");
        assert_eq!(large_inputs_note(&[lacks("storage_mb", 100), lacks("memory_mb", 1)], 900 << 20), None);
    }
}

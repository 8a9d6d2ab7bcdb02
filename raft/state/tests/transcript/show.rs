//! Shows outcomes and states, with names in place of ids.

use std::{error::Error, fmt::Write as _};

use hodei_scheduler::{
    Grants, Plan,
    backlog::{Backlog, ClassStatus},
    explain::{Explanation, JobStanding, StartEstimate},
    upgrade::{self, MemberUpgrade, ReachableMembers, UnfinalizedUpgrade, UpgradeStep},
    verdict::{Blocker, PoolVerdict, Shortage, WorkerVerdict},
};
use hodei_state::{
    Changes, LogLocation, SelectError, State,
    command::Command,
    events::{EventPosition, EventRecord},
    flapping::Loss,
    ids::{AttemptRef, Millis},
    job::{Attempt, Job, Reason, RetriesUsed, RetryDecision},
    outcome::Outcome,
    registry::Worker,
    score::Choice,
    spec::{Constraint, Resources},
};

use super::{names, parse::Arguments};

pub(super) fn outcome(outcome: &Outcome) -> String {
    names::shorten(&match outcome {
        Outcome::Refused(refusal) => format!("refused: {refusal}"),
        Outcome::Assigned { attempt } => format!("assigned {}", reference(attempt)),
        Outcome::SessionOpened { owned } => format!("session opened, owns {}", references(owned)),
        Outcome::Submitted { job, existing } => format!("submitted {job}{}", if *existing { ", existing" } else { "" }),
        other => format!("{other:?}"),
    })
}

pub(super) fn command(command: &Command) -> String {
    names::shorten(&match command {
        Command::AssignAhead { job, attempt, on, heartbeat, .. } => {
            format!("assign {job}/{attempt} ahead to {}/{} on heartbeat {heartbeat}", on.worker, on.session)
        }
        Command::Assign { job, attempt, on, heartbeat, .. } => {
            format!("assign {job}/{attempt} to {}/{} on heartbeat {heartbeat}", on.worker, on.session)
        }
        Command::StartTask { array, on, heartbeat, ahead, .. } => {
            let ahead = if *ahead { " ahead" } else { "" };
            format!("start a task of {array}{ahead} on {}/{} on heartbeat {heartbeat}", on.worker, on.session)
        }
        Command::StartRound { gang, round, members, .. } => {
            let workers: Vec<_> = members.iter().map(|member| member.session.worker.to_string()).collect();
            format!("start round {round} of {gang} on {}", workers.join(" "))
        }
        Command::SettleDependencies { extensions } if extensions.has(Command::ADMIT) => {
            let admitted = extensions.get(Command::ADMIT).unwrap().unwrap_or_default();
            format!("admit {}", admitted.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "))
        }
        Command::CancelTasks { array, .. } => format!("cancel tasks of {array}"),
        Command::JobDeclined { attempt, reason, .. } => format!("decline {}: {reason}", reference(attempt)),
        Command::AttemptLost { attempt } => format!("lost {}", reference(attempt)),
        Command::AttemptOverdue { attempt } => format!("overdue {}", reference(attempt)),
        Command::DrainOverdue { worker, nonce } => format!("drain {nonce} of {worker} is overdue"),
        Command::SetAsideOver { worker } => format!("{worker} is set aside no more"),
        Command::Preempt { attempt, for_job } => format!("preempt {} for {for_job}", reference(attempt)),
        Command::RemoveJobs { jobs } => format!("remove {jobs:?}"),
        Command::RemovePipelines { pipelines, .. } => format!("remove {pipelines:?}"),
        Command::RemoveFiles { .. } => "remove files".to_string(),
        Command::WorkerExited { worker, message, .. } => format!("{worker} has exited: {message}"),
        Command::WorkerGone { worker, .. } => format!("{worker} is gone"),
        Command::ReleaseWorker { worker, extensions } if extensions.has(Command::DRAIN) => {
            format!("drain or release {worker}")
        }
        Command::ReleaseWorker { worker, .. } => format!("release {worker}"),
        Command::FailJobs { jobs, extensions, .. } if extensions.has(Command::TOO_LATE) => {
            format!("too late for {jobs:?}")
        }
        Command::FailJobs { jobs, message, .. } => format!("fail {jobs:?}: {message}"),
        Command::WorkerProgress { worker, phase, .. } => format!("{worker}: {phase:?}"),
        other => format!("{other:?}"),
    })
}

pub(super) fn commands(commands: &[Command]) -> String {
    commands.iter().map(|one| command(one) + "\n").collect()
}

pub(super) fn plan_rest(plan: &Plan, now: u64) -> String {
    let mut shown = String::new();
    for worker in &plan.ask_heartbeat {
        writeln!(shown, "ask {} for a heartbeat", names::shorten(&worker.to_string())).unwrap();
    }
    for job in &plan.awaiting_better {
        writeln!(shown, "hold {}", names::shorten(&job.to_string())).unwrap();
    }
    if let Some(at) = plan.wake_at {
        writeln!(shown, "plan again in {} ms", at.0 - now).unwrap();
    }
    shown
}

pub(super) fn grants(grants: &Grants) -> String {
    let Grants { sequence, extended, refused } = grants;
    names::shorten(&format!("heartbeat {sequence}: extended {}, refused {}", references(extended), references(refused)))
}

pub(super) fn changes(changes: &Changes, state: &State) -> String {
    let keys = changes.keys.iter();
    keys.map(|key| {
        let row = state.row(*key);
        let key = names::shorten(&format!("{key:?}"));
        if row.is_some() { format!("{key}\n") } else { format!("{key} removed\n") }
    })
    .collect()
}

/// Shows a part of the state.
pub(super) fn query(state: &State, arguments: &Arguments<'_>) -> Result<String, Box<dyn Error>> {
    let shown = match arguments.line.name.as_str() {
        "job" => state.job(names::job(arguments.word(0)?)?).map_or("no such job".to_string(), |one| job(state, one)),
        "worker" => {
            let found = state.worker(names::worker(arguments.word(0)?)?);
            found.map_or("no such worker".to_string(), |one| worker(state, one))
        }
        "workers" => {
            let removed = state.workers().filter(|worker| worker.removed_at.is_some()).count();
            format!("{} workers, {removed} of them removed", state.workers().count())
        }
        "counts" => format!("{:?}", state.counts()),
        "pending" => state.pending().map(|job| format!("{}\n", job.id)).collect(),
        "list" => state.jobs_newest_first(None).map(|job| format!("{} {:?}\n", job.id, job.state)).collect(),
        "find-worker" => match state.find_worker(arguments.word(0)?) {
            Ok(worker) => worker.to_string(),
            Err(error) => error.to_string(),
        },
        "find" => {
            let caller = names::caller(arguments.text("by").unwrap_or("u1"))?;
            match state.find_job(arguments.word(0)?, caller) {
                Ok(job) => job.to_string(),
                Err(error @ SelectError::Ambiguous(_)) => format!("{error}: {error:?}"),
                Err(error) => error.to_string(),
            }
        }
        "token" | "tokens" => state
            .tokens()
            .map(|token| {
                let revoked = if token.revoked_at.is_some() { " revoked" } else { "" };
                format!("{} {} {}/{} used{revoked}\n", token.id, token.role, token.used, token.uses)
            })
            .collect(),
        "people" => state
            .user_identities()
            .map(|person| {
                let revoked = person.revoked_at.map_or(String::new(), |at| format!(" revoked at {}", at.0));
                format!("{}{revoked}\n", person.caller)
            })
            .collect(),
        "weights" => format!("{:?}", state.weights()),
        "scheduler-settings" => format!("backfill={} half_life={}", state.backfill().as_str(), state.half_life_ms()),
        "set-aside" => format!("{:?}", state.set_aside_policy()),
        "why" => {
            let id = arguments.attempt(arguments.word(0)?)?;
            state.attempt(id.job, id.attempt).map_or("no such attempt".to_string(), |attempt| {
                let Choice { candidates, score } = attempt.choice;
                format!("{} of {candidates}: {score:?}", attempt.worker)
            })
        }
        "secrets" => secrets(state),
        "members" => members(state),
        "upgrade" => upgrade(state, arguments)?,
        "events" => events(state, arguments)?,
        "log" => {
            let AttemptRef { job, attempt, .. } = arguments.attempt(arguments.word(0)?)?;
            let parts = state.log_parts(job, attempt);
            let parts =
                parts.map(|part| format!("part {} from {} on {:?}\n", part.number, part.first_sequence, part.holders));
            let LogLocation { holders, last, gateway } = state.log_location(job, attempt);
            let name = |node: Option<u64>| node.map_or("none".to_owned(), |node| node.to_string());
            format!("{}ask {holders:?}, last {}, gateway {}", parts.collect::<String>(), name(last), name(gateway))
        }
        "only-holder" => {
            let node = names::node(arguments.word(0)?)?;
            let (count, some) = state.logs_held_only_by(node, 2);
            let some: Vec<_> = some.iter().map(|(job, attempt)| format!("{job}/{attempt}")).collect();
            format!("{count} attempts, the newest {}", some.join(" "))
        }
        "revoked" => {
            let revoked = |name: &&str| -> Result<String, Box<dyn Error>> {
                Ok(format!("{name} {}\n", state.is_revoked(names::caller(name)?)))
            };
            arguments.words().iter().map(revoked).collect::<Result<String, _>>()?
        }
        name => return Err(format!("unknown command {name}").into()),
    };
    Ok(names::shorten(&shown))
}

pub(super) fn explanation(explanation: &Explanation, now: u64) -> String {
    let Explanation {
        standing,
        ahead,
        blocker,
        is_overdue,
        chosen,
        start,
        backfill_timeout_ms,
        workers,
        has_heartbeats: heard,
        pools,
        chosen_pool,
        starting_worker: making,
        price,
        progress,
        limit,
        protected,
        outage,
    } = explanation;
    let span = |at: &Millis| format!("in {} ms", at.0.saturating_sub(now));
    let mut shown = match standing {
        JobStanding::Placed { attempt, worker, running, choice, .. } => {
            let (is, score) = (if *running { "running" } else { "scheduled" }, choice.score.total());
            format!("{is} as {} on {worker}, which scored {score} among {}", reference(attempt), choice.candidates)
        }
        JobStanding::Ended { state, reason, .. } => format!("{state:?}: {}", self::reason(reason)),
        other => format!("{other:?}"),
    };
    match blocker {
        Some(Blocker::Backoff { until }) => write!(shown, ", backoff ends {}", span(until)).unwrap(),
        Some(Blocker::Recovery { until }) => write!(shown, ", recovery ends {}", span(until)).unwrap(),
        Some(Blocker::StartAt { at }) => write!(shown, ", not before {}", span(&Millis(at.0))).unwrap(),
        Some(Blocker::SetAside { until }) => write!(shown, ", set aside, the first until {}", span(until)).unwrap(),
        Some(blocker) => write!(shown, ", {blocker:?}").unwrap(),
        None => {}
    }
    if let Some(price) = price {
        write!(shown, ", pays {}", price.0).unwrap();
    }
    if *is_overdue {
        shown.push_str(", overdue");
    }
    progress.iter().for_each(|said| write!(shown, ", {said}").unwrap());
    limit.iter().for_each(|full| match full.measure {
        hodei_state::limit::Measure::Jobs => {
            write!(shown, " {}: {} of {} run", full.name, full.used, full.max).unwrap();
        }
        _ => write!(shown, " {}: {full}", full.name).unwrap(),
    });
    outage.iter().for_each(|down| write!(shown, " {} of {}: {}", down.source, down.secret, down.error).unwrap());
    if let Some(job) = protected {
        write!(shown, ", a better share protects {job}").unwrap();
    }
    making.iter().for_each(|worker| write!(shown, " of {worker}").unwrap());
    ahead.iter().for_each(|ahead| write!(shown, ", {ahead} ahead").unwrap());
    match start {
        Some(StartEstimate::AfterBackoff(at)) => write!(shown, ", starts after its backoff {}", span(at)).unwrap(),
        Some(StartEstimate::ByTimeouts(at)) => write!(shown, ", starts by time-outs {}", span(at)).unwrap(),
        Some(StartEstimate::Expected(at)) => write!(shown, ", expected to start {}", span(at)).unwrap(),
        Some(start) => write!(shown, ", starts {start:?}").unwrap(),
        None => {}
    }
    backfill_timeout_ms.iter().for_each(|ms| write!(shown, ", or now with a timeout of {ms} ms").unwrap());
    chosen.iter().for_each(|worker| write!(shown, " on {worker}").unwrap());
    shown.push_str(if *heard { "\n" } else { ", heartbeats unknown\n" });
    for (worker, verdict) in workers {
        let verdict = match verdict {
            WorkerVerdict::Fits(score) => format!("fits, score {}", score.total()),
            WorkerVerdict::Avoided(score) => format!("has just failed it, score {}", score.total()),
            WorkerVerdict::StaleHeartbeat { age, score, awaited } => {
                let awaited = if *awaited { ", awaited" } else { "" };
                format!("fits, score {}, newest heartbeat {age:?}{awaited}", score.total())
            }
            WorkerVerdict::NoCapacity { lacks, held_by, is_reserved, free_by } => {
                let held = if *is_reserved { "reserved for" } else { "held by" };
                format!("{}, {held} {held_by:?}, free {:?}", self::lacks(lacks), free_by.as_ref().map(span))
            }
            WorkerVerdict::TooSmall(lacks) => format!("too small: {}", self::lacks(lacks)),
            WorkerVerdict::Constraint { constraint: Constraint { attribute, operator, value }, actual } => {
                format!("{attribute} {operator} {value} does not hold of {actual:?}")
            }
            WorkerVerdict::SetAside(aside) => {
                let (sessions, attempts) = (aside.sessions, aside.attempts);
                format!("set aside, ends {}, for {sessions} sessions {attempts} attempts", span(&aside.until))
            }
            other => format!("{other:?}"),
        };
        writeln!(shown, "  {worker} {verdict}").unwrap();
    }
    for (name, standing) in pools {
        let better =
            chosen_pool.as_ref().filter(|chosen| *chosen != name && matches!(standing, PoolVerdict::Serves { .. }));
        let after = better.map_or_default(|better| format!(", after {better}"));
        writeln!(shown, "  pool {name} {}{after}", pool(standing, now)).unwrap();
    }
    names::shorten(&shown)
}

/// What a pool could do for a job.
fn pool(verdict: &PoolVerdict, now: u64) -> String {
    let span = |at: &Millis| format!("in {} ms", at.0.saturating_sub(now));
    match verdict {
        PoolVerdict::Serves { provider, .. } => format!("can make a worker by {provider}"),
        PoolVerdict::ProviderFails { provider, error: trouble } => {
            let next = span(&trouble.next_try);
            format!(
                "waits for {provider}, which is tried again {next}: {}: {}",
                trouble.failure.name(),
                trouble.message
            )
        }
        PoolVerdict::ImageFails { failure, message, next_try, .. } => {
            let next = next_try.as_ref().map_or_else(|| "not again".to_owned(), span);
            format!("cannot use the image, tried again {next}: {}: {message}", failure.name())
        }
        other => format!("{other:?}"),
    }
}

pub(super) fn backlog(backlog: &Backlog, now: u64) -> String {
    let Backlog {
        counts,
        priorities,
        oldest,
        blocked,
        classes,
        omitted: left_off,
        capacity,
        used,
        workers,
        has_heartbeats: heard,
    } = backlog;
    let age = |at: &Millis| format!("{} ms ago", now.saturating_sub(at.0));
    let mut shown = format!("{} pending, {} scheduled, {} running", counts.pending, counts.scheduled, counts.running);
    oldest.iter().for_each(|at| write!(shown, ", oldest {}", age(at)).unwrap());
    write!(shown, ", by priority {priorities:?}").unwrap();
    shown.push_str(if *heard { "\n" } else { ", heartbeats unknown\n" });
    for (blocker, jobs) in blocked {
        writeln!(shown, "  {jobs} {blocker:?}").unwrap();
    }
    for class in classes {
        let ClassStatus { jobs, resources, constraints, priorities, first, blocker, others, behind, start, .. } = class;
        let Resources { cpu_millis, memory_mb, gpu, .. } = resources;
        let (asks, constraints) = (format!("cpu {cpu_millis} memory {memory_mb} gpu {gpu}"), constraints.len());
        write!(
            shown,
            "  class of {jobs}, {asks}, {constraints} constraints, priorities {priorities:?}, first {first} "
        )
        .unwrap();
        writeln!(shown, "{blocker:?} starts {start:?}, others {others:?}, {behind} behind").unwrap();
    }
    let (taken, all) = (used.slots, capacity.slots);
    writeln!(shown, "  {taken} of {all} slots, {} of {} cpu, {workers:?}", used.cpu_millis, capacity.cpu_millis)
        .unwrap();
    if *left_off != (0, 0) {
        writeln!(shown, "  left off: {left_off:?}").unwrap();
    }
    names::shorten(&shown)
}

fn lacks(lacks: &[Shortage]) -> String {
    let lacks: Vec<_> = lacks
        .iter()
        .map(|Shortage { resource: what, needed, available: there }| format!("{there} of {needed} {what}"))
        .collect();
    lacks.join(", ")
}

/// events [since=INDEX.OFFSET]
fn events(state: &State, arguments: &Arguments<'_>) -> Result<String, Box<dyn Error>> {
    let (index, offset) = arguments.text("since").and_then(|since| since.split_once('.')).unwrap_or(("0", "0"));
    let since = EventPosition { index: index.parse()?, offset: offset.parse()? };
    match state.events_after(since) {
        Ok(events) => Ok(events
            .map(|EventRecord { position, at, event }| {
                format!("{}.{} at {}: {event:?}\n", position.index, position.offset, at.0)
            })
            .collect()),
        Err(compacted) => Ok(compacted.to_string()),
    }
}

fn members(state: &State) -> String {
    let cluster = state.cluster().map_or("no cluster\n".to_string(), |cluster| {
        format!("cluster of level {}, next node n{}\n", cluster.feature_level, cluster.next_node_id)
    });
    let members = state.members().map(|member| {
        let removed = match (member.removed_at, member.replaced_by) {
            (_, Some(by)) => format!(" replaced by n{by}"),
            (Some(_), None) => " removed".to_owned(),
            (None, None) => String::new(),
        };
        let (id, address, counter) = (member.id, &member.address, member.start_counter);
        format!("n{id} {address} start {counter} level {}{removed}\n", member.feature_level)
    });
    cluster + &members.collect::<String>()
}

/// upgrade NODE [says=LEVEL] [asked=true] [NODE=LEVEL[@MS|@never]]…: what the first node does next. The others are the
/// nodes that it hears, itself included, with the level that they can read and when they agree to finalization.
fn upgrade(state: &State, arguments: &Arguments<'_>) -> Result<String, Box<dyn Error>> {
    let me = names::node(arguments.word(0)?)?;
    let mut heard = ReachableMembers::new();
    for (key, value) in arguments.pairs() {
        let Ok(node) = names::node(key) else { continue };
        let (speaks, agrees) = value.split_once('@').unwrap_or((value, "0"));
        let agrees_in_ms = (agrees != "never").then(|| agrees.parse()).transpose()?;
        heard.insert(node, MemberUpgrade { supported_level: speaks.parse()?, agrees_in_ms });
    }
    let says = state.member(me).map_or(0, |member| member.feature_level);
    let step = upgrade::next(state, me, arguments.number("says", says)?, &heard, arguments.number("asked", false)?);
    let UpgradeStep::Wait(UnfinalizedUpgrade {
        level,
        begun,
        unreachable: off,
        outdated: old,
        manual_only: never,
        losses: _,
        due_in_ms,
    }) = step
    else {
        return Ok(format!("{step:?}"));
    };
    let mut shown = format!("Wait for level {level}{}", if begun { ", begun" } else { "" });
    for (what, nodes) in [("off", off), ("old", old), ("never", never)] {
        nodes.iter().for_each(|node| write!(shown, ", n{node} {what}").unwrap());
    }
    due_in_ms.iter().for_each(|ms| write!(shown, ", due in {ms} ms").unwrap());
    Ok(shown)
}

fn job(state: &State, job: &Job) -> String {
    let mut shown = format!("{} {:?}", job.id, job.state);
    if let Some(reason) = &job.reason {
        write!(shown, ": {}", self::reason(reason)).unwrap();
    }
    if let Some(cancel) = &job.cancel {
        write!(shown, ", cancel requested by {}", cancel.by).unwrap();
    }
    if let Some(until) = job.not_before {
        write!(shown, ", not before {}", until.0).unwrap();
    }
    if let Some(worker) = job.avoid_worker {
        write!(shown, ", avoids {worker}").unwrap();
    }
    let used = job.retries;
    if used != RetriesUsed::default() {
        let RetriesUsed { infrastructure, failure, timeout, preemption } = used;
        write!(shown, ", retries {infrastructure} infrastructure {failure} failure {timeout} timeout").unwrap();
        if preemption > 0 {
            write!(shown, " {preemption} preemption").unwrap();
        }
    }
    if let Some(of) = &job.retry_of {
        write!(shown, ", retry of {of}").unwrap();
    }
    shown.push('\n');
    for attempt in state.attempts(job.id) {
        writeln!(shown, "  {}", self::attempt(attempt)).unwrap();
    }
    shown
}

fn attempt(attempt: &Attempt) -> String {
    let Attempt { id, worker, session, heartbeat, .. } = attempt;
    let mut shown = format!("{} on {worker}/{session} heartbeat {heartbeat}", reference(id));
    if attempt.started_at.is_some() {
        shown.push_str(", started");
    }
    if let Some(image) = attempt.image() {
        write!(shown, ", image {}, pull error {:?}", image.digest, image.pull_error).unwrap();
    }
    if attempt.overdue_at.is_some() {
        shown.push_str(", overdue");
    }
    if let Some(why) = attempt.eviction {
        write!(shown, ", taken back: {why:?}").unwrap();
    }
    match &attempt.end {
        Some(end) => {
            write!(shown, ", ended by {:?}: {}", end.by, reason(&end.reason)).unwrap();
            match end.next {
                RetryDecision::End => {}
                RetryDecision::Retry { budget, not_before: None } => write!(shown, "; retry from {budget:?}").unwrap(),
                RetryDecision::Retry { budget, not_before: Some(at) } => {
                    write!(shown, "; retry from {budget:?}, not before {}", at.0).unwrap();
                }
                RetryDecision::Requeue => shown.push_str("; put back"),
                RetryDecision::BudgetExhausted { budget } => write!(shown, "; {budget:?} is spent").unwrap(),
                RetryDecision::MaxAttempts => shown.push_str("; may not be tried again"),
            }
        }
        None => shown.push_str(", live"),
    }
    shown
}

fn reason(reason: &Reason) -> String {
    match reason {
        Reason::Cancelled { by, reason, exit_code, signal } => {
            format!("cancelled by {by} ({reason}), exit {exit_code:?}, signal {signal:?}")
        }
        other => format!("{other:?}"),
    }
}

fn worker(state: &State, worker: &Worker) -> String {
    let gateway = worker.gateway.map_or("no gateway".to_string(), |node| format!("gateway n{node}"));
    let live: Vec<_> = state.live_attempts(worker.id).map(|attempt| reference(&attempt.id)).collect();
    let recent = if worker.success_rate == Worker::MAX_SUCCESS_RATE {
        String::new()
    } else {
        format!(", recent {}", worker.success_rate)
    };
    let drain = worker.drain.map_or(String::new(), |drain| {
        let deadline = drain.deadline.map_or(String::new(), |due| format!(" until {}", due.0));
        format!(", drained by {}{deadline}{}", drain.by, if drain.requeue { ", requeued" } else { "" })
    });
    let plan = worker.planned_drain().map_or(String::new(), |plan| format!(", drains at {}", plan.at.0));
    let reason = worker.drain_reason().map_or(String::new(), |reason| format!(" ({reason})"));
    let repair = worker.repair().map(|repair| format!(", repair before ({})", repair.plan_reason.unwrap_or_default()));
    let reason = reason + &repair.unwrap_or_default();
    let removed = if worker.removed_at.is_some() { ", removed" } else { "" };
    let aside = set_aside(worker);
    format!(
        "{} {:?} session {} stream {} {gateway}, {} of {} slots, {} of {} cpu, live [{}]{recent}{drain}{plan}{reason}{aside}{removed}",
        worker.id,
        worker.state,
        worker.session,
        worker.stream,
        worker.used.slots,
        worker.capacity.slots,
        worker.used.cpu_millis,
        worker.capacity.cpu_millis,
        live.join(" ")
    )
}

fn set_aside(worker: &Worker) -> String {
    let flaps = &worker.flaps;
    let lost = |what: Loss| flaps.recent.iter().filter(|flap| flap.loss == what).count();
    let (sessions, attempts) = (lost(Loss::Session), lost(Loss::Attempt));
    let mut shown = match sessions + attempts {
        0 => String::new(),
        _ => format!(", lost {sessions} sessions {attempts} attempts"),
    };
    if let Some(aside) = worker.set_aside {
        let (sessions, attempts) = (aside.sessions, aside.attempts);
        write!(shown, ", set aside until {} for {sessions} sessions {attempts} attempts", aside.until.0).unwrap();
    }
    shown
}

fn reference(attempt: &AttemptRef) -> String {
    format!("{}/{}@{}", attempt.job, attempt.attempt, attempt.fence)
}

fn references(attempts: &[AttemptRef]) -> String {
    let attempts: Vec<_> = attempts.iter().map(reference).collect();
    format!("[{}]", attempts.join(" "))
}

fn secrets(state: &State) -> String {
    let mut shown = String::new();
    for secret in state.secrets() {
        let (sealed, past) = (state.sealed_value(secret.id).len(), secret.past.len());
        let (name, version, id) = (&secret.name, secret.version, secret.id);
        let value = state
            .secret_link(id)
            .map_or(format!("{sealed} bytes"), |link| format!("{} in {}", link.reference, link.source));
        writeln!(shown, "{name} version {version} is {id}, {value}, {past} before").unwrap();
    }
    for used in state.secret_uses() {
        let given: Vec<_> = used.secrets.iter().map(|(name, version)| format!("{name} {version}")).collect();
        writeln!(shown, "{} on {} of {}: {}", reference(&used.attempt), used.worker, used.owner, given.join(", "))
            .unwrap();
    }
    names::shorten(&shown)
}

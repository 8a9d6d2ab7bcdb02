//! Converts limits.

use std::collections::BTreeMap;

use hodei_proto::v1;
use hodei_state::{
    State,
    command::PutLimit,
    ids::Caller,
    limit::{FullLimit, Group, Limit, Measure, is_name},
    more::More,
    usage::USAGE_LEVEL,
};

/// The name under which the cluster knows a limit. One that is too long or has other characters, as the name of a branch may, gets
/// a part of its hash. A text that can name no limit stays as it is, to be refused.
#[must_use]
pub fn stored_name(name: &str) -> String {
    if is_name(name) || name.is_empty() || name.contains(|c: char| c.is_ascii_control() || " :".contains(c)) {
        return name.to_owned();
    }
    let plain = name.chars().take(50).map(|c| if is_name(c.encode_utf8(&mut [0; 4])) { c } else { '-' });
    format!("{}-{}", plain.collect::<String>(), &hodei_bundle::Digest::of(name.as_bytes()).to_string()[..12])
}

/// The command for the limit with this stored name, in a cluster of this feature level.
#[must_use]
pub fn put_limit(name: String, request: v1::PutResourceLimitRequest, level: u32) -> PutLimit {
    use v1::put_limit_request::Most;
    let limit = request.limit.unwrap_or_default();
    let running = limit.most.map(|most| match most {
        Most::Running(most) => Some(most),
        Most::Unlimited(_) => None,
    });
    let bounds =
        [(Measure::Cpu, request.cpu_millis), (Measure::Memory, request.memory_mb), (Measure::Gpus, request.gpus)];
    let mut changes: BTreeMap<_, _> = bounds.into_iter().filter_map(|(it, bound)| Some((it, bound?.most))).collect();
    // An older cluster has no bound to lift, and must still take a limit as it has shown it.
    changes.retain(|_, most| most.is_some() || level >= USAGE_LEVEL);
    let more = if changes.is_empty() { More::default() } else { More::default().with(PutLimit::RESOURCES, &changes) };
    PutLimit { name, running, weight: limit.weight, more }
}

#[must_use]
pub fn limit(state: &State, limit: &Limit) -> v1::Limit {
    let group = Group::of_limit(&limit.name).ok();
    let counted = |measure| group.map_or(0, |group| state.counted_in(group, measure));
    v1::Limit {
        name: limit.name.clone(),
        running: limit.running,
        weight: limit.weight,
        now: group.map_or(0, |group| state.running_in(group)),
        user_name: user_name(state, &limit.name),
        cpu_millis: limit.most(Measure::Cpu),
        memory_mb: limit.most(Measure::Memory),
        gpus: limit.most(Measure::Gpus),
        cpu_millis_now: counted(Measure::Cpu),
        memory_mb_now: counted(Measure::Memory),
        gpus_now: counted(Measure::Gpus),
        reason: String::new(),
    }
}

/// The limit that a job waits for.
pub(super) fn full_limit(state: &State, full: &FullLimit) -> v1::Limit {
    let mut shown = state.limit(&full.name).map(|row| limit(state, row)).unwrap_or_default();
    if full.measure == Measure::Jobs {
        (shown.running, shown.now) = (full.most.try_into().ok(), full.running.try_into().unwrap_or(u32::MAX));
    }
    let reason = if (full.measure, full.needed) == (Measure::Jobs, 1) { String::new() } else { full.to_string() };
    v1::Limit { name: full.name.clone(), weight: None, user_name: user_name(state, &full.name), reason, ..shown }
}

/// What to tell the submitter of a job that alone exceeds this limit.
#[must_use]
pub fn warning(state: &State, full: &FullLimit) -> Option<String> {
    full.never_fits().then(|| format!("limit {}: {full}", shown_name(state, full)))
}

fn shown_name(state: &State, full: &FullLimit) -> String {
    let user = user_name(state, &full.name);
    if user.is_empty() { full.name.clone() } else { format!("user:{user}") }
}

/// The name of the user whose jobs a limit counts; empty if there is none.
fn user_name(state: &State, limit: &str) -> String {
    let Ok(Group::User(user)) = Group::of_limit(limit) else { return String::new() };
    state.name_of(Caller::User(user)).unwrap_or_default().to_owned()
}

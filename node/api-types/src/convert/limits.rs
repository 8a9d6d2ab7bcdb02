//! Converts limits.

use std::collections::BTreeMap;

use hodei_proto::v1;
use hodei_state::{
    State,
    command::PutLimit,
    extensions::Extensions,
    ids::Caller,
    limit::{BlockingLimit, EACH_USER, Group, Limit, MAXIMA_LEVEL, Measure, is_valid_name},
    timeout::UPDATE_LEVEL,
    usage::USAGE_LEVEL,
};

use super::from_proto::FieldError;

/// The name under which a limit is stored. A name that is too long or has special characters, such as a branch name, is
/// sanitized and gets a hash suffix. A name that is empty or has a space, colon or control character is returned
/// unchanged, for the core to validate.
pub fn stored_name(name: &str) -> String {
    if is_valid_name(name) || name.is_empty() || name.contains(|c: char| c.is_ascii_control() || " :".contains(c)) {
        return name.to_owned();
    }

    let sanitize = |c: char| if is_valid_name(c.encode_utf8(&mut [0; 4])) { c } else { '-' };
    let prefix: String = name.chars().take(50).map(sanitize).collect();
    let hash = hodei_bundle::Digest::of(name.as_bytes()).to_string();
    format!("{prefix}-{}", &hash[..12])
}

/// Refuses a number as the name of a limit, unless that limit is set. `--limit 4` reads like "four at once", but an unset
/// limit allows one job at a time.
///
/// # Errors
/// One of `names` is such a number.
pub fn check_names(state: &State, names: &[String]) -> Result<(), FieldError> {
    let Some(number) = names.iter().find(|name| is_number(name) && state.limit(name).is_none()) else { return Ok(()) };
    let expected = format!(
        "the name of a limit, and none is named {number}; --max-parallel {number} runs that many tasks of an array at once"
    );
    Err(FieldError::new("limits", expected))
}

pub fn is_number(name: &str) -> bool {
    !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_digit())
}

/// The command that sets a limit. `name` is its [`stored_name`], and `level` is the cluster's feature level.
pub fn put_limit(name: String, request: v1::PutResourceLimitRequest, level: u32) -> PutLimit {
    use v1::put_limit_request::Most;
    let limit = request.limit.unwrap_or_default();
    // For each bound, an absent value leaves the limit unchanged, and an inner `None` removes the bound.
    let running = limit.most.map(|bound| match bound {
        Most::Running(max) => Some(max),
        Most::Unlimited(_) => None,
    });

    let bounds =
        [(Measure::Cpu, request.cpu_millis), (Measure::Memory, request.memory_mb), (Measure::Gpus, request.gpus)];
    let mut changes: BTreeMap<_, _> =
        bounds.into_iter().filter_map(|(measure, bound)| Some((measure, bound?.most))).collect();
    // Resource quotas need the feature level `USAGE_LEVEL`. Below it, ignore requests to remove a quota instead of
    // rejecting them, so that a client can send back a limit exactly as it has read it.
    changes.retain(|_, max| max.is_some() || level >= USAGE_LEVEL);

    let mut extensions = Extensions::default();
    if !changes.is_empty() {
        extensions = extensions.with(PutLimit::RESOURCES, &changes);
    }
    if let Some(borrow) = request.borrow {
        extensions = extensions.with(PutLimit::BORROW, &borrow);
    }

    let per_job = [
        (PutLimit::DEFAULT_TIMEOUT, request.default_timeout_ms, UPDATE_LEVEL),
        (PutLimit::MAX_TIMEOUT, request.max_timeout_ms, UPDATE_LEVEL),
        (PutLimit::MAX_PRIORITY, request.max_priority, MAXIMA_LEVEL),
        (PutLimit::MAX_GRACE_PERIOD, request.max_grace_period_ms, MAXIMA_LEVEL),
    ];
    for (field, bound, needed_level) in per_job {
        if let Some(bound) = bound.filter(|bound| bound.most.is_some() || level >= needed_level) {
            extensions = extensions.with(field, &bound.most);
        }
    }
    PutLimit { name, running, weight: limit.weight, extensions }
}

pub fn limit(state: &State, limit: &Limit) -> v1::Limit {
    limit_with_usage(state, limit, Group::of_limit(&limit.name).ok())
}

/// Converts a limit, together with the current usage of `group`.
fn limit_with_usage(state: &State, limit: &Limit, group: Option<Group>) -> v1::Limit {
    let counted = |measure| group.map_or(0, |group| state.counted_in(group, measure));
    let timeouts = limit.timeouts().unwrap_or_default();
    let maxima = limit.maxima().unwrap_or_default();
    let borrowed = |measure| group.map_or(0, |group| state.borrowed_in(group, measure));
    v1::Limit {
        name: limit.name.clone(),
        running: limit.max_running,
        weight: limit.weight,
        default_timeout_ms: timeouts.default_ms,
        max_timeout_ms: timeouts.max_ms,
        max_priority: maxima.priority,
        max_grace_period_ms: maxima.grace_period_ms,
        now: group.map_or(0, |group| state.running_in(group)),
        user_name: group.map_or_default(|group| user_name(state, group)),
        cpu_millis: limit.max_of(Measure::Cpu),
        memory_mb: limit.max_of(Measure::Memory),
        gpus: limit.max_of(Measure::Gpus),
        cpu_millis_now: counted(Measure::Cpu),
        memory_mb_now: counted(Measure::Memory),
        gpus_now: counted(Measure::Gpus),
        borrow: limit.allows_borrowing(),
        cpu_millis_borrowed: borrowed(Measure::Cpu),
        memory_mb_borrowed: borrowed(Measure::Memory),
        gpus_borrowed: borrowed(Measure::Gpus),
        reason: String::new(),
    }
}

/// Converts the limit that blocks a job.
pub(super) fn blocking_limit(state: &State, blocking: &BlockingLimit) -> v1::Limit {
    let mut message =
        state.limit(&blocking.name).map_or_default(|row| limit_with_usage(state, row, Some(blocking.group)));
    if blocking.measure == Measure::Jobs {
        message.running = blocking.max.try_into().ok();
        message.now = blocking.used.try_into().unwrap_or(u32::MAX);
    }

    let needs_one_slot = blocking.measure == Measure::Jobs && blocking.needed == 1;
    let reason = if needs_one_slot { String::new() } else { blocking.to_string() };
    v1::Limit {
        name: blocking.name.clone(),
        weight: None,
        user_name: user_name(state, blocking.group),
        reason,
        ..message
    }
}

/// A warning for the submitter if the job exceeds this limit on its own.
pub fn warning(state: &State, blocking: &BlockingLimit) -> Option<String> {
    blocking.never_fits().then(|| blocking_limit_text(state, blocking))
}

/// Describes the limit that blocks a job.
pub(crate) fn blocking_limit_text(state: &State, blocking: &BlockingLimit) -> String {
    format!("limit {}: {blocking}", limit_display_name(&blocking.name, &user_name(state, blocking.group)))
}

/// A limit's display name. `user` is the name of the user whose jobs it counts, or empty.
pub fn limit_display_name(name: &str, user: &str) -> String {
    match (name, user) {
        (_, "") => name.to_owned(),
        (EACH_USER, _) => format!("{name} ({user})"),
        _ => format!("user:{user}"),
    }
}

/// The user's name for a [`Group::User`]; otherwise empty.
fn user_name(state: &State, group: Group) -> String {
    let Group::User(user) = group else { return String::new() };
    state.name_of(Caller::User(user)).unwrap_or_default().to_owned()
}

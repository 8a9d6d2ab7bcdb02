//! Converts limits.

use hodei_proto::v1;
use hodei_state::{
    State,
    command::PutLimit,
    ids::Caller,
    limit::{Group, Limit},
    more::More,
};

#[must_use]
pub fn put_limit(request: v1::PutLimitRequest) -> PutLimit {
    use v1::put_limit_request::Most;
    let running = request.most.map(|most| match most {
        Most::Running(most) => Some(most),
        Most::Unlimited(_) => None,
    });
    PutLimit { name: request.name, running, weight: request.weight, more: More::default() }
}

#[must_use]
pub fn limit(state: &State, limit: &Limit) -> v1::Limit {
    let now = Group::of_limit(&limit.name).map_or(0, |group| state.running_in(group));
    v1::Limit {
        name: limit.name.clone(),
        running: limit.running,
        weight: limit.weight,
        now,
        user_name: user_name(state, &limit.name),
    }
}

/// The name of the user whose jobs a limit counts; empty if there is none.
pub(super) fn user_name(state: &State, limit: &str) -> String {
    let Ok(Group::User(user)) = Group::of_limit(limit) else { return String::new() };
    state.name_of(Caller::User(user)).unwrap_or_default().to_owned()
}

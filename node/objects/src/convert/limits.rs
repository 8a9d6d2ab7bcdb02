//! Converts limits.

use hodei_proto::v1;
use hodei_state::{
    State,
    command::PutLimit,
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
    v1::Limit { name: limit.name.clone(), running: limit.running, weight: limit.weight, now }
}

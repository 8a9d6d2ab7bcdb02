//! Converts the tree of fair share into rows.

use std::collections::BTreeMap;

use hodei_proto::v1;
use hodei_scheduler::ShareNode;
use hodei_state::{
    State,
    ids::{Caller, UserId},
    limit::Group,
};

/// The maximum number of rows, so that they fit into a gRPC message.
const MAX_ROWS: usize = 10_000;
/// The row of all queues without a weight.
const DEFAULT_QUEUE_ROW: &str = "queue:default";

/// Builds the response to `GetShares`. `queues` is `None` if no weight is set.
pub fn response(state: &State, position: v1::Position, queues: Option<&[ShareNode]>) -> v1::GetSharesResponse {
    // A group holds only a hash of its name. Each queue and team in the tree has a weight, and thus a limit with that
    // name, except perhaps the default queue.
    let limit_names: BTreeMap<_, _> =
        state.limits().filter_map(|limit| Some((Group::of_limit(&limit.name).ok()?, limit.name.as_str()))).collect();
    let name_of = |group: Option<Group>| match group {
        Some(Group::User(user)) => user_row_name(state, user),
        Some(group) => limit_names.get(&group).copied().unwrap_or(DEFAULT_QUEUE_ROW).to_owned(),
        None => "user:(none)".to_owned(),
    };

    let mut shares = Vec::new();
    add_rows(&mut shares, queues.unwrap_or_default(), "", &name_of);
    let shares_left_off = shares.len().saturating_sub(MAX_ROWS) as u64;
    shares.truncate(MAX_ROWS);
    v1::GetSharesResponse { shares, has_weights: queues.is_some(), shares_left_off, position: Some(position) }
}

fn user_row_name(state: &State, user: UserId) -> String {
    state.name_of(Caller::User(user)).map_or_else(|| format!("user:{user}"), |name| format!("user:{name}"))
}

fn add_rows(
    rows: &mut Vec<v1::Share>,
    siblings: &[ShareNode],
    parent: &str,
    name_of: &dyn Fn(Option<Group>) -> String,
) {
    let total_weight = siblings.iter().map(|node| u128::from(node.weight)).sum();
    let total_usage = siblings.iter().map(|node| node.usage).sum();
    let part = |amount: u128, total: u128| amount as f64 / total.max(1) as f64;

    for node in siblings {
        let name = name_of(node.group);
        rows.push(v1::Share {
            name: name.clone(),
            parent: parent.to_owned(),
            weight: node.weight,
            target: part(node.weight.into(), total_weight),
            usage: part(node.usage, total_usage),
            running: node.jobs.running,
            waiting: node.jobs.waiting,
        });
        add_rows(rows, &node.children, &name, name_of);
    }
}

/// Removes the rows that would tell `reader` which queues other users use. The queues remain, and the reader's own rows
/// with their teams. If there is only the default queue, all rows remain.
pub fn hide_others(state: &State, reader: Caller, rows: &mut Vec<v1::Share>) {
    if rows.iter().all(|row| !row.parent.is_empty() || row.name == DEFAULT_QUEUE_ROW) {
        return;
    }

    // Read backwards, so that a team follows its members.
    let own_name = reader.user().map(|user| user_row_name(state, user));
    let mut kept = Vec::<v1::Share>::new();
    for row in rows.drain(..).rev() {
        let is_own_team = kept.last().is_some_and(|child| child.parent == row.name);
        if row.parent.is_empty() || is_own_team || Some(&row.name) == own_name.as_ref() {
            kept.push(row);
        }
    }
    rows.extend(kept.into_iter().rev());
}

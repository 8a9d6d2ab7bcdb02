//! Describes the progress of an upgrade to the user.

use hodei_state::{State, tenancy::ConfinementLosses};

/// How many workers, pools or keys one line names.
const MAX_NAMED: usize = 20;

/// Describes what finalization would take from users: a line with its remedy for each kind of loss.
pub fn describe_losses(state: &State, losses: &ConfinementLosses) -> Vec<String> {
    let workers = losses.workers.iter().filter_map(|id| Some(format!("{} ({id})", state.worker(*id)?.hostname)));
    let keys = losses.keys.iter().filter_map(|id| Some(format!("{} ({id})", state.api_key(*id)?.name)));

    [
        describe_loss(
            "plain users lose these workers",
            workers.collect(),
            "Upgrade the agent and run it as root, or enroll it for a team under an account of its own",
        ),
        describe_loss(
            "plain users lose these pools",
            losses.pools.clone(),
            "Use a provider of dedicated machines, or give the pool a --team and a provider other than process",
        ),
        describe_loss(
            "the jobs of --here and sbatch no longer reach the files of these users",
            losses.users.iter().map(|user| state.display_name(*user)).collect(),
            "Set each user's Unix account with `user set NAME --account ACCOUNT`",
        ),
        describe_loss(
            "these API keys of administrators no longer submit jobs",
            keys.collect(),
            "Replace each with a key of scope admin, or of a plain user",
        ),
    ]
    .into_iter()
    .flatten()
    .collect()
}

fn describe_loss(loss: &str, mut names: Vec<String>, remedy: &str) -> Option<String> {
    if names.len() > MAX_NAMED {
        let omitted = names.split_off(MAX_NAMED).len();
        names.push(format!("and {omitted} more"));
    }
    (!names.is_empty()).then(|| format!("{loss}: {}. {remedy}", names.join(", ")))
}

/// Describes the offline and outdated nodes that block finalization; `None` if there are none.
pub fn describe_blocking_nodes(offline: &[u64], outdated: &[u64]) -> Option<String> {
    let describe = |nodes: &[u64], singular: &str, plural: &str| match nodes {
        [] => None,
        [node] => Some(format!("node {node} {singular}")),
        nodes => {
            let nodes: Vec<_> = nodes.iter().map(u64::to_string).collect();
            Some(format!("nodes {} {plural}", nodes.join(", ")))
        }
    };

    let parts =
        [describe(offline, "is off", "are off"), describe(outdated, "runs an older release", "run an older release")];
    let parts: Vec<_> = parts.into_iter().flatten().collect();
    (!parts.is_empty()).then(|| parts.join(" and "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_are_waited_for_are_named() {
        assert_eq!(describe_blocking_nodes(&[], &[]), None);
        assert_eq!(describe_blocking_nodes(&[3], &[]).unwrap(), "node 3 is off");
        assert_eq!(
            describe_blocking_nodes(&[3], &[1, 2]).unwrap(),
            "node 3 is off and nodes 1, 2 run an older release"
        );
    }
}

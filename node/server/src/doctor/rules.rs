//! The findings that follow from the state and from the peers' liveness. Pure functions over plain data.

use std::time::Duration;

use hodei_logs::copies::MEMBER_SILENCE_TIMEOUT;
use hodei_proto::v1::Finding;
use hodei_state::{
    State,
    ids::{Millis, NodeId, WallTime},
};

use super::{
    Severity::{Notice, Warning},
    finding,
};

const DAY_MS: u64 = 86_400_000;
/// `doctor` warns of an API key's expiry only if its lifetime exceeds this. Shorter-lived keys are meant to expire.
const LONG_KEY_LIFETIME_MS: u64 = 60 * DAY_MS;
/// The maximum number of offline workers that get a finding of their own.
const MAX_AGENTS_NAMED: usize = 100;

pub struct Facts<'a> {
    pub state: &'a State,
    /// The wall clock.
    pub now: Millis,
    pub voters: &'a [NodeId],
    pub me: NodeId,
    /// Whether this node follows a leader at this moment, or leads a majority.
    pub has_leader: bool,
    /// How long this node has been without a leader.
    pub leaderless: Option<Duration>,
    /// Whether another node says that it reaches a leader.
    pub is_led_elsewhere: bool,
    /// When the CA certificate expires, in Unix seconds.
    pub ca_expires_at: i64,
    /// When this node was upgraded, if the upgrade is not finalized.
    pub upgrade: Option<Millis>,
    /// Nodes and workers whose certificate renewal is overdue, each with the message for its finding.
    pub overdue_renewals: Vec<(String, String)>,
    /// A hash of each node's backup settings; 0 if it has none.
    pub backup_settings: Vec<(NodeId, u64)>,
    /// A hash of each node's archive settings; 0 if it has none.
    pub archive_settings: Vec<(NodeId, u64)>,
    pub healthy: &'a dyn Fn(NodeId) -> bool,
    pub answers: &'a dyn Fn(NodeId) -> bool,
    /// The address and the error, if connections to a node fail repeatedly.
    pub unreachable: &'a dyn Fn(NodeId) -> Option<String>,
    /// Advice for the operator, if a removed voter cannot leave.
    pub blocked_removal: Option<String>,
    /// How long a node has been silent.
    pub silent: &'a dyn Fn(NodeId) -> Duration,
}

pub fn examine(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = super::nodes::examine(facts);
    findings.extend(facts.overdue_renewals.iter().map(|(about, message)| overdue_renewal(about, message)));
    findings.extend(expiring_ca(facts));
    findings.extend(expiring_api_keys(facts));
    findings.extend(stalled_upgrade(facts));
    findings.extend(offline_workers(facts));
    findings.extend(super::rights::held_rollbacks(facts.state));
    findings.extend(backup_settings(&facts.backup_settings));
    findings.extend(differing_settings(&facts.archive_settings, "archive", "another place or another keep"));
    findings.extend(bundles(facts));
    findings.extend(removed_early(facts));
    findings.extend(held_since_restore(facts.state));
    for schedule in facts.state.schedules() {
        findings.extend(super::schedules::examine(facts.state, schedule, WallTime(facts.now.0)));
    }
    findings
}

fn overdue_renewal(about: &str, message: &str) -> Finding {
    let unit = if about.starts_with("node/") { "hodei-node" } else { "hodei-agent" };
    let command = format!("systemctl restart {unit}");
    finding("not_renewed", Warning, about.to_owned(), message.to_owned(), &command)
}

fn expiring_ca(facts: &Facts<'_>) -> Option<Finding> {
    let seconds = facts.ca_expires_at.saturating_sub((facts.now.0 / 1_000).cast_signed());
    if seconds >= 90 * 86_400 {
        return None;
    }

    let when = if seconds < 0 { "has ended".to_owned() } else { format!("ends in {} days", seconds / 86_400) };
    let message = format!("the CA in use {when}; clients that check this date will refuse the nodes");
    let is_external = facts.state.ca_in_use().is_some_and(|ca| ca.external);
    let command = if is_external { "hodei-node ca add --request" } else { "hodei-node ca add" };
    Some(finding("authority_ends", Warning, String::new(), message, command))
}

fn expiring_api_keys(facts: &Facts<'_>) -> Vec<Finding> {
    let mut findings = Vec::new();
    for key in facts.state.api_keys() {
        let remaining_ms = key.expires_at.0.saturating_sub(facts.now.0);
        let lifetime_ms = key.expires_at.0.saturating_sub(key.created_at.0);
        let is_valid = key.revoked_at.is_none() && remaining_ms > 0 && !facts.state.is_revoked(key.owner);

        if is_valid && lifetime_ms > LONG_KEY_LIFETIME_MS && remaining_ms < 30 * DAY_MS {
            let owner = facts.state.display_name(key.owner);
            let message = format!("the API key {:?} of {owner} ends in {} days", key.name, remaining_ms / DAY_MS);
            let escaped_name = key.name.replace('\'', "'\\''");
            let command = format!("hodei-node key create --name '{escaped_name}' --scope {}", key.scope.as_str());
            findings.push(finding("api_key_ends", Warning, format!("key/{}", key.id), message, &command));
        }
    }
    findings
}

fn stalled_upgrade(facts: &Facts<'_>) -> Option<Finding> {
    let since = facts.upgrade.filter(|since| since.0.saturating_add(30 * DAY_MS) < facts.now.0)?;
    let message = format!("an upgrade has not been finalized for {} days", (facts.now.0 - since.0) / DAY_MS);
    Some(finding("upgrade_waits", Warning, String::new(), message, "hodei-node cluster upgrade finalize"))
}

fn removed_early(facts: &Facts<'_>) -> Option<Finding> {
    let message = crate::describe::early_removal(facts.state, facts.now)?;
    let is_all_archived = facts.state.archive_mark().is_some_and(|mark| mark.lost == 0);
    let severity = if is_all_archived { Notice } else { Warning };
    let message = format!("{message}: give the nodes more, or keep fewer jobs");
    Some(finding("removed_early", severity, String::new(), message, "hodei-node cluster retention"))
}

fn held_since_restore(state: &State) -> Option<Finding> {
    let held = state.count_held_since_restore();
    (held > 0).then(|| {
        let message = format!("{held} jobs are held since the restore; cancel those that must not run again");
        finding("held_since_restore", Warning, String::new(), message, "hodei-node job release --restored")
    })
}

/// Reports backup settings that differ between nodes, because backups must not depend on which node leads.
fn backup_settings(settings: &[(NodeId, u64)]) -> Option<Finding> {
    differing_settings(settings, "backup", "another place or other recipients")
}

/// Compares the nodes' hashes of a configuration table. `other` describes a mismatch in the message.
fn differing_settings(settings: &[(NodeId, u64)], table: &str, other: &str) -> Option<Finding> {
    let (first, wanted) = settings.iter().find(|(_, hash)| *hash != 0)?;
    let (node, hash) = settings.iter().find(|(_, hash)| hash != wanted)?;
    let difference = if *hash == 0 { format!("no [{table}]") } else { format!("{other} in [{table}]") };
    let message =
        format!("node {node} has {difference}, unlike node {first}: give all nodes the same table, and restart them");
    Some(finding(&format!("{table}_settings"), Warning, String::new(), message, "systemctl restart hodei-node"))
}

/// Reports bundles with too few copies. A copy on a silent node counts until [`MEMBER_SILENCE_TIMEOUT`], when the
/// other nodes start to replace it.
fn bundles(facts: &Facts<'_>) -> Vec<Finding> {
    let is_alive = |node: &&NodeId| (facts.silent)(**node) <= MEMBER_SILENCE_TIMEOUT;
    let count_with_copies =
        |copies| facts.state.count_bundles_held(|holders| holders.iter().filter(is_alive).count() == copies);
    let have =
        |count| if count == 1 { "1 bundle of files has".to_owned() } else { format!("{count} bundles of files have") };
    let lost = count_with_copies(0);
    let wanted = facts.state.wanted_copies();
    let single = if wanted > 1 { count_with_copies(1) } else { 0 };

    let mut findings = Vec::new();
    // With an archive, lost bundles are only a notice, because the archive may still have them.
    if lost > 0 && facts.state.archive_mark().is_some() {
        let message =
            format!("{} no copy on any node that answers; readers get those that the archive has", have(lost));
        findings.push(finding("files_lost", Notice, String::new(), message, "hodei-node cluster status"));
    } else if lost > 0 {
        let message = format!(
            "{} no copy on any node that answers: start the nodes that are off, or upload the files again",
            have(lost)
        );
        findings.push(finding("files_lost", Warning, String::new(), message, "hodei-node cluster status"));
    }

    if single > 0 {
        let message = format!(
            "{} only one copy; the second one needs another node that answers and has disk space",
            have(single)
        );
        findings.push(finding("files_one_copy", Warning, String::new(), message, "hodei-node cluster status"));
    }

    let few: usize = (2..wanted).map(count_with_copies).sum();
    if few > 0 {
        let message = format!(
            "{} fewer than {wanted} copies; the others need further nodes that answer and have disk space",
            have(few)
        );
        findings.push(finding("files_few_copies", Warning, String::new(), message, "hodei-node cluster status"));
    }
    findings
}

/// Reports workers that are offline but were never removed. The state does not record when a worker disconnected, so
/// this uses the start of its last session.
fn offline_workers(facts: &Facts<'_>) -> Vec<Finding> {
    let is_offline = |worker: &&hodei_state::registry::Worker| {
        worker.gateway.is_none()
            && worker.provider.is_none()
            && worker.opened_at.0.saturating_add(30 * DAY_MS) < facts.now.0
    };
    let mut offline = facts.state.known_workers().filter(is_offline);
    let named = offline.by_ref().take(MAX_AGENTS_NAMED).map(|worker| {
        let days = (facts.now.0 - worker.opened_at.0) / DAY_MS;
        let message = format!("worker {} is away, and was last started {days} days ago", worker.hostname);
        let command = format!("hodei-node worker remove {}", worker.id);
        finding("agent_off", Notice, format!("worker/{}", worker.id), message, &command)
    });
    let mut findings: Vec<_> = named.collect();

    let more = offline.count();
    if more > 0 {
        let message = format!("{} workers are away, and were last started over 30 days ago", findings.len() + more);
        findings.push(finding("agent_off", Notice, String::new(), message, "hodei-node worker list"));
    }
    findings
}

#[cfg(test)]
mod tests {
    use hodei_state::{
        command::{Command, CreateKey, CreateToken, OpenSession, UseToken},
        extensions::Extensions,
        ids::{Caller, KeyId, Role, SessionId, TokenId, WorkerId},
        key::Scope,
        registry::{AgentInfo, Capacity, SessionRef},
    };

    use super::*;
    use crate::doctor::nodes::{LEADERLESS_GRACE_PERIOD, NODE_OFFLINE_THRESHOLD};
    use hodei_test_support::fixture::{ADMIN, Replica};

    fn codes(facts: &Facts<'_>) -> Vec<String> {
        examine(facts).into_iter().map(|found| found.code).collect()
    }

    fn healthy(state: &State) -> Facts<'_> {
        Facts {
            state,
            now: state.stamp(),
            voters: &[1, 2, 3],
            me: 1,
            has_leader: true,
            leaderless: None,
            is_led_elsewhere: false,
            ca_expires_at: i64::MAX,
            upgrade: None,
            overdue_renewals: Vec::new(),
            backup_settings: vec![(1, 7), (2, 7)],
            archive_settings: Vec::new(),
            healthy: &|_| true,
            answers: &|_| true,
            unreachable: &|_| None,
            blocked_removal: None,
            silent: &|_| Duration::ZERO,
        }
    }

    #[test]
    fn a_hundred_absent_workers_are_named_and_all_are_counted() {
        let replica = Replica::new();
        let secret = [0xee; 32];
        let role = Role::Agent;
        let token = CreateToken { token: TokenId(0xee), role, secret, ttl_ms: DAY_MS, uses: 101 };
        replica.done(Caller::Admin(ADMIN), Command::CreateToken(token));
        for number in 1..=101_u8 {
            let id = 0x1000 + u128::from(number);
            let nonce = [number; 16];
            let key = [100 + number; 32];
            let address = String::new();
            let version = String::new();
            let used = UseToken { secret, role, nonce, key, id, address, version, feature_level: 1 };
            replica.done(Caller::Node(1), Command::UseToken(used));
            let on = SessionRef { worker: WorkerId(id), session: SessionId(1) };
            let info = AgentInfo { capacity: Capacity { slots: 1, ..Capacity::default() }, ..AgentInfo::default() };
            let open = OpenSession { on, previous: None, info, adopted: Vec::new(), dead: Vec::new() };
            replica.done(Caller::Agent(on.worker), Command::OpenSession(Box::new(open)));
            let state = replica.state();
            let found = offline_workers(&Facts { now: state.stamp().plus(31 * DAY_MS), ..healthy(&state) });
            let (sums, named): (Vec<_>, Vec<_>) = found.iter().partition(|found| found.about.is_empty());
            assert_eq!((named.len(), sums.len()), (usize::from(number.min(100)), usize::from(number > 100)));
            assert!(sums.iter().all(|sum| sum.message.starts_with("101 workers are away")), "{sums:?}");
        }
    }

    #[test]
    fn nodes_compare_their_backup_settings() {
        let said = |settings: &[(NodeId, u64)]| backup_settings(settings).map(|found| found.message);
        assert_eq!((said(&[(1, 0), (2, 0)]), said(&[(1, 7), (2, 7)])), (None, None));
        assert!(said(&[(1, 0), (2, 7)]).unwrap().starts_with("node 1 has no [backup], unlike node 2"));
        assert!(said(&[(1, 7), (2, 8)]).unwrap().starts_with("node 2 has another place"));
    }

    #[test]
    fn a_lost_spare_or_quorum_names_the_nodes() {
        let state = Replica::new().state();
        let said = |is_healthy: &dyn Fn(NodeId) -> bool| {
            examine(&Facts { healthy: is_healthy, ..healthy(&state) }).remove(0).message
        };
        assert!(said(&|node| node != 3).starts_with("2 of 3 nodes work (not node 3): "));
        assert!(said(&|node| node == 1).starts_with("1 of 3 nodes work (not node 2, node 3): "));
    }

    #[test]
    fn a_new_node_whose_state_is_older_than_itself_finds_that_it_does_not_vote() {
        let state = Replica::new().state();
        let found = examine(&Facts { me: 4, ..healthy(&state) });
        let messages: Vec<_> = found.iter().map(|found| found.message.as_str()).collect();
        assert_eq!(messages, ["node 4 has joined, but does not vote yet"]);
    }

    #[test]
    fn each_rule_finds_its_case_alone() {
        let replica = Replica::new();
        let year = 365 * DAY_MS;
        for (id, ttl_ms) in [(1, year), (2, DAY_MS)] {
            let create = CreateKey {
                key: KeyId(id),
                secret: [u8::try_from(id).unwrap(); 32],
                name: format!("key{id}"),
                scope: Scope::Read,
                ttl_ms,
                extensions: Extensions::default(),
            };
            replica.done(Caller::Admin(ADMIN), Command::CreateKey(Box::new(create)));
        }
        let state = replica.state();
        let start = state.stamp();
        let quiet = || healthy(&state);
        assert_eq!(codes(&quiet()), [""; 0]);
        assert_eq!(codes(&Facts { leaderless: Some(LEADERLESS_GRACE_PERIOD), ..quiet() }), ["no_quorum"]);
        assert_eq!(codes(&Facts { leaderless: Some(LEADERLESS_GRACE_PERIOD / 2), ..quiet() }), [""; 0]);
        assert_eq!(codes(&Facts { healthy: &|node| node != 2, ..quiet() }), ["no_spare"]);
        assert_eq!(codes(&Facts { healthy: &|node| node == 1, ..quiet() }), ["no_quorum"]);
        assert_eq!(codes(&Facts { healthy: &|node| node == 2, is_led_elsewhere: true, ..quiet() }), [""; 0]);
        assert_eq!(codes(&Facts { voters: &[1], ..quiet() }), ["members_change"; 2], "one voter needs no spare");
        assert_eq!(codes(&Facts { voters: &[1, 2, 3, 8, 9], ..quiet() }), ["members_change"; 2]);
        assert!(codes(&Facts { voters: &[1, 2], ..quiet() }).contains(&"even_voters".to_owned()));
        assert_eq!(codes(&Facts { has_leader: false, ..quiet() }), ["no_leader"]);
        assert_eq!(codes(&Facts { answers: &|node| node != 2, ..quiet() }), ["node_down"]);
        assert_eq!(codes(&Facts { unreachable: &|node| (node == 2).then(String::new), ..quiet() }), ["node_down"]);
        assert_eq!(
            codes(&Facts {
                silent: &|node| if node == 2 { NODE_OFFLINE_THRESHOLD } else { Duration::ZERO },
                ..quiet()
            }),
            ["node_off"]
        );
        assert_eq!(codes(&Facts { ca_expires_at: (start.0 / 1_000).cast_signed(), ..quiet() }), ["authority_ends"]);
        assert_eq!(
            codes(&Facts { upgrade: Some(Millis(0)), now: Millis(start.0.max(31 * DAY_MS)), ..quiet() }),
            ["upgrade_waits"]
        );
        assert_eq!(
            codes(&Facts { overdue_renewals: vec![("node/2".into(), "late".into())], ..quiet() }),
            ["not_renewed"]
        );
        let near_the_end = start.plus(year - 20 * DAY_MS);
        let found = examine(&Facts { now: near_the_end, ..quiet() });
        assert!(found.iter().any(|found| found.code == "api_key_ends" && found.message.contains("key1")), "{found:?}");
        assert!(!found.iter().any(|found| found.message.contains("key2")), "{found:?}");
    }
}

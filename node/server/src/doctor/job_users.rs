//! Reports that ordinary users' jobs can run as root or read a node's keys. Either makes every user an administrator.

use std::{fs, sync::LazyLock};

use hodei_proto::v1::Finding;
use hodei_state::{
    State,
    ids::{Caller, NodeId},
    registry::Worker,
};
use nix::unistd::{User, geteuid};

use super::{Severity::Notice, finding};

/// The code of the finding that users' jobs can read a node's private keys.
pub const JOBS_READ_KEYS: &str = "jobs_read_keys";
const ROOT: UnixUser<&str> = UnixUser { uid: 0, name: "root" };
const MAX_WORKERS_NAMED: usize = 3;

struct UnixUser<Name> {
    uid: u32,
    name: Name,
}

/// The machine and the OS user that a node runs as.
pub struct Machine {
    /// Containers share their host's boot id, so the host name is needed to tell them apart.
    boot_id: String,
    hostname: String,
    user: UnixUser<String>,
}

pub static THIS_MACHINE: LazyLock<Machine> = LazyLock::new(|| {
    let kernel = |name| fs::read_to_string(format!("/proc/sys/kernel/{name}")).unwrap_or_default().trim().to_owned();
    let name = User::from_uid(geteuid()).ok().flatten().map_or_default(|user| user.name);
    let user = UnixUser { uid: geteuid().as_raw(), name };
    Machine { boot_id: kernel("random/boot_id"), hostname: kernel("hostname"), user }
});

pub fn examine_root(state: &State) -> Option<Finding> {
    let accounts = accounts(state)?;
    let open: Vec<_> = workers(state).filter(|worker| can_run_as(worker, &ROOT, &accounts)).collect();
    let command = remedy(open.first()?);

    let names: Vec<_> = open.iter().take(MAX_WORKERS_NAMED).map(|worker| worker.hostname.as_str()).collect();
    let more = Some(open.len() - names.len()).filter(|more| *more > 0).map(|more| format!(" and {more} more"));
    let message =
        format!("users' jobs may run as root on the workers {}{}", names.join(", "), more.unwrap_or_default());
    Some(finding("jobs_as_root", Notice, String::new(), message, command))
}

/// Checks whether users' jobs can read this node's keys. Each node checks itself, since only it knows its machine.
pub fn examine_keys(state: &State, node: NodeId, machine: &Machine) -> Option<Finding> {
    let accounts = accounts(state)?;
    let is_here = |worker: &&Worker| worker.boot_id == machine.boot_id && worker.hostname == machine.hostname;
    let exposes_keys =
        |worker: &&Worker| can_run_as(worker, &ROOT, &accounts) || can_run_as(worker, &machine.user, &accounts);

    // The workers of a `process` provider run as the node's OS user. Look for the provider instead of its workers,
    // because the workers exist only on demand.
    let provider =
        state.providers().find(|provider| provider.kind == "process" && provider.node.is_none_or(|at| at == node));
    let (place, command) = match provider.filter(|_| !state.is_private()) {
        Some(provider) => (
            format!("the workers of provider {}", provider.name),
            format!("hodei-node provider remove {}", provider.name),
        ),
        None => {
            let worker = workers(state).filter(is_here).find(exposes_keys)?;
            (format!("worker {}", worker.hostname), remedy(worker).to_owned())
        }
    };

    let message = format!("users' jobs on {place} may read the keys of node {node}, and so take over the cluster");
    Some(finding(JOBS_READ_KEYS, Notice, format!("node/{node}"), message, &command))
}

/// The OS accounts of ordinary users; `None` if there are only administrators.
fn accounts(state: &State) -> Option<Vec<&str>> {
    let users =
        state.user_identities().filter(|user| user.revoked_at.is_none() && matches!(user.caller, Caller::User(_)));
    let mut users = users.peekable();
    users.peek()?;
    Some(users.filter_map(|user| state.account_of(user.caller)).collect())
}

fn workers(state: &State) -> impl Iterator<Item = &Worker> {
    state.known_workers().filter(|worker| state.is_open_to_users(worker))
}

/// Whether an ordinary user's job can run as `user` on this worker. A worker that isolates jobs uses the users'
/// `accounts`. Any other worker lists the allowed uids in a label. Earlier releases list only names, and only with
/// `--job-user`. If there is no list, any OS user is assumed to be possible.
fn can_run_as(worker: &Worker, user: &UnixUser<impl AsRef<str>>, accounts: &[&str]) -> bool {
    let has = |label, item: &str| worker.labels.get(label).map(|list| list.split(',').any(|listed| listed == item));
    if worker.isolates() {
        return accounts.contains(&user.name.as_ref());
    }
    has("hodei.uids", &user.uid.to_string()).or_else(|| has("hodei.users", user.name.as_ref())).unwrap_or(true)
}

fn remedy(worker: &Worker) -> &'static str {
    if worker.isolates() { "hodei-node user set USER --account ACCOUNT" } else { "hodei-agent --isolate" }
}

#[cfg(test)]
mod tests {
    use hodei_state::{
        command::{Command, CreateToken, OpenSession, UseToken},
        ids::{Role, SessionId, TokenId},
        registry::{AgentInfo, Capacity, SessionRef},
    };

    use super::*;
    use hodei_test_support::fixture::{ADMIN, ON, Replica};

    fn enrol_user(replica: &Replica) {
        let secret = [0xee; 32];
        let role = Role::User;
        let token = CreateToken { token: TokenId(0xee), role, secret, ttl_ms: 60_000, uses: 1 };
        replica.done(Caller::Admin(ADMIN), Command::CreateToken(token));
        let address = String::new();
        let version = String::new();
        let used = UseToken { secret, role, nonce: [9; 16], key: [99; 32], id: 99, address, version, feature_level: 1 };
        replica.done(Caller::Node(1), Command::UseToken(used));
    }

    #[test]
    fn what_an_agent_says_of_its_users_decides() {
        let replica = Replica::new();
        let user = UnixUser { uid: 990, name: "hodei".to_owned() };
        let machine = Machine { boot_id: "boot".to_owned(), hostname: "here".to_owned(), user };
        let found = || {
            let state = replica.state();
            [examine_root(&state).is_some(), examine_keys(&state, 1, &machine).is_some()]
        };
        assert_eq!(found(), [false, false], "there are only administrators");
        enrol_user(&replica);
        for (session, (label, hostname, expected)) in (1_000..).zip([
            (("hodei.uids", "0"), "here", [true, true]),
            (("hodei.uids", "0"), "there", [true, false]),
            (("hodei.uids", "1,990"), "here", [false, true]),
            (("hodei.uids", "1000"), "here", [false, false]),
            (("hodei.isolate", "true"), "here", [false, false]),
            (("hodei.users", "ci"), "here", [false, false]),
            (("hodei.users", "ci,root"), "here", [true, true]),
            (("hodei.agent", "3"), "here", [true, true]),
        ]) {
            let info = AgentInfo {
                capacity: Capacity { slots: 1, ..Capacity::default() },
                labels: [(label.0.to_owned(), label.1.to_owned())].into(),
                boot_id: "boot".to_owned(),
                hostname: hostname.to_owned(),
                ..AgentInfo::default()
            };
            let on = SessionRef { session: SessionId(session), ..ON };
            let open = OpenSession { on, previous: None, info, adopted: Vec::new(), dead: Vec::new() };
            replica.done(Caller::Agent(on.worker), Command::OpenSession(Box::new(open)));
            assert_eq!(found(), expected, "{label:?} {hostname}");
        }
    }
}

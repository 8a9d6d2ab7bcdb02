//! `recover`: rebuilds the cluster from one node after a permanent loss of quorum.

use std::{collections::BTreeMap, fmt::Write as _, time::Duration};

use hodei_cli::{
    Global,
    exit::{CommandResult, Failure},
    output,
};
use hodei_raft::SalvagedReplica;
use hodei_server::{
    data_dir::Identity,
    pki::credentials::Credentials,
    startup::{
        recovery::{self, OtherMember},
        restore::Source,
    },
};
use hodei_state::{State, job::JobState};
use tokio::time::timeout;

use super::serve::{Listen, Node};
use crate::args::NodeArgs;

/// How long to look for a newer backup.
const BACKUP_LOOKUP_TIMEOUT: Duration = Duration::from_secs(10);

/// Recover the cluster from this node after a permanent loss of quorum
///
/// Changes that only the lost nodes had are lost. The other nodes are removed from the cluster; never restart them with
/// their old data. Without --accept-data-loss, this command changes nothing and shows this node's state.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node recover --data-dir /var/lib/hodei/node\n  hodei-node recover --data-dir /var/lib/hodei/node --accept-data-loss\n\nUse the surviving node with the newest log entry. docs/operate/lost-majority.md says what can be lost."
)]
pub struct Args {
    #[command(flatten)]
    node: NodeArgs,
    /// Accept the loss of changes that only the lost nodes had: jobs, results and cancellations
    #[arg(long)]
    accept_data_loss: bool,
}

impl Args {
    pub async fn run(self, _: &Global) -> CommandResult {
        let Some(node) = self.node.open(&[], Listen::Never).await? else { return Ok(0) };
        let Some(identity) = node.dir.identity()? else {
            let reason = format!("{} is not the data directory of a node", node.dir.path().display());
            return node.abort(Failure::bad_input(reason));
        };

        let dir = &node.dir;
        recovery::resume(dir)?;
        let tls = Credentials::load(dir, &identity, None)?.client_config();
        let tls = tls.map_err(|error| Failure::other(format!("{}: {error}", dir.path().display())))?;
        let salvaged = recovery::salvage(dir).await?;
        let others = recovery::other_members(dir, &salvaged, identity.node_id)?;
        check_recoverable(&identity, &salvaged, &others)?;

        let alive = recovery::live_members(&others, &tls.into()).await;
        if !alive.is_empty() {
            return Err(Failure::bad_input(format!(
                "{} still running: recovery is not needed while a majority is reachable; first stop the nodes that you want to abandon",
                format_members(&alive)
            )));
        }

        output::note_lines(summary(&identity, &salvaged, &others));
        compare_with_backup(&node, &identity, salvaged.state()).await;
        if !self.accept_data_loss {
            return Err(Failure::bad_input(
                "nothing was changed: changes that only the other nodes had will be lost; pass --accept-data-loss to continue",
            ));
        }

        recovery::become_only_member(dir, &identity, salvaged).await?;
        output::note(format_args!(
            "node {} is the only member now. Start it with `hodei-node run`; its old data is in {}.",
            identity.node_id,
            dir.join("damaged").display()
        ));
        if !others.is_empty() {
            output::note(format_args!(
                "Never start {} again with the data on their disks: empty their data directories and let them join again.",
                format_members(&others)
            ));
        }
        Ok(0)
    }
}

/// Prints a note if the newest backup is newer than the salvaged state, or if no backup can be found.
async fn compare_with_backup(node: &Node, identity: &Identity, state: &State) {
    let newest_backup = async {
        let place = &node.config.backup.as_ref()?.place;
        let cluster = format!("{}/{}", place.to.trim_end_matches('/'), identity.cluster_id);
        timeout(BACKUP_LOOKUP_TIMEOUT, Source::find(Some(&cluster), Some(place), BTreeMap::new())).await.ok()?.ok()
    };

    match &newest_backup.await {
        Some(source @ Source::Object { name, .. }) if name.taken_at > state.stamp() => {
            output::note(format_args!(
                "{source} is newer than the last change on this disk and may contain more data: `hodei-node backup check` shows it"
            ));
        }
        Some(_) => {}
        None => output::note(
            "no backup was compared with this disk: that requires --config with a [backup] section and a reachable store",
        ),
    }
}

/// Fails if this node is not a member, or if there is nothing to recover from.
fn check_recoverable(identity: &Identity, salvaged: &SalvagedReplica, others: &[OtherMember]) -> Result<(), Failure> {
    let node_id = identity.node_id;
    match salvaged.state().member(node_id) {
        None => Err(Failure::bad_input(format!("node {node_id} is not a member in the state on this disk"))),
        Some(member) if member.removed_at.is_some() => {
            Err(Failure::bad_input(format!("node {node_id} was removed from the cluster: recover another node")))
        }
        Some(_) if others.is_empty() && salvaged.damage().is_empty() => Err(Failure::bad_input(format!(
            "nothing is lost: node {node_id} is the only member and is not damaged; start it with `hodei-node run`"
        ))),
        Some(_) => Ok(()),
    }
}

#[derive(Default)]
pub struct JobCounts {
    pub waiting: usize,
    pub running: usize,
    pub ended: usize,
}

pub fn count_jobs(state: &State) -> JobCounts {
    let mut counts = JobCounts::default();
    for job in state.jobs_newest_first(None) {
        match job.state {
            JobState::Pending => counts.waiting += 1,
            JobState::Scheduled | JobState::Running => counts.running += 1,
            _ => counts.ended += 1,
        }
    }
    counts
}

fn summary(identity: &Identity, salvaged: &SalvagedReplica, others: &[OtherMember]) -> String {
    let position = salvaged.position();
    let JobCounts { waiting, running, ended } = count_jobs(salvaged.state());
    let mut text = format!(
        "node {} of cluster {} has entries up to {} of term {}: {waiting} pending jobs, {running} running, {ended} finished",
        identity.node_id, identity.cluster_id, position.index, position.term
    );

    for damage in salvaged.damage() {
        let _ = write!(text, "\ndamaged: {damage}");
    }
    if !others.is_empty() {
        let _ = write!(text, "\nnodes that will be removed: {}", format_members(others));
    }
    text
}

fn format_members(others: &[OtherMember]) -> String {
    let named: Vec<_> = others.iter().map(|other| format!("node {} ({})", other.node, other.address)).collect();
    named.join(", ")
}

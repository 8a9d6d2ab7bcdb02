//! `restore`: restores a cluster from a backup after all nodes were lost.

use std::{fmt::Write as _, time::Duration};

use hodei_cli::{
    Global,
    exit::{CommandResult, Failure},
    output,
};
use hodei_server::{
    data_dir::Identity,
    startup::{recovery::RECOVERING, restore::OpenedBackup},
};

use super::{
    backup::source::SourceArgs,
    init::set_default,
    recover::{JobCounts, count_jobs},
    serve::{Listen, Node},
};
use crate::args::NodeArgs;

/// Restore a cluster from a backup, after all nodes were lost
///
/// What happened after the backup is lost. Without --accept-data-loss, this command shows what the backup has and changes
/// nothing. If the disk of any node can still be read, use `recover` there: it loses less.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node restore s3://acme-backup/hodei --key operator.key --advertise a:50051\n  hodei-node restore s3://acme-backup/hodei --key operator.key --advertise a:50051 --accept-data-loss\n\ndocs/operate/backups.md has all steps."
)]
pub struct Args {
    #[command(flatten)]
    source: SourceArgs,
    #[command(flatten)]
    node: NodeArgs,
    /// Accept the loss of all changes after the backup
    #[arg(long)]
    accept_data_loss: bool,
    /// Restore even if the backup location shows that the cluster was running recently
    #[arg(long)]
    force: bool,
    /// For a restore drill: create a separate cluster without backups, alerts, providers or secrets, and with paused schedules
    #[arg(long)]
    as_copy: bool,
}

impl Args {
    pub async fn run(self, _: &Global) -> CommandResult {
        let Some(node) = self.node.open(&[], Listen::Never).await? else { return Ok(0) };
        if node.dir.identity()?.is_some() {
            return Err(Failure::bad_input(format!(
                "{} belongs to a node already: `recover` uses its data, which is usually newer than a backup; otherwise, specify an \
                 empty directory",
                node.dir.path().display()
            )));
        }

        let (identity, address) = match self.restore(&node).await {
            Ok(restored) => restored,
            Err(failure) => return node.abort(failure),
        };

        if self.as_copy {
            print_steps_for_copy(&node, &identity, &address);
        } else {
            print_next_steps(&node, &identity, &address);
            set_default(&node).await;
        }
        Ok(0)
    }

    /// Checks that the old cluster is gone, and writes the backup to the data directory. Returns the new node's
    /// identity and advertised address.
    async fn restore(&self, node: &Node) -> Result<(Identity, String), Failure> {
        let place = node.config.backup.as_ref().map(|backup| &backup.place);
        let source = self.source.find(place).await?;

        // Two live copies of a cluster would both run its jobs. So check the backup's location and the configured one
        // for recent activity, and then try to reach the old members.
        let must_be_dead = !self.force && !self.as_copy;
        if must_be_dead {
            source.check_dead().await?;
        }

        hodei_server::startup::recovery::discard(&node.dir)?;
        let opened = source.open(&self.source.key, &node.dir.join(RECOVERING)).await?;
        if must_be_dead && let Some(place) = place {
            opened.check_dead_in(place).await?;
        }
        let age = opened.age().ok_or_else(|| {
            Failure::bad_input(
                "this machine's clock is behind the time of the backup: set it first (timedatectl set-ntp true)",
            )
        })?;

        let alive = if self.as_copy { Vec::new() } else { opened.live_members(&node.dir).await? };
        if let Some(other) = alive.first() {
            return Err(Failure::bad_input(format!(
                "node {} at {} is still running, so its cluster is not lost; to abandon it, stop it first",
                other.node, other.address
            )));
        }

        output::note_lines(format_args!("{source}\n{}", summary(&opened)));
        let address = node.advertised_address(&[], Duration::ZERO).await?;
        let is_old_address = opened.manifest.members.iter().any(|member| member.address.eq_ignore_ascii_case(&address));
        if !is_old_address && !self.as_copy {
            output::note(format_args!(
                "{address} is not the address of a lost node: agents find the new node only if their --server names it"
            ));
        }
        if !self.accept_data_loss && !self.as_copy {
            return Err(Failure::bad_input(format!(
                "nothing was changed: changes in the {} since the backup will be lost; pass --accept-data-loss to continue",
                span(age)
            )));
        }

        node.save_settings()?;
        let identity = opened.write(&node.dir, &address, self.as_copy).await?;
        Ok((identity, address))
    }
}

fn print_steps_for_copy(node: &Node, identity: &Identity, address: &str) {
    // Suggest explicit ports, because the original cluster may be using the default ones.
    let port = address.rsplit(':').next().unwrap_or_default();
    let is_numeric = address.parse::<std::net::SocketAddr>().is_ok();
    let listen = if is_numeric { address.to_owned() } else { format!("0.0.0.0:{port}") };

    let dir = node.dir.path().display();
    output::note_lines(format_args!(
        "cluster {} is a copy. Start it with `hodei-node run --data-dir {dir} --listen {listen} --http off`.\n\
         commands need HODEI_SERVER={address} HODEI_IDENTITY={dir}/admin",
        identity.cluster_id
    ));
}

fn print_next_steps(node: &Node, identity: &Identity, address: &str) {
    output::note_lines(format_args!(
        "node {} at {address} is the only member now. Start it with `hodei-node run`, and let the other machines join \
         again with empty data directories.\nPending jobs are held: `hodei-node job release --restored` starts them.\n\
         Schedules do not catch up on the time since the backup: `hodei-node schedule list` shows missed runs.\n\
         {} is the identity of a new administrator.",
        identity.node_id,
        node.dir.join("admin").display()
    ));
}

/// Describes the content of a backup.
pub fn summary(opened: &OpenedBackup) -> String {
    let state = opened.state();
    let JobCounts { waiting, running, ended } = count_jobs(state);
    let about = &opened.manifest;
    let mut text = format!("cluster {}", about.cluster);
    if let Some(age) = opened.age() {
        let _ = write!(text, ", {} old", span(age));
    }

    let _ = write!(
        text,
        "\njobs: {waiting} pending, {running} running, {ended} finished; agents: {}",
        state.known_workers().count()
    );

    let (jobs, schedules) = state.count_bundle_users();
    if jobs + schedules > 0 {
        let _ = write!(
            text,
            "\nfiles: {jobs} jobs and {schedules} schedules have inputs, which backups do not contain; they fail unless the archive has them"
        );
    }

    let nodes: Vec<_> = about.members.iter().map(|member| format!("node {} ({})", member.id, member.address)).collect();
    let _ = write!(text, "\nnodes: {}", nodes.join(", "));
    text
}

/// Formats a duration, rounded down to whole seconds.
fn span(span: Duration) -> String {
    output::duration_text(Duration::from_secs(span.as_secs()))
}

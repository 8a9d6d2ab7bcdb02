//! The command tree.

mod audit;
mod ca;
mod cluster;
mod confirm;
mod debug;
mod dev;
mod doctor;
mod enroll;
mod events;
mod feature_level;
pub mod job;
mod key;
mod limit;
mod notify;
mod pipeline;
mod pool;
pub mod progress;
mod provider;
mod queue;
mod renew;
mod repeats;
mod resume;
mod same_user;
mod schedule;
mod scheduler;
mod secret;
pub mod signals;
pub mod slurm;
mod team;
mod template;
mod token;
mod transfer;
pub mod ui;
mod usage;
mod user;
mod worker;

use clap::Subcommand;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::{Global, exit::CommandFuture, renewal};

/// All commands.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run a whole cluster on this machine until Ctrl-C
    #[command(display_order = 0)]
    Dev(dev::Args),
    /// Open the dashboard in a browser
    Ui(ui::Args),
    /// Join a cluster as a user, with a token from its administrator
    #[command(visible_alias = "enrol")]
    Enroll(enroll::Args),
    /// Run and manage jobs
    #[command(subcommand)]
    Job(job::Command),
    /// Submit a Slurm batch script
    Sbatch(slurm::sbatch::Args),
    /// Run Slurm's commands, or link them for Snakemake, submitit and other tools
    #[command(subcommand, after_help = slurm::HELP)]
    Slurm(slurm::Command),
    /// Run and manage pipelines
    #[command(subcommand)]
    Pipeline(pipeline::Command),
    /// Manage cron schedules for jobs and pipelines
    #[command(subcommand)]
    Schedule(schedule::Command),
    /// Manage versioned pipeline templates
    #[command(subcommand)]
    Template(template::Command),
    /// Manage concurrency limits, quotas and fair-share weights
    #[command(subcommand)]
    Limit(limit::Command),
    /// Show core, GPU and memory hours by user, team, queue or pool
    Usage(usage::Args),
    /// List, drain and remove workers, the machines that run jobs
    #[command(subcommand)]
    Worker(worker::Command),
    /// Show how many jobs are pending, and why
    Queue(queue::Args),
    /// Configure the scheduler
    #[command(subcommand)]
    Scheduler(scheduler::Command),
    /// Show past events, and follow new ones
    Events(events::Args),
    /// Show who changed what, from the audit logs of all nodes
    Audit(audit::Args),
    /// Manage enrollment tokens for nodes, agents and users
    #[command(subcommand)]
    Token(token::Command),
    /// Manage users and administrators
    #[command(subcommand)]
    User(user::Command),
    /// Manage teams, whose members share jobs, secrets and workers
    #[command(subcommand)]
    Team(team::Command),
    /// Manage API keys for the HTTP API
    #[command(subcommand)]
    Key(key::Command),
    /// Renew the certificate of a user or an administrator
    Renew(renew::Args),
    /// Rotate the cluster's certificate authority
    #[command(subcommand)]
    Ca(ca::Command),
    /// Manage secrets for jobs
    #[command(subcommand)]
    Secret(secret::Command),
    /// Manage providers, which create workers on Docker, Kubernetes or a cloud
    #[command(subcommand)]
    Provider(provider::Command),
    /// Manage worker pools
    #[command(subcommand)]
    Pool(pool::Command),
    /// Manage the nodes of the cluster
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Check the cluster for problems
    Doctor(doctor::Args),
    /// Collect diagnostics
    #[command(subcommand)]
    Debug(debug::Command),
}

impl Command {
    pub fn run(self, global: &Global) -> CommandFuture<'_> {
        Box::pin(async move {
            let renewal = self.uses_identity().then(|| {
                let global = global.clone();
                AbortOnDropHandle::new(tokio::spawn(async move { renewal::renew_if_due(&global).await }))
            });

            let result = self.dispatch(global).await;
            if let Some(renewal) = renewal {
                let _ = timeout(renewal::EXIT_GRACE_PERIOD, renewal).await;
            }
            result
        })
    }

    fn dispatch(self, global: &Global) -> CommandFuture<'_> {
        match self {
            Self::Dev(args) => Box::pin(args.run(global)),
            Self::Ui(args) => Box::pin(args.run(global)),
            Self::Enroll(args) => Box::pin(args.run(global)),
            Self::Job(command) => command.run(global),
            Self::Sbatch(args) => Box::pin(args.run(global)),
            Self::Slurm(command) => command.run(global),
            Self::Pipeline(command) => command.run(global),
            Self::Schedule(command) => command.run(global),
            Self::Template(command) => command.run(global),
            Self::Limit(command) => command.run(global),
            Self::Usage(args) => Box::pin(args.run(global)),
            Self::Worker(command) => command.run(global),
            Self::Queue(args) => Box::pin(args.run(global)),
            Self::Scheduler(command) => command.run(global),
            Self::Events(args) => Box::pin(args.run(global)),
            Self::Audit(args) => Box::pin(args.run(global)),
            Self::Token(command) => command.run(global),
            Self::User(command) => command.run(global),
            Self::Team(command) => command.run(global),
            Self::Key(command) => command.run(global),
            Self::Renew(args) => Box::pin(args.run(global)),
            Self::Ca(command) => command.run(global),
            Self::Secret(command) => command.run(global),
            Self::Provider(command) => command.run(global),
            Self::Pool(command) => command.run(global),
            Self::Cluster(command) => command.run(global),
            Self::Doctor(args) => Box::pin(args.run(global)),
            Self::Debug(command) => command.run(global),
        }
    }

    /// Whether the command calls the cluster with the user's identity. Only such commands renew the certificate.
    fn uses_identity(&self) -> bool {
        match self {
            Self::Dev(_) | Self::Enroll(_) | Self::Renew(_) => false,
            Self::Schedule(command) => !command.is_local(),
            Self::Ui(_)
            | Self::Job(_)
            | Self::Sbatch(_)
            | Self::Slurm(_)
            | Self::Pipeline(_)
            | Self::Template(_)
            | Self::Limit(_)
            | Self::Usage(_)
            | Self::Key(_)
            | Self::Worker(_)
            | Self::Queue(_)
            | Self::Scheduler(_)
            | Self::Events(_)
            | Self::Audit(_)
            | Self::Token(_)
            | Self::User(_)
            | Self::Team(_)
            | Self::Ca(_)
            | Self::Secret(_)
            | Self::Provider(_)
            | Self::Pool(_)
            | Self::Cluster(_)
            | Self::Doctor(_)
            | Self::Debug(_) => true,
        }
    }
}

//! `dev`: runs a whole cluster on loopback. It creates the cluster with the same commands as an operator, and removes
//! it on exit.

mod children;
mod directory;
mod images;

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use hodei_proto::v1::GetAvailableWorkersRequest;
use hodei_state::ids::Role;
use tokio::{
    signal::unix::{SignalKind, signal},
    sync::oneshot,
    time::{Instant, sleep},
};

use self::{
    children::Children,
    directory::{ClientDefault, ClusterDirectory},
};
use super::{token, ui::proxy::Proxy};
use crate::{
    Global,
    client::Client,
    exit::{CommandResult, Failure},
    output,
};

/// How long one process may take to become ready.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Tokens are passed in this environment variable, because other users of the machine can read arguments.
const TOKEN_VARIABLE: &str = "HODEI_TOKEN";
/// How long a token is valid. It is used at once.
const TOKEN_TTL: Duration = Duration::from_secs(300);

/// Run a whole cluster on this machine until Ctrl-C, which removes it.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node dev --nodes 3 --agents 2\n\nPrints `ready` once it accepts jobs; then, in another terminal:\n  hodei-node job run -- echo hello"
)]
pub struct Args {
    /// Number of nodes; three tolerate one failure, two tolerate none
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=7))]
    nodes: u16,
    /// Number of agents
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(0..=64))]
    agents: u16,
    /// Directory of the cluster; must be empty or not exist [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Number of jobs that each agent runs at once [default: the number of cores]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=100_000))]
    capacity: Option<u32>,
    /// For a program that owns the cluster: print how to reach it as JSON, leave the default cluster alone, and stop when
    /// stdin is closed
    #[arg(long)]
    embedded: bool,
}

impl Args {
    pub async fn run(self, _: &Global) -> CommandResult {
        let programs = Programs::find(self.agents > 0)?;
        let listen = |kind| signal(kind).map_err(|error| Failure::other(format!("cannot listen for signals: {error}")));
        let mut interrupt = listen(SignalKind::interrupt())?;
        let mut terminate = listen(SignalKind::terminate())?;
        let mut hangup = listen(SignalKind::hangup())?;

        let engine = images::engine();
        let directory = ClusterDirectory::create(self.data_dir.as_deref())?;
        let mut children = Children::new(&directory);
        let mut client_default = None;
        let result = tokio::select! {
            result = self.serve(&programs, &directory, &mut children, &mut client_default, engine.is_some()) => result,
            _ = interrupt.recv() => Ok(0),
            _ = terminate.recv() => Ok(0),
            _ = hangup.recv() => Ok(0),
            () = stdin_closed(), if self.embedded => Ok(0),
        };

        // Remove `client.toml` first, so that no command goes to a cluster that is shutting down.
        drop(client_default);
        children.stop().await;
        if let Some(engine) = engine {
            images::clear(engine, &programs.agent, &directory).await;
        }
        drop(directory);
        result
    }

    /// Starts the cluster and serves its dashboard. Returns only on failure, such as the loss of a majority of nodes.
    ///
    /// The caller owns `children` and `default`, so that it can clean up after cancelling this future. `has_images`
    /// says whether Docker is available for container jobs.
    async fn serve(
        &self,
        programs: &Programs,
        directory: &ClusterDirectory,
        children: &mut Children,
        default: &mut Option<ClientDefault>,
        has_images: bool,
    ) -> CommandResult {
        let addresses = free_addresses(self.nodes)?;
        start_nodes(programs, directory, children, &addresses, has_images).await?;
        let client = admin_client(directory, &addresses)?;
        self.start_agents(programs, directory, children, &client, &addresses).await?;
        if has_images {
            images::wait_ready(&client, &programs.agent).await;
        }

        let identity = directory.path().join("node1/admin");
        if !self.embedded {
            *default = ClientDefault::set(&addresses, &identity).await;
        }
        output::note(format_args!(
            "{} node(s) at {}, {} agent(s); everything is in {}, and Ctrl-C removes it",
            self.nodes,
            addresses.join(","),
            self.agents,
            directory.path().display()
        ));

        let dashboard = Proxy::open(client, 0).await?;
        output::note(format_args!("dashboard: {}", dashboard.url()));
        let access = serde_json::json!({"servers": addresses, "identity": path_string(&identity)?, "dashboard": dashboard.url()});
        output::line(&if self.embedded { access.to_string() } else { "ready".to_owned() })?;
        tokio::select! {
            failure = children.wait_for_quorum_loss() => Err(failure),
            failure = dashboard.serve() => Err(failure),
        }
    }

    /// Starts the agents, and waits until the cluster lists all of them as ready workers.
    async fn start_agents(
        &self,
        programs: &Programs,
        directory: &ClusterDirectory,
        children: &mut Children,
        client: &Client,
        addresses: &[String],
    ) -> Result<(), Failure> {
        for index in 0..usize::from(self.agents) {
            let name = format!("agent{}", index + 1);
            let token = token::create_token(client, Role::Agent, TOKEN_TTL, 1).await?;
            // Spread the agents over the nodes.
            let mut servers = addresses.to_vec();
            servers.rotate_left(index % addresses.len());
            let data_dir = path_string(&directory.path().join(&name))?;
            let arguments = ["--server", &servers.join(","), "--data-dir", &data_dir, "--drain-timeout", "1s"];
            let mut arguments: Vec<_> = arguments.into_iter().map(str::to_owned).collect();
            arguments.extend(self.capacity.map(|capacity| format!("--capacity={capacity}")));
            children.start(&name, &programs.agent, &arguments, &[(TOKEN_VARIABLE, token.reveal())])?;
        }

        let deadline = Instant::now() + START_TIMEOUT;
        while self.agents > 0 && count_ready_workers(client).await? < usize::from(self.agents) {
            if let Some(failure) = children.take_failure() {
                return Err(failure);
            }
            if Instant::now() >= deadline {
                return Err(Failure::unreachable("the agents did not become ready in time"));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Starts a node at each address, one after the other. The first creates the cluster, and the others join it.
async fn start_nodes(
    programs: &Programs,
    directory: &ClusterDirectory,
    children: &mut Children,
    addresses: &[String],
    has_images: bool,
) -> Result<(), Failure> {
    for (index, address) in addresses.iter().enumerate() {
        let name = format!("node{}", index + 1);
        let members = &addresses[..index];
        let mut arguments = Vec::new();
        let mut variables = Vec::new();

        if members.is_empty() {
            arguments.push("init".to_owned());
            if has_images {
                variables.push(("HODEI_DOCKER_ENABLED", "true".to_owned()));
            }
        } else {
            let client = admin_client(directory, members)?;
            let token = token::create_token(&client, Role::Node, TOKEN_TTL, 1).await?;
            arguments.extend(["join".into(), members.join(",")]);
            variables.push((TOKEN_VARIABLE, token.reveal()));
        }
        arguments.extend(["--data-dir".into(), path_string(&directory.path().join(&name))?]);
        arguments.extend(["--listen".into(), address.clone(), "--http".into(), "off".into()]);

        children.start(&name, &programs.node, &arguments, &variables)?;
        children.wait_ready(&name, START_TIMEOUT).await?;
    }
    Ok(())
}

/// Resolves at the end of stdin. Reads on its own thread, because a blocking task would delay the runtime's shutdown.
async fn stdin_closed() {
    let (reading, closed) = oneshot::channel::<()>();
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        drop(reading);
    });
    let _ = closed.await;
}

/// The paths of the node and agent executables.
struct Programs {
    node: PathBuf,
    agent: PathBuf,
}

impl Programs {
    fn find(needs_agent: bool) -> Result<Self, Failure> {
        let node = std::env::current_exe()
            .map_err(|error| Failure::other(format!("cannot find the path of this executable: {error}")))?;
        let agent = node.with_file_name("hodei-agent");
        if needs_agent && !agent.is_file() {
            return Err(Failure::other(format!("{} is missing: agents need it (or use --agents 0)", agent.display())));
        }
        Ok(Self { node, agent })
    }
}

/// A client with the identity of the new cluster's administrator.
fn admin_client(directory: &ClusterDirectory, addresses: &[String]) -> Result<Client, Failure> {
    let tls = hodei_client::pki::user_files::read_identity(&directory.path().join("node1/admin"))?;
    Ok(Client::new(addresses.to_vec(), Arc::clone(&tls), REQUEST_TIMEOUT))
}

async fn count_ready_workers(client: &Client) -> Result<usize, Failure> {
    let answer = client.read(&GetAvailableWorkersRequest { stale: false, ..Default::default() }).await?;
    Ok(answer.workers.iter().filter(|worker| worker.state == "Ready" && worker.gateway.is_some()).count())
}

/// Free ports on loopback. All sockets stay open until all ports are found, so that no port is found twice.
fn free_addresses(count: u16) -> Result<Vec<String>, Failure> {
    let fail = |error: std::io::Error| Failure::other(format!("no free port on loopback: {error}"));
    let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let held = (0..count).map(|_| TcpListener::bind(any)).collect::<Result<Vec<_>, _>>().map_err(fail)?;
    held.iter().map(|socket| Ok(socket.local_addr().map_err(fail)?.to_string())).collect()
}

fn path_string(path: &Path) -> Result<String, Failure> {
    path.to_str().map(str::to_owned).ok_or_else(|| Failure::bad_input(format!("{} is not valid UTF-8", path.display())))
}

//! `dev`: runs a whole cluster on loopback. It makes the cluster with the same commands as an operator, and removes it
//! at the end.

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
/// The variable that gives a token to a process. Other users of the machine can read arguments but not this.
const TOKEN: &str = "HODEI_TOKEN";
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
        let failed = |error: std::io::Error| Failure::other(format!("cannot listen for signals: {error}"));
        let mut ends = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()]
            .map(signal)
            .into_iter()
            .collect::<Result<Vec<_>, _>>()
            .map_err(failed)?;
        let [interrupt, terminate, hangup] = ends.as_mut_slice() else { return Ok(1) };
        let engine = images::engine();
        let directory = ClusterDirectory::make(self.data_dir.as_deref())?;
        let mut children = Children::new(&directory);
        let mut default = None;
        let ended = tokio::select! {
            ended = self.serve(&programs, &directory, &mut children, &mut default, engine.is_some()) => ended,
            _ = interrupt.recv() => Ok(0),
            _ = terminate.recv() => Ok(0),
            _ = hangup.recv() => Ok(0),
            () = stdin_closed(), if self.embedded => Ok(0),
        };
        // First remove the user's default, so that no command goes to a cluster that is about to end.
        drop(default);
        children.end().await;
        if let Some(engine) = engine {
            images::clear(engine, &programs.agent, &directory).await;
        }
        drop(directory);
        ended
    }

    /// Makes the cluster, and returns only when too many of its processes have ended.
    async fn serve(
        &self,
        programs: &Programs,
        directory: &ClusterDirectory,
        children: &mut Children,
        default: &mut Option<ClientDefault>,
        has_images: bool,
    ) -> CommandResult {
        let addresses = free_addresses(self.nodes)?;
        for (index, address) in addresses.iter().enumerate() {
            let name = format!("node{}", index + 1);
            let mut arguments = vec!["init".to_owned()];
            let mut variables = Vec::new();
            if index > 0 {
                let client = client(directory, &addresses[..index])?;
                let token = token::make(&client, Role::Node, TOKEN_TTL, 1).await?;
                let known = addresses[..index].join(",");
                arguments = vec!["join".into(), known];
                variables.push((TOKEN, token.reveal()));
            }
            arguments.extend(["--data-dir".into(), text(&directory.path().join(&name))?]);
            arguments.extend(["--listen".into(), address.clone(), "--http".into(), "off".into()]);
            if index == 0 && has_images {
                variables.push(("HODEI_DOCKER_ENABLED", "true".to_owned()));
            }
            children.start(&name, &programs.node, &arguments, &variables)?;
            children.ready(&name, START_TIMEOUT).await?;
        }
        let client = client(directory, &addresses)?;
        self.start_agents(programs, directory, children, &client, &addresses).await?;
        if has_images {
            images::ready(&client, &programs.agent).await;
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
        let page = Proxy::open(client, 0).await?;
        output::note(format_args!("dashboard: {}", page.url()));
        let access = serde_json::json!({"servers": addresses, "identity": text(&identity)?, "dashboard": page.url()});
        output::line(&if self.embedded { access.to_string() } else { "ready".to_owned() })?;
        tokio::select! {
            outlived = children.outlived() => Err(outlived),
            broken = page.serve() => Err(broken),
        }
    }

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
            let token = token::make(client, Role::Agent, TOKEN_TTL, 1).await?;
            // Each agent begins with another node.
            let mut servers = addresses.to_vec();
            servers.rotate_left(index % addresses.len());
            let data_dir = text(&directory.path().join(&name))?;
            let arguments = ["--server", &servers.join(","), "--data-dir", &data_dir, "--drain-timeout", "1s"];
            let mut arguments: Vec<_> = arguments.into_iter().map(str::to_owned).collect();
            arguments.extend(self.capacity.map(|capacity| format!("--capacity={capacity}")));
            children.start(&name, &programs.agent, &arguments, &[(TOKEN, token.reveal())])?;
        }
        let deadline = Instant::now() + START_TIMEOUT;
        while self.agents > 0 && workers(client).await? < usize::from(self.agents) {
            if let Some(failure) = children.failed() {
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

/// Reads on a thread of its own, because the runtime would wait for a blocking task at the exit.
async fn stdin_closed() {
    let (reading, closed) = oneshot::channel::<()>();
    std::thread::spawn(move || {
        let _ = std::io::copy(&mut std::io::stdin(), &mut std::io::sink());
        drop(reading);
    });
    let _ = closed.await;
}

/// The programs that a cluster is made of.
struct Programs {
    node: PathBuf,
    agent: PathBuf,
}

impl Programs {
    fn find(agents: bool) -> Result<Self, Failure> {
        let node = std::env::current_exe()
            .map_err(|error| Failure::other(format!("cannot find the path of this executable: {error}")))?;
        let agent = node.with_file_name("hodei-agent");
        if agents && !agent.is_file() {
            return Err(Failure::other(format!("{} is missing: agents need it (or use --agents 0)", agent.display())));
        }
        Ok(Self { node, agent })
    }
}

/// An administrator's client of the cluster that is being made.
fn client(directory: &ClusterDirectory, addresses: &[String]) -> Result<Client, Failure> {
    let tls = hodei_client::pki::person_files::read_identity(&directory.path().join("node1/admin"))?;
    Ok(Client::to(addresses.to_vec(), Arc::clone(&tls), REQUEST_TIMEOUT))
}

/// How many workers take jobs.
async fn workers(client: &Client) -> Result<usize, Failure> {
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

fn text(path: &Path) -> Result<String, Failure> {
    path.to_str().map(str::to_owned).ok_or_else(|| Failure::bad_input(format!("{} is not valid UTF-8", path.display())))
}

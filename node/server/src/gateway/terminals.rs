//! Commands that users run inside running jobs.
//!
//! ```text
//! client ══ Open ══► any node ══ OpenTerminal ══► the worker's gateway ── ticket ──► agent
//!                                                        ◄═══════ Terminal ═══════════╝
//! ```
//!
//! The agent opens a separate connection for each command, so a slow reader delays neither heartbeats nor logs.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::{StreamExt as _, stream::BoxStream};
use hodei_common::background::Background;
use hodei_proto::v1::{OpenTerminal, TerminalInput, TerminalOutput, terminal_output::Kind};
use hodei_state::ids::WorkerId;
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{sleep, timeout},
};
use tonic::Status;

use super::relay::WorkerOrder;
use crate::error;

/// How many messages may wait for a slow reader.
const QUEUE_CAPACITY: usize = 64;
/// How long an agent may take to connect for a command.
const AGENT_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The messages of a client.
pub type Inputs = BoxStream<'static, Result<TerminalInput, Status>>;
/// The messages of an agent.
pub type Outputs = BoxStream<'static, Result<TerminalOutput, Status>>;

/// Pairs clients with agents. Cheap to clone.
#[derive(Clone, Default)]
pub struct Terminals {
    inner: Arc<Mutex<Inner>>,
}

#[derive(Default)]
struct Inner {
    /// The agents that are connected to this node.
    agents: HashMap<WorkerId, mpsc::Sender<WorkerOrder>>,
    /// The clients whose agents have not connected yet, by ticket.
    waiting: HashMap<String, Client>,
}

struct Client {
    worker: WorkerId,
    inputs: Inputs,
    outputs: mpsc::Sender<Result<TerminalOutput, Status>>,
}

impl Terminals {
    /// Registers the session of a worker that has attached to this node.
    pub fn register(&self, worker: WorkerId, orders: mpsc::Sender<WorkerOrder>) {
        self.inner.lock().agents.insert(worker, orders);
    }

    /// Unregisters a worker's session, unless a newer one has replaced it.
    pub fn unregister(&self, worker: WorkerId, orders: &mpsc::Sender<WorkerOrder>) {
        let mut inner = self.inner.lock();
        if inner.agents.get(&worker).is_some_and(|known| known.same_channel(orders)) {
            inner.agents.remove(&worker);
        }
    }

    /// The session of a worker that is connected to this node.
    pub fn session(&self, worker: WorkerId) -> Option<mpsc::Sender<WorkerOrder>> {
        self.inner.lock().agents.get(&worker).cloned()
    }

    /// Orders an agent to run a command, and returns the command's output.
    ///
    /// # Errors
    /// The worker is not connected to this node.
    pub fn open(
        &self,
        background: &Background,
        worker: WorkerId,
        order: OpenTerminal,
        inputs: Inputs,
    ) -> Result<mpsc::Receiver<Result<TerminalOutput, Status>>, Status> {
        let (outputs, receiver) = mpsc::channel(QUEUE_CAPACITY);
        // The client waits under a random ticket, which the agent presents when it connects for the command.
        let ticket = format!("{:032x}", rand::random::<u128>());
        let agent = self.session(worker);
        self.inner.lock().waiting.insert(ticket.clone(), Client { worker, inputs, outputs });

        let order = OpenTerminal { ticket: ticket.clone(), ..order };
        if agent.is_none_or(|agent| agent.try_send(WorkerOrder::OpenTerminal(Box::new(order))).is_err()) {
            self.inner.lock().waiting.remove(&ticket);
            return Err(error::unavailable(format!("worker {worker} is not connected now")));
        }

        // Fail the client's request if the agent does not claim the ticket in time.
        let terminals = self.clone();
        let stop = background.stop_token().clone();
        background.spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = sleep(AGENT_CONNECT_TIMEOUT) => {}
            }
            let client = terminals.inner.lock().waiting.remove(&ticket);
            if let Some(client) = client {
                let _ = client.outputs.try_send(Err(error::unavailable(format!("worker {worker} does not answer"))));
            }
        });
        Ok(receiver)
    }

    /// Serves the connection that an agent has opened for a command. Returns the client's input for the agent.
    pub fn serve(
        &self,
        background: &Background,
        worker: WorkerId,
        mut outputs: Outputs,
    ) -> mpsc::Receiver<Result<TerminalInput, Status>> {
        let (to_agent, receiver) = mpsc::channel(QUEUE_CAPACITY);
        let terminals = self.clone();
        let stop = background.stop_token().clone();

        let serving = async move {
            let Ok(Some(Ok(TerminalOutput { kind: Some(Kind::Ticket(ticket)) }))) =
                timeout(AGENT_CONNECT_TIMEOUT, outputs.next()).await
            else {
                return;
            };

            let client = terminals.inner.lock().waiting.remove(&ticket);
            let Some(client) = client.filter(|client| client.worker == worker) else {
                let _ = to_agent.send(Err(error::failed_precondition("no client is waiting for this command"))).await;
                return;
            };
            forward(client, outputs, to_agent).await;
        };

        background.spawn(async move {
            tokio::select! {
                () = stop.cancelled() => {}
                () = serving => {}
            }
        });
        receiver
    }
}

/// Forwards messages in both directions until the agent's output ends or the client disconnects.
async fn forward(client: Client, mut outputs: Outputs, to_agent: mpsc::Sender<Result<TerminalInput, Status>>) {
    let mut inputs = client.inputs;
    let forward_input = async move {
        while let Some(Ok(input)) = inputs.next().await {
            if to_agent.send(Ok(input)).await.is_err() {
                break;
            }
        }
        // Closing the agent's stream hangs up the command. Its remaining output is still forwarded.
        drop(to_agent);
        std::future::pending::<()>().await;
    };

    let forward_output = async {
        while let Some(Ok(output)) = outputs.next().await {
            if client.outputs.send(Ok(output)).await.is_err() {
                break;
            }
        }
    };

    tokio::select! {
        () = forward_input => {}
        () = forward_output => {}
        // Notices a disconnected client even if the command neither reads nor writes.
        () = client.outputs.closed() => {}
    }
}

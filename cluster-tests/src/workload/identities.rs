//! Clients that enroll as agents, use their identity at any node, are removed, and then try to use the identity at
//! every node.
//!
//! Only agents do this; no user is revoked during a run. They send requests that need a log entry, so that a lagging
//! node gives the same answer as any other. The requests of nodes need no log entry, and a node that does not know of a
//! removal yet may serve them. So a removed node's identity is tried only after all faults are healed.

use std::{collections::HashMap, net::SocketAddr, time::Duration};

use hodei_proto::v1::{
    Capacity, DrainWorker, Position, PullLogRequest, RegisterRequest, Role, UnregisterWorkerRequest,
    UpdateWorkerStatusRequest, peer_service_client::PeerServiceClient, update_worker_status_request::Wish,
    worker_agent_service_client::WorkerAgentServiceClient,
};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tonic::{Status, transport::Channel};
use uuid::Uuid;

use super::tokens::{self, NewToken, Party, Token};
use crate::{
    Client,
    context::{NodeEndpoint, RunContext, within},
    history::{Call, Reply, Request},
};

/// The delay before the next agent is enrolled.
const ENROLL_INTERVAL: Duration = Duration::from_millis(3_000);
/// How many times a client sends a request that gets no answer.
const MAX_TRIES: u32 = 3;
/// How many of the removed agents send their requests to every node again at the end of the run.
const RETURNING_AGENTS: usize = 3;

/// A request that an agent may send, and that must be refused after the agent's removal.
#[derive(Clone, Copy, Debug)]
enum AgentRequest {
    /// Opens its session again.
    Register,
    /// Opens a new session, as a restarted agent does.
    RegisterAnew,
    /// Asks for no more jobs.
    Drain,
    /// Ends its session.
    Unregister,
    /// Asks for its certificate again.
    Enroll,
    /// Asks for another identity, with the same key and a token that still has a use left.
    EnrollAnew,
}

/// The requests that an agent sends before its removal.
const BEFORE_REMOVAL: [AgentRequest; 3] = [AgentRequest::Register, AgentRequest::RegisterAnew, AgentRequest::Drain];
const ALL_REQUESTS: [AgentRequest; 6] = [
    AgentRequest::Register,
    AgentRequest::RegisterAnew,
    AgentRequest::Drain,
    AgentRequest::Unregister,
    AgentRequest::Enroll,
    AgentRequest::EnrollAnew,
];

/// An enrolled agent. It has connections of its own, which stay open after its removal.
#[derive(Debug)]
pub struct Agent {
    /// The identity: `role/id`.
    key: String,
    session: String,
    token: Token,
    party: Party,
    certificate: String,
    ca: String,
    connections: HashMap<SocketAddr, Client>,
}

/// Enrolls, uses and removes one agent after the other, until the run is quiet and at least one was removed. Returns
/// the removed agents.
pub async fn enroll_and_remove(context: RunContext) -> Vec<Agent> {
    let (proc, mut rng) = context.process();
    let (remover, _) = context.process();
    let mut removed: Vec<Agent> = Vec::new();

    while !context.is_quiet() || removed.is_empty() {
        if let Some(mut agent) = enroll_agent(&context, proc, &mut rng).await {
            // The agent opens a session and sends one more request while its identity is valid.
            for wanted in [AgentRequest::Register, BEFORE_REMOVAL[rng.random_range(0..BEFORE_REMOVAL.len())]] {
                agent.call(&context, proc, context.any_node(&mut rng), wanted).await;
            }

            let key = agent.key.clone();
            // The agent sends a request while it is being removed.
            let concurrent_call = agent.call(&context, proc, context.any_node(&mut rng), AgentRequest::Register);
            let mut remover_rng = SmallRng::from_rng(&mut rng);
            let (is_removed, ()) = tokio::join!(remove(&context, remover, &key, &mut remover_rng), concurrent_call);

            // After the removal, every node must refuse the agent.
            if is_removed {
                for endpoint in context.endpoints() {
                    agent.call(&context, proc, endpoint, any_request(&mut rng)).await;
                }
                removed.push(agent);
            }
        }

        // An agent that was removed earlier tries again.
        if !removed.is_empty() {
            let index = rng.random_range(0..removed.len());
            removed[index].call(&context, proc, context.any_node(&mut rng), any_request(&mut rng)).await;
        }
        RunContext::pause(&mut rng, ENROLL_INTERVAL).await;
    }
    removed
}

fn any_request(rng: &mut SmallRng) -> AgentRequest {
    ALL_REQUESTS[rng.random_range(0..ALL_REQUESTS.len())]
}

/// The agents that were removed last send every request to every node once more.
pub async fn try_again(context: &RunContext, proc: u32, removed: &mut [Agent]) {
    for agent in removed.iter_mut().rev().take(RETURNING_AGENTS) {
        for endpoint in context.endpoints() {
            for wanted in ALL_REQUESTS {
                agent.call(context, proc, endpoint, wanted).await;
            }
        }
    }
}

/// Uses the identity of a removed node to read a log at every node. All nodes must know of the removal by then.
pub async fn try_as_node(context: &RunContext, proc: u32, id: u64, [ca, certificate, key]: &[String; 3]) {
    for endpoint in context.endpoints() {
        let client = context.client_with_identity(endpoint, ca, certificate, key);
        let call = Call { rpc: "PeerService/PullLog".to_owned() };
        let open = context.history().invoke(proc, endpoint.id, &format!("node/{id}"), Request::Call(call));
        let request =
            PullLogRequest { job_id: Uuid::now_v7().to_string(), attempt: 1, from_sequence: 1, ..Default::default() };
        let mut service = PeerServiceClient::new(client.channel());
        let answer = within(service.pull_log(RunContext::ask(request))).await;
        open.answer(&answer, |_| (Reply::Call, None));
    }
}

/// Enrolls an agent. `None` if there was no answer.
pub(super) async fn enroll_agent(context: &RunContext, proc: u32, rng: &mut SmallRng) -> Option<Agent> {
    // One of the two uses is left for `EnrollAnew`.
    let new_token = NewToken { role: Role::Agent, uses: 2, ttl: tokens::LONG_TTL };
    let token = tokens::create(context, proc, context.any_node(rng), new_token, rng).await.ok()?;
    let party = Party::new(rng);
    for _ in 0..MAX_TRIES {
        if let Ok(done) = tokens::enroll(context, proc, context.any_node(rng), &token, &party).await {
            return Some(Agent {
                key: tokens::identity(&done),
                session: Uuid::now_v7().to_string(),
                token,
                party,
                certificate: done.certificate_pem,
                ca: done.ca_bundle_pem,
                connections: HashMap::new(),
            });
        }
    }
    None
}

/// Removes an agent, as an administrator. Returns whether the removal was acknowledged.
pub(super) async fn remove(context: &RunContext, proc: u32, key: &str, rng: &mut SmallRng) -> bool {
    for _ in 0..MAX_TRIES {
        let endpoint = context.any_node(rng);
        let open = context.history().invoke(proc, endpoint.id, key, Request::Revoke);
        let worker_id = key.rsplit('/').next().unwrap_or_default().to_owned();
        let wish = UnregisterWorkerRequest { worker_id, force: true, ..UnregisterWorkerRequest::default() };
        let mut client = WorkerAgentServiceClient::new(context.client(endpoint, proc).channel());
        let answer = within(client.unregister_worker(RunContext::ask(wish))).await.map(tonic::Response::into_inner);
        open.answer(&answer, |done| (Reply::Revoke, done.position));
        if answer.is_ok() {
            return true;
        }
    }
    false
}

impl Agent {
    /// The identity: `role/id`.
    pub(super) fn key(&self) -> &str {
        &self.key
    }

    pub(super) fn id(&self) -> &str {
        self.key.rsplit('/').next().unwrap_or_default()
    }

    /// Opens a session.
    pub(super) async fn register(
        &mut self,
        context: &RunContext,
        proc: u32,
        endpoint: NodeEndpoint,
        wish: RegisterRequest,
    ) -> Result<(), Status> {
        let call = Call { rpc: rpc_name(AgentRequest::Register).to_owned() };
        let open = context.history().invoke(proc, endpoint.id, &self.key, Request::Call(call));
        let answer = within(self.client_at(context, endpoint).register(RunContext::ask(wish)))
            .await
            .map(tonic::Response::into_inner);
        open.answer(&answer, |done| (Reply::Call, done.position));
        answer.map(drop)
    }

    /// Sends a request, and records it with its answer.
    async fn call(&mut self, context: &RunContext, proc: u32, endpoint: NodeEndpoint, wanted: AgentRequest) {
        let call = Call { rpc: rpc_name(wanted).to_owned() };
        let open = context.history().invoke(proc, endpoint.id, &self.key, Request::Call(call));
        let answer = self.send(context, endpoint, wanted).await;
        open.answer(&answer, |position| (Reply::Call, *position));
    }

    async fn send(
        &mut self,
        context: &RunContext,
        endpoint: NodeEndpoint,
        request_kind: AgentRequest,
    ) -> Result<Option<Position>, Status> {
        if matches!(request_kind, AgentRequest::RegisterAnew) {
            self.session = Uuid::now_v7().to_string();
        }

        let mut client = self.client_at(context, endpoint);
        match request_kind {
            AgentRequest::Register | AgentRequest::RegisterAnew => {
                let call = client.register(RunContext::ask(registration(&self.session)));
                within(call).await.map(|response| response.into_inner().position)
            }
            AgentRequest::Drain => {
                let request_id = Uuid::now_v7().to_string();
                let wish = Some(Wish::Drain(DrainWorker { request_id, ..DrainWorker::default() }));
                let session_id = self.session.clone();
                let wish = UpdateWorkerStatusRequest { wish, session_id, ..UpdateWorkerStatusRequest::default() };
                within(client.update_worker_status(RunContext::ask(wish)))
                    .await
                    .map(|response| response.into_inner().position)
            }
            AgentRequest::Unregister => {
                let session_id = self.session.clone();
                let wish = UnregisterWorkerRequest { session_id, ..UnregisterWorkerRequest::default() };
                within(client.unregister_worker(RunContext::ask(wish)))
                    .await
                    .map(|response| response.into_inner().position)
            }

            // An enrollment uses the token instead of the identity.
            AgentRequest::Enroll | AgentRequest::EnrollAnew => {
                let mut request = self.party.request(&self.token);
                if matches!(request_kind, AgentRequest::EnrollAnew) {
                    request.nonce = Uuid::new_v4().as_bytes().to_vec();
                }
                let mut anonymous_client = context.client_without_identity(endpoint).cluster();
                within(anonymous_client.enroll(RunContext::ask(request)))
                    .await
                    .map(|response| response.into_inner().position)
            }
        }
    }

    /// A client with the agent's identity. Its connection stays open after the agent's removal.
    pub(super) fn client_at(
        &mut self,
        context: &RunContext,
        endpoint: NodeEndpoint,
    ) -> WorkerAgentServiceClient<Channel> {
        let Self { ca, certificate, party, .. } = self;
        let connect = || context.client_with_identity(endpoint, ca, certificate, &party.key);
        WorkerAgentServiceClient::new(self.connections.entry(endpoint.address).or_insert_with(connect).channel())
    }
}

fn rpc_name(wanted: AgentRequest) -> &'static str {
    match wanted {
        AgentRequest::Register | AgentRequest::RegisterAnew => "WorkerAgentService/Register",
        AgentRequest::Drain => "WorkerAgentService/UpdateWorkerStatus",
        AgentRequest::Unregister => "WorkerAgentService/UnregisterWorker",
        AgentRequest::Enroll | AgentRequest::EnrollAnew => "ClusterService/Enroll",
    }
}

/// A request to open a session. The agent never opens a worker stream for the session, so it gets no job.
fn registration(session: &str) -> RegisterRequest {
    let capacity = Some(Capacity { slots: 1, ..Capacity::default() });
    RegisterRequest { session_id: session.to_owned(), capacity, ..RegisterRequest::default() }
}

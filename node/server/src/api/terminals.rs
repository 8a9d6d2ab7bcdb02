//! `TerminalService`: commands inside running jobs, stdin for jobs, forwarded ports, and links between gang members.

use std::sync::Arc;

use futures::{Stream, StreamExt as _};
use hodei_api_types::convert::{from_proto, to_proto};
use hodei_common::background::Background;
use hodei_proto::v1::{
    JobSelector, OpenTerminal, ResumableCommand, TerminalEnd, TerminalInput, TerminalOutput, terminal_input::Kind,
    terminal_output,
};
use hodei_raft::{Handle, Topic};
use hodei_state::{
    State,
    access::OwnedObject,
    agent,
    gang::GangAccessError,
    ids::{JobId, NodeId, WorkerId},
    job::JobState,
    registry::Worker,
};
use tokio::{
    sync::mpsc,
    time::{Duration, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::{Call, ResponseStream, request::find};
use crate::{
    audit, error,
    gateway::terminals::{Inputs, Terminals as Gateway},
    members::Members,
};

const FIRST_MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request waits for its job to start. After that, the client retries.
const JOB_START_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_ARGUMENTS: usize = 1_000;
const MAX_COMMAND_BYTES: usize = 100_000;
const MAX_COMMAND_ID_BYTES: usize = 64;
/// Just below the limit of Linux for one variable.
const MAX_ENV_BYTES: usize = 130_000;

#[derive(Clone)]
pub struct Terminals {
    pub handle: Handle,
    /// The agents connected to this node.
    pub gateway: Gateway,
    pub members: Arc<dyn Members>,
    pub background: Background,
}

impl Terminals {
    /// Runs a command inside a running job, attaches to its stdin, or connects to one of its ports. Allowed for the
    /// job's owner. Also allowed for administrators, unless the job has copied its owner's environment variables.
    ///
    /// # Errors
    /// Bad input, no such job, the job does not run or takes no input, the caller may not enter it, no quorum.
    pub async fn open(
        &self,
        call: Call,
        inputs: impl Stream<Item = Result<TerminalInput, Status>> + Send + 'static,
    ) -> Result<ResponseStream<TerminalOutput>, Status> {
        let (open, inputs) = receive_open(inputs.boxed()).await?;
        validate(&open)?;

        let state = call.view(&self.handle, false).await?.state;
        let id = find::job(&state, open.job.as_ref(), call.caller)?;
        let opened = self.open_in(call, state, id, open, inputs).await;
        // Fallback for the audit log, in case `open_in` failed before it recorded the job and its worker.
        audit::record_object(|| Some(id.to_string()));
        opened
    }

    /// Checks that the caller may enter the job `id`, and relays the terminal to the agent of its running attempt.
    async fn open_in(
        &self,
        call: Call,
        state: State,
        id: JobId,
        open: OpenTerminal,
        inputs: Inputs,
    ) -> Result<ResponseStream<TerminalOutput>, Status> {
        let unknown = || error::not_found(error::code::UNKNOWN_JOB, format!("no job {id}"));
        state.job(id).ok_or_else(unknown)?;
        call.check_owner(&state, OwnedObject::Terminal(id))?;
        state.check_env(call.caller, id).map_err(|refusal| error::refusal(&refusal))?;

        // Attaching to stdin waits for the job to start. If the job has already ended, the terminal ends at once.
        let state = if open.attach { self.wait_until_started(id).await? } else { state };
        let id = entered_job(&state, id);
        let job = state.job(id).ok_or_else(unknown)?;
        if open.attach && job.state.is_terminal() {
            let (sender, answers) = mpsc::channel(1);
            let _ =
                sender.try_send(Ok(TerminalOutput { kind: Some(terminal_output::Kind::End(TerminalEnd::default())) }));
            return Ok(answers);
        }

        let live = state.attempt(id, job.attempt).filter(|attempt| attempt.end.is_none());
        let Some(attempt) = live.filter(|attempt| attempt.started_at.is_some()) else {
            let is_array = state.array(id).is_some_and(|array| !array.is_gang());
            let hint = if is_array { "; name one of its tasks" } else { "" };
            return Err(error::failed_precondition(format!("job {id} is not running{hint}")));
        };
        let worker = state.worker(attempt.worker).ok_or_else(|| error::internal("an attempt without a worker"))?;
        check_agent_support(worker, &open)?;
        let gateway = worker.gateway.ok_or_else(|| error::unavailable("the job's worker is not connected now"))?;

        // Audit only the program's name, because its arguments may contain secrets.
        let target = match (open.port, &open.resumable) {
            (Some(port), _) => format!("port {}", port.number),
            (_, Some(resumable)) => resumable.command.first().map_or("a running command", String::as_str).to_owned(),
            (None, None) => open.command.first().map_or("its input", String::as_str).to_owned(),
        };
        audit::record_object(|| Some(format!("{id} on {}: {target}", worker.hostname)));

        let attempt = Some(to_proto::attempt_ref(&attempt.id));
        let job = Some(JobSelector { text: id.to_string() });
        let open = OpenTerminal { job, attempt, measure: false, history: false, to_program: false, ..open };
        let inputs = if state.team_of(id).is_some() { self.while_allowed(call, id, inputs) } else { inputs };
        self.relay(gateway, worker.id, open, inputs).await
    }

    /// Connects the agent of a gang member to the agent of the gang's first member (rank 0). This needs no quorum: a
    /// stale local state is safe, because the agent of rank 0 accepts only a link for its exact current attempt.
    ///
    /// # Errors
    /// The attempt is not a gang member on the caller's worker, the round is over, or rank 0 is unreachable.
    pub async fn attach_to_round(
        &self,
        call: Call,
        inputs: impl Stream<Item = Result<TerminalInput, Status>> + Send + 'static,
    ) -> Result<ResponseStream<TerminalOutput>, Status> {
        let (open, inputs) = receive_open(inputs.boxed()).await?;
        let member = from_proto::attempt(open.attempt.as_ref())?;

        let (target, worker, gateway) = self.handle.inspect(|state| {
            let target = state.first_rank_for(call.caller, member).map_err(|reason| match reason {
                GangAccessError::Unknown => error::unavailable("this node does not know the attempt"),
                GangAccessError::Foreign => error::not_allowed("the attempt is not a member of a gang on this worker"),
                GangAccessError::Ended => error::failed_precondition("the round is over"),
            })?;
            Ok::<_, Status>((target.id, target.worker, state.worker(target.worker).and_then(|worker| worker.gateway)))
        })?;

        let gateway = gateway.ok_or_else(|| error::unavailable("the worker of rank 0 is not connected now"))?;
        let to_program = self.handle.inspect(|state| state.interactive(target.job).is_some());
        let attempt = Some(to_proto::attempt_ref(&target));
        let open = OpenTerminal { attach: true, to_program, attempt, ..OpenTerminal::default() };
        self.relay(gateway, worker, open, inputs).await
    }

    /// Rechecks the caller's access for each input, so that the terminal closes once the caller leaves the job's team.
    fn while_allowed(&self, call: Call, id: JobId, inputs: Inputs) -> Inputs {
        let handle = self.handle.clone();
        inputs
            .map(move |input| handle.inspect(|state| call.check_owner(state, OwnedObject::Terminal(id))).and(input))
            .boxed()
    }

    /// Waits until an interactive job is running or has ended.
    async fn wait_until_started(&self, id: JobId) -> Result<State, Status> {
        let watched = self.handle.inspect(|state| state.first_rank_or_self(id));
        let mut changes = self.handle.subscribe(Topic::Job(watched));
        let starting = async {
            loop {
                changes.borrow_and_update();
                let state = self.handle.view().state;
                let interactive = state.interactive(id);
                if interactive.is_none_or(|options| !options.has_stdin && options.terminal.is_none()) {
                    let reason = format!("job {id} takes no input; `hodei-node job logs -f {id}` follows its output");
                    return Err(error::failed_precondition(reason));
                }
                let job = state.job(entered_job(&state, id));
                if job.is_none_or(|job| matches!(job.state, JobState::Running) || job.state.is_terminal()) {
                    return Ok(state);
                }
                changes.changed().await.map_err(|_| error::unavailable("the node is stopping"))?;
            }
        };

        let timed_out = || error::unavailable(format!("job {id} has not started yet"));
        timeout(JOB_START_TIMEOUT, starting).await.unwrap_or_else(|_| Err(timed_out()))
    }

    /// Opens a terminal for another node, which has already validated and authorized the request.
    ///
    /// # Errors
    /// The worker is not connected to this node.
    pub async fn open_for_peer(
        &self,
        inputs: impl Stream<Item = Result<TerminalInput, Status>> + Send + 'static,
    ) -> Result<ResponseStream<TerminalOutput>, Status> {
        let (open, inputs) = receive_open(inputs.boxed()).await?;
        let id = from_proto::attempt(open.attempt.as_ref())?;

        let state = self.handle.view().state;
        let worker = state.attempt(id.job, id.attempt).map(|attempt| attempt.worker);
        let worker = worker.ok_or_else(|| error::unavailable("this node does not know the job yet"))?;
        self.gateway.open(&self.background, worker, open, inputs)
    }

    /// Relays a terminal to a worker's agent, through its gateway if that is another node.
    pub(super) async fn relay(
        &self,
        gateway: NodeId,
        worker: WorkerId,
        open: OpenTerminal,
        inputs: Inputs,
    ) -> Result<ResponseStream<TerminalOutput>, Status> {
        if gateway == self.handle.node_id() {
            return self.gateway.open(&self.background, worker, open, inputs);
        }

        let (to_gateway, messages) = mpsc::channel(64);
        let _ = to_gateway.try_send(TerminalInput { kind: Some(Kind::Open(open)) });
        self.background.spawn(forward_inputs(self.background.stop_token().clone(), inputs, to_gateway));

        let unknown = || error::unavailable(format!("the address of node {gateway} is not known"));
        let channel = self.members.dedicated_channel(gateway).ok_or_else(unknown)?;
        let mut client = hodei_proto::v1::peer_service_client::PeerServiceClient::new(channel);
        let mut outputs = client.open_terminal(ReceiverStream::new(messages)).await?.into_inner();

        let (to_client, answers) = mpsc::channel(64);
        let stop = self.background.stop_token().clone();
        self.background.spawn(async move {
            let forwarding = async {
                loop {
                    let output = outputs.message().await;
                    let is_last = output.is_err();
                    let Some(output) = output.transpose() else { return };
                    if to_client.send(output).await.is_err() || is_last {
                        return;
                    }
                }
            };
            tokio::select! {
                () = stop.cancelled() => {}
                () = to_client.closed() => {}
                () = forwarding => {}
            }
        });
        Ok(answers)
    }
}

/// Rank 0 if `id` is a gang that has started, and otherwise `id`.
fn entered_job(state: &State, id: JobId) -> JobId {
    state.job(state.first_rank_or_self(id)).map_or(id, |job| job.id)
}

fn check_agent_support(worker: &Worker, open: &OpenTerminal) -> Result<(), Status> {
    let Worker { hostname: host, version, labels, .. } = worker;
    if open.port.is_some() && agent::version(labels) < agent::PORTS {
        return Err(error::failed_precondition(format!(
            "worker {host} runs hodei-agent {version}, which cannot forward ports: upgrade it"
        )));
    }
    if !labels.contains_key("hodei.agent") {
        return Err(error::failed_precondition(format!("not supported: worker {host} runs hodei-agent {version}")));
    }
    Ok(())
}

fn validate(open: &OpenTerminal) -> Result<(), Status> {
    if let Some(ResumableCommand { id, .. }) = &open.resumable {
        let is_id = (1..=MAX_COMMAND_ID_BYTES).contains(&id.len()) && id.chars().all(|c| c.is_ascii_alphanumeric());
        if !is_id || open.attach || open.port.is_some() || !open.command.is_empty() {
            let expected = "an id of up to 64 letters and digits, without `command`, `attach` and `port`";
            return Err(error::invalid("resumable", expected));
        }
    }

    if let Some(port) = open.port {
        let is_valid = u16::try_from(port.number).is_ok_and(|number| number > 0);
        if !is_valid || open.attach || !open.command.is_empty() {
            return Err(error::invalid("port", "a number from 1 to 65535, without `command` and `attach`"));
        }
        return Ok(());
    }

    let command = open.resumable.as_ref().map_or(&open.command, |resumable| &resumable.command);
    let bytes: usize = command.iter().map(String::len).sum();
    let is_command = command.first().is_some_and(|program| !program.is_empty());
    let is_reconnect = open.attach || (open.resumable.is_some() && command.is_empty());
    // A request either starts a command, or connects to something that already runs.
    if is_command == is_reconnect || command.len() > MAX_ARGUMENTS || bytes > MAX_COMMAND_BYTES {
        return Err(error::invalid("command", "a program, with up to 1,000 arguments of 100,000 bytes in all"));
    }

    let env_bytes: usize = open.env.iter().map(String::len).sum();
    let is_variable = |text: &String| text.find('=').is_some_and(|at| at > 0) && !text.contains('\0');
    if env_bytes > MAX_ENV_BYTES || !open.env.iter().all(is_variable) {
        return Err(error::invalid("env", "variables as NAME=VALUE, of up to 130,000 bytes in all"));
    }
    Ok(())
}

/// Forwards a client's messages until it disconnects.
async fn forward_inputs(stop: CancellationToken, mut inputs: Inputs, to: mpsc::Sender<TerminalInput>) {
    loop {
        let input = tokio::select! {
            () = stop.cancelled() => return,
            () = to.closed() => return,
            input = inputs.next() => input,
        };
        let Some(Ok(input)) = input else { return };
        if to.send(input).await.is_err() {
            return;
        }
    }
}

/// Receives the initial `Open` message, and returns it with the rest of the stream.
async fn receive_open(mut inputs: Inputs) -> Result<(OpenTerminal, Inputs), Status> {
    match timeout(FIRST_MESSAGE_TIMEOUT, inputs.next()).await {
        Ok(Some(Ok(TerminalInput { kind: Some(Kind::Open(open)) }))) => Ok((open, inputs)),
        Ok(Some(Err(status))) => Err(status),
        _ => Err(error::invalid("open", "the first message")),
    }
}

#[cfg(test)]
mod tests {
    use hodei_proto::v1::ForwardedPort;

    use super::*;

    #[test]
    fn variables_have_names_and_a_size_limit() {
        let open =
            |text: &str| OpenTerminal { command: vec!["sh".into()], env: vec![text.into()], ..OpenTerminal::default() };
        validate(&open("A=b=c")).unwrap();
        for bad in ["A", "=b", "A=\0", &"A=".repeat(MAX_ENV_BYTES)] {
            assert_eq!(hodei_api_types::error::detail(&validate(&open(bad)).unwrap_err()).unwrap().field, "env");
        }
    }

    #[test]
    fn a_resumable_command_has_an_id_and_comes_alone() {
        let open = |id: &str, command: &[&str]| {
            let command = command.iter().map(ToString::to_string).collect();
            let resumable = ResumableCommand { id: id.to_owned(), command, ..ResumableCommand::default() };
            OpenTerminal { resumable: Some(resumable), ..OpenTerminal::default() }
        };
        validate(&open("a1", &["sh"])).unwrap();
        validate(&open("a1", &[])).unwrap();

        for (bad, field) in [
            (open("", &[]), "resumable"),
            (open("a/1", &[]), "resumable"),
            (OpenTerminal { attach: true, ..open("a1", &[]) }, "resumable"),
            (open("a1", &[""]), "command"),
        ] {
            assert_eq!(hodei_api_types::error::detail(&validate(&bad).unwrap_err()).unwrap().field, field);
        }
    }

    #[test]
    fn a_port_is_in_range_and_comes_alone() {
        let open = |number| OpenTerminal {
            port: Some(ForwardedPort { number, only_check: false }),
            ..OpenTerminal::default()
        };
        validate(&open(65_535)).unwrap();
        let with_command = OpenTerminal { command: vec!["sh".to_owned()], ..open(22) };
        for bad in [open(0), open(65_536), OpenTerminal { attach: true, ..open(22) }, with_command] {
            assert_eq!(hodei_api_types::error::detail(&validate(&bad).unwrap_err()).unwrap().field, "port");
        }
    }
}

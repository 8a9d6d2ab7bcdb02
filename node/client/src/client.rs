//! A client's connection to the cluster, for the command line and for nodes that enroll. One request may try all
//! servers within one deadline.
//!
//! A request goes to one server. The same message, with the same ids, goes to the next server if the first one cannot
//! be reached or reports that it did nothing (`not_done`), or if its response is lost. This repeats until the deadline.
//! All tries of a write carry the same request id, so the cluster applies the change at most once.
//!
//! A definite answer ends the request. Without one, the result at the deadline is "unreachable" (exit code 69) if no
//! try can have had an effect, and "unknown" (75) if one may have had an effect. The refusal of an unsafe write is
//! unknown too after such a try, because that try may be its cause: a secret cannot be removed twice.
//!
//! If a server is slow to accept a connection, the next one is tried in parallel ([`race`]). The server that responded
//! is tried first the next time ([`crate::known_servers`]).

mod call;
pub mod download;
pub mod listing;
mod parts;
pub mod resuming;
pub mod submitter;
mod transfer;
mod unsafe_writes;
mod upload;

use std::{
    collections::BTreeSet,
    future::Future,
    io::{self, Write as _},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use hodei_api_types::error;
use hodei_common::{blocking::spawn_blocking, gap, retry::Rotation};
use hodei_proto::Rpc;
use hodei_state::{ids::RequestId, request::REPEAT_PERIOD_MS};
use parking_lot::Mutex;
use rustls::{AlertDescription, ClientConfig};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tonic::{Code, Response, Status, metadata::MetadataMap, transport::Channel};

use self::{
    call::{AnyCall, AnyResponse, Reply, erased, typed, unary},
    unsafe_writes::{PINNED_WRITES, UNSAFE_WRITES},
};
use crate::{
    failure::Failure,
    known_servers::KnownServers,
    net::{
        NOTE_KEY, REQUEST_ID_KEY, SERVERS_KEY,
        connector::{self, ConnectError, Traffic},
    },
    race,
};

/// The pause after each round over all servers.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The shortest time for one try, unless the deadline comes first.
const MIN_TRY_TIMEOUT: Duration = Duration::from_secs(1);

/// If less time than this is left, no further try begins. A try that times out may have had an effect, so it would turn
/// a definite failure into an unknown outcome.
const MIN_RETRY_TIME: Duration = Duration::from_millis(500);

/// How long to delay connecting to the server that the client has just failed over from. Without this delay, a nearby
/// node that cannot serve requests would win every connection race against distant nodes that can.
const RETURN_DELAY: Duration = Duration::from_secs(1);

/// The maximum time by which a server's deadline precedes the client's.
const MAX_RESPONSE_MARGIN: Duration = Duration::from_millis(250);

/// The timeout to send to the server. It is a little shorter than the client's, so that the response arrives in time.
fn server_timeout(client_timeout: Duration) -> Duration {
    client_timeout - (client_timeout / 10).min(MAX_RESPONSE_MARGIN)
}

/// A connection to one server, with the time that a call on it may take.
#[derive(Clone)]
pub struct Conn {
    /// The channel, for a generated client.
    pub channel: Channel,
    timeout: Option<Duration>,
    /// The id of a write.
    request_id: Option<RequestId>,
}

impl Conn {
    /// A request that carries its deadline, so that the node answers before the client gives up.
    pub fn request<T>(&self, message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        if let Some(timeout) = self.timeout {
            request.set_timeout(server_timeout(timeout));
        }
        if let Some(id) = self.request_id {
            request.metadata_mut().insert(REQUEST_ID_KEY, id.to_string().parse().expect("a UUID is ASCII"));
        }
        request
    }
}

/// The kind of a request, which decides what a try without a definite answer means.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestKind {
    Read,
    Write,
    /// A write that the cluster recognizes as repeated only for a limited time.
    UnsafeWrite,
    /// A repeatable write whose name the cluster pins only for a limited time.
    PinnedWrite,
    WriteOnce,
}

/// A client of the whole cluster.
pub struct Client {
    route: Mutex<Route>,
    known: Mutex<Option<KnownServers>>,
    tls: Arc<ClientConfig>,
    request_timeout: Duration,
    traffic: Traffic,
    /// Whether any node has responded. Until then, silence more likely means a wrong address than a network outage.
    was_answered: AtomicBool,
    /// The error of the latest try, if that try got no response.
    last_error: Mutex<Option<String>>,
    /// Held while connecting, so that concurrent requests share one channel.
    connecting: tokio::sync::Mutex<()>,
}

struct Route {
    servers: Rotation,
    /// The open channel to the current server.
    channel: Option<Channel>,
    /// The server that the client most recently failed over from.
    abandoned: Option<String>,
}

impl Client {
    /// Creates a client. `servers` must not be empty.
    pub fn new(servers: Vec<String>, tls: Arc<ClientConfig>, request_timeout: Duration) -> Self {
        Self {
            route: Mutex::new(Route { servers: Rotation::new(servers), channel: None, abandoned: None }),
            known: Mutex::new(None),
            tls,
            request_timeout,
            traffic: Traffic::Resumable,
            was_answered: AtomicBool::new(false),
            last_error: Mutex::new(None),
            connecting: tokio::sync::Mutex::new(()),
        }
    }

    /// Makes the client learn the cluster's members from responses, and save them in `known`.
    #[must_use]
    pub fn with_known_servers(self, known: Option<KnownServers>) -> Self {
        Self { known: Mutex::new(known), ..self }
    }

    /// Caps the request timeout.
    #[must_use]
    pub fn with_max_timeout(self, request_timeout: Duration) -> Self {
        Self { request_timeout: self.request_timeout.min(request_timeout), ..self }
    }

    /// Raises the request timeout to at least the given value.
    #[must_use]
    pub fn with_min_timeout(self, request_timeout: Duration) -> Self {
        Self { request_timeout: self.request_timeout.max(request_timeout), ..self }
    }

    /// Configures the client for streams that cannot be resumed: its connections survive a short network outage.
    /// Requests still fail over, because each try has its own timeout.
    #[must_use]
    pub fn for_sessions(self) -> Self {
        Self { traffic: Traffic::Sessions, ..self }
    }

    /// How long to keep trying to resume a stream or a transfer.
    fn resume_timeout(&self) -> Duration {
        self.request_timeout.max(gap::RESUME_TIMEOUT)
    }

    /// The error of the latest try, while the cluster is not responding.
    pub fn last_error(&self) -> Option<String> {
        self.last_error.lock().clone()
    }

    fn server_count(&self) -> usize {
        self.route.lock().servers.all().len()
    }

    /// Records which server has responded, and adds the members that its response names. Returns the known servers if
    /// they have changed and must be saved.
    fn learn(&self, server: &str, metadata: &MetadataMap) -> Option<KnownServers> {
        let members = metadata.get(SERVERS_KEY).and_then(|members| members.to_str().ok());
        let mut known = self.known.lock();
        let known = known.as_mut()?;
        let is_new = members.is_some_and(|members| known.learn(members));
        if !known.record_response(server) && !is_new {
            return None;
        }

        self.route.lock().servers.add(&known.all());
        Some(known.clone())
    }

    /// Sends a request that changes nothing.
    ///
    /// # Errors
    /// A definite refusal, or no answer within the request timeout (exit code 69).
    pub fn read<R: Rpc>(&self, request: &R) -> Reply<'_, R::Response> {
        typed(self.call(RequestKind::Read, self.request_timeout, unary(request)))
    }

    /// Like [`Client::read`], for requests that each node answers from its local state. If the first response fails
    /// `is_healthy`, asks the other nodes for a response that passes. Falls back to the first response.
    pub async fn read_from_healthy_node<R: Rpc>(
        &self,
        request: &R,
        is_healthy: fn(&R::Response) -> bool,
    ) -> Result<R::Response, Failure> {
        let first = self.read(request).await?;
        if is_healthy(&first) {
            return Ok(first);
        }

        for _ in 1..self.server_count() {
            self.next_server();
            match self.read(request).await {
                Ok(other) if is_healthy(&other) => return Ok(other),
                Ok(_) => {}
                Err(_) => break,
            }
        }
        Ok(first)
    }

    /// Sends a request for a change. The request may be sent several times, always with the same id.
    ///
    /// # Errors
    /// A definite refusal, not done within the request timeout (exit code 69), or outcome unknown (exit code 75).
    pub fn write<R: Rpc>(&self, request: &R) -> Reply<'_, R::Response> {
        let kind = match R::PATH {
            path if UNSAFE_WRITES.contains(&path) => RequestKind::UnsafeWrite,
            path if PINNED_WRITES.contains(&path) => RequestKind::PinnedWrite,
            _ => RequestKind::Write,
        };
        typed(self.call(kind, self.request_timeout, unary(request)))
    }

    /// As [`Client::write`], but `call` makes each try with a generated client, and can change the error of that try.
    pub fn write_with<'a, T, Fut>(&'a self, call: impl FnMut(Conn) -> Fut + Send + 'a) -> Reply<'a, T>
    where
        T: Send + 'static,
        Fut: Future<Output = Result<Response<T>, Status>> + Send + 'a,
    {
        typed(self.call(RequestKind::Write, self.request_timeout, erased(call)))
    }

    /// Sends a request for a change that is not idempotent. It is repeated only if the last try certainly had no
    /// effect.
    pub fn write_once<R: Rpc>(&self, request: &R) -> Reply<'_, R::Response> {
        typed(self.call(RequestKind::WriteOnce, self.request_timeout, unary(request)))
    }

    /// Opens a stream on the first server that answers within the request timeout. The stream itself has no deadline.
    pub fn open<'a, T, Fut>(&'a self, mut call: impl FnMut(Conn) -> Fut + Send + 'a) -> Reply<'a, T>
    where
        T: Send + 'static,
        Fut: Future<Output = Result<Response<T>, Status>> + Send + 'a,
    {
        let without_deadline = erased(move |conn| call(Conn { timeout: None, ..conn }));
        typed(self.call(RequestKind::Read, self.request_timeout, without_deadline))
    }

    /// Switches to the next server, for example after a stream from the current one broke.
    pub fn next_server(&self) {
        let mut route = self.route.lock();
        if route.channel.take().is_some() {
            route.abandoned = route.servers.current().cloned();
        }
        route.servers.advance();
    }

    /// Switches to the next server, and waits before the caller reopens its stream.
    pub async fn reconnect(&self, delay: Duration) {
        self.next_server();
        sleep(delay).await;
    }

    /// Switches to the next server, and pauses after each full round. `tries` counts the consecutive failures.
    async fn fail_over(&self, tries: usize) {
        self.next_server();
        if tries.is_multiple_of(self.server_count()) {
            sleep(RETRY_DELAY).await;
        }
    }

    /// Makes `server` the current server, with an open channel.
    fn switch_to(&self, server: &str, channel: Channel) {
        let mut route = self.route.lock();
        route.servers.add(&[server.to_owned()]);
        route.servers.move_to(server);
        route.channel = Some(channel);
    }

    /// The current server's address.
    fn server(&self) -> String {
        self.route.lock().servers.current().cloned().unwrap_or_default()
    }

    /// The timeout of one try. With several servers, half of the remaining time is kept for failover.
    fn try_timeout(&self, remaining: Duration) -> Duration {
        if self.server_count() > 1 { (remaining / 2).max(MIN_TRY_TIMEOUT).min(remaining) } else { remaining }
    }

    fn call<'a>(&'a self, kind: RequestKind, timeout: Duration, call: AnyCall<'a>) -> Reply<'a, AnyResponse> {
        Box::pin(self.retry(kind, timeout, call))
    }

    /// Sends `call` to one server after another, until it succeeds, is definitely refused, or `timeout` has passed.
    async fn retry(&self, kind: RequestKind, timeout: Duration, mut call: AnyCall<'_>) -> Result<AnyResponse, Failure> {
        let mut deadline = Instant::now() + timeout;
        let request_id = (kind != RequestKind::Read).then(|| RequestId(rand::random()));
        let mut failures = FailedTries::default();
        let mut tries = 0;
        // How many servers in a row have answered with `TryError::AskAnother`.
        let mut refusals = 0;

        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() || (tries > 0 && remaining < MIN_RETRY_TIME) {
                return Err(failures.failure(kind));
            }

            let started = Instant::now();
            match self.try_once(self.try_timeout(remaining), request_id, &mut call).await {
                Ok(answer) => {
                    *self.last_error.lock() = None;
                    self.was_answered.store(true, Ordering::Relaxed);
                    return Ok(answer);
                }
                Err(TryError::Definite(refusal)) => return Err(failures.refused(kind, refusal)),
                Err(TryError::AskAnother(failure)) => {
                    refusals += 1;
                    // Report a unanimous refusal, unless an earlier try may have taken effect.
                    if refusals >= self.server_count() && !failures.may_have_had_effect {
                        return Err(failure);
                    }
                    failures.refusal.clone_from(&failure.message);
                    failures.add(false, None, failure.message);
                }
                Err(TryError::Retryable { sent, code, reason }) => {
                    refusals = 0;
                    *self.last_error.lock() = Some(reason.clone());
                    failures.add(sent, code, reason);
                    if sent && kind == RequestKind::WriteOnce {
                        return Err(failures.failure(kind));
                    }
                    if sent && matches!(kind, RequestKind::UnsafeWrite | RequestKind::PinnedWrite) {
                        deadline = deadline.min(started + Duration::from_millis(REPEAT_PERIOD_MS));
                    }
                }
            }

            tries += 1;
            let _ = timeout_at(deadline, self.fail_over(tries)).await;
        }
    }

    /// One try on the current server.
    async fn try_once(
        &self,
        timeout: Duration,
        request_id: Option<RequestId>,
        call: &mut AnyCall<'_>,
    ) -> Result<AnyResponse, TryError> {
        let deadline = Instant::now() + timeout;
        let (server, channel) = self.connected(deadline).await?;
        let timeout = deadline.saturating_duration_since(Instant::now());
        let conn = Conn { channel, timeout: Some(timeout), request_id };

        match timeout_at(deadline, call.send(conn)).await {
            Ok(Ok(response)) => {
                show_notes(response.metadata());
                if let Some(known) = self.learn(&server, response.metadata()) {
                    // A failed write is harmless: the next command learns the members again.
                    let _ = timeout_at(deadline, spawn_blocking(move || known.save())).await;
                }
                Ok(response.into_inner())
            }
            Ok(Err(status)) => {
                show_notes(status.metadata());
                Err(classify(&server, &status))
            }
            Err(_) => {
                Err(TryError::Retryable { sent: true, code: None, reason: format!("{server}: no answer in time") })
            }
        }
    }

    /// Returns the current server and its channel. Without an open channel, connects to the first server that accepts.
    async fn connected(&self, deadline: Instant) -> Result<(String, Channel), TryError> {
        if let Some(open) = self.open_channel() {
            return Ok(open);
        }

        // Only one request connects at a time. The others then find its channel.
        let Ok(_guard) = timeout_at(deadline, self.connecting.lock()).await else {
            let reason = format!("{}: no connection in time", self.server());
            return Err(TryError::Retryable { sent: false, code: None, reason });
        };
        if let Some(open) = self.open_channel() {
            return Ok(open);
        }

        // Race all servers, starting with the current one. A server that was just abandoned starts late.
        let servers: Vec<_> = self.route.lock().servers.round().cloned().collect();
        let abandoned = &self.route.lock().abandoned.clone().filter(|server| servers.first() != Some(server));
        let now = Instant::now();
        let return_at = now + RETURN_DELAY.min(deadline.saturating_duration_since(now) / 2);
        let attempts = servers.into_iter().map(|server| async move {
            if abandoned.as_ref() == Some(&server) {
                sleep_until(return_at).await;
            }
            match connector::connect_client(&server, self.tls.clone(), self.traffic).await {
                Ok(channel) => Ok((server, channel)),
                Err(error) => Err(classify_connect_error(&server, error)),
            }
        });

        let connected = race::first(attempts, |tried| matches!(tried, TryError::Definite(_))).await;
        let (server, channel) = connected.expect("a client has at least one server")?;
        self.switch_to(&server, channel.clone());
        Ok((server, channel))
    }

    fn open_channel(&self) -> Option<(String, Channel)> {
        let route = self.route.lock();
        route.servers.current().cloned().zip(route.channel.clone())
    }
}

/// Decides whether a request can be retried after a connection error.
fn classify_connect_error(server: &str, error: ConnectError) -> TryError {
    match error {
        ConnectError::Identity(AlertDescription::CertificateExpired) => {
            TryError::AskAnother(Failure::not_allowed(format!("{server}: {error}")).with_code(error::code::EXPIRED))
        }
        ConnectError::Identity(_) => TryError::Definite(Failure::not_allowed(format!("{server}: {error}"))),
        ConnectError::Foreign => {
            let message = format!(
                "{server} belongs to another cluster than this identity, or its CA cannot be verified; if the CA has changed, enroll with a new token"
            );
            TryError::AskAnother(Failure::not_allowed(message))
        }
        error => TryError::Retryable { sent: false, code: None, reason: format!("{server}: {error}") },
    }
}

enum TryError {
    /// A definite refusal.
    Definite(Failure),
    /// This server refused, but another server may accept. For example, this server may belong to another cluster, have
    /// a wrong clock or run an older release.
    AskAnother(Failure),
    /// Another try may help. `sent` says whether this one may have had an effect.
    Retryable { sent: bool, code: Option<String>, reason: String },
}

/// Decides whether a request can be retried after an error status.
fn classify(server: &str, status: &Status) -> TryError {
    // Strip this prefix, because `FailedTries::failure` adds it to the final message.
    let message = status.message().strip_prefix("outcome unknown: ").unwrap_or(status.message());
    let reason = || format!("{server}: {message}");

    match error::detail(status) {
        Some(detail) if status.code() == Code::Unavailable => {
            TryError::Retryable { sent: !detail.not_done, code: Some(detail.code), reason: reason() }
        }
        Some(detail) if detail.code == error::code::OUTCOME_UNKNOWN => {
            TryError::Retryable { sent: true, code: Some(detail.code), reason: reason() }
        }
        Some(detail) if detail.code == error::code::EXPIRED => TryError::AskAnother(Failure::from_status(status)),
        Some(_) => TryError::Definite(Failure::from_status(status)),
        // An error without a detail comes from the transport: connection lost, deadline passed, stream reset.
        None => match status.code() {
            Code::Unimplemented => TryError::AskAnother(Failure::other(format!(
                "{server} runs an older version that does not support this request"
            ))),
            Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded | Code::Internal => {
                TryError::Retryable {
                    sent: true,
                    code: None,
                    reason: format!("{server}: {}", connector::root_cause(status)),
                }
            }
            _ => TryError::Definite(Failure::from_status(status)),
        },
    }
}

/// A summary of the tries that got no definite response.
#[derive(Default)]
struct FailedTries {
    may_have_had_effect: bool,
    last_reason: String,
    /// The last rejection by a live server. It is kept apart, so that a later connection error does not hide it.
    refusal: String,
    code: Option<String>,
}

impl FailedTries {
    fn add(&mut self, sent: bool, code: Option<String>, reason: String) {
        // Keep the latest error, with one exception: if a try may have had an effect, its error is not replaced by the
        // error of a try that certainly had none.
        if sent || !self.may_have_had_effect {
            self.last_reason = reason;
            self.code = code;
        }
        self.may_have_had_effect |= sent;
    }

    /// The result of a request whose last try was refused.
    fn refused(&self, kind: RequestKind, refusal: Failure) -> Failure {
        if kind != RequestKind::UnsafeWrite || !self.may_have_had_effect {
            return refusal;
        }
        Failure::unknown(format!(
            "outcome unknown: {}; the next try was refused: {}",
            self.last_reason, refusal.message
        ))
    }

    fn failure(self, kind: RequestKind) -> Failure {
        let reason =
            if self.last_reason.is_empty() { "the request timeout is too short".to_owned() } else { self.last_reason };
        let reason = if reason.contains(&self.refusal) { reason } else { format!("{reason}; {}", self.refusal) };

        if kind != RequestKind::Read && self.may_have_had_effect {
            Failure::unknown(format!("outcome unknown: {reason}"))
        } else {
            let failure = Failure::unreachable(format!("no answer within the request timeout: {reason}"));
            match self.code {
                Some(code) => failure.with_code(code),
                None => failure,
            }
        }
    }
}

/// Prints a response's notes on stderr. Each note is printed once per process, even if several responses carry it.
fn show_notes(metadata: &MetadataMap) {
    static SHOWN: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
    for note in metadata.get_all(NOTE_KEY).iter().filter_map(|note| note.to_str().ok()) {
        if SHOWN.lock().insert(note.to_owned()) {
            let _ = writeln!(io::stderr(), "note: {note}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_is_down_hides_no_refusal() {
        let tries =
            FailedTries { last_reason: "n3: down".into(), refusal: "n2: another CA".into(), ..FailedTries::default() };
        assert!(tries.failure(RequestKind::Read).message.ends_with("n3: down; n2: another CA"));
    }

    fn sent(status: &Status) -> Option<bool> {
        match classify("n1:1", status) {
            TryError::Definite(_) | TryError::AskAnother(_) => None,
            TryError::Retryable { sent, .. } => Some(sent),
        }
    }

    #[test]
    fn only_a_node_that_says_so_did_nothing() {
        assert_eq!(sent(&error::no_quorum("1 of 3")), Some(false));
        assert_eq!(sent(&error::unavailable("stopping")), Some(false));
        assert_eq!(sent(&error::outcome_unknown("leader changed")), Some(true));
        assert_eq!(sent(&Status::unavailable("transport error")), Some(true));
        assert_eq!(sent(&Status::cancelled("Timeout expired")), Some(true));
        assert_eq!(sent(&error::invalid("name", "shorter")), None);
        assert_eq!(sent(&error::not_allowed("no")), None);
    }

    #[test]
    fn an_unsafe_write_that_is_refused_after_a_lost_answer_is_unknown() {
        let result = |kind, sent| {
            let mut tries = FailedTries::default();
            tries.add(sent, None, "n1: gone".into());
            tries.refused(kind, Failure::other("no secret db"))
        };

        let unknown = result(RequestKind::UnsafeWrite, true);
        assert_eq!(unknown.exit, 75);
        assert_eq!(unknown.message, "outcome unknown: n1: gone; the next try was refused: no secret db");

        assert_eq!(result(RequestKind::UnsafeWrite, false).message, "no secret db");
        assert_eq!(result(RequestKind::Write, true).message, "no secret db");
    }

    #[test]
    fn a_read_is_never_unknown() {
        let open = |sent| {
            let mut open = FailedTries::default();
            open.add(sent, None, "n1: gone".into());
            open
        };
        assert_eq!(open(true).failure(RequestKind::Read).exit, 69);
        assert_eq!(open(true).failure(RequestKind::Write).exit, 75);
        assert_eq!(open(false).failure(RequestKind::Write).exit, 69);
    }
}

//! Decides for each request whether its caller may make it. The rules are in [`operations`].
//!
//! A connection can outlive its client's revocation and even its certificate. So the connection only says who the
//! caller is, and the permission is checked for each request. The caller of an allowed request is put into the
//! request's extensions as [`Peer`], where [`crate::grpc`] finds it.
//!
//! A request to the HTTP API may present an API key instead ([`bearer`]). The key's owner is then the caller, and the
//! key's [`Scope`] limits what the request may do. The scope goes into the extensions too, and into [`SCOPE_HEADER`].

mod certificate;

use std::{
    future::Future,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use axum::response::IntoResponse as _;
use hodei_api_types::clock;
use hodei_client::{net::SERVERS_KEY, pki::subject::CertifiedIdentity};
use hodei_common::certificate::Validity;
use hodei_state::{
    ids::{Caller, ClusterId, KeyId},
    key::Scope,
};
use hodei_web::error::HttpError;
use http::HeaderValue;
use tokio::time::{self, Instant};
use tonic::{Status, body::Body};
use tower::{Layer, Service};

use self::certificate::{ClientCertificate, TrustBasis, authorize_certificate, check_not_replaced};
use super::{
    bearer,
    cors::{self, Origins},
    drain,
    keys::KeyIdentity,
    listener::ConnInfo,
    origin,
};
use crate::{
    api::{
        AccessCheck,
        request::{deadline, notes},
    },
    audit::{Actor, Endpoint, Log},
    error,
    operations::{self, Disclosure, EndsWithoutQuorum, Operation},
    pki::verify::Chain,
};

/// How long a request may wait until this node is up to date, if the node does not know the caller. The wait also ends
/// at the request's own deadline: after that, the caller would not get this node's answer.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the node checks whether the caller of an open stream, or the API key, was revoked.
const REVOCATION_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The response header with the caller's scope: `read`, `user` or `admin`. The dashboard hides the actions that this
/// scope does not allow.
const SCOPE_HEADER: &str = "hodei-scope";
/// The response header that names the caller, in the format of a job's `submitted_by`.
const CALLER_HEADER: &str = "hodei-caller";

/// The authenticated caller, put into the request's extensions by the auth layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Peer {
    /// From the certificate's URI, or the owner of the API key.
    pub caller: Caller,
    /// SHA-256 of the certificate's public key; zeros if the request showed an API key.
    pub key: [u8; 32],
}

/// The caller of a request.
///
/// # Errors
/// `UNAUTHENTICATED` if the client has no certificate. Only `Enroll` works without one.
pub fn peer<T>(request: &tonic::Request<T>) -> Result<Peer, Status> {
    let peer = request.extensions().get::<Peer>();
    peer.copied().ok_or_else(|| error::unauthenticated("a client certificate is required"))
}

/// The certificates that the client has presented.
pub fn chain<T>(request: &tonic::Request<T>) -> Result<Chain, Status> {
    let info = request.extensions().get::<ConnInfo>();
    info.map(|info| info.chain.clone()).ok_or_else(|| error::unauthenticated("a client certificate is required"))
}

/// The rights of the caller, for an RPC that takes requests from a stream.
pub fn rights<T>(request: &tonic::Request<T>) -> Result<AccessCheck, Status> {
    let rights = request.extensions().get::<AccessCheck>();
    rights.cloned().ok_or_else(|| error::unauthenticated("a client certificate is required"))
}

/// What the state says about a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallerStatus {
    /// Belongs to the cluster.
    Active,
    /// This node does not know the caller, or not yet.
    Unknown,
    /// A removed node that Raft still counts as a member.
    Leaving,
    /// Permanently revoked or removed.
    Revoked,
}

/// What the auth layer needs to know from the state.
pub trait Registry: Send + Sync + 'static {
    fn cluster(&self) -> ClusterId;
    fn caller_status(&self, caller: Caller) -> CallerStatus;
    /// Whether the state has this key for the caller.
    fn has_key(&self, caller: Caller, key: [u8; 32]) -> bool;
    /// Whether this is a user's former public key, which a newer key has replaced.
    fn is_key_replaced(&self, key: [u8; 32]) -> bool;
    /// A counter that grows whenever the caller, as a plain user, loses read access to something.
    fn view_losses(&self, caller: Caller) -> u64;
    /// Whether the certificate was issued by the CA in use, or by a successor that this CA has cross-signed.
    fn vouches_for(&self, chain: &Chain) -> bool;
    /// The addresses of all members: host:port, separated by commas.
    fn servers(&self) -> String;
    /// Brings this node's state up to date, or says why that is not possible.
    fn refresh(&self, deadline: Instant) -> impl Future<Output = Result<(), Status>> + Send;
    /// Resolves an API key to its owner and scope.
    fn authenticate(&self, key: &str, deadline: Instant) -> impl Future<Output = Result<KeyIdentity, Status>> + Send;
    /// Checks that an API key is still valid.
    ///
    /// # Errors
    /// The key is unknown or has expired, or it or its owner is revoked.
    fn check_key(&self, key: KeyId) -> Result<(), Status>;
}

/// A caller that may make its request.
#[derive(Clone, Copy, Debug)]
struct AuthorizedCaller {
    peer: Peer,
    /// The API key, if the request showed one.
    key: Option<KeyId>,
    /// The dates of the certificate, unless the request showed an API key.
    dates: Option<Validity>,
    /// What the caller may do over HTTP; `None` for nodes and agents.
    scope: Option<Scope>,
    /// Why the certificate is trusted; `None` for a request with an API key.
    trust_basis: Option<TrustBasis>,
    /// [`Registry::view_losses`] at the start of the request. If that counter grows, the caller has lost read access,
    /// and the response stream is ended. `None` if the response does not depend on read access.
    view_losses: Option<u64>,
    /// See [`Operation::ends_without_quorum`].
    ends_without_quorum: bool,
}

impl AuthorizedCaller {
    fn for_operation(self, registry: &impl Registry, operation: &Operation) -> Self {
        let is_filtered =
            operation.disclosure == Disclosure::Content && self.scope.is_some_and(|scope| scope < Scope::Admin);
        let view_losses = is_filtered.then(|| registry.view_losses(self.peer.caller));
        Self { view_losses, ends_without_quorum: operation.ends_without_quorum, ..self }
    }
}

/// Wraps a service so that the service gets only allowed requests.
pub struct AuthLayer<R> {
    registry: Arc<R>,
    origins: Origins,
    log: Log,
}

impl<R> AuthLayer<R> {
    /// `registry` looks up the callers. Web pages from `origins` may use the HTTP API. `log` is the audit log, which
    /// records changes and refused requests.
    pub fn new(registry: Arc<R>, origins: Origins, log: Log) -> Self {
        Self { registry, origins, log }
    }
}

impl<R> Clone for AuthLayer<R> {
    fn clone(&self) -> Self {
        Self { registry: self.registry.clone(), origins: self.origins.clone(), log: self.log.clone() }
    }
}

impl<S, R> Layer<S> for AuthLayer<R> {
    type Service = Auth<S, R>;

    fn layer(&self, inner: S) -> Auth<S, R> {
        Auth { inner, rules: self.clone() }
    }
}

pub struct Auth<S, R> {
    inner: S,
    rules: AuthLayer<R>,
}

impl<S: Clone, R> Clone for Auth<S, R> {
    fn clone(&self) -> Self {
        Self { inner: self.inner.clone(), rules: self.rules.clone() }
    }
}

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

impl<S, R> Service<http::Request<Body>> for Auth<S, R>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !> + Clone + Send + 'static,
    S::Future: Send,
    R: Registry,
{
    type Response = http::Response<Body>;
    type Error = !;
    type Future = BoxFuture<Result<Self::Response, !>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), !>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<Body>) -> Self::Future {
        // Tower requires calling the instance on which `poll_ready` has succeeded. So take that, and leave a clone.
        let fresh = self.inner.clone();
        let inner = std::mem::replace(&mut self.inner, fresh);
        let rules = self.rules.clone();

        Box::pin(async move {
            // Only this layer may say who the caller is, and what it may do.
            request.extensions_mut().remove::<Peer>();
            request.extensions_mut().remove::<Scope>();
            request.extensions_mut().remove::<KeyId>();

            let in_flight = request.extensions().get::<ConnInfo>().map(|info| info.activity.begin());
            let response = if operations::is_rpc(request.uri().path()) {
                answer_rpc(inner, rules, request).await?
            } else {
                answer_http(inner, rules, request).await?
            };
            Ok(match in_flight {
                Some(in_flight) => in_flight.until_sent(response),
                None => response,
            })
        })
    }
}

/// Answers a request to the path of an RPC.
async fn answer_rpc<S, R>(
    inner: S,
    rules: AuthLayer<R>,
    request: http::Request<Body>,
) -> Result<http::Response<Body>, !>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !>,
    R: Registry,
{
    // Guard against CSRF: a browser sends the user's certificate even if another site's page makes the request.
    let checked = origin::check_origin(request.headers(), request.uri());
    if let Err(failed) = checked.and_then(|()| origin::check_rpc(request.headers())) {
        return Ok(audit_refusal(&rules.log, &request, failed.into_response().map(Body::new)));
    }

    let deadline = catch_up_deadline(&request);
    let certificate = ClientCertificate::of(&request);
    match authorize_rpc(&*rules.registry, request.uri().path(), certificate, deadline).await {
        Ok(allowed) => serve(inner, rules, request, allowed).await,
        Err(status) => Ok(audit_refusal(&rules.log, &request, status.into_http())),
    }
}

/// Answers a request to the HTTP API, or for a file of the dashboard.
async fn answer_http<S, R>(
    inner: S,
    rules: AuthLayer<R>,
    mut request: http::Request<Body>,
) -> Result<http::Response<Body>, !>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !>,
    R: Registry,
{
    if let Some(answer) = rules.origins.preflight(&request) {
        return Ok(answer);
    }

    let origin = rules.origins.allowed(request.headers());
    let mut response = match authorize_http(&*rules.registry, &mut request).await {
        Ok(allowed) => serve(inner, rules, request, allowed).await?,
        Err(failed) => audit_refusal(&rules.log, &request, failed.into_response().map(Body::new)),
    };
    if let Some(origin) = origin {
        cors::allow_origin(response.headers_mut(), origin);
    }
    Ok(response)
}

/// Serves an authorized request. `allowed` is `None` if the operation is public. If the state does not have the
/// caller's key, the certificate is trusted only because of its CA, so the request's streams end at a CA rotation.
async fn serve<S, R>(
    inner: S,
    rules: AuthLayer<R>,
    request: http::Request<Body>,
    allowed: Option<AuthorizedCaller>,
) -> Result<http::Response<Body>, !>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !>,
    R: Registry,
{
    let Some(allowed) = allowed else { return call_audited(&rules.log, inner, request).await };

    let is_trusted_via_ca = allowed.trust_basis == Some(TrustBasis::CaInUse);
    let vouched = if is_trusted_via_ca { ClientCertificate::of(&request) } else { None };
    let registry = rules.registry.clone();
    // Guard the bodies of both the request and the response, because either can be a stream.
    let guard = |body| match &vouched {
        Some(certificate) => certificate.guard(&registry, body),
        None => body,
    };
    let response = serve_caller(inner, rules, request.map(guard), allowed).await?;
    Ok(response.map(guard))
}

/// Serves the request of an authenticated caller. A user's open streams end when the user or the API key is revoked.
async fn serve_caller<S, R>(
    inner: S,
    AuthLayer { registry, log, .. }: AuthLayer<R>,
    mut request: http::Request<Body>,
    allowed: AuthorizedCaller,
) -> Result<http::Response<Body>, !>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !>,
    R: Registry,
{
    request.extensions_mut().insert(allowed.peer);
    // Nodes and agents have no scope. The rest of this function concerns only users.
    let Some(scope) = allowed.scope else { return call_audited(&log, inner, request).await };

    request.extensions_mut().insert(scope);
    request.extensions_mut().insert(allowed.trust_basis);
    let is_rpc = operations::is_rpc(request.uri().path());
    if is_rpc {
        let registry = registry.clone();
        request.extensions_mut().insert(AccessCheck::new(move || check_still_allowed(&*registry, allowed)));
    }

    // The response headers tell the client all members' addresses and, over HTTP, its scope and identity.
    let mut response = notes::attach(call_audited(&log, inner, request)).await?;
    if let Ok(servers) = registry.servers().parse() {
        response.headers_mut().insert(SERVERS_KEY, servers);
    }
    if !is_rpc {
        response.headers_mut().insert(SCOPE_HEADER, HeaderValue::from_static(scope.as_str()));
        if let Ok(caller) = allowed.peer.caller.to_string().parse() {
            response.headers_mut().insert(CALLER_HEADER, caller);
        }
    }

    if allowed.ends_without_quorum {
        response.extensions_mut().insert(EndsWithoutQuorum);
    }
    Ok(drain::end_when(wait_for_revocation(registry, allowed), response))
}

/// Calls the inner service. The audit log records all refusals, and all changes but those by nodes and agents.
async fn call_audited<S>(log: &Log, mut inner: S, request: http::Request<Body>) -> Result<http::Response<Body>, !>
where
    S: Service<http::Request<Body>, Response = http::Response<Body>, Error = !>,
{
    let Some((endpoint, is_change)) = Endpoint::of(&request) else { return inner.call(request).await };
    let actor = actor(&request);
    let is_internal = request.extensions().get::<Peer>().is_some_and(|peer| peer.caller.user().is_none());
    if is_change && !is_internal {
        log.audit(actor, endpoint, inner.call(request)).await
    } else {
        log.audit_if_refused(actor, endpoint, inner.call(request)).await
    }
}

fn audit_refusal(log: &Log, request: &http::Request<Body>, answer: http::Response<Body>) -> http::Response<Body> {
    log.record_refusal(actor(request), request, &answer);
    answer
}

/// Authorizes an RPC, and returns its caller. RPCs accept certificates only, not API keys.
async fn authorize_rpc<R: Registry>(
    registry: &R,
    path: &str,
    certificate: Option<ClientCertificate>,
    deadline: Instant,
) -> Result<Option<AuthorizedCaller>, Status> {
    let operation = operations::find_rpc(path).ok_or_else(|| Status::unimplemented("there is no such call"))?;
    let certified = certificate.as_ref().map(|certificate| certificate.certified);
    let allowed = authorize_certificate(registry, operation.access, path, certificate, deadline)
        .await
        .inspect_err(|status| log_refusal(path, certified, status))?;
    Ok(allowed.map(|allowed| allowed.for_operation(registry, operation)))
}

/// Authorizes an HTTP request, and returns its caller, or `None` for the dashboard's public files. An API key takes
/// precedence over a certificate, because a browser may send a certificate unasked.
async fn authorize_http<R: Registry>(
    registry: &R,
    request: &mut http::Request<Body>,
) -> Result<Option<AuthorizedCaller>, HttpError> {
    let Some((_, operation)) = operations::find_route(request.method(), request.uri().path())? else { return Ok(None) };
    let deadline = catch_up_deadline(request);
    let certified = certified(request);
    let api_key = bearer::extract_key(request, deadline).await?;
    let path = request.uri().path();

    // Without an API key, the client certificate decides.
    let Some(api_key) = api_key else {
        origin::check_origin(request.headers(), request.uri())?;
        if certified.is_none() {
            let message = "an API key is required, as `Authorization: Bearer KEY`, or a client certificate";
            return Err(error::unauthenticated(message).into());
        }
        let certificate = ClientCertificate::of(request);
        let allowed = authorize_certificate(registry, operation.http_access(), path, certificate, deadline).await;
        let allowed = allowed.inspect_err(|status| log_refusal(path, certified, status))?;
        return Ok(allowed.map(|allowed| allowed.for_operation(registry, operation)));
    };

    let KeyIdentity { key: key_id, caller, scope } =
        registry.authenticate(&api_key, deadline).await.inspect_err(|status| log_refusal(path, None, status))?;
    if let Some(info) = request.extensions().get::<ConnInfo>() {
        info.activity.mark_authenticated();
    }

    // Record the caller before the scope check, so that the audit log can name it in a refusal.
    let peer = Peer { caller, key: [0; 32] };
    request.extensions_mut().insert(peer);
    request.extensions_mut().insert(key_id);

    let needed = operation.scope();
    if scope < needed {
        let reason =
            format!("this API key has scope {}: this request requires scope {}", scope.as_str(), needed.as_str());
        return Err(error::not_allowed(reason).into());
    }

    let allowed = AuthorizedCaller {
        peer,
        key: Some(key_id),
        dates: None,
        scope: Some(scope),
        trust_basis: None,
        view_losses: None,
        ends_without_quorum: false,
    };
    Ok(Some(allowed.for_operation(registry, operation)))
}

fn certified<T>(request: &http::Request<T>) -> Option<CertifiedIdentity> {
    request.extensions().get::<ConnInfo>().and_then(|info| info.certified)
}

/// The deadline for bringing this node's state up to date during a request.
fn catch_up_deadline<T>(request: &http::Request<T>) -> Instant {
    deadline::of_headers(request.headers()).min(Instant::now() + CATCH_UP_TIMEOUT)
}

fn log_refusal(path: &str, certified: Option<CertifiedIdentity>, status: &Status) {
    tracing::debug!(path, who = ?certified.map(|c| c.subject.to_string()), reason = status.message(), "request refused");
}

/// Resolves once the caller or its key is revoked, or the caller loses read access. The status ends its open stream.
async fn wait_for_revocation<R: Registry>(registry: Arc<R>, allowed: AuthorizedCaller) -> Status {
    loop {
        time::sleep(REVOCATION_CHECK_INTERVAL).await;
        if let Err(reason) = check_not_revoked(&*registry, allowed) {
            return reason;
        }
        if allowed.view_losses.is_some_and(|before| registry.view_losses(allowed.peer.caller) > before) {
            // Clients resume after this error, and the handler then applies the new rights.
            return error::unavailable("your rights have changed; repeat the request");
        }
    }
}

fn check_not_revoked<R: Registry>(
    registry: &R,
    AuthorizedCaller { peer, key, .. }: AuthorizedCaller,
) -> Result<(), Status> {
    if registry.caller_status(peer.caller) == CallerStatus::Revoked {
        return Err(error::revoked(peer.caller));
    }
    key.map_or_else(|| check_not_replaced(registry, peer), |key| registry.check_key(key))
}

/// Checks that a caller may send another request on its open stream. The certificate's expiry is checked only here, so
/// a stream that carries only responses may outlive it.
fn check_still_allowed<R: Registry>(registry: &R, allowed: AuthorizedCaller) -> Result<(), Status> {
    if allowed.dates.is_some_and(|dates| dates.has_expired(clock::unix_seconds())) {
        return Err(error::expired());
    }
    check_not_revoked(registry, allowed)
}

/// The caller for the audit log, as far as it has been identified.
fn actor<T>(request: &http::Request<T>) -> Actor {
    let extensions = request.extensions();
    let certified = certified(request).map(|certified| certified.subject.caller);
    Actor {
        caller: extensions.get::<Peer>().map(|peer| peer.caller).or(certified),
        key: extensions.get::<KeyId>().copied(),
        has_unknown_key: extensions.get::<Option<TrustBasis>>() == Some(&Some(TrustBasis::CaInUse)),
        from: extensions.get::<ConnInfo>().and_then(|info| info.remote_ip),
    }
}

#[cfg(test)]
mod http_tests;
#[cfg(test)]
mod tests;

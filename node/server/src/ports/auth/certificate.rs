//! Decides whether the holder of a certificate may make a request.
//!
//! A certificate is trusted if the state has its key for the caller, or else if the CA in use vouches for it
//! ([`crate::pki::verify`]). Only the second case checks a signature. This is decided for each request, because a
//! connection can outlive the CA that was in use at its handshake.

use std::sync::Arc;

use hodei_api_types::clock;
use hodei_client::pki::subject::CertifiedIdentity;
use hodei_state::{
    ids::{Caller, Role},
    key::Scope,
};
use tokio::time::{self, Instant};
use tonic::{Status, body::Body};

use super::{AuthorizedCaller, CallerStatus, Peer, REVOCATION_CHECK_INTERVAL, Registry};
use crate::{
    error,
    operations::{self, Access},
    pki::verify::Chain,
    ports::{drain, listener::ConnInfo},
};

/// A certificate that has passed the handshake.
#[derive(Clone)]
pub(super) struct ClientCertificate {
    pub(super) certified: CertifiedIdentity,
    chain: Chain,
}

/// Why a certificate is trusted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TrustBasis {
    /// The state has the certificate's key for the caller. This outlasts a CA rotation.
    KnownKey,
    /// The CA in use vouches for the certificate. This ends with a CA rotation.
    CaInUse,
}

impl ClientCertificate {
    pub(super) fn of<T>(request: &http::Request<T>) -> Option<Self> {
        let info = request.extensions().get::<ConnInfo>()?;
        Some(Self { certified: info.certified?, chain: info.chain.clone() })
    }

    fn verify(&self, registry: &impl Registry) -> Result<TrustBasis, Status> {
        let caller = self.certified.subject.caller;
        if registry.has_key(caller, self.certified.key) {
            Ok(TrustBasis::KnownKey)
        } else if registry.vouches_for(&self.chain) {
            Ok(TrustBasis::CaInUse)
        } else {
            Err(error::unauthenticated(format!(
                "the certificate was issued by a CA that is not in use, and its key is not the key of {caller}"
            )))
        }
    }

    /// Aborts a body with an error once the certificate is no longer trusted.
    pub(super) fn guard<R: Registry>(&self, registry: &Arc<R>, body: Body) -> Body {
        let certificate = self.clone();
        let registry = registry.clone();
        let refused = async move {
            loop {
                time::sleep(REVOCATION_CHECK_INTERVAL).await;
                match certificate.verify(&*registry) {
                    Ok(TrustBasis::KnownKey) => return std::future::pending().await,
                    Ok(TrustBasis::CaInUse) => {}
                    Err(status) => return status,
                }
            }
        };

        drain::abort_when(refused, body)
    }
}

/// Authorizes a request by its certificate. Returns the caller, or `None` if anyone may call the operation. If this
/// node does not know the caller, it first brings its state up to date, and waits for that until `deadline` at most.
pub(super) async fn authorize_certificate<R: Registry>(
    registry: &R,
    access: Access,
    path: &str,
    certificate: Option<ClientCertificate>,
    deadline: Instant,
) -> Result<Option<AuthorizedCaller>, Status> {
    if access == Access::Anyone {
        return Ok(None);
    }

    let certificate = certificate.ok_or_else(|| error::unauthenticated("a client certificate is required"))?;
    let certified = certificate.certified;
    let caller = certified.subject.caller;
    if certified.subject.cluster != registry.cluster() {
        return Err(error::unauthenticated("the certificate belongs to another cluster"));
    }
    // Checked at the handshake too, but a resumed TLS session skips that.
    if certified.dates.has_expired(clock::unix_seconds()) {
        return Err(error::expired());
    }

    let role = hodei_client::pki::subject::role(caller);
    let allowed = match access {
        Access::Anyone => true,
        Access::Roles(roles) => roles.contains(&role),
        Access::Peers | Access::Members | Access::AnyNode => matches!(caller, Caller::Node(_)),
    };
    if !allowed {
        return Err(error::not_allowed(refusal_message(role, access, path)));
    }

    if access != Access::AnyNode {
        check_status(registry, access, caller, deadline).await?;
    }
    let peer = Peer { caller, key: certified.key };
    let trust_basis = Some(certificate.verify(registry)?);
    check_not_replaced(registry, peer)?;

    let dates = Some(certified.dates);
    let scope = Scope::widest(caller);
    Ok(Some(AuthorizedCaller {
        peer,
        key: None,
        dates,
        scope,
        trust_basis,
        view_losses: None,
        ends_without_quorum: false,
    }))
}

/// Rejects a user's replaced key. This needs its own check, because the CA still vouches for the old certificate.
pub(super) fn check_not_replaced(registry: &impl Registry, Peer { caller, key }: Peer) -> Result<(), Status> {
    if caller.user().is_some() && registry.is_key_replaced(key) {
        return Err(error::unauthenticated(
            "this key is revoked, because another one has replaced it; enroll with a new token",
        ));
    }
    Ok(())
}

/// Checks that the caller is neither revoked nor unknown. Calls between nodes accept an unknown node, because this
/// node's state may lag behind.
async fn check_status<R: Registry>(
    registry: &R,
    access: Access,
    caller: Caller,
    deadline: Instant,
) -> Result<(), Status> {
    let among_nodes = matches!(access, Access::Peers | Access::Members);
    let mut caller_status = registry.caller_status(caller);
    if caller_status == CallerStatus::Unknown && !among_nodes {
        registry.refresh(deadline).await?;
        caller_status = registry.caller_status(caller);
    }

    let is_allowed = match caller_status {
        CallerStatus::Active => true,
        CallerStatus::Unknown => among_nodes,
        CallerStatus::Leaving => access == Access::Members,
        CallerStatus::Revoked => hodei_state::armed!("bug::revoked-served"),
    };
    if is_allowed { Ok(()) } else { Err(error::revoked(caller)) }
}

/// Says what the role may not do and which role may, in words that users of the command line understand.
fn refusal_message(role: Role, access: Access, path: &str) -> String {
    let action = operations::find_rpc(path).and_then(|operation| operation.action);
    let action = action.map_or_else(|| format!("call {path}"), str::to_owned);
    let allowed: Vec<_> = match access {
        Access::Anyone => Vec::new(),
        Access::Roles(roles) => roles.iter().map(|role| role.as_str()).collect(),
        Access::Peers | Access::Members | Access::AnyNode => vec![Role::Node.as_str()],
    };
    format!("role {role} may not {action}: this requires role {}", allowed.join(" or "))
}

//! `CaService`: adds, uses and removes the cluster's CAs.
//!
//! The handlers create keys and certificates and commit them. On every node, [`CaTracker`] picks up the change.

use std::sync::Arc;

use async_recursion::async_recursion as boxed;
use hodei_api_types::clock;
use hodei_client::pki::{
    PkiError,
    ca::{self, SigningCa},
    host::Host,
};
use hodei_common::{pem, sha256};
use hodei_proto::v1::{
    self, AddCaRequest, AddCaResponse, ListCasRequest, ListCasResponse, Position, RemoveCaRequest, RemoveCaResponse,
    RequestCaRequest, RequestCaResponse, UseCaRequest, UseCaResponse,
};
use hodei_raft::Handle;
use hodei_state::{
    State,
    ca::{CaNumber, CaRequest, CaState, ClusterCa, CrossCertificate, FIRST_CA},
    command::{AddCa, CaChange, Command},
    extensions::Extensions,
    ids::{ClusterId, Millis},
    outcome::Outcome,
    secrets_key::Sealed,
};
use tonic::Status;
use zeroize::Zeroizing;

use crate::{api::Call, audit, describe, error, pki::ca_tracker::CaTracker, secrets::KeyRing};

#[derive(Clone)]
pub struct Cas {
    handle: Handle,
    cluster: ClusterId,
    ca_tracker: CaTracker,
    key_ring: Arc<KeyRing>,
}

/// A committed change, and a state in which it is applied.
struct Committed {
    is_new: bool,
    state: State,
    position: Option<Position>,
}

impl Cas {
    pub fn new(handle: Handle, cluster: ClusterId, ca_tracker: CaTracker, key_ring: Arc<KeyRing>) -> Self {
        Self { handle, cluster, ca_tracker, key_ring }
    }

    /// Lists all CAs, oldest first.
    #[boxed]
    pub async fn list_cas(&self, call: Call, _: ListCasRequest) -> Result<ListCasResponse, Status> {
        let view = call.view(&self.handle, false).await?;
        Ok(ListCasResponse { cas: self.describe_all(&view.state)?, position: Some(describe::position(view.position)) })
    }

    /// Creates a CA, or adds the intermediate CA that an external CA has signed.
    ///
    /// # Errors
    /// The certificate is not usable, too many CAs, no quorum.
    #[boxed]
    pub async fn add_ca(&self, call: Call, request: AddCaRequest) -> Result<AddCaResponse, Status> {
        let view = call.view(&self.handle, false).await?;
        let (new, csr) = match &request.signed_pem {
            None => (SigningCa::create(self.cluster).map_err(error::internal)?, None),
            Some(chain) => match (self.signed(&view.state, chain), find_by_chain(&view.state, chain)) {
                (Ok((new, csr)), _) => (new, Some(csr)),
                // A retry: the first request has consumed the CSR.
                (Err(_), Some(added)) => return added_response(added, false, Some(describe::position(view.position))),
                (Err(status), None) => return Err(status),
            },
        };

        let add = self.add_command(&new, csr)?;
        let secrets_key = add.key.key;
        let Committed { is_new, state, position } = self.commit(call, CaChange::Add(add)).await?;

        // `apply` may have kept an existing unused CA instead of adding the new one.
        let added = find_by_certificate(&state, new.der()).or_else(|| state.spare_ca(secrets_key));
        let added = added
            .ok_or_else(|| error::failed_precondition("a concurrent request has used or removed the unused CA"))?;
        added_response(added, is_new, position)
    }

    /// Returns the signing request for an intermediate CA.
    #[boxed]
    pub async fn request_ca(&self, call: Call, _: RequestCaRequest) -> Result<RequestCaResponse, Status> {
        let state = call.view(&self.handle, false).await?.state;
        let (csr, key_pem) = SigningCa::request(self.cluster).map_err(error::internal)?;
        let key = self.seal(&state, csr.as_bytes(), &key_pem)?;

        let request = CaRequest { csr, key, extensions: Extensions::default() };
        let Committed { state, position, .. } = self.commit(call, CaChange::Request(request)).await?;
        let pending = state
            .ca_request()
            .ok_or_else(|| error::failed_precondition("a concurrent `ca add` has completed the signing request"))?;
        Ok(RequestCaResponse { csr_pem: pending.csr.clone(), position })
    }

    /// Switches the nodes to issuing and presenting certificates of the given CA.
    ///
    /// # Errors
    /// The CA is unknown, removed or expired; no quorum.
    #[boxed]
    pub async fn use_ca(&self, call: Call, request: UseCaRequest) -> Result<UseCaResponse, Status> {
        let ca = request.number;
        let state = call.view(&self.handle, false).await?.state;
        if let Some(stored) = state.ca(ca).filter(|stored| stored.state != CaState::InUse) {
            self.check_usable(&state, stored)?;
        }

        let Committed { state, position, .. } =
            self.commit(call, CaChange::Use { ca, extensions: Extensions::default() }).await?;
        let went_back = state.cas().any(|other| other.number > ca && other.state == CaState::Retired);
        Ok(UseCaResponse { ca: self.describe_one(&state, ca)?, went_back, position })
    }

    /// Deletes a CA's key, and drops its certificate from the trust bundle of agents and users.
    ///
    /// # Errors
    /// The CA is unknown or in use, agents of earlier releases may need it, no quorum.
    #[boxed]
    pub async fn remove_ca(&self, call: Call, request: RemoveCaRequest) -> Result<RemoveCaResponse, Status> {
        let RemoveCaRequest { number: ca, force } = request;
        let Committed { state, position, .. } =
            self.commit(call, CaChange::Remove { ca, force, extensions: Extensions::default() }).await?;
        Ok(RemoveCaResponse { ca: self.describe_one(&state, ca)?, position })
    }

    async fn commit(&self, call: Call, change: CaChange) -> Result<Committed, Status> {
        let (outcome, position) = call.commit(&self.handle, Command::ChangeCa(Box::new(change))).await?;
        call.wait_applied(&self.handle, position).await?;
        Ok(Committed { is_new: outcome == Outcome::Done, state: self.handle.view().state, position: Some(position) })
    }

    /// Loads the intermediate CA that `chain` certifies. Also returns the pending CSR that `chain` answers.
    fn signed(&self, state: &State, chain: &str) -> Result<(SigningCa, String), Status> {
        let no_request =
            "no signing request is waiting for a certificate: create one with `hodei-node ca add --request`";
        let request = state.ca_request().ok_or_else(|| error::failed_precondition(no_request))?;

        // The secrets key may have been rotated because it was stolen. Then the thief also has the CSR's private key.
        if state.newest_secrets_key().is_some_and(|newest| newest.link.new_id() != request.key.key) {
            return Err(error::failed_precondition(
                "the signing request is older than the secrets key, so the old key opens its private key: \
                 create a new one with `hodei-node ca add --request`",
            ));
        }

        let key_pem = self.open(state, request.csr.as_bytes(), &request.key)?;
        let signed = SigningCa::from_signed_request(self.cluster, chain, &key_pem).map_err(|error| {
            error::invalid("signed_pem", format!("a CA certificate for the signing request ({error})"))
        })?;
        self.check_hosts(state, &signed)?;
        Ok((signed, request.csr.clone()))
    }

    /// Checks that a CA's name constraints permit the hosts that the nodes' certificates name.
    fn check_hosts(&self, state: &State, signing_ca: &SigningCa) -> Result<(), Status> {
        for member in state.members().filter(|member| member.removed_at.is_none()) {
            if let Err(PkiError::Trial(_)) =
                signing_ca.verify_trial_certificate(self.cluster, Host::of(&member.address).as_ref())
            {
                return Err(error::failed_precondition(format!(
                    "the CA's name constraints do not permit the host of node {} ({}): have it signed with wider ones",
                    member.id, member.address
                )));
            }
        }
        Ok(())
    }

    fn add_command(&self, new: &SigningCa, csr: Option<String>) -> Result<AddCa, Status> {
        // Get the current CA before the state, so that the state is recent enough to contain that CA if it is stored.
        let signer = self.ca_tracker.current();
        let state = self.handle.view().state;
        let seal = |signing_ca: &SigningCa| self.seal(&state, signing_ca.der(), signing_ca.bare_key_pem());
        // The cluster's first CA is not in the state until a second CA is added, so this command stores both.
        let (signed_by, first) = match find_by_certificate(&state, signer.der()) {
            Some(stored) => (stored.number, None),
            None => (FIRST_CA, Some((signer.der().to_vec(), seal(&signer)?))),
        };

        Ok(AddCa {
            first,
            certificate: new.der().to_vec(),
            cross: CrossCertificate { signed_by, certificate: signer.cross_sign(new).map_err(error::internal)? },
            key: seal(new)?,
            csr,
            issuers: new.external_issuers().iter().map(|issuer| issuer.to_vec()).collect(),
            extensions: Extensions::default(),
        })
    }

    /// Checks that the CA's key can be decrypted, that the CA has not expired, and that it may certify the nodes'
    /// hosts. `apply` cannot check these.
    fn check_usable(&self, state: &State, stored: &ClusterCa) -> Result<(), Status> {
        // Only a removed CA has no key, and `apply` refuses to use such a CA.
        let Some(key) = &stored.key else { return Ok(()) };
        let key_pem = self.open(state, &stored.certificate, key)?;
        let signing_ca = SigningCa::load(&ca::pem([&stored.certificate]), &key_pem).map_err(error::internal)?;

        if signing_ca.not_after() <= clock::unix_seconds() {
            return Err(error::failed_precondition(format!("CA {} has expired: add another one", stored.number)));
        }
        self.check_hosts(state, &signing_ca)
    }

    fn seal(&self, state: &State, certificate: &[u8], key_pem: &str) -> Result<Sealed, Status> {
        let sealed = self.key_ring.seal_ca_key(state, certificate, key_pem.as_bytes());
        sealed.map_err(|error| error::internal(format!("cannot seal the CA's key: {error}")))
    }

    fn open(&self, state: &State, certificate: &[u8], key: &Sealed) -> Result<Zeroizing<String>, Status> {
        let opened = self.key_ring.open_ca_key(state, certificate, key);
        let opened = opened.map_err(|error| error::internal(format!("cannot open the CA's key: {error}")))?;
        Ok(Zeroizing::new(String::from_utf8_lossy(&opened).into_owned()))
    }

    fn describe_all(&self, state: &State) -> Result<Vec<v1::Ca>, Status> {
        if state.ca_in_use().is_none() {
            return Ok(vec![describe_ca(FIRST_CA, self.ca_tracker.current().der(), CaState::InUse, Millis(0))?]);
        }
        state.cas().map(describe_stored).collect()
    }

    fn describe_one(&self, state: &State, number: CaNumber) -> Result<Option<v1::Ca>, Status> {
        Ok(self.describe_all(state)?.into_iter().find(|ca| ca.number == number))
    }
}

fn find_by_certificate<'a>(state: &'a State, certificate: &[u8]) -> Option<&'a ClusterCa> {
    state.cas().find(|ca| ca.certificate == certificate)
}

/// The intermediate CA that an earlier request with this chain has added.
fn find_by_chain<'a>(state: &'a State, chain: &str) -> Option<&'a ClusterCa> {
    let certificates = pem::certificates("signed_pem", chain.as_bytes()).ok()?;
    let mut known = certificates.iter().filter_map(|certificate| find_by_certificate(state, certificate));
    known.find(|ca| ca.external && ca.state != CaState::Removed)
}

fn added_response(added: &ClusterCa, is_new: bool, position: Option<Position>) -> Result<AddCaResponse, Status> {
    audit::record_object(|| Some(format!("ca/{}", added.number)));
    Ok(AddCaResponse { ca: Some(describe_stored(added)?), existing: !is_new, position })
}

fn describe_stored(ca: &ClusterCa) -> Result<v1::Ca, Status> {
    describe_ca(ca.number, &ca.certificate, ca.state, ca.changed_at)
}

fn describe_ca(number: CaNumber, certificate: &[u8], state: CaState, changed_at: Millis) -> Result<v1::Ca, Status> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).map_err(error::internal)?;
    let state = match state {
        CaState::Unused => v1::CaState::Unused,
        CaState::InUse => v1::CaState::InUse,
        CaState::Retired => v1::CaState::Retired,
        CaState::Removed => v1::CaState::Removed,
    };
    Ok(v1::Ca {
        number,
        state: state.into(),
        subject: parsed.subject().to_string(),
        issuer: parsed.issuer().to_string(),
        sha256: sha256(certificate).iter().map(|byte| format!("{byte:02x}")).collect(),
        certificate_pem: ca::pem([certificate]),
        expires_at_ms: parsed.validity().not_after.timestamp().saturating_mul(1_000),
        changed_at_ms: changed_at.0.cast_signed(),
    })
}

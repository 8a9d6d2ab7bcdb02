//! Reads and writes the cluster's CAs.

use std::iter;

use crate::format::extensions::Extensions;
use crate::model::{
    agent,
    ca::{CaIssuer, CaNumber, CaRequest, CaState, ClusterCa},
    registry::Worker,
    secrets_key::Sealed,
};
use crate::state::State;

impl State {
    /// All CAs, oldest first, including removed ones. Empty until a second CA is added.
    pub fn cas(&self) -> impl DoubleEndedIterator<Item = &ClusterCa> {
        self.cas.iter().map(|(_, ca)| ca)
    }

    pub fn ca(&self, number: CaNumber) -> Option<&ClusterCa> {
        self.cas.get(&number)
    }

    /// The CA that issues certificates; `None` until a second CA is added.
    pub fn ca_in_use(&self) -> Option<&ClusterCa> {
        self.cas().rev().find(|ca| ca.state == CaState::InUse)
    }

    pub fn removed_cas(&self) -> impl Iterator<Item = &ClusterCa> {
        self.cas().filter(|ca| ca.state == CaState::Removed)
    }

    /// The cross certificates that lead from a CA back to the first one, newest first.
    pub fn cross_certificates(&self, number: CaNumber) -> impl Iterator<Item = &[u8]> {
        let cross_of = |number| self.ca(number)?.cross.as_ref();
        iter::successors(cross_of(number), move |cross| cross_of(cross.signed_by)).map(|cross| &cross.certificate[..])
    }

    /// The DER issuer certificates in the chain from an intermediate CA to its root.
    pub fn ca_issuers(&self, number: CaNumber) -> impl Iterator<Item = &[u8]> {
        self.ca_issuers.range((number, 0)..=(number, u32::MAX)).map(|(_, issuer)| &issuer.certificate[..])
    }

    /// An unused CA that a rotation can take instead of creating a new one. It must have been created under the given
    /// secrets key: an older secrets key may have been stolen, and with it all CA keys that it sealed.
    pub fn spare_ca(&self, secrets_key: [u8; 8]) -> Option<&ClusterCa> {
        let mut unused = self.cas().filter(|ca| ca.state == CaState::Unused && !ca.external);
        unused.find(|ca| ca.first_sealed_by == secrets_key)
    }

    /// The key that waits for its certificate from an external CA.
    pub fn ca_request(&self) -> Option<&CaRequest> {
        self.ca_request.get(&())
    }

    /// The workers whose agents are so old that they cannot restart if the CA named in their enrollment token is
    /// removed. Includes stopped workers.
    pub fn workers_bound_to_token_ca(&self) -> impl Iterator<Item = &Worker> {
        self.workers()
            .filter(|worker| worker.removed_at.is_none() && agent::version(&worker.labels) < agent::CA_REMOVAL)
    }

    /// The number, certificate and sealed private key of each CA that is not removed.
    pub fn sealed_ca_keys(&self) -> impl Iterator<Item = (CaNumber, &[u8], &Sealed)> {
        self.cas().filter_map(|ca| Some((ca.number, &ca.certificate[..], ca.key.as_ref()?)))
    }

    pub(crate) fn set_sealed_ca_key(&mut self, number: CaNumber, key: Sealed) {
        if let Some(ca) = self.ca(number).cloned() {
            self.put_ca(ClusterCa { key: Some(key), ..ca });
        }
    }

    pub(crate) fn put_ca(&mut self, ca: ClusterCa) {
        self.cas.put(ca.number, ca, &mut self.dirty);
    }

    pub(crate) fn put_ca_issuers(&mut self, number: CaNumber, certificates: &[Vec<u8>]) {
        for (position, certificate) in (0..).zip(certificates) {
            let issuer = CaIssuer { certificate: certificate.clone(), extensions: Extensions::default() };
            self.ca_issuers.put((number, position), issuer, &mut self.dirty);
        }
    }

    pub(crate) fn set_ca_request(&mut self, request: Option<CaRequest>) {
        match request {
            Some(request) => self.ca_request.put((), request, &mut self.dirty),
            None => self.ca_request.remove(&(), &mut self.dirty),
        }
    }

    pub(crate) fn delete_cas(&mut self) {
        for number in self.cas().map(|ca| ca.number).collect::<Vec<_>>() {
            self.cas.remove(&number, &mut self.dirty);
        }
        for key in self.ca_issuers.iter().map(|(key, _)| *key).collect::<Vec<_>>() {
            self.ca_issuers.remove(&key, &mut self.dirty);
        }
        self.set_ca_request(None);
    }
}

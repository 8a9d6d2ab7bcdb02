//! Commands for the cluster's CAs: add, use and remove. All are idempotent.

use std::iter;

use crate::{
    apply::{Result, cluster::providers::IfBusy},
    command::{AddCa, CaChange},
    format::{
        extensions::Extensions,
        invalid::{InvalidField, check},
    },
    model::{
        ca::{CaNumber, CaRequest, CaState, ClusterCa, FIRST_CA, MAX_BYTES, MAX_CAS, MAX_ISSUERS},
        ids::Millis,
        outcome::{Outcome, Refusal},
        secrets_key::Sealed,
    },
    state::State,
};

/// Maximum number of workers that a refusal lists by name.
const MAX_NAMED_WORKERS: usize = 10;

impl State {
    pub(in crate::apply) fn change_ca(&mut self, change: &CaChange) -> Result {
        match change {
            CaChange::Add(add) => self.add_ca(add),
            CaChange::Request(request) => self.request_ca(request),
            CaChange::Use { ca, extensions: _ } => self.use_ca(*ca),
            CaChange::Remove { ca, force, extensions: _ } => self.remove_ca(*ca, *force),
        }
    }

    /// Adds a CA that is trusted but not in use yet. `add.csr` is set if an external CA has signed it. Otherwise the
    /// cluster has generated it, and it is not added if a suitable unused CA already exists.
    fn add_ca(&mut self, add: &AddCa) -> Result {
        if let Some(known) = self.cas().find(|ca| ca.certificate == add.certificate) {
            check(known.state != CaState::Removed, "certificate", "a certificate that was not removed")?;
            return Ok(Outcome::Unchanged);
        }
        match &add.csr {
            None if self.spare_ca(add.key.key).is_some() => return Ok(Outcome::Unchanged),
            Some(csr) if self.ca_request().is_none_or(|request| request.csr != *csr) => {
                return Err(Refusal::OutOfDate { reason: "the signing request was answered or replaced".to_owned() });
            }
            _ => {}
        }
        if add.cross.signed_by != self.ca_in_use().map_or(FIRST_CA, |ca| ca.number) {
            return Err(Refusal::OutOfDate { reason: format!("CA {} is not in use", add.cross.signed_by) });
        }

        check_size(&[&add.certificate, &add.cross.certificate, &add.key.bytes])?;
        check(add.issuers.len() <= MAX_ISSUERS, "certificate", "a chain with at most 4 CAs above the intermediate")?;
        for issuer in &add.issuers {
            check_size(&[issuer])?;
        }
        let trusted = self.cas().filter(|ca| ca.state != CaState::Removed).count();
        check(trusted < MAX_CAS, "ca", "at most 32 CAs; remove one first")?;

        // The first CA gets its row only when a second CA is added.
        if self.ca(FIRST_CA).is_none() {
            let expected = || InvalidField { field: "first".to_owned(), expected: "the CA in use".to_owned() };
            let (certificate, key) = add.first.as_ref().ok_or_else(expected)?;
            check_size(&[certificate, &key.bytes])?;
            self.put_ca(ClusterCa { state: CaState::InUse, ..self.next_ca(certificate, key) });
        }

        let cross = Some(add.cross.clone());
        let external = add.csr.is_some();
        let ca = ClusterCa { cross, external, ..self.next_ca(&add.certificate, &add.key) };
        self.put_ca_issuers(ca.number, &add.issuers);
        self.put_ca(ca);
        if external {
            self.set_ca_request(None);
        }
        Ok(Outcome::Done)
    }

    fn next_ca(&self, certificate: &[u8], key: &Sealed) -> ClusterCa {
        ClusterCa {
            number: self.cas().next_back().map_or(FIRST_CA, |newest| newest.number + 1),
            certificate: certificate.to_vec(),
            cross: None,
            key: Some(key.clone()),
            first_sealed_by: key.key,
            external: false,
            state: CaState::Unused,
            added_at: self.stamp(),
            changed_at: self.stamp(),
            extensions: Extensions::default(),
        }
    }

    fn request_ca(&mut self, request: &CaRequest) -> Result {
        check_size(&[request.csr.as_bytes(), &request.key.bytes])?;
        if self.ca_request().is_some_and(|waiting| waiting.key.key == request.key.key) {
            return Ok(Outcome::Unchanged);
        }
        self.set_ca_request(Some(request.clone()));
        Ok(Outcome::Done)
    }

    fn use_ca(&mut self, number: CaNumber) -> Result {
        let Some(ca) = self.stored_ca(number)?.filter(|ca| ca.state != CaState::InUse) else {
            return Ok(Outcome::Unchanged);
        };
        check(ca.state != CaState::Removed, "ca", "a CA that was not removed")?;

        let changed_at = self.stamp();
        if let Some(former) = self.ca_in_use().cloned() {
            self.put_ca(ClusterCa { state: CaState::Retired, changed_at, ..former });
        }
        self.put_ca(ClusterCa { state: CaState::InUse, changed_at, ..ca });

        // An enrollment token names a CA, and works only if a chain of cross certificates leads from that CA to the one
        // in use. Replace the starting workers whose tokens may name a retired CA outside of this chain.
        let signers: Vec<_> =
            iter::successors(Some(number), |ca| Some(self.ca(*ca)?.cross.as_ref()?.signed_by)).collect();
        let left_behind = self.cas().filter(|ca| ca.state == CaState::Retired && !signers.contains(&ca.number));
        if let Some(retired_at) = left_behind.map(|ca| ca.changed_at).max() {
            self.release_unenrolled_workers(self.as_timer(retired_at))?;
        }
        Ok(Outcome::Done)
    }

    /// Releases the workers that were ordered up to `retired_at` and have not enrolled, so that their pools replace
    /// them. Their tokens may name a CA that no longer works, so their agents would fail, and with them their jobs.
    fn release_unenrolled_workers(&mut self, retired_at: Millis) -> Result<()> {
        let unenrolled = self
            .provisioned_workers()
            .filter(|provisioned| provisioned.is_starting() && provisioned.ordered_at <= retired_at);
        let unenrolled: Vec<_> = unenrolled.map(|provisioned| provisioned.id).collect();
        for worker in unenrolled {
            self.release_worker(worker, IfBusy::Refuse)?;
        }
        Ok(())
    }

    fn remove_ca(&mut self, number: CaNumber, force: bool) -> Result {
        let in_use = |by| Refusal::InUse { object: format!("CA {number}"), by };
        let Some(ca) = self.stored_ca(number)?.filter(|ca| ca.state != CaState::InUse) else {
            return Err(in_use("the nodes: `ca use` another CA first".to_owned()));
        };
        if ca.state == CaState::Removed {
            return Ok(Outcome::Unchanged);
        }

        // Old agents cannot restart once the CA in their token is removed. Only a CA that was in use can be in a token.
        if ca.state == CaState::Retired
            && !force
            && let Some(workers) = self.list_workers_bound_to_ca()
        {
            return Err(in_use(format!(
                "agents of an earlier release, on {workers}. They do not start again with a --token that names a removed CA: \
                 upgrade them, or use --force"
            )));
        }

        if ca.state == CaState::Retired {
            self.release_unenrolled_workers(ca.changed_at)?;
        }
        self.put_ca(ClusterCa { state: CaState::Removed, key: None, changed_at: self.stamp(), ..ca });
        Ok(Outcome::Done)
    }

    /// Looks up a CA. Returns `Ok(None)` for the first CA while it is the only one: it is in use then, but has no row.
    fn stored_ca(&self, number: CaNumber) -> Result<Option<ClusterCa>> {
        match self.ca(number) {
            None if number != FIRST_CA => Err(Refusal::Unknown { object: format!("CA {number}") }),
            stored => Ok(stored.cloned()),
        }
    }

    fn list_workers_bound_to_ca(&self) -> Option<String> {
        let mut workers = self.workers_bound_to_token_ca();
        let named =
            workers.by_ref().take(MAX_NAMED_WORKERS).map(|worker| format!("{} ({})", worker.hostname, worker.id));
        let named = named.collect::<Vec<_>>().join(", ");
        match workers.count() {
            0 => (!named.is_empty()).then_some(named),
            others => Some(format!("{named} and {others} more")),
        }
    }
}

/// Checks that these certificates and keys are small enough to be stored together in one row.
fn check_size(parts: &[&[u8]]) -> std::result::Result<(), InvalidField> {
    let fits = parts.iter().map(|part| part.len()).sum::<usize>() <= MAX_BYTES;
    check(fits, "certificate", "at most 2,900 bytes, together with its cross certificate and its key")
}

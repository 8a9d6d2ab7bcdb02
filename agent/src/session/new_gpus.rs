//! Tells the cluster of GPUs that have appeared since the registration, or of a GPU model that was detected late.
//!
//! A session's capacity and labels are fixed, so the agent opens a new session that adopts all attempts of the old one.
//! To the nodes this is a restart of the agent. The attempts do not notice: their processes, leases and logs stay as
//! they are.

use hodei_proto::v1::RegisterRequest;

use super::Session;
use crate::link::Dial;

impl<D: Dial> Session<D> {
    /// Whether the session must be replaced. A draining agent keeps its session, because a new one would cancel the
    /// drain.
    pub(super) fn has_new_gpus(&self) -> bool {
        let roster = &self.shared.roster;
        let gpus = self.shared.gpus.borrow();
        let has_changed = gpus.ids.len() > roster.gpu_count() || gpus.model != self.gpus.lock().model;
        has_changed && !roster.is_draining()
    }

    /// Prepares the registration of the next session. Call this only between streams, so that no attempt arrives
    /// meanwhile.
    pub(super) fn replace_for_new_gpus(&self) {
        let roster = &self.shared.roster;
        let gpus = self.shared.gpus.borrow().clone();
        tracing::info!(gpus = gpus.ids.len(), "GPUs have appeared; registering again");

        let mut registration = self.registration.lock();
        registration.capacity.get_or_insert_default().gpu = u32::try_from(gpus.ids.len()).expect("a bounded number");
        roster.set_gpus(gpus.ids.clone());
        *self.gpus.lock() = gpus;

        let previous = self.shared.dir.journal().replace_session();
        *registration = RegisterRequest {
            session_id: self.shared.id(),
            previous_session_id: previous.to_string(),
            adopted: roster.all().iter().map(|attempt| attempt.key.to_wire()).collect(),
            dead: Vec::new(),
            ..registration.clone()
        };
    }
}

//! Replaces a node's certificate while the node runs.
//!
//! A node holds the CA's key, so it issues its certificate itself. The renewal replaces the whole TLS
//! configuration, both for serving and for dialling. New connections use it; open ones stay open. If only the
//! certificate were replaced, the next resumed TLS session would still show the old one.
//!
//! The certificate is also renewed when a CA is added, used or removed, and the CA's files are replaced then.
//!
//! The founder's node also renews the certificate of the first administrator, which `init` left in `admin/`. If that
//! administrator returned after a year, the certificate would have expired, and nobody else could renew it.

use std::{sync::Arc, time::Duration};

use hodei_client::failure::Failure;
use hodei_client::pki::{PkiError, user::UserIdentity, user_files};
use hodei_common::blocking::spawn_blocking;
use hodei_raft::{Handle, Topic};
use rustls::{ClientConfig, ServerConfig};
use tokio::{
    sync::watch,
    time::{MissedTickBehavior, interval},
};
use tokio_util::sync::CancellationToken;

use super::{ca_tracker::CaTracker, credentials::Credentials, dialing::MemberKeys};
use crate::{
    data_dir::DataDir,
    members::{peers::warnings::Warnings, upgrade::Announcer},
};

/// How often the certificates are checked for renewal. One long sleep until the due date would miss a jump of the wall
/// clock.
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(10);

pub struct Renewal {
    pub dir: Arc<DataDir>,
    pub credentials: Credentials,
    pub ca_tracker: CaTracker,
    /// The TLS configuration with which the node serves.
    pub server: watch::Sender<Arc<ServerConfig>>,
    /// The TLS configuration with which the node dials its peers.
    pub client: watch::Sender<Arc<ClientConfig>>,
    /// Reports the certificate's age to the other nodes.
    pub warnings: Arc<Warnings>,
    /// Has the members' keys, and tells whether the first administrator is revoked.
    pub handle: Handle,
    /// Knows where others reach this node.
    pub announcer: Arc<Announcer>,
}

impl Renewal {
    /// Renews certificates when they are due, until `stop`.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut ticks = interval(RENEWAL_CHECK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        self.warnings.set_certificate_dates(self.credentials.dates());
        let mut node_log = RenewalLog::default();
        let mut admin_log = RenewalLog::default();
        let mut members = self.handle.subscribe(Topic::Members);
        // The members' keys that the current client configuration trusts.
        let mut trusted_keys = None;

        loop {
            // Also wake up when the members change, so that their keys are trusted or distrusted at once.
            let is_tick = tokio::select! {
                () = stop.cancelled() => return,
                _ = ticks.tick() => true,
                Ok(()) = members.changed() => false,
            };

            let renewal = self.renew().await;
            let is_renewed = matches!(renewal, Ok(true));
            let config_update = self.update_client_config(&mut trusted_keys, is_renewed);
            node_log.record("this node's certificate", config_update.and(renewal));

            if is_tick || is_renewed {
                let admin_renewal = self.renew_administrator().await;
                admin_log.record("the certificate in admin/", admin_renewal);
            }
        }
    }

    /// Renews the node's certificate if it is due, or if the host or the CAs have changed. Returns whether it did.
    async fn renew(&mut self) -> Result<bool, Failure> {
        let ca = self.ca_tracker.refresh()?;
        let has_ca_changed = !Arc::ptr_eq(&ca, &self.credentials.ca);
        let moved = self.credentials.with_new_host(&self.announcer.announcement().address);
        if !self.credentials.is_due() && moved.is_none() && !has_ca_changed {
            return Ok(false);
        }

        let dir = self.dir.clone();
        let credentials = moved.unwrap_or_else(|| self.credentials.clone());
        let renew =
            move || if has_ca_changed { credentials.renewed_with_ca(ca, &dir) } else { credentials.renewed(&dir) };
        let renewed = spawn_blocking(renew).await.map_err(|error| Failure::other(error.to_string()))??;

        self.server.send_replace(Arc::new(renewed.server_config().map_err(|error| unusable(&error))?));
        self.warnings.set_certificate_dates(renewed.dates());
        self.credentials = renewed;
        Ok(true)
    }

    /// Replaces the client configuration if the certificate was renewed, or if the members' keys differ from `known`.
    fn update_client_config(&self, known: &mut Option<MemberKeys>, is_renewed: bool) -> Result<(), Failure> {
        let keys = self.handle.inspect(MemberKeys::of);
        if is_renewed || known.as_ref() != Some(&keys) {
            let config = self.credentials.member_config(keys.clone()).map_err(|error| unusable(&error))?;
            self.client.send_replace(Arc::new(config));
            *known = Some(keys);
        }
        Ok(())
    }

    /// Renews the certificate in `admin/` if it is due, or if the CAs have changed. Returns whether it did.
    async fn renew_administrator(&self) -> Result<bool, Failure> {
        let dir = self.dir.join("admin");
        let ca = self.credentials.ca.clone();
        let handle = self.handle.clone();
        let renew = move || {
            if !dir.join("cert.pem").exists() {
                return Ok(false);
            }

            let mut admin = UserIdentity::read(&dir)?;
            let subject = admin.subject()?;
            let is_due = admin.is_renewal_due() || user_files::read_files(&dir)?.ca != ca.bundle_pem().as_bytes();
            // An unknown user counts as revoked, so the renewal is put off until this node has caught up.
            if !is_due || handle.inspect(|state| state.is_revoked(subject.caller)) {
                return Ok(false);
            }
            admin.renew_with(&ca, subject.cluster).map(|()| true)
        };

        spawn_blocking(renew).await.map_err(|error| Failure::other(error.to_string()))?
    }
}

fn unusable(error: &PkiError) -> Failure {
    Failure::other(error.to_string())
}

/// Logs each reason for a failure once, not every ten seconds.
#[derive(Default)]
struct RenewalLog(Option<String>);

impl RenewalLog {
    fn record(&mut self, certificate: &str, result: Result<bool, Failure>) {
        match result {
            Ok(true) => tracing::info!("renewed {certificate}"),
            Ok(false) => {}
            Err(failure) => {
                if self.0.as_ref() != Some(&failure.message) {
                    tracing::warn!(%failure, "cannot renew {certificate}; retrying");
                }
                self.0 = Some(failure.message);
                return;
            }
        }
        self.0 = None;
    }
}

//! Renews a user's certificate in the background of other commands, and warns before it expires.
//!
//! A certificate is valid for a year and is renewed after 30 days, so even an occasional user never renews by hand. The
//! renewal runs concurrently with the command. It delays the command's exit by at most a second, and never changes the
//! command's result.

use std::{fs, path::Path, time::Duration};

use hodei_api_types::clock;
use hodei_client::pki::user::UserIdentity;
use hodei_common::durable;
use hodei_proto::v1::{RenewRequest, RenewResponse};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{Global, client::Client, exit::Failure, identity::Target, output};

/// How long a finished command waits for the renewal.
pub const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// The time limit of the whole renewal. It leaves time for another server if the first one does not answer.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait before the next attempt if the certificate still needs renewal after an attempt. That happens if
/// no node can renew it, or if the local clock is wrong. Without this delay, every command would try again.
const RETRY_DELAY_SECONDS: i64 = 3600;
const SECONDS_PER_DAY: i64 = 24 * 3600;
/// The user is warned once at each of these numbers of days before expiry.
const WARNING_DAYS: [i64; 3] = [7, 15, 30];
/// The file of [`RenewalState`], beside the certificate. Losing it only causes extra retries and warnings.
const STATE_FILE: &str = ".renewal.toml";

/// State that persists between commands, to limit retries and warnings.
#[derive(Default, Serialize, Deserialize)]
struct RenewalState {
    /// The time of the last attempt after which the certificate still needed renewal, in Unix seconds.
    #[serde(default, rename = "in_vain_at")]
    failed_at: i64,
    /// Identifies the last warning: the certificate's expiry time, and the entry of [`WARNING_DAYS`].
    #[serde(default)]
    warned: (i64, i64),
}

impl RenewalState {
    fn read(dir: &Path) -> Self {
        fs::read_to_string(dir.join(STATE_FILE)).ok().and_then(|text| toml::from_str(&text).ok()).unwrap_or_default()
    }

    fn write(&self, dir: &Path) {
        let Ok(text) = toml::to_string(self) else { return };
        let _ = durable::write(&dir.join(STATE_FILE), text.as_bytes(), durable::PUBLIC);
    }
}

/// Renews the certificate if it is due. Failures are silent unless the certificate expires soon, because the command
/// itself reports an unusable identity.
pub async fn renew_if_due(global: &Global) {
    let Ok(target) = Target::resolve(global) else { return };
    let Ok(mut user) = UserIdentity::read(&target.identity) else { return };
    let mut state = RenewalState::read(&user.dir);
    let now = clock::unix_seconds();
    let is_backing_off = (0..RETRY_DELAY_SECONDS).contains(&now.saturating_sub(state.failed_at));
    if !user.is_renewal_due() || user.seconds_left() <= 0 || is_backing_off {
        return;
    }

    let client = Client::new(target.servers, target.tls, global.request_timeout.min(RENEWAL_TIMEOUT));
    let renewed = timeout(RENEWAL_TIMEOUT, renew(&client, &mut user)).await;
    if user.is_renewal_due() {
        state.failed_at = now;
        state.write(&user.dir);
    }

    let reason = match renewed {
        Ok(Ok(())) => return,
        Ok(Err(failure)) => failure.message,
        Err(_) => "no answer in time".to_owned(),
    };
    warn_of_expiry(&user, &mut state, &reason);
}

/// Warns about a failed renewal, once for each entry of [`WARNING_DAYS`].
fn warn_of_expiry(user: &UserIdentity, state: &mut RenewalState, reason: &str) {
    let Some(days) = warning(user.seconds_left()) else { return };
    let expires_at = user.certificate.validity.not_after;
    if state.warned != (expires_at, days) {
        output::note(format_args!(
            "warning: the identity in {} expires on {} and could not be renewed: {reason}",
            user.dir.display(),
            output::time_text(expires_at * 1000).unwrap_or_default()
        ));
        state.warned = (expires_at, days);
        state.write(&user.dir);
    }
}

/// Asks the cluster for a new certificate and stores it.
pub async fn renew(client: &Client, user: &mut UserIdentity) -> Result<(), Failure> {
    let request = RenewRequest { csr_der: user.request()? };
    let RenewResponse { certificate_pem, ca_bundle_pem } = client.read(&request).await?;
    user.store(&ca_bundle_pem, &certificate_pem)
}

/// The most urgent entry of [`WARNING_DAYS`] that the certificate has reached.
fn warning(seconds_left: i64) -> Option<i64> {
    WARNING_DAYS.into_iter().find(|days| seconds_left <= days * SECONDS_PER_DAY)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn there_are_three_warnings() {
        let after = |days: i64| warning(days * SECONDS_PER_DAY);
        assert_eq!(
            [31, 30, 16, 15, 8, 7, 0].map(after),
            [None, Some(30), Some(30), Some(15), Some(15), Some(7), Some(7)]
        );
    }
}

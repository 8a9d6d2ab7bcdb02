//! Renews a user's certificate in the background of other commands, and warns before it expires.
//!
//! A certificate is valid for a year and is renewed after 30 days, so that a person who uses the cluster now and then
//! never has to do it. The renewal runs beside the command. It delays the command's end by a second at most, and never
//! changes the command's result.

use std::{fs, path::Path, time::Duration};

use hodei_api_types::clock;
use hodei_client::pki::person::Person;
use hodei_common::durable;
use hodei_proto::v1::{RenewRequest, RenewResponse};
use serde::{Deserialize, Serialize};
use tokio::time::timeout;

use super::{Global, client::Client, exit::Failure, identity::Target, output};

/// How long the end of a command may wait for the renewal.
pub const EXIT_GRACE_PERIOD: Duration = Duration::from_secs(1);
/// The time limit of the whole renewal. It leaves time for another server if the first one does not answer.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait after a renewal that did not help, in seconds. Otherwise, each command would try again if no node
/// can renew the certificate, or if a wrong clock makes every certificate look due.
const RETRY_DELAY_SECONDS: i64 = 3600;
const SECONDS_PER_DAY: i64 = 24 * 3600;
/// Days before the end on which a person is warned.
const WARNING_DAYS: [i64; 3] = [7, 15, 30];
/// This file lies beside the certificate. If it is missing or cannot be written, there are more tries and warnings than
/// necessary, and nothing worse.
const NOTES: &str = ".renewal.toml";

/// What later commands should know.
#[derive(Default, Serialize, Deserialize)]
struct Notes {
    /// When a renewal did not help, in Unix seconds.
    #[serde(default)]
    in_vain_at: i64,
    /// The last warning: the end of the certificate, and how many days before.
    #[serde(default)]
    warned: (i64, i64),
}

impl Notes {
    fn read(dir: &Path) -> Self {
        fs::read_to_string(dir.join(NOTES)).ok().and_then(|text| toml::from_str(&text).ok()).unwrap_or_default()
    }

    fn write(&self, dir: &Path) {
        let Ok(text) = toml::to_string(self) else { return };
        let _ = durable::write(&dir.join(NOTES), text.as_bytes(), durable::PUBLIC);
    }
}

/// Renews the certificate if it is due. Failures are quiet, because the command itself reports what is wrong with an
/// identity. The user is warned only if the certificate ends soon.
pub async fn renew_if_due(global: &Global) {
    let Ok(target) = Target::resolve(global) else { return };
    let Ok(mut person) = Person::read(&target.identity) else { return };
    let mut notes = Notes::read(&person.dir);
    let now = clock::unix_seconds();
    let rests = (0..RETRY_DELAY_SECONDS).contains(&now.saturating_sub(notes.in_vain_at));
    if !person.is_due() || person.seconds_left() <= 0 || rests {
        return;
    }
    let client = Client::to(target.servers, target.tls, global.request_timeout.min(RENEWAL_TIMEOUT));
    let renewed = timeout(RENEWAL_TIMEOUT, renew(&client, &mut person)).await;
    if person.is_due() {
        notes.in_vain_at = now;
        notes.write(&person.dir);
    }
    let why = match renewed {
        Ok(Ok(())) => return,
        Ok(Err(failure)) => failure.message,
        Err(_) => "no answer in time".to_owned(),
    };
    let end = person.certificate.dates.not_after;
    let due = warning(person.seconds_left()).map(|days| (end, days));
    if let Some(due) = due.filter(|due| notes.warned != *due) {
        output::note(format_args!(
            "warning: the identity in {} expires on {} and could not be renewed: {why}",
            person.dir.display(),
            output::time_text(end * 1000).unwrap_or_default()
        ));
        notes.warned = due;
        notes.write(&person.dir);
    }
}

/// Asks the cluster for a new certificate and stores it.
///
/// # Errors
/// As for [`Client::read`]; or the directory is not writable.
pub async fn renew(client: &Client, person: &mut Person) -> Result<(), Failure> {
    let request = RenewRequest { csr_der: person.request()? };
    let RenewResponse { certificate_pem, ca_bundle_pem } = client.read(&request).await?;
    person.store(&ca_bundle_pem, &certificate_pem)
}

/// Which warning is due, as the number of days before the certificate's end.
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

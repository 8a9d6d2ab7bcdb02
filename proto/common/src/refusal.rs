//! Explains in one line why a connection to a node failed and what to do.

use std::{error::Error, io};

use rustls::{AlertDescription, CertificateError};

/// Why a connection failed. The request that needed the connection was certainly not sent.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ConnectError {
    /// The node requires a client certificate, or rejects the one that was presented.
    #[error("{}", not_accepted(*.0))]
    Identity(AlertDescription),
    /// The node's certificate was issued by an untrusted CA.
    #[error("its certificate belongs to another cluster, or its CA cannot be verified: enroll with a new token")]
    Foreign,
    /// Nothing answers at the address, or another program does.
    #[error("{0}")]
    Other(String),
}

impl ConnectError {
    /// Finds the reason in a connection's error, even if other errors wrap it.
    pub fn from_error(error: &(dyn Error + 'static)) -> Self {
        match tls_error(error) {
            Some(rustls::Error::AlertReceived(alert)) if is_about_identity(alert) => Self::Identity(*alert),
            Some(rustls::Error::InvalidCertificate(
                CertificateError::UnknownIssuer | CertificateError::BadSignature,
            )) => Self::Foreign,
            _ => Self::Other(root_cause(error)),
        }
    }
}

impl From<ConnectError> for io::Error {
    fn from(error: ConnectError) -> Self {
        Self::other(error)
    }
}

/// Explains why the node did not accept the certificate.
fn not_accepted(alert: AlertDescription) -> String {
    use AlertDescription as A;
    match alert {
        A::CertificateExpired => {
            "this identity has expired, or the node's clock is wrong: `hodei-node renew` on a node's machine renews it"
                .to_owned()
        }
        A::UnknownCA | A::DecryptError => {
            "the node does not accept this identity, which belongs to another cluster: enroll with a new token"
                .to_owned()
        }
        other => format!("the node does not accept this identity ({other:?}): enroll with a new token"),
    }
}

/// Returns the text of the innermost error: `Connection refused` or `invalid peer certificate: …`, not `transport
/// error`.
pub fn root_cause(error: &(dyn Error + 'static)) -> String {
    let mut cause = error;
    while let Some(inner) = cause.source() {
        cause = inner;
    }
    cause.to_string()
}

/// Returns the TLS error inside `error`, if there is one.
fn tls_error<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a rustls::Error> {
    let mut next = Some(error);
    while let Some(error) = next {
        // `source` of an `io::Error` skips the error that it wraps.
        let wrapped = error.downcast_ref::<io::Error>().and_then(io::Error::get_ref);
        let tls = wrapped.and_then(|inner| inner.downcast_ref::<rustls::Error>());
        if let Some(tls) = tls.or_else(|| error.downcast_ref()) {
            return Some(tls);
        }
        next = error.source();
    }
    None
}

fn is_about_identity(alert: &AlertDescription) -> bool {
    use AlertDescription as A;
    matches!(
        alert,
        A::BadCertificate
            | A::UnsupportedCertificate
            | A::CertificateRevoked
            | A::CertificateExpired
            | A::CertificateUnknown
            | A::UnknownCA
            | A::AccessDenied
            | A::DecryptError
            | A::CertificateRequired
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_found_below_what_wraps_it() {
        let of = |error: rustls::Error| ConnectError::from_error(&io::Error::other(error));
        let expired = AlertDescription::CertificateExpired;
        assert_eq!(of(rustls::Error::AlertReceived(expired)), ConnectError::Identity(expired));
        assert_eq!(of(rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer)), ConnectError::Foreign);
        let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
        assert_eq!(ConnectError::from_error(&refused), ConnectError::Other("connection refused".to_owned()));
        assert!(ConnectError::Identity(expired).to_string().contains("clock"));
    }
}

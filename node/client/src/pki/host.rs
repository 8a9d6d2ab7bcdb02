//! The host of a node's advertised address, as a subject alternative name in its certificate.
//!
//! Hodei's own programs verify nodes by names below [`ANY_NODE`](crate::net::tls::ANY_NODE). Every other gRPC client
//! verifies the host that it dials.

use std::net::IpAddr;

use rcgen::SanType;
use rustls_pki_types::ServerName;
use x509_parser::extensions::GeneralName;

use super::PkiError;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Host {
    /// In lower case.
    Name(String),
    Address(IpAddr),
}

impl Host {
    /// The host of `host:port`, or `None` if it is neither a DNS name nor an IP address.
    pub fn of(address: &str) -> Option<Self> {
        Self::named(address.rsplit_once(':')?.0)
    }

    /// Parses a DNS name or an IP address, which may be in brackets.
    pub fn named(host: &str) -> Option<Self> {
        let host = host.trim_start_matches('[').trim_end_matches(']');
        match ServerName::try_from(host).ok()? {
            ServerName::DnsName(name) => Some(Self::Name(name.as_ref().to_ascii_lowercase())),
            ServerName::IpAddress(address) => Some(Self::Address(address.into())),
            _ => None,
        }
    }

    pub(super) fn as_name(&self) -> Result<SanType, PkiError> {
        Ok(match self {
            Self::Name(name) => SanType::DnsName(name.as_str().try_into()?),
            Self::Address(address) => SanType::IpAddress(*address),
        })
    }

    /// Whether a certificate names this host.
    pub fn is_named_by(&self, certificate: &[u8]) -> bool {
        let Ok((_, certificate)) = x509_parser::parse_x509_certificate(certificate) else { return false };
        let names = certificate.subject_alternative_name().ok().flatten();
        names.is_some_and(|names| {
            names.value.general_names.iter().any(|name| match (name, self) {
                (GeneralName::DNSName(name), Self::Name(host)) => name == host,
                (GeneralName::IPAddress(bytes), Self::Address(IpAddr::V4(host))) => *bytes == host.octets(),
                (GeneralName::IPAddress(bytes), Self::Address(IpAddr::V6(host))) => *bytes == host.octets(),
                _ => false,
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_has_a_host_that_can_be_named() {
        let name = |name: &str| Some(Host::Name(name.to_owned()));
        assert_eq!(Host::of("Node-1.example.com:7000"), name("node-1.example.com"));
        assert_eq!(Host::of("hodei_node_1:7000"), name("hodei_node_1"));
        assert_eq!(Host::of("10.0.0.7:7000"), Some(Host::Address([10, 0, 0, 7].into())));
        assert_eq!(Host::of("[::1]:7000"), Some(Host::Address("::1".parse().unwrap())));
        for none in ["", ":7000", "no port", "büro:7000", "a b:7000"] {
            assert_eq!(Host::of(none), None, "{none}");
        }
    }
}

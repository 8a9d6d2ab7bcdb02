//! Settings of the HTTP port: its certificate and the allowed CORS origins.

use std::path::PathBuf;

use hodei_client::pki::host::Host;
use serde::Serialize;

/// The settings of the HTTP port. Unset keys are not serialized, because earlier releases would reject them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Web {
    /// Additional host names for the HTTP certificate.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub http_names: Vec<String>,
    /// The certificate chain; `None`: the cluster issues one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_cert: Option<PathBuf>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http_key: Option<PathBuf>,
    /// Origins whose pages may use the API.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub http_allow_origins: Vec<String>,
}

impl Web {
    /// Checks the settings.
    pub fn check(&self) -> Result<(), String> {
        if let Some(name) = self.http_names.iter().find(|name| Host::named(name).is_none()) {
            return Err(format!("http_names: {name:?}: expected a host name or IP address, without a port"));
        }
        if self.http_cert.is_some() != self.http_key.is_some() {
            return Err("http_cert and http_key: expected both or neither".into());
        }
        match self.http_allow_origins.iter().find(|origin| !is_origin(origin)) {
            Some(origin) => {
                Err(format!("http_allow_origins: {origin:?}: expected an origin such as https://ci.example.com"))
            }
            None => Ok(()),
        }
    }
}

/// Whether a string is an origin as browsers send it: scheme, host, and the port unless it is the scheme's default.
fn is_origin(text: &str) -> bool {
    let Some((scheme, host)) = text.split_once("://") else { return false };
    let default_port = if scheme == "https" { ":443" } else { ":80" };
    matches!(scheme, "http" | "https")
        && host.parse::<http::uri::Authority>().is_ok_and(|authority| !authority.as_str().contains('@'))
        && !host.ends_with(default_port)
        && !text.bytes().any(|byte| byte.is_ascii_uppercase())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_settings_are_named() {
        let origin = |text: &str| Web { http_allow_origins: vec![text.to_owned()], ..Web::default() }.check();
        assert_eq!(origin("https://ci.example.com:8443"), Ok(()));
        for bad in ["*", "ci.example.com", "https://ci.example.com/", "https://ci.example.com:443", "https://CI", ""] {
            assert!(origin(bad).unwrap_err().starts_with("http_allow_origins"), "{bad}");
        }
        let name = |text: &str| Web { http_names: vec![text.to_owned()], ..Web::default() }.check();
        assert_eq!([name("hodei.example.com"), name("10.0.0.7"), name("::1")], [const { Ok(()) }; 3]);
        assert!(name("a b").is_err() && name("hodei.example.com:8080").is_err());
        assert!(Web { http_key: Some("k".into()), ..Web::default() }.check().is_err());
    }
}

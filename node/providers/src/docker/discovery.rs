//! Discovers the engine that the Docker CLI would use: `DOCKER_HOST`, a context, or the local engine.
//!
//! | source | provides |
//! | --- | --- |
//! | `DOCKER_HOST`, `DOCKER_TLS_VERIFY`, `DOCKER_CERT_PATH` | an engine, and the directory with `ca.pem`, `cert.pem` and `key.pem` |
//! | `DOCKER_CONTEXT`, or `currentContext` in `~/.docker/config.json` | the name of a context |
//! | `~/.docker/contexts/meta/<hash>/meta.json`, `…/tls/<hash>/docker/*.pem` | the context |
//! | `$XDG_RUNTIME_DIR/docker.sock` | a rootless engine, if the machine has no other |
//!
//! `DOCKER_CONFIG` overrides the directory `~/.docker`.

use std::{
    fs, io,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
};

use nix::unistd::getuid;
use serde::Deserialize;
use sha2::{Digest as _, Sha256};

use super::{
    endpoint::Endpoint,
    kind::SOCKET,
    remote::{Remote, Tls},
};
use crate::{Failure, factory::refused};

/// An engine from the user's Docker configuration.
#[derive(Clone, Debug)]
pub struct DiscoveredEngine {
    /// The value for a provider's setting `host`.
    pub host: String,
    /// The certificates, if the engine requires TLS.
    pub tls: Option<Tls>,
    /// The source of the address, for messages: `DOCKER_HOST` or `the Docker context NAME`.
    pub source: String,
}

impl DiscoveredEngine {
    pub fn endpoint(&self) -> Endpoint {
        match self.host.strip_prefix("tcp://") {
            Some(address) => Endpoint::Remote(Remote { address: address.to_owned(), tls: self.tls.clone() }),
            None => Endpoint::Socket(self.host.trim_start_matches("unix://").into()),
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Config {
    current_context: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Context {
    endpoints: Endpoints,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Endpoints {
    docker: ContextEndpoint,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ContextEndpoint {
    host: String,
}

/// Finds the configured engine. `None`: none is configured, so the default socket applies. `variable` reads the
/// environment. Blocking.
pub fn discover(variable: impl Fn(&str) -> Option<String>) -> Result<Option<DiscoveredEngine>, Failure> {
    let variable = |name: &str| variable(name).filter(|value| !value.is_empty());
    let home = || variable("HOME").map(|home| Path::new(&home).join(".docker"));
    let config = variable("DOCKER_CONFIG").map(PathBuf::from).or_else(home).unwrap_or_default();

    if let Some(host) = variable("DOCKER_HOST") {
        let tls_dir = variable("DOCKER_CERT_PATH").map_or_else(|| config.clone(), PathBuf::from);
        let wants_tls = variable("DOCKER_TLS_VERIFY").is_some() || variable("DOCKER_TLS").is_some();
        return parse_host(&host, wants_tls.then_some(&*tls_dir), "DOCKER_HOST".to_owned()).map(Some);
    }

    let context_name = match variable("DOCKER_CONTEXT") {
        Some(name) => name,
        None => read::<Config>(&config.join("config.json"))?.unwrap_or_default().current_context,
    };
    if !context_name.is_empty() && context_name != "default" {
        return context(&config, &context_name);
    }

    Ok(rootless(variable("XDG_RUNTIME_DIR")))
}

fn context(config: &Path, name: &str) -> Result<Option<DiscoveredEngine>, Failure> {
    let by = format!("the Docker context {name}");
    let id: String = Sha256::digest(name).iter().map(|byte| format!("{byte:02x}")).collect();
    let contexts = config.join("contexts");
    let metadata: Option<Context> = read(&contexts.join("meta").join(&id).join("meta.json"))?;
    let host = metadata.ok_or_else(|| refused(format!("{by} does not exist")))?.endpoints.docker.host;

    let tls_dir = contexts.join("tls").join(&id).join("docker");
    if host.is_empty() {
        return Ok(None);
    }
    parse_host(&host, tls_dir.exists().then_some(&*tls_dir), by).map(Some)
}

/// Parses an engine's address, and reads its certificates from `tls_dir`. `source` says where the address was
/// configured, for messages.
fn parse_host(host: &str, tls_dir: Option<&Path>, source: String) -> Result<DiscoveredEngine, Failure> {
    let invalid = |reason: &str| refused(format!("{source} names {host}: {reason}"));
    let tcp_address = match host.split_once("://") {
        Some(("unix", path)) if path.starts_with('/') => {
            return Ok(DiscoveredEngine { host: host.to_owned(), tls: None, source });
        }
        Some(("tcp" | "http" | "https", address)) => address,
        Some(("ssh", _)) => {
            return Err(invalid(
                "engines over SSH are not supported: run a node on that machine, or let the engine listen with TLS",
            ));
        }
        None if !host.starts_with('/') => host,
        _ => return Err(invalid("expected unix:///PATH or tcp://HOST:PORT")),
    };

    // Add Docker's default port if the address has none.
    let mut address = tcp_address.trim_end_matches('/').to_owned();
    let has_port = address.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if !has_port {
        address.push_str(if tls_dir.is_some() { ":2376" } else { ":2375" });
    }

    let tls = tls_dir.map(read_tls).transpose().map_err(|reason| invalid(&reason))?;

    Ok(DiscoveredEngine { host: format!("tcp://{address}"), tls, source })
}

/// Reads the client's credentials from a directory. The error names the file that cannot be read.
fn read_tls(directory: &Path) -> Result<Tls, String> {
    let read_file = |name: &str| {
        let path = directory.join(name);
        fs::read_to_string(&path).map_err(|error| format!("{}: {error}", path.display()))
    };
    let key = read_file("key.pem")?.into();
    Ok(Tls { ca: read_file("ca.pem")?, certificate: read_file("cert.pem")?, key })
}

/// The user's rootless engine, if the system's engine does not answer.
fn rootless(directory: Option<String>) -> Option<DiscoveredEngine> {
    let directory = directory.map_or_else(|| Path::new("/run/user").join(getuid().to_string()), PathBuf::from);
    let socket = directory.join("docker.sock");
    let is_listening = |socket: &Path| UnixStream::connect(socket).is_ok();
    let use_rootless = !is_listening(Path::new(SOCKET)) && is_listening(&socket);
    use_rootless.then(|| DiscoveredEngine {
        host: format!("unix://{}", socket.display()),
        tls: None,
        source: "your own engine".to_owned(),
    })
}

/// A JSON file; `None` if it is missing.
fn read<T: for<'a> Deserialize<'a>>(path: &Path) -> Result<Option<T>, Failure> {
    let unusable = |error: &dyn std::fmt::Display| refused(format!("{}: {error}", path.display()));
    match fs::read(path) {
        Ok(text) => serde_json::from_slice(&text).map(Some).map_err(|error| unusable(&error)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(unusable(&error)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn find_with(variables: &[(&str, &str)]) -> Result<Option<(String, bool, String)>, String> {
        let variable =
            |name: &str| variables.iter().find(|(metadata, _)| *metadata == name).map(|(_, value)| (*value).into());
        let found = discover(variable).map_err(|failure| failure.message)?;
        Ok(found.map(|found| (found.host, found.tls.is_some(), found.source)))
    }

    #[test]
    fn the_environment_names_an_engine() {
        let host = |host: &str| find_with(&[("DOCKER_HOST", host), ("DOCKER_CONTEXT", "other"), ("HOME", "/nowhere")]);
        let found = |host: &str| Ok(Some((host.to_owned(), false, "DOCKER_HOST".to_owned())));
        assert_eq!(host("unix:///run/user/1000/docker.sock"), found("unix:///run/user/1000/docker.sock"));
        assert_eq!(host("tcp://docker:2375"), found("tcp://docker:2375"));
        assert_eq!(host("tcp://docker/"), found("tcp://docker:2375"));
        assert_eq!(host("docker:2375"), found("tcp://docker:2375"));
        assert!(host("ssh://user@host").is_err_and(|message| message.contains("SSH")));
        assert!(host("npipe:////./pipe/docker").is_err_and(|message| message.contains("expected unix:///PATH")));
        let tls = [("DOCKER_HOST", "tcp://a"), ("DOCKER_TLS_VERIFY", "1"), ("DOCKER_CERT_PATH", "/nowhere")];
        assert!(find_with(&tls).is_err_and(|message| message.contains("/nowhere/key.pem")));
    }

    #[test]
    fn a_context_names_an_engine() {
        let dir = tempfile::tempdir().unwrap();
        let config = dir.path().join(".docker");
        // SHA-256 of `far`, as Docker names the context's directories.
        let id = "512eea46ceb3921dff4363c7069d89d4964d1d9fccaa0f411851a7aa60a5c868";
        let meta = config.join("contexts/meta").join(id);
        let tls = config.join("contexts/tls").join(id).join("docker");
        fs::create_dir_all(&meta).unwrap();
        let context =
            r#"{"Name":"far","Metadata":{},"Endpoints":{"docker":{"Host":"tcp://far:2376","SkipTLSVerify":false}}}"#;
        fs::write(meta.join("meta.json"), context).unwrap();
        let home = dir.path().to_str().unwrap();
        let far = |tls| Ok(Some(("tcp://far:2376".to_owned(), tls, "the Docker context far".to_owned())));
        assert_eq!(find_with(&[("HOME", home), ("DOCKER_CONTEXT", "far")]), far(false));
        let missing = find_with(&[("HOME", home), ("DOCKER_CONTEXT", "near")]);
        assert_eq!(missing, Err("the Docker context near does not exist".to_owned()));

        fs::write(config.join("config.json"), r#"{"auths":{},"currentContext":"far"}"#).unwrap();
        fs::create_dir_all(&tls).unwrap();
        for name in ["ca.pem", "cert.pem", "key.pem"] {
            fs::write(tls.join(name), name).unwrap();
        }
        assert_eq!(find_with(&[("HOME", home)]), far(true));
        let config = config.to_str().unwrap();
        assert_eq!(find_with(&[("DOCKER_CONFIG", config)]), far(true));
        fs::write(Path::new(config).join("config.json"), "{").unwrap();
        assert!(find_with(&[("HOME", home)]).is_err_and(|message| message.contains("config.json")));
    }
}

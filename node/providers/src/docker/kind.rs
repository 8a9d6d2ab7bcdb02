//! The settings of providers of the kind `docker`.

use std::{net::IpAddr, path::PathBuf, sync::Arc};

use super::{Agent, Docker, Endpoint, Mount, Remote, Settings as DockerSettings, Tls};
use crate::{
    Failure,
    factory::{Kind, Provider, ProviderContext, Setting, Settings, refused},
};

/// The default of the setting `host`.
pub(super) const SOCKET: &str = "/var/run/docker.sock";
/// Below this feature level, a node of an earlier release could create workers without their mounts.
const MOUNTS_LEVEL: u32 = 7;
/// Below this feature level, a node of an earlier release could reject a mount with `:rw`.
const RW_MOUNTS_LEVEL: u32 = 8;
/// Below this feature level, a node of an earlier release could ignore the setting `unconfined`.
const UNCONFINED_LEVEL: u32 = 8;

/// Docker engines, on this machine or another one.
pub const KIND: Kind = Kind {
    name: "docker",
    is_local: |settings| remote_host(settings).is_none_or(is_loopback),
    settings: &[
        Setting::plain("host", "unix:///var/run/docker.sock, or tcp://HOST:2376 for an engine on another machine"),
        Setting::plain("network", "the engine's network that workers join; default: bridge"),
        Setting {
            level: mounts_level,
            check: |text| Mount::parse_list(text).map(drop),
            ..Setting::plain("mounts", "SOURCE:TARGET[:ro],… for all workers; a source is an absolute path or a volume")
        },
        Setting {
            level: |_| UNCONFINED_LEVEL,
            check: |text| parse_flag(text).map(drop),
            ..Setting::plain("unconfined", "true: run workers without seccomp and AppArmor, as Buildah requires")
        },
        Setting::plain("agent", "the static agent for workers; default: hodei-agent beside hodei-node"),
        Setting::secret(
            "ca",
            "tcp only: secret with the CA of the engine's certificate; without one, the connection has no TLS",
        ),
        Setting::secret("certificate", "tcp only: secret with the client certificate"),
        Setting::secret("key", "tcp only: secret with this certificate's private key"),
    ],
    build,
};

fn mounts_level(text: &str) -> u32 {
    let has_rw = text.split(',').any(|entry| entry.trim().ends_with(":rw"));
    if has_rw { RW_MOUNTS_LEVEL } else { MOUNTS_LEVEL }
}

fn parse_flag(text: &str) -> Result<bool, String> {
    text.parse().map_err(|_| "true or false".to_owned())
}

fn remote_host(settings: &Settings) -> Option<&str> {
    settings.get("host")?.strip_prefix("tcp://")
}

/// Whether an address of the form `host:port` is on this machine.
pub(super) fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse::<IpAddr>().is_ok_and(|host| host.is_loopback())
}

fn build(settings: &Settings, context: ProviderContext) -> Result<Arc<dyn Provider>, Failure> {
    let path = settings.agent(&context);
    let agent =
        Agent::read(&path).map_err(|error| refused(format!("the agent for workers, {}: {error}", path.display())))?;

    let engine = match remote_host(settings) {
        Some(address) => {
            // Port 2376 is Docker's TLS port.
            let has_tls = !settings.secret.is_empty() || address.ends_with(":2376");
            let tls = if has_tls { Some(tls_credentials(settings)?) } else { None };
            Endpoint::Remote(Remote { address: address.to_owned(), tls })
        }
        None => Endpoint::Socket(socket(settings.get("host").unwrap_or(SOCKET))?),
    };

    let network = settings.get("network").map(str::to_owned);
    let mounts = Mount::parse_list(settings.get("mounts").unwrap_or_default())
        .map_err(|expected| refused(format!("mounts: expected {expected}")))?;
    let is_unconfined = parse_flag(settings.get("unconfined").unwrap_or("false"))
        .map_err(|expected| refused(format!("unconfined: expected {expected}")))?;
    Ok(Arc::new(Docker::new(DockerSettings { owner: context.owner, engine, network, mounts, is_unconfined, agent })))
}

fn tls_credentials(settings: &Settings) -> Result<Tls, Failure> {
    Ok(Tls {
        ca: settings.secret("ca")?.reveal().to_owned(),
        certificate: settings.secret("certificate")?.reveal().to_owned(),
        key: settings.secret("key")?.clone(),
    })
}

fn socket(host: &str) -> Result<PathBuf, Failure> {
    let path = host.strip_prefix("unix://").unwrap_or(host);
    if path.starts_with('/') {
        return Ok(path.into());
    }
    Err(refused(format!("host: expected unix://{SOCKET} or tcp://HOST:PORT, not {host}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_mount_with_rw_needs_the_newer_level() {
        assert_eq!(mounts_level("cache:/rw, /srv:/data:ro"), MOUNTS_LEVEL);
        assert_eq!(mounts_level("cache:/cache:rw , /srv:/data"), RW_MOUNTS_LEVEL);
    }
}

//! Configuration of a node: what the user has set ([`sources`]), and defaults for the rest.

use std::{
    fmt, io,
    net::{SocketAddr, TcpListener, ToSocketAddrs as _},
    path::{Path, PathBuf},
    str::FromStr,
    time::Duration,
};

use hodei_api_types::jobfile::units::size_mb;
use hodei_client::{failure::Failure, pki::node_files::default_data_dir};
use hodei_object_store::StoreConfig;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

pub use self::periods::{AuditRetention, FinalizeAfter};
use self::{
    archive::ArchiveConfig,
    backup::BackupConfig,
    sources::{Settings, Sources},
    web::Web,
};

pub mod archive;
pub mod backup;
mod periods;
pub mod sources;
pub mod web;

/// The delay between tries to bind an address that the machine does not have yet.
const BIND_RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Http {
    Off,
    /// Address and port.
    On(String),
}

impl FromStr for Http {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "off" => Ok(Self::Off),
            address => check_host_port(address).map(|()| Self::On(address.to_owned())),
        }
    }
}

impl fmt::Display for Http {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Off => f.write_str("off"),
            Self::On(address) => f.write_str(address),
        }
    }
}

/// The configuration of a node, merged from all sources.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Config {
    pub data_dir: PathBuf,
    /// Address and port for peers, agents and clients.
    pub listen: String,
    /// The address at which others reach this node. Defaults to the listen address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<String>,
    #[serde(serialize_with = "as_text")]
    pub http: Http,
    /// TLS and CORS settings of the HTTP port.
    #[serde(flatten)]
    pub web: Web,
    /// Seed addresses: where to look for members if all of them have moved.
    pub peers: Vec<String>,
    /// When this node agrees to finalize an upgrade. The default is not serialized, because releases of feature level 1
    /// would reject the unknown key.
    #[serde(serialize_with = "as_text", skip_serializing_if = "is_default")]
    pub finalize_after: FinalizeAfter,
    /// The disk space that logs may use, in MiB. Not serialized if unset, because earlier releases reject the key.
    #[serde(serialize_with = "as_mebibytes", skip_serializing_if = "Option::is_none")]
    pub log_space: Option<u64>,
    pub raft: Raft,
    /// The `[audit]` table. The default is not serialized, because earlier releases reject the table.
    #[serde(skip_serializing_if = "is_default")]
    pub audit: Audit,
    /// The `[backup]` table. Not serialized if unset, because earlier releases reject the table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupConfig>,
    /// The `[archive]` table. Not serialized if unset, because earlier releases reject the table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveConfig>,
    /// The `[alerts]` table. Not serialized if unset, because earlier releases reject the table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alerts: Option<Hook>,
    /// The `[notify]` table. Not serialized if unset, because earlier releases reject the table.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub notify: Option<Hook>,
}

/// `[alerts]` or `[notify]` in the configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Hook {
    /// An executable that receives each alert or notification as a JSON object on stdin.
    pub command: PathBuf,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Audit {
    /// How long the files of the audit log are kept.
    #[serde(serialize_with = "as_text")]
    pub keep: AuditRetention,
}

/// Raft's timing in milliseconds. The defaults are for one LAN.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Raft {
    /// Interval between a leader's heartbeats.
    pub heartbeat_ms: u64,
    /// Shortest election timeout: how long a follower waits for a heartbeat before it stands for election.
    pub election_min_ms: u64,
    pub election_max_ms: u64,
}

impl Default for Raft {
    fn default() -> Self {
        Self { heartbeat_ms: 100, election_min_ms: 300, election_max_ms: 600 }
    }
}

fn as_text<S: serde::Serializer>(value: &impl fmt::Display, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(value)
}

fn as_mebibytes<S: serde::Serializer>(value: &Option<u64>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{}M", value.unwrap_or_default()))
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A hash of a store's location and further settings, by which nodes compare their configurations. Never 0.
fn fingerprint<'a>(place: &'a StoreConfig, more: impl IntoIterator<Item = &'a str>) -> u64 {
    let parts: Vec<_> = [place.to.trim_end_matches('/')].into_iter().chain(more).collect();
    let [a, b, c, d, e, f, g, h, ..] = hodei_common::sha256(parts.join("\n").as_bytes());
    u64::from_be_bytes([a, b, c, d, e, f, g, h]).max(1)
}

impl Config {
    /// Merges the sources and validates the result. `flags` come from the command line and environment variables, and
    /// `file` is the configuration file. Also returns these two sources unmerged.
    pub fn load(flags: Settings, file: Option<&Path>) -> Result<(Self, Sources), Failure> {
        let sources = Sources::read(flags, file)?;
        let data_dir = sources.data_dir().unwrap_or_else(|| default_data_dir(hodei_common::machine_dir::find));
        let given = sources.with_saved(&data_dir, file.is_some())?;
        let config = Self::merge(given, data_dir).map_err(Failure::bad_input)?;
        config.check().map_err(Failure::bad_input)?;
        Ok((config, sources))
    }

    /// Parses the given settings, and fills in the defaults for the rest.
    fn merge(given: Settings, data_dir: PathBuf) -> Result<Self, String> {
        let listen = given.listen.unwrap_or_else(|| "0.0.0.0:50051".into());
        let advertise = given.advertise.map(|address| with_port_of(&listen, address));
        let http = match given.http {
            Some(text) => text.parse().map_err(|error| format!("http: {error}"))?,
            None => Http::On(format!("{}:8080", host(&listen))),
        };
        let finalize_after = match given.finalize_after {
            Some(text) => text.parse().map_err(|error| format!("finalize_after: {error}"))?,
            None => FinalizeAfter::default(),
        };
        let log_space = given.log_space.map(|text| size_mb(&text).map_err(|error| format!("log_space: {error}")));
        let keep = match given.audit.keep {
            Some(text) => text.parse().map_err(|error| format!("audit.keep: {error}"))?,
            None => AuditRetention::default(),
        };

        let defaults = Raft::default();
        Ok(Self {
            data_dir,
            listen,
            advertise,
            http,
            web: Web {
                http_names: given.http_names.unwrap_or_default(),
                http_cert: given.http_cert,
                http_key: given.http_key,
                http_allow_origins: given.http_allow_origins.unwrap_or_default(),
            },
            peers: given.peers.unwrap_or_default(),
            finalize_after,
            log_space: log_space.transpose()?,
            raft: Raft {
                heartbeat_ms: given.raft.heartbeat_ms.unwrap_or(defaults.heartbeat_ms),
                election_min_ms: given.raft.election_min_ms.unwrap_or(defaults.election_min_ms),
                election_max_ms: given.raft.election_max_ms.unwrap_or(defaults.election_max_ms),
            },
            audit: Audit { keep },
            backup: given.backup.map(BackupConfig::read).transpose()?,
            archive: given.archive.map(ArchiveConfig::read).transpose()?,
            alerts: given.alerts,
            notify: given.notify,
        })
    }

    fn check(&self) -> Result<(), String> {
        check_host_port(&self.listen).map_err(|error| format!("listen: {error}"))?;
        if let Some(advertise) = &self.advertise {
            check_host_port(advertise).map_err(|error| format!("advertise: {error}"))?;
            if port(advertise) == Some(0) || is_unspecified(advertise) {
                return Err(format!("advertise: {advertise:?}: expected an address that others can connect to"));
            }
        }

        self.web.check()?;
        for (table, hook) in [("alerts", &self.alerts), ("notify", &self.notify)] {
            if let Some(Hook { command }) = hook
                && !command.is_absolute()
            {
                return Err(format!("{table}.command: {}: expected an absolute path", command.display()));
            }
        }
        if let (Some(archive), Some(backup)) = (&self.archive, &self.backup) {
            archive.check_outside(&backup.place)?;
        }
        for peer in &self.peers {
            check_host_port(peer).map_err(|error| format!("peer: {error}"))?;
        }

        let Raft { heartbeat_ms, election_min_ms, election_max_ms } = self.raft;
        if heartbeat_ms == 0 || election_min_ms <= heartbeat_ms || election_max_ms <= election_min_ms {
            return Err("raft: expected 0 < heartbeat_ms < election_min_ms < election_max_ms".into());
        }
        Ok(())
    }

    /// The configuration as TOML.
    ///
    /// # Errors
    /// A path is not valid UTF-8.
    pub fn dump(&self) -> Result<String, Failure> {
        let text = toml::to_string(self).map_err(|error| Failure::other(error.to_string()))?;
        Ok(self.places().fold(text, |text, place| place.redact(&text)))
    }

    /// The object stores that are configured for the archive and for backups.
    pub fn places(&self) -> impl Iterator<Item = &StoreConfig> {
        let archive = self.archive.iter().map(|archive| &archive.place);
        archive.chain(self.backup.iter().map(|backup| &backup.place))
    }

    /// Where others reach this node, if it listens on `bound`.
    pub fn advertised_address(&self, bound: SocketAddr) -> AdvertisedAddress {
        match &self.advertise {
            Some(address) => AdvertisedAddress::At(address.clone()),
            None if bound.ip().is_unspecified() => AdvertisedAddress::Any { port: bound.port(), v6: bound.is_ipv6() },
            // Keep a host name; do not replace it by its address.
            None => AdvertisedAddress::At(format!("{}:{}", host(&self.listen), bound.port())),
        }
    }
}

/// A node's address as far as the configuration determines it, without inspecting the network interfaces.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AdvertisedAddress {
    /// The node has a configured `advertise` address, or listens on a single address.
    At(String),
    /// The node listens on all addresses of the machine.
    Any {
        port: u16,
        /// Whether the node listens on the IPv6 addresses too.
        v6: bool,
    },
}

/// Binds a listening socket. With `wait_for_address`, retries until this machine has the address: after a reboot, a
/// VPN, a slow DHCP server or DNS may come up later than the node.
pub async fn bind(flag: &str, address: &str, wait_for_address: bool) -> Result<TcpListener, Failure> {
    let mut has_warned = false;
    loop {
        let error = match TcpListener::bind(address).and_then(|bound| bound.set_nonblocking(true).map(|()| bound)) {
            Ok(bound) => return Ok(bound),
            Err(error) => error,
        };

        let reason = match error.kind() {
            io::ErrorKind::AddrInUse => "the port is in use".to_owned(),
            _ => error.to_string(),
        };
        let failure = Failure::bad_input(format!("cannot listen on {address} (--{flag}): {reason}"));

        // A failed DNS lookup has no OS error code.
        let may_appear_later = error.kind() == io::ErrorKind::AddrNotAvailable || error.raw_os_error().is_none();
        if !wait_for_address || !may_appear_later {
            return Err(failure);
        }

        if !has_warned {
            tracing::warn!("{failure}; retrying until this machine has the address");
        }
        has_warned = true;
        sleep(BIND_RETRY_DELAY).await;
    }
}

/// Checks the form `host:port`.
fn check_host_port(text: &str) -> Result<(), String> {
    let bad = || format!("{text:?}: expected ADDRESS:PORT, for example 10.0.0.1:50051");
    port(text).ok_or_else(bad)?;
    let host = host(text);
    let bracketed = host.starts_with('[') && host.ends_with(']');
    if host.is_empty() || (host.contains(':') && !bracketed) || text.parse::<http::uri::Authority>().is_err() {
        return Err(bad());
    }
    Ok(())
}

/// Adds the port of `listen` to an address that is only a host.
fn with_port_of(listen: &str, address: String) -> String {
    let is_only_host = !address.contains(':') || address.ends_with(']');
    match port(listen) {
        Some(port) if is_only_host => format!("{address}:{port}"),
        _ => address,
    }
}

fn port(address: &str) -> Option<u16> {
    address.rsplit_once(':')?.1.parse().ok()
}

fn host(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn is_unspecified(address: &str) -> bool {
    address.to_socket_addrs().is_ok_and(|mut addresses| addresses.any(|address| address.ip().is_unspecified()))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    fn args() -> Settings {
        Settings { data_dir: Some("/d".into()), ..Settings::default() }
    }

    fn from_file(text: &str, args: Settings) -> Result<Config, Failure> {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(file.path(), text).unwrap();
        Ok(Config::load(args, Some(file.path()))?.0)
    }

    #[test]
    fn flags_go_before_the_file_and_the_file_before_defaults() {
        let text = "listen = \"127.0.0.2:5\"\nadvertise = \"n2:5\"\n[raft]\nheartbeat_ms = 50";
        let config = from_file(text, Settings { listen: Some("127.0.0.3:7".into()), ..args() }).unwrap();
        assert_eq!(config.listen, "127.0.0.3:7");
        assert_eq!(config.advertise.as_deref(), Some("n2:5"));
        assert_eq!(config.http, Http::On("127.0.0.3:8080".into()), "the host follows --listen");
        assert_eq!(config.raft, Raft { heartbeat_ms: 50, ..Raft::default() });
        assert_eq!(Config::load(args(), None).unwrap().0.listen, "0.0.0.0:50051");
    }

    #[test]
    fn an_advertised_host_gets_the_port_of_listen() {
        let advertised = |text| from_file(text, args()).unwrap().advertise.unwrap();
        assert_eq!(advertised("advertise = '10.0.0.1'"), "10.0.0.1:50051");
        assert_eq!(advertised("advertise = 'n1.example'\nlisten = '0.0.0.0:7'"), "n1.example:7");
        assert_eq!(advertised("advertise = '[fd00::1]'\nlisten = '[::]:7'"), "[fd00::1]:7");
    }

    #[test]
    fn what_is_dumped_can_be_loaded() {
        let config =
            from_file(&"peers = [\"a:1\"]\nhttp = \"off\"\nfinalize_after = \"never\"\nlog_space = \"2G\"\nhttp_names = [\"b\"]\n[audit]\nkeep = \"30d\"\n[archive]\nto = \"s3://b/a\"\nkeep = \"400d\"\n[backup]\nto = \"s3://b/h\"\nrecipients = [\"RECIPIENT\"]\nsettings = {allow_http = true}".replace("RECIPIENT", &hodei_object_store::sealed::new_key().1), args())
                .unwrap();
        assert_eq!(from_file(&config.dump().unwrap(), Settings::default()).unwrap(), config);
    }

    #[test]
    fn bad_input_names_its_place() {
        for (text, place) in [
            ("lissten = \"a:1\"", "lissten"),
            ("# 1\n# 2\nlisten = 7", "line 3 column 10"),
            ("# 1\nlisten = [", "line 2 column"),
            ("[raft]\nheartbeat_ms = \"x\"", "raft.heartbeat_ms"),
            ("[raft]\nheartbeat_ms = 900", "raft"),
            ("listen = \"nowhere\"", "listen"),
            ("advertise = \"0.0.0.0:1\"", "advertise"),
            ("advertise = \"0.0.0.0\"", "advertise"),
            ("http = \"on\"", "http"),
            ("http_cert = \"cert.pem\"", "http_key"),
            ("finalize_after = \"soon\"", "finalize_after"),
            ("log_space = \"half\"", "log_space"),
            ("[audit]\nkeep = \"1h\"", "audit.keep"),
            ("[alerts]\ncommand = \"mail\"", "alerts.command"),
            ("[notify]\ncommand = \"mail\"", "notify.command"),
            ("[backup]\nto = \"/mnt\"\nrecipients = []", "backup.to"),
            ("[backup]\nto = \"s3://b\"\nrecipients = [\"me\"]", "backup.recipients"),
            ("[backup]\nto = \"s3://b\"", "recipients"),
            ("[backup]\nto = \"s3://b\"\nrecipients = []\nsettings = {token = \"x\"}", "backup.settings.token"),
            ("[archive]\nto = \"/mnt\"", "archive.to"),
            ("[archive]\nto = \"s3://b\"\nkeep = \"1h\"", "archive.keep"),
            ("peers = [\":1\"]", "peer"),
        ] {
            let failure = from_file(text, args()).unwrap_err();
            assert_eq!(failure.exit, 2);
            assert!(failure.message.contains(place), "{failure}");
        }
    }

    #[tokio::test]
    async fn a_port_in_use_is_one_clear_line() {
        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let failure = bind("listen", &taken.local_addr().unwrap().to_string(), true).await.unwrap_err();
        assert_eq!(failure.exit, 2);
        assert!(failure.message.ends_with("(--listen): the port is in use"), "{failure}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_node_waits_for_an_address_that_comes_later() {
        // Nobody has this address.
        let address = "192.0.2.7:7";
        assert!(bind("listen", address, false).await.unwrap_err().message.contains("cannot listen on 192.0.2.7:7"));
        let waiting = tokio::time::timeout(Duration::from_secs(600), bind("listen", address, true));
        assert!(waiting.await.is_err());
    }

    #[test]
    fn what_others_are_told() {
        let bound: SocketAddr = "127.0.0.1:7000".parse().unwrap();
        let reach = |listen: &str, advertise: Option<&str>, bound| {
            let args = Settings { listen: Some(listen.into()), advertise: advertise.map(Into::into), ..args() };
            Config::load(args, None).unwrap().0.advertised_address(bound)
        };
        assert_eq!(reach("localhost:0", None, bound), AdvertisedAddress::At("localhost:7000".into()));
        assert_eq!(reach("127.0.0.1:0", Some("n1.example:99"), bound), AdvertisedAddress::At("n1.example:99".into()));
        let all = "[::]:7".parse().unwrap();
        assert_eq!(reach("[::]:7", None, all), AdvertisedAddress::Any { port: 7, v6: true });
        assert_eq!(reach("[::]:7", Some("n1.example:99"), all), AdvertisedAddress::At("n1.example:99".into()));
    }

    #[test]
    fn a_node_keeps_what_it_was_made_with() {
        let base = tempfile::tempdir().unwrap();
        let dir = crate::data_dir::DataDir::open(base.path()).unwrap();
        let args = |listen: Option<&str>| Settings {
            data_dir: Some(base.path().to_owned()),
            listen: listen.map(Into::into),
            ..Settings::default()
        };
        let made = Settings { advertise: Some("n1:7".into()), ..args(Some("127.0.0.1:7")) };
        let made = Settings { peers: Some(vec!["127.0.0.9:7".into()]), ..made };
        Config::load(made, None).unwrap().1.save(&dir).unwrap();
        let load = |args: Settings| Config::load(args, None).unwrap().0;
        assert_eq!(load(args(None)).listen, "0.0.0.0:50051", "the node was not made");
        fs::write(dir.join("identity.toml"), "").unwrap();
        let later = load(args(None));
        assert_eq!((later.listen.as_str(), later.advertise.as_deref()), ("127.0.0.1:7", Some("n1:7")));
        assert_eq!(later.http, Http::On("127.0.0.1:8080".into()));
        assert!(later.peers.is_empty());
        let moved = load(args(Some("127.0.0.2:7")));
        assert_eq!((moved.listen.as_str(), moved.advertise), ("127.0.0.2:7", None), "the old address is not told");
        let file = base.path().join("node.toml");
        fs::write(&file, "http = \"off\"").unwrap();
        let with_file = Config::load(args(None), Some(&file)).unwrap().0;
        assert_eq!((with_file.listen.as_str(), with_file.http), ("127.0.0.1:7", Http::Off));
    }
}

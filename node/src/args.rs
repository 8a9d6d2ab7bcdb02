//! The flags of the commands that create or start a node.

use std::path::PathBuf;

use hodei_cli::exit::Failure;
use hodei_client::{pki::node_files::default_data_dir, stdio};
use hodei_server::{
    config::{Config, FinalizeAfter, Http, sources::Settings},
    startup::opened::{Listen, Node},
};

/// Flags, and their environment variables, of the commands that open a node's data directory.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct NodeArgs {
    /// Data directory of the node [default: /var/lib/hodei, or ~/.local/share/hodei if not root]
    #[arg(long, env = "HODEI_DATA_DIR", value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Address and port for peers, agents and clients [default: 0.0.0.0:50051]
    #[arg(long, env = "HODEI_LISTEN", value_name = "A")]
    pub listen: Option<String>,
    /// Host, with an optional port, at which others reach this node [default: that of --listen; for 0.0.0.0, detected]
    #[arg(long, env = "HODEI_ADVERTISE", value_name = "A")]
    pub advertise: Option<String>,
    /// Address and port for HTTP, or off [default: the same host, port 8080]
    #[arg(long, env = "HODEI_HTTP", value_name = "A|off")]
    pub http: Option<Http>,
    #[command(flatten)]
    pub web: WebArgs,
    /// Delay before this node agrees to finalize an upgrade, which cannot be undone [default: 7d]
    #[arg(long, env = "HODEI_FINALIZE_AFTER", value_name = "SPAN|never")]
    pub finalize_after: Option<FinalizeAfter>,
    /// Configuration file (TOML)
    #[arg(long, env = "HODEI_CONFIG", value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Print the effective configuration and exit
    #[arg(long)]
    pub dump_config: bool,
}

/// Flags of the HTTP listener.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct WebArgs {
    /// Additional host name or address for the node's HTTP certificate; may be repeated
    #[arg(long = "http-name", env = "HODEI_HTTP_NAME", value_delimiter = ',', value_name = "HOST")]
    pub http_names: Vec<String>,
    /// Certificate chain (PEM) for HTTP, instead of one from the cluster's CA
    #[arg(long, env = "HODEI_HTTP_CERT", value_name = "FILE")]
    pub http_cert: Option<PathBuf>,
    /// Private key (PEM) of --http-cert
    #[arg(long, env = "HODEI_HTTP_KEY", value_name = "FILE")]
    pub http_key: Option<PathBuf>,
    /// Origins whose pages may use the HTTP API.
    #[arg(
        long = "http-allow-origin",
        env = "HODEI_HTTP_ALLOW_ORIGIN",
        value_delimiter = ',',
        value_name = "ORIGIN",
        help = "Origin that may call the HTTP API (CORS), such as https://ci.example.com; may be repeated"
    )]
    pub http_allow_origins: Vec<String>,
}

impl NodeArgs {
    /// Loads the configuration and opens the node. `peers` are the members to contact first. With `--dump-config`,
    /// prints the configuration and returns `None`.
    ///
    /// # Errors
    /// Bad input. No files are left behind.
    pub async fn open(&self, peers: &[String], listen: Listen) -> Result<Option<Node>, Failure> {
        let (mut config, sources) = Config::load(self.settings(peers), self.config.as_deref())?;
        if self.dump_config {
            stdio::line(config.dump()?.trim_end())?;
            return Ok(None);
        }

        if sources.data_dir().is_none() {
            config.data_dir = default_data_dir(hodei_common::machine_dir::claim);
        }
        Node::open(config, sources, listen).await.map(Some)
    }

    fn settings(&self, peers: &[String]) -> Settings {
        let list = |given: &[String]| {
            let given: Vec<_> = given.iter().filter(|text| !text.is_empty()).cloned().collect();
            Some(given).filter(|given| !given.is_empty())
        };
        Settings {
            data_dir: self.data_dir.clone(),
            listen: self.listen.clone(),
            advertise: self.advertise.clone(),
            http: self.http.as_ref().map(ToString::to_string),
            http_names: list(&self.web.http_names),
            http_cert: self.web.http_cert.clone(),
            http_key: self.web.http_key.clone(),
            http_allow_origins: list(&self.web.http_allow_origins),
            peers: list(peers),
            finalize_after: self.finalize_after.map(|after| after.to_string()),
            ..Settings::default()
        }
    }
}

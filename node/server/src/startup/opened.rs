//! A node that has its configuration, its directory and its sockets, but does not serve yet.

use std::{net::TcpListener, time::Duration};

use async_recursion::async_recursion as boxed;
use hodei_client::{
    enroll::EnrollmentError,
    failure::{CommandResult, Failure},
};
use hodei_common::hangup;

use crate::{
    config::{self, AdvertisedAddress, Config, Http, sources::Sources},
    data_dir::DataDir,
    logging,
};

/// A node before it serves. Its directory is locked and its sockets are bound, so that no other process is in its way.
pub struct Node {
    pub config: Config,
    pub dir: DataDir,
    /// Bound before anything is written. Absent if the node will not serve.
    pub sockets: Option<Sockets>,
    /// The sources of the settings for this start.
    pub sources: Sources,
}

/// Whether a node binds its sockets, and what it does if the machine does not have their addresses yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listen {
    Never,
    /// Fail if the machine lacks an address. A node that has already founded or joined a cluster waits instead, because
    /// its addresses have worked before.
    Now,
    /// Wait for missing addresses.
    WhenAvailable,
}

/// Sockets that are already listening.
pub struct Sockets {
    /// The gRPC port's listener, for peers, agents and clients.
    pub grpc: TcpListener,
    /// The HTTP port's listener, for health probes, the HTTP API and the dashboard.
    pub http: Option<TcpListener>,
}

impl Node {
    /// Locks the directory and binds the sockets, in this order.
    ///
    /// # Errors
    /// Bad input. No new files are left behind.
    #[boxed]
    pub async fn open(config: Config, sources: Sources, listen: Listen) -> Result<Self, Failure> {
        logging::start();
        // From here on, a node that runs without a terminal ignores SIGHUP.
        hangup::ignore_unless_terminal().map_err(|error| Failure::other(format!("cannot ignore SIGHUP: {error}")))?;

        let dir = DataDir::open(&config.data_dir)?;
        let prepared = dir.identity()?.is_some();
        let sockets = match listen {
            Listen::Never => Ok(None),
            _ => Sockets::bind(&config, prepared || listen == Listen::WhenAvailable).await.map(Some),
        };

        match sockets {
            Ok(sockets) => Ok(Self { config, dir, sockets, sources }),
            Err(failure) if prepared => Err(failure),
            Err(failure) => {
                dir.discard();
                Err(failure)
            }
        }
    }

    /// How others reach this node.
    pub fn reach(&self) -> AdvertisedAddress {
        let bound = self.sockets.as_ref().and_then(|sockets| sockets.grpc.local_addr().ok());
        let configured = || self.config.listen.parse().ok();
        match (bound.or_else(configured), &self.config.advertise) {
            (Some(address), _) => self.config.advertised_address(address),
            (None, advertise) => AdvertisedAddress::At(advertise.clone().unwrap_or_else(|| self.config.listen.clone())),
        }
    }

    /// The address at which others will reach this new node.
    #[boxed]
    pub async fn advertised_address(&self, members: &[String], timeout: Duration) -> Result<String, Failure> {
        self.reach().find(members, None, Some(timeout)).await
    }

    /// Saves the settings of a new node, so that later starts need only its data directory.
    pub fn save_settings(&self) -> Result<(), Failure> {
        self.sources.save(&self.dir)
    }

    /// Aborts the preparation of the directory. Removes the files written so far, unless a retry needs them.
    ///
    /// # Errors
    /// Always returns the given failure.
    pub fn abort(self, refused: impl Into<EnrollmentError>) -> CommandResult {
        let EnrollmentError { failure, keep_files } = refused.into();
        if !keep_files {
            self.dir.discard();
        }
        Err(failure)
    }
}

impl Sockets {
    async fn bind(config: &Config, wait_for_address: bool) -> Result<Self, Failure> {
        let grpc = config::bind("listen", &config.listen, wait_for_address).await?;
        let http = match &config.http {
            Http::Off => None,
            Http::On(address) => Some(config::bind("http", address, wait_for_address).await?),
        };
        Ok(Self { grpc, http })
    }
}

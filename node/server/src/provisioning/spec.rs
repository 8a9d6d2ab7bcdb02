//! Builds the specification of a worker from its row, its pool and the cluster's secrets.

use std::env::consts::ARCH;

use hodei_common::{role::Role, token::Token, verify::ANY_NODE};
use hodei_providers::{
    Credential, Failure, FailureKind, Machine, Provider, PullPolicy, Secret, ServiceSpec, WorkerSpec, custom::Bootstrap,
};
use hodei_scheduler::pools;
use hodei_state::{
    State,
    provider::{Pool, ProvisionedWorker, Pull},
    service::{Containers, total_memory_mb},
};

use super::{Provisioner, addresses, agents::Installed, engines, size};
use crate::{operations::AGENTS, secret_sources::SourceError};

/// From this feature level, all nodes put a container's job directories below `/hodei-data`.
const VISIBLE_DATA_DIRECTORY_LEVEL: u32 = 8;

impl Provisioner {
    /// Builds the specification from which an engine creates the worker.
    pub(super) async fn worker_spec(
        &self,
        state: &State,
        provisioned: &ProvisionedWorker,
        engine: &dyn Provider,
    ) -> Result<WorkerSpec, Failure> {
        let refused = |message: String| Failure::new(FailureKind::Refused, message);
        let pool = state
            .pool(&provisioned.pool)
            .ok_or_else(|| refused(format!("the pool {} was removed", provisioned.pool)))?;
        let provider =
            state.provider(&provisioned.provider).ok_or_else(|| refused("the provider was removed".to_owned()))?;

        // Pass the image even to a custom provider without image support, so that the provider can reject the worker.
        let image = provisioned
            .image
            .clone()
            .or_else(|| pool.image.clone())
            .filter(|_| provider.has_images() || provider.is_custom());
        if image.is_none() && provider.needs_image() {
            return Err(refused(format!("the pool {} has no image of its own", pool.name)));
        }
        let image = image.unwrap_or_default();
        let containers @ Containers { services, anonymous, .. } = state.containers(provisioned);
        let (pull, credential) = self.pull_settings(state, pool, &image, anonymous.has_image()).await?;

        let asked = pools::min_requested(state, provisioned);
        let machine = size::beside_services(engine.capabilities().await?, total_memory_mb(services))?;
        let size = size::size(&provisioned.size, &pool.size.max_each(&asked), &machine)?;
        let addresses = addresses::for_workers(state, &self.listeners, engine).await?;

        let secret = self.key_ring.worker_secret(state, provisioned.id);
        let secret = secret.ok_or_else(|| refused("the token of the worker has expired".to_owned()))?;
        let token = Token::new(Role::Agent, self.ca_tracker.current().hash(), secret).reveal();

        let mut labels = pool.labels.clone();
        labels.insert(Pool::LABEL.to_owned(), pool.name.clone());
        let mut spec = WorkerSpec {
            worker: provisioned.id.to_string(),
            image,
            pull,
            credential,
            services: self.service_specs(state, pool, containers).await?,
            size,
            min_size: size::min_free(&size, &asked, &pool.size),
            gpu_indexes: Vec::new(),
            may_wait: !pools::has_alternative(state, provisioned),
            capacity: if services.is_empty() { provisioned.size.slots } else { 1 },
            labels,
            environment: [].into(),
            addresses,
            token: Secret::from(token),
            hides_data_directory: state.feature_level() < VISIBLE_DATA_DIRECTORY_LEVEL,
            machine: Machine::default(),
        };

        if provider.is_custom() {
            spec.machine.architecture = pool.architecture().unwrap_or_else(|| ARCH.to_owned());
            spec.machine.storage = provisioned.size.storage_mb.saturating_mul(1 << 20);
            self.add_agent(state, &mut spec).await?;
        }
        Ok(spec)
    }

    async fn service_specs(
        &self,
        state: &State,
        pool: &Pool,
        containers: Containers<'_>,
    ) -> Result<Vec<ServiceSpec>, Failure> {
        let mut specs = Vec::new();
        for (index, service) in containers.services.iter().enumerate() {
            let (pull, credential) =
                self.pull_settings(state, pool, &service.image, containers.anonymous.has_service(index)).await?;
            specs.push(ServiceSpec {
                name: service.name.clone(),
                image: service.image.clone(),
                pull,
                credential,
                port: service.port,
                environment: service.env.clone(),
                command: service.command.clone(),
                memory: service.memory_mb << 20,
            });
        }
        Ok(specs)
    }

    /// Adds the agent for the machine's architecture, and the script that downloads it.
    async fn add_agent(&self, state: &State, spec: &mut WorkerSpec) -> Result<(), Failure> {
        let architecture = &spec.machine.architecture;
        let Installed { path, sha256 } = self.agents.installed(architecture).await.map_err(|error| {
            Failure::new(FailureKind::Refused, format!("cannot keep a copy of the agent for {architecture}: {error}"))
        })?;

        let members = state.members().filter(|member| member.removed_at.is_none());
        let node_keys: Vec<_> = members.map(|member| member.key).collect();
        let ca = self.ca_tracker.current();
        let script = sha256.map(|sha256| {
            let path = format!("{AGENTS}{architecture}/{sha256}");
            Bootstrap {
                path: &path,
                sha256: &sha256,
                ca_pem: ca.bundle_pem(),
                node_name: ANY_NODE,
                node_keys: &node_keys,
            }
            .script(spec)
        });

        spec.machine.agent = path;
        spec.machine.bootstrap = script;
        Ok(())
    }

    /// When to pull an image, and with which credential.
    async fn pull_settings(
        &self,
        state: &State,
        pool: &Pool,
        image: &str,
        is_anonymous: bool,
    ) -> Result<(PullPolicy, Option<Credential>), Failure> {
        let policy = match pool.pull {
            Pull::Never if is_anonymous => {
                let message =
                    format!("{image}: the job's owner may not use the registry's secret, and the pool never pulls");
                return Err(Failure::new(FailureKind::ImageDenied, message));
            }
            _ if is_anonymous => return Ok((PullPolicy::Anonymous, None)),
            Pull::Missing if pool.auto_pull().is_some() => PullPolicy::Auto,
            Pull::Missing => PullPolicy::Missing,
            Pull::Always => PullPolicy::Always,
            Pull::Never => PullPolicy::Never,
        };
        Ok((policy, self.credential(state, image).await?))
    }

    /// The user and password for the image's registry, if the cluster has a secret for its host.
    async fn credential(&self, state: &State, image: &str) -> Result<Option<Credential>, Failure> {
        let name = hodei_state::access::registry_secret(image);
        let Some(named) = state.secret_named(&name).filter(|_| !image.is_empty()) else { return Ok(None) };

        let denied = |reason| Failure::new(FailureKind::ImageDenied, reason);
        let secret = match state.secret_link(named.id) {
            None => engines::secret(&self.key_ring, state, &name).map_err(denied)?,
            Some(link) => {
                let end_by = tokio::time::Instant::now() + 2 * hodei_providers::secret_source::CALL_TIMEOUT;
                self.sources.read(link, end_by).await.map_err(|error| match error {
                    SourceError::Refused(reason) => denied(format!("the secret {name}: {reason}")),
                    // With this failure kind, the jobs that need the image keep waiting instead of failing.
                    SourceError::Busy(reason) | SourceError::Unavailable(reason) => {
                        Failure::new(FailureKind::StartTimeout, format!("the secret {name}: {reason}"))
                    }
                })?
            }
        };

        let parts = secret.reveal().trim_end().split_once(':');
        let (user, password) = parts.ok_or_else(|| denied(format!("the secret {name}: expected user:password")))?;
        Ok(Some(Credential { user: user.to_owned(), password: password.into() }))
    }
}

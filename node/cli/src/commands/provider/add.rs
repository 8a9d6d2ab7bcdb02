//! `provider add NAME --kind KIND`.

use std::env;

use hodei_client::net::local::{addresses_of, is_local};
use hodei_proto::v1::{
    ListProvidersRequest, MembersRequest, Provider, PutRestrictedSecretRequest, PutSecretRequest,
    RegisterProviderRequest, StatusRequest,
};
use hodei_providers::{
    Kind, Settings,
    docker::{self, DiscoveredEngine},
};
use hodei_state::access::ACCESS_LEVEL;
use uuid::Uuid;

use super::check::health;
use crate::{
    Global,
    client::Client,
    commands::job::submission::options::Pair,
    exit::{CommandResult, Failure},
    output,
};

/// Add a provider or change its settings. Omitted settings keep their values.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Example:\n  hodei-node provider add docker --kind docker\n  hodei-node provider add docker --unset mounts\n\nWithout a setting `host`, a new provider uses the Docker engine that DOCKER_HOST or the Docker context names, or else the one on the node's machine."
)]
pub struct Args {
    /// The provider's name
    name: String,
    /// Kind of provider: docker, kubernetes, process, firecracker or custom; required for a new provider
    #[arg(long)]
    kind: Option<String>,
    /// A setting of the provider, for example host=unix:///var/run/docker.sock; may be repeated
    #[arg(long = "set", value_name = "K=V")]
    settings: Vec<Pair>,
    /// Remove this setting; may be repeated
    #[arg(long, value_name = "KEY")]
    unset: Vec<String>,
    /// The node on whose machine the engine runs [default: the node that handles this command]
    #[arg(long, value_name = "NODE")]
    node: Option<u64>,
}

impl Args {
    pub async fn run(self, global: &Global) -> CommandResult {
        let client = global.client()?;
        let providers = client.read(&ListProvidersRequest {}).await?.providers;
        let existing = providers.into_iter().find(|provider| provider.name == self.name);
        let is_new = existing.is_none();

        let mut message = self.request(existing)?;
        if is_new && message.kind == "docker" && !message.settings.contains_key("host") {
            choose_engine(&client, &mut message).await?;
        }
        let response = client.write(&message).await?;
        output::warn(&response.warnings);

        // The provider has been added, so a failed health request must not fail the command.
        let health = health(&client, &self.name).await.ok();
        if let Some(error) = health.and_then(|health| health.provider?.trouble) {
            output::note(format_args!("{} cannot create workers yet: {}: {}", self.name, error.failure, error.message));
            return output::print_done(global.output, &self.name, "is added, and will be tried again");
        }
        if response.check_pending {
            output::note(format_args!("{0} has not answered yet; `provider get {0}` will show if it fails", self.name));
            return output::print_done(global.output, &self.name, "is added");
        }
        output::print_done(global.output, &self.name, "is ready to create workers for pools")
    }

    /// The provider with the changes that the flags name.
    fn request(&self, existing: Option<Provider>) -> Result<RegisterProviderRequest, Failure> {
        let name = self.name.clone();
        let Some(kind) = self.kind.clone().or_else(|| Some(existing.as_ref()?.kind.clone())) else {
            return Err(
                Failure::bad_input(format!("no provider {name}; a new provider needs --kind")).with_field("--kind")
            );
        };

        // The node refuses another kind, and would first complain about the old kind's settings.
        let Provider { mut settings, node_id, .. } = existing.filter(|old| old.kind == kind).unwrap_or_default();
        let known_kind = Kind::named(&kind);
        if let Some(unknown) = known_kind.and_then(|known| known.unknown_setting(self.unset.iter())) {
            return Err(Failure::bad_input(format!("--unset: {kind} has no setting {unknown}")).with_field("--unset"));
        }
        settings.retain(|key, _| !self.unset.contains(key));
        settings.extend(Pair::map(self.settings.clone()));

        // An engine that every node can reach belongs to no node.
        let plain = Settings { plain: settings.clone(), ..Settings::default() };
        let is_local = known_kind.is_some_and(|known| (known.is_local)(&plain));
        let node_id = self.node.unwrap_or(if is_local { node_id } else { 0 });
        Ok(RegisterProviderRequest { name, kind, settings, node_id })
    }
}

/// Adds the host and TLS settings of the engine that the Docker CLI would use on this machine.
async fn choose_engine(client: &Client, message: &mut RegisterProviderRequest) -> Result<(), Failure> {
    let engine = match docker::discover(|name| env::var(name).ok()) {
        Ok(Some(engine)) => engine,
        Ok(None) => return Ok(()),
        Err(failure) => {
            output::note(format_args!("{}; using the engine on the node's machine", failure.message));
            return Ok(());
        }
    };
    if !suits_node(client, &engine, message.node_id).await? {
        return Ok(());
    }

    output::note(format_args!("using the engine at {}, from {}", engine.host, engine.source));
    message.settings.insert("host".to_owned(), engine.host);
    for (setting, value) in engine.tls.into_iter().flat_map(docker::Tls::secrets) {
        let id = Uuid::now_v7().to_string();
        let name = format!("{}/{setting}", message.name);
        put_provider_secret(
            client,
            PutSecretRequest { id, name: name.clone(), value: value.reveal().as_bytes().to_vec() },
        )
        .await?;
        message.settings.insert(setting.to_owned(), name);
    }
    Ok(())
}

/// Stores a secret that no job may use. If the cluster cannot restrict secrets yet, stores it unrestricted and warns.
async fn put_provider_secret(client: &Client, secret: PutSecretRequest) -> Result<(), Failure> {
    let restricted = PutRestrictedSecretRequest { secret: Some(secret.clone()), users: Vec::new() };
    let Err(failure) = client.write(&restricted).await else { return Ok(()) };

    if !client.read(&StatusRequest {}).await.is_ok_and(|status| status.feature_level < ACCESS_LEVEL) {
        return Err(failure);
    }
    output::warn(&[format!("every job can use the secret {}: restrict it after the upgrade", secret.name)]);
    client.write(&secret).await.map(drop)
}

/// Whether the provider should use the Docker engine that this machine's Docker CLI uses. `node` is the value of
/// `--node`, or 0. A local engine is used only if each node that may get the provider runs on this machine. A remote
/// engine is used only without `--node`.
async fn suits_node(client: &Client, engine: &DiscoveredEngine, node: u64) -> Result<bool, Failure> {
    if !engine.endpoint().is_local() {
        return Ok(node == 0);
    }

    let members = client.read(&MembersRequest { stale: false }).await?;
    let candidates = members.nodes.into_iter().filter(|member| node == 0 || member.id == node);
    let addresses = addresses_of(&candidates.map(|member| member.address).collect::<Vec<_>>()).await;
    Ok(!addresses.is_empty() && addresses.into_iter().all(is_local))
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Line {
        #[command(flatten)]
        args: Args,
    }

    /// Changes a provider of node 2, and returns its settings and its node.
    fn changed(flags: &str) -> Result<(String, u64), Failure> {
        let settings =
            [("mounts", "cache:/cache"), ("unconfined", "true")].map(|(key, value)| (key.into(), value.into()));
        let old = Provider { kind: "docker".into(), settings: settings.into(), node_id: 2, ..Provider::default() };

        let request = Line::parse_from(["add", "d"].into_iter().chain(flags.split(' '))).args.request(Some(old))?;
        Ok((request.settings.into_keys().collect::<Vec<_>>().join(" "), request.node_id))
    }

    #[test]
    fn only_the_named_settings_change() {
        assert_eq!(changed("--kind docker --set network=n"), Ok(("mounts network unconfined".into(), 2)));
        assert_eq!(changed("--unset unconfined --node 3"), Ok(("mounts".into(), 3)));
        assert_eq!(changed("--set host=tcp://big.example:2376"), Ok(("host mounts unconfined".into(), 0)));
        assert_eq!(changed("--unset mount").unwrap_err().message, "--unset: docker has no setting mount");
    }
}

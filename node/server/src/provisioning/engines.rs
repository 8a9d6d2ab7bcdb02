//! The engines that this node manages, built from the rows of their providers.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use hodei_providers::{Failure, FailureKind, Kind, Owner, Provider as Engine, ProviderContext, Secret, Settings};
use hodei_state::{State, ids::ClusterId, provider::Provider};

use crate::{
    secret_sources::{LinkedValues, Sources},
    secrets::KeyRing,
};

/// An engine, or why it cannot be built from its provider's settings.
pub(super) type EngineResult = Result<Arc<dyn Engine>, Failure>;

/// A provider's kind and resolved settings. The engine is rebuilt when they change.
type EngineConfig = (String, Settings);

/// Caches each engine until its provider's settings, or a secret that they name, change. A failed build is retried on
/// every access.
pub(super) struct Engines {
    cluster: String,
    key_ring: Arc<KeyRing>,
    linked: LinkedValues,
    directory: PathBuf,
    built: BTreeMap<String, (Result<EngineConfig, Failure>, EngineResult)>,
}

impl Engines {
    pub(super) fn new(cluster: ClusterId, key_ring: Arc<KeyRing>, sources: Sources, directory: PathBuf) -> Self {
        Self {
            cluster: cluster.to_string(),
            key_ring,
            linked: LinkedValues::new(sources),
            directory,
            built: BTreeMap::new(),
        }
    }

    /// Fetches the secrets in these providers' settings from their external sources. Call it before [`Engines::of`].
    pub(super) async fn read_links(&mut self, state: &State, providers: &[&Provider]) {
        let names: Vec<_> =
            providers.iter().flat_map(|provider| secret_settings(provider)).map(|(_, name)| name).collect();
        self.linked.refresh(state, &names).await;
    }

    /// Returns a provider's engine, and whether the result differs from the previous one.
    pub(super) fn of(&mut self, state: &State, provider: &Provider) -> (EngineResult, bool) {
        let config = self.config(state, provider);
        let cached =
            self.built.get(&provider.name).filter(|(cached, _)| *cached == config).map(|(_, engine)| engine.clone());
        if let Some(Ok(engine)) = cached {
            return (Ok(engine), false);
        }

        // Retry a failed build even with the same settings: a missing program may have been installed meanwhile.
        let engine = config.as_ref().map_err(Clone::clone).and_then(|config| self.build(&provider.name, config));
        let is_new = match (cached, &engine) {
            (Some(Err(cached)), Err(failure)) => cached != *failure,
            _ => true,
        };
        self.built.insert(provider.name.clone(), (config, engine.clone()));
        (engine, is_new)
    }

    fn config(&self, state: &State, provider: &Provider) -> Result<EngineConfig, Failure> {
        let mut settings = Settings { plain: provider.settings.clone(), secret: BTreeMap::new() };
        for (setting, name) in secret_settings(provider) {
            let content = match state.secret_named(name).and_then(|secret| self.linked.get(secret.id)) {
                Some(read) => read.map_err(|error| format!("the secret {name}: {error}")),
                None => secret(&self.key_ring, state, name),
            };
            settings
                .secret
                .insert(setting.to_owned(), content.map_err(|reason| refused(format!("{setting}: {reason}")))?);
        }
        Ok((provider.kind.clone(), settings))
    }

    fn build(&self, name: &str, (kind, settings): &EngineConfig) -> EngineResult {
        let kind =
            Kind::named(kind).ok_or_else(|| refused(format!("this node does not support providers of kind {kind}")))?;
        let program = std::env::current_exe()
            .map_err(|error| refused(format!("cannot locate the node's executable: {error}")))?;
        let context = ProviderContext {
            owner: Owner { cluster: self.cluster.clone(), provider: name.to_owned() },
            agent: program.with_file_name("hodei-agent"),
            directory: self.directory.join(name),
        };
        (kind.build)(settings, context)
    }
}

/// The settings of a provider that name secrets, each with the name of its secret.
pub fn secret_settings(provider: &Provider) -> impl Iterator<Item = (&'static str, &str)> {
    let settings = Kind::named(&provider.kind).map_or(&[][..], |kind| kind.settings);
    settings
        .iter()
        .filter(|setting| setting.is_secret)
        .filter_map(|setting| Some((setting.name, provider.settings.get(setting.name)?.as_str())))
}

/// The content of a secret that the cluster stores.
pub(super) fn secret(key_ring: &KeyRing, state: &State, name: &str) -> Result<Secret, String> {
    let secret = state.secret_named(name).ok_or_else(|| format!("there is no secret {name}"))?;
    let content = key_ring.open(state, secret).map_err(|error| format!("the secret {name}: {error}"))?;
    let text = std::str::from_utf8(&content).map_err(|_| format!("the secret {name} is not text"))?;
    Ok(Secret::from(text))
}

fn refused(message: String) -> Failure {
    Failure::new(FailureKind::Refused, message)
}

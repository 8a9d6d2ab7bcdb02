//! The engines that this node manages, built from the rows of their providers.

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use hodei_common::blocking::spawn_blocking;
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
    pub(super) async fn of(&mut self, state: &State, provider: &Provider) -> (EngineResult, bool) {
        let config = self.config(state, provider);
        let cached =
            self.built.get(&provider.name).filter(|(cached, _)| *cached == config).map(|(_, engine)| engine.clone());
        if let Some(Ok(engine)) = cached {
            return (Ok(engine), false);
        }

        // Retry a failed build even with the same settings: a missing program may have been installed meanwhile.
        let engine = match config.clone() {
            Ok(config) => self.build(&provider.name, config).await,
            Err(failure) => Err(failure),
        };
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

    async fn build(&self, name: &str, (kind, settings): EngineConfig) -> EngineResult {
        let kind = Kind::named(&kind)
            .ok_or_else(|| refused(format!("this node does not support providers of kind {kind}")))?;
        let program = std::env::current_exe()
            .map_err(|error| refused(format!("cannot locate the node's executable: {error}")))?;
        let context = ProviderContext {
            owner: Owner { cluster: self.cluster.clone(), provider: name.to_owned() },
            agent: program.with_file_name("hodei-agent"),
            directory: self.directory.join(name),
        };
        build_in_background(kind, settings, context).await
    }
}

/// A build may read and hash large files. On an async thread, it would delay Raft's heartbeats and all calls.
async fn build_in_background(kind: &'static Kind, settings: Settings, context: ProviderContext) -> EngineResult {
    let built = spawn_blocking(move || (kind.build)(&settings, context)).await;
    built.map_err(|error| refused(format!("cannot set up the provider: {error}")))?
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

#[cfg(test)]
mod tests {
    use std::{fs::File, sync::mpsc, thread, time::Duration};

    use nix::{sys::stat::Mode, unistd::mkfifo};
    use tokio::runtime::Handle;

    use super::*;

    #[tokio::test]
    async fn other_tasks_run_while_a_build_reads_the_agent() {
        let directory = tempfile::tempdir().unwrap();
        let agent = directory.path().join("hodei-agent");
        mkfifo(&agent, Mode::S_IRWXU).unwrap();
        let context = ProviderContext {
            owner: Owner { cluster: "cluster".into(), provider: "docker".into() },
            agent: agent.clone(),
            directory: directory.path().into(),
        };

        // The build reads the pipe for as long as this thread keeps it open. The runtime has only one thread.
        let runtime = Handle::current();
        let writer = thread::spawn(move || {
            let _pipe = File::options().write(true).open(agent).unwrap();
            let (sender, ran) = mpsc::channel();
            runtime.spawn(async move { sender.send(()) });
            ran.recv_timeout(Duration::from_secs(30))
        });

        let built = build_in_background(Kind::named("docker").unwrap(), Settings::default(), context).await;
        assert_eq!(built.err(), None);
        assert_eq!(writer.join().unwrap(), Ok(()), "the build has blocked the runtime");
    }
}

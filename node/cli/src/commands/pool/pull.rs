//! The option `--pull` of `pool set`.

use hodei_proto::v1::{ListProvidersRequest, Pool, PullPolicy, StatusRequest};
use hodei_state::provider::IMAGES_LEVEL;

use crate::{client::Client, commands::feature_level, exit::Failure, output};

/// When to pull images.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Pull {
    /// As missing, but Docker pulls :latest again before each worker, unless it was built on the engine
    Auto,
    /// If the engine does not have the image
    Missing,
    /// Before each worker
    Always,
    /// Never
    Never,
}

impl Pull {
    /// The policy that was `given`, else that of the existing pool, else the default for the cluster's feature level.
    pub async fn choose(client: &Client, existing: Option<&Pool>, given: Option<Self>) -> Result<Self, Failure> {
        if given == Some(Self::Auto) {
            feature_level::require(client, IMAGES_LEVEL, "--pull auto").await?;
        }
        if let Some(chosen) = given.or(existing.map(Self::of)) {
            return Ok(chosen);
        }

        let level = client.read(&StatusRequest {}).await?.feature_level;
        Ok(if level >= IMAGES_LEVEL { Self::Auto } else { Self::Missing })
    }

    fn of(pool: &Pool) -> Self {
        match pool.pull() {
            _ if pool.auto_pull => Self::Auto,
            PullPolicy::Unspecified | PullPolicy::Missing => Self::Missing,
            PullPolicy::Always => Self::Always,
            PullPolicy::Never => Self::Never,
        }
    }

    pub fn policy(self) -> PullPolicy {
        match self {
            Self::Auto | Self::Missing => PullPolicy::Missing,
            Self::Always => PullPolicy::Always,
            Self::Never => PullPolicy::Never,
        }
    }

    /// Prints a note if the policy is `auto`, and one of `providers` is Kubernetes. The pool is already set, so an error
    /// only costs the note.
    pub async fn advise(self, client: &Client, providers: &[String]) {
        if self != Self::Auto {
            return;
        }

        let known = client.read(&ListProvidersRequest {}).await.unwrap_or_default().providers;
        if known.iter().any(|provider| provider.kind == "kubernetes" && providers.contains(&provider.name)) {
            output::note(format_args!(
                "on Kubernetes, --pull auto pulls only missing images; use --pull always to get a new :latest"
            ));
        }
    }
}

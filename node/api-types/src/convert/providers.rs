//! Converts providers and the workers that they provision.

use hodei_proto::v1;
use hodei_state::{
    State,
    command::PutProvider,
    extensions::Extensions,
    provider::{Phase, Provider, ProviderState, ProvisionedWorker},
};

use super::to_proto::ms;

/// The command for a new or changed provider.
pub fn put_provider(request: v1::RegisterProviderRequest) -> PutProvider {
    let v1::RegisterProviderRequest { name, kind, settings, node_id } = request;
    PutProvider { name, kind, settings, node: (node_id > 0).then_some(node_id), extensions: Extensions::default() }
}

/// Converts a provider's state; `None` if it is unspecified.
pub fn state(state: v1::ProviderState) -> Option<ProviderState> {
    Some(match state {
        v1::ProviderState::Unspecified => return None,
        v1::ProviderState::Active => ProviderState::Active,
        v1::ProviderState::Maintenance => ProviderState::Maintenance,
        v1::ProviderState::Disabled => ProviderState::Disabled,
    })
}

/// Converts a provider, and counts its workers.
pub fn provider(state: &State, provider: &Provider) -> v1::Provider {
    let workers =
        state.provisioned_workers().filter(|worker| worker.provider == provider.name && worker.gone_at.is_none());
    let wire = match provider.state {
        ProviderState::Active => v1::ProviderState::Active,
        ProviderState::Maintenance => v1::ProviderState::Maintenance,
        ProviderState::Disabled => v1::ProviderState::Disabled,
    };

    v1::Provider {
        name: provider.name.clone(),
        kind: provider.kind.clone(),
        settings: provider.settings.clone(),
        node_id: provider.node.map_or(0, |node| state.data_holder(node)),
        state: wire.into(),
        trouble: provider.error.as_ref().map(|error| v1::ProviderTrouble {
            failure: error.failure.name().into(),
            message: error.message.clone(),
            times: error.consecutive_failures,
            at_ms: ms(error.at),
            next_try_at_ms: ms(error.next_try),
        }),
        added_at_ms: ms(provider.added_at),
        workers: u32::try_from(workers.count()).unwrap_or(u32::MAX),
    }
}

/// Converts a provisioned worker.
pub fn provisioned_worker(worker: &ProvisionedWorker) -> v1::MadeWorker {
    let (phase, failed) = match &worker.phase {
        _ if worker.gone_at.is_some() && !matches!(worker.phase, Phase::Failed { .. }) => ("gone", None),
        Phase::Ordered => ("wanted", None),
        Phase::Pulling => ("pulling", None),
        Phase::Created => ("created", None),
        Phase::Started => ("started", None),
        Phase::Enrolled => ("enrolled", None),
        Phase::Failed { failure, message } => ("failed", Some((failure.name(), message.clone()))),
        Phase::Released => ("released", None),
    };
    let (failure, message) = failed.unwrap_or_else(|| ("", worker.message().unwrap_or_default()));

    v1::MadeWorker {
        id: worker.id.to_string(),
        pool: worker.pool.clone(),
        provider: worker.provider.clone(),
        image: worker.image.clone().unwrap_or_default(),
        phase: phase.into(),
        failure: failure.into(),
        message,
        wanted_at_ms: ms(worker.ordered_at),
        engine_id: worker.engine_id.clone().unwrap_or_default(),
    }
}

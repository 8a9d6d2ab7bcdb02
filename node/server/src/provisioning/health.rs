//! Sets and clears a provider's error in the state. The periodic listing of the engine's workers ([`super::sweep`])
//! serves as a health check, even while no worker is being created. This module also records the features that a custom
//! provider's executable declares.

use std::time::Duration;

use hodei_providers::{Description, Failure, FailureKind, Provider};
use hodei_state::{
    command::Command,
    extensions::Extensions,
    ids::Millis,
    provider::{COST_CONTROL_LEVEL, Failure as Kind, ProviderError, ProvisionedWorker},
};
use tokio::time::Instant;

use super::{Provisioner, inspector::ENGINE_TIMEOUT, lifecycle::kind};

impl Provisioner {
    /// Records that a provider's engine has failed, or that it works.
    pub(super) async fn report_health(&self, provider: &str, failure: Option<&Failure>) {
        let failed = failure.map(|failure| (kind(failure.kind), failure.message.clone()));
        self.commit(Command::ProviderHealth {
            provider: provider.to_owned(),
            failed,
            extensions: Extensions::default(),
        })
        .await;
    }

    /// Records that an engine has failed to create or remove a worker. Does nothing if the worker was ordered before
    /// the provider's last recorded failure, so that one outage is not counted once for each worker.
    pub(super) async fn report_failure(&self, provisioned: &ProvisionedWorker, failure: &Failure) {
        let (level, last) = self.handle.inspect(|state| {
            let error = state.provider(&provisioned.provider).and_then(|provider| provider.error.as_ref());
            (state.feature_level(), error.map(|error| error.at))
        });
        if last.is_some_and(|at| provisioned.ordered_at <= at) {
            return;
        }

        let extensions = Extensions::default();
        let extensions = if level >= COST_CONTROL_LEVEL {
            extensions.with(Command::ORDERED_AT, &provisioned.ordered_at)
        } else {
            extensions
        };
        let failed = Some((kind(failure.kind), failure.message.clone()));
        self.commit(Command::ProviderHealth { provider: provisioned.provider.clone(), failed, extensions }).await;
    }

    /// Records the features that a provider declares. Returns whether it can list its workers.
    ///
    /// # Errors
    /// The provider cannot list its workers, and the cluster's feature level does not support such providers.
    pub(super) async fn describe(&self, name: &str, engine: &dyn Provider) -> Result<bool, Failure> {
        let declared = engine.describe().await;
        let (level, known) = self.handle.inspect(|state| {
            let known = state
                .provider(name)
                .map(|provider| Description { images: provider.has_images(), list: provider.can_list() });
            (state.feature_level(), known.unwrap_or_default())
        });
        let Some(Description { images, list }) = declared.filter(|declared| *declared != known) else {
            return Ok(known.list);
        };

        if level >= COST_CONTROL_LEVEL {
            let extensions = Extensions::default().with(Command::DESCRIPTION, &(images, list));
            self.commit(Command::ProviderHealth { provider: name.to_owned(), failed: None, extensions }).await;
        } else if !list {
            return Err(Failure::new(FailureKind::Refused, "a provider that cannot list needs a finalized upgrade"));
        }
        Ok(list)
    }
}

/// The results of earlier requests for an engine's list of workers. They decide whether a new result is reported.
#[derive(Default)]
pub(super) struct ListHistory {
    /// Whether the last listing failed; `None` before the first.
    has_failed: Option<bool>,
    /// The timestamp of the provider's current error, which identifies it, and when this node first saw that error.
    seen: Option<(Millis, Instant)>,
}

impl ListHistory {
    /// Sets or clears the provider's error after a request for the engine's list of workers. The request started at
    /// `began`, and `failure` is `None` if it has succeeded.
    pub(super) async fn report(
        &mut self,
        provisioner: &Provisioner,
        name: &str,
        failure: Option<&Failure>,
        began: Instant,
    ) {
        if failure.is_some_and(|failure| failure.kind == FailureKind::Throttled) {
            return;
        }

        let state = provisioner.handle.view().state;
        let has_succeeded = failure.is_none();
        // Keep the error while a worker awaits removal, because a failing removal may be its cause.
        let awaits_removal =
            |worker: &ProvisionedWorker| worker.provider == name && worker.is_retired() && worker.gone_at.is_none();
        if has_succeeded && state.provisioned_workers().any(awaits_removal) {
            return;
        }

        let error = state.provider(name).and_then(|provider| provider.error.clone());
        // Normally, the first successful listing clears the error. But a built-in engine's error may come from the more
        // thorough check at its registration. To keep that error, pretend that an earlier listing has succeeded.
        if has_succeeded && state.provider(name).is_some_and(|provider| !provider.is_custom()) {
            self.has_failed.get_or_insert(false);
        }
        drop(state);

        if self.should_report(error.as_ref(), failure.is_some(), began, Instant::now()) {
            provisioner.report_health(name, failure).await;
        }
    }

    /// Records the result of a listing, and returns whether it should set or clear the provider's error.
    fn should_report(&mut self, error: Option<&ProviderError>, fails: bool, began: Instant, now: Instant) -> bool {
        let has_failed = self.has_failed.replace(fails);
        let Some(error) = error else {
            // The provider has no error yet, so report a failure. The exception is a quick failure of the first
            // listing, which the check at the provider's registration also sees and reports.
            return fails && (has_failed.is_some() || now >= began + ENGINE_TIMEOUT);
        };

        let since = self.seen.filter(|(at, _)| *at == error.at).map_or(now, |(_, since)| since);
        self.seen = Some((error.at, since));

        // Creating workers may fail although listing them works. So a successful listing clears the error only if:
        // - it is the first listing, because the engine may have been rebuilt with a new secret since the error;
        // - the previous listing has failed; or
        // - the error says that the engine is unreachable, and its backoff has passed.
        let is_first_or_recovered = has_failed != Some(false);
        let backoff = Duration::from_millis(error.next_try.0.saturating_sub(error.at.0));
        let is_reachable_again = error.failure == Kind::Unreachable && now >= since + backoff;
        !fails && (is_first_or_recovered || is_reachable_again)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For lists that end 20 seconds apart, each with whether it fails: whether it is news.
    fn news<const N: usize>(failure: Option<Kind>, took: Duration, history: [bool; N]) -> [bool; N] {
        let error = |failure| ProviderError {
            failure,
            message: String::new(),
            consecutive_failures: 6,
            at: Millis(0),
            next_try: Millis(32_000),
        };
        let error = failure.map(error);
        let mut seen = ListHistory::default();
        let mut now = Instant::now();
        history.map(|fails| {
            now += Duration::from_secs(20);
            seen.should_report(error.as_ref(), fails, now - took, now)
        })
    }

    #[test]
    fn a_failed_list_is_trouble_unless_the_inspector_has_seen_it() {
        assert_eq!(news(None, ENGINE_TIMEOUT, [true]), [true]);
        assert_eq!(news(None, Duration::ZERO, [true, false, true]), [false, false, true]);
    }

    #[test]
    fn a_list_ends_only_trouble_that_it_disproves() {
        assert_eq!(news(Some(Kind::Refused), Duration::ZERO, [true, true, false]), [false, false, true]);
        assert_eq!(news(Some(Kind::Unreachable), Duration::ZERO, [false; 3]), [true, false, true]);
        assert_eq!(news(Some(Kind::NotAllowed), Duration::ZERO, [false; 3]), [true, false, false]);
    }
}

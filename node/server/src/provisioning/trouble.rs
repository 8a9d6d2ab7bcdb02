//! Keeps a provider's trouble up to date with what its sweeps see, even if no worker is created, and records what its
//! executable says of itself.

use std::time::Duration;

use hodei_providers::{Description, Failure, FailureKind, Provider};
use hodei_state::{
    command::Command,
    ids::Millis,
    more::More,
    provider::{COST_CONTROL_LEVEL, Failure as Kind, MadeWorker, Trouble},
};
use tokio::time::Instant;

use super::{Provisioner, inspector::ENGINE_TIMEOUT, lifecycle::kind};

impl Provisioner {
    /// Records that a provider's engine has failed, or that it works.
    pub(super) async fn report_health(&self, provider: &str, failure: Option<&Failure>) {
        let failed = failure.map(|failure| (kind(failure.kind), failure.words.clone()));
        self.commit(Command::ProviderHealth { provider: provider.to_owned(), failed, more: More::default() }).await;
    }

    /// Records that an engine has failed for a worker. The workers that were ordered before the last failure count with it.
    pub(super) async fn report_failure(&self, made: &MadeWorker, failure: &Failure) {
        let (level, last) = self.handle.inspect(|state| {
            (state.feature_level(), state.provider(&made.provider).and_then(|it| Some(it.trouble.as_ref()?.at)))
        });
        if last.is_some_and(|at| made.wanted_at <= at) {
            return;
        }
        let more = More::default();
        let more = if level >= COST_CONTROL_LEVEL { more.with(Command::ORDERED_AT, &made.wanted_at) } else { more };
        let failed = Some((kind(failure.kind), failure.words.clone()));
        self.commit(Command::ProviderHealth { provider: made.provider.clone(), failed, more }).await;
    }

    /// Records what a provider says of itself. Returns whether it can list its workers.
    ///
    /// # Errors
    /// If it cannot, and the state cannot hold that yet.
    pub(super) async fn describe(&self, name: &str, engine: &dyn Provider) -> Result<bool, Failure> {
        let said = engine.describe().await;
        let (level, known) = self.handle.inspect(|state| {
            let known = state.provider(name).map(|it| Description { images: it.has_images(), list: it.can_list() });
            (state.feature_level(), known.unwrap_or_default())
        });
        let Some(Description { images, list }) = said.filter(|said| *said != known) else { return Ok(known.list) };
        if level >= COST_CONTROL_LEVEL {
            let more = More::default().with(Command::DESCRIPTION, &(images, list));
            self.commit(Command::ProviderHealth { provider: name.to_owned(), failed: None, more }).await;
        } else if !list {
            return Err(Failure::new(FailureKind::Refused, "a provider that cannot list needs a finalized upgrade"));
        }
        Ok(list)
    }
}

/// What the earlier lists of one engine have shown.
#[derive(Default)]
pub(super) struct Lists {
    /// Whether the last one failed; `None` before the first.
    has_failed: Option<bool>,
    /// The time of the provider's trouble, and when this node first saw it.
    seen: Option<(Millis, Instant)>,
}

impl Lists {
    /// Sets or clears the provider's trouble after a list that started at `began`.
    pub(super) async fn report(&mut self, acting: &Provisioner, name: &str, failure: Option<&Failure>, began: Instant) {
        if failure.is_some_and(|failure| failure.kind == FailureKind::Throttled) {
            return;
        }
        let state = acting.handle.view().state;
        // The trouble may be that of a worker that cannot be removed.
        if failure.is_none()
            && state.made_workers().any(|made| made.provider == name && made.is_over() && made.gone_at.is_none())
        {
            return;
        }
        let trouble = state.provider(name).and_then(|provider| provider.trouble.clone());
        // The inspector asks a built-in engine for more than a list, so its first list disproves nothing.
        if failure.is_none() && state.provider(name).is_some_and(|provider| !provider.is_custom()) {
            self.has_failed.get_or_insert(false);
        }
        drop(state);
        if self.is_news(trouble.as_ref(), failure.is_some(), began, Instant::now()) {
            acting.report_health(name, failure).await;
        }
    }

    /// The inspector reports a first list that fails in time. `create` may fail although lists work, so a success ends only an outage
    /// of the lists, trouble from before this engine was built, as with an old secret, or an unreachable engine's backoff that has passed.
    fn is_news(&mut self, trouble: Option<&Trouble>, fails: bool, began: Instant, now: Instant) -> bool {
        let has_failed = self.has_failed.replace(fails);
        let Some(trouble) = trouble else { return fails && (has_failed.is_some() || now >= began + ENGINE_TIMEOUT) };
        let (_, since) = *self.seen.insert(self.seen.filter(|(at, _)| *at == trouble.at).unwrap_or((trouble.at, now)));
        let backoff = Duration::from_millis(trouble.next_try.0.saturating_sub(trouble.at.0));
        !fails && (has_failed != Some(false) || (trouble.failure == Kind::Unreachable && now >= since + backoff))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// For lists that end 20 seconds apart, each with whether it fails: whether it is news.
    fn news<const N: usize>(failure: Option<Kind>, took: Duration, lists: [bool; N]) -> [bool; N] {
        let trouble =
            |failure| Trouble { failure, message: String::new(), times: 6, at: Millis(0), next_try: Millis(32_000) };
        let trouble = failure.map(trouble);
        let mut seen = Lists::default();
        let mut now = Instant::now();
        lists.map(|fails| {
            now += Duration::from_secs(20);
            seen.is_news(trouble.as_ref(), fails, now - took, now)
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

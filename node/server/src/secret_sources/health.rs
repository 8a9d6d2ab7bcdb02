//! Tracks on which nodes each secret source works. A reference whose read has failed is a *suspect*, and is tracked
//! individually until it works again.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use hodei_providers::secret_source::{self, GetRequest, SourceError, SourceValues};
use hodei_raft::Topic;
use hodei_state::{
    State,
    ids::NodeId,
    secret_link::{Outages, SecretLink, reference_key},
};
use tokio::time::sleep;

use super::{MAX_CALLS, Sources};
use crate::members::peers::warnings::Warnings;

const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The check interval while a source fails. It is short, so that jobs start soon after an outage.
const FAILING_CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// Limits the rate of the checks that failed reads trigger.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Errors are truncated, because every Hello between nodes carries them.
const MAX_ERROR_CHARS: usize = 300;
/// With this many failing references, the whole source counts as failing. Otherwise each further failing reference
/// would be discovered only by a job that occupies a worker's slot.
const MAX_SUSPECTS: usize = MAX_CALLS;

/// The result of each node's check: an error, or an empty string on success.
type Errors = BTreeMap<NodeId, String>;

/// Guards one read. When dropped, it marks the reference as failing (a suspect), unless the source has answered. So a
/// cancelled read counts as failed, because the source may be hanging.
pub(super) struct SuspectGuard<'a> {
    sources: &'a Sources,
    suspect: Option<(String, String)>,
}

impl<'a> SuspectGuard<'a> {
    pub(super) fn new(sources: &'a Sources, source: String, reference: String) -> Self {
        Self { sources, suspect: Some((source, reference)) }
    }

    pub(super) fn finish(mut self, read: &Result<SourceValues, SourceError>) {
        if !matches!(read, Err(SourceError::Unavailable(_))) {
            self.suspect = None;
        }
    }
}

impl Drop for SuspectGuard<'_> {
    fn drop(&mut self) {
        let Some(suspect) = self.suspect.take() else { return };
        let mut suspects = self.sources.0.suspects.lock();
        if suspects.iter().filter(|(source, _)| *source == suspect.0).count() < MAX_SUSPECTS {
            suspects.insert(suspect);
        }
        self.sources.0.check_now.notify_one();
    }
}

impl Sources {
    /// Periodically checks whether the sources of all linked secrets work on this node, until the replica stops. The
    /// results map each source to its error, which is empty if the source works.
    pub async fn monitor(self) {
        let mut secrets = self.0.handle.subscribe(Topic::Secrets);
        let mut errors = BTreeMap::new();
        loop {
            secrets.borrow_and_update();
            let new_errors = self.check_all().await;
            log_changes(&errors, &new_errors);
            errors = new_errors;
            self.0.warnings.set_secret_source_errors(errors.clone());

            let interval = if errors.values().all(String::is_empty) { CHECK_INTERVAL } else { FAILING_CHECK_INTERVAL };
            // A failed read or a changed secret triggers the next check early, but not before the minimum interval.
            sleep(MIN_CHECK_INTERVAL).await;
            tokio::select! {
                () = sleep(interval.saturating_sub(MIN_CHECK_INTERVAL)) => {}
                () = self.0.check_now.notified() => {}
                changed = secrets.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Checks each source that a secret links to, and each reference whose read has failed. Returns their errors.
    async fn check_all(&self) -> BTreeMap<String, String> {
        let sources: BTreeSet<String> =
            self.0.handle.inspect(|state: &State| state.secret_links().map(|link| link.source.clone()).collect());
        let checks: Vec<_> = sources.into_iter().map(|source| self.check(source)).collect();
        let mut errors: BTreeMap<String, String> = stream::iter(checks).buffer_unordered(MAX_CALLS).collect().await;

        let failing_references = self.check_suspects(&errors).await;
        add_references(&mut errors, &failing_references);
        errors
    }

    /// Returns the source's name and its error, which is empty if the source works.
    async fn check(&self, source: String) -> (String, String) {
        let checked = secret_source::check(&self.0.directory.join(&source), &self.calling_node()).await;
        // A throttling source is not down. If the throttling persists, reads fail and their references become suspects.
        let error = checked.err().filter(|error| !matches!(error, SourceError::Busy(_)));
        (source, error.map_or_default(|error| error_message(&error)))
    }

    /// Retries the references whose reads have failed, if their source itself works. Returns the key and error of each
    /// reference that still fails. Forgets the references that work again or that no secret links to any more.
    async fn check_suspects(&self, sources: &BTreeMap<String, String>) -> Vec<(String, String)> {
        let state = self.0.handle.view().state;
        let mut reads = Vec::new();
        self.0.suspects.lock().retain(|(source, reference)| {
            let is_named = state.secret_links().any(|link| link.source == *source && link.reference == *reference);
            if is_named && sources.get(source).is_some_and(String::is_empty) {
                reads.push(self.check_suspect((source.clone(), reference.clone())));
            }
            is_named
        });
        let errors: Vec<_> = stream::iter(reads).buffer_unordered(MAX_CALLS).collect().await;
        errors.into_iter().flatten().collect()
    }

    async fn check_suspect(&self, suspect: (String, String)) -> Option<(String, String)> {
        let (source, reference) = &suspect;
        let get = GetRequest { reference, job: None, attempt: None, owner: None };
        let read = secret_source::get(&self.0.directory.join(source), &self.calling_node(), get).await;
        if let Err(error @ (SourceError::Busy(_) | SourceError::Unavailable(_))) = read {
            return Some((reference_key(source, reference), error_message(&error)));
        }
        self.0.suspects.lock().remove(&suspect);
        None
    }

    /// The nodes that can read a link, or a description of the outage. This node comes first, unless its check failed.
    pub(super) fn candidates(&self, link: &SecretLink) -> Result<Vec<NodeId>, String> {
        let me = self.0.handle.node_id();
        let mut all = health(&self.0.warnings, me);
        let of_reference = all.remove_entry(&reference_key(&link.source, &link.reference));
        let (key, errors) = of_reference.or_else(|| all.remove_entry(&link.source)).unwrap_or_default();

        let here = errors.get(&me).is_none_or(String::is_empty).then_some(me);
        let others = errors.iter().filter(|(node, error)| **node != me && error.is_empty()).map(|(node, _)| *node);
        let nodes: Vec<_> = here.into_iter().chain(others).collect();
        if nodes.is_empty() { Err(outage(&key, &errors).unwrap_or_default()) } else { Ok(nodes) }
    }
}

/// Logs the sources that have begun to fail, and those that work again.
fn log_changes(old_errors: &BTreeMap<String, String>, new_errors: &BTreeMap<String, String>) {
    for (source, error) in new_errors {
        let worked_before = old_errors.get(source).is_none_or(String::is_empty);
        if worked_before && !error.is_empty() {
            tracing::warn!(source, error, "a secret source does not work");
        } else if !worked_before && error.is_empty() {
            tracing::info!(source, "a secret source works again");
        }
    }
}

/// Adds the `failing` references, keyed by [`reference_key`], to the `errors` of the sources. A source with
/// [`MAX_SUSPECTS`] failing references gets one error for the whole source instead.
fn add_references(errors: &mut BTreeMap<String, String>, failing: &[(String, String)]) {
    for source in errors.keys().cloned().collect::<Vec<_>>() {
        let prefix = reference_key(&source, "");
        let own: Vec<_> = failing.iter().filter(|(key, _)| key.starts_with(&prefix)).cloned().collect();
        match own.iter().min().filter(|_| own.len() >= MAX_SUSPECTS) {
            Some((_, error)) => errors.extend([(source, format!("{MAX_SUSPECTS} references fail: {error}"))]),
            None => errors.extend(own),
        }
    }
}

/// Formats an error for a Hello. The result is never empty, because that would mean success.
fn error_message(error: &SourceError) -> String {
    let text: String = error.to_string().chars().take(MAX_ERROR_CHARS).collect();
    if text.is_empty() { "it fails without a message".to_owned() } else { text }
}

/// Each node's check results for all sources and all failing references, keyed like [`Outages`].
pub fn health(warnings: &Warnings, me: NodeId) -> BTreeMap<String, BTreeMap<NodeId, String>> {
    with_sources(&warnings.secret_sources(me))
}

/// Fills the gaps in the nodes' reports. A node reports a reference only if reading it fails there. If a node does not
/// report a reference, that node's result for the whole source is used for the reference.
fn with_sources(reports: &BTreeMap<String, Errors>) -> BTreeMap<String, Errors> {
    let complete = |(key, own): (&String, &Errors)| {
        let mut errors = key.split_once(' ').and_then(|(source, _)| reports.get(source)).cloned().unwrap_or_default();
        errors.extend(own.clone());
        (key.clone(), errors)
    };
    reports.iter().map(complete).collect()
}

/// The sources and references that fail on every node that has checked them recently.
pub fn outages(warnings: &Warnings, me: NodeId) -> Outages {
    let all = health(warnings, me).into_iter();
    all.filter_map(|(key, errors)| outage(&key, &errors).map(|error| (key, error))).collect()
}

/// Describes an outage; `None` unless all nodes fail. Lists each distinct error, so that a node on which the source is
/// not installed does not hide why it fails on the others.
fn outage(key: &str, errors: &Errors) -> Option<String> {
    let mut nodes: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for (node, error) in errors {
        nodes.entry(error).or_default().push(node.to_string());
    }
    if nodes.is_empty() || nodes.contains_key("") {
        return None;
    }

    let errors: Vec<_> = nodes.iter().map(|(error, nodes)| format!("{error} (node {})", nodes.join(", "))).collect();
    Some(match key.split_once(' ') {
        None => format!("source {key} is down: {}", errors.join("; ")),
        Some((source, reference)) => format!("source {source} cannot read {reference}: {}", errors.join("; ")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_down_only_if_it_works_on_no_node() {
        let of = |errors: &[&str]| outage("vault", &(1..).zip(errors.iter().map(ToString::to_string)).collect());
        assert_eq!(of(&[]), None);
        assert_eq!(of(&["missing", ""]), None);
        assert_eq!(
            of(&["sealed", "missing", "sealed"]).unwrap(),
            "source vault is down: missing (node 2); sealed (node 1, 3)"
        );
    }

    #[test]
    fn many_references_that_fail_count_as_their_source() {
        let failing =
            |source, count| (0..count).map(move |n: usize| (reference_key(source, &n.to_string()), "429".to_owned()));
        let mut errors = ["bao", "vault"].map(|source| (source.to_owned(), String::new())).into();
        add_references(&mut errors, &failing("bao", 1).chain(failing("vault", MAX_SUSPECTS)).collect::<Vec<_>>());
        let errors: Vec<_> = errors.iter().map(|(key, error)| (key.as_str(), error.as_str())).collect();
        assert_eq!(errors, [("bao", ""), ("bao 0", "429"), ("vault", "16 references fail: 429")]);
    }

    #[test]
    fn a_reference_is_down_only_if_no_node_is_left_that_may_read_it() {
        let on_nodes = |errors: &[&str]| -> Errors { (1..).zip(errors.iter().map(ToString::to_string)).collect() };
        let of = |source: &[&str], reference: &[&str]| {
            let key = reference_key("vault", "kv/a b");
            let reports = [("vault".to_owned(), on_nodes(source)), (key.clone(), on_nodes(reference))].into();
            outage(&key, &with_sources(&reports)[&key])
        };
        assert_eq!(of(&["", ""], &["HTTP 500"]), None);
        assert_eq!(
            of(&["", "missing"], &["HTTP 500"]).unwrap(),
            "source vault cannot read kv/a b: HTTP 500 (node 1); missing (node 2)"
        );
    }
}

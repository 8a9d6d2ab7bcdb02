//! Which source, and which reference that has failed, works on which node.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use futures::{StreamExt as _, stream};
use hodei_providers::secret_source::{self, Get, SourceError, Values};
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
/// The same while a source fails, so that jobs start soon after an outage.
const FAILING_CHECK_INTERVAL: Duration = Duration::from_secs(4);
/// Keeps failing reads from causing one check after the other.
const MIN_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Errors travel in each Hello.
const MAX_ERROR_CHARS: usize = 300;
/// If so many references of a source fail, the source counts as failing: each further one would cost a worker's slot to find out.
const MAX_SUSPECTS: usize = MAX_CALLS;

/// The error on each node that has checked; empty: it works.
type Errors = BTreeMap<NodeId, String>;

/// Has a reference checked unless its source answers. A read that is given up counts as failed: the source may hang.
pub(super) struct Suspicion<'a> {
    sources: &'a Sources,
    suspect: Option<(String, String)>,
}

impl<'a> Suspicion<'a> {
    pub(super) fn new(sources: &'a Sources, source: String, reference: String) -> Self {
        Self { sources, suspect: Some((source, reference)) }
    }

    pub(super) fn judge(mut self, read: &Result<Values, SourceError>) {
        if !matches!(read, Err(SourceError::Unavailable(_))) {
            self.suspect = None;
        }
    }
}

impl Drop for Suspicion<'_> {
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
    /// Checks the sources that links name on this node. Ends only with the replica.
    pub async fn monitor(self) {
        let mut secrets = self.0.handle.subscribe(Topic::Secrets);
        let mut errors = BTreeMap::new();
        loop {
            secrets.borrow_and_update();
            let named: BTreeSet<String> =
                self.0.handle.inspect(|state: &State| state.secret_links().map(|link| link.source.clone()).collect());
            let checks: Vec<_> = named.into_iter().map(|source| self.check(source)).collect();
            let mut checked: BTreeMap<String, String> =
                stream::iter(checks).buffer_unordered(MAX_CALLS).collect().await;
            let failing = self.check_suspects(&checked).await;
            add_references(&mut checked, &failing);
            for (source, error) in &checked {
                match (errors.get(source).is_none_or(String::is_empty), error.is_empty()) {
                    (true, false) => tracing::warn!(source, error, "a secret source does not work"),
                    (false, true) => tracing::info!(source, "a secret source works again"),
                    _ => {}
                }
            }
            errors = checked;
            self.0.warnings.checked_sources(errors.clone());
            let interval = if errors.values().all(String::is_empty) { CHECK_INTERVAL } else { FAILING_CHECK_INTERVAL };
            sleep(MIN_CHECK_INTERVAL).await;
            tokio::select! {
                () = sleep(interval.saturating_sub(MIN_CHECK_INTERVAL)) => {}
                () = self.0.check_now.notified() => {}
                changed = secrets.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Returns the source with its error; empty: it works.
    async fn check(&self, source: String) -> (String, String) {
        let checked = secret_source::check(&self.0.directory.join(&source), &self.calling_node()).await;
        // A source that throttles is not down. If that lasts, reads give up, and their references are checked.
        let error = checked.err().filter(|error| !matches!(error, SourceError::Busy(_)));
        (source, error.map(|error| reported(&error)).unwrap_or_default())
    }

    /// Reads the suspects of the sources that work, and returns those that still fail. Forgets the others, and those that no link names.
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
        let get = Get { reference, job: None, attempt: None, owner: None };
        let read = secret_source::get(&self.0.directory.join(source), &self.calling_node(), get).await;
        if let Err(error @ (SourceError::Busy(_) | SourceError::Unavailable(_))) = read {
            return Some((reference_key(source, reference), reported(&error)));
        }
        self.0.suspects.lock().remove(&suspect);
        None
    }

    /// The nodes on which to read a link, this one first, or why there are none. This node counts until it has checked.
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

/// Adds the errors of references, by [`reference_key`], to those of the sources.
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

/// An error as a Hello carries it: short, and not empty.
fn reported(error: &SourceError) -> String {
    let text: String = error.to_string().chars().take(MAX_ERROR_CHARS).collect();
    if text.is_empty() { "it fails without a message".to_owned() } else { text }
}

/// The errors of all sources, and of the references that fail on some node, by the keys of [`Outages`].
#[must_use]
pub fn health(warnings: &Warnings, me: NodeId) -> BTreeMap<String, BTreeMap<NodeId, String>> {
    with_sources(&warnings.secret_sources(me))
}

/// A node that reports nothing about a reference reads it if its source works.
fn with_sources(reports: &BTreeMap<String, Errors>) -> BTreeMap<String, Errors> {
    let complete = |(key, own): (&String, &Errors)| {
        let mut errors = key.split_once(' ').and_then(|(source, _)| reports.get(source)).cloned().unwrap_or_default();
        errors.extend(own.clone());
        (key.clone(), errors)
    };
    reports.iter().map(complete).collect()
}

/// The sources and references that fail on all nodes that have checked them lately.
#[must_use]
pub fn outages(warnings: &Warnings, me: NodeId) -> Outages {
    let all = health(warnings, me).into_iter();
    all.filter_map(|(key, errors)| outage(&key, &errors).map(|error| (key, error))).collect()
}

/// Describes an outage with each distinct error: a node that lacks the source must not hide why it fails on the others.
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

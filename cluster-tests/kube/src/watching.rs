//! Watches: a stream of changes, one line each.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::{body::Body, response::Response};
use futures::stream;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout, timeout_at};

use crate::{api::Server, discovery, refusal::Refusal, select::Selector, store::Change};

/// If nothing happens for this long, a bookmark tells the client the current version.
const BOOKMARK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a watch lasts if the client does not say.
const DEFAULT_WATCH_TIMEOUT: Duration = Duration::from_secs(300);

struct Watch {
    server: Arc<Server>,
    /// Resource and namespace.
    about: (String, Option<String>),
    selector: Selector,
    /// The version of the last change that was examined.
    seen: u64,
    bookmarks: bool,
    until: Instant,
    is_over: bool,
}

/// Streams the changes after the version that the client names. If the client names none, the existing objects come
/// first.
pub(crate) fn answer(
    server: Arc<Server>,
    about: (String, Option<String>),
    selector: Selector,
    query: &BTreeMap<String, String>,
) -> Response {
    let number = |name: &str| query.get(name).and_then(|value| value.parse::<u64>().ok());
    let after = number("resourceVersion").filter(|version| *version > 0);
    let mut first = Vec::new();
    let seen = after.unwrap_or_else(|| {
        let (objects, version) = server.store.list(&about.0, about.1.as_deref());
        first
            .extend(objects.into_iter().filter(|object| selector.selects(object)).map(|object| line("ADDED", &object)));
        version
    });
    let until = Instant::now() + number("timeoutSeconds").map_or(DEFAULT_WATCH_TIMEOUT, Duration::from_secs);
    let bookmarks = query.get("allowWatchBookmarks").is_some_and(|wanted| wanted == "true");
    let watch = Watch { server, about, selector, seen, bookmarks, until, is_over: false };
    let later = stream::unfold(watch, |mut watch| async move { watch.next().await.map(|lines| (lines, watch)) });
    let lines = futures::StreamExt::chain(stream::iter([first.concat()]), later);
    let lines = futures::StreamExt::map(lines, Ok::<_, std::convert::Infallible>);
    Response::builder()
        .header("content-type", "application/json")
        .body(Body::from_stream(lines))
        .expect("the header is valid")
}

impl Watch {
    /// The next lines; `None` if the watch is over.
    async fn next(&mut self) -> Option<String> {
        let mut changed = self.server.store.subscribe();
        while !self.is_over && Instant::now() < self.until {
            changed.borrow_and_update();
            let changes = match self.server.store.since(self.seen) {
                Ok(changes) => changes,
                Err(refusal) => return Some(self.refuse(&refusal)),
            };
            self.seen = changes.last().map_or(self.seen, |change| change.version);
            let lines: String = changes
                .iter()
                .filter(|change| self.wants(change))
                .map(|change| line(change.what, &change.object))
                .collect();
            if !lines.is_empty() {
                return Some(lines);
            }
            if self.bookmarks && timeout(BOOKMARK_INTERVAL, changed.changed()).await.is_err() {
                let kind = discovery::kind(&self.about.0);
                let metadata = json!({"resourceVersion": self.seen.to_string()});
                return Some(line("BOOKMARK", &json!({"kind": kind, "apiVersion": "v1", "metadata": metadata})));
            }
            if !self.bookmarks {
                let _ = timeout_at(self.until, changed.changed()).await;
            }
        }
        None
    }

    fn refuse(&mut self, refusal: &Refusal) -> String {
        self.is_over = true;
        line("ERROR", &refusal.status())
    }

    fn wants(&self, change: &Change) -> bool {
        let (resource, namespace, _) = &change.key;
        *resource == self.about.0
            && self.about.1.as_ref().is_none_or(|wanted| wanted == namespace)
            && self.selector.selects(&change.object)
    }
}

fn line(what: &str, object: &Value) -> String {
    format!("{}\n", json!({"type": what, "object": object}))
}

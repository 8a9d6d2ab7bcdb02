//! The objects of the cluster, their versions, and the newest changes for watches.
//!
//! Each change gets the next resource version. Only the newest changes are kept. If a watch starts before them, its
//! client is told to list the objects again.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::{Mutex, MutexGuard, PoisonError},
};

use serde_json::{Value, json};
use tokio::sync::watch;
use uuid::Uuid;

use crate::refusal::Refusal;

/// How many changes are kept.
const KEPT: usize = 1_000;

/// Resource, namespace and name of an object.
pub(crate) type Key = (String, String, String);

/// Something that happened to an object.
#[derive(Clone, Debug)]
pub(crate) struct Change {
    pub(crate) version: u64,
    pub(crate) what: &'static str,
    pub(crate) key: Key,
    pub(crate) object: Value,
}

#[derive(Default)]
struct Inner {
    version: u64,
    objects: BTreeMap<Key, Value>,
    changes: VecDeque<Change>,
    /// The version of the last change that is no longer kept.
    forgotten: u64,
}

pub(crate) struct Store {
    inner: Mutex<Inner>,
    changed: watch::Sender<u64>,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct Deletion {
    pub(crate) uid: Option<String>,
    pub(crate) version: Option<String>,
    pub(crate) grace: Option<u64>,
}

impl Default for Store {
    fn default() -> Self {
        Self { inner: Mutex::default(), changed: watch::Sender::new(0) }
    }
}

impl Store {
    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Receives the version of each change.
    pub(crate) fn subscribe(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    pub(crate) fn get(&self, key: &Key) -> Result<Value, Refusal> {
        self.lock().objects.get(key).cloned().ok_or_else(|| Refusal::missing(&key.0, &key.2))
    }

    /// The objects of a resource, in one namespace or in all, and the version of this list.
    pub(crate) fn list(&self, resource: &str, namespace: Option<&str>) -> (Vec<Value>, u64) {
        let inner = self.lock();
        let is_wanted = |key: &Key| key.0 == resource && namespace.is_none_or(|namespace| namespace == key.1);
        let found = inner.objects.iter().filter(|(key, _)| is_wanted(key)).map(|(_, object)| object.clone());
        (found.collect(), inner.version)
    }

    pub(crate) fn since(&self, version: u64) -> Result<Vec<Change>, Refusal> {
        let inner = self.lock();
        if version < inner.forgotten {
            return Err(Refusal::expired(version, inner.forgotten));
        }
        Ok(inner.changes.iter().filter(|change| change.version > version).cloned().collect())
    }

    /// Forgets all changes, as a server does after some minutes.
    pub(crate) fn compact(&self) {
        let mut inner = self.lock();
        inner.forgotten = inner.version;
        inner.changes.clear();
    }

    pub(crate) fn create(&self, key: &Key, mut object: Value) -> Result<Value, Refusal> {
        let mut inner = self.lock();
        if inner.objects.contains_key(key) {
            return Err(Refusal::new(409, "AlreadyExists", format!("{} \"{}\" already exists", key.0, key.2)));
        }
        object["metadata"]["uid"] = Uuid::new_v4().to_string().into();
        object["metadata"]["creationTimestamp"] = now().into();
        if !key.1.is_empty() {
            object["metadata"]["namespace"] = key.1.clone().into();
        }
        Ok(self.put(&mut inner, key, object, "ADDED"))
    }

    /// Changes an object atomically.
    pub(crate) fn update(
        &self,
        key: &Key,
        change: impl FnOnce(&mut Value) -> Result<(), Refusal>,
    ) -> Result<Value, Refusal> {
        let mut inner = self.lock();
        let known = inner.objects.get(key).ok_or_else(|| Refusal::missing(&key.0, &key.2))?;
        let mut object = known.clone();
        change(&mut object)?;
        if object == *known {
            return Ok(object);
        }
        let object = self.put(&mut inner, key, object, "MODIFIED");
        // The last finalizer was removed.
        if is_finished(&object) {
            return Ok(self.remove(&mut inner, key, object));
        }
        Ok(object)
    }

    /// Deletes an object. A running Pod is only marked as deleted, unless the grace period is 0.
    pub(crate) fn delete(&self, key: &Key, deletion: &Deletion) -> Result<Value, Refusal> {
        let mut inner = self.lock();
        let mut object = inner.objects.get(key).cloned().ok_or_else(|| Refusal::missing(&key.0, &key.2))?;
        for (name, wanted) in [("uid", &deletion.uid), ("resourceVersion", &deletion.version)] {
            let is = object["metadata"][name].as_str().unwrap_or_default();
            if let Some(wanted) = wanted.as_ref().filter(|wanted| *wanted != is) {
                let why = format!(
                    "the {name} in the precondition ({wanted}) does not match the {name} in record ({is}). The object might have \
                     been deleted and then recreated"
                );
                return Err(Refusal::conflict(&key.0, &key.2, &why));
            }
        }
        let runs = object["spec"]["nodeName"].is_string()
            && !matches!(object["status"]["phase"].as_str(), Some("Succeeded" | "Failed"));
        let usual = object["spec"]["terminationGracePeriodSeconds"].as_u64().unwrap_or(30);
        let grace = if runs { deletion.grace.unwrap_or(usual) } else { 0 };
        if object["metadata"]["deletionTimestamp"].is_null() {
            object["metadata"]["deletionTimestamp"] = now().into();
        }
        object["metadata"]["deletionGracePeriodSeconds"] = grace.into();
        if is_finished(&object) {
            return Ok(self.remove(&mut inner, key, object));
        }
        Ok(self.put(&mut inner, key, object, "MODIFIED"))
    }

    fn remove(&self, inner: &mut Inner, key: &Key, object: Value) -> Value {
        let object = self.put(inner, key, object, "DELETED");
        inner.objects.remove(key);
        object
    }

    fn put(&self, inner: &mut Inner, key: &Key, mut object: Value, what: &'static str) -> Value {
        inner.version += 1;
        object["metadata"]["resourceVersion"] = inner.version.to_string().into();
        inner.objects.insert(key.clone(), object.clone());
        inner.changes.push_back(Change { version: inner.version, what, key: key.clone(), object: object.clone() });
        while inner.changes.len() > KEPT {
            inner.forgotten = inner.changes.pop_front().map_or(inner.forgotten, |change| change.version);
        }
        self.changed.send_replace(inner.version);
        object
    }

    /// Deletes the objects whose owners do not exist.
    pub(crate) fn collect_garbage(&self) {
        let inner = self.lock();
        let known: Vec<&Value> = inner.objects.values().map(|object| &object["metadata"]["uid"]).collect();
        let is_left = |object: &Value| {
            let owners = object["metadata"]["ownerReferences"].as_array().map_or(&[][..], Vec::as_slice);
            !owners.is_empty() && owners.iter().all(|owner| !known.contains(&&owner["uid"]))
        };
        let left: Vec<_> = inner.objects.iter().filter(|(_, object)| is_left(object)).collect();
        let left: Vec<_> = left
            .into_iter()
            .map(|(key, object)| (key.clone(), object["metadata"]["uid"].as_str().map(str::to_owned)))
            .collect();
        drop(inner);
        for (key, uid) in left {
            // Somebody else may have removed the object already.
            let _ = self.delete(&key, &Deletion { uid, ..Deletion::default() });
        }
    }
}

/// Whether a deleted object can be removed: no grace period and no finalizer is left.
fn is_finished(object: &Value) -> bool {
    let metadata = &object["metadata"];
    metadata["deletionGracePeriodSeconds"] == json!(0) && metadata["finalizers"].as_array().is_none_or(Vec::is_empty)
}

/// The current time, in the format of Kubernetes objects.
pub(crate) fn now() -> String {
    let now = time::OffsetDateTime::now_utc().replace_nanosecond(0).expect("0 is a nanosecond");
    now.format(&time::format_description::well_known::Rfc3339).expect("this year can be written")
}

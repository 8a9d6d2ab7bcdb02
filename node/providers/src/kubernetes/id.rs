//! The engine id of a worker.
//!
//! The API addresses objects by name, and names can be reused. So an id includes the object's UID, as in
//! `pod/hodei-worker-1/8f4c…`. A node that dies while creating a worker can leave a Secret without a Pod. Such a Secret
//! has its own id, so that it can be listed and destroyed like a worker.

use std::fmt;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Resource {
    Pod,
    Secret,
}

/// Identifies one object, even if its name is reused.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Id {
    pub(super) resource: Resource,
    pub(super) name: String,
    pub(super) uid: String,
}

impl Id {
    /// Parses an id. An invalid id yields one that matches no Pod.
    pub(super) fn parse(text: &str) -> Self {
        let (resource, rest) = match text.split_once('/') {
            Some(("secret", rest)) => (Resource::Secret, rest),
            Some((_, rest)) => (Resource::Pod, rest),
            None => (Resource::Pod, text),
        };
        let (name, uid) = rest.split_once('/').unwrap_or((rest, ""));
        Self { resource, name: name.to_owned(), uid: uid.to_owned() }
    }

    /// Whether `metadata` belongs to this object, and not to a newer object of the same name.
    pub(super) fn identifies(&self, metadata: &ObjectMeta) -> bool {
        metadata.uid.as_ref() == Some(&self.uid)
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let resource = match self.resource {
            Resource::Pod => "pod",
            Resource::Secret => "secret",
        };
        write!(f, "{resource}/{}/{}", self.name, self.uid)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_read_as_they_are_written() {
        for resource in [Resource::Pod, Resource::Secret] {
            let id = Id { resource, name: "hodei-worker-1".to_owned(), uid: "8f4c".to_owned() };
            assert_eq!(Id::parse(&id.to_string()), id);
        }
    }
}

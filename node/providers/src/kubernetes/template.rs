//! Merges a user's Pod template with the provider's own fields.
//!
//! There are three layers, and later ones win: the provider's defaults, the template, and the fields that the provider
//! requires. Objects are merged field by field. Lists of objects are concatenated, and entries of the same name are
//! merged, as with `kubectl apply`. So a container `worker` in a template changes the worker's own container:
//!
//! ```yaml
//! spec:
//!   tolerations: [{key: jobs, operator: Exists}]
//!   containers: [{name: worker, env: [{name: HTTP_PROXY, value: "http://proxy:3128"}]}]
//! ```

use k8s_openapi::api::core::v1::PodTemplateSpec;
use serde_json::{Map, Value};

use crate::{Failure, factory::refused};

/// The parts of a Pod's metadata and spec that a user overrides.
#[derive(Clone, Debug, PartialEq)]
pub struct Template(Value);

impl Default for Template {
    fn default() -> Self {
        Self(Value::Object(Map::new()))
    }
}

impl Template {
    /// Parses a template in YAML or JSON. Fields that Kubernetes does not know are errors.
    pub fn parse(text: &str) -> Result<Self, Failure> {
        let unusable = |reason: String| refused(format!("template: {reason}"));
        let template: Value = serde_saphyr::from_str(text).map_err(|error| unusable(error.to_string()))?;

        // A round trip through `PodTemplateSpec` drops the unknown fields.
        let known: PodTemplateSpec =
            serde_json::from_value(template.clone()).map_err(|error| unusable(error.to_string()))?;
        let known = serde_json::to_value(known).map_err(|error| unusable(error.to_string()))?;
        match find_unknown_field(&template, &known) {
            Some(field) => Err(unusable(format!("Pods have no field {field}"))),
            None => Ok(Self(template)),
        }
    }

    /// The paths at which the template mounts volumes in the container `name`.
    pub(super) fn mount_paths(&self, name: &'static str) -> impl Iterator<Item = &str> {
        let containers = self.0["spec"]["containers"].as_array().into_iter().flatten();
        let named = containers.filter(move |container| container["name"] == name);
        let mounts = named.filter_map(|container| container["volumeMounts"].as_array()).flatten();
        mounts.filter_map(|mount| mount["mountPath"].as_str())
    }

    /// Applies the template on top of `defaults`, and then `required` on top of both.
    pub(super) fn merge_between(&self, defaults: Value, required: Value) -> Value {
        let mut pod = defaults;
        merge(&mut pod, self.0.clone());
        merge(&mut pod, required);
        pod
    }
}

/// The path of the first field of `given` that `known` lacks.
fn find_unknown_field(given: &Value, known: &Value) -> Option<String> {
    match (given, known) {
        (Value::Object(given), known) => given.iter().find_map(|(key, value)| match known.get(key) {
            Some(known) => find_unknown_field(value, known).map(|path| format!("{key}.{path}")),
            // Serialization omits empty values, even of known fields.
            None if value.is_null() || value.as_array().is_some_and(Vec::is_empty) => None,
            None => Some(key.clone()),
        }),
        (Value::Array(given), Value::Array(known)) => {
            given.iter().zip(known).find_map(|(given, known)| find_unknown_field(given, known))
        }
        _ => None,
    }
}

/// Merges `overlay` into `base`. Objects are merged by field, and lists of objects by [`merge_key`]. Any other value
/// replaces the one in `base`, unless it is null.
pub(super) fn merge(base: &mut Value, overlay: Value) {
    match (base, overlay) {
        (Value::Object(base), Value::Object(overlay)) => {
            for (key, value) in overlay {
                match base.get_mut(&key) {
                    Some(known) => merge(known, value),
                    None => drop(base.insert(key, value)),
                }
            }
        }
        (Value::Array(base), Value::Array(overlay)) if overlay.iter().all(Value::is_object) => {
            for value in overlay {
                let same = |known: &&mut Value| match merge_key(&value) {
                    Some(name) => merge_key(known) == Some(name),
                    None => **known == value,
                };
                match base.iter_mut().find(same) {
                    Some(known) => merge(known, value),
                    None => base.push(value),
                }
            }
        }
        (_, Value::Null) => {}
        (base, overlay) => *base = overlay,
    }
}

/// The merge key of a list entry: mounts have a path, and containers, variables and volumes have a name.
fn merge_key(entry: &Value) -> Option<&str> {
    entry.get("mountPath").or_else(|| entry.get("name"))?.as_str()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_the_provider_needs_wins_and_the_rest_is_the_users() {
        let template = "spec: {hostNetwork: true, restartPolicy: Always, tolerations: [{key: a}], \
                        containers: [{name: worker, env: [{name: B, value: b}]}, {name: other}]}";
        let template = Template::parse(template).expect("it is a template");
        let defaults = json!({"spec": {"hostNetwork": false, "containers": [{"name": "worker", "tty": false}]}});
        let required = json!({"spec": {
            "restartPolicy": "Never",
            "containers": [{"name": "worker", "env": [{"name": "A", "value": "a"}]}],
        }});
        let wanted = json!({"spec": {
            "hostNetwork": true,
            "restartPolicy": "Never",
            "tolerations": [{"key": "a"}],
            "containers": [
                {"name": "worker", "tty": false, "env": [{"name": "B", "value": "b"}, {"name": "A", "value": "a"}]},
                {"name": "other"},
            ],
        }});
        assert_eq!(template.merge_between(defaults, required), wanted);
    }

    #[test]
    fn only_the_mounts_of_the_named_container_are_listed() {
        let template = "spec: {containers: [{name: worker, volumeMounts: [{name: a, mountPath: /a}]}, \
                        {name: other, volumeMounts: [{name: b, mountPath: /b}]}]}";
        let template = Template::parse(template).expect("it is a template");

        assert_eq!(template.mount_paths("worker").collect::<Vec<_>>(), ["/a"]);
        assert_eq!(Template::default().mount_paths("worker").count(), 0);
    }

    #[test]
    fn a_field_of_a_recent_kubernetes_is_known() {
        assert!(Template::parse("spec: {hostnameOverride: builder}").is_ok());
    }

    #[test]
    fn a_field_that_pods_do_not_have_is_named() {
        let failure = Template::parse("spec: {containers: [], toleration: [{key: a}]}").expect_err("it has a typo");
        assert_eq!(failure.message, "template: Pods have no field spec.toleration");
        assert!(Template::parse("spec: [").is_err());
        assert!(Template::parse("spec: {tolerations: 1}").is_err());
    }
}

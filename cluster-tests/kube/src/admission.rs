//! What the server checks before it takes an object: quotas, names, the fields that Pods need, and changes of Pods.

use serde_json::Value;

use crate::{refusal::Refusal, store::Store};

pub(crate) fn admit(resource: &str, object: &Value) -> Result<(), Refusal> {
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    let kind = object["kind"].as_str().unwrap_or(resource);
    if !is_subdomain(name) {
        let why = format!(
            "metadata.name: Invalid value: \"{name}\": a lowercase RFC 1123 subdomain must consist of lower \
                           case alphanumeric characters, '-' or '.'"
        );
        return Err(Refusal::invalid(kind, name, &why));
    }
    let labels = object["metadata"]["labels"].as_object();
    if let Some((key, value)) = labels.into_iter().flatten().find(|(_, value)| !value.as_str().is_some_and(is_label)) {
        return Err(Refusal::invalid(kind, name, &format!("metadata.labels: Invalid value: {key}={value}")));
    }
    if resource == "pods" {
        check_pod(object).map_err(|why| Refusal::invalid("Pod", name, &why))?;
    }
    Ok(())
}

/// Checks the quotas. Real servers check quotas first: if a quota is used up, the answer does not tell whether the name
/// is taken.
pub(crate) fn check_quotas(store: &Store, resource: &str, namespace: &str, name: &str) -> Result<(), Refusal> {
    let (quotas, _) = store.list("resourcequotas", Some(namespace));
    for quota in quotas {
        let Some(hard) = quota["spec"]["hard"][resource].as_str().and_then(|hard| hard.parse::<usize>().ok()) else {
            continue;
        };
        let used = store.list(resource, Some(namespace)).0.len();
        if used >= hard {
            let of = quota["metadata"]["name"].as_str().unwrap_or_default();
            let message = format!(
                "{resource} \"{name}\" is forbidden: exceeded quota: {of}, requested: {resource}=1, used: {resource}={used}, \
                 limited: {resource}={hard}"
            );
            return Err(Refusal::new(403, "Forbidden", message));
        }
    }
    Ok(())
}

fn check_pod(pod: &Value) -> Result<(), String> {
    let containers = pod["spec"]["containers"].as_array().filter(|containers| !containers.is_empty());
    let containers = containers.ok_or("spec.containers: Required value")?;
    let volumes = pod["spec"]["volumes"].as_array().map_or(&[][..], Vec::as_slice);
    let first = pod["spec"]["initContainers"].as_array().map_or(&[][..], Vec::as_slice);
    for container in first.iter().chain(containers) {
        let name = container["name"].as_str().unwrap_or_default();
        if container["image"].as_str().unwrap_or_default().is_empty() {
            return Err(format!("spec.containers[{name}].image: Required value"));
        }
        for mount in container["volumeMounts"].as_array().into_iter().flatten() {
            if !volumes.iter().any(|volume| volume["name"] == mount["name"]) {
                return Err(format!("spec.containers[{name}].volumeMounts: Not found: {}", mount["name"]));
            }
        }
    }
    Ok(())
}

/// Only a few fields of a Pod's specification can be changed.
pub(crate) fn admit_change(before: &Value, after: &Value) -> Result<(), Refusal> {
    let name = before["metadata"]["name"].as_str().unwrap_or_default();
    let (was, is) = (&before["spec"]["activeDeadlineSeconds"], &after["spec"]["activeDeadlineSeconds"]);
    if is != was && !is.as_u64().is_some_and(|is| is > 0 && was.as_u64().is_none_or(|was| is <= was)) {
        return Err(Refusal::invalid(
            "Pod",
            name,
            "spec.activeDeadlineSeconds: must be less than or equal to previous value",
        ));
    }
    let rest = |pod: &Value| {
        let mut spec = pod["spec"].clone();
        spec.as_object_mut().map(|spec| spec.remove("activeDeadlineSeconds"));
        spec
    };
    if rest(before) == rest(after) {
        return Ok(());
    }
    let why =
        "spec: Forbidden: pod updates may not change fields other than `spec.activeDeadlineSeconds` and a few others";
    Err(Refusal::invalid("Pod", name, why))
}

fn is_subdomain(name: &str) -> bool {
    let ends_well = |end: Option<u8>| end.is_some_and(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit());
    let is_plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || b"-.".contains(&byte);
    name.len() <= 253 && name.bytes().all(is_plain) && ends_well(name.bytes().next()) && ends_well(name.bytes().last())
}

fn is_label(value: &str) -> bool {
    let ends_well = |end: Option<u8>| end.is_none_or(|byte| byte.is_ascii_alphanumeric());
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    value.len() <= 63
        && value.bytes().all(is_plain)
        && ends_well(value.bytes().next())
        && ends_well(value.bytes().last())
}

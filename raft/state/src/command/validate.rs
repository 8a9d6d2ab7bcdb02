//! Limits for data that is submitted, registered or stored. The node checks them before it proposes a command, and
//! `apply` checks them again on every replica. Field paths in errors are those of a job file.
//!
//! A limit that `apply` enforces is part of the replicated semantics: changing it needs a new feature level.

use std::collections::BTreeMap;

use super::{CreatePipeline, PutPool, SubmitJob};
use crate::format::{
    codec,
    invalid::{check, is_plain_text, truncate},
};
use crate::model::{
    agent,
    ids::{JobId, PipelineId},
    provider::Pool,
    registry::AgentInfo,
    spec::{Action, Body, Constraint, Execution, Extras, JobSpec, Resources, Retry, SecretRef, defaults},
};

pub use crate::format::invalid::InvalidField;

/// The largest body in bytes that is stored in the spec's row. A larger body is stored in a payload file.
pub const MAX_INLINE_BODY: usize = 1024;
/// Maximum size of a spec with its body, in bytes.
pub const MAX_SPEC: usize = 1024 * 1024;
/// Maximum size of a spec without its body, in bytes. Together with an inline body, it still fits into one row.
const MAX_SPEC_ROW: usize = 2000;
/// A million cores.
const MAX_CPU_MILLIS: u64 = 1_000_000 * 1000;
/// One PiB in MiB.
pub(crate) const MAX_MEMORY_MB: u64 = 1 << 30;
const MAX_GPU: u32 = 1024;
const MAX_NAME: usize = 128;
const MAX_GROUP: usize = 256;
/// Maximum encoded size of a [`CreatePipeline`]. The pipeline's row also needs space for counts and times.
const MAX_PIPELINE_BYTES: usize = 2_700;
const MAX_LABELS: usize = 64;
const MAX_LABEL_KEY: usize = 64;
const MAX_LABEL_VALUE: usize = 256;
const MAX_LABEL_BYTES: usize = 1024;
const MAX_RETRIES: u32 = 1000;
const HOUR_MS: u64 = 3_600_000;
const DAY_MS: u64 = 24 * HOUR_MS;
/// Variables that Hodei sets for every job.
const ALWAYS_SET: [&str; 4] = ["HODEI_JOB_ID", "HODEI_ATTEMPT", "HODEI_FENCE", "HODEI_WORKER_ID"];
/// Variables that Hodei sets for jobs that ask for GPUs.
const SET_WITH_GPUS: [&str; 3] = ["CUDA_VISIBLE_DEVICES", "NVIDIA_VISIBLE_DEVICES", "CUDA_DEVICE_ORDER"];
/// Maximum number of slots of a worker.
const MAX_SLOTS: u32 = 100_000;

/// Checks a submission as the node receives it. Its body may still be inline at any size up to [`MAX_SPEC`].
///
/// # Errors
/// If a value is out of its limits. The error names the first one.
pub fn submit(submission: &SubmitJob) -> Result<(), InvalidField> {
    check(submission.job != JobId(0), "id", "a UUIDv7")?;
    idempotency_key(submission.idempotency_key.as_deref())?;
    spec(&submission.spec)
}

/// Checks a submission as it is stored: a body larger than [`MAX_INLINE_BODY`] must be in a payload file.
pub(crate) fn stored(submission: &SubmitJob) -> Result<(), InvalidField> {
    submit(submission)?;
    stored_body(&submission.spec.body, "command")
}

/// Checks a spec as it is stored.
pub(crate) fn stored_spec(spec: &JobSpec) -> Result<(), InvalidField> {
    self::spec(spec)?;
    stored_body(&spec.body, "command")
}

/// Checks a body as it is stored.
pub(crate) fn stored_body(body: &Body, field: &str) -> Result<(), InvalidField> {
    let fits = !matches!(body, Body::Inline(bytes) if bytes.len() > MAX_INLINE_BODY);
    check(fits, field, "a body of at most 1 KiB, or a payload")
}

/// Checks the description of a job or a pipeline.
///
/// # Errors
/// If the text is too long or has control characters other than line breaks and tabs.
pub fn description(text: Option<&str>) -> Result<(), InvalidField> {
    let plain = |text: &str| text.chars().all(|char| !char.is_control() || char == '\n' || char == '\t');
    let is_valid = text.is_none_or(|text| (1..=1_024).contains(&text.len()) && plain(text));
    check(is_valid, "description", "1 to 1,024 bytes without control characters except line breaks")
}

/// Checks a job's key for reusing a warm process, and its setup timeout.
///
/// # Errors
/// If a value is out of its limits. The error names the first one.
pub fn hints(warm: Option<&str>, setup_timeout_ms: Option<u64>) -> Result<(), InvalidField> {
    let is_key = |key: &str| (1..=128).contains(&key.len()) && !key.contains(char::is_control);
    check(warm.is_none_or(is_key), "warm", "1 to 128 bytes without control characters")?;
    check(setup_timeout_ms.is_none_or(|ms| (1..=DAY_MS).contains(&ms)), "setup_timeout", "1 ms to 24 hours")
}

/// Checks a pipeline that is to be created.
///
/// # Errors
/// If a value is out of its limits. The error names the first one.
pub fn pipeline(create: &CreatePipeline) -> Result<(), InvalidField> {
    check(create.pipeline != PipelineId(0), "id", "a UUIDv7")?;
    check(is_plain_text(&create.name, MAX_NAME), "name", "1 to 128 bytes without control characters")?;
    description(create.description.as_deref())?;
    idempotency_key(create.idempotency_key.as_deref())?;

    let own_labels = create.extensions.get(CreatePipeline::LABELS)?;
    let replace = create.extensions.get(CreatePipeline::REPLACE)?;
    if let Some(own_labels) = &own_labels {
        labels(own_labels)?;
    }
    let is_group = replace.as_ref().is_none_or(|group| is_plain_text(group, MAX_GROUP));
    check(is_group, "replace", "1 to 256 bytes without control characters")?;
    let fits = (own_labels.is_none() && replace.is_none()) || codec::encoded_len(create) <= MAX_PIPELINE_BYTES;
    check(fits, "labels", "at most 2,700 bytes together with name, description, limits and group")
}

fn idempotency_key(key: Option<&str>) -> Result<(), InvalidField> {
    let is_valid = key.is_none_or(|key| is_plain_text(key, MAX_NAME));
    check(is_valid, "idempotency_key", "1 to 128 bytes without control characters")
}

/// Checks a spec, except the contents of its body (see [`execution`]).
///
/// # Errors
/// If a value is out of its limits. The error names the first one.
pub fn spec(spec: &JobSpec) -> Result<(), InvalidField> {
    if let Some(text) = &spec.name {
        name(text)?;
    }
    resources(&spec.resources)?;
    labels(&spec.labels)?;

    timeout(spec.timeout_ms, "timeout")?;
    let is_lease_valid = (defaults::MIN_LOST_AFTER_MS..=7 * DAY_MS).contains(&spec.lost_after_ms);
    check(is_lease_valid, "lost_after", "5 s to 7 days")?;
    check(spec.grace_period_ms <= HOUR_MS, "grace_period", "at most 1 h")?;
    retry(&spec.retry)?;
    if let Some(extras) = &spec.extras {
        self::extras(extras)?;
    }

    let body_bytes = match &spec.body {
        Body::Inline(bytes) => bytes.len() as u64,
        Body::Payload { len, .. } => *len,
    };
    check(body_bytes > 0, "command", "a command")?;

    // A large body moves to a payload file, but all other fields must fit into the spec's row.
    let inline_bytes = if let Body::Inline(bytes) = &spec.body { bytes.len() } else { 0 };
    let other_bytes = codec::encoded_len(spec) - inline_bytes;
    check(other_bytes <= MAX_SPEC_ROW, "labels, constraints and the like", "at most 2,000 bytes together")?;
    check(body_bytes <= (MAX_SPEC - other_bytes) as u64, "command", "at most 1 MiB for the whole job")
}

pub(crate) fn timeout(timeout_ms: Option<u64>, field: &str) -> Result<(), InvalidField> {
    check(timeout_ms.is_none_or(|ms| (1..=366 * DAY_MS).contains(&ms)), field, "1 ms to 366 days")
}

/// Checks a job's name. A complete job id and `last` are not allowed, because they would select another job.
///
/// # Errors
/// If the text is not a valid name.
pub fn name(name: &str) -> Result<(), InvalidField> {
    check(is_plain_text(name, MAX_NAME), "name", "1 to 128 bytes without control characters")?;
    check(name != "last" && name.parse::<JobId>().is_err(), "name", "a name that is neither `last` nor a whole id")
}

fn resources(resources: &Resources) -> Result<(), InvalidField> {
    check(resources.cpu_millis <= MAX_CPU_MILLIS, "resources.cpu_cores", "at most 1,000,000 cores")?;
    check(resources.memory_mb <= MAX_MEMORY_MB, "resources.memory_mb", "at most 1 PiB")?;
    check(resources.storage_mb <= MAX_MEMORY_MB, "resources.storage_mb", "at most 1 PiB")?;
    check(resources.gpu <= MAX_GPU, "resources.gpu", "at most 1,024")?;
    let architecture = resources.architecture.as_ref().is_none_or(|text| is_plain_text(text, 32));
    check(architecture, "resources.architecture", "1 to 32 bytes, for example x86_64")
}

/// Checks that an agent could start and register with the pool's labels. `apply` is less strict, because it must still
/// accept old log entries.
///
/// # Errors
/// If an agent would reject a label.
pub fn pool_labels(pool: &PutPool) -> Result<(), InvalidField> {
    check(!pool.labels.keys().any(|key| key.starts_with('-')), "labels", "keys that do not start with a hyphen")?;
    let mut all = pool.labels.clone();
    all.insert(Pool::LABEL.to_string(), pool.name.clone());
    all.insert("hodei.agent".to_string(), agent::FILES.to_string());
    labels(&all)
}

/// Checks the number and size of labels.
///
/// # Errors
/// There are too many labels, or one is too long.
pub fn labels(labels: &BTreeMap<String, String>) -> Result<(), InvalidField> {
    check(labels.len() <= MAX_LABELS, "labels", "at most 64")?;
    for (key, value) in labels {
        check(!key.is_empty(), "labels", "keys that are not empty")?;
        let field = || format!("labels.{}", truncate(key, MAX_LABEL_KEY));
        check(is_plain_text(key, MAX_LABEL_KEY), &field(), "a key of 1 to 64 bytes without control characters")?;
        check(value.len() <= MAX_LABEL_VALUE, &field(), "a value of at most 256 bytes")?;
        check(!value.chars().any(char::is_control), &field(), "a value without control characters")?;
    }

    let bytes: usize = labels.iter().map(|(key, value)| key.len() + value.len()).sum();
    check(bytes <= MAX_LABEL_BYTES, "labels", "at most 1 KiB together")
}

fn retry(retry: &Retry) -> Result<(), InvalidField> {
    for (field, budget) in [
        ("retry.infrastructure", retry.infrastructure),
        ("retry.failure", retry.failure),
        ("retry.timeout", retry.timeout),
        ("retry.preemption", retry.preemption),
        ("retry.max_attempts", retry.max_attempts),
    ] {
        check(budget <= MAX_RETRIES, field, "at most 1,000")?;
    }

    check(retry.exit_codes.len() <= 64, "retry.exit_codes", "at most 64")?;
    for (index, code) in retry.exit_codes.iter().enumerate() {
        check((1..=255).contains(code), &format!("retry.exit_codes[{index}]"), "1 to 255 (0 is success)")?;
    }

    check(retry.backoff_initial_ms <= DAY_MS, "retry.backoff_initial", "at most 24 h")?;
    check(retry.backoff_max_ms <= DAY_MS, "retry.backoff_max", "at most 24 h")?;
    check(retry.backoff_initial_ms <= retry.backoff_max_ms, "retry.backoff_initial", "at most retry.backoff_max")
}

fn extras(extras: &Extras) -> Result<(), InvalidField> {
    check(extras.constraints.len() <= 16, "constraints", "at most 16")?;
    check(extras.preferences.len() <= 16, "preferences", "at most 16")?;
    check(extras.depends_on.len() <= 64, "depends_on", "at most 64")?;
    check(extras.secrets.len() <= 16, "secrets", "at most 16")?;

    for (index, constraint) in extras.constraints.iter().enumerate() {
        self::constraint(constraint, &format!("constraints[{index}]"))?;
    }
    for (index, preference) in extras.preferences.iter().enumerate() {
        constraint(&preference.constraint, &format!("preferences[{index}]"))?;
    }

    for (index, secret) in extras.secrets.iter().enumerate() {
        secret_name(&secret.name, &format!("secrets[{index}].name"))?;
        let env = secret.env.as_ref().is_none_or(|env| is_plain_text(env, MAX_NAME) && !env.contains('='));
        check(env, &format!("secrets[{index}].env"), "a variable's name of 1 to 128 bytes")?;
        check(
            is_unique_secret(&extras.secrets[..index], secret),
            &format!("secrets[{index}]"),
            "each name and each variable once",
        )?;
    }

    check(extras.array.as_ref().is_none_or(|array| array.count > 0), "array.count", "at least 1")?;
    check(extras.image.as_ref().is_none_or(|image| is_plain_text(image, 512)), "image", "1 to 512 bytes")?;
    check(extras.user.as_ref().is_none_or(|user| is_plain_text(user, 64)), "user", "1 to 64 bytes")
}

/// Whether `secret` conflicts with none of the entries before it: each variable is set once, and each secret is given
/// on stdin at most once. A secret may be given in both ways.
fn is_unique_secret(before: &[SecretRef], secret: &SecretRef) -> bool {
    !before.iter().any(|other| match &secret.env {
        Some(env) => other.env.as_ref() == Some(env),
        None => other.env.is_none() && other.name == secret.name,
    })
}

/// Checks a secret's name: only letters, digits and `_.-/`, so that it can be part of a path, a URL and a shell
/// command.
///
/// # Errors
/// If the text is not a valid name. `field` is its path.
pub fn secret_name(name: &str, field: &str) -> Result<(), InvalidField> {
    let known = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-/".contains(&byte);
    let is_valid = (1..=MAX_NAME).contains(&name.len()) && name.bytes().all(known);
    check(is_valid, field, "1 to 128 letters, digits, _, ., - or /")
}

fn constraint(constraint: &Constraint, field: &str) -> Result<(), InvalidField> {
    check(is_plain_text(&constraint.attribute, MAX_NAME), &format!("{field}.attribute"), "1 to 128 bytes")?;
    check(is_plain_text(&constraint.operator, 16), &format!("{field}.operator"), "1 to 16 bytes")?;
    check(constraint.value.len() <= MAX_LABEL_VALUE, &format!("{field}.value"), "at most 256 bytes")
}

/// Checks what an agent is to execute.
///
/// # Errors
/// If a value cannot be executed as given. The error names the first one.
pub fn execution(execution: &Execution) -> Result<(), InvalidField> {
    match &execution.action {
        Action::Exec { cmd, args } => {
            check(!cmd.is_empty() && no_nul(cmd), "command.shell.cmd", "a command that is not empty and has no NUL")?;
            check(args.iter().all(|arg| no_nul(arg)), "command.shell.args", "arguments without NUL")?;
        }
        Action::Script { interpreter, content } => {
            let named = interpreter.as_ref().is_none_or(|text| text.starts_with('/') && no_nul(text));
            check(named, "command.script.interpreter", "a program without NUL")?;
            check(!content.trim().is_empty(), "command.script.content", "a script")?;
        }
    }

    for (key, value) in &execution.env {
        let named = !key.is_empty() && no_nul(key) && !key.contains('=');
        check(named, "env", "names that are not empty and have neither = nor NUL")?;
        check(no_nul(value), &format!("env.{}", truncate(key, MAX_NAME)), "a value without NUL")?;
    }
    let has_values = execution.captured.iter().all(|name| execution.env.contains_key(name));
    check(has_values, "captured_env", "names that env gives a value")?;

    let directory = execution.working_directory.as_ref().is_none_or(|text| text.starts_with('/') && no_nul(text));
    check(
        directory,
        "working_directory",
        "an absolute path without NUL; for a directory among the job's files, use `cd`",
    )?;
    check(codec::encoded_len(execution) <= MAX_SPEC, "command", "at most 1 MiB for the whole job")
}

/// Checks that no variable of a job is set twice. Hodei's own variables would silently replace the job's, and a secret
/// would silently replace a variable of the same name.
///
/// # Errors
/// If a name is already taken. The error names the first one.
pub fn variables(execution: &Execution, resources: &Resources, extras: &Extras) -> Result<(), InvalidField> {
    const TAKEN: &str = "a name that Hodei does not set itself";
    let gpus: &[&str] = if resources.gpu > 0 { &SET_WITH_GPUS } else { &[] };
    let taken = |name: &str| ALWAYS_SET.contains(&name) || gpus.contains(&name);

    for name in execution.env.keys() {
        check(!taken(name), &format!("env.{}", truncate(name, MAX_NAME)), TAKEN)?;
    }
    for (index, secret) in extras.secrets.iter().enumerate() {
        let Some(name) = &secret.env else { continue };
        check(!taken(name), &format!("secrets[{index}].env"), TAKEN)?;
        let once = !execution.env.contains_key(name);
        check(once, &format!("secrets[{index}].env"), "a name that env does not give a value as well")?;
    }
    Ok(())
}

/// Checks that this release implements everything that the spec asks for. `apply` does not check this, so that later
/// releases can implement more of the stored format.
///
/// # Errors
/// If a part of the spec would be ignored. The error names the first one.
pub fn supported(spec: &JobSpec) -> Result<(), InvalidField> {
    let Some(extras) = &spec.extras else {
        return Ok(());
    };
    const UNSUPPORTED: &str = "nothing: this version does not support it yet";
    check(extras.depends_on.is_empty(), "depends_on", UNSUPPORTED)?;
    check(extras.array.is_none(), "array", UNSUPPORTED)?;

    for (index, constraint) in extras.constraints.iter().enumerate() {
        crate::model::fit::check_constraint(constraint, &format!("constraints[{index}]"))?;
    }
    for (index, preference) in extras.preferences.iter().enumerate() {
        crate::model::fit::check_preference(preference, &format!("preferences[{index}]"))?;
    }
    Ok(())
}

/// Checks what an agent reports about its worker.
pub(crate) fn agent(info: &AgentInfo) -> Result<(), InvalidField> {
    let capacity = &info.capacity;
    check((1..=MAX_SLOTS).contains(&capacity.slots), "capacity.slots", "1 to 100,000")?;
    check(capacity.cpu_millis <= MAX_CPU_MILLIS, "capacity.cpu", "at most 1,000,000 cores")?;
    check(capacity.memory_mb <= MAX_MEMORY_MB, "capacity.memory", "at most 1 PiB")?;
    check(capacity.storage_mb <= MAX_MEMORY_MB, "capacity.storage", "at most 1 PiB")?;
    check(capacity.gpu <= MAX_GPU, "capacity.gpu", "at most 1,024")?;

    labels(&info.labels)?;
    check(info.version.len() <= 64, "version", "at most 64 bytes")?;
    check(info.architecture.len() <= 32, "architecture", "at most 32 bytes")?;
    check(info.kernel.len() <= 128, "kernel", "at most 128 bytes")?;
    check(info.hostname.len() <= 253, "hostname", "at most 253 bytes")?;
    check(info.boot_id.len() <= 64, "boot_id", "at most 64 bytes")?;
    check(info.provider.as_ref().is_none_or(|name| name.len() <= 64), "provider", "at most 64 bytes")
}

/// Checks a node's address and version.
pub(crate) fn node(address: &str, version: &str) -> Result<(), InvalidField> {
    let port = address.rsplit_once(':').is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok());
    check(port && address.len() <= 256, "address", "host:port, at most 256 bytes")?;
    check(version.len() <= 64, "version", "at most 64 bytes")
}

fn no_nul(text: &str) -> bool {
    !text.contains('\0')
}

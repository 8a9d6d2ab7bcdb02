//! Converts bundles, and the files that go into a job and come out of it.

use std::collections::BTreeSet;

use hodei_bundle::{MAX_ENTRIES, MAX_WHOLE_SIZE, MAX_WHOLE_UNPACKED, Pattern, Summary};
use hodei_proto::v1;
use hodei_state::{
    State,
    files::{BundleInfo, Digest, Input, JobFiles, Output},
    ids::JobId,
};

use super::{
    checkpoints,
    from_proto::{FieldError, id},
};

/// The maximum length of a file name on Linux.
const MAX_FILE_NAME_BYTES: usize = 255;

/// Parses a digest in hex.
pub fn digest(text: &str, field: &str) -> Result<Digest, FieldError> {
    let parsed = text.parse::<hodei_bundle::Digest>();
    parsed.map(|digest| digest.0).map_err(|_| FieldError::new(field, "the digest of an upload: 64 hexadecimal digits"))
}

/// Parses the list `bundles`.
///
/// # Errors
/// An element is not a valid digest.
pub fn digests(bundles: &[String]) -> Result<Vec<Digest>, FieldError> {
    bundles.iter().enumerate().map(|(at, text)| digest(text, &format!("bundles[{at}]"))).collect()
}

pub fn hex(digest: &Digest) -> String {
    hodei_bundle::Digest(*digest).to_string()
}

/// Validates and converts the metadata of a bundle or part that is uploaded in one piece. `field` is its path, for errors.
///
/// # Errors
/// The digest is malformed, or the bundle exceeds a limit.
pub fn bundle_info(bundle: &v1::Bundle, field: &str) -> Result<BundleInfo, FieldError> {
    let v1::Bundle { size, unpacked, files, .. } = *bundle;
    let digest = digest(&bundle.digest, &format!("{field}.digest"))?;

    let limits = [
        ("size", (1..=MAX_WHOLE_SIZE).contains(&size), "1 byte to 11 GiB"),
        ("unpacked", unpacked <= MAX_WHOLE_UNPACKED, "at most 10 GiB"),
        ("files", files as usize <= MAX_ENTRIES, "at most 200,000"),
    ];
    match limits.into_iter().find(|(_, is_met, _)| !is_met) {
        Some((name, _, expected)) => Err(FieldError::new(format!("{field}.{name}"), expected)),
        None => Ok(BundleInfo { digest, size, unpacked, files }),
    }
}

pub fn bundle_info_from_summary(Summary { digest, size, unpacked, files }: Summary) -> BundleInfo {
    BundleInfo { digest: digest.0, size, unpacked, files: u32::try_from(files).unwrap_or(u32::MAX) }
}

pub fn bundle(info: &BundleInfo) -> v1::Bundle {
    v1::Bundle { digest: hex(&info.digest), size: info.size, unpacked: info.unpacked, files: info.files }
}

/// A spec's bundles, inputs, outputs and checkpoint; `None` if it has none of them.
pub fn of_spec(spec: &v1::JobSpec) -> Option<&v1::JobFiles> {
    spec.files.as_ref().filter(|files| **files != v1::JobFiles::default())
}

/// The files that a job was submitted with. A task has the files of its array.
pub fn of_job(state: &State, job: JobId) -> Option<v1::JobFiles> {
    checkpoints::with_options(state.job_files(job).map(to_wire), state.checkpoint_options(job).cloned())
}

/// The file count and total size of a job's stored outputs, or those of an array's tasks.
pub fn totals(state: &State, job: JobId) -> Option<v1::OutputTotals> {
    state.output_totals(job).map(|(files, bytes)| v1::OutputTotals { files, bytes })
}

/// Appends bundles to those of a spec. Bundles are unpacked in order, so the new ones overwrite earlier files.
pub fn add_bundles(spec: &mut v1::JobSpec, bundles: &[String]) {
    for bundle in bundles {
        let own = &mut spec.files.get_or_insert_default().bundles;
        own.retain(|earlier| earlier != bundle);
        own.push(bundle.clone());
    }
}

/// The fields of a spec that name an upstream job: `depends_on`, and the job of each input.
pub fn upstream_jobs(spec: &mut v1::JobSpec) -> impl Iterator<Item = &mut String> {
    let inputs = spec.files.iter_mut().flat_map(|files| &mut files.inputs);
    spec.depends_on.iter_mut().chain(inputs.map(|input| &mut input.job_id))
}

/// Whether a job takes outputs from a working directory that it names.
pub fn has_external_outputs(spec: &v1::JobSpec) -> bool {
    !spec.working_directory.is_empty() && spec.files.as_ref().is_some_and(|files| !files.outputs.is_empty())
}

/// Checks that Hodei would unpack nothing into a working directory that the job names.
///
/// # Errors
/// The spec has a working directory, and also uploads, inputs or a checkpoint.
pub fn check_directory(spec: &v1::JobSpec) -> Result<(), FieldError> {
    let has_inputs =
        |files: &v1::JobFiles| !files.bundles.is_empty() || !files.inputs.is_empty() || !files.checkpoint.is_empty();
    if !spec.working_directory.is_empty() && spec.files.as_ref().is_some_and(has_inputs) {
        return Err(FieldError::new(
            "working_directory",
            "none, because a job with inputs or a checkpoint starts in its job directory",
        ));
    }
    Ok(())
}

/// Validates and converts the files of a job.
pub fn job_files(files: &v1::JobFiles) -> Result<JobFiles, FieldError> {
    let input = |(at, input): (usize, &v1::Input)| {
        let job = id(&input.job_id, &format!("inputs[{at}].job"))?;
        Ok(Input { job, path: input.path.clone(), to: normalize_folder(&input.to, at)?, optional: input.optional })
    };
    let output = |output: &v1::Output| Output { path: output.path.clone(), optional: output.optional };
    let excluded = files.excluded_outputs.iter().map(|pattern| Output::exclusion(pattern));
    let converted = JobFiles {
        bundles: digests(&files.bundles)?,
        inputs: files.inputs.iter().enumerate().map(input).collect::<Result<_, FieldError>>()?,
        outputs: files.outputs.iter().map(output).chain(excluded).collect(),
    };

    converted.check()?;
    check_paths(files)?;
    Ok(converted)
}

/// Validates the patterns and folders. Unlike [`job_files`], this does not need the ids of the upstream jobs.
pub fn check_paths(files: &v1::JobFiles) -> Result<(), FieldError> {
    checkpoints::options(files)?;

    let pattern = |field: String, text: &str| match Pattern::parse(text) {
        Ok(_) => Ok(()),
        Err(error) => Err(FieldError::new(field, format!("a pattern such as dist/*.deb ({error})"))),
    };

    // Parse each distinct pattern only once: an input from a matrix expands to many inputs with the same pattern. The
    // empty pattern means all files, and needs no check.
    let mut checked = BTreeSet::from([""]);
    for (at, input) in files.inputs.iter().enumerate() {
        normalize_folder(&input.to, at)?;
        if checked.insert(&input.path) {
            pattern(format!("inputs[{at}].path"), &input.path)?;
        }
    }

    for (at, excluded) in files.excluded_outputs.iter().enumerate() {
        if files.outputs.is_empty() {
            return Err(FieldError::new("exclude_outputs", "a job with outputs"));
        }
        pattern(format!("exclude_outputs[{at}]"), excluded)?;
    }

    files.outputs.iter().enumerate().try_for_each(|(at, output)| pattern(format!("outputs[{at}].path"), &output.path))
}

/// Rejects shell syntax in the patterns of a new job. Hodei does not expand it, so the job would lose the files that
/// were meant. Stored work keeps such patterns, and they match literally.
pub fn check_shell_syntax(spec: &v1::JobSpec) -> Result<(), FieldError> {
    let Some(files) = &spec.files else { return Ok(()) };
    let outputs = files.outputs.iter().map(|output| ("outputs", &output.path));
    let inputs = files.inputs.iter().map(|input| ("inputs", &input.path));
    let exclusions = files.excluded_outputs.iter().map(|pattern| ("exclude_outputs", pattern));

    for (field, pattern) in outputs.chain(inputs).chain(exclusions) {
        if let Some(advice) = shell_syntax_advice(pattern) {
            let expected =
                format!("a pattern without shell syntax, not `{pattern}`: {advice}; `\\` escapes a character");
            return Err(FieldError::new(field, expected));
        }
    }
    Ok(())
}

fn shell_syntax_advice(pattern: &str) -> Option<&'static str> {
    // The rest of the pattern after each unescaped occurrence of `symbol`.
    let suffixes_after = |symbol: char| {
        let unescaped = pattern.match_indices(symbol).filter(|(at, _)| !pattern[..*at].ends_with('\\'));
        unescaped.map(|(at, _)| &pattern[at + 1..])
    };
    let is_variable = |rest: &str| rest.starts_with(|c: char| c.is_ascii_alphabetic() || "_{".contains(c));
    let is_brace_expansion =
        |rest: &str| rest.split_once('}').is_some_and(|(inner, _)| inner.contains(',') || inner.contains(".."));

    if pattern.starts_with('!') {
        Some("`!` excludes nothing; use --exclude-output, or `exclude_outputs` in a file")
    } else if pattern.starts_with('~') {
        Some("`~` is not the home directory; patterns are relative to the job's directory")
    } else if suffixes_after('$').any(is_variable) {
        Some("variables are not expanded; use `*`")
    } else if suffixes_after('{').any(is_brace_expansion) {
        Some("braces are not expanded; give each pattern by itself")
    } else {
        None
    }
}

/// Validates the target folder of `inputs[at]`, and removes `.` and redundant slashes.
fn normalize_folder(to: &str, at: usize) -> Result<String, FieldError> {
    let bad = |expected| Err(FieldError::new(format!("inputs[{at}].to"), expected));
    let names: Vec<_> = to.split('/').filter(|name| !["", "."].contains(name)).collect();
    if to.starts_with('/') || names.contains(&"..") {
        return bad("a relative folder without `..`");
    }
    if to.contains(char::is_control) || names.iter().any(|name| name.len() > MAX_FILE_NAME_BYTES) {
        return bad("names of at most 255 bytes without control characters");
    }
    Ok(names.join("/"))
}

pub(super) fn to_wire(JobFiles { bundles, inputs, outputs }: JobFiles) -> v1::JobFiles {
    let input = |Input { job, path, to, optional }| v1::Input { job_id: job.to_string(), path, to, optional };
    let is_kept = |output: &Output| output.excluded().is_none();
    v1::JobFiles {
        bundles: bundles.iter().map(hex).collect(),
        inputs: inputs.into_iter().map(input).collect(),
        excluded_outputs: outputs.iter().filter_map(Output::excluded).map(str::to_owned).collect(),
        outputs: outputs
            .into_iter()
            .filter(is_kept)
            .map(|Output { path, optional }| v1::Output { path, optional })
            .collect(),
        ..v1::JobFiles::default()
    }
}

/// Copies a submitted job's files into its replacement spec. The new spec may omit the files, but not change them.
///
/// # Errors
/// The new spec has different files, or has a working directory although the job has inputs.
pub fn keep_submitted(new: &mut v1::JobSpec, submitted: Option<JobFiles>) -> Result<(), FieldError> {
    let given = of_spec(new).map(job_files).transpose()?.filter(|files| !files.is_empty());
    if given.is_some() && given != submitted {
        let expected =
            "the bundles, inputs and outputs that the job was submitted with; to change them, submit a new job";
        return Err(FieldError::new("spec", expected));
    }

    new.files = submitted.map(to_wire);
    check_directory(new)
}

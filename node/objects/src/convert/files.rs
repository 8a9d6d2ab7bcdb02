//! Converts bundles, and the files that go into a job and come out of it.

use std::collections::BTreeSet;

use hodei_bundle::{MAX_ENTRIES, MAX_SIZE, MAX_UNPACKED, Pattern, Summary};
use hodei_proto::v1;
use hodei_state::{
    State,
    files::{BundleInfo, Digest, Input, JobFiles, Output},
    ids::JobId,
};

use super::from_proto::{Bad, id};

/// The size limit of a file's name on Linux, in bytes.
const MAX_NAME: usize = 255;

/// Parses a digest in hex.
///
/// # Errors
/// The text is no digest.
pub fn digest(text: &str, field: &str) -> Result<Digest, Bad> {
    let parsed = text.parse::<hodei_bundle::Digest>();
    parsed.map(|digest| digest.0).map_err(|_| Bad::new(field, "the digest of an upload: 64 hexadecimal digits"))
}

/// Parses the list `bundles`.
///
/// # Errors
/// The first text that is no digest.
pub fn digests(bundles: &[String]) -> Result<Vec<Digest>, Bad> {
    bundles.iter().enumerate().map(|(at, text)| digest(text, &format!("bundles[{at}]"))).collect()
}

#[must_use]
pub fn hex(digest: &Digest) -> String {
    hodei_bundle::Digest(*digest).to_string()
}

/// Checks what a message at `field` says of a bundle.
///
/// # Errors
/// The digest is malformed, or the bundle exceeds a limit.
pub fn bundle_info(bundle: &v1::Bundle, field: &str) -> Result<BundleInfo, Bad> {
    let v1::Bundle { size, unpacked, files, .. } = *bundle;
    let digest = digest(&bundle.digest, &format!("{field}.digest"))?;
    let limits = [
        ("size", (1..=MAX_SIZE).contains(&size), "1 byte to 11 GiB"),
        ("unpacked", unpacked <= MAX_UNPACKED, "at most 10 GiB"),
        ("files", files as usize <= MAX_ENTRIES, "at most 200,000"),
    ];
    match limits.into_iter().find(|(_, holds, _)| !holds) {
        Some((name, _, expected)) => Err(Bad::new(format!("{field}.{name}"), expected)),
        None => Ok(BundleInfo { digest, size, unpacked, files }),
    }
}

#[must_use]
pub fn packed(Summary { digest, size, unpacked, files }: Summary) -> BundleInfo {
    BundleInfo { digest: digest.0, size, unpacked, files: u32::try_from(files).unwrap_or(u32::MAX) }
}

#[must_use]
pub fn bundle(info: &BundleInfo) -> v1::Bundle {
    v1::Bundle { digest: hex(&info.digest), size: info.size, unpacked: info.unpacked, files: info.files }
}

/// The files of a spec, unless all lists are empty.
#[must_use]
pub fn of_spec(spec: &v1::JobSpec) -> Option<&v1::JobFiles> {
    spec.files.as_ref().filter(|files| **files != v1::JobFiles::default())
}

/// The files that a job was submitted with. A task has those of its array.
#[must_use]
pub fn of_job(state: &State, job: JobId) -> Option<v1::JobFiles> {
    state.job_files(job).map(to_wire)
}

/// The sum of the outputs that are kept of a job, or of the tasks of an array.
#[must_use]
pub fn totals(state: &State, job: JobId) -> Option<v1::OutputTotals> {
    state.output_totals(job).map(|(files, bytes)| v1::OutputTotals { files, bytes })
}

/// Gives a job these bundles after its own, so that their files win.
pub fn add_bundles(spec: &mut v1::JobSpec, bundles: &[String]) {
    for bundle in bundles {
        let own = &mut spec.files.get_or_insert_default().bundles;
        own.retain(|earlier| earlier != bundle);
        own.push(bundle.clone());
    }
}

/// The fields of a spec that name an earlier job: `depends_on`, and the job of each input.
pub fn upstream_jobs(spec: &mut v1::JobSpec) -> impl Iterator<Item = &mut String> {
    let inputs = spec.files.iter_mut().flat_map(|files| &mut files.inputs);
    spec.depends_on.iter_mut().chain(inputs.map(|input| &mut input.job_id))
}

/// Checks that a spec does not have both files and a working directory.
///
/// # Errors
/// It has.
pub fn check_directory(spec: &v1::JobSpec) -> Result<(), Bad> {
    if of_spec(spec).is_some() && !spec.working_directory.is_empty() {
        return Err(Bad::new("working_directory", "none, because a job with files runs in its private directory"));
    }
    Ok(())
}

/// Checks the files of a job.
///
/// # Errors
/// The first field that is wrong.
pub fn job_files(files: &v1::JobFiles) -> Result<JobFiles, Bad> {
    let input = |(at, input): (usize, &v1::Input)| {
        let job = id(&input.job_id, &format!("inputs[{at}].job"))?;
        Ok(Input { job, path: input.path.clone(), to: folder(&input.to, at)?, optional: input.optional })
    };
    let output = |output: &v1::Output| Output { path: output.path.clone(), optional: output.optional };
    let excluded = files.excluded_outputs.iter().map(|pattern| Output::exclusion(pattern));
    let converted = JobFiles {
        bundles: digests(&files.bundles)?,
        inputs: files.inputs.iter().enumerate().map(input).collect::<Result<_, Bad>>()?,
        outputs: files.outputs.iter().map(output).chain(excluded).collect(),
    };
    converted.check()?;
    check_paths(files)?;
    Ok(converted)
}

/// Checks the patterns and folders. That is possible before the jobs of the inputs are known by id.
///
/// # Errors
/// The first field that is wrong.
pub fn check_paths(files: &v1::JobFiles) -> Result<(), Bad> {
    let pattern = |field: String, text: &str| match Pattern::parse(text) {
        Ok(_) => Ok(()),
        Err(error) => Err(Bad::new(field, format!("a pattern such as dist/*.deb ({error})"))),
    };
    // The inputs from a matrix share one pattern. The empty one stands for all files.
    let mut checked = BTreeSet::from([""]);
    for (at, input) in files.inputs.iter().enumerate() {
        folder(&input.to, at)?;
        if checked.insert(&input.path) {
            pattern(format!("inputs[{at}].path"), &input.path)?;
        }
    }
    for (at, excluded) in files.excluded_outputs.iter().enumerate() {
        if files.outputs.is_empty() {
            return Err(Bad::new("exclude_outputs", "a job with outputs"));
        }
        pattern(format!("exclude_outputs[{at}]"), excluded)?;
    }
    files.outputs.iter().enumerate().try_for_each(|(at, output)| pattern(format!("outputs[{at}].path"), &output.path))
}

/// What a shell would expand in the patterns of a job, and Hodei takes as it is. Each warning begins with its field.
#[must_use]
pub fn pattern_warnings(spec: &v1::JobSpec) -> Vec<String> {
    let Some(files) = &spec.files else { return Vec::new() };
    let advice = |text: &str| {
        let is_variable = |rest: &str| rest.starts_with(|c: char| c.is_ascii_alphabetic() || "_{".contains(c));
        let has = |open: char, is: &dyn Fn(&str) -> bool| {
            text.match_indices(open).any(|(at, _)| !text[..at].ends_with('\\') && is(&text[at + 1..]))
        };
        if text.starts_with('!') {
            Some("`!` excludes nothing; use --exclude-output, or `exclude_outputs` in a file")
        } else if text.starts_with('~') {
            Some("`~` is not the home directory; patterns are relative to the job's directory")
        } else if has('$', &is_variable) {
            Some("variables are not expanded; use `*`")
        } else if has('{', &|rest| {
            rest.split_once('}').is_some_and(|(inner, _)| inner.contains(',') || inner.contains(".."))
        }) {
            Some("braces are not expanded; give each pattern by itself")
        } else {
            None
        }
    };
    let outputs = files.outputs.iter().map(|output| ("outputs", &output.path));
    let inputs = files.inputs.iter().map(|input| ("inputs", &input.path));
    let all: BTreeSet<_> =
        outputs.chain(inputs).chain(files.excluded_outputs.iter().map(|it| ("exclude_outputs", it))).collect();
    all.into_iter().filter_map(|(field, text)| Some(format!("{field}: in `{text}`, {}", advice(text)?))).collect()
}

/// The folder of the input at a position, without `.` and needless slashes.
fn folder(to: &str, at: usize) -> Result<String, Bad> {
    let bad = |expected| Err(Bad::new(format!("inputs[{at}].to"), expected));
    let names: Vec<_> = to.split('/').filter(|name| !["", "."].contains(name)).collect();
    if to.starts_with('/') || names.contains(&"..") {
        return bad("a relative folder without `..`");
    }
    if to.contains(char::is_control) || names.iter().any(|name| name.len() > MAX_NAME) {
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
    }
}

/// Makes the new spec of a submitted job fit the files that the job has. The spec may say nothing of them.
///
/// # Errors
/// The spec has other files, or a working directory.
pub fn keep(new: &mut v1::JobSpec, kept: Option<JobFiles>) -> Result<(), Bad> {
    let given = of_spec(new).map(job_files).transpose()?;
    if given.is_some() && given != kept {
        let expected =
            "the bundles, inputs and outputs that the job was submitted with; to change them, submit a new job";
        return Err(Bad::new("spec", expected));
    }
    new.files = kept.map(to_wire);
    check_directory(new)
}

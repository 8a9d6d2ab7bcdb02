//! Small files that travel through the socket of a [warm](crate::attempts::executor) process, so that a short task
//! creates and removes no file.
//!
//! A process asks for that in its answer. If the only new input of its next attempt is a small task file, that file goes
//! with the attempt's message, and the answer may hold the job's output file. The nodes see the same bundles either way.

use std::{
    collections::BTreeMap,
    io::Cursor,
    os::unix::fs::FileExt as _,
    path::{Component, Path},
    sync::{Arc, atomic::Ordering},
    time::SystemTime,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hodei_bundle::{Kind, Reader, Summary};
use hodei_proto::v1::{Bundle, JobSpec, SmallBundle};

use super::{Files, ScratchFile, cache::Cache, task::TASKS_FOLDER};
use crate::store::intent::Outputs;

const MAX_FILE_BYTES: u64 = 2 << 10;
/// These limits bound the memory that a cached bundle's [`TaskFiles`] take.
const MAX_BUNDLE_BYTES: u64 = 256 << 10;
const MAX_BUNDLE_FILES: u32 = 1_000;
const GLOB_CHARACTERS: [char; 4] = ['*', '?', '[', '\\'];

/// The small task files of a bundle, in Base64, by the number of their task.
pub(super) type TaskFiles = BTreeMap<String, String>;

/// Where to look for the task file of an attempt whose files may be inline.
pub struct TaskFileSource {
    cache: Arc<Cache>,
    digest: String,
    task: String,
}

impl Files {
    /// `None` if the job needs more than its uploads, or has other outputs than one file.
    pub fn task_file_source(&self, spec: &JobSpec) -> Option<TaskFileSource> {
        let files = spec.files.as_ref().filter(|files| files.inputs.is_empty() && files.checkpoint.is_empty())?;
        let has_one_output = Outputs::of(spec, None).is_some_and(|outputs| only_path(&outputs).is_some());
        if !has_one_output || !self.nodes.takes_small_outputs.load(Ordering::Relaxed) {
            return None;
        }

        let digest = files.bundles.last()?.clone();
        let task = spec.env.get("HODEI_TASK_ID")?.clone();
        Some(TaskFileSource { cache: Arc::clone(&self.cache), digest, task })
    }
}

impl TaskFileSource {
    /// The task file in Base64. `None` if the bundle must be unpacked instead, or is not downloaded yet. Blocking.
    pub fn read(&self) -> Option<String> {
        let entry = self.cache.entry(self.cache.find(&self.digest)?);
        let file = entry.file.try_lock().ok()?.clone()?;
        let task_files = entry.task_files.get_or_init(|| read_task_files(&entry.bundle, &file).unwrap_or_default());
        task_files.get(&self.task).cloned()
    }
}

/// `None` if the bundle is large, is unreadable, or has anything but task files.
fn read_task_files(bundle: &Bundle, file: &ScratchFile) -> Option<TaskFiles> {
    if bundle.size.max(bundle.unpacked) > MAX_BUNDLE_BYTES || bundle.files > MAX_BUNDLE_FILES {
        return None;
    }

    let mut packed = vec![0; usize::try_from(bundle.size).ok()?];
    file.file().read_exact_at(&mut packed, 0).ok()?;
    let mut reader = Reader::new(Cursor::new(packed)).ok()?;

    let mut task_files = TaskFiles::new();
    for entry in Arc::clone(reader.index()).entries() {
        let name = entry.path.strip_prefix(TASKS_FOLDER).ok()?;
        if entry.kind == Kind::File && entry.size <= MAX_FILE_BYTES {
            let mut content = Vec::new();
            reader.copy(entry, 0..entry.size, &mut content).ok()?;
            task_files.insert(name.to_str()?.to_owned(), STANDARD.encode(content));
        }
    }
    Some(task_files)
}

/// Builds the bundle of a job whose process has sent the content of its only output file.
pub fn pack_output(outputs: &Outputs, content_base64: &str) -> Option<SmallBundle> {
    let file = (only_path(outputs)?.to_owned(), STANDARD.decode(content_base64).ok()?);
    let mut data = Vec::new();
    let packed = hodei_bundle::from_dated_contents(&[file], SystemTime::now(), &mut data);
    let Summary { digest, size, unpacked, .. } = packed.ok()?;

    let bundle = Bundle { digest: digest.to_string(), size, unpacked, files: 1 };
    Some(SmallBundle { bundle: Some(bundle), data: data.into() })
}

/// The path that the outputs name, if they name exactly one in the job directory, without wildcards.
fn only_path(outputs: &Outputs) -> Option<&str> {
    let [(path, _)] = outputs.patterns.as_slice() else { return None };
    let is_plain = Path::new(path).components().all(|part| matches!(part, Component::Normal(_)));
    let is_literal = is_plain && !path.ends_with('/') && !path.contains(GLOB_CHARACTERS);
    (is_literal && outputs.excluded.is_empty() && outputs.directory.is_none()).then_some(path)
}

//! Packs the new parts of a bundle into one file, where they wait for their upload. All functions block.
//!
//! The packing runs in a [task](super::task), whose answer must be short. So the task appends its [`Staged`] to the file:
//!
//! ```text
//! part  part  part  Staged as JSON
//!                   ▲ the task's answer is this offset
//! ```
//!
//! If the space runs out, the stage has only the first new parts. The agent uploads these and packs again, which skips
//! them. No file stays open in between, so the job can still delete a file to free its space.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    os::unix::fs::FileExt as _,
    path::Path,
};

use hodei_bundle::{
    Digest, Error,
    parts::{Owner, Part, PartCache, PartSink, PartedBundle, Stage, StagedPart},
};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::{cache::Cache, scratch_file, task::MAX_MEMORY_BYTES};
use crate::host::{disk::memory_file, metrics::free_memory, shortage::spare_disk_space};

/// A bundle in memory takes at most a quarter of the free memory, which jobs may still need.
const FREE_MEMORY_DIVISOR: u64 = 4;

/// The space for a bundle or a stage, and for the copies of changing files.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(super) struct Space {
    pub bytes: u64,
    /// Otherwise it is in memory.
    pub is_on_disk: bool,
}

/// What an attempt has sent to the nodes.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct SentParts {
    pub cache: PartCache,
    /// The parts that the nodes have. This includes those of files that the cache cannot vouch for.
    pub stored: BTreeSet<Digest>,
}

/// The result of one packing.
#[derive(Serialize, Deserialize)]
pub(super) struct Staged {
    /// Valid once the new parts are uploaded.
    pub cache: PartCache,
    pub new_parts: Vec<StagedPart>,
    /// All parts of the bundle, in order. `None` if the space has run out.
    pub bundle: Option<Vec<Part>>,
}

impl SentParts {
    pub fn new(owner: Owner) -> Self {
        Self { cache: PartCache::new(owner), stored: BTreeSet::new() }
    }

    pub fn forget(&mut self, missing: &BTreeSet<Digest>) {
        self.cache.forget(missing);
        self.stored.retain(|digest| !missing.contains(digest));
    }

    /// Lets `pack` write up to `max_bytes` of new parts to `file`. Returns the offset for [`Staged::read`]. Fails like a
    /// full disk if not even one part fits.
    pub fn stage(
        &self,
        file: &File,
        max_bytes: u64,
        stop: &CancellationToken,
        pack: impl FnOnce(&mut PartCache, &mut dyn PartSink) -> Result<PartedBundle, Error>,
    ) -> Result<u64, Error> {
        let check_len = |len: u64| match len {
            _ if stop.is_cancelled() => Err(io::Error::other("stopped")),
            _ if len > max_bytes => Err(io::ErrorKind::StorageFull.into()),
            _ => Ok(()),
        };
        let mut cache = self.cache.clone();
        let mut stage = Stage::new(file, self.stored.clone(), &check_len);
        let packed = pack(&mut cache, &mut stage);
        let new_parts = stage.finish()?;

        let bundle = match packed {
            Ok(bundle) => Some(bundle.parts),
            Err(error @ Error::Stream(_)) if error.is_no_space() && !new_parts.is_empty() => None,
            Err(error) => return Err(error),
        };

        let offset = file.metadata()?.len();
        let staged = serde_json::to_vec(&Staged { cache, new_parts, bundle }).map_err(io::Error::from)?;
        file.write_all_at(&staged, offset)?;
        Ok(offset)
    }
}

impl Staged {
    pub fn read(mut file: &File, offset: u64) -> io::Result<Self> {
        file.seek(SeekFrom::Start(offset))?;
        let mut json = Vec::new();
        file.read_to_end(&mut json)?;
        Ok(serde_json::from_slice(&json)?)
    }
}

/// Creates the file to pack into, and returns how large it may grow. It is in memory if the disk is nearly full and
/// memory has more space.
pub(super) fn create_bundle_file(work: &Path, cache: &Cache, expected_bytes: u64) -> io::Result<(File, Space)> {
    if spare_disk_space(work) < expected_bytes {
        cache.clear();
    }

    if crate::armed!("tune::small-stage") {
        return Ok((scratch_file(work)?, Space { bytes: 6 << 20, is_on_disk: true }));
    }

    let disk_bytes = spare_disk_space(work);
    let memory_bytes = free_memory().map_or(0, |(free, _)| free / FREE_MEMORY_DIVISOR).max(MAX_MEMORY_BYTES);
    // A bundle also has a header for each file, so it can be larger than its files.
    let ample_bytes = expected_bytes.saturating_mul(2).saturating_add(MAX_MEMORY_BYTES);
    let prefers_disk = disk_bytes >= ample_bytes.min(memory_bytes);

    if prefers_disk && let Ok(file) = scratch_file(work) {
        return Ok((file, Space { bytes: disk_bytes, is_on_disk: true }));
    }
    Ok((memory_file(c"hodei-bundle", &[])?, Space { bytes: memory_bytes, is_on_disk: false }))
}

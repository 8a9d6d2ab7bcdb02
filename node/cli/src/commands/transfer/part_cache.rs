//! Keeps the digests of sent parts in `~/.cache/hodei/parts`, so that unchanged files are not read again.
//!
//! There is one file for each user and set of sent paths. A cache only saves time, so all its errors are ignored.

use std::{
    cmp::Reverse,
    env, fs, io,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use hodei_bundle::{
    Hasher,
    parts::{Owner, PartCache},
};
use hodei_common::{durable, seal};

/// Beyond this number, the files that were written longest ago are deleted.
const MAX_FILES: usize = 100;

/// Its methods block.
#[derive(Clone)]
pub struct CacheFile {
    owner: Owner,
    /// `None` if there is no home directory.
    path: Option<PathBuf>,
}

impl CacheFile {
    pub fn new(owner: Owner, roots: &[PathBuf]) -> Self {
        let mut name = Hasher::new();
        name.update(&owner.0);
        for root in roots {
            name.update(root.canonicalize().as_ref().unwrap_or(root).as_os_str().as_bytes());
            name.update(&[0]);
        }
        Self { owner, path: directory().map(|dir| dir.join(name.finish().to_string())) }
    }

    pub fn load(&self) -> PartCache {
        let bytes = self.path.as_deref().and_then(|path| seal::read(path).ok().flatten());
        let cache = bytes.and_then(|bytes| serde_json::from_slice::<PartCache>(&bytes).ok());
        let mut cache = cache.filter(|cache| cache.owner() == self.owner).unwrap_or_else(|| PartCache::new(self.owner));
        // The same files must give the same parts on every machine.
        cache.forget_part_size();
        cache
    }

    pub fn save(&self, cache: &PartCache) {
        if let Some(path) = &self.path {
            let _ = write(path, cache);
        }
    }
}

fn directory() -> Option<PathBuf> {
    let absolute = |name| env::var_os(name).map(PathBuf::from).filter(|path| path.is_absolute());
    let base = absolute("XDG_CACHE_HOME").or_else(|| absolute("HOME").map(|home| home.join(".cache")))?;
    Some(base.join("hodei/parts"))
}

fn write(path: &Path, cache: &PartCache) -> io::Result<()> {
    let dir = path.parent().ok_or(io::ErrorKind::NotFound)?;
    fs::create_dir_all(dir)?;
    seal::write(path, &serde_json::to_vec(cache)?, durable::SECRET)?;

    let mut files: Vec<_> = fs::read_dir(dir)?.flatten().collect();
    files.sort_by_cached_key(|file| Reverse(file.metadata().and_then(|found| found.modified()).ok()));
    files.iter().skip(MAX_FILES).try_for_each(|file| fs::remove_file(file.path()))
}

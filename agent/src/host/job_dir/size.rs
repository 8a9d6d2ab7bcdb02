//! Finds the home or private directory that uses the most disk space or inodes.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use rustix::fs::{AtFlags, CWD, FileType, OFlags, statat};

use super::{gate, open, removal::names};

/// Limits on the scan of one directory tree.
const MAX_ENTRIES: u64 = 200_000;
const MAX_DEPTH: usize = 32;

#[derive(Clone, Copy, Default)]
pub struct Size {
    pub bytes: u64,
    pub entries: u64,
}

/// The largest directory in `parents` or in their per-user [`gate`] directories. Only files on the first parent's file
/// system count.
pub fn largest(parents: &[&Path], metric: fn(Size) -> u64) -> Option<(PathBuf, Size)> {
    let device = fs::metadata(parents.first()?).ok()?.dev();
    let entries = |dir: &Path| fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());

    let mut largest: Option<(PathBuf, Size)> = None;
    for entry in parents.iter().flat_map(|parent| entries(parent)) {
        let dirs = if gate::is_gate(&entry) { entries(&entry).collect() } else { vec![entry] };
        for dir in dirs {
            let mut size = Size::default();
            // Ignore errors: a job may remove files during the scan, which only makes the size smaller.
            let _ = open(CWD, &dir, OFlags::DIRECTORY).and_then(|top| add_tree(&top, device, 0, &mut size));
            if metric(size) > largest.as_ref().map_or(0, |(_, max)| metric(*max)) {
                largest = Some((dir, size));
            }
        }
    }
    largest
}

/// Adds the content of `dir` to `size`. Follows no symlink, and enters no other file system.
fn add_tree(dir: &File, device: u64, depth: usize, size: &mut Size) -> io::Result<()> {
    if depth == MAX_DEPTH || dir.metadata()?.dev() != device {
        return Ok(());
    }

    for name in names(dir.try_clone()?)? {
        let name = name?;
        if size.entries >= MAX_ENTRIES {
            break;
        }

        let Ok(stat) = statat(dir, &name, AtFlags::SYMLINK_NOFOLLOW) else { continue };
        size.entries += 1;
        size.bytes += u64::try_from(stat.st_blocks).unwrap_or(0) * 512;
        if FileType::from_raw_mode(stat.st_mode) == FileType::Directory {
            let _ = open(dir, &name, OFlags::DIRECTORY).and_then(|child| add_tree(&child, device, depth + 1, size));
        }
    }
    Ok(())
}

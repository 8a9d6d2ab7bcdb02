//! One file, link or directory of a bundle: its metadata, the rules for its name, and its tar header.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tar::{EntryType, Header};

use crate::{Error, Result};

pub(crate) const MAX_PATH: usize = 4095;
const MAX_NAME: usize = 255;
/// Nesting is limited because a walk holds a file descriptor for each level.
pub(crate) const MAX_DEPTH: usize = 256;
/// The latest modification time, in the year 6325. Date libraries reject much later times.
const MAX_SECONDS: i64 = 1 << 37;

const BLOCK: usize = 512;
const NAME_FIELD: usize = 100;
/// The two zero blocks that end a tar. Padding is also sliced from them.
pub(crate) const TAR_END: &[u8] = &[0; 2 * BLOCK];

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Kind {
    File,
    Directory,
    /// A symbolic link. Its target may be outside of the bundle.
    Link(PathBuf),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    /// A relative path without `.` or `..`. Its parent directory is also an entry of the bundle.
    pub path: PathBuf,
    pub kind: Kind,
    /// Zero for links and directories.
    pub size: u64,
    /// Never has the setuid or setgid bit.
    pub mode: u32,
    /// Never before 1970.
    pub modified: SystemTime,
    /// Where the content starts in the tar.
    pub(crate) offset: u64,
}

impl Entry {
    pub(crate) fn meta(&self) -> Meta {
        Meta { kind: self.kind.clone(), size: self.size, mode: self.mode, modified: self.modified }
    }
}

/// An [`Entry`] without its path and offset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Meta {
    pub kind: Kind,
    pub size: u64,
    pub mode: u32,
    pub modified: SystemTime,
}

impl Meta {
    /// Normalizes the values to what a bundle can store.
    pub fn new(kind: Kind, size: u64, mode: u32, seconds: i64, nanos: u32) -> Self {
        Self {
            size: if kind == Kind::File { size } else { 0 },
            mode: if matches!(kind, Kind::Link(_)) { 0o777 } else { mode & 0o1777 },
            modified: UNIX_EPOCH + Duration::new(seconds.clamp(0, MAX_SECONDS) as u64, nanos.min(999_999_999)),
            kind,
        }
    }

    /// The link's target. Empty if this is not a link.
    pub fn target(&self) -> &[u8] {
        if let Kind::Link(target) = &self.kind { bytes(target) } else { &[] }
    }

    /// The length of [`Self::header`]. Readers compute offsets from it, so it is part of the format.
    pub fn header_len(&self, path: &Path) -> u64 {
        let extension_len = |len: usize| if len > NAME_FIELD { BLOCK + (len + 1).next_multiple_of(BLOCK) } else { 0 };
        let name_len = bytes(path).len() + usize::from(self.kind == Kind::Directory);
        (extension_len(name_len) + extension_len(self.target().len()) + BLOCK) as u64
    }

    /// [`Self::header`] without the modification time.
    pub fn undated_header(&self, path: &Path) -> Vec<u8> {
        Self { modified: UNIX_EPOCH, ..self.clone() }.header(path)
    }

    pub fn header(&self, path: &Path) -> Vec<u8> {
        let (kind, suffix) = match self.kind {
            Kind::File => (EntryType::Regular, ""),
            Kind::Directory => (EntryType::Directory, "/"),
            Kind::Link(_) => (EntryType::Symlink, ""),
        };
        let name = [bytes(path), suffix.as_bytes()].concat();

        // A name or target that does not fit into the header precedes it as a GNU extension.
        let mut blocks = Vec::with_capacity(BLOCK);
        for (kind, text) in [(EntryType::GNULongLink, self.target()), (EntryType::GNULongName, &name)] {
            if text.len() > NAME_FIELD {
                let extension = block(kind, b"././@LongLink", b"", text.len() as u64 + 1, 0o644, 0);
                blocks.extend_from_slice(extension.as_bytes());
                blocks.extend_from_slice(text);
                blocks.resize((blocks.len() + 1).next_multiple_of(BLOCK), 0);
            }
        }

        let seconds = since_epoch(self.modified).as_secs();
        blocks.extend_from_slice(block(kind, &name, self.target(), self.size, self.mode, seconds).as_bytes());
        blocks
    }
}

fn block(kind: EntryType, name: &[u8], target: &[u8], size: u64, mode: u32, seconds: u64) -> Header {
    let mut header = Header::new_gnu();
    let fields = header.as_old_mut();
    for (field, text) in [(&mut fields.name, name), (&mut fields.linkname, target)] {
        let len = text.len().min(NAME_FIELD);
        field[..len].copy_from_slice(&text[..len]);
    }

    header.set_entry_type(kind);
    header.set_size(size);
    header.set_mode(mode);
    header.set_mtime(seconds);
    header.set_uid(0);
    header.set_gid(0);
    header.set_cksum();
    header
}

/// The zeros that pad a file's content to a whole tar block.
pub(crate) fn padding(size: u64) -> &'static [u8] {
    &TAR_END[..(size.wrapping_neg() % BLOCK as u64) as usize]
}

pub(crate) fn since_epoch(time: SystemTime) -> Duration {
    time.duration_since(UNIX_EPOCH).unwrap_or_default()
}

pub(crate) fn bytes(path: &Path) -> &[u8] {
    path.as_os_str().as_bytes()
}

pub(crate) fn path_of(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// The parent directory. Empty for a top-level path.
pub(crate) fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new(""))
}

/// Why a bundle cannot hold this entry, or `None` if the entry is valid.
pub(crate) fn invalid_reason(path: &Path, meta: &Meta) -> Option<&'static str> {
    let names = || bytes(path).split(|byte| *byte == b'/');
    let has_valid_target = || (1..=MAX_PATH).contains(&meta.target().len()) && !meta.target().contains(&0);

    if bytes(path).len() > MAX_PATH || names().any(|name| name.len() > MAX_NAME) {
        Some("its name is too long")
    } else if names().count() > MAX_DEPTH {
        Some("it is nested in too many folders")
    } else if bytes(path).contains(&0) || names().any(|name| matches!(name, b"" | b"." | b"..")) {
        Some("its name is not a plain relative path")
    } else if matches!(meta.kind, Kind::Link(_)) && !has_valid_target() {
        Some("the target of the link is not a path")
    } else {
        None
    }
}

/// Removes `.` and redundant slashes, and rejects absolute paths and `..`. The result may be empty.
pub(crate) fn relative(path: &Path) -> Result<PathBuf> {
    let invalid = |reason: &str| Some(Err(Error::Invalid(format!("`{}` {reason}", path.display()))));
    let names = path.components().filter_map(|component| match component {
        Component::Normal(name) => Some(Ok(name)),
        Component::CurDir => None,
        Component::ParentDir => invalid("must not contain `..`"),
        Component::RootDir | Component::Prefix(_) => invalid("must be a relative path"),
    });
    names.collect()
}

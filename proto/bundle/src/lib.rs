//! Bundles: the files that go into a job and come out of it. All functions block.
//!
//! A [`Selection`] names files, and [`pack()`] writes them as a bundle; [`from_tar()`] makes one of a plain tar. The
//! [`Index`] lists a bundle, a [`Reader`] reads single files, and [`unpack()`] and [`TarWriter`] write many. A bundle
//! that is read may come from anybody: [`Index::parse`] is the one place that checks it, and the rest relies on that.
//!
//! # Format
//!
//! | part | content |
//! | --- | --- |
//! | zstd frames | a GNU tar, sorted by path, 1 MiB in each frame but the last |
//! | skippable frame | the index, itself a zstd frame |
//! | skippable frame | the footer: the length of the index, the version of the format, `hodeibdl` |
//!
//! So `zstd -dc | tar x` reads a bundle. Each frame has a checksum. Numbers are little-endian. Equal files give equal
//! bytes, as long as the version of zstd is the same; a different bundle costs an upload and nothing else.

mod digest;
mod entry;
mod error;
mod from_tar;
#[cfg(feature = "ignore")]
mod git;
#[cfg(feature = "ignore")]
mod ignored;
mod index;
mod link;
mod outputs;
mod pack;
mod pattern;
mod reader;
mod selection;
mod tar_writer;
#[cfg(test)]
mod tests;
mod tree;
mod unpack;
mod writer;

pub use digest::{Digest, Hasher};
pub use entry::{Entry, Kind};
pub use error::{Error, Result};
pub use from_tar::{from_contents, from_tar, from_tar_within};
pub use index::{FOOTER_LEN, Index};
pub use outputs::{Chosen, Outputs};
pub use pack::pack;
pub use pattern::Pattern;
pub use reader::Reader;
pub use selection::{Ignored, Selection};
pub use tar_writer::TarWriter;
pub use unpack::{Unpack, Unpacked, check_edits, check_kinds, choose_if, unpack, unpack_if};
pub use writer::Summary;

/// Bytes of file contents in one bundle.
pub const MAX_UNPACKED: u64 = 10 << 30;
/// Files, links and folders in one bundle.
pub const MAX_ENTRIES: usize = 200_000;
/// No bundle within the other limits has more bytes.
pub const MAX_SIZE: u64 = MAX_UNPACKED + (1 << 30);
/// Bytes of all paths and link targets in one bundle. Whoever reads it has them in memory.
const MAX_NAMES: usize = 32 << 20;

//! Bundles: the files that go into a job and come out of it. All functions block.
//!
//! A [`Selection`] names files, and [`pack()`] writes them as a bundle. [`from_tar()`] converts a plain tar. The
//! [`Index`] lists a bundle, a [`Reader`] reads single files, and [`unpack()`] and [`TarWriter`] extract many. Bundles
//! are untrusted input: [`Index::read`] validates them, and all other code relies on that.
//!
//! # Format
//!
//! | section | content |
//! | --- | --- |
//! | zstd frames | a GNU tar, sorted by path, 1 MiB in each frame but the last |
//! | skippable frame | the index, itself a zstd frame |
//! | skippable frame | the footer: the length of the index, the version of the format, `hodeibdl` |
//!
//! So `zstd -dc | tar x` reads a bundle. Each frame has a checksum. Numbers are little-endian. The same files yield the
//! same bytes under the same version of zstd. If the bytes do differ, the only cost is another upload.
//!
//! That is format 1. Files of more than 8 MiB together get format 2, which is cut into [`parts`] that bundles share.
//! Its frames may be short, and its tar headers have no times. [`Flat`] presents it as format 1 to older programs, and
//! [`dated`] restores the times for `tar`.

pub mod changes;
pub mod dated;
mod digest;
mod entry;
mod error;
mod flat;
mod frames;
mod from_tar;
#[cfg(feature = "ignore")]
mod git;
#[cfg(feature = "ignore")]
mod ignored;
mod index;
mod link;
mod opened;
mod outputs;
mod pack;
pub mod parts;
mod pattern;
mod reader;
mod selection;
mod tar_writer;
#[cfg(test)]
mod tests;
mod tree;
mod unpack;
mod writer;
mod writers;

pub use digest::{Digest, Hasher};
pub use entry::{Entry, Kind};
pub use error::{Error, Result};
pub use flat::Flat;
pub use from_tar::{SpooledTar, from_contents, from_dated_contents, from_tar};
pub use index::{FOOTER_LEN, Index};
pub use opened::{OpenedDir, OpenedEntry, Snapshot, last_modified};
pub use outputs::{Outputs, SelectedOutputs};
pub use pack::{pack, pack_parts};
pub use pattern::Pattern;
pub use reader::Reader;
pub use selection::{Ignored, Selection};
pub use tar_writer::TarWriter;
pub use unpack::{UnpackOptions, Unpacked, check_edits, check_kinds, choose_if, unpack, unpack_if};
pub use writer::Summary;
pub use writers::is_open_for_writing;

/// The limit on the total size of a bundle's files, in bytes.
pub const MAX_UNPACKED: u64 = 1 << 40;
/// Replaces [`MAX_UNPACKED`] for a bundle of format 1, and for a tar.
pub const MAX_WHOLE_UNPACKED: u64 = 10 << 30;
/// The limit on the number of files, links and directories in a bundle.
pub const MAX_ENTRIES: usize = 200_000;
/// An upper bound on the size of any bundle that is within the other limits.
pub const MAX_SIZE: u64 = MAX_UNPACKED + (16 << 30);
/// Replaces [`MAX_SIZE`] for a bundle of format 1, and for a tar.
pub const MAX_WHOLE_SIZE: u64 = MAX_WHOLE_UNPACKED + (1 << 30);
/// The limit on the total length of a bundle's paths and link targets, which readers hold in memory.
const MAX_NAMES: usize = 32 << 20;

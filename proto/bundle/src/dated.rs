//! The form in which the archive stores a bundle of format 2, so that `zstd -dc | tar x` restores modification times.
//!
//! Each frame with tar headers is replaced by a copy that has the times. The original stays in a skippable frame, so
//! that readers get the bundle's own bytes. Only headers and files below 32 KiB are in such frames.
//!
//! ```text
//! bundle   headers                      content   index
//! dated    (headers) headers with times content   index   (layout) (footer)
//! ```
//!
//! The [`Layout`] says where the bundle's bytes are. It is a list of pairs: an offset in the bundle, and the offset of
//! that byte in the dated form. The last pair is the end of the bundle.

use std::io::{Read, Seek, SeekFrom, Write};
use std::ops::Range;

use crate::frames::{FrameWriter, SKIPPABLE_HEADER_LEN, skippable};
use crate::index::read_range;
use crate::{Error, Reader, Result};

/// The footer has the length of the layout (8 bytes) and the magic.
pub const FOOTER_LEN: usize = SKIPPABLE_HEADER_LEN + 16;
const MAGIC: [u8; 8] = *b"hodeidtd";
const PAIR_LEN: usize = 16;
const MAX_LAYOUT_LEN: u64 = 32 << 20;

/// Writes the dated form of a bundle. Verifies the checksum of each frame.
pub fn write(mut source: impl Read + Seek, out: &mut dyn Write) -> Result<()> {
    let size = source.seek(SeekFrom::End(0))?;
    let mut reader = Reader::new(&mut source)?;
    let index = reader.index().clone();
    let mut compressor = FrameWriter::new()?;
    let mut layout = Layout(vec![(0, 0)]);
    let mut added_len = 0;

    for (in_bundle, in_tar) in (0..).map_while(|number| index.frame(number)) {
        let tar = reader.dated_tar(in_tar.clone())?;
        if index.headers_in(in_tar).next().is_none() {
            out.write_all(reader.compressed_frame())?;
            continue;
        }

        let dated = compressor.compress(&tar)?;
        out.write_all(&skippable(reader.compressed_frame()))?;
        out.write_all(&dated)?;

        added_len += SKIPPABLE_HEADER_LEN as u64;
        layout.0.push((in_bundle.start, in_bundle.start + added_len));
        added_len += dated.len() as u64;
        layout.0.push((in_bundle.end, in_bundle.end + added_len));
    }
    layout.0.push((size, size + added_len));

    let mut trailer = Vec::new();
    read_range(&mut source, index.frames_len()..size, &mut trailer)?;
    out.write_all(&trailer)?;

    let pairs: Vec<u8> = layout.0.iter().flat_map(|(a, b)| [a.to_le_bytes(), b.to_le_bytes()]).flatten().collect();
    out.write_all(&skippable(&pairs))?;
    out.write_all(&skippable(&[(pairs.len() as u64).to_le_bytes(), MAGIC].concat()))?;
    Ok(out.flush()?)
}

/// Where a bundle's bytes are in its dated form.
#[derive(Debug)]
pub struct Layout(Vec<(u64, u64)>);

impl Layout {
    /// The byte range of the layout, or `None` if the object is no dated form. `footer` is its last [`FOOTER_LEN`] bytes.
    pub fn locate(footer: &[u8], object_size: u64) -> Result<Option<Range<u64>>> {
        let Some(len) = footer.strip_suffix(&MAGIC).and_then(<[u8]>::last_chunk) else { return Ok(None) };
        let len = u64::from_le_bytes(*len);
        let end = object_size.saturating_sub(FOOTER_LEN as u64);

        let start = end.checked_sub(len).filter(|_| len <= MAX_LAYOUT_LEN);
        start.map(|start| Some(start..end)).ok_or_else(|| Error::damaged("its layout is too long"))
    }

    pub fn parse(bytes: &[u8]) -> Result<Self> {
        let (numbers, _) = bytes.as_chunks();
        let numbers: Vec<_> = numbers.iter().copied().map(u64::from_le_bytes).collect();
        let pairs: Vec<_> = numbers.as_chunks().0.iter().map(|&[a, b]| (a, b)).collect();

        let is_valid = bytes.len().is_multiple_of(PAIR_LEN)
            && pairs.first() == Some(&(0, 0))
            && pairs.is_sorted_by(|a, b| a.0 <= b.0 && a.1 <= b.1)
            && pairs.last().is_some_and(|(_, end)| *end <= 2 * crate::MAX_SIZE);
        if is_valid { Ok(Self(pairs)) } else { Err(Error::damaged("its layout is out of order")) }
    }

    pub fn bundle_size(&self) -> u64 {
        self.0.last().map_or(0, |(size, _)| *size)
    }

    /// The ranges of the dated form that together are this range of the bundle.
    pub fn ranges(&self, range: Range<u64>) -> Vec<Range<u64>> {
        let first = self.0.partition_point(|(start, _)| *start <= range.start) - 1;
        let sections = self.0[first..].windows(2).take_while(|pair| pair[0].0 < range.end);
        let ranges = sections.map(|pair| {
            let ((start, dated_start), (end, _)) = (pair[0], pair[1]);
            dated_start + (range.start.max(start) - start)..dated_start + (range.end.min(end) - start)
        });
        ranges.filter(|range| !range.is_empty()).collect()
    }
}

//! Writes entries of bundles as one plain tar.

use std::io::{Read, Seek, Write};
use std::path::Path;

use crate::entry::{TAR_END, padding, relative};
use crate::{Entry, Reader, Result};

/// An unbuffered tar writer. Headers are built from the validated index, never copied from the bundle. Times are
/// truncated to whole seconds.
pub struct TarWriter<W>(W);

impl<W: Write> TarWriter<W> {
    pub fn new(out: W) -> Self {
        Self(out)
    }

    /// Appends entries of the reader's index. After an error the tar may end within a file, and must not be finished.
    pub fn append_entries<'a>(
        &mut self,
        reader: &mut Reader<impl Read + Seek>,
        prefix: &Path,
        entries: impl IntoIterator<Item = &'a Entry>,
    ) -> Result<()> {
        let prefix = relative(prefix)?;
        for entry in entries {
            self.0.write_all(&entry.meta().header(&prefix.join(&entry.path)))?;
            reader.copy(entry, 0..entry.size, &mut self.0)?;
            self.0.write_all(padding(entry.size))?;
        }
        Ok(())
    }

    pub fn finish(mut self) -> Result<W> {
        self.0.write_all(TAR_END)?;
        self.0.flush()?;
        Ok(self.0)
    }
}

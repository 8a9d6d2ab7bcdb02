//! The file of a large bundle: its bytes, and then a CRC32C (little endian) for each block of 64 KiB.
//!
//! The digest covers only the whole. With the CRCs, a node notices damage in any range before it sends that range.

use std::{
    fs::{self, File},
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::Bytes;
use hodei_bundle::parts::Verifier;
use hodei_state::files::{BundleInfo, Digest};
use parking_lot::Mutex;
use tokio::time::Instant;

const BLOCK_BYTES: u64 = 64 << 10;
const CRC_BYTES: u64 = 4;
/// The capacity of the buffer for a long read. For smaller buffers, mimalloc keeps 4 MiB per thread and size class, and
/// reads run on many threads.
const UNPOOLED_BYTES: usize = 640 << 10;

/// The length of the file of a bundle.
pub fn file_len(size: u64) -> u64 {
    size + size.div_ceil(BLOCK_BYTES) * CRC_BYTES
}

/// The initial CRC value of a block. It depends on bundle and position, so a misplaced block fails its check.
fn seed(digest: &Digest, block: u64) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(digest), &block.to_le_bytes())
}

/// The error of a failed sync. The kernel reports it only once, so all handles of a partial upload share this value and
/// sync under its lock.
type SyncFailure = Arc<Mutex<Option<io::ErrorKind>>>;

/// An open bundle file. Its methods are blocking.
pub struct BundleFile {
    file: File,
    digest: Digest,
    pub size: u64,
    /// Set only for an upload in progress, whose file has no CRCs yet.
    sync_failure: Option<SyncFailure>,
}

impl BundleFile {
    pub fn open(path: &Path, digest: Digest) -> io::Result<Self> {
        let file = File::open(path)?;
        let len = file.metadata()?.len();
        Ok(Self {
            file,
            digest,
            size: len.saturating_sub(len.div_ceil(BLOCK_BYTES + CRC_BYTES) * CRC_BYTES),
            sync_failure: None,
        })
    }

    pub fn sync(&self) -> io::Result<()> {
        let Some(mut failure) = self.sync_failure.as_ref().map(|failure| failure.lock()) else { return Ok(()) };
        if let Some(kind) = *failure {
            return Err(kind.into());
        }
        self.file.sync_data().inspect_err(|error| *failure = Some(error.kind()))
    }

    /// # Errors
    /// `InvalidData` if the file is damaged, `InvalidInput` if the range is not within it.
    pub fn read(&self, range: Range<u64>) -> io::Result<Bytes> {
        if range.is_empty() || range.end > self.size {
            return Err(io::ErrorKind::InvalidInput.into());
        }
        if self.sync_failure.is_some() {
            return self.read_unchecked(range);
        }

        // Read whole blocks, so that their CRCs can be checked.
        let blocks = range.start / BLOCK_BYTES..range.end.div_ceil(BLOCK_BYTES);
        let start = blocks.start * BLOCK_BYTES;
        let bytes = self.read_unchecked(start..self.size.min(blocks.end * BLOCK_BYTES))?;
        let crcs = self.read_unchecked(self.size + blocks.start * CRC_BYTES..self.size + blocks.end * CRC_BYTES)?;

        for ((block, content), crc) in
            blocks.zip(bytes.chunks(BLOCK_BYTES as usize)).zip(crcs.chunks(CRC_BYTES as usize))
        {
            if crc32c::crc32c_append(seed(&self.digest, block), content).to_le_bytes() != crc {
                return Err(io::Error::new(io::ErrorKind::InvalidData, format!("wrong checksum in block {block}")));
            }
        }
        Ok(bytes.slice((range.start - start) as usize..(range.end - start) as usize))
    }

    fn read_unchecked(&self, range: Range<u64>) -> io::Result<Bytes> {
        let len = (range.end - range.start) as usize;
        let mut bytes = Vec::with_capacity(if len > BLOCK_BYTES as usize { len.max(UNPOOLED_BYTES) } else { len });
        bytes.resize(len, 0);
        self.file.read_exact_at(&mut bytes, range.start)?;
        Ok(bytes.into())
    }
}

/// A partial upload. Dropping it deletes its file, and it cannot be resumed after a restart. Its methods are blocking.
pub struct PartialUpload {
    path: PathBuf,
    pub info: BundleInfo,
    pub len: u64,
    pub written_at: Instant,
    hasher: Verifier,
    crcs: Vec<u32>,
    sync_failure: SyncFailure,
}

impl PartialUpload {
    pub fn create(dir: &Path, info: BundleInfo) -> io::Result<Self> {
        let path = dir.join(format!("{:016x}.partial", rand::random::<u64>()));
        fs::create_dir_all(dir)?;
        File::create_new(&path)?;
        Ok(Self {
            path,
            info,
            len: 0,
            written_at: Instant::now(),
            hasher: Verifier::default(),
            crcs: Vec::new(),
            sync_failure: Arc::default(),
        })
    }

    /// Opens the file. The handle is separate so that an upload waiting to be resumed holds no file descriptor.
    pub fn open(&self) -> io::Result<BundleFile> {
        let file = File::options().read(true).write(true).open(&self.path)?;
        if file.metadata()?.len() != self.len {
            return Err(io::Error::other(format!("{} was changed", self.path.display())));
        }
        Ok(BundleFile {
            file,
            digest: self.info.digest,
            size: self.info.size,
            sync_failure: Some(self.sync_failure.clone()),
        })
    }

    pub fn append(&mut self, to: &BundleFile, mut bytes: &[u8]) -> io::Result<()> {
        to.file.write_all_at(bytes, self.len)?;
        self.hasher.update(bytes);
        self.written_at = Instant::now();

        // Update the CRC of each block that the bytes fall into.
        while !bytes.is_empty() {
            let block = self.len / BLOCK_BYTES;
            let filled = self.len % BLOCK_BYTES;
            let (part, rest) = bytes.split_at(bytes.len().min((BLOCK_BYTES - filled) as usize));
            let before = self.crcs.pop_if(|_| filled > 0).unwrap_or_else(|| seed(&self.info.digest, block));
            self.crcs.push(crc32c::crc32c_append(before, part));
            self.len += part.len() as u64;
            bytes = rest;
        }
        Ok(())
    }

    pub fn matches_digest(&self) -> bool {
        self.hasher.clone().finish().0 == self.info.digest
    }

    /// Syncs the file and moves it to `path`. Returns false if the bytes have another digest.
    pub fn finish(self, file: &BundleFile, path: &Path) -> io::Result<bool> {
        if !self.matches_digest() {
            return Ok(false);
        }

        let crcs: Vec<u8> = self.crcs.iter().flat_map(|crc| crc.to_le_bytes()).collect();
        file.file.write_all_at(&crcs, self.len)?;
        file.sync()?;
        fs::rename(&self.path, path).map(|()| true)
    }
}

impl Drop for PartialUpload {
    fn drop(&mut self) {
        // If this fails, the next start removes the file.
        let _ = fs::remove_file(&self.path);
    }
}

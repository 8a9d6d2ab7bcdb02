//! Reads input that a user names, up to a size limit. A wrong path may lead to a huge file, a device or an endless
//! pipe.

use std::{
    fs::File,
    io::{self, ErrorKind, Read},
    path::Path,
};

/// The size limit of a file with settings, a key or certificates.
const MAX_SETTINGS_BYTES: u64 = 8 << 20;

/// Reads a source to its end.
///
/// # Errors
/// It cannot be read, or has more than `limit` bytes: [`ErrorKind::FileTooLarge`].
pub fn read(source: impl Read, limit: u64) -> io::Result<Vec<u8>> {
    // Reserve up front, because a growing vector could reach twice the limit. Untouched capacity uses no memory.
    // A failed reservation is ignored, because small input fits anyway.
    let mut bytes = Vec::new();
    let _ = bytes.try_reserve_exact(usize::try_from(limit + 1).unwrap_or(usize::MAX));

    if source.take(limit + 1).read_to_end(&mut bytes)? as u64 > limit {
        return Err(too_large(limit));
    }
    bytes.shrink_to_fit();
    Ok(bytes)
}

/// Reads a file, or stdin for `-`.
pub fn read_file_or_stdin(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    if path.as_os_str() == "-" { read(io::stdin().lock(), limit) } else { read_file(path, limit) }
}

/// Reads a file with settings, a key or certificates.
///
/// # Errors
/// As [`read`], or the file is not UTF-8.
pub fn read_settings(path: impl AsRef<Path>) -> io::Result<String> {
    io::read_to_string(read_file(path.as_ref(), MAX_SETTINGS_BYTES)?.as_slice())
}

fn read_file(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let file = File::open(path)?;
    if file.metadata()?.len() > limit {
        return Err(too_large(limit));
    }
    read(file, limit)
}

fn too_large(limit: u64) -> io::Error {
    let size = if limit >= 1 << 20 { format!("{} MiB", limit >> 20) } else { format!("{} KiB", limit >> 10) };
    io::Error::new(ErrorKind::FileTooLarge, format!("expected at most {size}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_beyond_the_limit_is_rejected_and_not_truncated() {
        assert_eq!(read(&[7; 1_024][..], 1_024).unwrap().len(), 1_024);
        assert_eq!(read(&[7; 1_025][..], 1_024).unwrap_err().kind(), ErrorKind::FileTooLarge);
        assert_eq!(read(io::repeat(7), 1_024).unwrap_err().to_string(), "expected at most 1 KiB");
        assert_eq!(read_settings("/dev/zero").unwrap_err().to_string(), "expected at most 8 MiB");
    }
}

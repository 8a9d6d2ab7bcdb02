//! Small files with a checksum in their last line: `# crc32c 1a2b3c4d`, over everything before it.
//!
//! TOML readers see the line as a comment, and PEM readers ignore text outside of sections. A file without the line
//! counts as damaged, because it may have lost its end. Keys and certificates may come from other programs;
//! [`crate::pem`] reads those.

use std::{fs, io, path::Path};

use crate::durable;

/// The prefix of the checksum line.
pub const CHECKSUM_PREFIX: &str = "# crc32c ";
/// [`CHECKSUM_PREFIX`] with the preceding newline.
const MARK: &[u8] = b"\n# crc32c ";
/// The length of the checksum line, including the preceding newline but not the final one.
const LEN: usize = MARK.len() + 8;

/// The error message for a missing or wrong checksum line.
pub const BAD_CHECKSUM: &str = "its last line is not the checksum of the rest";

pub fn seal(content: &[u8]) -> Vec<u8> {
    [content, &line(content), b"\n"].concat()
}

/// Returns the content of a sealed file, or `None` if the checksum does not match. The last newline may be missing.
pub fn unseal(sealed: &[u8]) -> Option<&[u8]> {
    let sealed = sealed.strip_suffix(b"\n").unwrap_or(sealed);
    let (content, last) = sealed.split_at(sealed.len().checked_sub(LEN)?);
    (line(content) == last).then_some(content)
}

fn line(content: &[u8]) -> Vec<u8> {
    [MARK, format!("{:08x}", crc32c::crc32c(content)).as_bytes()].concat()
}

/// Writes a sealed file durably, see [`durable::write`].
///
/// # Errors
/// Errors of the file system. The old file is then unchanged.
pub fn write(path: &Path, content: &[u8], mode: u32) -> io::Result<()> {
    durable::write(path, &seal(content), mode)
}

/// Reads a sealed file. Returns `None` if the file does not exist.
///
/// # Errors
/// If the file cannot be read. If it is damaged, the error has the kind `InvalidData` and names the file.
pub fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Ok(sealed) => unseal(&sealed).map(|content| Some(content.to_vec())).ok_or_else(|| damaged(path, BAD_CHECKSUM)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

#[must_use]
pub fn damaged(path: &Path, reason: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("{} is damaged: {reason}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_sealed_is_found_again_and_no_other_bit_or_length() {
        for content in [&b""[..], b"a = 1\n", b"\0\xff"] {
            let sealed = seal(content);
            assert_eq!(unseal(&sealed), Some(content));
            for at in 0..sealed.len() {
                for bit in 0..8 {
                    let mut damaged = sealed.clone();
                    damaged[at] ^= 1 << bit;
                    assert_eq!(unseal(&damaged), None, "byte {at} bit {bit}");
                }
                let whole = at == sealed.len() - 1;
                assert_eq!(unseal(&sealed[..at]), whole.then_some(content), "cut at {at}");
            }
        }
        assert_eq!(seal(b"x"), *b"x\n# crc32c a93c5f93\n");
    }
}

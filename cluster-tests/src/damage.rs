//! Damages files of a node that does not run.

use std::{fs, io, path::Path};

pub use hodei_damage::How;
use rand::{RngExt as _, rngs::SmallRng};

/// How many random offsets are tried until one changes the file.
const MAX_TRIES: u32 = 100;

/// Damages a file at a random offset in the part that has been written. Returns the offset.
///
/// # Errors
/// If the file cannot be read or written, or if no attempt changes it.
pub fn harm(path: &Path, how: How, rng: &mut SmallRng) -> io::Result<u64> {
    let whole = fs::read(path)?;
    for _ in 0..MAX_TRIES {
        let mut bytes = whole.clone();
        let at = rng.random_range(0..hodei_damage::written(&whole).max(1));
        if !bytes.is_empty() {
            how.apply(&mut bytes, at, rng.random_range(0..8));
        }
        // Writing zeros over zeros changes nothing, so try another place.
        if bytes != whole {
            fs::write(path, bytes)?;
            return Ok(at as u64);
        }
    }
    Err(io::Error::other("no damage changes this file"))
}

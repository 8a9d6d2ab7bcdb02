//! The running checksum of a job's log. Agent and node compare it to know that they have the same log
//! (`LogEnd.checksum`).
//!
//! One checksum covers the whole log, because checksums of single batches would not show that a batch is missing. A CRC
//! is enough: agents and nodes are authenticated, and a cryptographic hash would cost more than the rest of the path.

/// How many bytes [`add_all`] buffers before it updates the checksum. The buffer should fit into the L1 cache.
const BUFFER_BYTES: usize = 12 << 10;

/// Adds an entry to the checksum: CRC32C over sequence (u64), kind (u8) and length (u32), little endian, and the data.
pub fn add(checksum: u32, sequence: u64, kind: u8, data: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(checksum, &header(sequence, kind, data)), data)
}

/// [`add`] for many entries. They are copied into one buffer first, because a CRC is several times faster over long
/// inputs.
pub fn add_all<'a>(mut checksum: u32, entries: impl Iterator<Item = (u64, u8, &'a [u8])>) -> u32 {
    let mut buffer = Vec::new();
    for (sequence, kind, data) in entries {
        buffer.extend_from_slice(&header(sequence, kind, data));
        buffer.extend_from_slice(data);
        if buffer.len() >= BUFFER_BYTES {
            checksum = crc32c::crc32c_append(checksum, &buffer);
            buffer.clear();
        }
    }
    crc32c::crc32c_append(checksum, &buffer)
}

fn header(sequence: u64, kind: u8, data: &[u8]) -> [u8; 13] {
    let len = u32::try_from(data.len()).unwrap_or(u32::MAX);
    let mut header = [0; 13];
    header[..8].copy_from_slice(&sequence.to_le_bytes());
    header[8] = kind;
    header[9..].copy_from_slice(&len.to_le_bytes());
    header
}

#[cfg(test)]
mod tests {
    #[test]
    fn it_is_the_one_on_the_wire() {
        let flat = [&1u64.to_le_bytes()[..], &[1], &3u32.to_le_bytes(), b"hi\n"].concat();
        assert_eq!(super::add(0, 1, 1, b"hi\n"), crc32c::crc32c(&flat));
    }

    #[test]
    fn many_entries_have_the_checksum_of_one_after_the_other() {
        let data: Vec<u8> = (0..=255).cycle().take(500).collect();
        let entries = || (0..500).map(|len| (len as u64 + 1, 2, &data[..len]));
        let singly = entries().fold(7, |checksum, (sequence, kind, data)| super::add(checksum, sequence, kind, data));
        assert_eq!(super::add_all(7, entries()), singly);
    }
}

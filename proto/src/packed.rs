//! The format of `WorkerHeartbeat.packed_attempts`. Unlike a list of messages, a gateway can forward it without
//! decoding it.

const ATTEMPT_BYTES: usize = 28;

/// An attempt as `(job id, attempt number, fencing token)`. The fencing token is the log index of its assignment.
pub type Attempt = (u128, u32, u64);

pub fn pack(attempts: impl ExactSizeIterator<Item = Attempt>) -> Vec<u8> {
    let mut packed = Vec::with_capacity(attempts.len() * ATTEMPT_BYTES);
    for (job, number, fence) in attempts {
        packed.extend_from_slice(&job.to_be_bytes());
        packed.extend_from_slice(&number.to_be_bytes());
        packed.extend_from_slice(&fence.to_be_bytes());
    }
    packed
}

/// Returns `None` if the input is truncated.
pub fn unpack(mut packed: &[u8]) -> Option<Vec<Attempt>> {
    let mut attempts = Vec::with_capacity(packed.len() / ATTEMPT_BYTES);
    while !packed.is_empty() {
        let (job, rest) = packed.split_first_chunk()?;
        let (number, rest) = rest.split_first_chunk()?;
        let (fence, rest) = rest.split_first_chunk()?;
        attempts.push((u128::from_be_bytes(*job), u32::from_be_bytes(*number), u64::from_be_bytes(*fence)));
        packed = rest;
    }
    Some(attempts)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_have_a_fixed_layout_and_a_part_of_one_is_refused() {
        let attempts = [(1, 2, 3), (u128::MAX, 1, u64::MAX)];
        let packed = pack(attempts.into_iter());
        assert_eq!((packed.len(), packed[15], packed[19], packed[27]), (56, 1, 2, 3));
        assert_eq!(unpack(&packed).unwrap(), attempts);
        assert_eq!(unpack(&packed[..55]), None);
    }
}

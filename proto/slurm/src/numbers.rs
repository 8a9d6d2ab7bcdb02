//! Slurm's job numbers. `sbatch` chooses an id that ends in the job's number, so nothing has to store it.

use std::ops::Range;

/// Job numbers have eight digits, like the short ids in job lists. They fit into 32 bits, because scripts use them as
/// random seeds.
pub const NUMBERS: Range<u32> = 10_000_000..100_000_000;
const DIGITS: usize = 8;

/// The Slurm number of a job: the last eight digits of its id. If those are not a valid number, as for a job that was
/// retried through the HTTP API, a number is computed from them. The cluster cannot look a job up by such a number.
pub fn of_job(id: &str) -> u32 {
    let end = id.get(id.len().saturating_sub(DIGITS)..).unwrap_or_default();
    let derived = || u32::from_str_radix(end, 16).unwrap_or(0) % (NUMBERS.end - NUMBERS.start) + NUMBERS.start;
    end.parse().ok().filter(|number| NUMBERS.contains(number)).unwrap_or_else(derived)
}

/// The job number of a task, for `%j` and for scratch directories. As in Slurm, the last task has the array's number.
pub fn of_task(array: u32, task: u32, last_task: u32) -> u64 {
    u64::from(array) + u64::from(last_task.saturating_sub(task))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_id_has_a_number_of_eight_digits() {
        assert_eq!(of_job("0199a1b2-c3d4-7e5f-8a9b-0c1d12345678"), 12_345_678);
        assert_eq!(of_job("0199a1b2-c3d4-7e5f-8a9b-0c1d0000000f"), 10_000_015);
        assert_eq!(of_job("0199a1b2-c3d4-7e5f-8a9b-0c1d00000010"), 10_000_016);
        assert_eq!([of_task(10_000_000, 9, 9), of_task(10_000_000, 0, 9)], [10_000_000, 10_000_009]);
    }
}

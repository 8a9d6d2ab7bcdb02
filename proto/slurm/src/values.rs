//! The values of options, in Slurm's notations. An error says what was expected.

use nix::sys::signal::Signal;
use serde::{Deserialize, Serialize};

pub type ParseResult<T> = Result<T, &'static str>;

const MAX_MINUTES: u64 = 366 * 24 * 60;
/// The largest accepted number of tasks, cores, nodes or GPUs. It keeps products of counts and sizes within 64 bits.
pub const MAX_COUNT: u64 = 1_000_000;

pub(crate) fn number(text: &str) -> Option<u64> {
    text.parse::<u32>().ok().filter(|_| !text.starts_with('+')).map(u64::from)
}

pub fn count(text: &str) -> ParseResult<u64> {
    number(text).filter(|count| (1..=MAX_COUNT).contains(count)).ok_or("expected a number from 1 to 1,000,000")
}

/// Parses a node count such as `2` or `2-4`, and returns its minimum.
pub fn nodes(text: &str) -> ParseResult<u64> {
    let (min, max) = text.split_once('-').unwrap_or((text, text));
    count(max).and(count(min))
}

/// Parses a time limit into minutes, rounded up. 0 means no limit.
pub fn minutes(text: &str) -> ParseResult<u64> {
    const EXPECTED: &str = "expected MINUTES, MM:SS, HH:MM:SS, DAYS-HH, DAYS-HH:MM or DAYS-HH:MM:SS, up to 366 days";
    if ["unlimited", "infinite", "-1"].iter().any(|word| text.eq_ignore_ascii_case(word)) {
        return Ok(0);
    }

    let (days, clock) = text.split_once('-').map_or((None, text), |(days, clock)| (Some(days), clock));
    let parts: Vec<_> = clock.split(':').map(number).collect::<Option<_>>().ok_or(EXPECTED)?;
    let units: &[u64] = if days.is_some() || parts.len() == 3 { &[3_600, 60, 1] } else { &[60, 1] };
    let seconds: u64 = parts.iter().zip(units).map(|(part, unit)| part * unit).sum();
    let minutes = days.map_or(Some(0), number).ok_or(EXPECTED)? * 24 * 60 + seconds.div_ceil(60);
    (parts.len() <= units.len() && minutes <= MAX_MINUTES).then_some(minutes).ok_or(EXPECTED)
}

/// Parses a size into MiB, rounded up. All units are powers of 1,024.
pub fn mebibytes(text: &str) -> ParseResult<u64> {
    const EXPECTED: &str = "expected a whole number of MiB, or one with K, M, G or T";
    let (digits, unit) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let kibibytes: u64 = match unit.to_ascii_uppercase().as_str() {
        "K" | "KB" => 1,
        "" | "M" | "MB" => 1 << 10,
        "G" | "GB" => 1 << 20,
        "T" | "TB" => 1 << 30,
        _ => return Err(EXPECTED),
    };
    Ok((number(digits).ok_or(EXPECTED)? * kibibytes).div_ceil(1 << 10))
}

/// Parses `2` or `a100:2` into the type and number of GPUs.
pub fn gpus(text: &str) -> ParseResult<(Option<String>, u64)> {
    let (model, count) = text.split_once(':').map_or((None, text), |(model, count)| (Some(model), count));
    let count = number(count).filter(|count| *count <= MAX_COUNT && model != Some(""));
    Ok((model.map(str::to_owned), count.ok_or("expected [TYPE:]NUMBER, for one type of GPU")?))
}

/// As [`gpus`], for `gpu`, `gpu:2`, `gpu:a100` or `gpu:a100:2`.
pub fn gres(text: &str) -> ParseResult<(Option<String>, u64)> {
    const EXPECTED: &str = "expected gpu[:TYPE][:NUMBER]; Hodei has no other generic resources";
    match text.strip_prefix("gpu:") {
        _ if text == "gpu" => Ok((None, 1)),
        _ if text.eq_ignore_ascii_case("none") => Ok((None, 0)),
        Some(rest) if !rest.contains(',') => gpus(rest).or_else(|_| gpus(&format!("{rest}:1"))).map_err(|_| EXPECTED),
        _ => Err(EXPECTED),
    }
}

/// A signal that warns a job before its time limit (`--signal`).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WarningSignal {
    /// Whether the signal goes to the script instead of the tasks of `srun`.
    pub is_for_script: bool,
    pub signal: i32,
    pub seconds_before: u64,
}

pub fn warning_signal(text: &str) -> ParseResult<WarningSignal> {
    const EXPECTED: &str = "expected [B:]SIGNAL[@SECONDS], such as B:USR1@60";
    let text = text.to_ascii_uppercase();
    let rest = text.trim_start_matches("B:");
    let (name, seconds) = rest.split_once('@').unwrap_or((rest, "60"));
    let (signal, seconds_before) = signal(name).ok().zip(number(seconds)).ok_or(EXPECTED)?;
    Ok(WarningSignal { is_for_script: rest != text, signal: signal as i32, seconds_before })
}

/// Parses a signal such as `10`, `USR1` or `sigusr1`.
pub fn signal(text: &str) -> ParseResult<Signal> {
    let signal = match text.parse::<i32>() {
        Ok(number) => Signal::try_from(number),
        Err(_) => format!("SIG{}", text.to_ascii_uppercase().trim_start_matches("SIG")).parse(),
    };
    signal.map_err(|_| "expected the name or number of a signal")
}

/// Splits the value of `--export` at its commas, except for commas in quoted values.
pub fn exports(text: &str) -> Vec<String> {
    let mut items = Vec::new();
    let mut item = String::new();
    let mut quote = None;
    for character in text.chars().chain([',']) {
        match character {
            _ if quote == Some(character) => quote = None,
            '"' | '\'' if quote.is_none() && item.ends_with('=') => quote = Some(character),
            ',' if quote.is_none() => items.push(std::mem::take(&mut item)),
            _ => item.push(character),
        }
    }

    items.extend(item.strip_suffix(',').map(str::to_owned));
    items.retain(|item| !item.is_empty());
    items
}

/// Formats one number per machine as in `SLURM_TASKS_PER_NODE`: `4(x2),3`.
pub fn per_machine(numbers: &[u64]) -> String {
    let run = |run: &[u64]| if run.len() == 1 { run[0].to_string() } else { format!("{}(x{})", run[0], run.len()) };
    numbers.chunk_by(u64::eq).map(run).collect::<Vec<_>>().join(",")
}

/// Distributes tasks over machines, evenly by default. With `per_machine`, each machine gets that many tasks, as long
/// as one task is left for each remaining machine.
pub fn spread(tasks: u64, machines: u64, per_machine: Option<u64>) -> Vec<u64> {
    let mut left = tasks;
    let share = |remaining: u64| {
        let even = left.div_ceil(remaining);
        let share = per_machine.map_or(even, |max| max.min(left.saturating_sub(remaining - 1)).max(even));
        left -= share;
        share
    };
    (1..=machines).rev().map(share).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tasks_are_spread_over_the_machines() {
        assert_eq!(per_machine(&spread(7, 3, None)), "3,2(x2)");
        assert_eq!(per_machine(&spread(7, 3, Some(3))), "3(x2),1");
        assert_eq!(per_machine(&spread(4, 3, Some(4))), "2,1(x2)");
    }
}

//! Arrays of tasks in job files, and the numbers of their tasks: `1-100`, `0-90:10`, `1,5,7`.

use std::{fmt, str::FromStr};

use hodei_proto::v1;
use hodei_state::array::{MAX_RANGES, MAX_TASKS};
use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, de};

use super::{JobFileError, scalar};

const EXPECTED_RANGES: &str = "expected ranges such as 1-100 or 0-90:10";
const TOO_MANY_TASKS: &str = "expected at most 1,000,000 tasks";

/// An invalid list of task numbers.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct TaskIdsError(String);

impl From<TaskIdsError> for JobFileError {
    fn from(bad: TaskIdsError) -> Self {
        Self::Field { field: "array.ids".to_owned(), problem: bad.0 }
    }
}

/// Many tasks with the same spec. Specify the tasks with one of `count`, `ids` and `entries`. `ids` may also accompany
/// `entries`, to number them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a table with count, ids or entries")]
pub struct Array {
    /// The number of tasks. They are numbered from 1.
    #[serde(default, deserialize_with = "scalar::optional_integer")]
    #[schemars(with = "Option<u32>", range(max = 1_000_000), skip_serializing_if = "Option::is_none")]
    pub count: Option<u32>,
    /// The numbers of the tasks, such as `1-100`, `0-90:10` or `1,5,7`. With `%50` at the end, at most 50 run at once.
    pub ids: Option<Ids>,
    /// Runs one task for each string. The task receives it as `HODEI_ENTRY`.
    pub entries: Option<Vec<String>>,
    /// The maximum number of concurrent tasks; 0 means no limit.
    #[serde(default, deserialize_with = "scalar::integer")]
    #[schemars(with = "u32")]
    pub max_parallel: u32,
    /// After this many failures, the remaining tasks are cancelled; 0 means never.
    #[serde(default, deserialize_with = "scalar::integer")]
    #[schemars(with = "u32")]
    pub max_fails: u32,
}

/// Task numbers, parsed by [`parse_ids`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ids {
    /// The numbers as ranges, in strictly ascending order.
    pub numbers: Vec<v1::TaskNumbers>,
    /// The maximum number of concurrent tasks, from a `%N` suffix.
    pub max_parallel: Option<u32>,
    /// Whether the user wrote the numbers out of order.
    pub were_unsorted: bool,
}

impl Array {
    /// The first of the keys that specify the tasks.
    pub(super) fn tasks_key(&self) -> Option<&'static str> {
        let keys = [
            ("array.entries", self.entries.is_some()),
            ("array.ids", self.ids.is_some()),
            ("array.count", self.count.is_some()),
        ];
        keys.into_iter().find(|(_, is_given)| *is_given).map(|(key, _)| key)
    }

    /// # Errors
    /// The tasks are not specified in exactly one way, or there are none or too many.
    pub(super) fn check(&self) -> Result<(), JobFileError> {
        let bad = |field: &str, problem: &str| {
            Err(JobFileError::Field { field: field.to_owned(), problem: problem.to_owned() })
        };

        // Ignore a redundant `count`, because the specs that Hodei prints contain one.
        let is_redundant = |count: u32| {
            let equals_entries = self.entries.as_ref().is_some_and(|entries| entries.len() == count as usize);
            (count == 0 && self.ids.is_some()) || equals_entries
        };
        let count = self.count.filter(|count| !is_redundant(*count));

        match (count, &self.ids, &self.entries) {
            (Some(0), None, None) => bad("array.count", "expected more than zero"),
            (Some(count), None, None) if count > MAX_TASKS => bad("array.count", TOO_MANY_TASKS),
            (None, None, Some(entries)) if entries.is_empty() => bad("array.entries", "expected at least one string"),
            (None, None, Some(entries)) if entries.len() > MAX_TASKS as usize => bad("array.entries", TOO_MANY_TASKS),
            (None, Some(ids), Some(entries)) if ids.count() != entries.len() => {
                bad("array.ids", "expected one number for each entry")
            }
            (None, Some(ids), Some(_)) if ids.were_unsorted => {
                bad("array.ids", "expected ascending numbers when entries are given")
            }
            (None, Some(ids), _) if ids.max_parallel.is_some() && self.max_parallel > 0 => {
                bad("array.max_parallel", "expected either max_parallel or % in ids")
            }
            (Some(_), None, None) | (None, Some(_), _) | (None, None, Some(_)) => Ok(()),
            _ => bad("array", "expected one of count, ids and entries"),
        }
    }

    pub(super) fn into_proto(self) -> v1::Array {
        let (numbers, max_parallel) = self.ids.map_or_default(|ids| (ids.numbers, ids.max_parallel));
        v1::Array {
            count: self.count.filter(|_| self.entries.is_none()).unwrap_or_default(),
            max_parallel: max_parallel.unwrap_or(self.max_parallel),
            ids: numbers,
            max_fails: self.max_fails,
            entries: self.entries.unwrap_or_default(),
            entries_to_come: None,
        }
    }
}

impl Ids {
    /// Groups task numbers, which must be ascending, into ranges.
    ///
    /// # Errors
    /// The numbers need too many ranges.
    pub fn from_sorted(numbers: &[u32]) -> Result<Self, TaskIdsError> {
        let numbers = group_into_ranges(numbers);
        if numbers.len() > MAX_RANGES {
            return Err(TaskIdsError(format!("expected at most {MAX_RANGES} ranges")));
        }
        Ok(Self { numbers, max_parallel: None, were_unsorted: false })
    }

    /// The number of tasks.
    pub fn count(&self) -> usize {
        self.numbers.iter().map(|range| range.count as usize).sum()
    }
}

impl FromStr for Ids {
    type Err = TaskIdsError;

    fn from_str(text: &str) -> Result<Self, TaskIdsError> {
        let (numbers, max_parallel) = parse_ids(text)?;
        let ranges: Vec<_> = text.split('%').next().unwrap_or_default().split(',').filter_map(range).collect();
        let highest = |range: &IdRange| range.last - (range.last - range.first) % range.step;
        let is_sorted = ranges.is_sorted_by(|range, next| highest(range) < next.first);
        Ok(Self { numbers, max_parallel, were_unsorted: !is_sorted })
    }
}

impl<'de> Deserialize<'de> for Ids {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(IdsVisitor)
    }
}

struct IdsVisitor;

impl de::Visitor<'_> for IdsVisitor {
    type Value = Ids;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ranges such as 1-100 or 0-90:10")
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<Ids, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<Ids, E> {
        self.visit_str(&number.to_string())
    }

    /// Accepts `7.0` as the task number 7, because some programs write every number with a decimal point.
    fn visit_f64<E: de::Error>(self, number: f64) -> Result<Ids, E> {
        self.visit_str(&number.to_string())
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Ids, E> {
        text.parse().map_err(E::custom)
    }
}

/// Parses task numbers such as `1-100,200%50`. Returns the sorted ranges, and the concurrency limit after `%`, if any.
///
/// # Errors
/// The syntax is invalid, a number is repeated, or there are too many tasks or ranges.
pub fn parse_ids(text: &str) -> Result<(Vec<v1::TaskNumbers>, Option<u32>), TaskIdsError> {
    let bad = |problem: &str| TaskIdsError(problem.to_owned());
    let (ranges, max_parallel) = match text.split_once('%') {
        Some((ranges, max)) => (ranges, Some(number(max).filter(|max| *max > 0).ok_or_else(|| bad(EXPECTED_RANGES))?)),
        None => (text, None),
    };

    let mut numbers = Vec::new();
    for text in ranges.split(',') {
        let IdRange { first, last, step } = range(text).ok_or_else(|| bad(EXPECTED_RANGES))?;
        if (last - first) / step >= MAX_TASKS - numbers.len() as u32 {
            return Err(bad(TOO_MANY_TASKS));
        }
        numbers.extend((first..=last).step_by(step as usize));
    }

    numbers.sort_unstable();
    if let Some(duplicate) = numbers.windows(2).find(|pair| pair[0] == pair[1]) {
        return Err(TaskIdsError(format!("expected each number once, but {} appears twice", duplicate[0])));
    }
    Ok((Ids::from_sorted(&numbers)?.numbers, max_parallel))
}

struct IdRange {
    first: u32,
    last: u32,
    step: u32,
}

/// Parses a single range: `7`, `1-100` or `0-90:10`.
fn range(text: &str) -> Option<IdRange> {
    let Some((first, rest)) = text.split_once('-') else {
        let only = number(text)?;
        return Some(IdRange { first: only, last: only, step: 1 });
    };

    let (last, step) = rest.split_once(':').unwrap_or((rest, "1"));
    let first = number(first)?;
    let last = number(last)?;
    let step = number(step)?;
    (first <= last && step > 0).then_some(IdRange { first, last, step })
}

fn number(text: &str) -> Option<u32> {
    let text = text.trim();
    text.parse().ok().filter(|_| text.bytes().all(|byte| byte.is_ascii_digit()))
}

/// Groups ascending numbers into ranges.
fn group_into_ranges(mut numbers: &[u32]) -> Vec<v1::TaskNumbers> {
    let mut ranges = Vec::new();
    while let Some(&first) = numbers.first() {
        let count = match evenly_spaced_len(numbers) {
            // Prefer `1,10-20` to `1-10:9,11-20`: leave the second number to the longer range that it begins.
            2 if numbers[1] - first > 1 && evenly_spaced_len(&numbers[1..]) > 2 => 1,
            count => count,
        };
        let step = if count > 1 { numbers[1] - first } else { 1 };
        ranges.push(v1::TaskNumbers { first, step, count: count as u32 });
        numbers = &numbers[count..];
    }
    ranges
}

/// The length of the longest evenly spaced prefix.
fn evenly_spaced_len(numbers: &[u32]) -> usize {
    let Some([first, second]) = numbers.get(..2) else { return numbers.len() };
    1 + numbers.windows(2).take_while(|pair| pair[1] - pair[0] == second - first).count()
}

/// Formats task numbers in the syntax of [`parse_ids`].
pub fn ids_text(ids: &[v1::TaskNumbers]) -> String {
    let range = |v1::TaskNumbers { first, step, count }: &v1::TaskNumbers| {
        let last = first.saturating_add(step.saturating_mul(count.saturating_sub(1)));
        match (count, step) {
            (0 | 1, _) => first.to_string(),
            (_, 1) => format!("{first}-{last}"),
            (2, _) => format!("{first},{last}"),
            _ => format!("{first}-{last}:{step}"),
        }
    };
    ids.iter().map(range).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobfile::parse;

    #[test]
    fn ids_are_read_as_they_are_shown() {
        for (text, shown, max_parallel) in [
            ("1-100", "1-100", None),
            ("0-90:10", "0-90:10", None),
            ("0-95:10", "0-90:10", None),
            ("1,5,7", "1,5,7", None),
            ("7", "7", None),
            ("1-1000%50", "1-1000", Some(50)),
            (" 9 , 1-3, 4 - 8 ", "1-9", None),
            ("0-90:10,5-95:10", "0-95:5", None),
            ("20,1,10-12", "1,10-12,20", None),
            ("4294967290-4294967295", "4294967290-4294967295", None),
            ("1-1000000", "1-1000000", None),
        ] {
            let (ids, max) = parse_ids(text).unwrap();
            assert_eq!((ids_text(&ids).as_str(), max), (shown, max_parallel), "{text}");
            assert_eq!(parse_ids(shown).unwrap().0, ids, "{text}");
        }
        assert_eq!(parse_ids("0-90:10").unwrap().0, [v1::TaskNumbers { first: 0, step: 10, count: 10 }]);
    }

    #[test]
    fn wrong_ids_are_refused() {
        let scattered: Vec<_> = (0..=400).map(|at: u32| (at * at * at).to_string()).collect();
        for (text, problem) in [
            ("5-1", EXPECTED_RANGES),
            ("", EXPECTED_RANGES),
            ("1,,2", EXPECTED_RANGES),
            ("1-9:0", EXPECTED_RANGES),
            ("+1", EXPECTED_RANGES),
            ("1-9%", EXPECTED_RANGES),
            ("5000000000", EXPECTED_RANGES),
            ("0-1000000", TOO_MANY_TASKS),
            ("1-600000,600001-1000001", TOO_MANY_TASKS),
            ("0-4294967295", TOO_MANY_TASKS),
            ("1-5,3", "expected each number once, but 3 appears twice"),
            (&scattered.join(","), "expected at most 100 ranges"),
        ] {
            let bad = JobFileError::from(parse_ids(text).unwrap_err());
            assert_eq!(bad.to_string(), format!("array.ids: {problem}"), "{text}");
        }
    }

    #[test]
    fn one_way_says_which_tasks_there_are() {
        let array = |text: &str| parse(&format!("{{\"array\": {text}}}")).map(|file| file.into_spec().array.unwrap());
        let ids = array(r#"{"ids": "1-9%2", "max_fails": 3}"#).unwrap();
        assert_eq!((ids_text(&ids.ids).as_str(), ids.max_parallel, ids.max_fails, ids.count), ("1-9", 2, 3, 0));
        assert_eq!(array(r#"{"ids": 7}"#), array(r#"{"ids": "7"}"#));
        assert_eq!(array(r#"{"entries": ["a", "b"]}"#).unwrap().entries, ["a", "b"]);
        assert_eq!(array(r#"{"count": 5, "max_parallel": 2}"#).unwrap().count, 5);
        for (text, expected) in [
            ("{}", "array: expected one of count, ids and entries"),
            (r#"{"count": 1, "ids": 1}"#, "array: expected one of count, ids and entries"),
            (r#"{"ids": "1,3", "entries": ["a"]}"#, "array.ids: expected one number for each entry"),
            (r#"{"count": 0}"#, "array.count: expected more than zero"),
            (r#"{"count": 1000001}"#, "array.count: expected at most 1,000,000 tasks"),
            (r#"{"entries": []}"#, "array.entries: expected at least one string"),
            (r#"{"ids": "5-1"}"#, "array.ids: expected ranges such as 1-100 or 0-90:10"),
            (r#"{"ids": "1-9%2", "max_parallel": 3}"#, "array.max_parallel: expected either max_parallel or % in ids"),
        ] {
            assert_eq!(array(text).unwrap_err().to_string(), expected);
        }
    }
}

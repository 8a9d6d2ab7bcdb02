//! Translates selected rows back to the jobs that a command changes.

use std::collections::HashMap;

use hodei_slurm::{
    filter::{Filter, JobRef},
    row::{Row, State},
};

use super::table::Entry;
use crate::exit::Failure;

/// A job, a whole array, or one task.
#[derive(Debug, PartialEq, Eq)]
pub struct Target {
    /// The id in Slurm's notation.
    pub id: String,
    /// The selector for Hodei's requests.
    pub selector: String,
    pub is_pending: bool,
}

/// Returns the selected jobs that have not ended, and the numbers in `filter` that match no such job.
///
/// # Errors
/// A number in `filter` matches several jobs.
pub fn select(entries: &[Entry], filter: &Filter) -> Result<(Vec<Target>, Vec<u64>), Failure> {
    // Group the job ids of the command line, such as `7` and `7_3`, by their job number.
    let mut filters_by_number: HashMap<u64, Filter> = HashMap::new();
    for job in &filter.jobs {
        filters_by_number.entry(job.number).or_default().jobs.push(job.clone());
    }

    // Maps each job number of the command line to the Hodei id of the job that it has matched.
    let mut ids_by_number: HashMap<u64, &str> = HashMap::new();
    let mut targets = Vec::new();
    for entry in entries {
        let live_rows: Vec<_> = entry.rows.iter().filter(|row| !row.state.has_ended()).collect();
        let jobs = references_to(entry, &live_rows, &filters_by_number);
        let is_excluded_by_ids = jobs.is_empty() && !filters_by_number.is_empty();
        if live_rows.is_empty() || is_excluded_by_ids {
            continue;
        }

        // Job numbers can collide. Fail instead of changing the wrong job.
        for job in &jobs {
            let earlier_match = ids_by_number.insert(job.number, &entry.id);
            if let Some(other) = earlier_match.filter(|other| *other != entry.id) {
                let advice = "give one of these ids to `hodei-node job`";
                return Err(Failure::other(format!("{} means both {other} and {}; {advice}", job.number, entry.id)));
            }
        }

        // Target the whole job if all of its live rows are selected, and single tasks otherwise.
        let names_whole_job =
            jobs.is_empty() || jobs.iter().any(|job| job.is_whole_job() && job.number == entry.number);
        let selected_rows = filter.with_jobs(jobs).select(live_rows.iter().copied());
        let selects_all_rows = selected_rows.iter().eq(live_rows.iter().copied());
        if names_whole_job && selects_all_rows {
            let is_pending = selected_rows.iter().any(|row| row.state == State::Pending);
            targets.push(Target { id: entry.number.to_string(), selector: entry.id.clone(), is_pending });
        } else {
            targets.extend(selected_rows.iter().flat_map(|row| tasks(entry, row)));
        }
    }

    let mut missing: Vec<_> =
        filters_by_number.into_keys().filter(|number| !ids_by_number.contains_key(number)).collect();
    missing.sort_unstable();
    Ok((targets, missing))
}

/// The job arguments that refer to this entry or one of its `rows`. Looking them up by number avoids comparing
/// thousands of arguments with thousands of jobs.
fn references_to(entry: &Entry, rows: &[&Row], filters_by_number: &HashMap<u64, Filter>) -> Vec<JobRef> {
    let mut numbers: Vec<_> = rows.iter().map(|row| row.number).chain([entry.number]).collect();
    numbers.sort_unstable();
    numbers.dedup();
    numbers.iter().filter_map(|number| filters_by_number.get(number)).flat_map(|filter| filter.jobs.clone()).collect()
}

/// The tasks of an array that have started and not ended.
pub fn started_tasks(entry: &Entry) -> Vec<Target> {
    let is_started = |row: &&Row| !row.state.has_ended() && row.array.as_ref().is_some_and(|array| !array.is_range);
    entry.rows.iter().filter(is_started).flat_map(|row| tasks(entry, row)).collect()
}

fn tasks<'a>(entry: &'a Entry, row: &'a Row) -> impl Iterator<Item = Target> + 'a {
    row.array.iter().flat_map(|array| &array.tasks).map(|task| Target {
        id: format!("{}_{task}", entry.number),
        selector: format!("{}[{task}]", entry.id),
        is_pending: row.state == State::Pending,
    })
}

#[cfg(test)]
mod tests {
    use hodei_slurm::row::Array;

    use super::*;

    #[test]
    fn an_array_is_one_target_only_if_all_of_it_is_meant() {
        let range = Array { number: 10, tasks: vec![2, 3], is_range: true, max_parallel: 0 };
        let running = Row { number: 12, array: Some(Array::task(10, 1)), state: State::Running, ..Row::default() };
        let entry = |id: &str, number, rows| Entry { id: id.to_owned(), number, rows };
        let single = |id, number, state| entry(id, number, vec![Row { number, state, ..Row::default() }]);
        let entries = [
            entry("a", 10, vec![running, Row { number: 10, array: Some(range), ..Row::default() }]),
            single("b", 20, State::Failed),
            single("c", 30, State::Running),
            single("d", 30, State::Pending),
        ];
        let select = |ids, states| {
            let (targets, missing) =
                select(&entries, &Filter { jobs: JobRef::list(ids).unwrap(), states, ..Filter::default() })?;
            let selectors: Vec<_> = targets.into_iter().map(|target| target.selector).collect();
            Ok::<_, Failure>(format!("{} {missing:?}", selectors.join(" ")))
        };
        assert_eq!(select("10,20,99", None).unwrap(), "a [20, 99]");
        assert_eq!(select("12,10_3", None).unwrap(), "a[1] a[3] []");
        assert_eq!(select("", Some(vec![State::Pending])).unwrap(), "a[2] a[3] d []");
        assert!(select("30", None).unwrap_err().message.starts_with("30 means both c and d"));
    }
}

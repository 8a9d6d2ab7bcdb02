//! Selects the rows that a command applies to.

use crate::{
    getopt::ParsedArgs,
    hostlist,
    row::{Row, State},
    values::number,
};

/// A job as a command line names it: `7`, `7_3`, `7_[1-3,5]` or `7.batch`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JobRef {
    pub number: u64,
    /// The task ranges, each as `[first, last, step]`. Empty: the whole job.
    ranges: Vec<[u64; 3]>,
    pub step: Option<String>,
}

impl JobRef {
    /// Parses a comma-separated list of jobs.
    ///
    /// # Errors
    /// If an item is not a job id.
    pub fn list(text: &str) -> Result<Vec<Self>, String> {
        let mut in_brackets = false;
        let items = text.split(|character| {
            in_brackets = (in_brackets || character == '[') && character != ']';
            matches!(character, ',' | ' ') && !in_brackets
        });
        let parse = |item| Self::parse(item).ok_or_else(|| format!("Invalid job id: {item}"));
        items.filter(|item| !item.is_empty()).map(parse).collect()
    }

    fn parse(text: &str) -> Option<Self> {
        let (text, step) = text.split_once('.').map_or((text, None), |(job, step)| (job, Some(step.to_owned())));
        let (job, tasks) = text.split_once('_').unwrap_or((text, "*"));

        let range = |range: &str| {
            let (range, step) = range.split_once(':').unwrap_or((range, "1"));
            let (first, last) = range.split_once('-').unwrap_or((range, range));
            Some([number(first)?, number(last)?, number(step)?])
                .filter(|[first, last, step]| first <= last && *step > 0)
        };

        let ranges = match tasks.strip_prefix('[') {
            _ if tasks == "*" => Vec::new(),
            // Ignore a concurrency limit, as in `7_[1-9%2]`, so that ids can be copied from `squeue`.
            Some(list) => list.strip_suffix(']')?.split('%').next()?.split(',').map(range).collect::<Option<_>>()?,
            None => vec![range(tasks)?],
        };
        Some(Self { number: number(job)?, ranges, step })
    }

    pub fn is_whole_job(&self) -> bool {
        self.ranges.is_empty()
    }

    pub fn has_task(&self, task: u32) -> bool {
        let task = u64::from(task);
        let has =
            |[first, last, step]: &[u64; 3]| (*first..=*last).contains(&task) && (task - first).is_multiple_of(*step);
        self.is_whole_job() || self.ranges.iter().any(has)
    }

    /// Whether this reference matches the row or one of the row's tasks.
    pub fn matches(&self, row: &Row) -> bool {
        match &row.array {
            Some(array) if array.number == self.number => array.tasks.iter().any(|task| self.has_task(*task)),
            _ => self.is_whole_job() && row.number == self.number,
        }
    }
}

/// The criteria that a row must meet. An empty list matches all rows.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Filter {
    pub jobs: Vec<JobRef>,
    pub names: Vec<String>,
    /// Names or uids.
    pub users: Vec<String>,
    pub only_mine: bool,
    pub partitions: Vec<String>,
    pub accounts: Vec<String>,
    pub hosts: Vec<String>,
    /// The states to select. `None` selects all.
    pub states: Option<Vec<State>>,
}

impl Filter {
    /// Reads the filter options that Slurm's commands share. If `--jobs` is repeated, all its values count. For other
    /// options, the last value wins.
    pub(crate) fn read(parsed: &ParsedArgs) -> Result<Self, String> {
        let jobs: Vec<_> =
            parsed.options.iter().filter(|(name, _)| *name == "jobs").map(|(_, ids)| ids.as_str()).collect();
        Ok(Self {
            jobs: JobRef::list(&jobs.join(","))?,
            names: list(parsed, "name"),
            users: list(parsed, "user"),
            only_mine: parsed.has("me"),
            partitions: list(parsed, "partition"),
            accounts: list(parsed, "account"),
            hosts: parsed.read("nodelist", hostlist::expand)?.unwrap_or_default(),
            states: parsed.get("states").map(State::list).transpose()?,
        })
    }

    /// The same filter for other jobs.
    #[must_use]
    pub fn with_jobs(&self, jobs: Vec<JobRef>) -> Self {
        Self {
            jobs,
            names: self.names.clone(),
            users: self.users.clone(),
            only_mine: self.only_mine,
            partitions: self.partitions.clone(),
            accounts: self.accounts.clone(),
            hosts: self.hosts.clone(),
            states: self.states.clone(),
        }
    }

    /// Whether a row matches by name, user, partition and account. These are the same for all tasks of a job.
    pub fn matches_job(&self, row: &Row) -> bool {
        let has = |list: &[String], value: &String| list.is_empty() || list.contains(value);
        has(&self.names, &row.name)
            && (self.users.is_empty() || row.user_aliases.iter().any(|alias| self.users.contains(alias)))
            && (row.is_mine || !self.only_mine)
            && has(&self.partitions, &row.partition)
            && has(&self.accounts, &row.account)
    }

    /// Returns the rows that match. A row that stands for several array tasks keeps only the tasks that are named.
    pub fn select<'a>(&self, rows: impl IntoIterator<Item = &'a Row>) -> Vec<Row> {
        // A tool may name thousands of jobs, so look them up by binary search.
        let mut jobs: Vec<_> = self.jobs.iter().collect();
        jobs.sort_by_key(|job| job.number);
        let refs_to = |number| {
            let from = jobs.partition_point(|job| job.number < number);
            jobs[from..].iter().take_while(move |job| job.number == number)
        };

        let mut selected = Vec::new();
        for row in rows {
            let job_number = row.array.as_ref().map_or(row.number, |array| array.number);
            let is_selected = self.matches_job(row)
                && self.states.as_ref().is_none_or(|states| states.contains(&row.state))
                && (self.hosts.is_empty() || row.hosts.iter().any(|host| self.hosts.contains(host)))
                && (jobs.is_empty() || refs_to(job_number).chain(refs_to(row.number)).any(|job| job.matches(row)));
            if !is_selected {
                continue;
            }

            // If only some tasks of a row such as `7_[1-9]` are named, narrow the row to those.
            let is_whole = jobs.is_empty() || refs_to(job_number).any(|job| job.is_whole_job());
            let mut row = row.clone();
            if let Some(range) = row.array.as_mut().filter(|array| array.is_range && !is_whole) {
                range.tasks.retain(|task| refs_to(job_number).any(|job| job.has_task(*task)));
                range.is_range = range.tasks.len() > 1;
                range.max_parallel = 0;
            }
            selected.push(row);
        }
        selected
    }
}

/// The comma-separated items of an option's last value.
pub(crate) fn list(parsed: &ParsedArgs, option: &str) -> Vec<String> {
    parsed.get(option).unwrap_or_default().split(',').filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::row::tests::examples;

    #[test]
    fn ids_select_jobs_and_tasks() {
        for (ids, expected) in [
            ("2,1.batch", "1 2"),
            ("20", "20_1 20_[2-4,6%1]"),
            ("25", "20_1"),
            ("20_3", "20_3"),
            ("20_[1-3,6%1],3", "3 20_1 20_[2-3,6]"),
            ("20_[2-6:4]", "20_[2,6]"),
            ("20_5,1_1,99", ""),
        ] {
            let filter = Filter { jobs: JobRef::list(ids).unwrap(), ..Filter::default() };
            assert_eq!(filter.select(&examples()).iter().map(Row::id).collect::<Vec<_>>().join(" "), expected, "{ids}");
        }
        for wrong in ["x", "7_", "7_[3", "7_[3-1]", "7_[1-3:0]", "-7", "99999999999"] {
            assert!(JobRef::list(wrong).is_err(), "{wrong}");
        }
    }
}

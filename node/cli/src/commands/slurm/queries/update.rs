//! Translates the arguments of `scontrol update`.

use hodei_api_types::json::timeout_ms;
use hodei_proto::v1::{JobSelector, UpdateJobRequest};
use hodei_slurm::values;

use super::{
    table::Entry,
    targets::{Target, started_tasks},
};
use crate::{client::Client, commands::job::status::get::get, exit::Failure, output};

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Update {
    /// Lists of job ids.
    pub jobs: Vec<String>,
    time_limit: Option<TimeLimit>,
    throttle: Option<u32>,
}

/// A new time limit, in milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TimeLimit {
    /// 0 means unlimited.
    Absolute(u64),
    Relative(i64),
}

impl Update {
    pub fn parse(words: &[String]) -> Result<Self, String> {
        let mut update = Self::default();
        let mut words = words.iter().map(String::as_str);
        while let Some(word) = words.next() {
            // Slurm also accepts `job 7`.
            let pair = word.split_once('=').or_else(|| Some((word, words.next()?)));
            let (key, value) = pair.ok_or_else(|| format!("{word}: expected KEY=VALUE"))?;

            match key.to_ascii_lowercase().as_str() {
                "job" | "jobid" => update.jobs.push(value.to_owned()),
                "timelimit" => update.time_limit = Some(TimeLimit::parse(value)?),
                "timelimit+" => update.time_limit = Some(TimeLimit::parse(&format!("+{value}"))?),
                "timelimit-" => update.time_limit = Some(TimeLimit::parse(&format!("-{value}"))?),
                "arraytaskthrottle" => {
                    update.throttle = Some(value.parse().map_err(|_| "ArrayTaskThrottle: expected a number")?);
                }
                _ => return Err(format!("{key}: Hodei updates only a job's TimeLimit and ArrayTaskThrottle")),
            }
        }

        if update.time_limit.is_none() && update.throttle.is_none() {
            return Err("expected TimeLimit or ArrayTaskThrottle".to_owned());
        }
        Ok(update)
    }

    /// The update of each job. As in Slurm, an array's time limit also reaches its started tasks. They come first, so
    /// that the array's update warns of any task that has started in between.
    pub fn steps(&self, entries: &[Entry], targets: Vec<Target>) -> Vec<(Self, Target)> {
        let step = |throttle| Self { jobs: Vec::new(), time_limit: self.time_limit, throttle };

        let mut steps = Vec::new();
        for target in targets {
            if self.time_limit.is_some()
                && let Some(entry) = entries.iter().find(|entry| entry.id == target.selector)
            {
                steps.extend(started_tasks(entry).into_iter().map(|task| (step(None), task)));
            }
            steps.push((step(self.throttle), target));
        }
        steps
    }

    /// Updates one job. The request has an absolute timeout, so repeating it after an election adds no time twice.
    pub async fn apply(&self, client: &Client, selector: String) -> Result<(), Failure> {
        let timeout_ms = match self.time_limit {
            None => None,
            Some(TimeLimit::Absolute(ms)) => Some(ms),
            Some(TimeLimit::Relative(change_ms)) => {
                let job = get(client, &selector, false).await?;
                Some(add(timeout_ms(&job), change_ms).map_err(Failure::other)?)
            }
        };

        let job = Some(JobSelector { text: selector });
        let request = UpdateJobRequest { job, timeout_ms, max_parallel: self.throttle, ..UpdateJobRequest::default() };
        output::warn(&client.write(&request).await?.warnings);
        Ok(())
    }
}

impl TimeLimit {
    fn parse(text: &str) -> Result<Self, String> {
        let change = text.strip_prefix(['+', '-']);
        let minutes = values::minutes(change.unwrap_or(text)).map_err(|expected| format!("TimeLimit: {expected}"))?;
        let ms = minutes * 60_000;

        match change {
            None => Ok(Self::Absolute(ms)),
            Some(_) if ms == 0 => Err("TimeLimit: expected a change of at least one minute".to_owned()),
            Some(_) if text.starts_with('-') => Ok(Self::Relative(-ms.cast_signed())),
            Some(_) => Ok(Self::Relative(ms.cast_signed())),
        }
    }
}

fn add(timeout_ms: Option<u64>, change_ms: i64) -> Result<u64, &'static str> {
    let timeout_ms = timeout_ms.ok_or("TimeLimit: the job has no time limit to change")?;
    timeout_ms.checked_add_signed(change_ms).filter(|ms| *ms > 0).ok_or("TimeLimit: no time would be left")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<Update, String> {
        Update::parse(&line.split(' ').map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn time_limits_are_absolute_or_relative() {
        for (line, limit) in [
            ("JobId=7 TimeLimit=1-00", TimeLimit::Absolute(86_400_000)),
            ("job 7 timelimit=UNLIMITED", TimeLimit::Absolute(0)),
            ("TimeLimit+=2 job=7", TimeLimit::Relative(120_000)),
            ("JobId=7 TimeLimit=+1:00:00", TimeLimit::Relative(3_600_000)),
            ("JobId=7 TimeLimit-=1", TimeLimit::Relative(-60_000)),
        ] {
            assert_eq!(parse(line), Ok(Update { jobs: vec!["7".to_owned()], time_limit: Some(limit), throttle: None }));
        }
        assert_eq!(add(Some(120_000), -60_000), Ok(60_000));
        assert!(add(Some(60_000), -60_000).is_err() && add(None, 60_000).is_err());
    }

    #[test]
    fn other_keys_and_bad_values_are_rejected() {
        assert_eq!(parse("JobId=7 ArrayTaskThrottle=3").unwrap().throttle, Some(3));
        assert!(parse("JobId=7 TimeLimit=5 Partition=gpu").unwrap_err().starts_with("Partition: "));
        for line in ["JobId=7", "TimeLimit", "TimeLimit=soon", "TimeLimit+=UNLIMITED", "ArrayTaskThrottle=-1"] {
            assert!(parse(line).is_err(), "{line}");
        }
    }
}

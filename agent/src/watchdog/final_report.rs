//! The final report: if no agent is connected when a job ends, the watchdog writes the outcome to the attempt's record
//! directory for the next agent. Until an agent has confirmed the outcome, the watchdog also keeps a
//! [`PreliminaryReport`] in its own directory.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::Path,
};

use serde::{Deserialize, Serialize};

use super::wire::JobEnd;
use crate::{
    host::disk,
    log::{
        output::{self, Output},
        progress::Progress,
    },
    process::start_error::StartError,
    seal,
};

/// The file name of a final report.
pub const NAME: &str = "ended";
/// The file name prefix of preliminary reports.
const PRELIMINARY_PREFIX: &str = "note";
/// Preliminary reports are padded with spaces to one of these lengths, so that the next one can overwrite the file in
/// place. Killing the watchdog cannot tear a write within one page. The second length has room for an output file.
const PRELIMINARY_LENS: [usize; 2] = [480, 4064];

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttemptOutcome {
    /// The job ran, and no process of it is left.
    Ended(JobEnd),
    /// The job was never started and never will be.
    NotStarted(StartError),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinalReport {
    #[serde(rename = "fallen")]
    pub outcome: AttemptOutcome,
    /// How much of the job's output is in the spool. The rest is in the files that [`output::read_remainder`] reads.
    /// `None` in a [`PreliminaryReport`], which saves no output.
    pub progress: Option<Progress>,
    /// The name of the attempt. Files of older versions lack this field and the checksums.
    #[serde(default)]
    attempt: Option<String>,
    /// The CRC-32C of both files that [`output::read_remainder`] reads, to detect a file that is missing or belongs to
    /// another attempt.
    #[serde(default)]
    rest: Option<[u32; 2]>,
    /// Whether the watchdog has verified that the job's values contain no secret. The next agent cannot check this,
    /// because it does not know the secrets.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub values_checked: bool,
}

impl FinalReport {
    /// Writes the final report durably, with the output that no agent has read.
    pub fn write(
        dir: &Path,
        outcome: &AttemptOutcome,
        output: Option<&Output>,
        values_checked: bool,
    ) -> io::Result<()> {
        if let AttemptOutcome::Ended(end) = outcome {
            output::save_whole(dir, end.output.streams())?;
        }
        let progress = output.map(|output| output.save_remainder(dir)).transpose()?.unwrap_or_default();
        let rest = Some(checksums(&output::read_remainder(dir)?));

        let report = Self {
            outcome: outcome.clone(),
            progress: Some(progress),
            attempt: Some(name_of(dir)?),
            rest,
            values_checked,
        };
        disk::write_json(&dir.join(NAME), &report)
    }

    /// Reads the report that a watchdog has left; `None` if there is none.
    ///
    /// # Errors
    /// Of kind `InvalidData` if the report is damaged or belongs to another attempt.
    pub fn read(dir: &Path) -> io::Result<Option<Self>> {
        let path = dir.join(NAME);
        let Some(report) = disk::read_json::<Self>(&path)? else { return Ok(None) };
        match &report.attempt {
            Some(attempt) if *attempt != name_of(dir)? => {
                Err(disk::damaged(&path, &format!("it belongs to attempt {attempt}")))
            }
            _ => Ok(Some(report)),
        }
    }

    /// Reads the unspooled stdout and stderr that the watchdog wrote with this report.
    ///
    /// # Errors
    /// Of kind `InvalidData` if a part of it is missing, is damaged or belongs to another attempt.
    pub fn unspooled_output(&self, dir: &Path) -> io::Result<[Vec<u8>; 2]> {
        let rest = output::read_remainder(dir)?;
        if self.rest.is_some_and(|written| written != checksums(&rest)) {
            return Err(disk::damaged(dir, "rest-out or rest-err is missing or was changed"));
        }
        Ok(rest)
    }
}

/// A file with a job's outcome, in case agent and watchdog are both killed before the agent has stored the result. It
/// survives a crash of the machine only after [`PreliminaryReport::sync`].
#[derive(Debug)]
pub struct PreliminaryReport {
    name: String,
    /// The file and the padded length of its report, if it can be overwritten.
    file: Option<(File, usize)>,
}

impl PreliminaryReport {
    /// `number` distinguishes the report from others in the same directory.
    pub fn numbered(number: usize) -> Self {
        Self { name: format!("{PRELIMINARY_PREFIX}-{number}"), file: None }
    }

    /// Writes an attempt's outcome to the watchdog's directory, without a sync. `attempt` is the full name.
    pub fn write(&mut self, dir: &Path, attempt: &str, outcome: &AttemptOutcome) -> io::Result<()> {
        let outcome = outcome.clone();
        let attempt = Some(attempt.to_owned());
        let mut json =
            serde_json::to_vec(&FinalReport { outcome, progress: None, attempt, rest: None, values_checked: false })?;

        // Overwrite the previous report in place if possible, which is cheaper than replacing the file.
        if let Some((file, len)) = &self.file
            && json.len() <= *len
        {
            json.resize(*len, b' ');
            return file.write_all_at(&seal::seal(&json), 0);
        }

        let padded_len = PRELIMINARY_LENS.into_iter().find(|len| json.len() <= *len);
        json.resize(padded_len.unwrap_or(json.len()), b' ');
        let path = dir.join(&self.name);
        self.file = None;
        disk::write_unsynced(&path, &json)?;
        if let Some(len) = padded_len {
            self.file = Some((File::options().write(true).open(path)?, len));
        }
        Ok(())
    }

    /// Makes the report durable.
    pub fn sync(&self, dir: &Path) -> io::Result<()> {
        File::open(dir.join(&self.name))?.sync_all()?;
        disk::sync_dir(dir)
    }

    /// Reads the preliminary report of `attempt`, if there is one.
    ///
    /// # Errors
    /// Of kind `InvalidData` if no readable report matches and a damaged one exists, which may be the attempt's.
    pub fn read(dir: &Path, attempt: &str) -> io::Result<Option<FinalReport>> {
        let entries = match fs::read_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            entries => entries?,
        };

        let mut damaged = None;
        for entry in entries {
            let path = entry?.path();
            let is_report =
                path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(PRELIMINARY_PREFIX.as_bytes()));
            // Only temporary files have an extension.
            if !is_report || path.extension().is_some() {
                continue;
            }

            match disk::read_json::<FinalReport>(&path) {
                Ok(Some(report)) if report.attempt.as_deref() == Some(attempt) => return Ok(Some(report)),
                Ok(_) => {}
                Err(error) => damaged = Some(error),
            }
        }

        damaged.map_or(Ok(None), Err)
    }
}

fn checksums(rest: &[Vec<u8>; 2]) -> [u32; 2] {
    [crc32c::crc32c(&rest[0]), crc32c::crc32c(&rest[1])]
}

/// The name of an attempt's directory. The path is resolved first, because the watchdog knows its directory as `.`.
fn name_of(dir: &Path) -> io::Result<String> {
    let dir = dir.canonicalize()?;
    Ok(dir.file_name().unwrap_or_default().to_string_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json_fixtures::{assert_rewritten, assert_round_trip};

    #[test]
    fn the_json_of_a_final_report_is_stable() {
        assert_round_trip::<FinalReport>(
            r#"{"fallen":{"Ended":{"cause":"Itself", "status":0, "out_of_memory":false, "usage":{"user_ms":1,
                "system_ms":2, "largest_kib":3}, "group_killed":false}}, "progress":{"last_sequence":1, "lines":2,
                "dropped":3, "bytes":4, "checksum":5, "owed":6, "taken":[7, 8], "unfinished":[true, false]},
                "attempt":"a", "rest":[1, 2], "values_checked":true}"#,
        );
    }

    #[test]
    fn a_final_report_without_the_newer_fields_is_read() {
        assert_rewritten::<FinalReport>(
            r#"{"fallen":{"NotStarted":{"obstacle":"NotFound", "message":"m"}}, "progress":{"last_sequence":1,
                "lines":2, "dropped":3, "bytes":4, "checksum":5, "owed":6, "taken":[7, 8]}}"#,
            r#"{"fallen":{"NotStarted":{"obstacle":"NotFound", "message":"m"}}, "progress":{"last_sequence":1,
                "lines":2, "dropped":3, "bytes":4, "checksum":5, "owed":6, "taken":[7, 8], "unfinished":[false,
                false]}, "attempt":null, "rest":null}"#,
        );
    }
}

//! The final report: if no agent is connected when a job ends, the watchdog writes the end of the job to the attempt's
//! record for the next agent. Until an agent has confirmed the end, the watchdog also keeps a [`Note`] of it in its own
//! directory.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::Path,
};

use serde::{Deserialize, Serialize};

use super::wire::End;
use crate::{
    host::disk,
    log::{
        output::{self, Output},
        progress::Progress,
    },
    process::not_started::NotStarted,
    seal,
};

/// The name of the file.
pub const NAME: &str = "ended";
/// The prefix of the names of files with notes.
const NOTE: &str = "note";
/// The usual length of a note. Shorter notes are padded with spaces, so that the next note can overwrite them. One
/// short write is never half done.
const NOTE_LEN: usize = 480;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttemptOutcome {
    /// The job ran, and no process of it is left.
    Ended(End),
    /// The job was never started and never will be.
    NotStarted(NotStarted),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinalReport {
    #[serde(rename = "fallen")]
    pub outcome: AttemptOutcome,
    /// How far the spool goes. The output after that is in the files that [`output::left`] reads. `None` if an agent
    /// had the output when the job ended, and both were killed before the agent had stored all of it.
    pub progress: Option<Progress>,
    /// The attempt, by the name of its directory. Files of older versions have neither this field nor the next one.
    #[serde(default)]
    attempt: Option<String>,
    /// The CRC-32C of both files that [`output::left`] reads. Nothing else shows that one of them is missing or
    /// belongs to another attempt.
    #[serde(default)]
    rest: Option<[u32; 2]>,
    /// Whether the watchdog has found no secret in the job's values. The next agent does not know the secrets.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub values_checked: bool,
}

impl FinalReport {
    /// Writes the final report durably, with the output that no agent has taken.
    pub fn leave(
        dir: &Path,
        outcome: &AttemptOutcome,
        output: Option<&Output>,
        values_checked: bool,
    ) -> io::Result<()> {
        let progress = output.map(|output| output.leave(dir)).transpose()?.unwrap_or_default();
        let rest = Some(checksums(&output::left(dir)?));
        let left = Self {
            outcome: outcome.clone(),
            progress: Some(progress),
            attempt: Some(name_of(dir)?),
            rest,
            values_checked,
        };
        disk::write_json(&dir.join(NAME), &left)
    }

    /// Reads the report that a watchdog has left; `None` if there is none.
    ///
    /// # Errors
    /// Of kind `InvalidData` if the report is damaged or belongs to another attempt.
    pub fn read(dir: &Path) -> io::Result<Option<Self>> {
        let path = dir.join(NAME);
        let Some(found) = disk::read_json::<Self>(&path)? else { return Ok(None) };
        match &found.attempt {
            Some(attempt) if *attempt != name_of(dir)? => {
                Err(disk::damaged(&path, &format!("it belongs to attempt {attempt}")))
            }
            _ => Ok(Some(found)),
        }
    }

    /// The output that the watchdog has left.
    ///
    /// # Errors
    /// Of kind `InvalidData` if a part of it is missing, is damaged or belongs to another attempt.
    pub fn rest(&self, dir: &Path) -> io::Result<[Vec<u8>; 2]> {
        let rest = output::left(dir)?;
        if self.rest.is_some_and(|written| written != checksums(&rest)) {
            return Err(disk::damaged(dir, "rest-out or rest-err is missing or was changed"));
        }
        Ok(rest)
    }
}

/// A preliminary report. It exists until the agent has confirmed the end of the job, in case both processes are killed
/// before that. It survives a crash of the machine only after [`Note::sync`].
#[derive(Debug)]
pub struct Note {
    name: String,
    /// The file, if it can be overwritten.
    file: Option<File>,
}

impl Note {
    /// One of several notes in the same directory.
    #[must_use]
    pub fn numbered(number: usize) -> Self {
        Self { name: format!("{NOTE}-{number}"), file: None }
    }

    /// Notes how an attempt has ended, in the watchdog's directory. The attempt is given by its full name.
    pub fn write(&mut self, dir: &Path, attempt: &str, outcome: &AttemptOutcome) -> io::Result<()> {
        let outcome = outcome.clone();
        let attempt = Some(attempt.to_owned());
        let mut text =
            serde_json::to_vec(&FinalReport { outcome, progress: None, attempt, rest: None, values_checked: false })?;
        let fits = text.len() <= NOTE_LEN;
        text.resize(text.len().max(NOTE_LEN), b' ');
        if let Some(file) = self.file.as_ref().filter(|_| fits) {
            return file.write_all_at(&seal::seal(&text), 0);
        }
        let path = dir.join(&self.name);
        disk::write_for_now(&path, &text)?;
        self.file = if fits { Some(File::options().write(true).open(path)?) } else { None };
        Ok(())
    }

    /// Makes the note durable, because the agent takes longer than usual.
    pub fn sync(&self, dir: &Path) -> io::Result<()> {
        File::open(dir.join(&self.name))?.sync_all()?;
        disk::sync_dir(dir)
    }

    /// Reads the note about this attempt; `None` if there is none.
    ///
    /// # Errors
    /// Of kind `InvalidData` if there is no readable note about the attempt, but a damaged one, which may have been
    /// about it.
    pub fn read(dir: &Path, attempt: &str) -> io::Result<Option<FinalReport>> {
        let mut damaged = None;
        let entries = match fs::read_dir(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            entries => entries?,
        };
        for entry in entries {
            let path = entry?.path();
            let is_note = path.file_name().is_some_and(|name| name.as_encoded_bytes().starts_with(NOTE.as_bytes()));
            // A note with an extension is a temporary file.
            if !is_note || path.extension().is_some() {
                continue;
            }
            match disk::read_json::<FinalReport>(&path) {
                Ok(Some(found)) if found.attempt.as_deref() == Some(attempt) => return Ok(Some(found)),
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

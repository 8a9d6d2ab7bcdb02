//! Opens the files that patterns such as `logs/%x-%j.out` name.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
};

use super::variables::Variables;

/// What Slurm substitutes for `%a` in a job that is not an array.
const NO_TASK: &str = "4294967294";

/// Expands a file name pattern with the variables of a script or a task.
pub fn expand(pattern: &str, variables: &Variables) -> PathBuf {
    hodei_slurm::pattern::expand(pattern, &|letter, width| placeholder(letter, width, variables)).into()
}

fn placeholder(letter: char, width: usize, variables: &Variables) -> Option<String> {
    let get = |name| variables.text(name);
    let padded = |number: Option<&str>| Some(format!("{:0>width$}", number.unwrap_or_default()));
    let plain = |text: Option<&str>| Some(text.unwrap_or_default().to_owned());

    match letter {
        'A' => padded(get("SLURM_ARRAY_JOB_ID").or(get("SLURM_JOB_ID"))),
        'a' => padded(get("SLURM_ARRAY_TASK_ID").or(Some(NO_TASK))),
        'j' => padded(get("SLURM_JOB_ID")),
        'n' => padded(get("SLURM_NODEID")),
        't' => padded(get("SLURM_PROCID")),
        'J' => Some([get("SLURM_JOB_ID"), get("SLURM_STEP_ID")].into_iter().flatten().collect::<Vec<_>>().join(".")),
        's' => plain(get("SLURM_STEP_ID").or(Some("batch"))),
        'N' => plain(get("SLURMD_NODENAME")),
        'u' => plain(get("USER").or(get("SLURM_JOB_USER"))),
        'x' => plain(get("SLURM_JOB_NAME")),
        '%' => plain(Some("%")),
        _ => None,
    }
}

/// Whether a pattern names the same file on every machine.
pub fn is_shared(pattern: &str) -> bool {
    let path = |number: u8| {
        let mut variables = Variables::default();
        variables.set("SLURM_NODEID SLURM_PROCID SLURMD_NODENAME", number);
        expand(pattern, &variables)
    };
    path(0) == path(1)
}

/// Opens a file for output, and creates its directories. Many processes may share it, so all writes append.
pub fn create(path: &Path, appends: bool) -> io::Result<File> {
    let open = || {
        if let Some(parent) = path.parent() {
            fs::create_dir_all(parent)?;
        }
        let file = File::options().create(true).append(true).open(path)?;
        if !appends && file.metadata()?.is_file() {
            file.set_len(0)?;
        }
        Ok(file)
    };

    open().map_err(|error: io::Error| {
        io::Error::other(format!("cannot write the output file {}: {error}", path.display()))
    })
}

pub fn open_input(path: &Path) -> io::Result<File> {
    File::open(path)
        .map_err(|error| io::Error::other(format!("cannot read the input file {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_replaced_as_in_slurm() {
        let mut variables = Variables::default();
        variables.set("SLURM_JOB_ID", 12);
        variables.set("SLURM_JOB_NAME", "a%j");
        for (pattern, path) in [
            ("%x/%5j.%J.%s", "a%j/00012.12.batch"),
            ("%A_%a", "12_4294967294"),
            ("%%j %3z %", "%j %3z %"),
            ("\\%j", "%j"),
        ] {
            assert_eq!(expand(pattern, &variables), Path::new(path), "{pattern}");
        }
    }
}

//! `slurm link`.

use std::{
    env, fs,
    io::ErrorKind,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use super::NAMES;
use crate::{
    Global,
    exit::{CommandResult, Failure},
    output,
};

/// The commands that release 0.6 did not link. If another file has such a name, the others are still linked.
const OPTIONAL_NAMES: [&str; 3] = ["salloc", "seff", "sstat"];

#[derive(Debug, clap::Args)]
#[command(after_help = "No other file is replaced.\n\nExample:\n  hodei-node slurm link ~/.local/bin")]
pub struct Args {
    /// A directory in your PATH; it is created if it is missing
    #[arg(value_name = "DIR")]
    directory: PathBuf,
}

impl Args {
    pub fn run(self, global: &Global) -> CommandResult {
        let program = env::current_exe().map_err(|error| Failure::other(format!("cannot find hodei-node: {error}")))?;
        let names = link(&self.directory, &program)?;

        let line = format!("linked {} in {}", names.join(", "), self.directory.display());
        output::print_value(global.output, &line, names, "")?;
        output::warn(path_warning(&self.directory).as_slice());
        Ok(0)
    }
}

/// Returns a warning unless a search of PATH finds the links in `directory` first.
fn path_warning(directory: &Path) -> Option<String> {
    let path = env::var_os("PATH").unwrap_or_default();
    let first = env::split_paths(&path).find(|entry| NAMES.iter().any(|name| entry.join(name).exists()));
    let is_found = first.and_then(|entry| entry.canonicalize().ok()) == directory.canonicalize().ok();
    (!is_found)
        .then(|| format!("put {} at the start of your PATH, so that tools find these links", directory.display()))
}

/// Creates all links, unless another file has one of the names. A link to another `hodei-node` is updated. Returns
/// the linked names.
fn link(directory: &Path, program: &Path) -> Result<Vec<&'static str>, Failure> {
    let failure = |path: &Path, error| Failure::other(format!("cannot create {}: {error}", path.display()));
    let is_own = |path: &Path| fs::read_link(path).is_ok_and(|to| to == program || to.ends_with("hodei-node"));
    let is_taken = |path: &Path| path.symlink_metadata().is_ok() && !is_own(path);

    let mut names = NAMES.to_vec();
    names.retain(|name| !OPTIONAL_NAMES.contains(name) || !is_taken(&directory.join(name)));
    let paths: Vec<_> = names.iter().map(|name| directory.join(name)).collect();
    if let Some(taken) = paths.iter().find(|path| is_taken(path)) {
        let message = format!("{} exists and is not a link to hodei-node; choose another directory", taken.display());
        return Err(Failure::other(message));
    }

    fs::create_dir_all(directory).map_err(|error| failure(directory, error))?;
    for path in paths.iter().filter(|path| !fs::read_link(path).is_ok_and(|to| to == program)) {
        match fs::remove_file(path) {
            Err(error) if error.kind() != ErrorKind::NotFound => return Err(failure(path, error)),
            _ => symlink(program, path).map_err(|error| failure(path, error))?,
        }
    }
    Ok(names)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_users_own_salloc_stays() {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("salloc"), "mine").unwrap();

        let names = link(directory.path(), Path::new("/new/hodei-node")).unwrap();
        assert!(names.contains(&"srun") && !names.contains(&"salloc"));
        assert_eq!(fs::read_to_string(directory.path().join("salloc")).unwrap(), "mine");
    }

    #[test]
    fn only_links_to_hodei_are_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let bin = directory.path().join("bin");
        link(&bin, Path::new("/old/hodei-node")).unwrap();
        link(&bin, Path::new("/new/hodei-node")).unwrap();
        fs::remove_file(bin.join("sinfo")).unwrap();
        symlink("/missing/slurm/sinfo", bin.join("sinfo")).unwrap();
        assert!(link(&bin, Path::new("/newer/hodei-node")).unwrap_err().message.contains("sinfo exists"));
        assert_eq!(fs::read_link(bin.join("sinfo")).unwrap(), Path::new("/missing/slurm/sinfo"));
        assert_eq!(fs::read_link(bin.join("sbatch")).unwrap(), Path::new("/new/hodei-node"));
    }
}
